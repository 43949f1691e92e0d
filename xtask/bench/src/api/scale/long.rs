//! A cluster that is filled, restarted, and then loses nodes.

use std::collections::{HashMap, HashSet};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::Method;
use skep_client::{Collection, ListOptions};
use tokio::time::sleep;

use super::Options;
use super::cluster::{Cluster, Cost, figure};
use super::connection::{Connection, JSON, Update, Watch};
use super::objects::ZONES;
use super::tally::{Wait, p99};
use super::workload::{Constraint, Group, Services, TOLERATION, Workload};
use crate::usage::Usage;

/// The content of each namespace: 1,500 pods, half of them behind Services.
const MIX: &[Group] = &[
    Group(550, Constraint::None, Services::None),
    Group(400, Constraint::None, Services::Each),
    Group(100, Constraint::ZoneSpread, Services::Each),
    Group(100, Constraint::HostAntiAffinity, Services::None),
    Group(100, Constraint::PreferredZone, Services::None),
    Group(250, Constraint::None, Services::One),
];
/// Number of namespaces in a tenth of the cluster.
const NAMESPACES: f64 = 10.0;
/// No further tenth begins after this time, so that a slow server still has results for the rest.
const FILL_LIMIT: Duration = Duration::from_secs(900);
/// Duration of the measurement of the full cluster at rest.
const REST: Duration = Duration::from_secs(45);
/// Share of the nodes that is lost.
const LOST: f64 = 0.06;
/// How long the cluster is observed after that.
const OBSERVED: Duration = Duration::from_secs(120);
/// Nodes a second that kube-controller-manager taints in each zone of which less than 55 % are lost (`--node-eviction-rate`).
const EVICTION_RATE: f64 = 0.1;

pub(super) async fn measure(cluster: &mut Cluster, options: &Options) -> Result<()> {
    let real = [("agent", options.agent), ("DNS server", options.dns)];
    let real: Vec<_> =
        real.iter().filter_map(|(name, pid)| Some((*name, Usage::of(vec![(*pid)?])))).collect();
    let before = Reading::of(&real)?;
    fill(cluster, options.factor).await?;
    before.report(&real, "during the fill")?;
    let before = Reading::of(&real)?;
    figure("server CPU in the full cluster", cluster.rest(REST).await?, "cores");
    before.report(&real, "in the full cluster")?;
    for (name, usage) in &real {
        figure(&format!("real {name}: resident memory"), usage.resident()?, "MiB");
        figure(&format!("real {name}: peak memory"), usage.peak()?, "MiB");
    }
    figure("peak memory of the server", cluster.server.peak()?, "MiB");
    restart(cluster).await?;
    lose_nodes(cluster).await?;
    figure("peak memory of the server after its restart", cluster.server.peak()?, "MiB");
    Ok(())
}

/// The CPU seconds of the real node's programs at some time.
struct Reading(Instant, Vec<f64>);

impl Reading {
    fn of(programs: &[(&str, Usage)]) -> Result<Self> {
        Ok(Reading(
            Instant::now(),
            programs.iter().map(|(_, usage)| usage.processor()).collect::<Result<_>>()?,
        ))
    }

    fn report(self, programs: &[(&str, Usage)], when: &str) -> Result<()> {
        for ((name, usage), before) in programs.iter().zip(self.1) {
            let share = (usage.processor()? - before) / self.0.elapsed().as_secs_f64();
            figure(&format!("real {name}: CPU {when}"), share * 100.0, "%");
        }
        Ok(())
    }
}

async fn fill(cluster: &Cluster, factor: f64) -> Result<()> {
    let (begun, tally) = (Instant::now(), &cluster.admin.tally);
    tally.lock().writes.clear();
    tally.lock().leases.clear();
    let mut costs = Vec::new();
    for tenth in (1..=10).take_while(|_| begun.elapsed() < FILL_LIMIT) {
        let cost = fill_tenth(cluster, tenth, factor).await?;
        figure(&format!("rate in tenth {tenth}"), cost.rate, "pods/s");
        figure(&format!("server CPU per pod in tenth {tenth}"), cost.server, "ms");
        figure(&format!("resident memory after tenth {tenth}"), cluster.server.resident()?, "MiB");
        costs.push(cost);
    }
    let (first, last) = costs.first().zip(costs.last()).context("no pod was created")?;
    let mut tally = tally.lock();
    figure("pods", tally.started as f64, "");
    figure("tenths that were filled in time", costs.len() as f64, "");
    figure("CPU per pod, last tenth / first", last.server / first.server, "");
    figure("simulator CPU per pod in the last tenth", last.simulator, "ms");
    figure("p99 of writes", p99(&mut tally.writes), "s");
    figure("p99 of lease renewals", p99(&mut tally.leases), "s");
    figure("requests that failed", tally.failures as f64, "");
    Ok(())
}

/// Fills namespaces, two at a time, so that the server always has work.
async fn fill_tenth(cluster: &Cluster, tenth: usize, factor: f64) -> Result<Cost> {
    let namespaces = (NAMESPACES * factor).ceil();
    let factor = NAMESPACES * factor / namespaces;
    let workload = |number| Workload::new(format!("fill-{tenth}-{number}"), MIX, factor, cluster.nodes.len());
    let workloads: Vec<Workload> = (1..=namespaces as usize).map(workload).collect();
    for workload in &workloads {
        workload.prepare(&cluster.admin).await?;
    }
    let begun = cluster.mark()?;
    for (number, workload) in workloads.iter().enumerate() {
        if let Some(earlier) = number.checked_sub(2) {
            workloads[earlier].running(&cluster.admin).await?;
        }
        workload.create(&cluster.admin).await?;
    }
    cluster.finish(begun, &workloads).await
}

/// Asks the caller to restart the server. All times include its shutdown.
async fn restart(cluster: &mut Cluster) -> Result<()> {
    let (admin, nodes) = (&cluster.admin, cluster.nodes.len());
    let probe = Workload::new("restarted".into(), &[Group(1, Constraint::None, Services::Each)], 1.0, nodes);
    probe.prepare(admin).await?;
    let (lists, begun) = (admin.tally.lock().lists, Instant::now());
    let since = |name: &str| figure(name, begun.elapsed().as_secs_f64(), "s");
    println!("restart");
    let answer = tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await?;
    let pid = answer.and_then(|line| line.ok()?.trim().parse().ok());
    cluster.server = Usage::of(vec![pid.context("the input must have the pid of the restarted server")?]);
    since("restart: old server exited");
    let mut wait = Wait::new("ready servers", &admin.tally);
    loop {
        let is_ready = admin.attempt(Method::GET, "/readyz", JSON, Bytes::new()).await.is_ok();
        if wait.is_over(is_ready.into(), 1, Duration::from_millis(50)).await? {
            break;
        }
    }
    since("restart: server is ready");
    probe.create(admin).await?;
    probe.running(admin).await?;
    since("restart: a new pod runs");
    probe.settled(admin).await?;
    let all_watch = || Wait::new("watches of pods", &admin.tally).until(nodes, |tally| tally.watches);
    all_watch().await?;
    since("restart: all nodes watch their pods");
    // A watch may still end with an error, and lead to a list.
    sleep(Duration::from_secs(2)).await;
    all_watch().await?;
    figure("restart: nodes that listed their pods again", (admin.tally.lock().lists - lists) as f64, "");
    Ok(())
}

/// Stops nodes of all zones at once, and observes how they are tainted and their pods replaced.
async fn lose_nodes(cluster: &mut Cluster) -> Result<()> {
    let count = ((cluster.nodes.len() as f64 * LOST) as usize).max(2 * ZONES);
    let admin = &cluster.admin;
    let mut watch = Watch::new(admin, Collection::core("nodes"), ListOptions::default());
    watch.next().await?;
    let lost: HashMap<String, usize> = cluster
        .nodes
        .drain(..count)
        .map(|node| (node.state.machine.name.clone(), node.state.machine.number))
        .collect();
    let mut loss = Loss::new(admin, count);
    figure("lost nodes", count as f64, "");
    let (sender, taints) = mpsc::channel();
    tokio::select! {
        result = follow_taints(watch, lost, sender) => result?,
        result = loss.observe(admin, taints) => result?,
    }
    loss.report()
}

/// Sends the number of each lost node that gets a taint which evicts pods. Fails if another node gets one.
async fn follow_taints(
    mut watch: Watch,
    lost: HashMap<String, usize>,
    tainted: mpsc::Sender<usize>,
) -> Result<()> {
    let mut seen = HashSet::new();
    loop {
        let nodes = match watch.next().await? {
            Update::Listed(nodes) => nodes,
            Update::Changed(node) | Update::Deleted(node) => vec![node],
        };
        for node in
            nodes.iter().filter(|node| node.spec.taints.iter().any(|taint| taint.effect == "NoExecute"))
        {
            let name = &node.metadata.name;
            let number = *lost.get(name).with_context(|| format!("{name} is tainted, but was not lost"))?;
            if seen.insert(number) {
                tainted.send(number)?;
            }
        }
    }
}

/// The time after the loss of the first nodes.
struct Loss {
    begun: Instant,
    /// Number of pods on each lost node.
    pods: Vec<usize>,
    /// Pods that had started in the cluster before.
    started: usize,
    tainted: Vec<Tainted>,
}

struct Tainted {
    zone: usize,
    at: Duration,
    /// The pods of this node and of those that were tainted before it.
    evicted: usize,
    /// When so many new pods ran.
    replaced: Option<Duration>,
}

impl Loss {
    fn new(admin: &Connection, nodes: usize) -> Self {
        let (tally, mut pods) = (admin.tally.lock(), vec![0; nodes]);
        for pod in tally.running.values().flat_map(HashMap::values).filter(|pod| pod.node < nodes) {
            pods[pod.node] += 1;
        }
        Loss { begun: Instant::now(), pods, started: tally.started, tainted: Vec::new() }
    }

    async fn observe(&mut self, admin: &Connection, taints: mpsc::Receiver<usize>) -> Result<()> {
        let mut wait = Wait::new("seconds after the loss", &admin.tally);
        loop {
            let at = self.begun.elapsed();
            for node in taints.try_iter() {
                let evicted = self.tainted.last().map_or(0, |last| last.evicted) + self.pods[node];
                self.tainted.push(Tainted { zone: node % ZONES, at, evicted, replaced: None });
            }
            let started = admin.tally.lock().started - self.started;
            for node in self.tainted.iter_mut().filter(|node| node.evicted <= started) {
                node.replaced.get_or_insert(at);
            }
            let is_complete =
                self.tainted.iter().filter(|node| node.replaced.is_some()).count() == self.pods.len();
            let (done, all) = (at.as_secs() as usize, OBSERVED.as_secs() as usize);
            if is_complete || wait.is_over(done, all, Duration::from_millis(50)).await? {
                return Ok(());
            }
        }
    }

    fn report(&self) -> Result<()> {
        let end = self.begun.elapsed();
        ensure!(!self.tainted.is_empty(), "no lost node was tainted within {} s", end.as_secs());
        let rate_in = |zone| {
            let times: Vec<Duration> =
                self.tainted.iter().filter(|node| node.zone == zone).map(|node| node.at).collect();
            match times[..] {
                [first, .., last] => (times.len() - 1) as f64 / (last - first).as_secs_f64().max(0.05),
                _ => 0.0,
            }
        };
        let (rate, documented) = ((0..ZONES).map(rate_in).sum::<f64>(), EVICTION_RATE * ZONES as f64);
        // A node whose pods are not replaced yet counts with the time until now.
        let delay = |node: &Tainted| node.replaced.unwrap_or(end) - node.at;
        let slowest = self.tainted.iter().map(delay).max().unwrap_or_default().saturating_sub(TOLERATION);
        let replaced = self.tainted.iter().filter(|node| node.replaced.is_some()).map(|node| node.evicted);
        figure("loss: first taint (Kubernetes: 40 to 55 s)", self.tainted[0].at.as_secs_f64(), "s");
        figure("loss: tainted nodes", self.tainted.len() as f64, "");
        figure("loss: rate of taints", rate, "nodes/s");
        figure("loss: documented rate of Kubernetes", documented, "nodes/s");
        figure("loss: deviation from the documented rate", (rate / documented - 1.0).abs() * 100.0, "%");
        figure("loss: replaced pods", replaced.max().unwrap_or(0) as f64, "");
        figure("loss: end of toleration to replacement, slowest", slowest.as_secs_f64(), "s");
        Ok(())
    }
}
