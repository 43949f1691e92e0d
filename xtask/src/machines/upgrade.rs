//! A server and a node are upgraded by the steps of docs/upgrades.md, from the last release, while a pod has an open connection. The
//! server's first attempt is refused.

use std::{fs, thread};

use anyhow::{Context, Result, bail};

use super::image::Image;
use super::machine::Machine;
use super::multi_node::{
    CONNECTIVITY, IMAGES, JOIN_COMMAND, NETWORK, NODES, ROLLOUT, SPREAD, in_containers, join_arguments,
    joined, on_one_network,
};
use super::network::Network;
use super::system::System;
use super::table::SUITES;
use super::{Check, REMOVAL, UPGRADE, check, container, files_tree, into_disk, run};
use crate::architecture::Architecture;
use crate::layout::Layout;
use crate::released::LAST;
use crate::run::captured;

const INSTALL: Check = check("install", "installing the released package", 240);
const INIT: Check = check("init", "skep init", 360);
const JOIN: Check = check("join", "skep join", 360);
const REFUSED: Check = check("upgrade_refused", "a version that the check has refused does not start", 480);
const SECRET: Check = check("secret", "a Secret", 60);
const REMOTE_POD: Check = check("remote_pod", "the address of a pod on the other machine", 30);
const NODE_PORT: Check = check("node_port", "a node port", 60);
const STREAM_BEGIN: Check = check("stream_begin", "a connection to it", 60);
const STREAM_END: Check = check("stream_end", "the connection has survived", 120);
const NEW_KEYS: Check = check("new_keys", "replacing the cluster's keys", 480);
const UPGRADED: Check =
    check("upgraded", "new pods run, the Secret is intact, and no problem is reported", 360);

/// Starts the machines as containers, and tests them. With `long`, they are emulated, so that the eBPF programs are also replaced on
/// Debian's kernel, and the new programs are optimized.
pub(super) fn test(layout: &Layout, long: bool) -> Result<()> {
    if !long {
        container::ensure_kernel()?;
    }
    let files = files_tree(layout, long, Architecture::HOST, &[&LAST.package(layout)?])?;
    let upgrade = |network: &Network, machines: &mut [Machine]| {
        scenario(layout, network, machines).with_context(|| format!("the upgrade from {}", LAST.version))
    };
    if long {
        return on_one_network(
            layout,
            &[&Image::ensure(layout, &SUITES[0])?; 2],
            &into_disk(&files)?,
            upgrade,
        );
    }
    in_containers(layout, &System::ensure(layout, &SUITES[0])?, 2, &files, upgrade)?;
    Ok(fs::remove_dir_all(files)?)
}

/// A client outside the cluster gets answers at the node port of each machine. Its requests go to either pod.
fn check_node_ports(layout: &Layout, network: &Network) -> Result<()> {
    let demo = layout.bin().join("skep-demo");
    for address in ["192.0.2.11:30080", "192.0.2.12:30080"] {
        for _ in 0..20 {
            captured(network.command(&demo).args(["get", address, "/", "--timeout-ms", "20000"]))
                .with_context(|| format!("the node port {address}, while the versions differ"))?;
        }
    }
    Ok(())
}

fn scenario(layout: &Layout, network: &Network, machines: &mut [Machine]) -> Result<()> {
    network.add_addresses(&["192.0.2.2/24"])?;
    let [server, node] = machines else { bail!("expected two machines") };
    let prepare = |machine: &mut Machine, number: &str| {
        run(machine, &NETWORK, &[number])?;
        run(machine, &INSTALL, &[&LAST.package_name()])?;
        run(machine, &IMAGES, &[])
    };
    thread::scope(|scope| {
        let other = scope.spawn(|| prepare(node, "2"));
        prepare(server, "1")?;
        run(server, &INIT, &[])?;
        joined(other)
    })?;
    let output = run(server, &JOIN_COMMAND, &[])?;
    run(node, &JOIN, &join_arguments(&output)?)?;
    run(server, &NODES, &["machine1", "machine2"])?;
    run(server, &REFUSED, &[])?;
    run(server, &SPREAD, &["2"])?;
    run(server, &SECRET, &[])?;
    run(server, &NODE_PORT, &[])?;
    let pod = run(server, &REMOTE_POD, &[])?;
    run(server, &STREAM_BEGIN, &Vec::from_iter(pod.split_whitespace()))?;

    run(server, &UPGRADE, &[])?;
    run(server, &CONNECTIVITY, &[])?;
    check_node_ports(layout, network)?;
    run(node, &UPGRADE, &[])?;
    run(server, &STREAM_END, &[])?;

    for check in [NEW_KEYS, ROLLOUT, UPGRADED, CONNECTIVITY] {
        run(server, &check, &[])?;
    }
    for machine in [node, server] {
        REMOVAL.iter().try_for_each(|check| run(machine, check, &[]).map(drop))?;
    }
    Ok(())
}
