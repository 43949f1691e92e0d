//! The integration tests of the server. They are one program, because linking takes longer than compiling them.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

mod bring_back;
mod controllers;
mod envtest;
mod fixture;
mod newer_kinds;
mod released;
mod servers;
mod snapshot;
