//! Checkpoints of the resources allocated to each pod: an admitted pod stays admitted and an accepted resize is
//! completed after a restart of the agent, as with the kubelet's allocation manager.
//!
//! Two files per pod, in the pod's directory, each replaced atomically. The first one is synced before anything of the pod runs, and after
//! each resize. What was applied to the containers since is in the second one: it matters only while they run, so nobody waits for the
//! disk because of it.

use parking_lot::Mutex;
use skep_base::file::Durability;
use skep_pods_host::record::replace;
use skep_pods_lifecycle::pod::allocation::{Actuated, FORMAT, PodRecord};
use std::collections::HashMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The record as of the last change of what is allocated.
const FILE: &str = "given.json";
/// The latest record. Never synced, so a power failure may leave it broken.
const LATEST: &str = "actuated.json";

/// The records of all pods; clones share them.
#[derive(Debug, Clone, Default)]
pub struct Allocations {
    dir: PathBuf,
    records: Arc<Mutex<HashMap<String, PodRecord>>>,
}

fn read(path: &Path) -> io::Result<Option<PodRecord>> {
    let bytes = match fs::read(path) {
        Ok(b) => b,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(e),
    };
    let r: PodRecord = serde_json::from_slice(&bytes)?;
    if r.format != FORMAT {
        return Err(io::Error::other(format!("unsupported format {}", r.format)));
    }
    Ok(Some(r))
}

/// The record of the pod with this directory.
fn read_pod(dir: &Path) -> io::Result<Option<PodRecord>> {
    let Some(synced) = read(&dir.join(FILE))? else { return Ok(None) };
    let latest = read(&dir.join(LATEST)).ok().flatten();
    // An agent that was killed during a resize may have written only one of them.
    Ok(latest.filter(|latest| latest.allocated == synced.allocated).or(Some(synced)))
}

impl Allocations {
    /// Reads the records in the pod directories below `dir`. An unreadable record counts as missing: its pod is
    /// admitted again, or adopted if it runs.
    pub fn open(dir: &Path) -> Self {
        let mut records = HashMap::new();
        for e in fs::read_dir(dir).into_iter().flatten().flatten() {
            let path = e.path();
            match read_pod(&path) {
                Ok(Some(r)) => {
                    records.insert(e.file_name().to_string_lossy().into_owned(), r);
                }
                Ok(None) => {}
                Err(error) => {
                    tracing::warn!(path = %path.display(), %error, "cannot read allocated resources of a pod")
                }
            }
        }
        Self { dir: dir.to_path_buf(), records: Arc::new(Mutex::new(records)) }
    }

    /// Record of a pod.
    pub fn get(&self, uid: &str) -> Option<PodRecord> {
        self.records.lock().get(uid).cloned()
    }

    /// Resources last applied to the containers and the cgroup of a pod.
    pub fn actuated(&self, uid: &str) -> Actuated {
        self.records.lock().get(uid).map(|r| r.actuated.clone()).unwrap_or_default()
    }

    /// Stores the record of a pod. A new pod must not run before [`Allocations::sync`].
    pub fn put(&self, uid: &str, r: PodRecord) {
        let mut records = self.records.lock();
        self.save(uid, LATEST, &r, false);
        self.save(uid, FILE, &r, false);
        records.insert(uid.to_owned(), r);
    }

    /// Waits until the record of a pod is on disk. Blocks, but not other pods.
    pub fn sync(&self, uid: &str) {
        let path = self.dir.join(uid).join(FILE);
        if let Err(error) = fs::File::open(&path).and_then(|file| file.sync_all()) {
            tracing::error!(path = %path.display(), %error, "cannot sync allocated resources of a pod");
        }
    }

    /// Updates the record of a pod, if there is one.
    pub fn change(&self, uid: &str, f: impl FnOnce(&mut PodRecord)) {
        let mut records = self.records.lock();
        let Some(r) = records.get_mut(uid) else { return };
        let before = r.clone();
        f(r);
        if *r != before {
            self.save(uid, LATEST, r, false);
        }
        if r.allocated != before.allocated {
            self.save(uid, FILE, r, true);
        }
    }

    /// Drops the record of a pod; its files are deleted with the pod's directory.
    pub fn forget(&self, uid: &str) {
        self.records.lock().remove(uid);
    }

    fn save(&self, uid: &str, file: &str, r: &PodRecord, is_synced: bool) {
        let path = self.dir.join(uid).join(file);
        let durability = if is_synced { Durability::OldOrNew } else { Durability::Unsynced };
        if let Err(error) = replace(&path, r, durability) {
            // The pod keeps running; only after a restart the agent would see the old record.
            tracing::error!(path = %path.display(), %error, "cannot write allocated resources of a pod");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::core::v1::PodSpec;
    use serde_json::json;

    #[test]
    fn records_are_read_again_and_invalid_ones_ignored() {
        let dir = std::env::temp_dir().join(format!("skep-given-{}", std::process::id()));
        let _ = fs::remove_dir_all(&dir);
        let spec: PodSpec = serde_json::from_value(json!({"containers": [
            {"name": "c", "resources": {"requests": {"cpu": "100m"}}}]}))
        .unwrap();
        let kept = Allocations::open(&dir);
        assert_eq!(kept.get("a"), None);
        kept.put("a", PodRecord::new(&spec));
        kept.change("a", |r| r.actuated = PodRecord::adopt(&spec).actuated);
        kept.change("b", |r| r.format = 9);
        kept.put("c", PodRecord::new(&spec));
        fs::write(dir.join("c").join(FILE), "{").unwrap();
        kept.put("d", PodRecord { format: FORMAT + 1, ..PodRecord::new(&spec) });
        let again = Allocations::open(&dir);
        assert_eq!(again.get("a"), Some(PodRecord::adopt(&spec)));
        assert_eq!(again.actuated("a").containers["c"].cpu_request, 100);
        for none in ["b", "c", "d"] {
            assert_eq!(again.get(none), None, "{none}");
        }
        again.forget("a");
        assert_eq!(again.actuated("a"), Actuated::default());
        fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn a_power_failure_does_not_change_what_was_allocated() {
        let dir = tempfile::tempdir().unwrap();
        let admitted: PodSpec = serde_json::from_value(json!({"containers": [{"name": "c"}]})).unwrap();
        let resized: PodSpec = serde_json::from_value(json!({"containers": [
            {"name": "c", "resources": {"requests": {"cpu": "100m"}}}]}))
        .unwrap();
        let kept = Allocations::open(dir.path());
        kept.put("a", PodRecord::new(&admitted));
        kept.change("a", |r| r.allocated = PodRecord::new(&resized).allocated);
        kept.change("a", |r| r.actuated = PodRecord::adopt(&resized).actuated);
        assert_eq!(Allocations::open(dir.path()).get("a"), Some(PodRecord::adopt(&resized)));
        // A file that was not synced may be empty then.
        fs::write(dir.path().join("a").join(LATEST), "").unwrap();
        assert_eq!(Allocations::open(dir.path()).get("a"), Some(PodRecord::new(&resized)));
    }
}
