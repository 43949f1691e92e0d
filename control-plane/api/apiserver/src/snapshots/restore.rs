//! New servers from snapshots, and a single server from the last of several.

use super::file::{SnapshotInfo, check, open};
use super::save::lock;
use super::{SnapshotError, failed};
use crate::encryption::{Settings, backup};
use crate::servers::join;
use skep_store::{Config, DataFormat, RestoreDir, Store, StoreError};
use std::path::{Path, PathBuf};

/// A restored server, which can be started.
#[derive(Clone, Debug)]
pub struct RestoredServer {
    /// What the snapshot held.
    pub snapshot: SnapshotInfo,
    /// The EncryptionConfiguration with which the server must be started.
    pub configuration: Option<PathBuf>,
}

/// Restores a cluster from a snapshot, with one server, whose data directory must not have the data of any. `configuration` replaces the
/// EncryptionConfiguration in the snapshot.
///
/// If this fails or is interrupted, no server starts with the directory, and it can be repeated.
///
/// # Errors
/// If the snapshot is damaged, the directory has data, or a key management service is missing.
pub async fn restore(
    file: &Path,
    data_dir: &Path,
    configuration: Option<PathBuf>,
) -> Result<RestoredServer, SnapshotError> {
    // Before anything is changed.
    let snapshot = check(file)?;
    let (header, state) = open(file)?;
    let Some(cas) = &header.pki else {
        let why = format!("{} has only one namespace: use `skep snapshot bring-back`", file.display());
        return Err(SnapshotError::Impossible(why));
    };
    let (store, pki) = (data_dir.join("store"), data_dir.join("pki"));
    let was_interrupted = RestoreDir::is_interrupted(&store);
    if !was_interrupted && pki.exists() {
        return Err(SnapshotError::Occupied(pki));
    }
    // A server with this file joins another cluster.
    let join = data_dir.join(join::FILE);
    if join.exists() {
        return Err(SnapshotError::Occupied(join));
    }
    let dir = RestoreDir::lock(&store).map_err(|error| match error {
        StoreError::Invalid(_) => SnapshotError::Occupied(store.clone()),
        other => other.into(),
    })?;
    if was_interrupted && pki.exists() {
        std::fs::remove_dir_all(&pki).map_err(failed("remove", &pki))?;
    }
    cas.install(&pki)?;
    let configuration = match &header.encryption {
        None => configuration,
        Some(keys) => {
            keys.install_keys(data_dir)?;
            if configuration.is_some() { configuration } else { keys.install_configuration(data_dir)? }
        }
    };
    let settings =
        Settings { data_dir: data_dir.to_owned(), configuration: configuration.clone(), reload: false };
    // Secrets are encrypted from now on, even if they were not.
    let cipher = backup::cipher(&settings, DataFormat::New).await?;
    Store::restore(dir, Config { cipher, ..Config::new(&store) }, Box::new(state)).await?;
    Ok(RestoredServer { snapshot, configuration })
}

/// Lets the last of several servers go on alone with its data, after the others were lost. They have to join it anew.
///
/// # Errors
/// If the server runs, or never had others.
pub async fn recover(settings: &Settings) -> Result<(), SnapshotError> {
    let (dir, config) = lock(settings).await?;
    Store::recover(dir, config).await?;
    Ok(())
}
