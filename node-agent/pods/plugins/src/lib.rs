//! Follows the directory where plugins register, as with a kubelet. What a registered plugin is for is up to the [`PluginHandler`] of
//! its type. [`grpc`] has the calls over Unix sockets.

pub mod grpc;
pub mod messages;

use crate::grpc::call;
use crate::messages::{InfoRequest, Plugin, PluginInfo, RegistrationStatus};
use skep_base::Backoff;
use skep_macros::dyn_async;
use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Name of the directory below the agent's data directory.
const DIRECTORY: &str = "plugins_registry";
/// Beside it, drivers have directories for their own sockets.
const ENDPOINTS: &str = "plugins";
/// Interval between looks at the directory.
const PERIOD: Duration = Duration::from_secs(1);
/// Time limit for a plugin's answer about itself.
const LIMIT: Duration = Duration::from_secs(10);
/// First and longest delay after a failed registration.
const RETRY: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(60);

/// Uses the plugins of one type.
#[dyn_async]
pub trait PluginHandler: Send + Sync {
    /// The type, as plugins name it.
    fn kind(&self) -> &'static str;

    /// Begins to use a plugin.
    async fn register(&self, plugin: &Plugin) -> Result<(), String>;

    /// Ends the use of a plugin whose registration socket is gone.
    async fn unregister(&self, plugin: &Plugin);
}

/// The handlers of all types.
pub type Handlers = Arc<[Arc<dyn PluginHandler>]>;

/// Tells a socket from another one that was created later at the same path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Identity {
    inode: u64,
    changed: (i64, i64),
}

/// Spawns the task that registers the plugins in the agent's data directory, for as long as the agent runs.
pub fn spawn(data_dir: PathBuf, handlers: Handlers) {
    tokio::spawn(run(data_dir, handlers));
}

async fn run(data_dir: PathBuf, handlers: Handlers) {
    let directory = data_dir.join(DIRECTORY);
    for directory in [&directory, &data_dir.join(ENDPOINTS)] {
        if let Err(error) = fs::DirBuilder::new().recursive(true).mode(0o750).create(directory) {
            tracing::error!(directory = %directory.display(), %error, "cannot create the directory for plugins");
        }
    }
    let mut followed = HashMap::new();
    loop {
        let mut sockets = BTreeMap::new();
        match find_sockets(&directory, &mut sockets) {
            Ok(()) => update(&mut followed, sockets, &handlers),
            // An incomplete list would end the use of plugins that are still there.
            Err(error) => tracing::warn!(%error, "cannot read the directory of plugins; retrying"),
        }
        tokio::time::sleep(PERIOD).await;
    }
}

/// Follows new sockets, and tells the followers of others what is there now.
fn update(
    followed: &mut HashMap<PathBuf, watch::Sender<Option<Identity>>>,
    mut sockets: BTreeMap<PathBuf, Identity>,
    handlers: &Handlers,
) {
    followed.retain(|path, sender| {
        let now = sockets.remove(path);
        sender.send_if_modified(|known| std::mem::replace(known, now) != now);
        if let (Some(identity), true) = (now, sender.is_closed()) {
            sockets.insert(path.clone(), identity);
        }
        !sender.is_closed()
    });
    for (path, identity) in sockets {
        let (sender, receiver) = watch::channel(Some(identity));
        tokio::spawn(follow(path.clone(), receiver, handlers.clone()));
        followed.insert(path, sender);
    }
}

/// Finds the sockets in a directory and below; hidden ones are not ready yet.
fn find_sockets(directory: &Path, sockets: &mut BTreeMap<PathBuf, Identity>) -> io::Result<()> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        if entry.file_name().as_encoded_bytes().starts_with(b".") {
            continue;
        }
        // The socket may have been removed since.
        let Ok(found) = entry.metadata() else { continue };
        if found.is_dir() {
            find_sockets(&entry.path(), sockets)?;
        } else if found.file_type().is_socket() {
            let identity = Identity { inode: found.ino(), changed: (found.ctime(), found.ctime_nsec()) };
            sockets.insert(entry.path(), identity);
        }
    }
    Ok(())
}

/// Registers the plugins that appear at a path, one after the other, until the path is empty.
async fn follow(path: PathBuf, mut socket: watch::Receiver<Option<Identity>>, handlers: Handlers) {
    let mut pause = RETRY;
    loop {
        let Some(identity) = *socket.borrow_and_update() else { return };
        match register(&path, &handlers).await {
            Ok((handler, plugin)) => {
                pause = RETRY;
                tracing::info!(kind = handler.kind(), name = %plugin.name, "registered a plugin");
                // An error means that the agent ends.
                if socket.wait_for(|now| *now != Some(identity)).await.is_err() {
                    return;
                }
                tracing::info!(kind = handler.kind(), name = %plugin.name, "a plugin is gone");
                handler.unregister(&plugin).await;
            }
            Err(error) => {
                tracing::warn!(socket = %path.display(), %error, "cannot register a plugin; retrying");
                pause = match tokio::time::timeout(pause, socket.changed()).await {
                    Ok(Ok(())) => RETRY,
                    Ok(Err(_)) => return,
                    Err(_) => Backoff::new(RETRY, RETRY_MAX).after(Some(pause)),
                };
            }
        }
    }
}

/// Registers the plugin behind a socket, and tells it the result.
async fn register(path: &Path, handlers: &Handlers) -> Result<(Arc<dyn PluginHandler>, Plugin), String> {
    let info = call(path, InfoRequest {}, LIMIT).await.map_err(|error| error.to_string())?;
    let registered = use_plugin(path, &info, handlers).await;
    let status = RegistrationStatus {
        plugin_registered: registered.is_ok(),
        error: registered.as_ref().err().cloned().unwrap_or_default(),
    };
    if let Err(error) = call(path, status, LIMIT).await {
        tracing::debug!(socket = %path.display(), %error, "cannot tell a plugin the result of its registration");
    }
    registered
}

async fn use_plugin(
    path: &Path,
    info: &PluginInfo,
    handlers: &Handlers,
) -> Result<(Arc<dyn PluginHandler>, Plugin), String> {
    let handler = handlers.iter().find(|handler| handler.kind() == info.kind);
    let handler =
        handler.ok_or_else(|| format!("plugins of type {:?} are not supported on this node", info.kind))?;
    let plugin = Plugin::new(path, info);
    handler.register(&plugin).await?;
    Ok((handler.clone(), plugin))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixListener;

    #[test]
    fn hidden_files_and_other_types_are_no_sockets_of_plugins() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("inner")).unwrap();
        fs::write(dir.path().join("file"), "").unwrap();
        let bind = |name: &str| UnixListener::bind(dir.path().join(name)).unwrap();
        let _sockets = ["a.sock", "inner/b.sock", ".hidden.sock"].map(bind);
        let find = || {
            let mut found = BTreeMap::new();
            find_sockets(dir.path(), &mut found).unwrap();
            found
        };
        let before = find();
        let expected = [dir.path().join("a.sock"), dir.path().join("inner/b.sock")];
        assert_eq!(before.keys().cloned().collect::<Vec<_>>(), expected);
        fs::remove_file(&expected[0]).unwrap();
        std::thread::sleep(Duration::from_millis(20));
        let _next = bind("a.sock");
        assert_ne!(find()[&expected[0]], before[&expected[0]], "a plugin that has restarted");
    }
}
