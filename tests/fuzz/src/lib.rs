//! Fuzz targets for all parsers: no input may cause a panic, a hang or unlimited memory use.
//!
//! [`libfuzzer/`](../libfuzzer) runs the targets with coverage-guided inputs (`cargo xtask fuzz`). The tests of this crate run
//! them a fixed number of times with deterministic mutations of the seeds.

mod bgp;
mod calls;
mod gateway;
mod targets;

pub use targets::{TARGETS, Target};

/// The target with this name.
#[must_use]
pub fn target(name: &str) -> Option<&'static Target> {
    TARGETS.iter().find(|target| target.name == name)
}
