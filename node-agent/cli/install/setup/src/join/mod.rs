//! `skep join`: makes this machine a node of an existing cluster, and with `--server` also a server of it.

mod certificate;
mod clock;
pub mod discovery;
mod server;
mod target;

pub use target::{Target, parse_address};

use crate::init::{mark_control_plane, save_flags};
use crate::system_files;
use anstream::println;
use anyhow::{Context, Result, bail};
use certificate::Identity;
use skep_client::{Config, Credentials, release};
use skep_configuration::{Cluster, Node, Paths, Settings, files};
use skep_host_checks::Part;
use skep_local_node::api::{Api, CLUSTER_SETTINGS};
use skep_local_node::own_node::{node_name, server_url};
use skep_local_node::record::{Record, Role};
use skep_local_node::{
    address, api_address, cluster_settings, kubeconfigs, machine_runtime, servers, terminal, units,
};
use skep_object::well_known::REACH_PATH;
use skep_views::NodeDetails;
use std::collections::BTreeMap;
use target::Contact;

/// Makes this machine a node of the cluster, and a server if the user wants that.
pub fn join(paths: &Paths, target: &Target, mut flags: Settings) -> Result<()> {
    let before = Record::read(paths)?;
    let credentials = paths.node().credentials;
    // A machine that was off could not renew its certificate, or the file is damaged.
    let expired = !kubeconfigs::is_valid(&credentials.join("kubeconfig"));
    if let Some(record) = &before {
        check_can_join(paths, record, target)?;
        let is_done = record.complete && !expired && (record.role == Role::Server || !target.server);
        if is_done && !has_lost_servers(paths, record, target) {
            return start_again(paths, record);
        }
    }
    let was_server = before.as_ref().is_some_and(|record| record.role == Role::Server);
    let (role, part) =
        if target.server || was_server { (Role::Server, Part::Server) } else { (Role::Worker, Part::Node) };
    // A node can become a server later.
    let becomes_server = role == Role::Server && !was_server;
    let mut settings = Settings::of_machine(paths)?;
    settings.extend(flags.clone());
    address::await_interface(&settings, address::AT_SETUP)?;
    if before.is_none() || becomes_server {
        eprintln!("Checking this machine");
        skep_host_checks::report(&skep_host_checks::run(paths, &settings, part))?;
    }
    let name = node_name(&settings, before.as_ref())?;
    eprintln!("Reading the configuration of the cluster at {}", target.address);
    let contact = Contact::find(paths, target)?;
    if before.is_some() {
        server::check_cluster(paths, &contact.ca)?;
    }
    let api = contact.client(Credentials::Token(target.token.bearer()))?;
    let (cluster, published) =
        read_cluster(&api, if role == Role::Server { server::same_release } else { compatible })?;
    let mut settings = cluster.complete(&settings)?;
    if before.is_none() {
        skep_host_checks::report(&skep_host_checks::joining(paths, &settings, &cluster, part))?;
    }
    let mut record = new_record(&settings, role, &name, &contact, cluster)?;
    if becomes_server {
        flags.extend(api_address::of_joining_server(&settings, api_address::published(&published))?);
        settings.extend(flags.clone());
        skep_host_checks::report(&skep_host_checks::adopted_api_address(paths, &settings, &record.cluster))?;
        server::check(paths, &settings, &record.node, &contact, &api)?;
    }
    record.cluster(&settings)?;

    let former = Config::from_file(&credentials.join("kubeconfig")).ok();
    let former_server = former.as_ref().map(|config| config.server.clone());
    let has_name = before.as_ref().is_some_and(|old| old.node.name == name);
    let is_known = has_name && former_server.as_ref() == Some(&record.server);
    let identity = if expired || !is_known {
        eprintln!("Requesting the certificate of node {name}");
        // A token does not give the identity of a node that is Ready.
        let own = former.filter(|_| has_name && !expired).map(|config| contact.client(config.credentials));
        Some(request_identity(paths, &contact, own.transpose()?.as_ref().unwrap_or(&api), &name)?)
    } else {
        None
    };
    machine_runtime::adopt(paths, &settings)?;
    save_flags(paths, flags)?;
    record.write(paths)?;

    system_files::write(paths, &system_files::own_program()?)?;
    let start = units::starter(before.is_some());
    let own_server = match role {
        Role::Server => Some(server::start(paths, target, &contact, start)?),
        Role::Worker => None,
    };
    if let Some(former) = &former_server {
        kubeconfigs::set_server(paths, former, &record.server)?;
    }
    if let Some(identity) = identity {
        files::private_dir(&credentials)?;
        files::replace(&credentials.join("ca.crt"), &contact.ca, 0o644)?;
        let kubeconfig = kubeconfigs::text(
            &record.server,
            &contact.ca,
            &format!("system:node:{name}"),
            identity.certificate.as_bytes(),
            identity.key.as_bytes(),
        );
        files::replace(&credentials.join("kubeconfig"), kubeconfig.as_bytes(), 0o600)?;
    }
    eprintln!("Starting the node {name}");
    start(units::OF_WORKER)?;
    let api = own_server.map_or_else(|| Api::open(&credentials.join("kubeconfig")), Ok)?;
    skep_local_node::own_node::await_node(&api, &name, &record.cluster, &settings)?;
    if role == Role::Server {
        mark_control_plane(&api, &name)?;
        skep_local_node::own_node::link_admin(paths)?;
    }
    record.complete = true;
    record.write(paths)?;
    let also = if role == Role::Server { " and a server" } else { "" };
    println!("This machine is node {name}{also} of the cluster of {}.", contact.url);
    if role == Role::Server {
        let problems = servers::problems(&servers::read(&api).unwrap_or_default());
        problems.iter().for_each(|problem| terminal::report("warning", problem));
        cluster_settings::Report::read(paths).warn();
    } else if let Some(problem) = unreachable(&api) {
        terminal::report("warning", &problem);
    }
    Ok(())
}

/// A problem if the server cannot connect to this machine's agent.
fn unreachable(as_node: &Api) -> Option<String> {
    const ATTEMPTS: usize = 2;
    let attempt = |_| as_node.get(REACH_PATH).err().filter(|refusal| refusal.code == 409);
    let cause = (0..ATTEMPTS).map(attempt).collect::<Option<Vec<_>>>()?.pop()?.message;
    Some(format!(
        "{cause}, so `kubectl logs`, `exec` and metrics will not work for this node: allow that port in the firewalls between \
         the machines; behind NAT, connect them by a VPN, and set node-interface to its interface. If the port is open, \
         look for a pending certificate with `kubectl get csr`"
    ))
}

/// Refuses a machine that has to leave its cluster first, or that has begun to join in another way.
fn check_can_join(paths: &Paths, record: &Record, target: &Target) -> Result<()> {
    if servers::member::was_removed(paths) {
        bail!(servers::REMOVED);
    }
    if record.is_founder() {
        bail!("this machine has a cluster of its own: remove it with `skep reset` first");
    }
    if record.role == Role::Server && !target.server && !record.complete {
        bail!(
            "this machine has begun to join as a server: repeat the command with --server, or start again with `skep reset`"
        );
    }
    Ok(())
}

/// Whether none of the servers that this machine's node knows answers, but the one that the user names does: it has another address now, or
/// the cluster was created again.
fn has_lost_servers(paths: &Paths, record: &Record, target: &Target) -> bool {
    record.role == Role::Worker
        && !servers::any_answers(paths)
        && discovery::expect_server(&target.address).is_ok()
}

/// Starts the programs of a machine that has joined already.
fn start_again(paths: &Paths, record: &Record) -> Result<()> {
    machine_runtime::adopt(paths, &record.settings(paths)?)?;
    system_files::write(paths, &system_files::own_program()?)?;
    units::start(record.units())?;
    println!(
        "This machine is in the cluster of {} already, as {}: see `skep status`.",
        record.joined.as_ref().unwrap_or(&record.server),
        record.node.name
    );
    Ok(())
}

/// What this machine will be in the cluster.
fn new_record(
    settings: &Settings,
    role: Role,
    name: &str,
    contact: &Contact,
    cluster: Cluster,
) -> Result<Record> {
    let ips = address::of_joining(settings, role, contact.own, cluster.cluster_cidr.contains(','))?;
    let node = Node { name: name.to_owned(), ips };
    let url = if role == Role::Server { server_url(settings, &node)? } else { contact.url.clone() };
    let mut record = Record::new(role, node, url, cluster);
    record.joined = (role == Role::Server).then(|| contact.url.clone());
    Ok(record)
}

/// Requests the certificate of this machine's node, unless another machine is the node of that name.
fn request_identity(paths: &Paths, contact: &Contact, api: &Api, name: &str) -> Result<Identity> {
    let read = |path: &str| std::fs::read_to_string(paths.at(path)).unwrap_or_default().trim().to_owned();
    let machine = Machine { id: read("/etc/machine-id"), uuid: read("/sys/class/dmi/id/product_uuid") };
    let identity = certificate::of_node(api, name, &machine.id)?;
    let (certificate, key) = (identity.certificate.clone().into_bytes(), identity.key.clone().into_bytes());
    let as_node = contact.client(Credentials::Certificate { certificate, key })?;
    check_name_is_free(&as_node, name, &machine)?;
    Ok(identity)
}

/// Reads the settings that all machines of the cluster share, and all that the leader has published. `check` compares the version of the servers with
/// this machine's.
fn read_cluster(
    api: &Api,
    check: fn(&str, &str) -> Result<()>,
) -> Result<(Cluster, BTreeMap<String, String>)> {
    let map = match api.get(CLUSTER_SETTINGS) {
        Ok(map) => map,
        // Its signature in `cluster-info` is removed a moment later.
        Err(refusal) if refusal.code == 401 => {
            bail!("the token has expired, was deleted or is not accepted: {}", discovery::NEW_TOKEN)
        }
        Err(refusal) if refusal.code == 404 => {
            bail!("the server has no ConfigMap kube-system/skep-config: check that it is a Skep server")
        }
        Err(refusal) => return Err(refusal).context("the cluster's settings cannot be read"),
    };
    let data: BTreeMap<String, String> = serde_json::from_value(map["data"].clone())
        .context("the ConfigMap kube-system/skep-config is invalid")?;
    check(data.get("version").map_or("", String::as_str), env!("CARGO_PKG_VERSION"))?;
    let cluster =
        Cluster::from_config_map(&data).context("the ConfigMap kube-system/skep-config is invalid")?;
    Ok((cluster, data))
}

/// As in Kubernetes, nodes may be up to three minor versions older than the server, and never newer.
fn compatible(server: &str, own: &str) -> Result<()> {
    let (Some(theirs), Some(ours)) = (release::of(server), release::of(own)) else {
        bail!(
            "the server's version {server:?} is unknown to skep {own}: install the same version on both machines"
        );
    };
    if theirs < ours {
        bail!(
            "the server has version {server}, older than {own} of this machine: upgrade the server first, or install {server} here"
        );
    }
    if theirs.0 != ours.0 || theirs.1 - ours.1 > 3 {
        bail!("the server has version {server}, too new for {own} of this machine: install {server} here");
    }
    Ok(())
}

/// What tells a machine from others; empty texts are unknown. Copies of a virtual machine have the same ID, and another UUID.
struct Machine {
    id: String,
    uuid: String,
}

/// Fails when another machine that is Ready has this node name.
fn check_name_is_free(api: &Api, name: &str, machine: &Machine) -> Result<()> {
    let node = match api.node(name) {
        Ok(node) => node,
        Err(refusal) if refusal.code == 404 => return Ok(()),
        Err(refusal) => return Err(refusal).context(format!("cannot read node {name}")),
    };
    if is_taken(&node, machine) {
        bail!(
            "another machine is node {name} and is Ready: choose another name with --node-name, or delete that node with `kubectl delete node {name}`"
        );
    }
    Ok(())
}

fn is_taken(node: &NodeDetails, machine: &Machine) -> bool {
    let info = &node.status.info;
    // Without a UUID, nodes report their ID in its place.
    let uuid = info.system_uuid.non_empty().filter(|uuid| *uuid != machine.id);
    let is_copy = !machine.uuid.is_empty() && uuid.is_some_and(|uuid| uuid != machine.uuid);
    let same = !machine.id.is_empty() && info.machine_id == machine.id.as_str() && !is_copy;
    node.is_ready() && !same
}

#[cfg(test)]
mod tests;
