//! The command that replaces keys of a running cluster.

use anyhow::{anyhow, bail};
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

/// Why a rotation would not revoke all tokens, and what does.
const KEY_FILES: &str = "\
the servers accept tokens signed with the keys of
service-account-signing-key-file or service-account-key-file, which this command
cannot replace. Nothing was changed. To revoke these tokens:
  1. Write a new key into the signing key's file, and remove old keys from
     service-account-key-file.
  2. Restart that server, and then the others.
  3. Run this command with --keep-key-files. It replaces the cluster's own key,
     and renews the tokens of pods and Secrets.";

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
    /// With token-key: go on although the tokens of service-account-signing-key-file and service-account-key-file stay valid
    #[arg(long)]
    keep_key_files: bool,
}

/// The server's own URL, if its kubeconfig names the API address first.
fn direct_url(data_dir: &Path) -> Option<String> {
    let direct = Overrides { context: Some(DIRECT_CONTEXT.to_owned()), ..Overrides::default() };
    Config::with_overrides(&[data_dir.join(KUBECONFIG)], direct).ok().map(|config| config.server)
}

impl RotateCommand {
    /// Runs the command.
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let RotateCommand { what, data_dir, server, grace_period: grace, skipped_nodes, keep_key_files } =
            self;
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
                let kept = match runtime.block_on(command.has_key_files()).map_err(failed)? {
                    None => bail!("the server runs an older release: restart it"),
                    Some(true) if !keep_key_files => bail!(KEY_FILES),
                    Some(true) => "Tokens signed with the keys in your files stay valid.\n",
                    Some(false) => "",
                };
                runtime.block_on(command.rotate(Subject::TokenKey)).map_err(failed)?;
                println!(
                    "Tokens signed with the cluster's old key are no longer accepted.\n{kept}Replace any tokens that you have copied, and \
                     make a new snapshot."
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
