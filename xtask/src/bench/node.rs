//! One machine with Skep, and one with k3s: the time until a Service answers, the start of many pods, and the idle node.
//!
//! Both have the same containerd and pods, and serve DNS and resource metrics. Each has its default shim and OCI runtime; many pods also
//! start on a k3s with crun. Only one of them runs at a time, because processes of both would share the pages of these programs.

use std::net::SocketAddr;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::footprint::Footprint;
use super::scratch::Scratch;
use super::{BenchContext, Figure, Goal, floors};
use crate::api::{Api, condition};
use crate::at_end::AtEnd;
use crate::cluster::containerd::{self, DEMO_IMAGE};
use crate::cluster::program::{self, AFTER_SERVER, CONTAINERD};
use crate::cluster::{Config, down, new, servers, up};
use crate::kubernetes::k3s::{self, K3s};
use crate::layout::Layout;
use crate::proc::{self, until};
use crate::ui::Step;
use crate::{kubernetes, prereq};

const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const NODE_PORT: u16 = 30080;
const IDLE_PODS: u64 = 10;
const MANY_PODS: u64 = 50;
/// The default of `--max-pods` in both. It includes the pods of k3s itself.
const FULL: u64 = 110;
/// The program of the pods' containers.
const DEMO: &str = "skep-demo";
/// Time after the start of the pods until the idle node is measured.
const SETTLING: Duration = Duration::from_secs(90);
/// Duration of a round on the idle node.
const WINDOW: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(300);

/// What can be measured.
#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum Part {
    /// The start, a restart, and the start of many pods.
    Starts,
    /// Memory, CPU time and writes with few pods, and memory with a full node.
    Idle,
}

impl Part {
    /// Names and units of the values of a round.
    fn measures(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::Starts => &[("start", "s"), ("restart", "s"), ("50 pods", "s")],
            Self::Idle => {
                &[("memory", "MiB"), ("idle CPU", "%"), ("writes", "MB/day"), ("memory, 110 pods", "MiB")]
            }
        }
    }
}

pub(super) fn run(context: &BenchContext<'_>, figures: &mut Vec<Figure>) -> Result<()> {
    let BenchContext { layout, against, selection, .. } = *context;
    let parts = selection.parts(|_: &Part| true)?;
    let k3s = K3s::find(against.context(kubernetes::NO_FOLDER)?, true)?;
    prereq::kernel_ready()?;
    prereq::ensure(&[prereq::RUN, prereq::OTHER_PLUGIN, kubernetes::IPTABLES])?;
    containerd::usable_crun(containerd::installed()?.1).context("Skep and one k3s should run with crun")?;
    let with_crun = K3s { uses_crun: true, ..k3s.clone() };
    selection.build(layout)?;
    let scratch = Scratch::new(layout, "node")?;
    let machine = |k3s| Machine::new(layout, &scratch.dir.join("cluster"), k3s);
    let rounds = selection.rounds.unwrap_or(floors::ROUNDS);
    for part in parts {
        let (mut ours, mut theirs, mut beside_crun) = (Vec::new(), Vec::new(), Vec::new());
        if part == Part::Idle {
            ours = machine(None)?.idle(rounds, figures)?;
            theirs = machine(Some(&k3s))?.idle(rounds, figures)?;
        } else {
            for _ in 0..rounds {
                let own @ [.., pods] = machine(None)?.starts()?;
                ours.push(own.to_vec());
                theirs.push(machine(Some(&k3s))?.starts()?.to_vec());
                beside_crun.push([pods, machine(Some(&with_crun))?.starts()?[2]]);
            }
        }
        for (at, (name, unit)) in part.measures().iter().enumerate() {
            let pairs: Vec<_> =
                ours.iter().zip(&theirs).map(|(ours, theirs)| [ours[at], theirs[at]]).collect();
            figures.extend(Figure::comparison(&format!("node: {name}"), "k3s", unit, &pairs));
        }
        figures.extend(Figure::comparison("node: 50 pods, both on crun", "k3s", "s", &beside_crun));
    }
    Ok(())
}

/// A machine that has its images, and that is removed when this is dropped.
struct Machine<'a> {
    layout: &'a Layout,
    config: Config,
    /// None for Skep.
    k3s: Option<&'a K3s>,
    _removal: AtEnd,
}

impl<'a> Machine<'a> {
    fn new(layout: &'a Layout, dir: &Path, k3s: Option<&'a K3s>) -> Result<Self> {
        let on_node = |config: Config| Ok(Config { server_ip: config.node("1")?.ip, ..config.ipv4_only() });
        let config = new::cluster(dir, "node", Some((1, 1)), None, on_node)?;
        let machine = Machine { layout, _removal: down::at_end(&config)?, config, k3s };
        let config = &machine.config;
        up::prepare(config)?;
        program::start(&CONTAINERD, config, config.node("1")?, layout)?;
        containerd::import_images(config, layout)?;
        containerd::import(config, &Vec::from_iter(k3s.map(|k3s| k3s.folder.join(k3s::IMAGES))))?;
        machine.power_off()?;
        Ok(machine)
    }

    fn name(&self) -> &'static str {
        self.k3s.map_or("Skep", |k3s| if k3s.uses_crun { "k3s with crun" } else { "k3s" })
    }

    /// Leaves what a reboot leaves: the files, but no process, pod, interface or eBPF program.
    fn power_off(&self) -> Result<()> {
        K3s::stop(&self.config)?;
        let left = down::down(&self.config, true);
        ensure!(left.is_empty(), "not removed: {}", left.join("; "));
        Ok(())
    }

    /// Starts all programs, and creates a Deployment with a Service if the machine is new. Returns the seconds until that Service answers.
    fn boot(&self, is_new: bool) -> Result<(Api, f64)> {
        let config = &self.config;
        kubernetes::prepare(config)?;
        let begun = Instant::now();
        let api = match self.k3s {
            Some(k3s) => k3s.start(config, self.layout)?,
            None => self.start_skep()?,
        };
        if is_new {
            let ports = json!([{"port": 8080, "nodePort": NODE_PORT}]);
            let spec = json!({"type": "NodePort", "selector": {"app": "web"}, "ports": ports});
            let service = json!({"metadata": {"name": "web"}, "spec": spec});
            api.create("/api/v1/namespaces/default/services", &service)?.success()?;
            api.create(DEPLOYMENTS, &deployment("web", 1))?.success()?;
        }
        let target = SocketAddr::from((config.server_ip, NODE_PORT));
        let get = || skep_images::load::get(target, "/", Duration::from_millis(100));
        self.wait("the Service did not answer", || get().is_ok_and(|response| response.status == 200))?;
        Ok((api, begun.elapsed().as_secs_f64()))
    }

    /// Unlike `up`, this runs the server on the node, and imports no images.
    fn start_skep(&self) -> Result<Api> {
        let Machine { layout, config, .. } = self;
        let (node, server) = (config.node("1")?, config.server(1));
        std::fs::create_dir_all(config.server_data())?;
        let on_node = program::on_node(config, node, &up::server_command(config, layout)?);
        let process = proc::daemon(&on_node, &config.log(&server.name))?;
        process.write(&config.pid_file(&server.name))?;
        program::start(&CONTAINERD, config, node, layout)?;
        servers::await_ready(config, &server, process)?;
        for program in AFTER_SERVER {
            program::start(program, config, node, layout)?;
        }
        Api::open(&config.kubeconfig())
    }

    /// Creates a Deployment, and returns the seconds until its status says that all pods are ready.
    fn deploy(&self, api: &Api, name: &str, pods: u64) -> Result<f64> {
        let begun = Instant::now();
        api.create(DEPLOYMENTS, &deployment(name, pods))?.success()?;
        let are_ready = || {
            // More requests would take CPU time from the pods.
            thread::sleep(Duration::from_millis(100));
            let found = api.get(&format!("{DEPLOYMENTS}/{name}")).and_then(|response| response.success());
            found.is_ok_and(|deployment| deployment["status"]["readyReplicas"] == pods)
        };
        self.wait("the pods were not ready", are_ready)?;
        Ok(begun.elapsed().as_secs_f64())
    }

    /// Waits until all pods are ready, also those of k3s itself, and resource metrics are served.
    fn await_complete(&self, api: &Api) -> Result<()> {
        let is_ready = |pod: &Value| condition(pod, "Ready") == Some("True");
        self.wait("DNS or resource metrics did not work", || {
            thread::sleep(Duration::from_millis(200));
            api.list("/api/v1/pods").is_ok_and(|pods| pods.iter().all(is_ready))
                && api.list("/apis/metrics.k8s.io/v1beta1/nodes").is_ok_and(|nodes| !nodes.is_empty())
        })
    }

    fn wait(&self, failure: &str, is_done: impl FnMut() -> bool) -> Result<()> {
        let log = self.config.log(if self.k3s.is_some() { "k3s-node-1" } else { "skep-agent-node-1" });
        let (name, limit) = (self.name(), TIMEOUT.as_secs());
        ensure!(until(TIMEOUT, is_done), "{name}: {failure} within {limit} s:\n{}", proc::tail(&log, 8));
        Ok(())
    }

    /// A round of [`Part::Starts`].
    fn starts(self) -> Result<[f64; 3]> {
        let step = Step::begin(format!("{}: a start, a restart and {MANY_PODS} pods", self.name()));
        let (_, start) = self.boot(true)?;
        self.power_off()?;
        let (api, restart) = self.boot(false)?;
        self.await_complete(&api)?;
        let pods = self.deploy(&api, "many", MANY_PODS)?;
        step.done(&format!("{start:.1}, {restart:.1}, {pods:.1} s"));
        Ok([start, restart, pods])
    }

    /// The rounds of [`Part::Idle`]. Adds the memory of each program to `figures`, and what a further pod costs.
    fn idle(self, rounds: usize, figures: &mut Vec<Figure>) -> Result<Vec<Vec<f64>>> {
        let step = Step::begin(format!("{}: an idle node with {IDLE_PODS} pods", self.name()));
        let (api, _) = self.boot(true)?;
        self.deploy(&api, "idle", IDLE_PODS - 1)?;
        self.await_complete(&api)?;
        let further = FULL - api.list("/api/v1/pods")?.len() as u64;
        drop(api);
        thread::sleep(SETTLING);
        let node = Footprint::of(&self.config, self.config.node("1")?)?;
        let round = |round: usize| -> Result<Vec<f64>> {
            step.note(&format!("{round} of {rounds}"));
            let (cpu, written, begun) = (node.cpu_seconds()?, node.written()?, Instant::now());
            thread::sleep(WINDOW);
            let (cpu, written) = (node.cpu_seconds()? - cpu, node.written()?.saturating_sub(written) as f64);
            let seconds = begun.elapsed().as_secs_f64();
            Ok(vec![
                node.memory_by_program()?.values().sum(),
                cpu / seconds * 100.0,
                written / seconds * 86_400.0 / 1e6,
            ])
        };
        let mut values: Vec<_> = (1..=rounds).map(round).collect::<Result<_>>()?;
        let figure =
            |name: &str, mib| Figure::new(&format!("{}, {name}", self.name()), mib, "MiB", Goal::None);
        let mut beyond_containers = |pods: u64| -> Result<f64> {
            let programs = node.memory_by_program()?;
            figures.extend(programs.iter().map(|(name, mib)| figure(&format!("{pods} pods: {name}"), *mib)));
            Ok(programs.values().sum::<f64>() - node.memory_of_containers(DEMO)?)
        };
        let with_few = beyond_containers(IDLE_PODS)?;

        step.note(&format!("filling it with {FULL} pods"));
        self.deploy(&Api::open(&self.config.kubeconfig())?, "full", further)?;
        thread::sleep(SETTLING);
        for round in &mut values {
            round.push(node.memory_by_program()?.values().sum());
            thread::sleep(WINDOW / 6);
        }
        let per_pod = (beyond_containers(FULL)? - with_few) / further as f64;
        figures.push(figure("a pod beyond its container", per_pod));
        step.done("");
        Ok(values)
    }
}

fn deployment(name: &str, replicas: u64) -> Value {
    let pod = json!({"containers": [{"name": "web", "image": DEMO_IMAGE}]});
    json!({
        "metadata": {"name": name},
        "spec": {
            "replicas": replicas, "selector": {"matchLabels": {"app": name}},
            "template": {"metadata": {"labels": {"app": name}}, "spec": pod},
        },
    })
}
