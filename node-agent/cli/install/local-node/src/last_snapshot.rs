//! The snapshots before steps that cannot be undone. Nothing removes them.

use crate::programs;
use anyhow::{Context, Result, anyhow};
use skep_configuration::{Paths, Settings};
use std::ffi::OsStr;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// The step that follows a snapshot.
#[derive(Clone, Copy, Debug)]
pub enum Before {
    /// The first start of another version.
    Upgrade,
    /// `skep reset`.
    Reset,
    /// `apt purge`.
    Purge,
}

impl Before {
    /// `before-STEP-TIME`, with the present time.
    pub fn name(self) -> String {
        let step = format!("{self:?}").to_lowercase();
        format!("before-{step}-{}", jiff::Timestamp::now().strftime("%Y-%m-%dT%H-%M-%SZ"))
    }
}

/// Writes a snapshot of this machine's server, whether it runs or not, and returns its file. That is in `snapshot-dir`, or in the default
/// folder if the other one cannot be used.
pub fn write(paths: &Paths, step: Before) -> Result<PathBuf> {
    // Damaged settings must not prevent it.
    let settings = Settings::of_machine(paths).unwrap_or_default();
    let chosen = settings.text("snapshot-dir").filter(|dir| !dir.is_empty()).map(|dir| paths.at(&dir));
    let mut folders = Vec::from_iter(chosen.into_iter().chain([paths.data().join("snapshots")]));
    folders.dedup();
    // The version that has written the data comes first, so that it can restore the snapshot.
    let servers = [programs::former(paths, "skep-server"), programs::find(paths, "skep-server")];
    let mut failure = anyhow!(programs::missing("skep-server"));
    for server in servers.iter().flatten() {
        for folder in &folders {
            match save(paths, &settings, server, folder, step) {
                Ok(file) => return Ok(file),
                Err(error) => failure = error,
            }
        }
    }
    Err(failure)
}

fn save(paths: &Paths, settings: &Settings, server: &Path, folder: &Path, step: Before) -> Result<PathBuf> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(folder);
    created.with_context(|| format!("cannot create {}", folder.display()))?;
    let path = || folder.join(format!("{}.snapshot", step.name()));
    // A snapshot of the same second is not replaced.
    let is_taken = |file: &PathBuf| {
        file.exists().then(|| std::thread::sleep(std::time::Duration::from_secs(1))).is_some()
    };
    let file = std::iter::repeat_with(path).take(10).find(|file| !is_taken(file));
    let file = file.with_context(|| format!("{} exists: check the clock", path().display()))?;
    let (data, configuration) = (paths.data(), settings.text("encryption-provider-config"));
    let mut arguments = ["snapshot", "save", "--data-dir"].map(OsStr::new).to_vec();
    arguments.extend([data.as_os_str(), file.as_os_str()]);
    arguments
        .extend(configuration.iter().flat_map(|file| ["--encryption-provider-config", file].map(OsStr::new)));
    programs::run_file(server, &arguments)?;
    Ok(file)
}
