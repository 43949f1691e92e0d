//! `cargo xtask bench`: benchmarks. A benchmark fails for a defect, for a broken promise of SPECIFICATION.md, and for a ratio that
//! misses its floor in `floors.rs`. All other figures are only printed, because they depend on the machine.

mod api;
mod budget;
mod burner;
mod burst;
pub mod chart;
mod churn;
mod container;
mod dataplane;
mod definitions;
pub mod egress;
mod everyday;
pub mod failover;
mod floors;
mod footprint;
mod gateway;
mod history;
mod idle;
mod interval;
mod node;
mod observe;
mod pause_pods;
mod pods;
mod report;
mod results;
mod scale;
mod scratch;
mod selection;
mod start;
mod start_for_tests;
mod store;

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use serde::{Deserialize, Serialize};

use crate::builder::Profile;
use crate::cluster::{Config, lock, record, up};
use crate::layout::Layout;
use crate::prereq;
pub use dataplane::Options as DataplaneOptions;
pub use selection::Selection;

/// A result.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Figure {
    /// What was measured.
    pub name: String,
    /// Value.
    pub value: f64,
    /// The 95 % confidence interval, if the value is a median of several rounds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval: Option<[f64; 2]>,
    /// Unit.
    pub unit: String,
    /// The goal, if there is one: `< 96` or `> 1000`.
    pub goal: Option<String>,
    /// Whether the goal is met.
    pub met: Option<bool>,
    /// Why a missed goal does not fail this run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    waiver: Option<String>,
}

/// The limit beyond which a result shows a defect, a broken promise or a regression.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Goal {
    /// No goal.
    None,
    /// Less than this.
    Below(f64),
    /// This or more.
    AtLeast(f64),
    /// This or less.
    AtMost(f64),
    /// For a count of faults, such as failed requests.
    Zero,
}

impl Figure {
    /// A result compared with its goal.
    #[must_use]
    pub fn new(name: &str, value: f64, unit: &str, goal: Goal) -> Self {
        let (name, unit) = (name.to_owned(), unit.to_owned());
        Figure { name, value, interval: None, unit, goal: None, met: None, waiver: None }.with_goal(goal)
    }

    /// Compares the result with a goal. A result with a confidence interval misses a limit only if the whole interval does.
    fn with_goal(self, goal: Goal) -> Self {
        let text = |sign: &str, limit: f64| Some(format!("{sign} {}", (limit * 100.0).round() / 100.0));
        let [lower, upper] = self.interval.unwrap_or([self.value; 2]);
        let (goal, met) = match goal {
            Goal::None => (None, None),
            Goal::Below(limit) => (text("<", limit), Some(lower < limit)),
            Goal::AtLeast(limit) => (text(">=", limit), Some(upper >= limit)),
            Goal::AtMost(limit) => (text("<=", limit), Some(lower <= limit)),
            Goal::Zero => (text("=", 0.0), Some(self.value == 0.0)),
        };
        Figure { goal, met, ..self }
    }

    /// The median of the ratios of several rounds, with its interval.
    fn ratio(name: &str, ratios: Vec<f64>) -> Self {
        Figure {
            interval: interval::of_median(ratios.clone()),
            ..Self::new(name, median(ratios), "", Goal::None)
        }
    }

    /// The median values of a peer and of Skep, and the median of their ratios. `rounds` has Skep's value first.
    fn comparison(name: &str, peer: &str, unit: &str, rounds: &[[f64; 2]]) -> Vec<Self> {
        if rounds.is_empty() {
            return Vec::new();
        }
        let value = |of: &str, at: usize| {
            let values = rounds.iter().map(|values| values[at]).collect();
            Self::new(&format!("{name}: {of}"), median(values), unit, Goal::None)
        };
        let ratios = rounds.iter().map(|[ours, theirs]| ours / theirs).collect();
        vec![value(peer, 1), value("ours", 0), Self::ratio(&format!("{name}: ratio"), ratios)]
    }
}

/// Inputs of a benchmark.
pub struct BenchContext<'a> {
    /// The checkout.
    pub layout: &'a Layout,
    /// Directory of the cluster, for benchmarks of a running one.
    pub dir: &'a Path,
    /// Folder with the programs to compare with.
    pub against: Option<&'a Path>,
    /// The etcd to compare the store with.
    pub etcd: Option<&'a Path>,
    /// Duration of a lasting load: of a node port, or at least of Skep's store with one member, and with three.
    pub churn: Duration,
    /// Whether `scale` fills the largest cluster.
    pub long: bool,
    /// Factor on the numbers of nodes and pods in `scale`, and on durations in `failover`.
    pub factor: f64,
    /// Options of benchmarks with parts.
    pub selection: &'a Selection,
    /// Options of `dataplane`.
    pub dataplane: &'a DataplaneOptions,
}

/// A benchmark.
struct Bench {
    name: &'static str,
    about: &'static str,
    /// Adds its results one after the other.
    run: fn(&BenchContext<'_>, &mut Vec<Figure>) -> Result<()>,
}

/// Names of all benchmarks.
#[cfg(test)]
pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    BENCHES.iter().map(|bench| bench.name)
}

const BENCHES: &[Bench] = &[
    Bench {
        name: "api",
        about: "CPU time, throughput and memory of the API server, also with webhooks; with --against DIR compared with kube-apiserver and etcd",
        run: api::run,
    },
    Bench {
        name: "budget",
        about: "renewals of a lease and changes of the leader while eight clients send the costliest requests, after `up --servers 3`",
        run: budget::run,
    },
    Bench {
        name: "burner",
        about: "CPU time and failed requests under kube-burner with 1,000 nodes of kwok, compared with Kubernetes in --against DIR",
        run: burner::run,
    },
    Bench {
        name: "churn",
        about: "memory of a server before and ten minutes after a million deleted objects, also within 384 MiB",
        run: churn::run,
    },
    Bench {
        name: "dataplane",
        about: "with --against DIR nginx, wrk and iperf3 in pods, on five paths and on hosts with firewall rules, compared with kube-proxy, Cilium and k3s; otherwise rates and an agent among many Services, and the delay of network policies",
        run: dataplane::run,
    },
    Bench {
        name: "definitions",
        about: "memory and start of a server with 400 generated CustomResourceDefinitions; with --against DIR, with those in its JSON files",
        run: definitions::run,
    },
    Bench {
        name: "egress",
        about: "sources and gaps that a server sees of an egress address while pods start, agents are killed and the holder loses its link; rates compared with plain SNAT",
        run: egress::run,
    },
    Bench {
        name: "everyday",
        about: "exec, logs, cp, port-forward, Jobs, rolling updates, custom objects and deletion through kubectl, compared with Kubernetes in --against DIR",
        run: everyday::run,
    },
    Bench {
        name: "failover",
        about: "gaps at the address of a load balancer when its holder loses power, link or agent, or hands over, compared with keepalived; with --against DIR failed requests when a node with a backend is lost, compared with kube-proxy, and exclusions of nodes that are only disturbed",
        run: failover::run,
    },
    Bench {
        name: "gateway",
        about: "requests per CPU second of the gateway with TLS, compared with nginx, HAProxy and Traefik; delay of a new route and memory among thousands",
        run: gateway::run,
    },
    Bench {
        name: "history",
        about: "size and query times of a simulated week of a node's traffic, also with ten times the pairs of pods",
        run: history::run,
    },
    Bench {
        name: "idle",
        about: "disk writes, CPU time and memory of a cluster with ten pods for ten minutes, after `up`",
        run: idle::run,
    },
    Bench {
        name: "node",
        about: "start, restart, 50 pods, and the memory, CPU time and writes of a whole idle node, compared with k3s in --against DIR",
        run: node::run,
    },
    Bench {
        name: "node-port",
        about: "20,000 new connections a second through a node port to endpoints on other nodes, for --churn MINUTES",
        run: dataplane::node_port::run,
    },
    Bench {
        name: "observe",
        about: "CPU time, memory and lost throughput for counting the calls of each protocol, downloads and TLS, after `up`",
        run: observe::run,
    },
    Bench {
        name: "pods",
        about: "time from the creation of pods until they are ready; memory and CPU time of an agent with 110 idle pods, after `up`",
        run: pods::run,
    },
    Bench {
        name: "scale",
        about: "rollouts on 1,000 simulated nodes, also with the watches of agents; with --against DIR compared with Kubernetes; with --long 5,000 nodes, 150,000 pods, a restart, lost nodes and one real agent",
        run: scale::run,
    },
    Bench {
        name: "start",
        about: "start times of a server with data, of the test server (with --against DIR beside kube-apiserver), and of a cluster in Docker and kind",
        run: start::run,
    },
    Bench {
        name: "store",
        about: "durable writes per second of the store on this disk; one member and three compared with etcd, with --churn MINUTES under load for longer",
        run: store::run,
    },
];

/// Runs a benchmark, or lists all without `target`. With `only_promises`, missed floors do not change the exit code.
///
/// # Errors
/// When the benchmark does not exist or fails.
pub fn run(
    context: &BenchContext<'_>,
    target: Option<&str>,
    json: bool,
    only_promises: bool,
) -> Result<ExitCode> {
    let Some(target) = target else {
        print!("{}", report::list(BENCHES.iter().map(|bench| (bench.name, bench.about))));
        return Ok(ExitCode::SUCCESS);
    };
    let Some(bench) = BENCHES.iter().find(|bench| bench.name == target) else {
        let known: Vec<&str> = BENCHES.iter().map(|bench| bench.name).collect();
        bail!("unknown benchmark {target}; known ones: {}", known.join(", "));
    };
    let mut figures = Vec::new();
    let selection = context.selection;
    let conditions = floors::Conditions {
        is_release: selection.is_release(),
        is_trial: context.factor < 1.0 || selection.rounds.is_some_and(|rounds| rounds < floors::ROUNDS),
        only_promises,
        cpus: std::thread::available_parallelism()?.get(),
    };
    let outcome = (bench.run)(context, &mut figures);
    floors::apply(bench.name, conditions, &mut figures);
    match (figures.is_empty(), json) {
        (true, _) => {}
        (false, true) => eprintln!("{}", selection.heading()),
        (false, false) => println!("{}\n", selection.heading()),
    }
    conclude(outcome, &figures, json, &mut io::stdout())?;
    Ok(if passes(&figures) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Whether all goals that count are met.
fn passes(figures: &[Figure]) -> bool {
    figures.iter().all(|figure| figure.met != Some(false) || figure.waiver.is_some())
}

/// The program of `xtask/bench` with this name, as a load generator.
fn generator(layout: &Layout, name: &str) -> PathBuf {
    program(layout, Profile::Tuning, name)
}

fn program(layout: &Layout, profile: Profile, name: &str) -> PathBuf {
    layout.target.join(profile.dir()).join(format!("skep-bench-{name}"))
}

/// Prints the results, also if an error ended the benchmark, because they may have taken an hour.
fn conclude(outcome: Result<()>, figures: &[Figure], json: bool, to: &mut impl Write) -> Result<()> {
    if json {
        for figure in figures {
            writeln!(to, "{}", serde_json::to_string(figure)?)?;
        }
    } else {
        write!(to, "{}", report::render(figures))?;
    }
    outcome
}

/// The cluster that `up` has started, with optimized programs: those of `up` are slower and need more memory. Starts its
/// processes that do not run.
fn optimized_cluster(context: &BenchContext<'_>) -> Result<Config> {
    let config = Config::existing(context.dir)?;
    prereq::kernel_ready()?;
    record::ensure_no_conflict(&config)?;
    context.selection.build(context.layout)?;
    let _lock = lock::cluster(context.dir)?;
    up::up(&config, context.layout)?;
    Ok(config)
}

/// Adds goals to results, by prefix of their names.
fn with_goals(figures: Vec<Figure>, goals: &[(&str, Goal)]) -> Vec<Figure> {
    let with_goal = |figure: Figure| match goals.iter().find(|(name, _)| figure.name.starts_with(name)) {
        Some((_, goal)) => figure.with_goal(*goal),
        None => figure,
    };
    figures.into_iter().map(with_goal).collect()
}

/// The median; the mean of the two middle values if their number is even.
#[must_use]
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    match values.len() {
        0 => f64::NAN,
        odd if odd % 2 == 1 => values[middle],
        _ => f64::midpoint(values[middle - 1], values[middle]),
    }
}

/// The 99th percentile by nearest rank.
#[must_use]
pub fn p99(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get((values.len() * 99).div_ceil(100).saturating_sub(1)).copied().unwrap_or(f64::NAN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_itself_meets_only_inclusive_goals() {
        assert_eq!(Figure::new("a", 1.0, "s", Goal::Below(1.0)).met, Some(false));
        assert_eq!(Figure::new("a", 0.9, "s", Goal::Below(1.0)).met, Some(true));
        assert_eq!(Figure::new("a", 1.0, "", Goal::AtLeast(1.0)).met, Some(true));
        assert_eq!(Figure::new("a", 0.99, "", Goal::AtLeast(1.0)).met, Some(false));
        assert_eq!(Figure::new("a", 1.0, "", Goal::AtMost(1.0)).met, Some(true));
        assert_eq!(Figure::new("a", 1.01, "", Goal::AtMost(1.0)).met, Some(false));
        assert_eq!(Figure::new("a", 0.3, "", Goal::AtMost(1.0 / 3.0)).goal.as_deref(), Some("<= 0.33"));
        let without_goal = Figure::new("a", 9.0, "s", Goal::None);
        assert_eq!((without_goal.goal, without_goal.met), (None, None));
    }

    #[test]
    fn results_from_before_an_error_are_printed() {
        let figures = [Figure::new("first half", 1.0, "s", Goal::Below(2.0))];
        for json in [false, true] {
            let mut printed = Vec::new();
            let error = conclude(Err(anyhow::anyhow!("no disk")), &figures, json, &mut printed).unwrap_err();
            assert_eq!(error.to_string(), "no disk");
            assert!(String::from_utf8(printed).unwrap().contains("first half"), "{json}");
        }
    }

    #[test]
    fn broken_promises_and_faults_always_fail() {
        let time = |seconds| passes(&[Figure::new("time", seconds, "s", Goal::Below(2.0))]);
        let faults = |count| passes(&[Figure::new("failed requests", count, "", Goal::Zero)]);
        assert_eq!([1.0, 2.0, f64::NAN].map(time), [true, false, false]);
        assert_eq!([0.0, 1.0, f64::NAN].map(faults), [true, false, false]);
    }

    #[test]
    fn only_a_whole_interval_misses_a_limit() {
        let met = |goal| Figure::ratio("a", vec![0.9, 1.0, 1.1]).with_goal(goal).met;
        assert_eq!([Goal::AtLeast(1.05), Goal::AtMost(0.95)].map(met), [Some(true); 2]);
        assert_eq!([Goal::AtLeast(1.15), Goal::AtMost(0.85)].map(met), [Some(false); 2]);
    }

    #[test]
    fn median_of_odd_and_even_counts() {
        assert_eq!(median(vec![3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(vec![4.0, 1.0, 2.0, 3.0]), 2.5);
        assert!(median(vec![]).is_nan());
    }

    #[test]
    fn p99_is_the_largest_value_of_a_small_sample() {
        assert_eq!(p99(vec![2.0, 3.0, 1.0]), 3.0);
        assert_eq!(p99((1..=200).map(f64::from).collect()), 198.0);
        assert!(p99(vec![]).is_nan());
    }

    #[test]
    fn json_has_all_fields() {
        let line = serde_json::to_value(Figure::new("a", 1.5, "s", Goal::Below(2.0))).unwrap();
        assert_eq!(
            line,
            serde_json::json!({"name": "a", "value": 1.5, "unit": "s", "goal": "< 2", "met": true})
        );
    }
}
