//! The offline command that prepares a machine to join a cluster as a server.

use anyhow::{Context, bail, ensure};
use clap::Args;
use skep_apiserver::servers::join::{self, PendingJoin, Pin};
use skep_client::{release, text};
use skep_pki::PkiError;
use std::path::{Path, PathBuf};

/// Gets the keys and settings of a cluster, and writes them into an empty data directory.
#[derive(Args, Debug)]
pub(crate) struct JoinCommand {
    /// URL of any server of the cluster, such as https://192.0.2.1:6443
    #[arg(value_name = "URL")]
    url: String,
    /// Data directory of the new server; it must be empty
    #[arg(long, value_name = "DIR", default_value = "/var/lib/skep")]
    data_dir: PathBuf,
    /// Bootstrap token for servers, as printed by `skep token create --server`
    #[arg(
        long,
        value_name = "ID.SECRET",
        required_unless_present = "token_file",
        conflicts_with = "token_file"
    )]
    token: Option<String>,
    /// File with the token; keeps the token out of the process list
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Hash of the cluster's CA (repeatable)
    #[arg(long = "ca-cert-hash", value_name = "sha256:HASH", required = true)]
    pins: Vec<Pin>,
}

impl JoinCommand {
    /// Runs the command. It can be repeated after an interruption, until the server has started.
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let dir = &self.data_dir;
        check_is_free(dir)?;
        let token = match (&self.token, &self.token_file) {
            (Some(token), _) => token.clone(),
            (None, Some(file)) => {
                text::read(file).with_context(|| format!("cannot read the token from {}", file.display()))?
            }
            (None, None) => bail!("a token is needed: set --token or --token-file"),
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let keys = runtime.block_on(join::fetch(&self.url, token.trim(), &self.pins))?;
        let theirs = keys.settings.get("version").map_or("", String::as_str);
        check_release(theirs, env!("CARGO_PKG_VERSION"))?;

        crate::private::restrict_data_dir(dir);
        std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        // First, so that no start takes the keys for those of a cluster of its own.
        PendingJoin::new(&self.url, &keys).write(dir)?;
        if let Err(error) = keys.pki.install(&dir.join("pki")) {
            if matches!(error, PkiError::OtherCluster(_)) {
                // Nothing was installed.
                PendingJoin::remove(dir)?;
            }
            return Err(error.into());
        }
        println!(
            "{} is ready: skep-server joins the cluster when it starts with --peer-address and an address at which the other servers reach \
             this machine.",
            dir.display()
        );
        if keys.settings.contains_key(crate::encryption::SHARED_KEY) {
            println!(
                "The other servers encrypt objects with an EncryptionConfiguration: start this server with the same file in \
                 --encryption-provider-config."
            );
        }
        Ok(())
    }
}

/// Refuses a data directory that another server uses, or has used.
fn check_is_free(dir: &Path) -> anyhow::Result<()> {
    ensure!(
        PendingJoin::read(dir)?.is_some() || !dir.join("store").exists(),
        "{} has the data of a server already: remove its directories store and pki first, if they are no longer needed",
        dir.display()
    );
    Ok(())
}

/// All servers must understand what the others write.
fn check_release(theirs: &str, own: &str) -> anyhow::Result<()> {
    ensure!(
        release::is_same(theirs, own),
        "the servers of the cluster have release {theirs:?}, and this one is {own:?}: install the same release on all servers"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_used_data_directory_is_refused_unless_it_is_to_join() {
        let dir = tempfile::tempdir().unwrap();
        // Other programs have files there, too.
        std::fs::create_dir(dir.path().join("containerd")).unwrap();
        check_is_free(dir.path()).unwrap();
        std::fs::create_dir(dir.path().join("store")).unwrap();
        assert!(check_is_free(dir.path()).unwrap_err().to_string().contains("data of a server already"));
        PendingJoin { servers: Vec::new(), settings: Default::default() }.write(dir.path()).unwrap();
        check_is_free(dir.path()).unwrap();
    }

    #[test]
    fn only_servers_of_the_same_minor_release_join() {
        check_release("0.1.0", "0.1.4").unwrap();
        for other in ["0.2.0", "1.1.0", ""] {
            assert!(
                check_release(other, "0.1.0").unwrap_err().to_string().contains("install the same"),
                "{other}"
            );
        }
    }
}
