//! `skep init`: the first machine of a cluster.

use super::api::{self, Api};
use super::bundle::secrets;
use super::check::Part;
use super::first_pool::FirstPool;
use super::record::{Record, Role};
use super::restore::Restored;
use super::{
    address, api_address, check, kubeconfigs, machine_runtime, programs, run, servers, status, system_files,
    token, units,
};
use crate::settings::value::is_dns_name;
use crate::{Cluster, Node, Paths, Settings, files, hardening};
use anyhow::{Context, Result, bail};
use http::Method;
use serde_json::json;
use skep_object::well_known::CONTROL_PLANE;
use std::net::IpAddr;
use std::time::Duration;

/// Longest wait for the server, and for the node.
pub(super) const TIMEOUT: Duration = Duration::from_secs(300);

/// Starts the server and the node of this machine, or continues where an earlier attempt failed.
pub(super) fn init(paths: &Paths, mut flags: Settings, pool_addresses: &[String]) -> Result<()> {
    let before = Record::read(paths)?;
    if servers::member::was_removed(paths) {
        bail!(servers::REMOVED);
    }
    match &before {
        Some(record) if record.role == Role::Worker => {
            bail!(
                "this machine is node {} of {}: leave that cluster with `skep reset` first",
                record.node.name,
                record.server
            )
        }
        Some(Record { joined: Some(server), complete: false, .. }) => {
            bail!(
                "this machine has begun to join the cluster of {server}: repeat the `skep join` command, or start again with `skep reset`"
            )
        }
        Some(record) if record.complete && !pool_addresses.is_empty() => {
            bail!("there is a cluster already: create or edit an AddressPool with kubectl")
        }
        Some(record) if record.complete => return start_again(paths, record, &flags),
        _ => {}
    }
    let mut settings = Settings::of_machine(paths)?;
    settings.extend(flags.clone());
    let restored = Restored::read(paths)?;
    if let Some(restored) = &restored {
        flags.extend(restored.adopted(&settings, &host_name()?)?);
        settings.extend(flags.clone());
    }
    let has_gateway = settings.text_or_default("gateway") == "true";
    let has_addresses = !pool_addresses.is_empty()
        || restored.as_ref().is_some_and(Restored::has_gateway)
        || settings.text_or_default("cloud-provider") == "external";
    if has_gateway && !has_addresses && settings.text("load-balancer").is_none() {
        eprintln!("The gateway will use the addresses of the nodes (load-balancer: nodes)");
        flags.set("load-balancer", ["nodes"])?;
        settings.extend(flags.clone());
    }
    match &before {
        None => {
            eprintln!("Checking this machine");
            check::report(&check::run(paths, &settings, Part::FirstServer))?;
        }
        // What the server has stored depends on them.
        Some(record) if paths.store().exists() => {
            record.cluster(&settings).context(
                "an earlier `skep init` has begun this cluster: repeat it with the same settings, or start again with `skep reset`",
            )?;
        }
        Some(_) => {}
    }
    let cluster =
        Cluster { hardening: Some(hardening::BASIC.to_owned()), ..Cluster::from_settings(&settings)? };
    let dual_stack = cluster.cluster_cidr.contains(',');
    let ips = before.as_ref().map_or(&[][..], |record| &record.node.ips[..]);
    let node = Node {
        name: node_name(&settings, before.as_ref())?,
        ips: address::of_node(paths, &settings, Role::Server, ips, dual_stack)?,
    };
    let server = server_url(&settings, &node)?;
    let pool = FirstPool::new(pool_addresses, &cluster, &settings, &node.ips)?;

    machine_runtime::adopt(paths, &settings)?;
    save_flags(paths, flags)?;
    if let Some(earlier) = &before {
        kubeconfigs::set_server(paths, &earlier.server, &server)?;
    }
    let mut record = Record::new(Role::Server, node, server, cluster);
    record.write(paths)?;

    system_files::write(paths, &system_files::own_program()?)?;
    let start = units::starter(before.is_some());
    eprintln!("{}", machine_runtime::starting_server(paths));
    start(&[units::CONTAINERD, units::SERVER])?;
    let api = await_server(paths)?;
    issue_credentials(paths, &record)?;
    eprintln!("Starting the node {}", record.node.name);
    start(&[units::DNS, units::AGENT])?;
    wait_for_node(&api, &record.node.name)?;
    restored.map(|restored| restored.finish(paths, &api, &record.node.name, &settings)).transpose()?;
    mark_control_plane(&api, &record.node.name)?;
    pool.map(|pool| pool.create(&api)).transpose()?;
    run::link_admin(paths)?;
    api_address::await_holder(paths);
    let join = (!paths.is_container()).then(|| token::new_join_command(paths, &api, &record)).transpose()?;
    record.complete = true;
    record.write(paths)?;
    let _ = std::fs::remove_file(paths.restored());
    let Some(join) = join else {
        println!("The cluster is ready: `docker exec CONTAINER skep kubeconfig` prints its kubeconfig.");
        return Ok(());
    };
    println!(
        "\nThe cluster is ready. Use it with kubectl:\n\n  export KUBECONFIG={}\n  kubectl get nodes\n\n\
         Add other machines, as root, within 24 hours (later: `skep token create --print-join-command`):\n\n  {join}\n\n\
         Two more servers let the cluster survive the loss of one: `skep token create --server --print-join-command`.",
        paths.admin().display()
    );
    Ok(())
}

/// Starts the programs of a machine that has a cluster already.
fn start_again(paths: &Paths, record: &Record, flags: &Settings) -> Result<()> {
    if !flags.is_empty() {
        bail!(
            "there is a cluster already: change its settings in {} and restart the units, or start again with `skep reset`",
            paths.config().display()
        );
    }
    issue_credentials(paths, record)?;
    machine_runtime::adopt(paths, &record.settings(paths)?)?;
    system_files::write(paths, &system_files::own_program()?)?;
    units::start(units::ALL)?;
    println!(
        "There is a cluster already, with this machine as {}. Its programs are started: see `skep status`.",
        record.node.name
    );
    Ok(())
}

/// Waits until this machine's own server is ready, and returns an administrator's client for it.
pub(super) fn await_server(paths: &Paths) -> Result<Api> {
    api::wait("the server", TIMEOUT, || {
        let api = api::administrator(paths).map_err(|_| "it has not written its certificates yet".to_owned());
        match api {
            Ok(api) if api.ready() => Ok(api),
            api => Err(units::trouble(units::SERVER)
                // The others may not reach this server, or not accept it yet.
                .or_else(|| paths.joining().exists().then(|| units::last_warning(units::SERVER)).flatten())
                .or(api.err())
                .unwrap_or_else(|| "it is starting".to_owned())),
        }
    })
}

/// Labels the node of a server as kubeadm does. Nodes are not allowed to set this label themselves.
pub(super) fn mark_control_plane(api: &Api, name: &str) -> Result<()> {
    let role = json!({"metadata": {"labels": {CONTROL_PLANE: ""}}});
    api.call(Method::PATCH, &format!("/api/v1/nodes/{name}"), Some(&role))
        .context("cannot label the node as control plane")?;
    Ok(())
}

/// Waits until a node is Ready.
pub(super) fn wait_for_node(api: &Api, name: &str) -> Result<()> {
    api::wait(&format!("node {name}"), TIMEOUT, || {
        let why = match api.get(&format!("/api/v1/nodes/{name}")) {
            Ok(node) => match api::readiness(&node) {
                Ok(()) => return Ok(()),
                Err(why) => why,
            },
            Err(refusal) if refusal.code == 404 => "its agent has not registered it yet".to_owned(),
            Err(refusal) => refusal.message,
        };
        Err([units::CONTAINERD, units::AGENT].into_iter().find_map(units::trouble).unwrap_or(why))
    })
}

/// Saves the flags of a command as settings.
pub(super) fn save_flags(paths: &Paths, flags: Settings) -> Result<()> {
    let file = paths.flags_config();
    if flags.is_empty() {
        return Ok(());
    }
    let mut saved = Settings::default();
    saved.add_file(&file)?;
    saved.extend(flags);
    let text = format!(
        "# Flags of `skep init` or `skep join`. You can edit them; they take precedence over ../config.yaml.\n{}",
        saved.to_yaml()
    );
    files::replace(&file, text.as_bytes(), secrets::mode(&text))
}

/// The host name, in lowercase.
pub(super) fn host_name() -> Result<String> {
    Ok(nix::unistd::gethostname().context("cannot read the host name")?.to_string_lossy().to_lowercase())
}

/// The name of this machine's node. One that exists, with the record `before`, keeps its name when the host name changes.
pub(super) fn node_name(settings: &Settings, before: Option<&Record>) -> Result<String> {
    let former = before.map(|record| record.node.name.clone());
    let name = match settings.text("node-name").or_else(|| former.clone()) {
        Some(name) => name,
        None => host_name()?,
    };
    if former.is_some_and(|former| former == name) {
        return Ok(name);
    }
    // The node gets it as a label, too.
    if !is_dns_name(&name) || name.len() > 63 {
        bail!(
            "{name:?} is not a valid node name, which has at most 63 lowercase letters, digits, `-` and `.`: set one with --node-name"
        );
    }
    // Some distributions call every machine localhost.localdomain.
    if name.split('.').next() == Some("localhost") {
        bail!(
            "the host name is {name}, which other machines may have too: set a name with --node-name, or with `hostnamectl hostname`"
        );
    }
    Ok(name)
}

/// The URL at which nodes reach the server.
pub(super) fn server_url(settings: &Settings, node: &Node) -> Result<String> {
    let address = settings.text("advertise-address").map(|text| text.parse::<IpAddr>()).transpose()?;
    let address = address.or(node.ips.first().copied()).context("the node has no address")?;
    let port = settings.port("secure-port");
    Ok(format!("https://{}", std::net::SocketAddr::new(address, port)))
}

/// Issues the credentials of this machine's own node, unless it has valid ones.
pub(super) fn issue_credentials(paths: &Paths, record: &Record) -> Result<()> {
    let out = paths.node().credentials;
    if status::is_valid(&out.join("kubeconfig")) {
        return Ok(());
    }
    let (ips, out) = (record.node.ip_list(), out.display().to_string());
    let arguments =
        ["--node-name", &record.node.name, "--node-ip", &ips, "--server", &record.server, "--out", &out];
    let failure = "the server cannot issue the node's credentials";
    programs::server(paths, "node-credentials", &arguments, failure).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn an_existing_node_keeps_its_name_and_new_ones_need_a_valid_one() {
        let mut settings = Settings::default();
        let cluster = Cluster::from_settings(&settings).unwrap();
        let record = |name: &str| {
            let node = Node { name: name.into(), ips: vec!["192.0.2.1".parse().unwrap()] };
            Record::new(Role::Worker, node, "https://192.0.2.2:6443".into(), cluster.clone())
        };
        assert_eq!(node_name(&settings, Some(&record("before"))).unwrap(), "before");
        settings.set("node-name", ["localhost.localdomain"]).unwrap();
        let error = node_name(&settings, Some(&record("before"))).unwrap_err().to_string();
        assert!(error.contains("other machines may have too"), "{error}");
        settings.set("node-name", [format!("a.{}", "long.".repeat(13))]).unwrap();
        let error = node_name(&settings, None).unwrap_err().to_string();
        assert!(error.contains("at most 63"), "{error}");
        settings.set("node-name", ["localhost.localdomain"]).unwrap();
        let existing = record("localhost.localdomain");
        assert_eq!(node_name(&settings, Some(&existing)).unwrap(), "localhost.localdomain");
    }

    #[test]
    fn nodes_reach_the_server_at_the_advertised_address_or_that_of_its_node() {
        let node = Node { name: "a".into(), ips: vec!["192.0.2.1".parse().unwrap()] };
        let mut settings = Settings::default();
        for (address, host) in [("192.0.2.7", "192.0.2.7"), ("0.0.0.0", "192.0.2.1")] {
            settings.set("advertise-address", [address]).unwrap();
            assert_eq!(server_url(&settings, &node).unwrap(), format!("https://{host}:6443"));
        }
    }

    #[test]
    fn saved_flags_with_a_password_are_for_root_alone() {
        let dir = std::env::temp_dir().join(format!("skep-flags-{}", std::process::id()));
        let paths = Paths::below(&dir);
        for (proxy, mode) in [("http://proxy:3128", 0o644), ("http://me:pass@proxy:3128", 0o600)] {
            let mut flags = Settings::default();
            flags.set("https-proxy", [proxy]).unwrap();
            save_flags(&paths, flags).unwrap();
            let saved = std::fs::metadata(paths.flags_config()).unwrap();
            assert_eq!(saved.permissions().mode() & 0o777, mode, "{proxy}");
        }
        std::fs::remove_dir_all(dir).unwrap();
    }
}
