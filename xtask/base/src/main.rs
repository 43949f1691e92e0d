//! `cargo xtask`: runs the commands for clusters, and passes all others to the program `xtask`.

use std::os::unix::process::CommandExt;
use std::process::ExitCode;

use anyhow::Context;
use clap::{Parser, Subcommand};
use xtask_base::cli::{ClusterTask, run};
use xtask_tools::layout::Layout;
use xtask_tools::run::cargo;
use xtask_tools::ui::exit_code;

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    if arguments.first().is_some_and(|name| ClusterTask::has_subcommand(&name.to_string_lossy())) {
        return exit_code(run(ClusterTask::parse()));
    }
    let mut xtask = cargo();
    xtask.args(["run", "--package", "xtask", "--manifest-path"]).arg(Layout::find().root.join("Cargo.toml"));
    exit_code(Err(xtask.arg("--").args(arguments).exec()).context("cannot run cargo"))
}
