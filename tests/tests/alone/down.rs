//! `down` removes a cluster completely, whatever its state, and `up` keeps running processes and other clusters.

use std::sync::{Barrier, Mutex};
use std::time::Duration;

use anyhow::{Context, Result};
use skep_tests::{Snapshot, TestCluster, objects};
use xtask::at_end::AtEnd;
use xtask::cluster::{Config, down, lan, map, new, processes, up};
use xtask::kernel;
use xtask::proc::{Process, in_parallel};

#[test]
fn second_up_restarts_no_process_and_down_removes_everything() -> Result<()> {
    let before = Snapshot::take();
    let cluster = TestCluster::start()?;
    cluster.serve("web", 2)?;
    let first = cluster.processes()?;
    assert!(first.iter().all(Option::is_some), "{first:?}");
    let address = map::serve(&cluster.config, &cluster.layout)?;
    // As after a first `up` that was interrupted while the server started.
    std::fs::remove_file(cluster.config.kubeconfig())?;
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

#[test]
fn clusters_that_are_created_at_once_share_nothing_and_start_again() -> Result<()> {
    let before = Snapshot::take();
    let cluster = TestCluster::start_nodes(1)?;
    let folder = tempfile::tempdir()?;
    let root = folder.path().canonicalize()?;
    let mounts = root.clone();
    let unmount = AtEnd::new(move || kernel::unmount_below(&mounts))?;
    // Two in this network namespace, and two in separate ones. They get their networks, but no processes.
    let places = [("a", false), ("b", false), ("c", true), ("d", true)]
        .map(|(name, is_separate)| (root.join(name), is_separate.then(|| root.join("netns").join(name))));
    places.iter().filter_map(|(_, netns)| netns.as_deref()).try_for_each(kernel::ensure_netns)?;
    let (together, removals) = (Barrier::new(places.len()), Mutex::new(Vec::new()));
    in_parallel(&places, |(dir, netns)| {
        together.wait();
        kernel::in_netns(netns.as_deref(), || -> Result<()> {
            let config = new::cluster(dir, "at-once", Some((1, 1)), None, Ok)?;
            removals.lock().unwrap().push(down::at_end(&config)?);
            up::prepare(&config)
        })?
    })?;
    let mut earlier: Vec<Config> = Vec::new();
    for (dir, netns) in &places {
        let one = Config::existing(dir)?;
        assert_eq!(Config::existing(&one.run_dir())?, one);
        for other in &earlier {
            assert_ne!(one.name, other.name);
            assert_ne!(one.secure_port, other.secure_port);
            assert_ne!(one.lan, other.lan);
            assert_ne!(one.cluster_cidr, other.cluster_cidr);
            assert_ne!(one.service_cidr, other.service_cidr);
        }
        let error = new::cluster(dir, "at-once", None, None, Ok).unwrap_err().to_string();
        assert!(error.contains("there is a cluster in"), "{error}");
        assert_eq!(lan::ensure_here(&one).is_err(), netns.is_some(), "only other namespaces are refused");
        kernel::in_netns(netns.as_deref(), || {
            lan::ensure_here(&one)?;
            assert_eq!(down::down(&one, true), Vec::<String>::new());
            up::prepare(&one)
        })??;
        earlier.push(one);
    }
    cluster.restart()?;

    // A stopped cluster whose name was taken neither starts nor removes the other one.
    let stopped = Config { dir: root.join("stopped"), ..cluster.config.clone() };
    stopped.save()?;
    assert!(up::prepare(&stopped).unwrap_err().to_string().contains("the same name"));
    assert_eq!(down::down(&stopped, false), Vec::<String>::new());
    assert!(!stopped.dir.exists());
    assert_eq!(Config::existing(&cluster.config.run_dir())?, cluster.config);

    let mut pod = objects::pod("released", &["sleep"], "Always");
    pod["spec"]["containers"][0]["image"] = "localhost/skep-demo:0.4.0".into();
    cluster.create("/api/v1/namespaces/default/pods", &pod)?;
    cluster.wait_pod_ready("released")?;
    drop((removals, unmount));
    assert_eq!(cluster.stop(), Vec::<String>::new());
    assert_eq!(before.added_since(), Vec::<String>::new());
    Ok(())
}
