//! `skep snapshot`: runs `skep-server snapshot` with the settings of this machine.

use anyhow::{Context, Result};
use skep_configuration::{Paths, Settings};
use skep_local_node::programs;
use skep_settings::snapshot::ObjectCommand;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// The settings with which a snapshot is read.
pub const ACCESS: [&str; 7] = [
    "snapshot-key-file",
    "snapshot-s3-credentials-file",
    "snapshot-s3-endpoint",
    "snapshot-s3-region",
    "snapshot-s3-bucket-lookup",
    "snapshot-s3-ca-file",
    "encryption-provider-config",
];

/// The commands of `skep snapshot`.
#[derive(Debug, clap::Subcommand)]
pub enum Action {
    /// Restore a snapshot into a temporary server and read every object, without effect on the cluster; exits with 3 if something
    /// could not be read
    Rehearse {
        /// A snapshot, or a folder for the newest one there [default: snapshot-url, or else snapshot-dir]
        #[arg(value_name = "PATH|URL")]
        source: Option<String>,
        /// Output format
        #[arg(short, long, value_name = "FORMAT", value_parser = ["json"])]
        output: Option<String>,
    },
    /// The commands for single objects.
    #[command(flatten)]
    Objects(ObjectCommand),
}

/// Replaces this process by `skep-server`; returns only when that fails.
pub fn run(paths: &Paths, action: Action) -> Result<()> {
    let settings = Settings::of_machine(paths)?;
    let dir = settings.text("snapshot-dir");
    let mut server = match action {
        Action::Rehearse { source, output } => {
            let default = || paths.data().join("snapshots").display().to_string();
            let source = source.or_else(|| settings.text("snapshot-url")).or(dir).unwrap_or_else(default);
            let mut server = command(paths, "rehearse", &settings)?;
            server.args(output.map(|format| format!("--output={format}"))).args(["--", &source]);
            server
        }
        Action::Objects(objects) => {
            let name = match objects {
                ObjectCommand::List => "list",
                ObjectCommand::Get { .. } => "get",
                ObjectCommand::BringBack(_) => "bring-back",
            };
            let mut server = command(paths, name, &settings)?;
            server.args(dir.map(|dir| format!("--snapshot-dir={dir}")));
            server.args(std::env::args_os().skip_while(|word| word != name).skip(1));
            server
        }
    };
    Err(server.exec()).context("cannot run skep-server")
}

/// The command for an action that reads a snapshot, without the snapshot's name.
pub fn command(paths: &Paths, action: &str, settings: &Settings) -> Result<Command> {
    let mut server =
        Command::new(programs::find(paths, "skep-server").with_context(|| programs::missing("skep-server"))?);
    server.args(["snapshot", action, "--data-dir"]).arg(paths.data());
    server.args(ACCESS.iter().filter_map(|name| Some(format!("--{name}={}", settings.text(name)?))));
    server.envs(settings.text("https-proxy").map(|url| ("HTTPS_PROXY", url)));
    server.envs(settings.text("no-proxy").map(|hosts| ("NO_PROXY", hosts)));
    Ok(server)
}
