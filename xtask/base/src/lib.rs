//! The clusters of `cargo xtask up`. The other commands are in the crate `xtask`, which is compiled only when one of them is used.

pub mod api;
pub mod cli;
pub mod cluster;
pub mod oci;
pub mod pebble;

use xtask_tools::{
    apt, architecture, at_end, builder, file, json, kernel, kubectl, layout, prereq, proc, run, ui,
};
