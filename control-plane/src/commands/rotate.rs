//! The command that replaces keys of a running cluster.

use anyhow::anyhow;
use clap::{Args, ValueEnum};
use skep_apiserver::administrators::{KUBECONFIG, LocalServer};
use skep_apiserver::rotation::command::Command;
use skep_client::{Config, Overrides};
use skep_object::Status;
use skep_object::duration::parse as parse_duration;
use skep_pki::Subject;
use skep_settings::api_address::DIRECT_CONTEXT;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// What the command replaces.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum What {
    /// The CAs, and all certificates
    Ca,
    /// The key of service account tokens, and all tokens
    TokenKey,
    /// The administrator's kubeconfig
    AdminKubeconfig,
}

/// Replaces keys of a running cluster.
#[derive(Args, Debug)]
pub(crate) struct RotateCommand {
    /// ca: replace the CAs and the certificates of all servers and nodes. token-key: replace the key of service account tokens and the
    /// tokens of all pods and Secrets. Both continue a rotation that was interrupted. admin-kubeconfig: revoke all copies of the
    /// administrator's kubeconfig, and have each server write a new one
    #[arg(value_enum, value_name = "WHAT")]
    what: What,
    /// Data directory of the server
    #[arg(long, value_name = "DIR", default_value = "/var/lib/skep")]
    data_dir: PathBuf,
    /// URL of the server with this data directory; default: the URL in its admin.kubeconfig
    #[arg(long, value_name = "URL")]
    server: Option<String>,
    /// How long the old CA or key is still accepted after all nodes have switched, so that other clients have time to switch
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_duration)]
    grace_period: Duration,
    /// Do not wait for this node; after a rotation of the CAs it has to join again (repeatable)
    #[arg(long = "skip-node", value_name = "NAME")]
    skipped_nodes: Vec<String>,
}

/// The server's own URL, if its kubeconfig names the API address first.
fn direct_url(data_dir: &Path) -> Option<String> {
    let direct = Overrides { context: Some(DIRECT_CONTEXT.to_owned()), ..Overrides::default() };
    Config::with_overrides(&[data_dir.join(KUBECONFIG)], direct).ok().map(|config| config.server)
}

impl RotateCommand {
    /// Runs the command.
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let RotateCommand { what, data_dir, server, grace_period: grace, skipped_nodes } = self;
        let failed = |status: Status| anyhow!(status.message);
        let server = LocalServer::new(&data_dir, server.or_else(|| direct_url(&data_dir))).map_err(failed)?;
        let command = Command { server, grace, skipped_nodes, say: &|line| eprintln!("{line}") };
        let (runtime, kubeconfig) = (crate::new_runtime()?, data_dir.join(KUBECONFIG));
        let kubeconfig = kubeconfig.display();
        match what {
            What::Ca => {
                runtime.block_on(command.rotate(Subject::Ca)).map_err(failed)?;
                println!(
                    "The old CAs are no longer trusted. Replace your copies of {kubeconfig}, and make a new snapshot."
                );
            }
            What::TokenKey => {
                runtime.block_on(command.rotate(Subject::TokenKey)).map_err(failed)?;
                println!(
                    "Tokens signed with the old key are no longer accepted. Replace any tokens that you have copied, and make a new snapshot."
                );
            }
            What::AdminKubeconfig => {
                runtime.block_on(command.revoke_administrators()).map_err(failed)?;
                println!(
                    "{kubeconfig} is new, and its former copies have lost their rights. Kubeconfigs of the group system:masters, as \
                     earlier releases wrote them, stay valid until `skep-server rotate ca`."
                );
            }
        }
        Ok(())
    }
}
