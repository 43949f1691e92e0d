//! Imports the image archives in `--image-dir` into the container runtime.

use crate::flags::Flags;
use crate::tasks;
use skep_archives::{Error, Folders, import};
use skep_client::Severity;
use skep_pods_api_client::Api;
use skep_pods_images::podman;
use skep_pods_lifecycle::pod::runtime_kind::RuntimeKind;
use skep_pods_runtime::cri::Runtime;
use std::path::Path;
use std::time::Duration;
use tokio::sync::oneshot;

/// Interval between checks of the directories.
const PERIOD: Duration = Duration::from_secs(3);
/// How long pods wait for the archives that exist when the agent starts; their images may be available nowhere
/// else.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// The import task.
pub(crate) struct Archives {
    first: oneshot::Receiver<()>,
}

impl Archives {
    /// Waits until the existing archives have been imported, or for a minute.
    pub(crate) async fn existing_imported(self) {
        if tokio::time::timeout(STARTUP_TIMEOUT, self.first).await.is_err() {
            tracing::warn!("image archives are still being imported; starting pods without waiting for them");
        }
    }
}

/// Spawns a task that imports the archives, now and whenever one is added or changed.
pub(crate) fn follow(flags: &Flags, rt: Runtime, api: Api) -> Archives {
    let (done, first) = oneshot::channel();
    if !flags.image_dir.is_empty() {
        let (folders, endpoint) =
            (Folders::new(flags.image_dir.clone()), flags.container_runtime_endpoint.clone());
        tasks::spawn(run(folders, endpoint, rt, api, done));
    }
    Archives { first }
}

async fn run(mut folders: Folders, endpoint: String, rt: Runtime, api: Api, done: oneshot::Sender<()>) {
    let mut done = Some(done);
    loop {
        let mut is_reachable = true;
        for archive in folders.changed() {
            let path = archive.display();
            match load(&rt, &endpoint, &archive).await {
                Ok(images) => tracing::info!(archive = %path, images = images.join(" "), "images imported"),
                Err(error) => {
                    tracing::warn!(archive = %path, %error, "cannot import image archive");
                    is_reachable &= !matches!(error, Error::Unreachable { .. });
                    if error.is_final() {
                        let message = format!("Failed to import image archive {path}: {error}");
                        api.node_event(Severity::Warning, "FailedImageImport", message);
                    } else {
                        folders.retry(&archive);
                    }
                }
            }
        }
        // At boot containerd may start after the agent.
        if is_reachable && let Some(done) = done.take() {
            let _ = done.send(());
        }
        tokio::time::sleep(PERIOD).await;
    }
}

/// Imports an archive in the way that the runtime allows; returns the names of its images.
async fn load(rt: &Runtime, endpoint: &str, archive: &Path) -> Result<Vec<String>, Error> {
    match rt.identify().await {
        Ok(RuntimeKind::Containerd) => import(endpoint, archive).await,
        Ok(RuntimeKind::CriO) => podman::load(archive.to_owned()).await.map_err(Error::Content),
        Err(error) => Err(Error::Unreachable { socket: endpoint.into(), why: error.to_string() }),
    }
}
