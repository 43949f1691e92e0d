//! Two nodes that are joined only by WireGuard. The first has firewalld and an NFS server, the second Docker with a published port,
//! and later ufw.

use std::path::Path;
use std::thread;

use anyhow::{Result, bail};

use super::image::Image;
use super::machine::Machine;
use super::multi_node::{
    CONNECTIVITY, IMAGES, INSTALL, JOIN_COMMAND, NETWORK, NODES, SPREAD, join_arguments, joined,
    on_one_network,
};
use super::table::CROWDED;
use super::{Check, check, run};
use crate::layout::Layout;

const WIREGUARD: Check = check("wireguard", "a WireGuard link with the node's address", 60);
const FIREWALLD: Check =
    check("firewalld", "skep check names the ports that firewalld blocks, and its advice opens them", 240);
const DOCKER: Check = check("docker", "a container of Docker with a published port", 240);
const INIT: Check = check("init", "skep init", 360);
const JOIN: Check = check("join", "skep join", 360);
const HOSTS: Check = check("hosts", "pods reach Docker's port, and hosts behind WireGuard", 180);
const DOCKER_USER: Check = check("docker_user", "a drop rule in DOCKER-USER applies to pods", 360);
const UFW: Check = check("ufw", "ufw route deny applies to pods, also after a reload", 480);
const ZONE: Check = check("zone", "the accept rule returns after a reload of firewalld", 360);
const RULE_REMOVED: Check = check("rule_removed", "skep reset removes the accept rule", 360);
const OWN_NAME: Check = check("own_name", "pods do not get the loopback address of the machine's name", 60);
const NFS: Check = check("nfs", "a pod writes to an NFS volume", 240);
const PRESSURE: Check = check("pressure", "memory pressure with cgroup v2 evicts pods", 240);

/// Starts the machines and tests them.
pub(super) fn test(layout: &Layout, files: &Path) -> Result<()> {
    let image = Image::ensure(layout, &CROWDED)?;
    on_one_network(layout, &[&image; 2], files, |_, machines| scenario(machines))
}

fn scenario(machines: &mut [Machine]) -> Result<()> {
    let [first, second] = machines else { bail!("expected two machines") };
    let prepare = |machine: &mut Machine, numbers: [&str; 2], other: &Check| {
        run(machine, &NETWORK, &numbers[..1])?;
        run(machine, &INSTALL, &[])?;
        run(machine, &IMAGES, &[])?;
        run(machine, &WIREGUARD, &numbers)?;
        run(machine, other, &[])
    };
    let output = thread::scope(|scope| {
        let other = scope.spawn(|| prepare(second, ["2", "1"], &DOCKER));
        prepare(first, ["1", "2"], &FIREWALLD)?;
        run(first, &INIT, &[])?;
        joined(other)?;
        run(first, &JOIN_COMMAND, &[])
    })?;
    run(second, &JOIN, &join_arguments(&output)?)?;
    run(first, &NODES, &["machine1", "machine2"])?;
    run(first, &SPREAD, &["2"])?;
    for check in [CONNECTIVITY, HOSTS, OWN_NAME, NFS, ZONE, CONNECTIVITY] {
        run(first, &check, &[])?;
    }
    for check in [DOCKER_USER, UFW] {
        run(second, &check, &[])?;
        run(first, &CONNECTIVITY, &[])?;
    }
    run(first, &PRESSURE, &[])?;
    run(second, &RULE_REMOVED, &[]).map(drop)
}
