//! Records of the claims that were set up for pods: one file per pod, in the pod's directory.

use crate::core::csi::CsiRecord;
use crate::core::csi::layout::sha256;
use crate::core::persistent::{ClaimRecord, ClaimedVolume, FORMAT};
use parking_lot::Mutex;
use skep_pods_host::record::write;
use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const FILE: &str = "claims.json";

/// The records of all pods by uid; clones share them.
#[derive(Clone, Default)]
pub(super) struct Records {
    dir: PathBuf,
    all: Arc<Mutex<HashMap<String, ClaimRecord>>>,
}

/// Stands for the uid of a pod in the record of a volume that is still staged.
fn staged_uid(csi: &CsiRecord) -> String {
    format!("staged-{}", sha256(&csi.unique_name()))
}

/// Whether no pod has a CSI volume any more, but it is still staged.
pub(super) fn is_only_staged(claimed: &ClaimedVolume) -> bool {
    claimed.path.as_os_str().is_empty()
}

fn read(path: &Path) -> io::Result<Option<ClaimRecord>> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let record: ClaimRecord = serde_json::from_slice(&bytes)?;
    if record.format != FORMAT {
        return Err(io::Error::other(format!("unsupported format {}", record.format)));
    }
    Ok(Some(record))
}

impl Records {
    /// Reads the records in the pod directories below `dir`. With an unreadable one, the pod's claims are set up again.
    pub(super) fn open(dir: &Path) -> Self {
        let mut all = HashMap::new();
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let path = entry.path().join(FILE);
            match read(&path) {
                Ok(record) => {
                    let uid = entry.file_name().to_string_lossy().into_owned();
                    all.extend(record.map(|record| (uid, record)));
                }
                Err(error) => {
                    tracing::warn!(path = %path.display(), %error, "cannot read which claims a pod uses");
                }
            }
        }
        Self { dir: dir.to_owned(), all: Arc::new(Mutex::new(all)) }
    }

    /// What was set up for a volume of a pod.
    pub(super) fn get(&self, uid: &str, volume: &str) -> Option<ClaimedVolume> {
        self.all.lock().get(uid)?.volumes.get(volume).cloned()
    }

    /// What was set up for a pod, by the names of its volumes.
    pub(super) fn of_pod(&self, uid: &str) -> Vec<(String, ClaimedVolume)> {
        let all = self.all.lock();
        all.get(uid).into_iter().flat_map(|record| record.volumes.clone()).collect()
    }

    /// Whether a PersistentVolume is set up for any pod.
    pub(super) fn is_used(&self, persistent_volume: &str) -> bool {
        let all = self.all.lock();
        all.values().flat_map(|record| record.volumes.values()).any(|one| one.volume == persistent_volume)
    }

    /// The PersistentVolumes that are set up for any pod.
    pub(super) fn persistent_volumes(&self) -> BTreeSet<String> {
        self.all
            .lock()
            .values()
            .flat_map(|record| record.volumes.values())
            .map(|one| one.volume.clone())
            .collect()
    }

    /// The same CSI volume of other pods, or of other volumes of this pod, as far as its driver has mounted it.
    pub(super) fn mounted_for_others(
        &self,
        uid: &str,
        volume: &str,
        record: &CsiRecord,
    ) -> Vec<ClaimedVolume> {
        let all = self.all.lock();
        let volumes = all.iter().flat_map(|(of, record)| record.volumes.iter().map(move |one| (of, one)));
        let others = volumes.filter(|(of, (name, _))| (of.as_str(), name.as_str()) != (uid, volume));
        let is_mounted = |csi: &CsiRecord| csi.is_mounted && csi.is_same(record);
        let same = others.filter(|(_, (_, claimed))| claimed.csi.as_ref().is_some_and(is_mounted));
        same.map(|(_, (_, claimed))| claimed.clone()).collect()
    }

    /// The names of the CSI volumes that must stay attached to this node, in alphabetical order.
    pub(super) fn attached(&self) -> Vec<String> {
        let all = self.all.lock();
        let records =
            all.values().flat_map(|record| record.volumes.values()).filter_map(|one| one.csi.as_ref());
        let names = records.filter(|csi| csi.is_attached).map(CsiRecord::unique_name);
        names.collect::<BTreeSet<String>>().into_iter().collect()
    }

    /// Records a volume that its driver could not unstage after the last pod. The record is like that of a deleted pod, so that it is
    /// tried again until the volume is unstaged.
    pub(super) fn put_staged(&self, csi: &CsiRecord, is_block: bool) -> io::Result<()> {
        let staged = ClaimedVolume { is_block, csi: Some(csi.clone()), ..ClaimedVolume::default() };
        self.put(&staged_uid(csi), "staged", staged)
    }

    /// Removes the record of [`put_staged`](Self::put_staged), because a pod has the volume again.
    pub(super) fn forget_staged(&self, csi: &CsiRecord) -> io::Result<()> {
        self.remove(&staged_uid(csi))
    }

    /// Changes what is recorded for a volume of a pod, if there is a record.
    pub(super) fn change(
        &self,
        uid: &str,
        volume: &str,
        change: impl FnOnce(&mut ClaimedVolume),
    ) -> io::Result<()> {
        let mut all = self.all.lock();
        let Some(record) = all.get_mut(uid) else { return Ok(()) };
        let Some(claimed) = record.volumes.get_mut(volume) else { return Ok(()) };
        change(claimed);
        write(&self.dir.join(uid).join(FILE), record)
    }

    /// Records a volume for a pod unless another pod has its PersistentVolume. Returns whether the pod may use it; a pod that has a
    /// record already keeps the volume.
    pub(super) fn reserve(&self, uid: &str, volume: &str, claimed: &ClaimedVolume) -> io::Result<bool> {
        let mut all = self.all.lock();
        if all.get(uid).is_some_and(|record| record.volumes.contains_key(volume)) {
            return Ok(true);
        }
        let has = |record: &ClaimRecord| record.volumes.values().any(|one| one.volume == claimed.volume);
        if all.iter().any(|(of, record)| of != uid && has(record)) {
            return Ok(false);
        }
        let record = all.entry(uid.to_owned()).or_default();
        record.volumes.insert(volume.to_owned(), claimed.clone());
        write(&self.dir.join(uid).join(FILE), record).map(|()| true)
    }

    /// Records what is set up for a volume of a pod.
    pub(super) fn put(&self, uid: &str, volume: &str, claimed: ClaimedVolume) -> io::Result<()> {
        let mut all = self.all.lock();
        let record = all.entry(uid.to_owned()).or_default();
        record.volumes.insert(volume.to_owned(), claimed);
        write(&self.dir.join(uid).join(FILE), record)
    }

    /// Removes the record of a pod whose volumes are unmounted.
    pub(super) fn remove(&self, uid: &str) -> io::Result<()> {
        match fs::remove_file(self.dir.join(uid).join(FILE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        self.all.lock().remove(uid);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claimed(volume: &str) -> ClaimedVolume {
        ClaimedVolume {
            claim: "c".into(),
            volume: volume.into(),
            path: "/p".into(),
            is_mounted: true,
            is_ready: true,
            ..ClaimedVolume::default()
        }
    }

    #[test]
    fn claims_are_known_after_a_restart_until_they_are_unmounted() {
        let dir = tempfile::tempdir().unwrap();
        let records = Records::open(dir.path());
        records.put("a", "data", claimed("pv1")).unwrap();
        records.put("a", "logs", claimed("pv2")).unwrap();
        fs::create_dir(dir.path().join("b")).unwrap();
        fs::write(dir.path().join("b").join(FILE), r#"{"format":9,"volumes":{}}"#).unwrap();
        let again = Records::open(dir.path());
        assert_eq!(again.get("a", "data"), Some(claimed("pv1")));
        assert_eq!((again.of_pod("a").len(), again.of_pod("b").len()), (2, 0));
        assert!(again.is_used("pv2") && !again.is_used("pv3"));
        again.remove("a").unwrap();
        again.remove("a").unwrap();
        assert!(!again.is_used("pv2") && Records::open(dir.path()).get("a", "data").is_none());
    }

    #[test]
    fn an_exclusive_volume_is_refused_to_other_pods_until_it_is_released() {
        let dir = tempfile::tempdir().unwrap();
        let records = Records::open(dir.path());
        let reserve = |uid: &str, volume: &str| records.reserve(uid, volume, &claimed("pv")).unwrap();
        assert!(reserve("a", "data") && reserve("a", "data"));
        assert!(reserve("a", "again"), "a pod may have a volume twice");
        assert!(!reserve("b", "data"));
        assert!(records.reserve("b", "logs", &claimed("other")).unwrap());
        let again = Records::open(dir.path());
        assert!(!again.reserve("b", "data", &claimed("pv")).unwrap(), "the agent has restarted");
        records.remove("a").unwrap();
        assert!(reserve("b", "data"));
    }

    #[test]
    fn a_csi_volume_is_in_use_until_its_last_pod_is_gone() {
        let dir = tempfile::tempdir().unwrap();
        let records = Records::open(dir.path());
        let record = |handle: &str, is_mounted| CsiRecord {
            driver: "d".into(),
            handle: handle.into(),
            is_attached: true,
            staging: None,
            is_mounted,
        };
        let put = |uid: &str, csi: CsiRecord| {
            records.put(uid, "data", ClaimedVolume { csi: Some(csi), ..claimed("pv") }).unwrap();
        };
        put("a", record("h", true));
        put("b", record("h", true));
        put("c", record("h", false));
        put("d", record("i", true));
        let others = |uid: &str| records.mounted_for_others(uid, "data", &record("h", true)).len();
        assert_eq!((others("a"), others("c"), others("d")), (1, 2, 2));
        records.change("b", "data", |claimed| claimed.csi = None).unwrap();
        records.change("x", "data", |_| panic!("there is no such pod")).unwrap();
        assert_eq!((others("a"), Records::open(dir.path()).get("b", "data").unwrap().csi), (0, None));
        assert_eq!(records.attached(), ["kubernetes.io/csi/d^h", "kubernetes.io/csi/d^i"]);
    }

    #[test]
    fn a_volume_that_is_still_staged_stays_attached_until_a_pod_has_it_again() {
        let dir = tempfile::tempdir().unwrap();
        let csi = CsiRecord {
            driver: "d".into(),
            handle: "h".into(),
            is_attached: true,
            staging: Some("/s".into()),
            is_mounted: true,
        };
        Records::open(dir.path()).put_staged(&csi, false).unwrap();
        let records = Records::open(dir.path());
        assert_eq!(records.attached(), ["kubernetes.io/csi/d^h"]);
        assert!(records.mounted_for_others("a", "data", &csi).iter().all(is_only_staged));
        assert!(records.reserve("a", "data", &claimed("pv")).unwrap(), "no pod uses it");
        records.forget_staged(&csi).unwrap();
        assert!(records.attached().is_empty() && Records::open(dir.path()).attached().is_empty());
    }
}
