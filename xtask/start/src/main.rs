//! `cargo xtask`: connects the checkout with the cache, and runs the smallest program that has the command.

use std::env;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use xtask_start::cache::{self, Cache};
use xtask_start::layout::Layout;

fn main() -> ExitCode {
    let arguments: Vec<_> = env::args_os().skip(1).collect();
    let is_command = |name: &str| arguments.first().is_some_and(|first| first == name);
    let builds_nothing =
        ["--list", "--repeat", "--help", "-h"].iter().any(|flag| arguments.iter().any(|word| word == flag));
    let layout = Layout::find();
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    if is_command("release") && !builds_nothing || cache::is_off() {
        if let Err(error) = cache::disconnect(&layout) {
            eprintln!("error: cannot remove the files from the cache: {error}; run `cargo clean`");
            return ExitCode::FAILURE;
        }
        cargo.env(cache::VARIABLE, cache::OFF).env("CARGO_INCREMENTAL", "0");
    } else if let Err(error) = Cache::open().and_then(|cache| cache.connect(&layout)) {
        eprintln!("warning: building without the cache: {error}");
    }
    if is_command("check") && !cache::is_off() && env::var_os("CARGO_INCREMENTAL").is_none() {
        // Another edit will follow, so a crate's first compilation saves its results, too.
        cargo.env("CARGO_INCREMENTAL", "1");
    }
    let package = if is_command("check") { "xtask-tools" } else { "xtask-base" };
    cargo.args(["run", "--package", package, "--manifest-path"]).arg(layout.root.join("Cargo.toml"));
    for (name, _) in env::vars_os().filter(|(name, _)| xtask_start::is_of_cargo(name)) {
        cargo.env_remove(name);
    }
    eprintln!("error: cannot run cargo: {}", cargo.arg("--").args(arguments).exec());
    ExitCode::FAILURE
}
