//! The integration tests of the store. They are one program, because linking takes longer than compiling them. `Cargo.toml` names the
//! tests that need a program of their own.

#![allow(clippy::unwrap_used, clippy::panic, reason = "this is a test")]

mod common;

mod backup;
mod cluster;
mod damage;
mod encryption;
mod members;
mod returning_leaders;
mod store;
