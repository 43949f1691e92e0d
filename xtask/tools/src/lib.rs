//! Builds Skep, installs the programs that builds and tests need, and runs tests. Of Skep's own code, this crate uses only `skep-base`, so an edit
//! elsewhere does not compile it again.

pub mod apt;
pub mod architecture;
pub mod at_end;
pub mod builder;
pub mod cannot_run;
pub mod check;
pub mod conda;
pub mod ebpf;
pub mod file;
pub mod helm;
pub mod json;
pub mod kernel;
pub mod kubectl;
pub mod lints;
pub mod nextest;
pub mod prefixes;
pub mod prereq;
pub mod proc;
pub mod python;
pub mod repository;
pub mod routers;
pub mod run;
pub mod tools;
pub mod ui;
pub mod workspace;

pub use xtask_start::{cache, layout};
