//! Writes all values again, so that no earlier form of them is left on disk.

use super::{BoxFuture, Inner, Store};
use crate::{config::Config, datadir::DataDir, error::StoreError, files::io_error, types::LogId, wal};

impl Store {
    /// Writes all values again as `config.cipher` encrypts them now, and removes every file with an earlier form of them. Returns the
    /// directory, still locked. From then on, releases that do not know encryption refuse it.
    ///
    /// If this is interrupted, no data is lost, and the next call completes it. Until then the cipher must be able to decrypt the
    /// earlier forms.
    pub fn rewrite(dir: DataDir, config: Config) -> BoxFuture<Result<DataDir, StoreError>> {
        Box::pin(rewrite(dir, config))
    }

    /// Stops the store, but leaves the directory locked.
    async fn release(self) -> Result<DataDir, StoreError> {
        let dir = self.inner.dir.lock().take();
        self.stop().await;
        dir.ok_or(StoreError::Closed)
    }
}

async fn rewrite(mut dir: DataDir, config: Config) -> Result<DataDir, StoreError> {
    let Some(cipher) = config.cipher.clone() else {
        return Err(StoreError::Invalid("values can only be written again with a cipher".into()));
    };
    if dir.is_shared() {
        // Fails if there are other members, before anything is changed.
        let store = Store::start(Some(dir), config.clone()).await.map_err(|error| match error {
            StoreError::Invalid(_) => StoreError::Invalid(
                "the directory belongs to a member of several: replace the member by a new one with an empty directory, \
                 whose values are encrypted from the start"
                    .into(),
            ),
            other => other,
        })?;
        dir = store.release().await?;
    }
    dir.permit_encryption(&cipher)?;
    let store = Store::start(Some(dir), config).await?;
    let written = write_again(&store.inner).await;
    let dir = store.release().await?;
    written?;
    let log = dir.path.join("log");
    if wal::count_segments(&log)? > 1 {
        let why =
            std::io::Error::other("old segments, which hold earlier forms of the values, are still there");
        return Err(io_error("clear", &log, &why));
    }
    Ok(dir)
}

/// Writes a whole checkpoint, and removes all log segments that were written before. There must be no other writes.
async fn write_again(inner: &Inner) -> Result<(), StoreError> {
    inner.log.begin_segment().await?;
    let (shared, checkpoints) = (inner.shared.clone(), inner.checkpoints.clone());
    let write = move || -> Result<Option<LogId>, StoreError> {
        let mut checkpoints = checkpoints.lock();
        checkpoints.replace_with_earlier(&shared)?;
        Ok(checkpoints.current().and_then(|current| current.applied))
    };
    let applied = tokio::task::spawn_blocking(write)
        .await
        .unwrap_or_else(|panic| Err(StoreError::Failed(format!("checkpoint: {panic}"))))?;
    if let Some(id) = applied {
        inner.log.checkpointed(id.index);
        inner.log.keep_from(id.index + 1);
        inner.log.remove_segments(id.index);
    }
    Ok(())
}
