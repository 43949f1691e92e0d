//! `skep`: sets up, joins and resets the machines of a cluster.

use anstream::{print, println};
use clap::{CommandFactory, Parser, Subcommand};
use skep_configuration::paths::Paths;
use skep_configuration::settings::KEYS;
use skep_local_node::{cluster_settings, terminal};
use skep_setup::flags::{AllSettings, JoinSettings};
use skep_setup::{bundle, import, init, join, kubeconfig, reset, restore, snapshot, status, token};
use std::path::PathBuf;
use std::process::ExitCode;

/// Sets up the machines of a Skep cluster.
///
/// Run `skep init` on the first machine, and the command that it prints, `skep join ADDRESS --token …`, on every other one.
#[derive(Debug, Parser)]
#[command(name = "skep", version, propagate_version = true)]
struct Cli {
    /// Directory to use instead of `/`
    #[arg(long, global = true, hide = true, default_value = "/", value_name = "DIR")]
    root: PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a cluster with this machine as server and first node
    Init {
        /// Snapshot of the cluster that this machine is to continue: a file, or s3://BUCKET/FOLDER for the newest one there
        #[arg(long, value_name = "FILE|URL")]
        from: Option<String>,
        /// Unused addresses of the nodes' network for Services of type LoadBalancer, as FIRST-LAST, CIDRs or single addresses,
        /// separated by commas; creates the AddressPool "default"
        #[arg(long, value_name = "RANGE", value_delimiter = ',')]
        load_balancer_addresses: Vec<String>,
        #[command(flatten)]
        settings: AllSettings,
    },
    /// Make this machine a node of an existing cluster, or a server and a node
    Join {
        #[command(flatten)]
        target: join::Target,
        #[command(flatten)]
        settings: JoinSettings,
    },
    /// Read a cluster of another distribution, and write a snapshot for `skep init --from`
    Import(skep_settings::import::ImportFlags),
    /// List snapshots, bring back a namespace or an object, or try out a restore
    #[command(subcommand)]
    Snapshot(snapshot::Action),
    /// Create, list and delete the tokens with which machines join
    #[command(subcommand)]
    Token(token::Action),
    /// Print a kubeconfig for the administrator, as soon as the cluster is ready
    Kubeconfig {
        /// URL at which clients reach the server [default: its own; in a container, 127.0.0.1 with its port]
        #[arg(long, value_name = "URL")]
        server: Option<String>,
    },
    /// Show the state of this machine, and its problems
    Status,
    /// Remove the node and the server from this machine, with their pods and data
    Reset(reset::Options),
    /// Write an archive with logs, settings and state for a bug report
    SupportBundle {
        /// Output file; default: a file in the current directory
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// Check whether this machine can be a node
    Check {
        /// Skip the checks that apply only to `skep init`, such as the check of the server's port
        #[arg(long)]
        join: bool,
        /// Check whether this machine can join as a server
        #[arg(long, requires = "join")]
        server: bool,
        /// Report the controls of the CIS Kubernetes Benchmark instead; with the setting `hardening: cis` they are always reported
        #[arg(long, conflicts_with = "join")]
        cis: bool,
        /// Check instead that the installed server reads a copy of the data, and write a snapshot, as packages do. Until that
        /// succeeds, the machine starts its former programs
        #[arg(long, conflicts_with_all = ["join", "cis"])]
        upgrade: bool,
        /// With --upgrade: let the machine start the installed programs even if the check or the snapshot fails
        #[arg(long, requires = "upgrade")]
        force: bool,
    },
    /// Show or change the settings of the cluster
    Settings {
        #[command(subcommand)]
        action: Option<cluster_settings::Action>,
    },
    /// List the settings of /etc/skep/config.yaml
    Config,
    /// Run one of the node's programs, as the systemd units do
    Run {
        /// Program to run
        program: skep_launcher::Program,
    },
    /// Take over a newly installed containerd, as the agent does by itself
    #[command(hide = true)]
    AdoptContainerd,
    /// Run a node as process 1 of a container of the node image
    #[command(hide = true)]
    Container {
        #[command(subcommand)]
        start: Option<skep_node_image::Start>,
    },
    /// Print the completion script for a shell
    Completion {
        /// Shell for which to print the script
        shell: clap_complete::Shell,
    },
    /// Print the version
    Version,
}

/// Runs the command. Exit codes: 0 for success, 1 for a failure, 2 for wrong usage.
fn main() -> ExitCode {
    // If the parent has left this signal ignored, the kernel discards the exit status of every child. Any handler prevents that.
    let _ = signal_hook::flag::register(signal_hook::consts::SIGCHLD, std::sync::Arc::default());
    let line: Vec<String> = std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
    let other =
        line.split_first().and_then(|(name, rest)| skep_node_image::act_as(name.rsplit('/').next()?, rest));
    match other.unwrap_or_else(|| execute(Cli::parse())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            terminal::report("error", &format!("{error:#}"));
            ExitCode::FAILURE
        }
    }
}

fn execute(cli: Cli) -> anyhow::Result<()> {
    let paths = Paths::below(&cli.root);
    match cli.command {
        Command::Init { from, load_balancer_addresses, settings } => {
            from.map(|source| restore::restore(&paths, &source, &settings.0)).transpose()?;
            init::init(&paths, settings.0, &load_balancer_addresses)
        }
        Command::Import(flags) => import::import(&paths, flags),
        Command::Join { target, settings } => join::join(&paths, &target, settings.0),
        Command::Snapshot(action) => snapshot::run(&paths, action),
        Command::Token(action) => token::run(&paths, &action),
        Command::Run { program } => skep_launcher::run(&paths, program, skep_host_checks::restrict_files),
        Command::AdoptContainerd => skep_launcher::containerd::takeover::step(&paths),
        Command::Kubeconfig { server } => kubeconfig::print(&paths, server.as_deref()),
        Command::Container { start } => skep_node_image::run(&paths, start),
        Command::Settings { action } => cluster_settings::run(&paths, action),
        Command::Status => status::status(&paths),
        Command::Reset(options) => reset::reset(&paths, options),
        Command::SupportBundle { output } => bundle::bundle(&paths, output.as_deref()),
        Command::Check { upgrade: true, force, .. } => {
            skep_launcher::upgrade::check(&paths, force, skep_host_checks::check_upgrade)
        }
        Command::Check { join, server, cis, .. } => skep_host_checks::command(&paths, join, server, cis),
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "skep", &mut script);
            print!("{}", String::from_utf8_lossy(&script));
            Ok(())
        }
        Command::Config => {
            print!("{}", settings_table());
            Ok(())
        }
        Command::Version => {
            println!("skep {}", env!("CARGO_PKG_VERSION"));
            Ok(())
        }
    }
}

fn settings_table() -> String {
    let width = KEYS.iter().map(|key| key.name.len()).max().unwrap_or_default();
    KEYS.iter().map(|key| format!("{:width$}  {}\n", key.name, key.help_with_default())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_takes_the_arguments_of_a_machine() {
        let machine = Cli::command();
        let container = machine.find_subcommand("container").unwrap();
        for name in ["init", "join"] {
            let [wanted, taken] = [&machine, container].map(|parent| parent.find_subcommand(name).unwrap());
            for id in wanted.get_arguments().map(clap::Arg::get_id) {
                assert!(taken.get_arguments().any(|one| one.get_id() == id), "{name} lacks {id}");
            }
        }
    }

    #[test]
    fn released_commands_still_exist() {
        skep_reference::released::check_command("skep", &Cli::command());
    }
}
