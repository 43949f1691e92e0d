//! `cargo xtask tidy`: checks the repository's rules.

pub mod assertions;
pub mod cycles;
pub mod docs;
pub mod edges;
pub mod features;
pub mod licences;
pub mod promises;
pub mod sources;
pub mod targets;

use anyhow::Result;

use crate::layout::Layout;
use crate::repository::{Fault, Source, read_tree};

/// Checks all rules, and prints warnings. `staged` are the groups of tests that `.ci/run` runs.
///
/// # Errors
/// When the repository cannot be read.
pub fn check(layout: &Layout, staged: &[&str]) -> Result<Vec<Fault>> {
    let files = read_tree(&layout.root)?;
    for Fault { at, what } in docs::long_pages(&files) {
        eprintln!("warning: {at} {what}");
    }
    let mut faults = edges::check(&edges::workspace(layout)?);
    faults.extend(features::check(layout)?);
    faults.extend(sources::check(&files));
    faults.extend(cycles::check(&files));
    faults.extend(targets::check(&layout.root, &files));
    faults.extend(assertions::check(&layout.root, &files));
    faults.extend(docs::check(&layout.root, &files));
    faults.extend(promises::check(&files, staged));
    faults.extend(crate::conformance::ledger::check(&layout.root)?);
    faults.extend(crate::ebpf::embedded::check(&layout.root, &files)?);
    faults.sort();
    Ok(faults)
}
