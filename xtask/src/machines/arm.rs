//! Two ARM64 machines join a server on x86-64. The one with pages of 16 KiB is set up by hand, and becomes a server at the end. The one with
//! pages of 4 KiB is set up by cloud-init.

use std::thread;

use anyhow::{Result, bail};

use super::image::Image;
use super::machine::Machine;
use super::multi_node::{
    IMAGES, INSTALL, JOIN_COMMAND, NETWORK, NODES, PATIENCE, SERVERS, join_arguments, joined, on_one_network,
};
use super::table::{ARM_4K, ARM_16K, SUITES};
use super::{Check, REBOOT, check, files_disk, run};
use crate::architecture::Architecture;
use crate::cannot_run::CannotRun;
use crate::layout::Layout;
use crate::prereq;

const PAGES: Check = check("pages", "the size of its pages", 30);
const INIT: Check = check("init", "skep init", 360);
const DOWNLOADS: Check = check("downloads", "a web server with the package", 30);
const JOIN: Check = check("join", "skep join", 360);
const SEED: Check = check("seed", "user data for cloud-init", 30);
const UNATTENDED: Check = check("unattended", "cloud-init installs the package and joins", 600);
const PODS: Check =
    check("mixed_pods", "pods from an image for both architectures, and from the package's", 360);
const REQUESTS: Check =
    check("mixed_requests", "all pods reach each other by address, Service and name", 120);
const POLICIES: Check = check("mixed_policies", "each node enforces a network policy", 180);
const JOIN_SERVER: Check = check("join", "skep join --server", 480);
const SECOND_SERVER: Check =
    check("second_server", "the new server reads and writes the cluster's data", 120);

/// Starts the machines and tests them; with `long`, with optimized programs.
pub(super) fn test(layout: &Layout, long: bool) -> Result<()> {
    // Only one thread can install packages.
    prereq::ensure(&[prereq::ARM_MACHINES, prereq::CROSS]).map_err(CannotRun::because)?;
    let (images, files) = thread::scope(|scope| {
        let threads =
            [&SUITES[0], &ARM_16K, &ARM_4K].map(|suite| scope.spawn(|| Image::ensure(layout, suite)));
        let files = files_disk(layout, long, Architecture::ARM64, &[]);
        (threads.map(|thread| thread.join().unwrap_or_else(|_| bail!("a thread panicked"))), files)
    });
    let [server, large, small] = images;
    let (images, files) = ([&server?, &large?, &small?], files?);
    on_one_network(layout, &images, &files, |_, machines| scenario(machines))
}

fn scenario(machines: &mut [Machine]) -> Result<()> {
    let [server, large, small] = machines else { bail!("expected three machines") };
    run(server, &NETWORK, &["1"])?;
    for check in [INSTALL, PATIENCE, IMAGES, INIT, DOWNLOADS] {
        run(server, &check, &[])?;
    }
    let output = run(server, &JOIN_COMMAND, &[])?;
    let arguments = join_arguments(&output)?;
    thread::scope(|scope| {
        let other = scope.spawn(|| {
            prepare(small, "3", "4096")?;
            run(small, &SEED, &arguments)?;
            run(small, &REBOOT, &[])?;
            run(small, &UNATTENDED, &[])
        });
        prepare(large, "2", "16384")?;
        run(large, &INSTALL, &[])?;
        run(large, &JOIN, &arguments)?;
        joined(other)
    })?;
    run(server, &NODES, &["machine1", "machine2", "machine3"])?;
    for check in [PODS, REQUESTS, POLICIES] {
        run(server, &check, &[])?;
    }

    let output = run(server, &JOIN_COMMAND, &["--server"])?;
    run(large, &PATIENCE, &[])?;
    run(large, &JOIN_SERVER, &join_arguments(&output)?)?;
    run(large, &SERVERS, &["2"])?;
    run(server, &SECOND_SERVER, &[]).map(drop)
}

fn prepare(machine: &mut Machine, number: &str, page_size: &str) -> Result<()> {
    run(machine, &PAGES, &[page_size])?;
    run(machine, &NETWORK, &[number])?;
    run(machine, &IMAGES, &[]).map(drop)
}
