//! The part `services` of `cargo xtask bench dataplane`: connections from one pod to another beside many Services, by pod IP and by
//! ClusterIP, with Skep's programs, with the rules of kube-proxy, and with kube-proxy itself.
//!
//! Absolute rates depend on the machine. Each round therefore measures all variants, and the program prints the rates and ratios of each round.

mod netns;
mod node;
mod node_port;
mod proxy;
mod reach;
mod rules;
mod skep;
mod stats;
mod worker;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use node::{Node, RuleSet};
use proxy::{Api, Proxy};
use rules::{SERVER, entry, measured};
use skep::Skep;
use stats::{order, percentile, ratios};
use worker::Metric;

const USAGE: &str = "usage: skep-bench-dataplane --object FILE [--sizes 1,100,5000,30000] [--pairs 30] [--window MS] \
                     [--kube-proxy FILE --kubeconfig FILE]";

fn main() -> ExitCode {
    match run_command() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("skep-bench-dataplane: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run_command() -> Result<()> {
    let mut words = std::env::args().skip(1);
    match words.next().as_deref() {
        Some("server") => return worker::server(&words.next().unwrap_or_default()),
        Some("client") => return worker::client(&words.next().unwrap_or_default()),
        Some("node-port") => return node_port::run(&words.collect::<Vec<_>>()),
        Some("reach") => {
            let (service, backends) = (words.next().context(USAGE)?, words.next().context(USAGE)?);
            return reach::run(&service, backends.parse().context(USAGE)?);
        }
        _ => {}
    }
    skep::private_mounts()?;
    let plan = Plan::parse(std::env::args().skip(1))?;
    run(&plan)
}

struct Plan {
    object: PathBuf,
    sizes: Vec<usize>,
    pairs: usize,
    window: Duration,
    proxy: Option<(PathBuf, PathBuf)>,
}

impl Plan {
    fn parse(mut words: impl Iterator<Item = String>) -> Result<Self> {
        let mut options = BTreeMap::new();
        while let Some(name) = words.next() {
            options.insert(name, words.next().context(USAGE)?);
        }
        let mut take = |name: &str| options.remove(name);
        let sizes = take("--sizes").unwrap_or_else(|| "1,100,5000,30000".into());
        let sizes = sizes.split(',').map(str::parse).collect::<Result<Vec<usize>, _>>().context(USAGE)?;
        let plan = Plan {
            object: take("--object").context(USAGE)?.into(),
            sizes,
            pairs: take("--pairs").map_or(Ok(30), |n| n.parse()).context(USAGE)?,
            window: Duration::from_millis(take("--window").map_or(Ok(150), |n| n.parse()).context(USAGE)?),
            proxy: match (take("--kube-proxy"), take("--kubeconfig")) {
                (Some(program), Some(kubeconfig)) => Some((program.into(), kubeconfig.into())),
                _ => None,
            },
        };
        if !options.is_empty() || plan.sizes.contains(&0) || plan.pairs == 0 {
            bail!(USAGE);
        }
        Ok(plan)
    }
}

fn print(name: &str, value: f64, unit: &str) {
    println!("{}", serde_json::json!({"name": name, "value": value, "unit": unit}));
}

/// The nodes that are compared.
struct Nodes {
    skep: Skep,
    rule_sets: Vec<(RuleSet, Node)>,
    proxies: Vec<(String, Proxy)>,
}

/// A variant that is measured.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Variant {
    /// The pod's own address.
    PodIp,
    /// The ClusterIP, with Skep.
    Skep,
    /// The ClusterIP, with generated rules.
    RuleSet(usize),
    /// The ClusterIP, with kube-proxy.
    KubeProxy(usize),
}

impl Nodes {
    fn variants(&self) -> Vec<Variant> {
        let mut variants = vec![Variant::PodIp, Variant::Skep];
        variants.extend((0..self.rule_sets.len()).map(Variant::RuleSet));
        variants.extend((0..self.proxies.len()).map(Variant::KubeProxy));
        variants
    }

    fn name(&self, variant: &Variant) -> String {
        match variant {
            Variant::PodIp => "the pod IP".to_owned(),
            Variant::Skep => "Skep".to_owned(),
            Variant::RuleSet(at) => self.rule_sets[*at].0.name().to_owned(),
            Variant::KubeProxy(at) => self.proxies[*at].0.clone(),
        }
    }

    fn sample(
        &mut self,
        variant: &Variant,
        metric: Metric,
        vip: Ipv4Addr,
        window: Duration,
    ) -> Result<worker::Sample> {
        let (node, to) = match variant {
            Variant::PodIp => (&mut self.skep.node, SERVER),
            Variant::Skep => (&mut self.skep.node, vip),
            Variant::RuleSet(at) => (&mut self.rule_sets[*at].1, vip),
            Variant::KubeProxy(at) => (&mut self.proxies[*at].1.node, vip),
        };
        node.sample(metric, to, window).with_context(|| format!("through {}", self.name(variant)))
    }
}

fn run(plan: &Plan) -> Result<()> {
    let mut nodes = Nodes { skep: Skep::new(&plan.object)?, rule_sets: Vec::new(), proxies: Vec::new() };
    for rules in RuleSet::ALL {
        let node = Node::new(None)?;
        match rules.load(&node.netns, 1) {
            Ok(()) => nodes.rule_sets.push((rules, node)),
            Err(error) => eprintln!("... skipping {}: {error:#}", rules.name()),
        }
    }
    let mut api = None;
    if let Some((program, kubeconfig)) = &plan.proxy {
        let opened = api.insert(Api::open(kubeconfig, &plan.sizes)?);
        for mode in ["iptables", "nftables"] {
            nodes
                .proxies
                .push((format!("kube-proxy ({mode})"), Proxy::start(program, mode, opened, kubeconfig)?));
        }
    }
    for &size in &plan.sizes {
        eprintln!("... {size} Services: writing eBPF maps and rules");
        nodes.skep.load(size)?;
        for (rules, node) in &nodes.rule_sets {
            rules.load(&node.netns, size).with_context(|| rules.name())?;
        }
        if let Some(api) = &mut api {
            api.fill(size)?;
            for (name, proxy) in &mut nodes.proxies {
                proxy.wait_synced(size).with_context(|| name.clone())?;
            }
        }
        for metric in Metric::ALL {
            eprintln!("... {size} Services: {}, {} rounds", metric.name(), plan.pairs);
            compare(plan, &mut nodes, size, metric)?;
        }
    }
    let largest = plan.sizes.iter().copied().max().unwrap_or(1);
    print_counting(&mut nodes.skep, entry(measured(largest), largest).vip)?;
    print(&format!("eBPF maps with {largest} Services"), nodes.skep.map_bytes()? as f64 / 1_048_576.0, "MiB");
    let mut cold = Vec::new();
    for _ in 0..5 {
        cold.push(nodes.skep.cold(largest)?.as_secs_f64());
    }
    let median = percentile(&mut cold, 0.5).unwrap_or_default();
    print(&format!("programs loaded and {largest} Services in their maps, from nothing"), median, "s");
    Ok(())
}

/// Number of parts of a sample. The variants also alternate within a round, so that other load of the machine affects all equally.
const TURNS: usize = 5;

/// Measures all variants, and prints rates and ratios.
fn compare(plan: &Plan, nodes: &mut Nodes, size: usize, metric: Metric) -> Result<()> {
    let (variants, vip) = (nodes.variants(), entry(measured(size), size).vip);
    let mut rates: BTreeMap<Variant, Vec<f64>> = BTreeMap::new();
    let mut p99s: BTreeMap<Variant, Vec<f64>> = BTreeMap::new();
    for variant in &variants {
        // Fills the caches.
        nodes.sample(variant, metric, vip, plan.window)?;
    }
    let part = plan.window / TURNS as u32;
    for round in 0..plan.pairs {
        let mut sums = vec![(0.0, 0.0); variants.len()];
        for turn in 0..TURNS {
            for at in order(round * TURNS + turn, variants.len()) {
                let sample = nodes.sample(&variants[at], metric, vip, part)?;
                sums[at].0 += sample.rate / TURNS as f64;
                sums[at].1 += sample.p99 / TURNS as f64;
            }
        }
        for (variant, (rate, p99)) in variants.iter().zip(sums) {
            rates.entry(variant.clone()).or_default().push(rate);
            p99s.entry(variant.clone()).or_default().push(p99);
        }
    }
    let title = format!("{}, {size} Services", metric.name());
    let print_all =
        |name: &str, values: &[f64], unit: &str| values.iter().for_each(|&value| print(name, value, unit));
    for variant in &variants {
        let name = nodes.name(variant);
        print_all(&format!("{title}, {name}"), &rates[variant], metric.unit());
        if metric != Metric::Bulk {
            print_all(&format!("{title}, {name}: p99"), &p99s[variant], "µs");
        }
    }
    for variant in variants.iter().filter(|one| **one != Variant::Skep) {
        let name = format!("{title}, Skep / {}", nodes.name(variant));
        print_all(&name, &ratios(&rates[&Variant::Skep], &rates[variant]), "");
    }
    Ok(())
}

/// Prints the processor time of the program that counts connections.
fn print_counting(skep: &mut Skep, vip: Ipv4Addr) -> Result<()> {
    let programs = skep.nanoseconds(Metric::Connect, vip, Duration::from_millis(500))?;
    let (_, connections) = programs.get("skep_connect4").context("no connection was opened")?;
    let (nanoseconds, runs) = programs.get("skep_stream").context("no connection was counted")?;
    let of_each = nanoseconds * *runs as f64 / *connections as f64;
    print("counting 10,000 connections a second", of_each * 10_000.0 / 1e9 * 100.0, "% of a core");
    Ok(())
}
