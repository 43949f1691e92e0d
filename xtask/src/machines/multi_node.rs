//! Three machines on one network are the servers and nodes of one cluster. The power of the first one fails, another one is reset.

use std::path::Path;
use std::thread;

use anyhow::{Context, Result, bail};

use super::image::Image;
use super::machine::Machine;
use super::network::Network;
use super::system::System;
use super::{Check, check, result_of, run};
use crate::layout::Layout;
use crate::ui::Step;

const MACHINES: usize = 3;
/// A free address on their network. All calls of kubectl use it.
const ADDRESS: &str = "192.0.2.10";

pub(super) const NETWORK: Check = check("network", "a name and an address", 60);
pub(super) const INSTALL: Check = check("install", "installing the package", 240);
pub(super) const IMAGES: Check = check("images", "adding an image archive", 60);
pub(super) const PATIENCE: Check = check("patience", "allowing for the speed of the emulation", 30);
pub(super) const INIT: Check = check("init", "skep init", 360);
pub(super) const JOIN_COMMAND: Check = check("join_command", "skep token create", 30);
const JOIN: Check = check("join", "skep join --server", 480);
pub(super) const SERVERS: Check = check("servers", "skep status shows all servers", 60);
const API_ADDRESS: Check = check("api_address", "kubectl uses the API address", 240);
pub(super) const NODES: Check = check("nodes", "all nodes are Ready", 300);
pub(super) const SPREAD: Check = check("spread", "a pod on every node", 360);
pub(super) const CONNECTIVITY: Check =
    check("connectivity", "pods on different nodes reach each other by address, Service and name", 180);
pub(super) const ROLLOUT: Check = check("rollout", "beginning to replace the pods of a Deployment", 60);
const OUTAGE: Check =
    check("outage", "without the first machine: kubectl, Services and new Deployments work", 480);
const RETURNED: Check = check("returned", "the rollout is complete, and all pods run again", 480);
const RESET: Check = check("reset", "skep reset of a server leaves nothing behind", 240);
const NODE_REMOVED: Check = check("node_removed", "the other nodes take over", 360);

/// Starts the machines and tests them.
pub(super) fn test(layout: &Layout, image: &Image, files: &Path) -> Result<()> {
    on_one_network(layout, &[image; MACHINES], files, |_, machines| scenario(machines))
}

/// Starts a machine of each image, and runs a scenario on them.
pub(super) fn on_one_network(
    layout: &Layout,
    images: &[&Image],
    files: &Path,
    scenario: impl FnOnce(&Network, &mut [Machine]) -> Result<()>,
) -> Result<()> {
    let start = |network: &Network, number: usize, name: &str| {
        Machine::start(layout, images[number - 1], name, Some(&network.card(number)?), files)
    };
    with_machines(images.len(), start, scenario)
}

/// As [`on_one_network`], with containers of one system. `files` is a folder.
pub(super) fn in_containers(
    layout: &Layout,
    system: &System,
    count: usize,
    files: &Path,
    scenario: impl FnOnce(&Network, &mut [Machine]) -> Result<()>,
) -> Result<()> {
    let start = |network: &Network, number: usize, name: &str| {
        Machine::in_container(layout, system, name, &network.branch(number)?, files)
    };
    with_machines(count, start, scenario)
}

/// `start` gets the number and the name of each machine.
pub(super) fn with_machines(
    count: usize,
    start: impl Fn(&Network, usize, &str) -> Result<Machine>,
    scenario: impl FnOnce(&Network, &mut [Machine]) -> Result<()>,
) -> Result<()> {
    let network = Network::create()?;
    let step = Step::begin(format!("starting {count} machines"));
    let start = |number| start(&network, number, &format!("machine{number}"));
    let mut machines = (1..=count).map(start).collect::<Result<Vec<_>>>()?;
    step.done("");
    let result = scenario(&network, &mut machines);
    for mut machine in machines {
        if result.is_ok() {
            machine.discard()?;
        } else {
            // The cause may be on another machine than the one where a check failed.
            machine.logs();
        }
    }
    result
}

fn scenario(machines: &mut [Machine]) -> Result<()> {
    let [first, second, third] = machines else { bail!("expected {MACHINES} machines") };
    let prepare = |machine: &mut Machine, number: &str| {
        run(machine, &NETWORK, &[number])?;
        run(machine, &INSTALL, &[])?;
        run(machine, &PATIENCE, &[])?;
        run(machine, &IMAGES, &[])
    };
    // In parallel, because machines wait much of the time.
    let output = thread::scope(|scope| {
        let others = [scope.spawn(|| prepare(second, "2")), scope.spawn(|| prepare(third, "3"))];
        prepare(first, "1")?;
        run(first, &INIT, &["--api-address", ADDRESS])?;
        let output = run(first, &JOIN_COMMAND, &["--server"])?;
        others.into_iter().try_for_each(joined)?;
        anyhow::Ok(output)
    })?;
    let arguments = join_arguments(&output)?;
    let join = |machine| run(machine, &JOIN, &arguments);
    thread::scope(|scope| {
        let others = [scope.spawn(|| join(second)), scope.spawn(|| join(third))];
        others.into_iter().try_for_each(joined)
    })?;

    let nodes = ["machine1", "machine2", "machine3"];
    run(third, &SERVERS, &["3"])?;
    run(third, &API_ADDRESS, &[ADDRESS])?;
    run(first, &NODES, &nodes)?;
    run(first, &SPREAD, &["3"])?;
    run(first, &CONNECTIVITY, &[])?;

    run(second, &ROLLOUT, &[])?;
    first.power_off()?;
    run(second, &OUTAGE, &["machine1"])?;
    run(second, &API_ADDRESS, &[ADDRESS])?;
    let step = Step::begin("machine1: starting after the power failure");
    first.power_on()?;
    step.done("");
    run(first, &RETURNED, &[])?;
    run(first, &NODES, &nodes)?;
    run(first, &CONNECTIVITY, &[])?;

    run(third, &RESET, &[])?;
    run(second, &SERVERS, &["2"])?;
    run(first, &NODE_REMOVED, &["machine3"])?;
    run(first, &NODES, &nodes[..2])?;
    run(first, &CONNECTIVITY, &[])?;
    Ok(())
}

/// The arguments in the output of [`JOIN_COMMAND`].
pub(super) fn join_arguments(output: &str) -> Result<Vec<&str>> {
    let command = output.lines().find_map(|line| line.trim().strip_prefix("skep join "));
    Ok(command.context("`skep token create` printed no join command")?.split(' ').collect())
}

/// The result of a thread.
pub(super) fn joined(thread: thread::ScopedJoinHandle<'_, Result<String>>) -> Result<()> {
    result_of(thread).map(drop)
}
