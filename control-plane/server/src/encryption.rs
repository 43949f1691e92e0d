//! Flags for the encryption of objects on disk.

use anyhow::{bail, ensure};
use clap::Args;
use clap::builder::BoolishValueParser;
use skep_apiserver::encryption::{self, EncryptionError, Settings};
use skep_apiserver::endpoints::Check;
use skep_store::{Config, Replication, Store, StoreError, Timing};
use std::path::{Path, PathBuf};

/// The key among the shared settings that tells other servers that they also need an EncryptionConfiguration.
pub(crate) const SHARED_KEY: &str = "encryption-provider-config";

/// Disk space that the log keeps for deletions, leases and statuses. An idle cluster writes less in four hours.
const RESERVE_BYTES: u64 = 16 << 20;

/// Flags of the server, with the names of kube-apiserver.
#[derive(Args, Debug, Clone)]
pub(crate) struct EncryptionFlags {
    #[arg(long)]
    encryption_provider_config: Option<PathBuf>,
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true",
        action = clap::ArgAction::Set, value_parser = BoolishValueParser::new())]
    encryption_provider_config_automatic_reload: bool,
}

impl EncryptionFlags {
    /// Whether objects are encrypted by an EncryptionConfiguration.
    pub(crate) fn has_configuration(&self) -> bool {
        self.encryption_provider_config.is_some()
    }

    /// Where the data and the encryption configuration are.
    pub(crate) fn settings(&self, data_dir: &Path) -> Settings {
        Settings {
            data_dir: data_dir.to_owned(),
            configuration: self.encryption_provider_config.clone(),
            reload: self.encryption_provider_config_automatic_reload,
        }
    }

    /// Opens the store in the data directory, as that of a single server or of one of several. Returns it with the health checks of key
    /// management services.
    pub(crate) async fn open_store(
        &self,
        data_dir: &Path,
        replication: Option<Replication>,
        timing: Timing,
        history_bytes: usize,
        keeps_reserve: bool,
    ) -> anyhow::Result<(Store, Vec<Check>)> {
        let reload = self.encryption_provider_config_automatic_reload;
        ensure!(
            !reload || self.encryption_provider_config.is_some(),
            "--encryption-provider-config-automatic-reload must be set with --encryption-provider-config"
        );
        let settings = self.settings(data_dir);
        let is_single = replication.is_none();
        let lasting_history = skep_registry::cache::RECENT;
        let config = Config {
            replication,
            timing,
            history_bytes,
            lasting_history,
            reserve_bytes: if keeps_reserve { RESERVE_BYTES } else { 0 },
            ..Config::new(data_dir.join("store"))
        };
        match encryption::open(&settings, config).await {
            Err(EncryptionError::Store(StoreError::Invalid(_))) if is_single => {
                bail!(
                    "{} has the data of one of several servers: start it with --peer-address and the address at which the other servers reach it",
                    data_dir.display()
                )
            }
            opened => Ok(opened?),
        }
    }
}
