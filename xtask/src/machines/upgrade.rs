//! A server and a node are upgraded by the steps of docs/upgrades.md: from the last release, and from the oldest one with a package.

use std::thread;

use anyhow::{Context, Result, bail};

use super::image::Image;
use super::machine::Machine;
use super::multi_node::{
    CONNECTIVITY, IMAGES, JOIN_COMMAND, NETWORK, NODES, ROLLOUT, SPREAD, join_arguments, joined,
    on_one_network,
};
use super::table::{SUITES, WITH_CNI_PLUGINS};
use super::{Check, REMOVAL, UPGRADE, check, files_disk, run};
use crate::architecture::Architecture;
use crate::layout::Layout;
use crate::released::{FIRST_PACKAGE, LAST};

const INSTALL: Check = check("install", "installing the released package", 240);
const INIT: Check = check("init", "skep init", 360);
const JOIN: Check = check("join", "skep join", 360);
const SECRET: Check = check("secret", "a Secret", 60);
const REMOTE_POD: Check = check("remote_pod", "the address of a pod on the other machine", 30);
const STREAM_BEGIN: Check = check("stream_begin", "a connection to it", 60);
const STREAM_END: Check = check("stream_end", "the connection has survived", 120);
const NO_PLUGINS: Check = check("no_plugins", "removing the CNI plugins that the release needed", 60);
const NEW_KEYS: Check = check("new_keys", "replacing the cluster's keys", 480);
const UPGRADED: Check =
    check("upgraded", "new pods run, the Secret is intact, and no problem is reported", 360);

/// Starts the machines and tests them; with `long`, the new programs are optimized. The variable `SKEP_ONLY_LAST_RELEASE` omits the oldest
/// release.
pub(super) fn test(layout: &Layout, long: bool) -> Result<()> {
    let first = std::env::var_os("SKEP_ONLY_LAST_RELEASE").is_none().then_some((FIRST_PACKAGE, true));
    for (release, has_plugins) in [(LAST, false)].into_iter().chain(first) {
        eprintln!("Upgrade from {}", release.version);
        let image = Image::ensure(layout, if has_plugins { &WITH_CNI_PLUGINS } else { &SUITES[0] })?;
        let files = files_disk(layout, long, Architecture::HOST, &[&release.package(layout)?])?;
        let package = release.package_name();
        on_one_network(layout, &[&image; 2], &files, |_, machines| scenario(machines, &package, has_plugins))
            .with_context(|| format!("the upgrade from {}", release.version))?;
    }
    Ok(())
}

fn scenario(machines: &mut [Machine], package: &str, has_plugins: bool) -> Result<()> {
    let [server, node] = machines else { bail!("expected two machines") };
    let prepare = |machine: &mut Machine, number: &str| {
        run(machine, &NETWORK, &[number])?;
        run(machine, &INSTALL, &[package])?;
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
    run(server, &SPREAD, &["2"])?;
    run(server, &SECRET, &[])?;
    let pod = run(server, &REMOTE_POD, &[])?;
    run(server, &STREAM_BEGIN, &Vec::from_iter(pod.split_whitespace()))?;

    run(server, &UPGRADE, &[])?;
    run(server, &CONNECTIVITY, &[])?;
    run(node, &UPGRADE, &[])?;
    run(server, &STREAM_END, &[])?;

    if has_plugins {
        run(node, &NO_PLUGINS, &[])?;
        run(server, &NO_PLUGINS, &[])?;
    }
    for check in [NEW_KEYS, ROLLOUT, UPGRADED, CONNECTIVITY] {
        run(server, &check, &[])?;
    }
    for machine in [node, server] {
        REMOVAL.iter().try_for_each(|check| run(machine, check, &[]).map(drop))?;
    }
    Ok(())
}
