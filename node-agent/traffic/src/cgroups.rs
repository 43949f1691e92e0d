//! Finds the cgroups of pods, whether this agent or a kubelet has made them.

use skep_pods_lifecycle::pod::cgroups::{Driver, uid};
use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::os::unix::fs::DirEntryExt;
use std::path::{Path, PathBuf};

/// Levels below the cgroup of all pods: guaranteed pods are on the first, and those of the other classes below their class.
const LEVELS: usize = 2;

/// The cgroups of the pods with these UIDs, below the one of all pods. Each has the value of its UID, and its inode number, which changes
/// when it is made anew.
pub(crate) fn of_pods<T: Copy>(all: &Path, uids: &HashMap<Box<str>, T>) -> BTreeMap<PathBuf, (T, u64)> {
    let mut found = BTreeMap::new();
    let mut level = vec![all.to_owned()];
    for _ in 0..LEVELS {
        let mut classes = Vec::new();
        let entries = level.iter().filter_map(|dir| fs::read_dir(dir).ok()).flatten().flatten();
        for entry in entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())) {
            let name = entry.file_name();
            let name = name.to_string_lossy();
            let driver = if name.ends_with(".slice") { Driver::Systemd } else { Driver::Cgroupfs };
            match uid(driver, &name) {
                Some(uid) => {
                    found.extend(uids.get(uid.as_str()).map(|value| (entry.path(), (*value, entry.ino()))))
                }
                None => classes.push(entry.path()),
            }
        }
        level = classes;
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_are_found_in_all_classes_with_both_cgroup_drivers() {
        let root = tempfile::tempdir().unwrap();
        let make = |path: &str| fs::create_dir_all(root.path().join(path)).unwrap();
        make("kubepods/pod1-a/container");
        make("kubepods/burstable/pod2-b");
        make("kubepods/besteffort/pod3-c");
        make("kubepods.slice/kubepods-pod1_a.slice/cri-containerd-9.scope");
        make("kubepods.slice/kubepods-burstable.slice/kubepods-burstable-pod2_b.slice");
        let uids = HashMap::from(["1-a", "2-b", "4-d"].map(|uid| (uid.into(), ())));
        let names = |all: &str| -> Vec<String> {
            let all = root.path().join(all);
            let found = of_pods(&all, &uids).into_keys();
            found.map(|path| path.strip_prefix(&all).unwrap().display().to_string()).collect()
        };
        assert_eq!(names("kubepods"), ["burstable/pod2-b", "pod1-a"]);
        assert_eq!(
            names("kubepods.slice"),
            ["kubepods-burstable.slice/kubepods-burstable-pod2_b.slice", "kubepods-pod1_a.slice"]
        );
        assert!(names("missing").is_empty());
    }

    #[test]
    fn cgroup_that_is_made_anew_differs() {
        let root = tempfile::tempdir().unwrap();
        let (pod, uids) = (root.path().join("pod1"), HashMap::from([("1".into(), ())]));
        fs::create_dir(&pod).unwrap();
        let before = of_pods(root.path(), &uids);
        fs::rename(&pod, root.path().join("old")).unwrap();
        fs::create_dir(&pod).unwrap();
        assert_ne!(of_pods(root.path(), &uids), before);
    }
}
