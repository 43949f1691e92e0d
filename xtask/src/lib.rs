//! `cargo xtask` beyond the commands for clusters, which are in `xtask-base`: tests, benchmarks and packages.
//!
//! The end-to-end tests use this library, so their clusters are started by the same code as those of users.

pub mod bench;
pub mod busy;
pub mod calls;
pub mod cli;
pub mod clients;
mod commit;
pub mod conformance;
pub mod containers;
pub mod cross;
pub mod docs;
mod facts;
pub mod fuzz;
pub mod gate;
pub mod kernels;
pub mod kubernetes;
pub mod load;
mod lock_file;
pub mod machines;
pub mod manual;
mod markdown;
pub mod package;
mod publish;
pub mod release;
mod released;
pub mod tidy;
pub mod webhooks;

pub use xtask_base::{api, cluster, oci, pebble};
pub use xtask_tools::{
    apt, architecture, at_end, builder, cache, cannot_run, check, conda, ebpf, file, helm, json, kernel,
    kubectl, layout, lints, nextest, prefixes, prereq, proc, python, repository, routers, run, tools, ui,
    workspace,
};
