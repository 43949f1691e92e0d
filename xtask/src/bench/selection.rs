//! The options of benchmarks that measure several parts in rounds.

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};

use crate::builder::{self, Profile};
use crate::layout::Layout;

/// What a benchmark measures, how often, and with which binaries.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Options of benchmarks with parts")]
pub struct Selection {
    /// Measure only these parts; an unknown name lists them [default: all; in `dataplane` with --against the paths, without it
    /// the others].
    #[arg(long, value_name = "PART", value_delimiter = ',')]
    pub(super) only: Vec<String>,
    /// Number of rounds [default: 20 on the paths of `dataplane` and in `observe`, 50 in `failover`].
    #[arg(long, value_name = "N")]
    pub(super) rounds: Option<usize>,
    /// Use the binaries of the last build.
    #[arg(long)]
    pub(super) no_build: bool,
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

    /// Builds the binaries with the release profile, except with `--no-build`.
    pub(super) fn build(&self, layout: &Layout) -> Result<()> {
        if !self.no_build {
            builder::build(layout, Profile::Release)?;
        }
        Ok(())
    }
}
