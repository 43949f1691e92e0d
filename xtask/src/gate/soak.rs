//! `cargo xtask soak`: the test `soak::` for a chosen time and seed.

use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Result;
use clap::Args;

use super::groups::{Gate, prepare_clusters};
use crate::layout::Layout;
use crate::nextest::Nextest;
use crate::{apt, prereq};

/// The variable with the duration. With it, each recovery may take only a minute.
pub const MINUTES: &str = "SKEP_SOAK_MINUTES";

/// Arguments of `cargo xtask soak`.
#[derive(Args)]
pub struct SoakArgs {
    /// Seed of the schedule of faults [default: from the time].
    #[arg(long)]
    seed: Option<u64>,
    /// Time after which no further fault begins.
    #[arg(long, default_value = "30", value_parser = clap::value_parser!(u16).range(1..=600))]
    minutes: u16,
}

/// The library that sets the clock of a process; downloads it if it is missing.
///
/// # Errors
/// When the package cannot be downloaded.
pub fn faketime(layout: &Layout) -> Result<PathBuf> {
    let root = layout.tools().join("faketime");
    apt::unpack_with_libraries("libfaketime", &root)?;
    Ok(root.join(format!("usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH)))
}

/// Runs a soak.
///
/// # Errors
/// When it fails or cannot run on this machine.
pub fn run(layout: &Layout, args: &SoakArgs) -> Result<()> {
    let seed = args
        .seed
        .unwrap_or_else(|| SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs());
    prereq::ensure(&[prereq::BUILD])?;
    let gate = Gate {
        layout: layout.clone(),
        long: true,
        record: false,
        against: None,
        runs: Nextest::new(layout)?,
    };
    prepare_clusters(&gate)?;
    eprintln!("soak with seed {seed} for {} minutes", args.minutes);
    let variables = [("SKEP_SEED", seed.to_string()), (MINUTES, args.minutes.to_string())];
    gate.nextest_with("package(skep-tests) and kind(test) and test(/^soak::/)", "--no-capture", &variables)
}
