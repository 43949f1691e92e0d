//! The command for the encryption of objects on disk.

use anyhow::Context;
use clap::{Args, ValueEnum};
use skep_apiserver::encryption::{self, Settings};
use std::path::PathBuf;

/// What the command does.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Action {
    /// Print whether the data is encrypted, and with which keys
    Status,
    /// Encrypt data written by an earlier version
    Enable,
    /// Encrypt the data with new keys, and remove the old ones
    Rotate,
}

/// The command for the encryption of objects on disk.
#[derive(Args, Debug)]
pub(crate) struct EncryptionCommand {
    /// status: print whether the data is encrypted, and with which keys. enable: encrypt a stopped server's data from an earlier
    /// version; earlier versions cannot read it afterwards. rotate: encrypt the data of a stopped server with new keys, and remove the old
    /// ones
    #[arg(value_enum, value_name = "ACTION")]
    action: Action,
    /// Data directory of the server
    #[arg(long, value_name = "DIR", default_value = "/var/lib/skep")]
    data_dir: PathBuf,
    /// The server's EncryptionConfiguration, if it has one
    #[arg(long, value_name = "FILE")]
    encryption_provider_config: Option<PathBuf>,
}

impl EncryptionCommand {
    /// Runs the command.
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let configuration = self.encryption_provider_config;
        let settings = Settings { data_dir: self.data_dir, configuration, reload: false };
        if let Action::Status = self.action {
            print!("{}", encryption::status(&settings)?);
            return Ok(());
        }
        // The files that are written must be readable by their owner alone.
        crate::private::restrict_data_dir(&settings.data_dir);
        let runtime = crate::new_runtime()?;
        if let Action::Enable = self.action {
            println!("Encrypting the data; earlier versions of skep-server cannot read it afterwards.");
            runtime.block_on(encryption::enable(&settings)).context("the data is not fully encrypted")?;
            println!("The data is encrypted. Earlier backups still contain it in plain text.");
        } else {
            runtime.block_on(encryption::rotate(&settings)).context("the old keys are still in use")?;
            println!("The data is encrypted with new keys, and the old ones are removed. Make a new backup.");
        }
        Ok(())
    }
}
