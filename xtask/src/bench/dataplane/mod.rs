//! The dataplane: the paths of traffic compared with kube-proxy, rates and the agent among many Services, and the delay of network policies.

mod agent;
mod changes;
pub(super) mod node_port;
mod paths;
mod policies;
mod services;

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};

use super::scratch::Scratch;
use super::{BenchContext, Figure, Goal};
use crate::layout::Layout;
use crate::{builder, kubernetes, prereq};

/// Options of `cargo xtask bench dataplane`.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Options of `dataplane`")]
pub struct Options {
    /// Measure only these parts [default: with --against the five paths, without it the others].
    #[arg(long, value_name = "PART", value_delimiter = ',')]
    only: Vec<Part>,
    /// Send only these loads on the paths.
    #[arg(long, value_delimiter = ',')]
    load: Vec<paths::Load>,
    /// Number of rounds on the paths.
    #[arg(long, value_name = "N", default_value_t = 20)]
    rounds: usize,
    /// After the rounds, measure the run time of each eBPF program on the paths.
    #[arg(long)]
    programs: bool,
    /// Leave the clusters of the paths running, in target/bench-dataplane; the next run uses them.
    #[arg(long)]
    keep: bool,
    /// Use the binaries of the last build.
    #[arg(long)]
    no_build: bool,
}

/// A part of the benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// The path between pods of one node.
    SameNode,
    /// The path between nodes of one network.
    Routed,
    /// The path between nodes of two networks.
    Tunnel,
    /// The path from outside to a pod of the node, and with a hop to one of another node.
    NodePort,
    /// The path between isolated pods of one node.
    Isolated,
    /// Rates beside up to 30,000 Services.
    Services,
    /// The agent's delay, memory and start among many Services.
    Agent,
    /// The delay of network policies.
    Policies,
}

impl Part {
    fn is_path(self) -> bool {
        !matches!(self, Self::Services | Self::Agent | Self::Policies)
    }
}

impl Options {
    /// The selected paths, and the other selected parts.
    fn parts(&self, has_against: bool) -> (Vec<Part>, Vec<Part>) {
        let is_selected = |part: &Part| {
            if self.only.is_empty() { part.is_path() == has_against } else { self.only.contains(part) }
        };
        Part::value_variants().iter().copied().filter(is_selected).partition(|part| part.is_path())
    }
}

/// The program that measures in network namespaces.
fn program(layout: &Layout) -> PathBuf {
    layout.target.join("release/skep-bench-dataplane")
}

pub(super) fn run(context: &BenchContext<'_>, figures: &mut Vec<Figure>) -> Result<()> {
    let (layout, options) = (context.layout, context.dataplane);
    let (paths, others) = options.parts(context.against.is_some());
    let needed = [kubernetes::PROGRAMS, &["kube-proxy"]].concat();
    let against = context.against.map(|folder| kubernetes::programs(folder, &needed)).transpose()?;
    let missing = "the paths are compared with Kubernetes: name the folder of its programs with --against";
    let upstream = (!paths.is_empty()).then(|| against.as_deref().context(missing)).transpose()?;
    prereq::kernel_ready()?;
    prereq::ensure(&[prereq::RUN])?;
    if against.is_some() {
        prereq::ensure(&[prereq::CERTIFICATES, prereq::OTHER_PLUGIN, kubernetes::PROXY_TOOLS])?;
    }
    if !options.no_build {
        builder::build(layout, builder::Profile::Release)?;
        if !others.is_empty() {
            builder::build_benchmarks(layout)?;
        }
    }
    if let Some(upstream) = upstream {
        paths::measure(layout, upstream, &paths, options, figures)?;
    }
    let scratch = Scratch::new(layout, "dataplane")?;
    if others.contains(&Part::Services) {
        services::measure(layout, against.as_deref(), &scratch.dir.join("server"), figures)?;
    }
    if others.contains(&Part::Agent) {
        figures.extend(agent::measure(layout, &scratch.dir.join("cluster"))?);
    }
    if others.contains(&Part::Policies) {
        figures.extend(policies::measure(layout, &scratch.dir.join("policies"))?);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_the_default_only_with_programs_to_compare_with() {
        let counts = |only: &[Part], has_against| {
            let (paths, others) = Options { only: only.to_vec(), ..Options::default() }.parts(has_against);
            (paths.len(), others.len())
        };
        assert_eq!((counts(&[], true), counts(&[], false)), ((5, 0), (0, 3)));
        assert_eq!(counts(&[Part::Agent, Part::Tunnel], true), (1, 1));
    }
}
