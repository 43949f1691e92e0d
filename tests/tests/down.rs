//! `down` removes a cluster completely, whatever its state, and `up` keeps running processes.

use std::time::Duration;

use anyhow::{Context, Result};
use skep_tests::{Snapshot, TestCluster};
use xtask::cluster::{map, processes, up};
use xtask::proc::Process;

#[test]
fn second_up_restarts_no_process_and_down_removes_everything() -> Result<()> {
    let before = Snapshot::take();
    let cluster = TestCluster::start()?;
    cluster.serve("web", 2)?;
    let first = cluster.processes()?;
    assert!(first.iter().all(Option::is_some), "{first:?}");
    let address = map::serve(&cluster.config, &cluster.layout)?;
    up::up(&cluster.config, &cluster.layout)?;
    assert_eq!(cluster.processes()?, first);
    assert_eq!(map::serve(&cluster.config, &cluster.layout)?, address);
    let (socket, page) = address.trim_start_matches("http://").split_once('/').context(address.clone())?;
    for (path, status) in [(format!("/{page}"), 200), ("/traffic".to_owned(), 403)] {
        assert_eq!(skep_images::load::get(socket.parse()?, &path, Duration::from_secs(30))?.status, status);
    }
    let map = Process::read(&cluster.config.pid_file(map::PROCESS))?.context("the map has no pid file")?;
    let added = before.added(&Snapshot::take());
    for kind in ["process", "pin", "cgroup", "mount", "interface", "network namespace", "eBPF program"] {
        assert!(
            added.iter().any(|line| line.starts_with(kind)),
            "the snapshot has no {kind} of the running cluster: {added:?}"
        );
    }
    assert_eq!(cluster.stop(), Vec::<String>::new());
    assert!(!map.alive());
    assert_eq!(before.added_since(), Vec::<String>::new());
    Ok(())
}

#[test]
fn down_removes_everything_after_all_processes_were_killed() -> Result<()> {
    let before = Snapshot::take();
    let cluster = TestCluster::start()?;
    cluster.serve("web", 2)?;
    for process in processes(&cluster.config) {
        cluster.kill(process.program)?;
    }
    assert_eq!(cluster.stop(), Vec::<String>::new());
    assert_eq!(before.added_since(), Vec::<String>::new());
    Ok(())
}
