//! The copy of a server's data that outlives a reset: a snapshot, or the files themselves if none can be written.

use anstream::println;
use anyhow::{Context, Result};
use skep_configuration::{Paths, files};
use skep_local_node::last_snapshot::{self, Before};
use skep_local_node::terminal;
use std::fs;
use std::os::unix::ffi::OsStrExt;

/// The file in the store that tells the purge of the package where the last snapshot is.
const FOR_PURGE: &str = "last-snapshot";

/// Whether the server's files are still needed.
pub(super) enum LastCopy {
    /// A snapshot has their content, or they have none.
    Done,
    /// They are the only copy.
    Files,
}

/// Whether the store has something to lose. A server that is joining has only a part of what the others have.
fn has_data(paths: &Paths, names: &[&str]) -> bool {
    !paths.joining().exists() && names.iter().any(|name| paths.store().join(name).exists())
}

impl LastCopy {
    /// Writes the snapshot of a stopped server. `is_repeated` says that an earlier reset may have begun to delete the store.
    pub(super) fn write(paths: &Paths, is_repeated: bool) -> LastCopy {
        if !has_data(paths, if is_repeated { &["format"] } else { &["format", "log"] }) {
            return LastCopy::Done;
        }
        eprintln!("Writing a last snapshot");
        match last_snapshot::write(paths, Before::Reset) {
            Ok(file) => {
                println!("The last snapshot, for `skep init --from`, is\n  {}", file.display());
                LastCopy::Done
            }
            Err(error) => {
                terminal::report(
                    "warning",
                    &format!("the server's files stay, under other names: {error:#}"),
                );
                LastCopy::Files
            }
        }
    }

    /// Makes it safe to delete `store` and `pki`.
    pub(super) fn release_data(self, paths: &Paths) -> Result<()> {
        if matches!(self, LastCopy::Done) {
            // First, so that a repeated reset takes no snapshot of a part of the data. What stays is reported with the other files.
            let _ = fs::remove_file(paths.store().join("format"));
            return Ok(());
        }
        // Other names need no space. The keys come first, because a repeated reset keeps nothing without a store.
        let suffix = Before::Reset.name();
        for dir in [paths.data().join("pki"), paths.store()].iter().filter(|dir| dir.exists()) {
            fs::rename(dir, dir.with_added_extension(&suffix))
                .with_context(|| format!("{}, of which there is no snapshot", dir.display()))?;
        }
        Ok(())
    }
}

/// Writes the snapshot without which a purge of the package keeps the server's files.
pub(super) fn write_for_purge(paths: &Paths) {
    if !has_data(paths, &["format"]) {
        return;
    }
    eprintln!("Writing a last snapshot");
    let note = paths.store().join(FOR_PURGE);
    let noted = last_snapshot::write(paths, Before::Purge)
        .and_then(|file| files::replace(&note, file.as_os_str().as_bytes(), 0o600));
    if let Err(error) = noted {
        terminal::report("warning", &format!("a purge will keep the server's files: {error:#}"));
    }
}
