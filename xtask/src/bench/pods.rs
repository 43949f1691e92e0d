//! Time from the creation of pods until they are ready, what a start costs, and an agent whose node is full of idle pods.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::burst::Reading;
use super::idle::{TICKS, mib, ticks};
use super::pause_pods::{Pods, names};
use super::{BenchContext, Figure, Goal, median, optimized_cluster};
use crate::api::Api;
use crate::cluster::program::{AGENT, process_name};
use crate::cluster::status;
use crate::proc::Process;
use crate::ui::Step;

/// Number of pods that are started one after the other.
const SINGLE: usize = 20;
/// Number of pods that are started at once.
const TOGETHER: usize = 50;
/// Number of pods on a full node, which is the default of `--max-pods`.
const FULL: usize = 110;
/// Number of pods that are created at once to fill the node.
const PART: usize = 30;
/// Time after the start of the last pod until the agent is measured.
const SETTLING: Duration = Duration::from_secs(30);
/// Time over which its CPU usage is averaged.
const WINDOW: Duration = Duration::from_secs(60);

pub(super) fn run(context: &BenchContext<'_>, figures: &mut Vec<Figure>) -> Result<()> {
    let config = optimized_cluster(context)?;
    let node = config.nodes.first().context("the cluster has no nodes")?;
    let name = process_name(AGENT.name, node);
    let agent = Process::read(&config.pid_file(&name))?.filter(Process::alive);
    let agent = agent.with_context(|| format!("{name} has exited: see {}", config.log(&name).display()))?;
    let pods = Pods { api: Api::open(&config.kubeconfig())?, node: node.name.clone() };
    let _removal = pods.create_namespace()?;
    measure(&pods, agent, figures)
}

fn measure(pods: &Pods, agent: Process, figures: &mut Vec<Figure>) -> Result<()> {
    let step = Step::begin(format!("starting {SINGLE} pods one after the other"));
    let mut single = Vec::new();
    for number in 0..SINGLE {
        step.note(&format!("{} of {SINGLE}", number + 1));
        single.push(pods.start(&names("single", number..number + 1))?.as_secs_f64());
        pods.remove_all()?;
    }
    step.done("");
    let slowest = single.iter().copied().fold(0.0, f64::max);
    figures.push(Figure::new("created to ready, median", median(single), "s", Goal::None));
    figures.push(Figure::new("created to ready, slowest", slowest, "s", Goal::None));
    let step = Step::begin(format!("starting {TOGETHER} pods at once"));
    let before = Reading::now()?;
    let together = pods.start(&names("together", 0..TOGETHER))?.as_secs_f64();
    figures.push(Figure::new(&format!("{TOGETHER} pods at once"), together, "s", Goal::None));
    figures.extend(Reading::now()?.since(&before, TOGETHER));
    pods.remove_all()?;
    step.done("");

    let step = Step::begin(format!("filling the node with {FULL} pods"));
    let missing = FULL.saturating_sub(pods.count()?);
    for first in (0..missing).step_by(PART) {
        step.note(&format!("{first} of {missing} are ready"));
        pods.start(&names("idle", first..missing.min(first + PART)))?;
    }
    step.note("waiting until they are idle");
    thread::sleep(SETTLING);
    step.done("");
    let step = Step::begin(format!("measuring CPU time for {} s", WINDOW.as_secs()));
    let (before, begun) = (ticks(agent)?, Instant::now());
    thread::sleep(WINDOW);
    let seconds = (ticks(agent)? - before) as f64 / TICKS;
    let share = seconds / begun.elapsed().as_secs_f64() * 100.0;
    let resident = status::resident(agent.pid).context("the agent exited")?;
    step.done("");
    figures.extend([
        Figure::new(&format!("skep-agent resident, {FULL} pods"), mib(resident), "MiB", Goal::None),
        Figure::new(&format!("skep-agent processor, {FULL} pods"), share, "% of a core", Goal::None),
    ]);
    pods.remove_all()
}
