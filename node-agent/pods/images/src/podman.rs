//! Image archives for CRI-O, which has no interface for them, but shares its storage with Podman.

use futures::future::BoxFuture;
use skep_pods_host::command;
use std::path::PathBuf;
use std::time::Duration;

/// Time limit for one archive.
const LIMIT: Duration = Duration::from_secs(1800);

/// Loads the images of an archive; returns their names.
pub fn load(archive: PathBuf) -> BoxFuture<'static, Result<Vec<String>, String>> {
    let load = move || {
        let arguments = ["load".as_ref(), "--quiet".as_ref(), "--input".as_ref(), archive.as_os_str()];
        let exit = command::run("podman", arguments, "podman", LIMIT)?;
        if exit.code != Some(0) {
            return Err(format!("podman load: {}", exit.output.trim()));
        }
        let names = exit.output.lines().filter_map(|line| line.strip_prefix("Loaded image: "));
        Ok(names.map(str::to_owned).collect())
    };
    Box::pin(async move { tokio::task::spawn_blocking(load).await.map_err(|error| error.to_string())? })
}
