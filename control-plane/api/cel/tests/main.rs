//! The integration tests of CEL. They are one program, because linking takes longer than compiling them.

#![allow(clippy::expect_used, clippy::panic, reason = "this is a test")]

mod bounds;
mod costs;
mod language;
mod rules;
