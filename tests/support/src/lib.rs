//! What the tests of all crates share. No shipped program depends on this crate.

#![allow(clippy::panic, reason = "a panic is how a test fails")]

pub mod damage;
pub mod mounts;
pub mod port;
mod random;
pub mod run;
pub mod skip;
pub mod wait;

pub use random::{Random, random_numbers};
