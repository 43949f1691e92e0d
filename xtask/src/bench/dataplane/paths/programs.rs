//! The run time of Skep's eBPF programs, which the kernel measures on request. That slows them down, so no compared sample is taken meanwhile.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};
use aya::programs::ProgramInfo;
use aya::sys::{Stats, enable_stats};

use super::load::Load;
use super::routes::{Comparison, Route};
use crate::bench::{Figure, Goal};
use crate::kernel;

/// Fewer runs for each request or megabyte are those of other traffic.
const RARE: f64 = 0.05;

/// How much a program has run, on all nodes together.
#[derive(Clone, Copy, Default)]
pub(super) struct Usage {
    pub(super) runs: f64,
    nanoseconds: f64,
}

/// The time of a run of each program that Skep's route needs, with the number of runs for each request or megabyte, and the sum.
pub(super) fn figures(comparison: &Comparison, load: Load) -> Result<Vec<Figure>> {
    let mut used = observe(&comparison.ours, load)?;
    used.retain(|_, usage| usage.runs >= RARE);
    let figure = |name: &str, value: f64, unit: &str| {
        Figure::new(&format!("{}, {}: {name}", comparison.name, load.name()), value, unit, Goal::None)
    };
    let each = used.iter().map(|(program, Usage { runs, nanoseconds })| {
        figure(
            &format!("{runs:.1} x {}", program.trim_start_matches("skep_")),
            nanoseconds / runs,
            "ns a run",
        )
    });
    let sum = used.values().map(|usage| usage.nanoseconds).sum();
    Ok(each
        .chain([figure("all programs", sum, if load == Load::Bulk { "ns a MB" } else { "ns a request" })])
        .collect())
}

/// The usage for each request or megabyte of a load, by program.
pub(super) fn observe(route: &Route, load: Load) -> Result<BTreeMap<String, Usage>> {
    let _measuring = enable_stats(Stats::RunTime).context("cannot measure the run time of eBPF programs")?;
    let before = totals();
    let count = load.sample(route)?.count;
    let mut used = totals();
    for (program, usage) in &mut used {
        let Usage { runs, nanoseconds } = before.get(program).copied().unwrap_or_default();
        *usage = Usage {
            runs: (usage.runs - runs) / count,
            nanoseconds: (usage.nanoseconds - nanoseconds) / count,
        };
    }
    Ok(used)
}

/// The usage of the pinned programs of all clusters on this machine, by name.
fn totals() -> BTreeMap<String, Usage> {
    let mut dirs = vec![PathBuf::from("/sys/fs/bpf/skep")];
    for _level in ["cluster", "node", "layout"] {
        dirs = dirs.iter().flat_map(|dir| kernel::subdirectories(dir)).collect();
    }
    let mut totals: BTreeMap<String, Usage> = BTreeMap::new();
    for pin in dirs.iter().flat_map(|dir| fs::read_dir(dir.join("programs"))).flatten().flatten() {
        if let Ok(program) = ProgramInfo::from_pin(pin.path()) {
            let total = totals.entry(pin.file_name().to_string_lossy().into_owned()).or_default();
            total.runs += program.run_count() as f64;
            total.nanoseconds += program.run_time().as_nanos() as f64;
        }
    }
    totals
}
