//! The integration tests of programs that are built with kube-rs. They are one program, which is linked once.

mod library;
mod operator;
mod webhook;
