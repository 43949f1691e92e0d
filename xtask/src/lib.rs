//! `cargo xtask` beyond the commands for clusters, which are in `xtask-base`: tests, benchmarks and packages.
//!
//! The end-to-end tests use this library, so their clusters are started by the same code as those of users.

pub mod bench;
pub mod calls;
pub mod cannot_run;
pub mod cli;
pub mod clients;
mod commit;
mod conda;
pub mod conformance;
pub mod containers;
pub mod cross;
pub mod docs;
mod facts;
pub mod fuzz;
pub mod gate;
pub mod helm;
pub mod kernels;
pub mod kubernetes;
pub mod load;
mod lock_file;
pub mod machines;
pub mod manual;
mod markdown;
pub mod package;
mod publish;
pub mod python;
pub mod release;
mod released;
pub mod tidy;
pub mod webhooks;

pub use xtask_base::{
    api, apt, architecture, at_end, builder, cluster, ebpf, file, json, kernel, kubectl, layout, oci, pebble,
    prefixes, prereq, proc, repository, run, tools, ui,
};
