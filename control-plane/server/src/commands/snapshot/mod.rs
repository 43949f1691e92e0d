//! The command that makes, checks, rehearses and restores snapshots.

mod changes;
mod findings;
mod objects;
mod rehearsal;
mod scratch;
pub(crate) mod upgrade;

use super::progress::Progress;
use crate::snapshot::AccessFlags;
use anyhow::{Context, anyhow};
use clap::{Args, ValueEnum};
use findings::Findings;
use serde_json::{Value, json};
use skep_apiserver::encryption::{self, Settings};
use skep_apiserver::snapshots::{self, SnapshotInfo};
use skep_backup::Fetched;
use skep_object::GroupResource;
use skep_object::well_known::CONTROL_PLANE;
use skep_registry::cache::prefix_of;
use skep_settings::import::PROBLEMS_FOUND;
use skep_settings::snapshot::ObjectCommand;
use skep_views::{FromTree, NodeDetails};
use std::path::{Path, PathBuf};

/// What the command does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Action {
    /// Write a snapshot
    Save,
    /// Check a snapshot, and print a summary
    Status,
    /// Create a new server from a snapshot
    Restore,
    /// Restore a snapshot into a temporary server, and read every object
    Rehearse,
}

/// How a result is printed.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Output {
    Json,
}

/// Makes, checks and restores snapshots of the cluster.
#[derive(Args, Debug)]
#[command(mut_args = describe_access, subcommand_negates_reqs = true)]
pub(crate) struct SnapshotCommand {
    /// save: write a snapshot of the server on this machine, whether it runs or not. status: check a whole snapshot, and print a
    /// summary. restore: create a new cluster with one server from a snapshot; the data directory must not have the data of a server.
    /// rehearse: restore into a temporary server and read every object; exits with 3 if something could not be read
    #[arg(value_enum, value_name = "ACTION", required = true)]
    action: Option<Action>,
    /// Snapshot file. It contains the cluster's keys: protect it like a password. Except with save, also s3://BUCKET/PATH, or a
    /// folder, whose newest snapshot is taken
    #[arg(value_name = "FILE", required = true)]
    file: Option<PathBuf>,
    #[command(subcommand)]
    objects: Option<ObjectCommand>,
    /// With list, get and bring-back: the server's snapshot-dir
    #[arg(long, value_name = "DIR")]
    snapshot_dir: Option<PathBuf>,
    /// Data directory of the server
    #[arg(long, value_name = "DIR", default_value = "/var/lib/skep")]
    data_dir: PathBuf,
    /// EncryptionConfiguration. With save: the configuration of a stopped server. With restore: replaces the configuration in the snapshot
    #[arg(long, value_name = "FILE")]
    encryption_provider_config: Option<PathBuf>,
    #[command(flatten)]
    access: AccessFlags,
    /// Output format
    #[arg(short, long, value_enum, value_name = "FORMAT")]
    output: Option<Output>,
}

/// Describes the flags that are settings of the server.
fn describe_access(flag: clap::Arg) -> clap::Arg {
    // The commands for objects have their own formats.
    let is_shared = flag.get_long().is_some_and(|name| name != "output");
    let flag = flag.global(is_shared);
    if flag.get_help().is_some() {
        flag
    } else {
        skep_settings::describe(skep_settings::Daemon::Server)(flag)
    }
}

impl SnapshotCommand {
    /// Runs the command.
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let SnapshotCommand {
            action,
            file,
            objects,
            snapshot_dir,
            data_dir,
            encryption_provider_config: configuration,
            access,
            output,
        } = self;
        let runtime = crate::new_runtime()?;
        if let Some(command) = objects {
            let snapshot_dir = crate::snapshot::directory(snapshot_dir.as_deref(), &data_dir);
            return runtime.block_on(
                objects::Files { data_dir, snapshot_dir, configuration, access: access.into() }.run(command),
            );
        }
        let (action, file) = action.zip(file).context("name an action and a file")?;
        if action == Action::Save {
            crate::init_logging(0);
            // The files that are written must be readable by their owner alone.
            crate::private::restrict_data_dir(&data_dir);
            let saved = runtime
                .block_on(snapshots::save(&file, &Settings { data_dir, configuration, reload: false }));
            return print(&saved.context("no snapshot was written")?, output);
        }
        let fetched = {
            let (progress, temporary) = (Progress::new(), scratch::parent());
            let progress =
                |arrived, size| progress.show(&format!("{} of {} MiB fetched", arrived >> 20, size >> 20));
            // A restore has room where its data will be.
            let beside = data_dir.ancestors().find(|dir| action == Action::Restore && dir.is_dir());
            let writer = snapshots::writer(&data_dir).ok().filter(|_| action == Action::Rehearse);
            runtime.block_on(skep_backup::fetch(
                &file,
                writer.as_deref(),
                &access.into(),
                beside.unwrap_or(&temporary),
                progress,
                Progress::note,
            ))?
        };
        if !fetched.others.is_empty() {
            eprintln!(
                "note: taking {}\nThe folder also has snapshots from before a restore, or of copies or other\nclusters. Name a file to take one of these:\n  {}",
                fetched.origin,
                fetched.others.join("\n  ")
            );
        }
        if fetched.was_encrypted() && output.is_none() {
            eprintln!(
                "note: the file is encrypted with snapshot-key-file. The row \"encrypted\" tells\nwhether the cluster also encrypts objects in its store."
            );
        }
        let by_origin = |error: &dyn std::fmt::Display| {
            let error =
                anyhow!(error.to_string().replace(&fetched.path.display().to_string(), &fetched.origin));
            if snapshots::check(&fetched.path).is_err() { fetched.unusable(error) } else { error }
        };
        if action == Action::Status {
            return print(&snapshots::check(&fetched.path).map_err(|error| by_origin(&error))?, output);
        }
        if action == Action::Rehearse {
            let rehearsed = rehearsal::rehearse(&fetched.path, configuration);
            let (snapshot, findings) =
                rehearsed.map_err(|error| by_origin(&error)).context("the rehearsal has failed")?;
            print_rehearsal(&fetched, &snapshot, &findings, output);
            if !findings.problems.is_empty() {
                std::process::exit(PROBLEMS_FOUND);
            }
            return Ok(());
        }
        crate::private::restrict_data_dir(&data_dir);
        if output.is_none() {
            crate::init_logging(0);
        }
        let restored = runtime.block_on(snapshots::restore(&fetched.path, &data_dir, configuration));
        let restored =
            restored.map_err(|error| by_origin(&error)).context("the snapshot was not restored")?;
        if output.is_some() {
            let mut all = json!(restored.snapshot);
            all["cluster"] = runtime.block_on(cluster(&data_dir, restored.configuration.clone()))?;
            all["origin"] = fetched.origin.into();
            println!("{all:#}");
            return Ok(());
        }
        print!("{}", describe(&restored.snapshot));
        eprintln!(
            "{} now has the state of the snapshot. Before you start skep-server, make sure that no other server of the cluster runs: they \
             have to join it again, after `skep reset`.",
            data_dir.display()
        );
        if skep_client::release::is_before(&restored.snapshot.version, "0.5.0") {
            eprintln!(
                "The snapshot is from before 0.5.0, so it has no files for authentication, authorization, admission or auditing. Give the \
                 server those that the former servers had."
            );
        }
        if let Some(path) = restored.configuration {
            eprintln!("Start it with --encryption-provider-config {}", path.display());
        }
        Ok(())
    }
}

/// What `skep init --from` needs to know of a restored cluster: its settings, and its nodes.
async fn cluster(data_dir: &Path, configuration: Option<PathBuf>) -> anyhow::Result<Value> {
    let files = Settings { data_dir: data_dir.to_owned(), configuration, reload: false };
    let (store, _) = encryption::open(&files, skep_store::Config::new(data_dir.join("store"))).await?;
    let mut settings = crate::stored_settings::of_snapshot(&store)?;
    settings.extend(
        files
            .configuration
            .map(|file| (crate::encryption::SHARED_KEY.to_owned(), file.display().to_string())),
    );
    let prefix = prefix_of(&GroupResource::new("", "nodes"));
    let stored = store.range(prefix.as_bytes(), &skep_store::prefix_end(prefix.as_bytes()), 0, None);
    store.shutdown().await;
    let nodes = stored?.kvs.into_iter().filter_map(|node| serde_json::from_slice::<Value>(&node.value).ok()).map(|node| {
        let NodeDetails { metadata, spec, .. } = NodeDetails::from_tree(&node);
        json!({"name": metadata.name, "isServer": metadata.labels.get(CONTROL_PLANE).is_some(), "hasPodCidr": !spec.pod_cidr.is_empty()})
    });
    Ok(json!({"settings": settings, "nodes": nodes.collect::<Value>()}))
}

fn print(snapshot: &SnapshotInfo, output: Option<Output>) -> anyhow::Result<()> {
    match output {
        Some(Output::Json) => println!("{}", serde_json::to_string_pretty(snapshot)?),
        None => print!("{}", describe(snapshot)),
    }
    Ok(())
}

fn print_rehearsal(fetched: &Fetched, snapshot: &SnapshotInfo, findings: &Findings, output: Option<Output>) {
    if output.is_some() {
        let mut all = json!(snapshot);
        all["origin"] = json!(fetched.origin);
        all["otherLines"] = json!(fetched.others);
        all["objectsRead"] = json!(findings.read);
        all["problems"] = json!(findings.problems);
        all["volumes"] = json!(findings.volumes);
        println!("{all:#}");
        return;
    }
    print!("{}\n{}", fetched.origin, describe(snapshot));
    print!("{findings}");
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
