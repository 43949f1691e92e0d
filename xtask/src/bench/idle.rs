//! Disk writes, CPU time and memory of an idle cluster.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use super::pause_pods::{Pods, names};
use super::{BenchContext, Figure, Goal, optimized_cluster};
use crate::api::Api;
use crate::cluster::program::{AGENT, CONTAINERD, DNS, process_name};
use crate::cluster::status;
use crate::cluster::up::SERVER;
use crate::proc::{Process, Stat};
use crate::ui::Step;

/// Number of pods on the node, including those that are there already.
const PODS: usize = 10;
/// Time after the start of the pods until the measurement begins.
const SETTLING: Duration = Duration::from_secs(120);
const MINUTES: u32 = 10;
/// Clock ticks per second in `/proc` (`USER_HZ`, which is always 100).
pub(super) const TICKS: f64 = 100.0;

pub(super) fn run(context: &BenchContext<'_>, figures: &mut Vec<Figure>) -> Result<()> {
    let config = optimized_cluster(context)?;
    let node = config.nodes.first().context("the cluster has no nodes")?;
    let programs = [SERVER, AGENT.name, DNS.name, CONTAINERD.name];
    let find = |program: &str| {
        let name = if program == SERVER { SERVER.to_owned() } else { process_name(program, node) };
        let process = Process::read(&config.pid_file(&name))?.filter(Process::alive);
        process.with_context(|| format!("{name} has exited: see {}", config.log(&name).display()))
    };
    let processes = programs.into_iter().map(find).collect::<Result<Vec<_>>>()?;
    let pods = Pods { api: Api::open(&config.kubeconfig())?, node: node.name.clone() };
    let _removal = pods.create_namespace()?;
    let step = Step::begin(format!("waiting {} s with {PODS} pods", SETTLING.as_secs()));
    pods.start(&names("idle", pods.count()?..PODS))?;
    thread::sleep(SETTLING);
    step.done("");

    let step = Step::begin(format!("measuring for {MINUTES} minutes"));
    let counters =
        || processes.iter().map(|one| Ok([written(one.pid)?, ticks(*one)?])).collect::<Result<Vec<_>>>();
    let (before, begun) = (counters()?, Instant::now());
    for minute in 1..=MINUTES {
        step.note(&format!("{minute} of {MINUTES}"));
        thread::sleep(Duration::from_secs(60));
    }
    let (after, seconds) = (counters()?, begun.elapsed().as_secs_f64());
    step.done("");
    let rates = |counter: usize, factor: f64| {
        let differences = before.iter().zip(&after).map(|(old, new)| new[counter] - old[counter]);
        differences.map(|difference| difference as f64 / seconds * factor).collect::<Vec<_>>()
    };
    let (writes, cpu) = (rates(0, 86_400.0 / 1e6), rates(1, 100.0 / TICKS));
    let resident = |process: &Process| status::resident(process.pid).context("a daemon exited").map(mib);
    let memory = processes.iter().map(resident).collect::<Result<Vec<_>>>()?;
    for (what, unit, values) in
        [("writes", "MB a day", &writes), ("processor", "% of a core", &cpu), ("resident", "MiB", &memory)]
    {
        let each = programs.iter().zip(values);
        figures.extend(
            each.map(|(name, value)| Figure::new(&format!("{name} {what}"), *value, unit, Goal::None)),
        );
    }
    let maps = skep_dataplane::status_from_pins(Path::new("/sys/fs/bpf"), &config.name, &node.name)?;
    let maps = mib(maps.map_bytes());
    let promised = memory[0] + memory[1] + maps;
    // The resident size includes the pages of the programs, which are larger without link-time optimization.
    let waiver = (!context.selection.is_release())
        .then(|| "The limit of memory counts only with --release, and without --no-build.".to_owned());
    figures.extend([
        Figure::new("eBPF maps", maps, "MiB", Goal::None),
        Figure::new(
            "writes of server, agent and DNS",
            writes[..3].iter().sum(),
            "MB a day",
            Goal::AtMost(100.0),
        ),
        Figure::new("processor of server and agent", cpu[0] + cpu[1], "% of a core", Goal::AtMost(1.0)),
        Figure::new(
            "memory of server, agent, maps and DNS",
            memory[..3].iter().sum::<f64>() + maps,
            "MiB",
            Goal::None,
        ),
        Figure {
            waiver,
            ..Figure::new("memory of server, agent and maps", promised, "MiB", Goal::AtMost(96.0))
        },
    ]);
    Ok(())
}

/// The bytes of the pages of files that a process has changed.
pub(super) fn written(pid: i32) -> Result<u64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/io")).context("a daemon exited")?;
    let bytes = text.lines().find_map(|line| line.strip_prefix("write_bytes: ")?.parse().ok());
    bytes.context("the kernel does not count the writes of processes")
}

pub(super) fn mib(bytes: u64) -> f64 {
    bytes as f64 / 1048576.0
}

pub(super) fn ticks(process: Process) -> Result<u64> {
    Stat::of(process.pid)
        .filter(|stat| stat.started == process.started)
        .map(|stat| stat.ticks)
        .context("a daemon exited")
}
