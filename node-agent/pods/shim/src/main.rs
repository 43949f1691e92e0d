//! containerd-shim-skep: runs the containers of one pod for containerd, without a pause container.
//!
//! containerd's own shim is a Go program with a dozen threads, and starts an OCI runtime for a container that only keeps the pod's
//! namespaces. This shim has one thread that serves containerd's task API, and [one that keeps the namespaces](holder). The pod's
//! other containers are run by crun or runc.
//!
//! A pod that needs a real pause container is [handed to containerd's shim](actions), with all its containers.

mod actions;
mod bundle;
mod container;
mod error;
mod events;
mod holder;
mod pod;
mod process;
mod reaper;
mod runtime;
mod service;
mod spec;
mod stdio;
mod sys;

use std::process::ExitCode;

fn main() -> ExitCode {
    match actions::run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("containerd-shim-skep: {error}");
            ExitCode::FAILURE
        }
    }
}
