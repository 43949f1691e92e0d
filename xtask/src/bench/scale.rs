//! Rollouts in a cluster of simulated nodes, alone or compared with Kubernetes in the same run; and a cluster of the largest size that
//! Kubernetes supports. `skep-bench-api scale` simulates and measures; this module runs the servers.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::json;

use super::api::SkepServer;
use super::scratch::{Scratch, kill_at_end};
use super::{BenchContext, Figure, Goal, results, with_goals};
use crate::api::{Api, condition};
use crate::cluster::containerd::PAUSE_IMAGE;
use crate::cluster::program::{AGENT, DNS, process_name};
use crate::cluster::{Config, down, new, servers, up};
use crate::kubernetes::{self, control_plane};
use crate::proc::{self, Process, until};
use crate::run::{captured, command, which};
use crate::ui::Step;
use crate::{kernel, prereq};

/// Range of pods, for 8,192 nodes.
pub(super) const PODS: &str = "10.128.0.0/11";
/// Numbers of simulated nodes, without and with `--long`.
const NODES: f64 = 1_000.0;
const MOST_NODES: f64 = 5_000.0;
/// The fewest that the simulation accepts.
const FEWEST_NODES: f64 = 20.0;
/// Number of pods on the real node, as on each simulated one.
const REAL_PODS: f64 = 30.0;
/// Time limit for their start.
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// Prefix of the results that are compared with Kubernetes'.
const RATES: &str = "rate: ";
/// Skep's results that show defects, by prefix of their names.
const GOALS: &[(&str, Goal)] = &[
    ("requests that failed", Goal::Zero),
    ("agents: requests that failed", Goal::Zero),
    // A timer sets this rate, so it does not depend on the machine.
    ("loss: deviation from the documented rate", Goal::AtMost(15.0)),
];

pub(super) fn run(context: &BenchContext<'_>, figures: &mut Vec<Figure>) -> Result<()> {
    let programs = context.against.map(|folder| kubernetes::programs(folder, control_plane::PROGRAMS));
    let programs = programs.transpose()?;
    prereq::kernel_ready()?;
    prereq::ensure(&[prereq::BUILD, prereq::RUN, prereq::CERTIFICATES])?;
    context.selection.build(context.layout)?;
    context.selection.build_generators(context.layout)?;
    let scratch = Scratch::new(context.layout, "scale")?;
    let (dir, mut ours, mut theirs, mut full) = (&scratch.dir, Vec::new(), Vec::new(), Vec::new());
    let outcome = without_network(dir, || {
        // The failure of one part does not prevent the others.
        let has_shapes = !context.long || programs.is_some();
        let outcomes = [
            has_shapes.then(|| measure_skep(context, &dir.join("skep"), &mut ours)),
            programs.map(|programs| measure_kubernetes(context, &programs, &dir.join("other"), &mut theirs)),
            context.long.then(|| measure_full(context, &dir.join("full"), &mut full)),
        ];
        outcomes.into_iter().flatten().collect::<Result<()>>()
    });
    figures.extend(compare(with_goals(ours, GOALS), theirs));
    figures.extend(with_goals(full, GOALS));
    outcome
}

/// Does work in a new network namespace, in which the addresses of simulated nodes and pods lead nowhere.
pub(super) fn without_network<T: Send>(dir: &Path, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    // No namespace is mounted there.
    kernel::in_netns(Some(&dir.join("netns")), || {
        captured(command(which("ip").unwrap_or_else(|| "ip".into())).args(["link", "set", "lo", "up"]))?;
        work()
    })?
}

/// The rates side by side, then Skep's other results, then those of Kubernetes. Results of one kind follow each other.
fn compare(mut ours: Vec<Figure>, mut theirs: Vec<Figure>) -> Vec<Figure> {
    let mut figures = Vec::new();
    for other in theirs.extract_if(.., |figure| figure.name.starts_with(RATES)) {
        for own in ours.extract_if(.., |figure| figure.name == other.name) {
            let ratio = Figure::new(&format!("{}: ratio", own.name), own.value / other.value, "", Goal::None);
            figures.push(Figure { name: format!("{}: Kubernetes", own.name), ..other.clone() });
            figures.extend([Figure { name: format!("{}: ours", own.name), ..own }, ratio]);
        }
    }
    figures.extend(by_kind(ours));
    let of_kubernetes = |figure: Figure| Figure { name: format!("Kubernetes: {}", figure.name), ..figure };
    figures.extend(by_kind(theirs).into_iter().map(of_kubernetes));
    figures
}

fn by_kind(mut figures: Vec<Figure>) -> Vec<Figure> {
    let kind = |figure: &Figure| figure.name.split(": ").next().map(str::to_owned);
    let kinds: Vec<_> = figures.iter().map(kind).collect();
    figures.sort_by_key(|figure| kinds.iter().position(|first| *first == kind(figure)));
    figures
}

pub(super) fn with_ranges(config: Config) -> Config {
    Config { cluster_cidr: PODS.into(), ..config.ipv4_only() }
}

fn measure_skep(context: &BenchContext<'_>, dir: &Path, figures: &mut Vec<Figure>) -> Result<()> {
    let server = SkepServer::with(context.layout, with_ranges(Config::new(dir)?))?;
    let mut simulation = simulation_for_skep(context, NODES, &server.config)?;
    simulate(up::SERVER, simulation.arg("--agents"), figures, None).with_context(|| hint(&server.config))
}

fn measure_kubernetes(
    context: &BenchContext<'_>,
    programs: &Path,
    dir: &Path,
    figures: &mut Vec<Figure>,
) -> Result<()> {
    let server = control_plane::start(programs, dir, PODS)?;
    let mut simulation =
        simulation(context, NODES, &server.kubeconfig, &server.client_ca(), &server.processes());
    simulate("Kubernetes", &mut simulation, figures, None).with_context(|| server.hint())
}

/// The largest cluster, with one real node.
fn measure_full(context: &BenchContext<'_>, dir: &Path, figures: &mut Vec<Figure>) -> Result<()> {
    let config = new::cluster(dir, "scale", Some((1, 1)), None, |config| Ok(with_ranges(config)))?;
    let _removal = down::at_end(&config)?;
    let node = config.node("1")?;
    occupy(&up::up(&config, context.layout)?, &node.name, (REAL_PODS * context.factor).ceil() as usize)?;
    let mut simulation = simulation_for_skep(context, MOST_NODES, &config)?;
    simulation.arg("--long");
    for (flag, program) in [("--agent", AGENT), ("--dns", DNS)] {
        simulation.args([flag, &process(&config, &process_name(program.name, node))?.pid.to_string()]);
    }
    let restart = || {
        up::end(process(&config, up::SERVER)?);
        servers::launch(&config, &config.server(1), context.layout)
    };
    simulate(up::SERVER, &mut simulation, figures, Some(&restart)).with_context(|| hint(&config))
}

/// Starts pods on the real node, and keeps those of the simulation away, whose image does not exist.
fn occupy(api: &Api, node: &str, count: usize) -> Result<()> {
    const COLLECTION: &str = "/api/v1/namespaces/default/pods";
    let step = Step::begin(format!("starting {count} pods on the real node"));
    api.merge(&format!("/api/v1/nodes/{node}"), &json!({"spec": {"unschedulable": true}}))?.success()?;
    let container = json!({"name": "c", "image": PAUSE_IMAGE, "imagePullPolicy": "IfNotPresent"});
    for number in 0..count {
        let metadata = json!({"name": format!("real-{number}")});
        let pod = json!({"metadata": metadata, "spec": {"nodeName": node, "containers": [container]}});
        api.create(COLLECTION, &pod)?.success()?;
    }
    let are_ready = || {
        api.list(COLLECTION).is_ok_and(|pods| pods.iter().all(|pod| condition(pod, "Ready") == Some("True")))
    };
    let limit = START_TIMEOUT.as_secs();
    ensure!(until(START_TIMEOUT, are_ready), "pods were not ready within {limit} s: try `cargo xtask up`");
    step.done("");
    Ok(())
}

fn process(config: &Config, name: &str) -> Result<Process> {
    Process::read(&config.pid_file(name))?.with_context(|| format!("{name} has no pid file"))
}

fn hint(config: &Config) -> String {
    format!("the last message of {}: {}", up::SERVER, proc::last_message(&config.log(up::SERVER)))
}

fn simulation_for_skep(context: &BenchContext<'_>, nodes: f64, config: &Config) -> Result<Command> {
    let client_ca = config.server_data().join("pki/ca.crt");
    Ok(simulation(context, nodes, &config.kubeconfig(), &client_ca, &[process(config, up::SERVER)?]))
}

fn simulation(
    context: &BenchContext<'_>,
    nodes: f64,
    kubeconfig: &Path,
    client_ca: &Path,
    processes: &[Process],
) -> Command {
    let nodes = (nodes * context.factor).round().max(FEWEST_NODES);
    let mut program = command(super::generator(context.layout, "api"));
    program.arg("scale").arg("--kubeconfig").arg(kubeconfig).arg("--client-ca").arg(client_ca);
    program.args([format!("--nodes={nodes}"), format!("--factor={}", context.factor)]);
    program.args(processes.iter().map(|process| format!("--server={}", process.pid)));
    program
}

/// Runs the simulation, which shows its progress itself and has a time limit for each wait. Adds its results as it prints them.
fn simulate(
    server: &str,
    simulation: &mut Command,
    figures: &mut Vec<Figure>,
    restart: Option<&dyn Fn() -> Result<Process>>,
) -> Result<()> {
    eprintln!("... measuring {server} with simulated nodes");
    let child = simulation.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut child = child.context("cannot start skep-bench-api")?;
    let _end = Process::now(i32::try_from(child.id())?).map(kill_at_end).transpose()?;
    let (mut input, output) = child.stdin.take().zip(child.stdout.take()).context("no pipes")?;
    for line in BufReader::new(output).lines() {
        match (line?.as_str(), restart) {
            ("restart", Some(restart)) => writeln!(input, "{}", restart()?.pid)?,
            (line, _) => figures.push(results::parse(line)?),
        }
    }
    match child.wait()? {
        status if status.success() => Ok(()),
        status => bail!("skep-bench-api failed ({status}); its message is above"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::floors;

    #[test]
    fn rates_are_compared_and_only_their_ratios_have_floors() {
        let results = |rates: &[(&str, f64)], cpu| -> Vec<Figure> {
            let of = |(shape, rate): &(&str, f64)| {
                [("rate", *rate, "pods/s"), ("server CPU per pod", cpu, "ms")].map(|(kind, value, unit)| {
                    Figure::new(&format!("{kind}: {shape}"), value, unit, Goal::None)
                })
            };
            rates.iter().flat_map(of).collect()
        };
        let ours = with_goals(results(&[("plain", 1000.0), ("spread", 99.0), ("c", 1.0)], 1.9), GOALS);
        // Kubernetes has failed before the last shape.
        let figures = compare(ours, results(&[("plain", 50.0), ("spread", 50.0)], 30.0));
        let figures = floors::applied("scale", figures);
        let outcomes: Vec<_> = figures.iter().map(|figure| (figure.name.as_str(), figure.met)).collect();
        assert_eq!(
            outcomes,
            [
                ("rate: plain: Kubernetes", None),
                ("rate: plain: ours", None),
                ("rate: plain: ratio", Some(true)),
                ("rate: spread: Kubernetes", None),
                ("rate: spread: ours", None),
                ("rate: spread: ratio", Some(false)),
                ("server CPU per pod: plain", None),
                ("server CPU per pod: spread", None),
                ("server CPU per pod: c", None),
                ("rate: c", None),
                ("Kubernetes: server CPU per pod: plain", None),
                ("Kubernetes: server CPU per pod: spread", None),
            ]
        );
    }

    #[test]
    fn all_goals_belong_to_a_result() {
        let sources = [
            include_str!("../../bench/src/api/scale/shapes.rs"),
            include_str!("../../bench/src/api/scale/agents.rs"),
            include_str!("../../bench/src/api/scale/long.rs"),
        ];
        let source = sources.concat();
        for (name, _) in GOALS.iter().chain([&(RATES, Goal::None)]) {
            assert!(source.contains(&format!("\"{name}")), "{name}");
        }
    }
}
