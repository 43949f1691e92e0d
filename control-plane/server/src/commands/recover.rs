//! The command for the last of several servers.

use anyhow::Context;
use clap::Args;
use skep_apiserver::encryption::Settings;
use skep_apiserver::snapshots;
use std::path::PathBuf;

/// Lets the last of several servers go on alone, after the others were lost.
#[derive(Args, Debug)]
pub(crate) struct RecoverCommand {
    /// Data directory of the server, which must be stopped
    #[arg(long, value_name = "DIR", default_value = "/var/lib/skep")]
    data_dir: PathBuf,
    /// The server's EncryptionConfiguration, if it has one
    #[arg(long, value_name = "FILE")]
    encryption_provider_config: Option<PathBuf>,
}

impl RecoverCommand {
    /// Runs the command.
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let configuration = self.encryption_provider_config;
        let settings = Settings { data_dir: self.data_dir, configuration, reload: false };
        crate::init_logging(0);
        crate::private::restrict_data_dir(&settings.data_dir);
        crate::new_runtime()?
            .block_on(snapshots::recover(&settings))
            .context("cannot make this server the only one of its cluster")?;
        println!(
            "This server is now the only one of its cluster: start it. The others have to join again, after `skep reset`."
        );
        Ok(())
    }
}
