//! Configuration files that are read again when they change.

use super::metrics::{digest_label, server_label};
use parking_lot::Mutex;
use skep_metrics::{Exposition, Kind};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Time between two looks at a file.
pub const INTERVAL: Duration = Duration::from_secs(5);

/// The digests of the contents in force, for all files of this process.
static IN_FORCE: Mutex<BTreeMap<PathBuf, String>> = Mutex::new(BTreeMap::new());

/// Whether this process has accepted the present content of a file, and uses it.
pub fn is_in_force(path: &Path) -> bool {
    skep_client::text::read_bytes(path)
        .is_ok_and(|text| IN_FORCE.lock().get(path) == Some(&digest_label(&text)))
}

/// Calls `reload` at each look at a file, until its owner is dropped. Needs a runtime.
pub fn follow<T: Send + Sync + 'static>(owner: &Arc<T>, reload: fn(&T)) {
    let owner = Arc::downgrade(owner);
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let Some(owner) = owner.upgrade() else { return };
            reload(&owner);
        }
    });
}

/// The file that people edit, if a path is a link to it.
fn target(path: &Path) -> PathBuf {
    std::fs::read_link(path).ok().filter(|file| file.is_absolute()).unwrap_or_else(|| path.to_owned())
}

/// A configuration file.
#[derive(Debug)]
pub struct ConfigurationFile {
    path: PathBuf,
    /// The part of the metrics' names that says which configuration it is.
    subsystem: &'static str,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Digest of the content that was read last, valid or not; none if the file was unreadable, so that it is read again.
    read: Option<String>,
    /// Digest of the content in force.
    in_force: String,
    /// The last error, so that it is logged once.
    failure: Option<String>,
    /// Number of reloads and time of the last one in seconds, for successes and failures.
    reloads: [(u64, i64); 2],
}

impl ConfigurationFile {
    /// Reads the file for the first time and applies its content.
    pub fn open<T>(
        path: PathBuf,
        subsystem: &'static str,
        apply: impl FnOnce(&[u8]) -> Result<T, String>,
    ) -> Result<(Self, T), String> {
        let named = |why: &dyn std::fmt::Display| format!("{}: {why}", target(&path).display());
        let text = skep_client::text::read_bytes(&path).map_err(|why| named(&why))?;
        let applied = apply(&text).map_err(|why| named(&why))?;
        Ok((ConfigurationFile::new(path, subsystem, &text), applied))
    }

    /// A file whose content `text` is in force.
    pub fn new(path: PathBuf, subsystem: &'static str, text: &[u8]) -> Self {
        let read = digest_label(text);
        IN_FORCE.lock().insert(path.clone(), read.clone());
        let state = State { in_force: read.clone(), read: Some(read), ..State::default() };
        ConfigurationFile { path, subsystem, state: Mutex::new(state) }
    }

    /// Reads the file again and applies its content if it has changed. After an error the old configuration stays in force.
    pub fn reload(&self, apply: impl FnOnce(&[u8]) -> Result<(), String>) {
        let (read, outcome) = match skep_client::text::read_bytes(&self.path) {
            Ok(text) => {
                let read = digest_label(&text);
                if self.state.lock().read.as_ref() == Some(&read) {
                    return;
                }
                (Some(read), apply(&text))
            }
            Err(why) => (None, Err(why.to_string())),
        };
        let file = target(&self.path);
        let path = file.display();
        let mut state = self.state.lock();
        let [succeeded, failed] = &mut state.reloads;
        let reloads = if outcome.is_ok() { succeeded } else { failed };
        *reloads = (reloads.0 + 1, jiff::Timestamp::now().as_second());
        match outcome {
            Ok(()) => {
                state.in_force = read.clone().unwrap_or_default();
                IN_FORCE.lock().insert(self.path.clone(), state.in_force.clone());
                state.failure = None;
                tracing::info!(%path, "configuration reloaded");
            }
            Err(why) if state.failure.as_ref() == Some(&why) => {}
            Err(why) => {
                tracing::error!(%path, error = why, "cannot use the changed configuration; the previous one stays in force: correct the file");
                state.failure = Some(why);
            }
        }
        state.read = read;
    }

    /// Appends the metrics of reloads.
    pub(crate) fn expose(&self, out: &mut Exposition) {
        let (state, server) = (self.state.lock(), server_label());
        let reloads =
            ["success", "failure"].into_iter().zip(state.reloads).filter(|(_, (count, _))| *count > 0);
        let name = |rest: &str| format!("apiserver_{}_config_controller_{rest}", self.subsystem);
        let labels = |status| [("apiserver_id_hash", server.as_str()), ("status", status)];
        let total = name("automatic_reloads_total");
        let mut family = out.family(&total, Kind::Counter, "Reloads of the changed configuration file.");
        for (status, (count, _)) in reloads.clone() {
            family.sample(&labels(status), count);
        }
        let last = name("automatic_reload_last_timestamp_seconds");
        let mut family = out.family(&last, Kind::Gauge, "Time of the last reload, in seconds since 1970.");
        for (status, (_, at)) in reloads {
            family.sample(&labels(status), at);
        }
        let info = name("last_config_info");
        out.family(&info, Kind::Gauge, "Digest of the configuration in force.")
            .sample(&[("apiserver_id_hash", server.as_str()), ("hash", state.in_force.as_str())], 1);
    }
}

/// Why the configuration of authentication or authorization cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SettingsError(pub(crate) String);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_new_version_leaves_the_old_one_in_force() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.yaml");
        let apply = |text: &[u8]| if text == b"bad" { Err("no".to_owned()) } else { Ok(()) };
        std::fs::write(&path, "bad").unwrap();
        let error = ConfigurationFile::open(path.clone(), "authentication", apply).unwrap_err();
        assert!(error.ends_with("config.yaml: no"), "{error}");

        std::fs::write(&path, "one").unwrap();
        let (file, ()) = ConfigurationFile::open(path.clone(), "authentication", apply).unwrap();
        let metrics = || {
            let mut out = Exposition::default();
            file.expose(&mut out);
            out.into_text()
        };
        let in_force =
            |text: &str| metrics().contains(&format!("hash=\"{}\"}} 1\n", digest_label(text.as_bytes())));
        let count = |status: &str| {
            let text = metrics();
            let line = text.lines().find(|line| line.contains("reloads_total{") && line.contains(status));
            line.map_or(0, |line| line.rsplit(' ').next().unwrap().parse().unwrap())
        };
        file.reload(|_| panic!("it has not changed"));
        for (text, valid, successes, failures) in
            [("bad", "one", 0, 1), ("bad", "one", 0, 1), ("two", "two", 1, 1)]
        {
            std::fs::write(&path, text).unwrap();
            file.reload(apply);
            assert!(in_force(valid), "{text}: {}", metrics());
            assert_eq!(is_in_force(&path), text == valid);
            assert_eq!((count("success"), count("failure")), (successes, failures), "{text}");
        }
        std::fs::remove_file(&path).unwrap();
        file.reload(apply);
        std::fs::write(&path, "").unwrap();
        let mut found = None;
        file.reload(|text| {
            found = Some(text.to_vec());
            Err("empty".to_owned())
        });
        assert_eq!(found, Some(Vec::new()), "an empty file differs from an unreadable one");
        std::fs::write(&path, "two").unwrap();
        file.reload(apply);
        assert!(in_force("two"), "{}", metrics());
    }
}
