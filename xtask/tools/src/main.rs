//! `cargo xtask check`, and the runner of single tests.

use std::process::ExitCode;

use clap::Parser;
use xtask_tools::check::{self, CheckArgs};
use xtask_tools::layout::Layout;
use xtask_tools::nextest::costs;
use xtask_tools::ui::exit_code;

#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
enum Task {
    Check(CheckArgs),
}

fn main() -> ExitCode {
    exit_code(costs::run_as_runner().unwrap_or_else(|| {
        let Task::Check(args) = Task::parse();
        check::run(&Layout::find(), &args).map(|()| ExitCode::SUCCESS)
    }))
}
