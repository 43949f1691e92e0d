//! The command that makes, checks and restores snapshots.

use anyhow::Context;
use clap::{Args, ValueEnum};
use skep_apiserver::encryption::Settings;
use skep_apiserver::snapshots::{self, SnapshotInfo};
use std::path::PathBuf;

/// What the command does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Action {
    /// Write a snapshot
    Save,
    /// Check a snapshot, and print a summary
    Status,
    /// Create a new server from a snapshot
    Restore,
}

/// How a result is printed.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Output {
    Json,
}

/// Makes, checks and restores snapshots of the cluster.
#[derive(Args, Debug)]
pub(crate) struct SnapshotCommand {
    /// save: write a snapshot of the server on this machine, whether it runs or not. status: check a whole snapshot, and print a
    /// summary. restore: create a new cluster with one server from a snapshot; the data directory must not have the data of a server
    #[arg(value_enum, value_name = "ACTION")]
    action: Action,
    /// Snapshot file. It contains the cluster's keys: protect it like a password
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Data directory of the server
    #[arg(long, value_name = "DIR", default_value = "/var/lib/skep")]
    data_dir: PathBuf,
    /// EncryptionConfiguration. With save: the configuration of a stopped server. With restore: replaces the configuration in the snapshot
    #[arg(long, value_name = "FILE")]
    encryption_provider_config: Option<PathBuf>,
    /// Output format
    #[arg(short, long, value_enum, value_name = "FORMAT")]
    output: Option<Output>,
}

impl SnapshotCommand {
    /// Runs the command.
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let SnapshotCommand { action, file, data_dir, encryption_provider_config: configuration, output } =
            self;
        if action == Action::Status {
            return print(&snapshots::check(&file)?, output);
        }
        crate::init_logging(0);
        // The files that are written must be readable by their owner alone.
        crate::private::restrict_data_dir(&data_dir);
        if action == Action::Save {
            let settings = Settings { data_dir, configuration, reload: false };
            let saved = crate::new_runtime()?.block_on(snapshots::save(&file, &settings));
            return print(&saved.context("no snapshot was written")?, output);
        }
        let restored = crate::new_runtime()?.block_on(snapshots::restore(&file, &data_dir, configuration));
        let restored = restored.context("the snapshot was not restored")?;
        print(&restored.snapshot, output)?;
        eprintln!(
            "{} now has the state of the snapshot. Before you start skep-server, make sure that no other server of the cluster runs: they \
             have to join it again, after `skep reset`.",
            data_dir.display()
        );
        if let Some(path) = restored.configuration {
            eprintln!("Start it with --encryption-provider-config {}", path.display());
        }
        Ok(())
    }
}

fn print(snapshot: &SnapshotInfo, output: Option<Output>) -> anyhow::Result<()> {
    match output {
        Some(Output::Json) => println!("{}", serde_json::to_string_pretty(snapshot)?),
        None => print!("{}", describe(snapshot)),
    }
    Ok(())
}

fn describe(snapshot: &SnapshotInfo) -> String {
    let services: Vec<&str> = snapshot.key_services.iter().map(String::as_str).collect();
    let encryption = match (snapshot.objects_encrypted, snapshot.keys_encrypted) {
        (false, _) => "no".to_owned(),
        (true, false) => "yes, with keys that are in the file".to_owned(),
        (true, true) => format!("yes, with keys that need the KMS provider {}", services.join(" and ")),
    };
    let rows = [
        ("version", snapshot.version.clone()),
        ("time", snapshot.time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()),
        ("revision", snapshot.revision.to_string()),
        ("objects", snapshot.objects.to_string()),
        ("size", format!("{} bytes", snapshot.size)),
        ("CA", snapshot.ca_cert_hash.clone()),
        ("encrypted", encryption),
    ];
    rows.iter().map(|(name, value)| format!("{name:<10} {value}\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_description_says_who_can_read_secrets() {
        let snapshot = SnapshotInfo {
            version: "0.1.0".into(),
            time: jiff::Timestamp::UNIX_EPOCH,
            revision: 7,
            objects: 3,
            size: 1000,
            ca_cert_hash: "sha256:00".into(),
            objects_encrypted: true,
            keys_encrypted: false,
            key_services: Default::default(),
        };
        let text = describe(&snapshot);
        assert!(
            text.contains("time       1970-01-01T00:00:00Z\n") && text.contains("keys that are in the file")
        );
        let by_kms =
            SnapshotInfo { keys_encrypted: true, key_services: ["vault".to_owned()].into(), ..snapshot };
        assert!(describe(&by_kms).contains("KMS provider vault"));
    }
}
