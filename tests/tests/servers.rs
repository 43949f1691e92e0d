//! A cluster with three servers loses the leader, a whole disk and the majority, and all are restarted, while clients write, read and watch
//! through all servers.

#[path = "servers/api_address.rs"]
mod api_address;

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::{Value, json};
use skep_tests::servers::{Loss, REPLICAS, ROLLED, Servers};
use skep_tests::{TestCluster, objects};
use xtask::bench::median;

/// Number of losses of the leader in the gate, and with `cargo xtask test --long`.
const LOSSES: (usize, usize) = (5, 100);

const PODS: &str = "/api/v1/namespaces/default/pods";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

mod slow {
    use super::*;

    #[test]
    fn writes_watches_and_rollouts_survive_the_loss_of_servers() -> Result<()> {
        let cluster = TestCluster::start_servers(3)?;
        let service = cluster.serve(ROLLED, REPLICAS)?;
        let mut servers = Servers::start(&cluster)?;
        let result = lose_servers(&cluster, &mut servers, &service);
        servers.end(result).with_context(|| cluster.logs())?;
        assert_eq!(cluster.stop_and_find_leaks(), Vec::<String>::new());
        Ok(())
    }
}

fn lose_servers(cluster: &TestCluster, servers: &mut Servers<'_>, service: &str) -> Result<()> {
    lose_leaders(cluster, servers).context("losing the leader")?;
    restart_all(servers).context("restarting all servers")?;
    servers.replace(1).context("replacing the first server")?;
    lose_majority(cluster, servers, service).context("losing two of three servers")
}

/// Kills the leader or cuts it off, in turns, each time during a rollout.
fn lose_leaders(cluster: &TestCluster, servers: &mut Servers<'_>) -> Result<()> {
    let mut times: [Vec<f64>; 3] = Default::default();
    for round in 0..skep_tests::sample(LOSSES) {
        let loss = if round % 2 == 0 { Loss::Killed } else { Loss::CutOff };
        begin_rollout(servers, &round.to_string())?;
        // The leader is lost at different stages of the rollout.
        thread::sleep(Duration::from_millis(50 + 170 * round as u64 % 900));
        let leader = servers.leader()?;
        let begun = servers.lose(leader, loss)?;
        let first = first_actions(servers, &format!("after-loss-{round}"), begun)
            .with_context(|| format!("round {round}: server {leader}, {loss:?}"))?;
        eprintln!("server {leader}, {loss:?}: first {}", describe(first));
        for (times, time) in times.iter_mut().zip(first) {
            times.push(time);
        }
        wait_rolled_out(servers, ROLLED, REPLICAS)?;
        servers.wait("the agent to be healthy without a server", || cluster.agent_healthy())?;
        servers.restore(leader)?;
    }
    let longest = |times: &Vec<f64>| times.iter().copied().fold(0.0, f64::max);
    eprintln!("median of the first {}", describe(times.clone().map(median)));
    eprintln!("maximum of the first {}", describe(times.each_ref().map(longest)));
    Ok(())
}

/// Changes the pods of the Deployment that is rolled out. `round` must be a new name.
fn begin_rollout(servers: &Servers<'_>, round: &str) -> Result<()> {
    let template = json!({"spec": {"template": {"metadata": {"annotations": {"round": round}}}}});
    let path = format!("{DEPLOYMENTS}/{ROLLED}");
    servers.request("the start of a rollout", |api| api.merge(&path, &template))?.success().map(drop)
}

/// Restarts one server after the other during a rollout, as an upgrade does.
fn restart_all(servers: &mut Servers<'_>) -> Result<()> {
    begin_rollout(servers, "restarts")?;
    for server in 1..=3 {
        servers.lose(server, Loss::Stopped)?;
        servers.restore(server)?;
    }
    wait_rolled_out(servers, ROLLED, REPLICAS)
}

fn describe([write, binding, action]: [f64; 3]) -> String {
    format!("write {write:.0} ms, binding {binding:.0} ms, action of a controller {action:.0} ms")
}

/// Waits for the first write, the first binding of a pod and the first ReplicaSet of a Deployment after a loss. Returns their times since
/// then, in milliseconds.
fn first_actions(servers: &Servers<'_>, name: &str, begun: Instant) -> Result<[f64; 3]> {
    let pod = objects::pod(name, &["serve", "--port", "8080"], "Always");
    let deployment = objects::deployment(name, 1);
    // At the same time, so that the controller's time does not contain the creation of the pod.
    thread::scope(|scope| -> Result<()> {
        let created = scope.spawn(|| servers.create(DEPLOYMENTS, &deployment));
        servers.create(PODS, &pod)?;
        created.join().map_err(|_| anyhow!("a thread panicked"))?
    })?;
    servers.wait("a write", || servers.load.written().is_some())?;
    servers.wait("a binding", || servers.load.bound(name).is_some())?;
    servers.wait("a ReplicaSet", || servers.load.deployed(name).is_some())?;
    let pod = format!("{PODS}/{name}?gracePeriodSeconds=0");
    servers.request("the deletion of a pod", |api| api.delete(&pod))?;
    // The agent starts its pod and reports that through another server.
    wait_rolled_out(servers, name, 1)?;
    let deployment = format!("{DEPLOYMENTS}/{name}");
    servers.request("the deletion of a Deployment", |api| api.delete(&deployment))?;
    let load = &servers.load;
    // The waits above have found all three.
    let times = [load.written(), load.bound(name), load.deployed(name)].map(|at| at.unwrap_or(begun));
    Ok(times.map(|at| at.duration_since(begun).as_secs_f64() * 1000.0))
}

/// Waits until a Deployment has as many available pods of its last revision, and no others.
fn wait_rolled_out(servers: &Servers<'_>, name: &str, replicas: usize) -> Result<()> {
    let path = format!("{DEPLOYMENTS}/{name}");
    let mut deployment = Value::Null;
    let waited = servers.wait(&format!("the pods of {name}"), || {
        deployment = servers.read(&path);
        let status = &deployment["status"];
        let has_all = |field: &str| status[field] == replicas;
        status["observedGeneration"] == deployment["metadata"]["generation"]
            && ["replicas", "updatedReplicas", "availableReplicas"].into_iter().all(has_all)
    });
    waited.with_context(|| format!("{name} has the status {}", deployment["status"]))
}

/// Kills two servers. The third one still serves reads and watches, and refuses writes with the reason. Pods and Services do not notice.
fn lose_majority(cluster: &TestCluster, servers: &mut Servers<'_>, service: &str) -> Result<()> {
    const LEFT: u8 = 2;
    let mut before = BTreeSet::new();
    servers.wait("the end of the pods that were replaced", || {
        before = containers(servers, LEFT).unwrap_or_default();
        before.len() == REPLICAS
    })?;
    servers.lose(1, Loss::Killed)?;
    servers.lose(3, Loss::Killed)?;

    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "refused"}});
    // Without a limit, the first write would wait much longer than it takes to notice that there is no quorum.
    let write = format!("{CONFIG_MAPS}?timeout=2s");
    let mut unexpected = None;
    servers.wait("writes to fail because there is no quorum", || {
        // Each attempt must get an answer, and none may succeed.
        let answer = match servers.through(LEFT, |api| api.create(&write, &object)) {
            Ok(answer) => answer,
            Err(error) => {
                unexpected = Some(format!("{error:#}"));
                return true;
            }
        };
        let text = String::from_utf8_lossy(&answer.body).into_owned();
        if ![503, 504].contains(&answer.status) {
            unexpected = Some(format!("status {}: {text}", answer.status));
        }
        unexpected.is_some() || text.contains("quorum")
    })?;
    ensure!(unexpected.is_none(), "a write without a quorum: {unexpected:?}");
    ensure!(containers(servers, LEFT)? == before, "a container was replaced");
    let outcome = cluster.load_from_node(1, &[service, "--requests", "100"])?;
    ensure!((outcome.failed, outcome.responses()) == (0, 100), "without a quorum: {outcome:?}");
    servers.wait("the agent to be healthy without a quorum", || cluster.agent_healthy())?;

    servers.restore(3)?;
    servers.create(DEPLOYMENTS, &objects::deployment("after-outage", 1))?;
    wait_rolled_out(servers, "after-outage", 1)?;
    ensure!(containers(servers, LEFT)? == before, "a container was replaced");
    servers.restore(1)
}

/// Ids of the containers of the Deployment that is rolled out, as one server has them.
fn containers(servers: &Servers<'_>, server: u8) -> Result<BTreeSet<String>> {
    let path = format!("{PODS}?labelSelector=app%3D{ROLLED}&resourceVersion=0");
    let pods = servers.through(server, |api| api.list(&path))?;
    Ok(pods.iter().map(|pod| pod["status"]["containerStatuses"][0]["containerID"].to_string()).collect())
}
