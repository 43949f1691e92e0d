//! `skep init`: the first machine of a cluster.

use crate::first_pool::FirstPool;
use crate::restore::Restored;
use crate::{system_files, token};
use anstream::println;
use anyhow::{Context, Result, bail};
use http::Method;
use serde_json::json;
use skep_configuration::{Cluster, Node, Paths, Settings, files, hardening};
use skep_host_checks::Part;
use skep_local_node::api::Api;
use skep_local_node::own_node::{self, await_server, issue_credentials, node_name, server_url};
use skep_local_node::record::{Record, Role};
use skep_local_node::secrets;
use skep_local_node::{address, api_address, kubeconfigs, machine_runtime, servers, units};
use skep_object::well_known::CONTROL_PLANE;

/// Starts the server and the node of this machine, or continues where an earlier attempt failed.
pub fn init(paths: &Paths, mut flags: Settings, pool_addresses: &[String]) -> Result<()> {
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
    address::await_interface(&settings, address::AT_SETUP)?;
    let restored = Restored::read(paths)?;
    if let Some(restored) = &restored {
        flags.extend(restored.adopted(&settings, &own_node::host_name()?)?);
        settings.extend(flags.clone());
    }
    let has_gateway = settings.text_or_default("gateway") == "true";
    let has_addresses = !pool_addresses.is_empty()
        || restored.as_ref().is_some_and(Restored::has_gateway)
        || settings.text_or_default("service-proxy") == "off"
        || settings.text_or_default("cloud-provider") == "external";
    if has_gateway && !has_addresses && settings.text("load-balancer").is_none() {
        eprintln!("The gateway will use the addresses of the nodes (load-balancer: nodes)");
        flags.set("load-balancer", ["nodes"])?;
        settings.extend(flags.clone());
    }
    match &before {
        None => {
            eprintln!("Checking this machine");
            skep_host_checks::report(&skep_host_checks::run(paths, &settings, Part::FirstServer))?;
        }
        // What the server has stored depends on them.
        Some(record) if paths.store().exists() => {
            record.cluster(&settings).context(
                "an earlier `skep init` has begun this cluster: repeat it with the same settings, or start again with `skep reset`",
            )?;
        }
        Some(_) => {}
    }
    let mut record = first_record(paths, &settings, before.as_ref())?;
    let pool = FirstPool::new(pool_addresses, &record.cluster, &settings, &record.node.ips)?;

    machine_runtime::adopt(paths, &settings)?;
    save_flags(paths, flags)?;
    if let Some(earlier) = &before {
        kubeconfigs::set_server(paths, &earlier.server, &record.server)?;
    }
    record.write(paths)?;

    system_files::write(paths, &system_files::own_program()?)?;
    let start = units::starter(before.is_some());
    eprintln!("{}", machine_runtime::starting_server(paths));
    start(&[units::CONTAINERD, units::SERVER])?;
    let api = await_server(paths)?;
    issue_credentials(paths, &record)?;
    eprintln!("Starting the node {}", record.node.name);
    start(&[units::DNS, units::AGENT])?;
    let is_ready = own_node::await_node(&api, &record.node.name, &record.cluster, &settings)?;
    restored.map(|restored| restored.finish(paths, &api, &record.node.name, &settings)).transpose()?;
    mark_control_plane(&api, &record.node.name)?;
    pool.map(|pool| pool.create(&api)).transpose()?;
    own_node::link_admin(paths)?;
    api_address::await_holder(paths);
    let join = (!paths.is_container()).then(|| token::new_join_command(paths, &api, &record)).transpose()?;
    record.complete = true;
    record.write(paths)?;
    let _ = std::fs::remove_file(paths.restored());
    let state = if is_ready { "is ready" } else { "awaits its CNI plugin" };
    let Some(join) = join else {
        println!("The cluster {state}: `docker exec CONTAINER skep kubeconfig` prints its kubeconfig.");
        return Ok(());
    };
    println!(
        "\nThe cluster {state}. Use it with kubectl:\n\n  export KUBECONFIG={}\n  kubectl get nodes\n\n\
         Add other machines, as root, within 24 hours (later: `skep token create --print-join-command`):\n\n  {join}\n\n\
         Two more servers let the cluster survive the loss of one: `skep token create --server --print-join-command`.",
        paths.admin().display()
    );
    Ok(())
}

/// The record of a cluster's first machine. `before` is that of an earlier attempt.
pub fn first_record(paths: &Paths, settings: &Settings, before: Option<&Record>) -> Result<Record> {
    let cluster =
        Cluster { hardening: Some(hardening::BASIC.to_owned()), ..Cluster::from_settings(settings)? };
    let dual_stack = cluster.cluster_cidr.contains(',');
    let ips = before.map_or(&[][..], |record| &record.node.ips[..]);
    let node = Node {
        name: node_name(settings, before)?,
        ips: address::of_node(paths, settings, Role::Server, ips, dual_stack)?,
    };
    let server = server_url(settings, &node)?;
    Ok(Record::new(Role::Server, node, server, cluster))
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

/// Labels the node of a server as kubeadm does. Nodes are not allowed to set this label themselves.
pub fn mark_control_plane(api: &Api, name: &str) -> Result<()> {
    let role = json!({"metadata": {"labels": {CONTROL_PLANE: ""}}});
    api.call(Method::PATCH, &format!("/api/v1/nodes/{name}"), Some(&role))
        .context("cannot label the node as control plane")?;
    Ok(())
}

/// Saves the flags of a command as settings.
pub fn save_flags(paths: &Paths, flags: Settings) -> Result<()> {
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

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
