//! The commands of skep-server.

mod encryption;
pub(crate) mod envtest;
mod import;
mod join;
mod new_keys;
mod progress;
mod recover;
mod rotate;
mod snapshot;

pub(crate) use snapshot::upgrade::check_upgrade;

use anyhow::Context;
use clap::Subcommand;
use skep_apiserver::administrators::KUBECONFIG;
use skep_client::Config;
use skep_pki::Pki;
use std::net::IpAddr;
use std::path::PathBuf;

/// Commands other than serving. Only `rotate` needs a running server.
#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    /// Show or change the encryption of objects on disk
    Encryption(encryption::EncryptionCommand),
    /// Save, check or restore a snapshot of the cluster, or bring back objects of one
    Snapshot(Box<snapshot::SnapshotCommand>),
    /// Read a cluster of another distribution, and write a snapshot of it
    Import(import::ImportCommand),
    /// Replace the CAs, the key of service account tokens or the administrator's kubeconfig of the running cluster
    Rotate(rotate::RotateCommand),
    /// Create new keys for an only server that has lost its CA or its key of service account tokens
    NewKeys(new_keys::NewKeysCommand),
    /// Make this server the only one of its cluster after the other servers were lost
    Recover(recover::RecoverCommand),
    /// Prepare an empty data directory, so that the next start joins an existing cluster as an additional server
    Join(join::JoinCommand),
    /// Make a folder for KUBEBUILDER_ASSETS, with which the tests of operators use Skep, and print its path
    Envtest {
        /// The folder; created if missing
        dir: PathBuf,
    },
    /// Issue a client certificate and print a kubeconfig with it
    Kubeconfig {
        /// Data directory of the server
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        /// User name: common name (CN) of the certificate
        #[arg(long)]
        user: String,
        /// Group: organization (O) of the certificate (repeatable)
        #[arg(long = "group", value_name = "GROUP")]
        groups: Vec<String>,
        /// URL of the API server; default: the URL in admin.kubeconfig, which is the API address if there is one
        #[arg(long, value_name = "URL")]
        server: Option<String>,
    },
    /// Issue the credentials of a node: kubeconfigs of its agent and DNS server, serving certificate and CA
    NodeCredentials {
        /// Data directory of the server
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        /// Name of the node
        #[arg(long, value_name = "NAME")]
        node_name: String,
        /// IP addresses of the node: one, or one IPv4 and one IPv6 address
        #[arg(long, value_name = "IP[,IP]", value_delimiter = ',', required = true)]
        node_ip: Vec<IpAddr>,
        /// URL of the API server
        #[arg(long, value_name = "URL")]
        server: String,
        /// Output directory; created if missing
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
}

impl Command {
    /// Runs the command.
    pub(crate) fn run(self, check_setting: import::Check) -> anyhow::Result<()> {
        let now = jiff::Timestamp::now();
        match self {
            Command::Kubeconfig { data_dir, user, groups, server } => {
                let pki = Pki::open(&data_dir.join("pki"))?;
                let known = || Config::from_file(&data_dir.join(KUBECONFIG)).map(|config| config.server);
                let server = server
                    .map_or_else(known, Ok)
                    .context("the URL of the server is unknown: set --server")?;
                print!("{}", skep_pki::kubeconfig(&pki, &user, &groups, &server, now)?);
                Ok(())
            }
            Command::NodeCredentials { data_dir, node_name, node_ip, server, out } => {
                let pki = Pki::open(&data_dir.join("pki"))?;
                skep_pki::node_credentials(&pki, &node_name, &node_ip, &server, &out, now)
                    .with_context(|| format!("node {node_name}"))
            }
            Command::Envtest { dir } => envtest::install(&dir),
            Command::Snapshot(command) => command.run(),
            Command::Import(command) => command.run(check_setting),
            Command::Rotate(command) => command.run(),
            Command::NewKeys(command) => command.run(),
            Command::Recover(command) => command.run(),
            Command::Encryption(command) => command.run(),
            Command::Join(command) => command.run(),
        }
    }
}
