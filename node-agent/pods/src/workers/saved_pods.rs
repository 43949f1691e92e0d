//! The node's pods as last seen, on disk. An agent that starts while the API server is away goes on with those that still run. Of static
//! pods, which their manifests describe, it only uses the status.
//!
//! One file per pod in the pod's directory. They need no sync: after a reboot no pod runs, and the files are not used.

use k8s_openapi::api::core::v1::Pod;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skep_base::file::{self, Durability};
use skep_pods_lifecycle::pod::env::ServiceView;
use skep_pods_lifecycle::pod::sandbox::id;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const POD: &str = "pod.json";
/// The Services in the environment variables of the pod's containers.
const SERVICES: &str = "services.json";
const FORMAT: u32 = 1;

/// Contents of a file.
#[derive(Serialize, Deserialize)]
struct Record<T> {
    format: u32,
    data: T,
}

/// The saved pods of a node.
#[derive(Debug, Clone)]
pub(crate) struct SavedPods {
    dir: PathBuf,
}

impl SavedPods {
    /// In the directories of the pods below `dir`.
    pub(crate) fn new(dir: PathBuf) -> Self {
        Self { dir }
    }

    /// Saves a pod that the node has admitted.
    pub(crate) fn put(&self, pod: &Pod) {
        let mut pod = pod.clone();
        pod.metadata.managed_fields = None;
        self.write(id(&pod).uid, POD, &pod);
    }

    /// A saved pod.
    pub(crate) fn get(&self, uid: &str) -> Option<Arc<Pod>> {
        self.read(uid, POD).filter(|pod: &Pod| id(pod).uid == uid).map(Arc::new)
    }

    /// Removes a pod that was deleted, so that it does not come back.
    pub(crate) fn forget(&self, uid: &str) {
        let path = self.dir.join(uid).join(POD);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(path = %path.display(), %error, "cannot remove a saved pod");
            }
            _ => {}
        }
    }

    /// Saves the Services that a pod's containers know.
    pub(crate) fn put_services(&self, uid: &str, services: &[ServiceView]) {
        self.write(uid, SERVICES, services);
    }

    /// The Services that a pod's containers know.
    pub(crate) fn services(&self, uid: &str) -> Option<Vec<ServiceView>> {
        self.read(uid, SERVICES)
    }

    fn write<T: Serialize + ?Sized>(&self, uid: &str, name: &str, data: &T) {
        let dir = self.dir.join(uid);
        // Admission creates the directory. Without it, nothing of the pod runs.
        if !dir.is_dir() {
            return;
        }
        if let Err(error) = replace(&dir.join(name), &Record { format: FORMAT, data }) {
            tracing::warn!(directory = %dir.display(), %error, "cannot save a pod");
        }
    }

    fn read<T: DeserializeOwned>(&self, uid: &str, name: &str) -> Option<T> {
        let bytes = fs::read(self.dir.join(uid).join(name)).ok()?;
        match serde_json::from_slice::<Record<T>>(&bytes) {
            Ok(record) if record.format == FORMAT => Some(record.data),
            Ok(record) => {
                tracing::warn!(%uid, format = record.format, "ignoring a saved pod of another version");
                None
            }
            Err(error) => {
                tracing::warn!(%uid, %error, "cannot read a saved pod");
                None
            }
        }
    }
}

/// Replaces a file atomically. Only root may read it: specs of pods may contain passwords.
fn replace<T: Serialize>(path: &Path, record: &T) -> io::Result<()> {
    file::replace(path, &serde_json::to_vec(record)?, 0o600, Durability::Unsynced)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod(uid: &str) -> Pod {
        let metadata = json!({"name": "a", "uid": uid, "managedFields": [{"manager": "kubectl"}]});
        serde_json::from_value(json!({"metadata": metadata, "status": {"phase": "Running"}})).unwrap()
    }

    #[test]
    fn only_admitted_pods_are_saved_until_they_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let saved = SavedPods::new(dir.path().to_owned());
        saved.put(&pod("u"));
        assert_eq!(saved.get("u"), None, "the pod has no directory");
        fs::create_dir(dir.path().join("u")).unwrap();
        saved.put(&pod("u"));
        let found = saved.get("u").unwrap();
        assert_eq!((found.status.clone(), found.metadata.managed_fields.clone()), (pod("u").status, None));
        saved.forget("u");
        saved.forget("u");
        assert_eq!(saved.get("u"), None);
    }

    #[test]
    fn unreadable_files_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let saved = SavedPods::new(dir.path().to_owned());
        fs::create_dir(dir.path().join("u")).unwrap();
        for text in ["", "{}", r#"{"format": 2, "data": {"metadata": {"uid": "u"}}}"#] {
            fs::write(dir.path().join("u").join(POD), text).unwrap();
            assert_eq!(saved.get("u"), None, "{text}");
        }
        let api = ServiceView {
            namespace: "default".into(),
            name: "kubernetes".into(),
            ip: "10.96.0.1".into(),
            ports: vec![("https".into(), "TCP".into(), 443)],
        };
        saved.put_services("u", std::slice::from_ref(&api));
        assert_eq!(saved.services("u"), Some(vec![api]));
    }
}
