//! `cargo xtask` builds Skep, starts and removes clusters, and runs the tests.
//!
//! The end-to-end tests use this library, so their clusters are started by the same code as those of users.

pub mod api;
pub mod apt;
pub mod architecture;
pub mod at_end;
pub mod bench;
pub mod builder;
pub mod cannot_run;
pub mod cli;
pub mod cluster;
pub mod conformance;
pub mod cross;
pub mod docs;
pub mod ebpf;
mod file;
pub mod fuzz;
pub mod gate;
pub mod helm;
pub mod json;
pub mod kernel;
pub mod kernels;
pub mod kubectl;
pub mod kubernetes;
pub mod layout;
pub mod lints;
pub mod load;
mod lock_file;
pub mod machines;
pub mod oci;
pub mod package;
pub mod pebble;
pub mod prefixes;
pub mod prereq;
pub mod proc;
pub mod python;
pub mod repository;
pub mod run;
pub mod tidy;
pub mod tools;
pub mod ui;
pub mod webhooks;
