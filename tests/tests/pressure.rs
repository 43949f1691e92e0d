//! A node whose pods use up its memory, disk, inodes or process ids: it evicts the right pod, no other, and takes pods again.

use std::fs;

use anyhow::{Context, Result, ensure};
use nix::mount::{MsFlags, mount};
use serde_json::{Value, json};
use skep_testing::run::is_long;
use skep_tests::{TestCluster, objects};
use xtask::api::{condition, elements};
use xtask::kernel;

const PODS: &str = "/api/v1/namespaces/default/pods";
const NODE: &str = "/api/v1/nodes/node-1";

/// The pods in the order of their start, with the units of the resource that they use. The node runs short at 11 units. Only the last is
/// evicted: the first has a higher priority, the second has requested what it uses, and the third uses less.
const USERS: [(&str, u64); 4] = [("important", 4), ("declared", 4), ("small", 1), ("large", 3)];

/// A resource that runs short.
struct Shortage {
    /// Its name in the messages of evicted pods.
    resource: &'static str,
    /// The condition of the node.
    condition: &'static str,
    /// The option of `skep-demo hold` that uses it.
    option: &'static str,
    /// The value of that option for one unit.
    unit: u64,
    /// A request for five units, if it can be requested.
    request: Option<&'static str>,
    /// Arguments with which the agent finds 11 units too many.
    arguments: fn() -> Result<Vec<String>>,
}

const MEMORY: Shortage = Shortage {
    resource: "memory",
    condition: "MemoryPressure",
    option: "--mib",
    unit: 30,
    request: Some("150Mi"),
    arguments: || {
        let reserved = number("/proc/meminfo", 1)? - (11 * 30 + 100) * 1024;
        Ok(vec![format!("--system-reserved=memory={reserved}Ki"), threshold("memory.available<100Mi")])
    },
};

/// Options of the file system with the agent's data, which has 16 units of both kinds.
const FILE_SYSTEM: &str = "size=32M,nr_inodes=8000";

const DISK: Shortage = Shortage {
    resource: "ephemeral-storage",
    condition: "DiskPressure",
    option: "--mib",
    unit: 2,
    request: Some("10Mi"),
    arguments: || Ok(vec![threshold("nodefs.available<10Mi")]),
};

const INODES: Shortage = Shortage {
    resource: "inodes",
    condition: "DiskPressure",
    option: "--files",
    unit: 500,
    request: None,
    arguments: || Ok(vec![threshold("nodefs.inodesFree<2500")]),
};

const RESERVED_PIDS: u64 = 500;

/// Its unit is larger than the number of threads that other tests start meanwhile.
const PIDS: Shortage = Shortage {
    resource: "pids",
    condition: "PIDPressure",
    option: "--threads",
    unit: 1000,
    request: None,
    arguments: || {
        let load = fs::read_to_string("/proc/loadavg")?;
        let used: u64 = load.split([' ', '/']).nth(4).context("no number of processes")?.parse()?;
        let left = pid_capacity()?.checked_sub(used + 11 * 1000).context("too few process ids")?;
        Ok(vec![
            format!("--system-reserved=pid={RESERVED_PIDS}"),
            threshold(&format!("pid.available<{left}")),
        ])
    },
};

fn threshold(text: &str) -> String {
    format!("--eviction-hard={text}")
}

/// A word of a file, as a number.
fn number(file: &str, word: usize) -> Result<u64> {
    Ok(fs::read_to_string(file)?.split_whitespace().nth(word).context(file.to_owned())?.parse()?)
}

fn pid_capacity() -> Result<u64> {
    Ok(number("/proc/sys/kernel/pid_max", 0)?.min(number("/proc/sys/kernel/threads-max", 0)?))
}

mod slow {
    use super::*;

    #[test]
    fn node_recovers_by_evicting_only_the_pod_that_caused_a_shortage() -> Result<()> {
        let mut cluster = TestCluster::start_nodes(1)?;
        let class = json!({"metadata": {"name": "important"}, "value": 100});
        cluster.create("/apis/scheduling.k8s.io/v1/priorityclasses", &class)?;
        cluster.kill("skep-agent")?;
        let data = cluster.config.agent_data(cluster.node(1)?);
        mount(Some("tmpfs"), &data, Some("tmpfs"), MsFlags::empty(), Some(FILE_SYSTEM))?;
        recover_from(&mut cluster, &MEMORY)?;
        if is_long() {
            for shortage in [DISK, INODES, PIDS] {
                cluster.kill("skep-agent")?;
                recover_from(&mut cluster, &shortage).context(shortage.resource)?;
            }
            let pods =
                cluster.config.cgroup(cluster.node(1)?).context("no cgroup")?.join("kubepods/pids.max");
            let limit =
                kernel::cgroup_roots().iter().find_map(|root| fs::read_to_string(root.join(&pods)).ok());
            assert_eq!(limit, Some(format!("{}\n", pid_capacity()? - RESERVED_PIDS)));
        }
        assert_eq!(cluster.stop(), Vec::<String>::new());
        Ok(())
    }
}

/// A pod that uses so many units of a resource.
fn user(shortage: &Shortage, name: &str, units: u64) -> Value {
    let amount = (units * shortage.unit).to_string();
    let mut pod = objects::failing_pod(name, &["hold", "/scratch", shortage.option, &amount], "Never");
    let medium = if shortage.resource == "memory" { "Memory" } else { "" };
    pod["spec"]["volumes"] = json!([{"name": "scratch", "emptyDir": {"medium": medium}}]);
    let container = &mut pod["spec"]["containers"][0];
    container["volumeMounts"] = json!([{"name": "scratch", "mountPath": "/scratch"}]);
    match (name, shortage.request) {
        ("declared", Some(request)) => {
            container["resources"] = json!({"requests": {shortage.resource: request}})
        }
        ("declared" | "important", _) => pod["spec"]["priorityClassName"] = json!("important"),
        _ => {}
    }
    pod
}

/// Starts the agent, and pods that cause a shortage; removes them when the node has recovered.
fn recover_from(cluster: &mut TestCluster, shortage: &Shortage) -> Result<()> {
    cluster.config.agent_args = (shortage.arguments)()?;
    cluster.config.agent_args.push("--eviction-pressure-transition-period=5s".to_owned());
    cluster.start_agent()?;
    let [others @ .., (victim, units)] = USERS;
    for (name, units) in others {
        cluster.create(PODS, &user(shortage, name, units))?;
    }
    for (name, _) in others {
        cluster.wait(name, || cluster.kubectl(&["logs", name]).is_ok_and(|log| log.contains("holding")))?;
    }
    let is_short = || condition(&cluster.read(NODE), shortage.condition) == Some("True");
    ensure!(!is_short(), "the node runs short too early");

    cluster.create(PODS, &user(shortage, victim, units))?;
    cluster.wait(shortage.condition, is_short)?;
    let status = |name: &str| cluster.read(&format!("{PODS}/{name}"))["status"].clone();
    cluster.wait("the eviction", || status(victim)["reason"] == "Evicted")?;
    let message = status(victim)["message"].to_string();
    assert!(message.contains(&format!("The node was low on resource: {}.", shortage.resource)), "{message}");

    cluster
        .wait("the recovery", || !is_short() && elements(&cluster.read(NODE)["spec"]["taints"]).is_empty())?;
    cluster.create(PODS, &objects::pod("later", &["sleep"], "Never"))?;
    cluster.wait_pod_ready("later")?;
    for (name, _) in others {
        assert_eq!(status(name)["phase"], "Running", "{name}: {}", status(name));
    }
    cluster.api.delete(PODS)?.success()?;
    cluster.wait("the end of the pods", || cluster.api.list(PODS).is_ok_and(|pods| pods.is_empty()))
}
