//! The options that select the parts, rounds and programs of a benchmark.

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};

use crate::builder::{self, Profile};
use crate::layout::Layout;

/// What a benchmark measures, how often, and with which binaries.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Parts, rounds and programs")]
pub struct Selection {
    /// Measure only these parts; an unknown name lists them [default: all; in `dataplane` with --against the paths, without it
    /// the others; in `failover` with --against those about lost nodes, without it the others].
    #[arg(long, value_name = "PART", value_delimiter = ',')]
    pub(super) only: Vec<String>,
    /// Number of rounds [default: 20 on the paths of `dataplane` and in `observe`, 50 in `failover` (3 for a lost node), 10 in `egress`, 6 in `node` and `burner`, 3 in `everyday`].
    #[arg(long, value_name = "N")]
    pub(super) rounds: Option<usize>,
    /// Use the binaries of the last build.
    #[arg(long)]
    pub(super) no_build: bool,
    /// Build with the release profile, as for published figures [default: the profile `tuning`, which compiles an edit sooner].
    #[arg(long)]
    pub(super) release: bool,
}

impl Selection {
    /// The parts that `--only` names, or without it those that are measured by default; in the order of their declaration.
    pub(super) fn parts<T: ValueEnum + PartialEq>(&self, by_default: impl Fn(&T) -> bool) -> Result<Vec<T>> {
        let all = || T::value_variants().iter().cloned();
        let parse = |name: &String| {
            T::from_str(name, false).ok().with_context(|| {
                let known = all().filter_map(|part| Some(part.to_possible_value()?.get_name().to_owned()));
                format!("--only {name}: choose among {}", known.collect::<Vec<_>>().join(", "))
            })
        };
        let named = self.only.iter().map(parse).collect::<Result<Vec<_>>>()?;
        Ok(all()
            .filter(|part| if named.is_empty() { by_default(part) } else { named.contains(part) })
            .collect())
    }

    /// The profile of the measured programs.
    pub(super) fn profile(&self) -> Profile {
        if self.release { Profile::Release } else { Profile::Tuning }
    }

    /// Whether the measured programs are known to have the release profile.
    pub(super) fn is_release(&self) -> bool {
        self.release && !self.no_build
    }

    /// The line above the results.
    pub(super) fn heading(&self) -> &'static str {
        match (self.no_build, self.release) {
            (true, _) => "Profile: unknown, because --no-build uses the programs of the last build.",
            (false, true) => "Profile: release.",
            (false, false) => "Profile: tuning. Published figures need --release.",
        }
    }

    /// Builds all that a cluster runs.
    pub(super) fn build(&self, layout: &Layout) -> Result<()> {
        self.if_building(|| builder::build(layout, self.profile()))
    }

    /// Builds the programs for a benchmark without nodes.
    pub(super) fn build_binaries(&self, layout: &Layout) -> Result<()> {
        self.if_building(|| builder::build_binaries(layout, self.profile()))
    }

    /// Builds the load generators.
    pub(super) fn build_generators(&self, layout: &Layout) -> Result<()> {
        self.if_building(|| builder::build_benchmarks(layout))
    }

    /// Builds a program of `xtask/bench` that contains the measured code, and returns its path.
    pub(super) fn build_measured(&self, layout: &Layout, name: &str) -> Result<PathBuf> {
        self.if_building(|| builder::build_benchmarks_as(layout, self.profile()))?;
        Ok(super::program(layout, self.profile(), name))
    }

    fn if_building(&self, build: impl FnOnce() -> Result<()>) -> Result<()> {
        if self.no_build { Ok(()) } else { build() }
    }
}
