//! Databases, as StatefulSets with volumes of the default class, lose nothing when pods and processes end.

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use skep_testing::run::is_long;
use skep_tests::{TestCluster, objects};
use xtask::gate::databases::{POSTGRESQL, REDIS};
use xtask::proc::{Process, all, command_line};

/// Entries that are added before each fault.
const ENTRIES: usize = 1000;

/// A database in a pod, with commands for its shell.
struct Database {
    name: &'static str,
    image: String,
    /// Fails until the database answers.
    probe: String,
    /// Adds [`ENTRIES`] entries.
    add: String,
    /// Prints the number of entries.
    count: String,
}

impl Database {
    fn redis(cluster: &TestCluster) -> Result<Self> {
        let client = "redis-cli -e";
        let script = format!("for number = 1, {ENTRIES} do redis.call('rpush', 'visits', number) end");
        Ok(Database {
            name: "redis",
            image: REDIS.import(&cluster.layout, &cluster.config)?,
            probe: format!("{client} ping"),
            add: format!("{client} eval \"{script}\" 0"),
            count: format!("{client} llen visits"),
        })
    }

    fn postgresql(cluster: &TestCluster) -> Result<Self> {
        let at = "--host=127.0.0.1 --username=postgres";
        let client = format!("psql {at} --no-psqlrc --quiet --no-align --tuples-only --command");
        // The second time, creating the table would cause a notice.
        let table = "set client_min_messages = warning; create table if not exists visits (number int)";
        Ok(Database {
            name: "postgresql",
            image: POSTGRESQL.import(&cluster.layout, &cluster.config)?,
            probe: format!("pg_isready {at}"),
            add: format!("{client} '{table}; insert into visits select generate_series(1, {ENTRIES})'"),
            count: format!("{client} 'select count(*) from visits'"),
        })
    }

    fn pod(&self) -> String {
        format!("{}-0", self.name)
    }

    fn stateful_set(&self) -> Value {
        let mut set = objects::stateful_set(self.name, 1, &[]);
        let container = &mut set["spec"]["template"]["spec"]["containers"][0];
        container["image"] = json!(self.image);
        let probe = json!({"command": ["sh", "-c", self.probe]});
        container["readinessProbe"] = json!({"exec": probe, "periodSeconds": 1, "timeoutSeconds": 5});
        set
    }

    /// Runs a command in the database's pod; returns its output.
    fn run(&self, cluster: &TestCluster, line: &str) -> Result<String> {
        cluster.kubectl(&["exec", &self.pod(), "--", "sh", "-c", line])
    }
}

/// Ends something that databases need, and starts it again.
type Fault = fn(&TestCluster, &[Database]) -> Result<()>;

/// Between two faults that restart containers, the pods are replaced: new containers do not wait for the backoff of former ones.
const FAULTS: &[(&str, Fault)] = &[
    ("deletion of the pod", delete_pods),
    ("kill of the agent", kill_agent),
    ("kill of containerd", kill_containerd),
    ("kill of the shim", kill_shims),
    ("drain of the node", drain_node),
    ("restart of the cluster", restart_cluster),
];

mod slow {
    use super::*;

    #[test]
    fn databases_keep_their_entries_when_pods_and_processes_end() -> Result<()> {
        let cluster = TestCluster::start()?;
        let mut databases = vec![Database::redis(&cluster)?];
        if is_long() {
            databases.push(Database::postgresql(&cluster)?);
        }
        for database in &databases {
            cluster.create("/apis/apps/v1/namespaces/default/statefulsets", &database.stateful_set())?;
        }
        for database in &databases {
            cluster.wait_pod_ready(&database.pod())?;
        }
        for (round, (what, fault)) in FAULTS.iter().enumerate() {
            for database in &databases {
                database.run(&cluster, &database.add)?;
            }
            fault(&cluster, &databases)?;
            for database in &databases {
                let mut count = String::new();
                cluster.wait(&format!("an answer of {} after the {what}", database.name), || {
                    count = database.run(&cluster, &database.count).unwrap_or_default();
                    !count.is_empty()
                })?;
                let expected = (ENTRIES * (round + 1)).to_string();
                assert_eq!(count.trim(), expected, "{} after the {what}", database.name);
            }
        }
        assert_eq!(cluster.stop(), Vec::<String>::new());
        Ok(())
    }
}

/// Deletes the pods with their grace period: without one, a successor could start while the database still writes.
fn delete_pods(cluster: &TestCluster, databases: &[Database]) -> Result<()> {
    let delete = |database: &Database| {
        cluster.api.delete(&format!("/api/v1/namespaces/default/pods/{}", database.pod()))?.success()
    };
    let deleted = databases.iter().map(delete).collect::<Result<Vec<Value>>>()?;
    deleted.iter().try_for_each(|pod| cluster.wait_next_pod(pod))
}

fn kill_agent(cluster: &TestCluster, _: &[Database]) -> Result<()> {
    cluster.kill("skep-agent")?;
    cluster.start_agent()
}

fn kill_containerd(cluster: &TestCluster, _: &[Database]) -> Result<()> {
    cluster.kill("containerd")?;
    cluster.start_containerd()
}

/// Kills containerd's shims of all pods. containerd then kills the containers, so that databases have no time to write anything.
fn kill_shims(cluster: &TestCluster, databases: &[Database]) -> Result<()> {
    let socket = cluster.config.containerd_socket(cluster.node(1)?).display().to_string();
    let is_shim = |pid: &i32| {
        let words = command_line(*pid);
        words[0].contains("containerd-shim") && words.contains(&socket)
    };
    let mut shims: Vec<Process> = Vec::new();
    cluster.wait("one shim for each pod", || {
        shims = all().into_keys().filter(is_shim).filter_map(Process::now).collect();
        shims.len() == databases.len()
    })?;
    shims.iter().for_each(|shim| shim.signal(Signal::SIGKILL));
    Ok(())
}

fn drain_node(cluster: &TestCluster, databases: &[Database]) -> Result<()> {
    let node = cluster.node(1)?.name.as_str();
    cluster.kubectl(&["drain", node, "--timeout=60s"])?;
    for database in databases {
        let pod = cluster.read(&format!("/api/v1/namespaces/default/pods/{}", database.pod()));
        ensure!(pod["spec"]["nodeName"].is_null(), "{} runs on a drained node: {pod}", database.name);
    }
    cluster.kubectl(&["uncordon", node]).map(drop)
}

fn restart_cluster(cluster: &TestCluster, _: &[Database]) -> Result<()> {
    cluster.restart()
}
