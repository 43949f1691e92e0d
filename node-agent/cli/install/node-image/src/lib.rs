//! `skep container`: a node in a privileged container of the node image, with `skep` as process 1 instead of systemd.

mod control;
mod k3s;
mod kubeadm;
mod prepare;
mod setup;
mod supervisor;

pub use k3s::Flags as K3sFlags;

use anstream::println;
use anyhow::{Context, Result, ensure};
use jiff::SignedDuration;
use skep_configuration::{Paths, Settings};
use skep_local_node::record::Record;
use skep_local_node::units;
use skep_setup::bootstrap_token::Token;
use skep_setup::flags::{AllSettings, JoinSettings};
use skep_setup::join::Target;
use skep_setup::restore;
use std::process::Command;

/// The variable that marks the child which sets the node up. Process 1 cannot do that itself, because it reaps all of its children.
const SETS_UP: &str = "SKEP_CONTAINER_SETUP";

/// What a container becomes.
#[derive(Debug, clap::Subcommand)]
pub enum Start {
    /// Create a cluster; this is the default
    Init {
        /// Token with which other containers join; it does not expire
        #[arg(long, value_name = "ID.SECRET")]
        token: Option<Token>,
        /// Snapshot that a new container restores: a mounted file, or s3://BUCKET/FOLDER for the newest one there
        #[arg(long, value_name = "FILE|URL")]
        from: Option<String>,
        /// Unused addresses of the containers' network, as for `skep init`; a new cluster gets them as the AddressPool "default"
        #[arg(long, value_name = "RANGE", value_delimiter = ',')]
        load_balancer_addresses: Vec<String>,
        /// The settings
        #[command(flatten)]
        settings: AllSettings,
    },
    /// Become a node of a cluster
    #[command(mut_arg("pins", |pins| pins.required(false)))]
    Join {
        /// The cluster
        #[command(flatten)]
        target: Target,
        /// The settings
        #[command(flatten)]
        settings: JoinSettings,
    },
    /// Create a cluster in place of `k3s server`, whose flags, variables and config.yaml are read, too
    Server(k3s::Flags),
    /// Become a node in place of `k3s agent`; this is the default with K3S_URL
    Agent(k3s::Flags),
}

/// Prepares the container, sets the node up, and runs its programs until the container is stopped.
pub fn run(paths: &Paths, start: Option<Start>) -> Result<()> {
    ensure!(
        paths.is_container(),
        "this command is the entry point of the node image: on a machine, run `skep init`"
    );
    let has_server = std::env::var_os("K3S_URL").is_some_and(|url| !url.is_empty());
    let start = start.or_else(|| has_server.then(|| Start::Agent(k3s::Flags::default())));
    if std::env::var_os(SETS_UP).is_some() {
        return set_up(paths, start).map_err(|error| match format!("{error:#}") {
            text if text.contains("`skep reset`") || text.contains("change it back") => {
                anyhow::anyhow!("{text}\nTo start afresh, remove this container and its volumes.")
            }
            _ => error,
        });
    }
    ensure!(!control::is_served(), "this container runs a node already: see `skep status`");
    match &start {
        Some(Start::Server(flags)) if !flags.wants_node(paths)? => prepare::for_server(paths)?,
        _ => prepare::container(paths)?,
    }
    let _lock = k3s::volume::adopt(paths, matches!(start, Some(Start::Agent(_) | Start::Join { .. })))?;
    prepare::data(paths)?;
    let mut setup = Command::new(std::env::current_exe().context("cannot determine the path of skep")?);
    setup.args(std::env::args_os().skip(1)).env(SETS_UP, "1");
    supervisor::run(setup)?;
    if start.is_none() && is_of_kind(paths) {
        // The exit code of systemd. When Docker starts, it restarts only those of kind's containers that have failed.
        std::process::exit(130);
    }
    Ok(())
}

/// The work of the child that sets the node up.
fn set_up(paths: &Paths, start: Option<Start>) -> Result<()> {
    match start {
        Some(Start::Init { token, from, load_balancer_addresses, settings }) => {
            // A restart repeats the arguments, but must keep the data.
            if let Some(source) = from
                && Record::read(paths)?.is_none()
            {
                restore::restore(paths, &source, &settings.0)?;
            }
            setup::init(
                paths,
                settings.0,
                &load_balancer_addresses,
                token.map(|it| (it, SignedDuration::ZERO)),
            )
        }
        Some(Start::Join { target, settings }) => setup::join(paths, &target, settings.0),
        Some(Start::Server(flags)) => k3s::server(paths, &flags),
        Some(Start::Agent(flags)) => k3s::agent(paths, &flags),
        None if is_of_kind(paths) => {
            // kind waits for systemd's message, and then calls `kubeadm`.
            println!("Reached target Multi-User System.");
            Record::read(paths)?.map_or(Ok(()), |record| units::start(record.units()))
        }
        None => setup::init(paths, Settings::default(), &[], None),
    }
}

/// Whether kind has made this container. It passes no argument and no variable, but names its nodes alike, and mounts the kernel's modules.
fn is_of_kind(paths: &Paths) -> bool {
    let name = skep_local_node::own_node::host_name().unwrap_or_default();
    let role = name.trim_end_matches(|c: char| c.is_ascii_digit());
    (role.ends_with("-control-plane") || role.ends_with("-worker")) && paths.at("/lib/modules").exists()
}

/// Acts as the program `name`, if the node image has a link of that name to `skep`. In any case, a container's units are those of its
/// process 1 from now on.
pub fn act_as(name: &str, arguments: &[String]) -> Option<Result<()>> {
    let paths = Some(Paths::below("/".as_ref())).filter(Paths::is_container)?;
    units::use_manager(&control::Supervisor);
    match name {
        "systemctl" | "journalctl" => Some(control::call(name, arguments)),
        "kubeadm" => Some(kubeadm::run(&paths, arguments)),
        "cat" => Some(kubeadm::cat(&paths, arguments)),
        _ => None,
    }
}
