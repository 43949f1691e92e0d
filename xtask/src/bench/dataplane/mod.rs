//! The dataplane: the paths of traffic compared with kube-proxy, Cilium and k3s, rates and the agent among many Services, and the delay of network policies.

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
use super::{BenchContext, Figure, Goal, Selection};
use crate::layout::Layout;
use crate::{builder, kubernetes, prereq};

/// Default number of rounds on the paths.
const ROUNDS: usize = 20;

/// Options of `cargo xtask bench dataplane`.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Options of `dataplane`")]
pub struct Options {
    /// Send only these loads on the paths.
    #[arg(long, value_delimiter = ',')]
    load: Vec<paths::Load>,
    /// Compare the paths only with these peers [default: all whose programs are in --against].
    #[arg(long, value_delimiter = ',')]
    peer: Vec<paths::Peer>,
    /// After the rounds, measure the run time of each eBPF program on the paths.
    #[arg(long)]
    programs: bool,
    /// Leave the clusters of the paths running, in target/bench-dataplane; the next run uses them.
    #[arg(long)]
    keep: bool,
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
    /// The paths between isolated pods.
    Isolated,
    /// The path between nodes of one network, on hosts with a rule that matches no packet between pods.
    OtherRules,
    /// The same on hosts with a rule that applies to these packets.
    PodRules,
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

/// The selected paths, and the other selected parts.
fn parts(selection: &Selection, has_against: bool) -> Result<(Vec<Part>, Vec<Part>)> {
    let parts = selection.parts(|part: &Part| part.is_path() == has_against)?;
    Ok(parts.into_iter().partition(|part| part.is_path()))
}

/// The load generator.
fn program(layout: &Layout) -> PathBuf {
    super::generator(layout, "dataplane")
}

pub(super) fn run(context: &BenchContext<'_>, figures: &mut Vec<Figure>) -> Result<()> {
    let (layout, selection) = (context.layout, context.selection);
    let (paths, others) = parts(selection, context.against.is_some())?;
    let against = context.against.map(kubernetes::programs_with_proxy).transpose()?;
    let missing = "the paths are compared with Kubernetes: name the folder of its programs with --against";
    let upstream = (!paths.is_empty()).then(|| against.as_deref().context(missing)).transpose()?;
    prereq::kernel_ready()?;
    prereq::ensure(&[prereq::RUN])?;
    if against.is_some() {
        prereq::ensure(&[kubernetes::IPTABLES])?;
    }
    // The program of the part `services` contains the dataplane, and needs a server only for kube-proxy.
    if against.is_some() || others != [Part::Services] {
        selection.build(layout)?;
    } else if !selection.no_build {
        builder::provide_ebpf(layout)?;
    }
    if others.contains(&Part::Agent) {
        selection.build_generators(layout)?;
    }
    if let Some(upstream) = upstream {
        let rounds = selection.rounds.unwrap_or(ROUNDS);
        paths::measure(layout, upstream, &paths, rounds, context.dataplane, figures)?;
    }
    let scratch = Scratch::new(layout, "dataplane")?;
    if others.contains(&Part::Services) {
        let program = selection.build_measured(layout, "dataplane")?;
        services::measure(layout, &program, against.as_deref(), &scratch.dir.join("server"), figures)?;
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
        let counts = |only: &[&str], has_against| {
            let only = only.iter().map(|&name| name.to_owned()).collect();
            let selected = parts(&Selection { only, ..Selection::default() }, has_against);
            selected.map(|(paths, others)| (paths.len(), others.len()))
        };
        assert_eq!((counts(&[], true).unwrap(), counts(&[], false).unwrap()), ((7, 0), (0, 3)));
        assert_eq!(counts(&["agent", "tunnel"], true).unwrap(), (1, 1));
        assert!(counts(&["agents"], true).unwrap_err().to_string().contains("same-node, routed"));
    }
}
