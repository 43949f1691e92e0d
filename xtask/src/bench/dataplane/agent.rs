//! The agent of a new cluster: delay of endpoint changes, memory with 10,000 Services, and duration of a start with 30,000
//! Services and without pinned maps.

use std::io::{BufRead as _, BufReader, Read as _};
use std::path::Path;
use std::process::{Child, ChildStdout, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::changes::{Delays, Write, delays};
use super::{Figure, Goal};
use crate::api::Api;
use crate::at_end::AtEnd;
use crate::bench::{median, p99};
use crate::cluster::program::{AGENT, on_node, process_name, start};
use crate::cluster::{Config, down, new, status, up};
use crate::kernel;
use crate::layout::Layout;
use crate::proc::{Process, until};
use crate::run::command;
use crate::ui::Step;

pub(super) const SERVICES: &str = "/api/v1/namespaces/default/services";
pub(super) const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
pub(super) const BPFFS: &str = "/sys/fs/bpf";
/// Number of Services in a small cluster.
const FEW: usize = 100;
/// Number of Services when memory is measured.
const MANY: usize = 10_000;
/// Number of Services when the start is measured.
const MOST: usize = 30_000;
/// Number and interval of changes: a thousand per minute.
const CHANGES: usize = 1_000;
const BETWEEN: Duration = Duration::from_millis(60);
/// Backends that are used in turn, so that each returns after six seconds.
const BACKENDS: u8 = 100;
/// Number of starts without pinned maps.
const STARTS: usize = 3;
/// Parallel requests that create objects.
const WRITERS: usize = 8;
/// Time limit for the agent to write all Services.
const SYNC_TIMEOUT: Duration = Duration::from_secs(120);

/// A cluster that is removed when this is dropped, or when SIGINT or SIGTERM ends this process.
pub(super) struct Cluster<'a> {
    pub(super) config: Config,
    layout: &'a Layout,
    pub(super) api: Api,
    _removal: AtEnd,
}

pub(super) fn measure(layout: &Layout, dir: &Path) -> Result<Vec<Figure>> {
    let cluster = Cluster::start(layout, dir, 1)?;
    let mut figures = Vec::new();
    let service = cluster.create_changing_service()?;
    cluster.create_services(0, FEW)?;
    cluster.wait_for(FEW)?;
    figures.extend(cluster.measure_changes(&service, FEW, Goal::Below(500.0))?);
    cluster.create_services(FEW, MANY)?;
    cluster.wait_for(MANY)?;
    figures.extend(cluster.measure_memory("running during the creation of")?);
    figures.extend(cluster.measure_changes(&service, MANY, Goal::None)?);
    cluster.agent()?.signal(Signal::SIGTERM);
    cluster.wait_gone()?;
    cluster.start_agent()?;
    thread::sleep(Duration::from_secs(10));
    figures.extend(cluster.measure_memory("started after the creation of")?);
    cluster.create_services(MANY, MOST)?;
    cluster.wait_for(MOST)?;
    let mut cold = Vec::new();
    for _ in 0..STARTS {
        cold.push(cluster.cold_start()?.as_secs_f64());
    }
    let name = format!(
        "agent's start without pinned maps, until {MOST} Services are in its maps, median of {STARTS}"
    );
    figures.push(Figure::new(&name, median(cold), "s", Goal::None));
    Ok(figures)
}

pub(super) fn mib(bytes: u64) -> f64 {
    bytes as f64 / 1_048_576.0
}

/// Unix time in milliseconds.
pub(super) fn now() -> Result<f64> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs_f64() * 1000.0)
}

impl<'a> Cluster<'a> {
    /// Starts a cluster with nodes in network namespaces.
    pub(super) fn start(layout: &'a Layout, dir: &Path, nodes: u8) -> Result<Self> {
        // The benchmarks make up addresses of pods in this range.
        let adjust = |config| Ok(Config { cluster_cidr: "10.242.0.0/16".into(), ..config });
        let config = new::cluster(dir, "bench", Some((nodes, 1)), None, adjust)?;
        let removal = down::at_end(&config)?;
        let api = up::up(&config, layout)?;
        Ok(Cluster { config, layout, api, _removal: removal })
    }
}

impl Cluster<'_> {
    pub(super) fn agent(&self) -> Result<Process> {
        let name = process_name(AGENT.name, self.config.node("1")?);
        Process::read(&self.config.pid_file(&name))?.context("the agent has no pid file")
    }

    fn wait_gone(&self) -> Result<()> {
        ensure!(
            self.agent()?.wait_gone(SYNC_TIMEOUT),
            "the agent did not exit within {} s",
            SYNC_TIMEOUT.as_secs()
        );
        Ok(())
    }

    fn start_agent(&self) -> Result<Process> {
        start(&AGENT, &self.config, self.config.node("1")?, self.layout)
    }

    /// The dataplane of the first node.
    pub(super) fn status(&self) -> Result<skep_dataplane::Status> {
        Ok(skep_dataplane::status_from_pins(
            Path::new(BPFFS),
            &self.config.name,
            &self.config.node("1")?.name,
        )?)
    }

    /// Number of entries in the map of Services, and memory of all maps.
    fn maps(&self) -> Result<(u64, u64)> {
        let status = self.status()?;
        let entries = status.maps.iter().find(|map| map.name == "SERVICES").map_or(0, |map| map.entries);
        Ok((entries, status.map_bytes()))
    }

    fn wait_for(&self, services: usize) -> Result<()> {
        let step = Step::begin(format!("waiting until the eBPF maps have {services} Services"));
        // Each has an entry for its port and one for its address.
        let wanted = 2 * services as u64;
        let synced = until(SYNC_TIMEOUT, || self.maps().is_ok_and(|(entries, _)| entries >= wanted));
        let limit = SYNC_TIMEOUT.as_secs();
        ensure!(synced, "the agent did not write {services} Services into its maps within {limit} s");
        step.done("");
        Ok(())
    }

    /// Creates the Services `from..to` with one endpoint each.
    fn create_services(&self, from: usize, to: usize) -> Result<()> {
        let step = Step::begin(format!("creating Services {from} to {to}"));
        let next = AtomicUsize::new(from);
        let write = || -> Result<()> {
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= to {
                    return Ok(());
                }
                let name = format!("filler-{number}");
                let service =
                    json!({"metadata": {"name": name}, "spec": {"ports": [{"port": 80, "targetPort": 80}]}});
                self.api.create(SERVICES, &service)?.success()?;
                let backend = format!("10.242.{}.{}", 128 + number / 250 % 128, 1 + number % 250);
                self.api.create(SLICES, &slice(&name, &backend))?.success()?;
            }
        };
        thread::scope(|scope| {
            let writers: Vec<_> = (0..WRITERS).map(|_| scope.spawn(write)).collect();
            writers.into_iter().try_for_each(|writer| {
                writer.join().unwrap_or_else(|_| Err(anyhow::anyhow!("a thread panicked")))
            })
        })?;
        step.done("");
        Ok(())
    }

    /// Creates the Service whose endpoint changes; returns its address with the port.
    fn create_changing_service(&self) -> Result<String> {
        let service =
            json!({"metadata": {"name": "changing"}, "spec": {"ports": [{"port": 80, "targetPort": 80}]}});
        let service = self.api.create(SERVICES, &service)?.success()?;
        self.api.create(SLICES, &slice("changing", "198.18.0.1"))?.success()?;
        Ok(format!("{}:80", service["spec"]["clusterIP"].as_str().context("the Service has no ClusterIP")?))
    }

    /// Changes the Service's only endpoint a thousand times in a minute, while a client records which backend responds.
    fn measure_changes(&self, service: &str, others: usize, stale: Goal) -> Result<Vec<Figure>> {
        let step = Step::begin(format!("changing an endpoint {CHANGES} times, beside {others} Services"));
        let (mut client, mut out) = self.client(service)?;
        thread::sleep(Duration::from_secs(1));
        let begun = Instant::now();
        let mut writes = Vec::new();
        for number in 0..CHANGES {
            thread::sleep((begun + BETWEEN * number as u32).saturating_duration_since(Instant::now()));
            let backend = 1 + u8::try_from((number + 1) % usize::from(BACKENDS))?;
            let patch = json!({"endpoints": endpoints(&format!("198.18.0.{backend}"))});
            let begun = now()?;
            self.api.merge(&format!("{SLICES}/changing"), &patch)?.success()?;
            writes.push(Write { begun, answered: now()?, backend });
        }
        let spent = begun.elapsed().as_secs_f64();
        thread::sleep(Duration::from_secs(2));
        drop(client.stdin.take());
        let mut text = String::new();
        out.read_to_string(&mut text)?;
        client.wait()?;
        let (connections, failed) = parse(&text)?;
        let delays = delays(&writes, &connections);
        step.done(&format!("{} connections", connections.len()));
        let requests = writes.iter().map(|write| write.answered - write.begun).collect();
        Ok(figures(delays, others, failed, CHANGES as f64 / spent * 60.0, median(requests), stale))
    }

    /// Starts the client on the node; returns it with its output when it is ready.
    fn client(&self, service: &str) -> Result<(Child, BufReader<ChildStdout>)> {
        let mut inner = command(super::program(self.layout));
        inner.args(["reach", service, &BACKENDS.to_string()]);
        let mut outer = on_node(&self.config, self.config.node("1")?, &inner);
        let mut client = outer.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut out = BufReader::new(client.stdout.take().context("a pipe")?);
        let mut line = String::new();
        out.read_line(&mut line)?;
        ensure!(line.trim() == "ready", "the client did not start: {line:?}");
        Ok((client, out))
    }

    fn measure_memory(&self, of: &str) -> Result<Vec<Figure>> {
        let resident = mib(status::resident(self.agent()?.pid).context("the agent exited")?);
        let maps = mib(self.maps()?.1);
        let name = format!("agent {of} {MANY} Services");
        Ok(vec![
            Figure::new(&format!("{name}: resident"), resident, "MiB", Goal::None),
            Figure::new(&format!("{name}: eBPF maps"), maps, "MiB", Goal::None),
            Figure::new(&format!("{name}: together"), resident + maps, "MiB", Goal::None),
        ])
    }

    /// Time from a start without pinned programs and maps until all Services are in the maps.
    fn cold_start(&self) -> Result<Duration> {
        let step = Step::begin("starting an agent without pinned maps");
        self.agent()?.signal(Signal::SIGKILL);
        self.wait_gone()?;
        let node = self.config.node("1")?;
        let netns = self.config.netns(node);
        kernel::in_netns(netns.as_deref(), || {
            skep_dataplane::remove_all(Path::new(BPFFS), &self.config.name, &node.name)
        })??;
        let begun = Instant::now();
        self.start_agent()?;
        let mut took = None;
        while took.is_none() && begun.elapsed() < SYNC_TIMEOUT {
            // Counting the entries takes CPU time from the agent, so the result is rather too long than too short.
            if self.maps().is_ok_and(|(entries, _)| entries >= MOST as u64) {
                took = Some(begun.elapsed());
            }
            thread::sleep(Duration::from_millis(50));
        }
        step.done("");
        took.with_context(|| {
            format!("the agent did not write {MOST} Services within {} s", SYNC_TIMEOUT.as_secs())
        })
    }
}

fn endpoints(backend: &str) -> Value {
    json!([{"addresses": [backend], "conditions": {"ready": true}}])
}

fn slice(service: &str, backend: &str) -> Value {
    json!({
        "metadata": {"name": service, "labels": {"kubernetes.io/service-name": service}},
        "addressType": "IPv4", "endpoints": endpoints(backend),
        "ports": [{"name": "", "port": 80, "protocol": "TCP"}],
    })
}

/// The client's connections, and the number of those that failed.
fn parse(text: &str) -> Result<(Vec<(f64, u8)>, usize)> {
    let (mut connections, mut failed) = (Vec::new(), 0);
    for line in text.lines() {
        let (at, backend) = line.split_once(' ').with_context(|| line.to_owned())?;
        match backend {
            "!" => failed += 1,
            backend => connections.push((at.parse::<f64>()? / 1000.0, backend.parse()?)),
        }
    }
    Ok((connections, failed))
}

fn figures(
    measured: Delays,
    others: usize,
    failed: usize,
    rate: f64,
    request: f64,
    stale: Goal,
) -> Vec<Figure> {
    let delays = measured.delays;
    let of = |what: &str| format!("endpoint changes beside {others} Services: {what}");
    let lost = (failed + measured.unseen) as f64;
    vec![
        Figure::new(&of("rate"), rate, "1/min", Goal::None),
        Figure::new(&of("duration of the API request, median"), request, "ms", Goal::None),
        Figure::new(
            &of("request to the first connection to the new endpoint, median"),
            median(delays.clone()),
            "ms",
            Goal::None,
        ),
        Figure::new(&of("the same, p99"), p99(delays), "ms", Goal::Below(100.0)),
        Figure::new(
            &of("last connection to a removed endpoint, after the response to its removal"),
            measured.latest_stale,
            "ms",
            stale,
        ),
        Figure::new(&of("failed connections, and changes that no connection followed"), lost, "", Goal::Zero),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_of_the_client_is_parsed() {
        assert_eq!(parse("1500 7\n2000 !\n2500 8\n").unwrap(), (vec![(1.5, 7), (2.5, 8)], 1));
        assert!(parse("nonsense").is_err());
    }

    #[test]
    fn failed_connection_misses_the_goal() {
        let delays = Delays { delays: vec![1.0, 2.0], ..Delays::default() };
        let all = figures(delays.clone(), 5, 1, 1000.0, 1.0, Goal::Below(500.0));
        assert!(all.iter().any(|figure| figure.met == Some(false)));
        let all = figures(delays, 5, 0, 1000.0, 1.0, Goal::Below(500.0));
        assert!(all.iter().all(|figure| figure.met != Some(false)));
    }
}
