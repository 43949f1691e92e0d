//! Records of the user namespaces of pods: one file per pod, in the pod's directory. A pod keeps its users when the agent restarts.

use parking_lot::Mutex;
use skep_pods_host::record::write;
use skep_pods_lifecycle::pod::sandbox::Node;
use skep_pods_lifecycle::pod::user_namespace::{FORMAT, Mapping, blocks, choose};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const FILE: &str = "users.json";

/// The user namespaces of all pods; clones share them.
#[derive(Debug, Clone)]
pub struct UserNamespaces {
    /// Parent of the pods' directories.
    pods: PathBuf,
    max_pods: u32,
    /// Held while users are chosen for a pod.
    choice: Arc<Mutex<()>>,
}

fn read(path: &Path) -> Result<Option<Mapping>, String> {
    let fail = |why: String| {
        format!("cannot read the users of a pod in {}: {why}; delete the pod with that uid", path.display())
    };
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(fail(error.to_string())),
    };
    let mapping: Mapping = serde_json::from_slice(&bytes).map_err(|error| fail(error.to_string()))?;
    if mapping.format != FORMAT {
        return Err(fail(format!("unsupported format {}", mapping.format)));
    }
    Ok(Some(mapping))
}

/// The content of a file with subordinate IDs, if it exists.
fn subordinate(path: &str) -> Result<String, String> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        content => content.map_err(|error| format!("cannot read {path}: {error}")),
    }
}

impl UserNamespaces {
    /// For the pods of a node.
    pub fn new(node: &Node) -> Self {
        Self { pods: node.data_dir.join("pods"), max_pods: node.max_pods, choice: Arc::default() }
    }

    /// The users that a pod got before.
    pub fn get(&self, uid: &str) -> Result<Option<Mapping>, String> {
        read(&self.pods.join(uid).join(FILE))
    }

    /// The users of a pod, which no other pod has, for a new sandbox; chosen at the first call.
    pub fn get_or_choose(&self, uid: &str) -> Result<Mapping, String> {
        let _choice = self.choice.lock();
        match self.get(uid) {
            Ok(Some(mapping)) => return Ok(mapping),
            Ok(None) => {}
            // Nothing of the pod runs, so it can have other users.
            Err(why) => self.release(uid).map_err(|_| why)?,
        }
        let mut used = Vec::new();
        for entry in fs::read_dir(&self.pods).into_iter().flatten().flatten() {
            used.extend(read(&entry.path().join(FILE))?);
        }
        let blocks = blocks(&subordinate("/etc/subuid")?, &subordinate("/etc/subgid")?, self.max_pods)?;
        let mapping = choose(blocks, &used, uid)?;
        let written = write(&self.pods.join(uid).join(FILE), &mapping);
        written.map_err(|error| format!("cannot record the users of the pod: {error}"))?;
        Ok(mapping)
    }

    /// Gives the users of a terminated pod to others.
    pub fn release(&self, uid: &str) -> io::Result<()> {
        match fs::remove_file(self.pods.join(uid).join(FILE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_stay_with_their_pod_until_it_ends() {
        let dir = tempfile::tempdir().unwrap();
        let open = || UserNamespaces::new(&Node { data_dir: dir.path().into(), ..Node::default() });
        let all = open();
        assert_eq!(all.get("a"), Ok(None));
        let (a, b) = (all.get_or_choose("a").unwrap(), all.get_or_choose("b").unwrap());
        assert_ne!(a.first, b.first);
        let restarted = open();
        assert_eq!((restarted.get("a"), restarted.get_or_choose("b")), (Ok(Some(a)), Ok(b)));
        restarted.release("a").unwrap();
        restarted.release("a").unwrap();
        assert_eq!(restarted.get("a"), Ok(None));
        assert_eq!(restarted.get_or_choose("a"), Ok(a), "the users are free again");
        // With an unreadable record, two pods could get the same users.
        fs::write(dir.path().join("pods/b").join(FILE), r#"{"format":9,"first":65536}"#).unwrap();
        assert!(restarted.get_or_choose("d").unwrap_err().contains("unsupported format 9"));
    }

    #[test]
    fn a_new_sandbox_replaces_a_damaged_record() {
        let dir = tempfile::tempdir().unwrap();
        let all = UserNamespaces::new(&Node { data_dir: dir.path().into(), ..Node::default() });
        let users = all.get_or_choose("a").unwrap();
        for damage in skep_testing::damage::Damage::ALL {
            damage.apply(&dir.path().join("pods/a").join(FILE)).unwrap();
            assert_eq!((all.get_or_choose("a"), all.get("a")), (Ok(users), Ok(Some(users))), "{damage:?}");
        }
    }
}
