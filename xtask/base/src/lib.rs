//! What `cargo xtask up` needs: prerequisites, builds and clusters. The other commands are in the crate `xtask`, which is compiled
//! only when one of them is used.

pub mod api;
pub mod apt;
pub mod architecture;
pub mod at_end;
pub mod builder;
pub mod cli;
pub mod cluster;
pub mod ebpf;
pub mod file;
pub mod json;
pub mod kernel;
pub mod kubectl;
pub mod layout;
pub mod oci;
pub mod pebble;
pub mod prefixes;
pub mod prereq;
pub mod proc;
pub mod repository;
pub mod run;
pub mod tools;
pub mod ui;
