//! Files that were deleted while processes have them open. They use disk space, but are in no directory.

use crate::cgroup::Cgroups;
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The bytes of such files by the uid of their pod. `pods` has the uid and the cgroup of each.
pub(super) fn by_pod(cgroups: &Cgroups, pods: &[(String, String)]) -> HashMap<String, u64> {
    let mut files: BTreeMap<(u64, u64), (&String, u64)> = BTreeMap::new();
    for (uid, cgroup) in pods {
        for pid in cgroups.processes(cgroup) {
            let process = Path::new("/proc").join(pid.to_string());
            files.extend(of_process(&process).map(|(file, bytes)| (file, (uid, bytes))));
        }
    }
    let mut sums: HashMap<String, u64> = HashMap::new();
    files.into_values().for_each(|(uid, bytes)| *sums.entry(uid.clone()).or_default() += bytes);
    sums
}

/// Device, inode and bytes of each.
fn of_process(process: &Path) -> impl Iterator<Item = ((u64, u64), u64)> + use<> {
    fs::read_dir(process.join("fd")).into_iter().flatten().flatten().filter_map(|entry| {
        let link = entry.path();
        // Other files may be on a server that does not answer.
        fs::read_link(&link)
            .ok()
            .filter(|target| target.as_os_str().as_encoded_bytes().ends_with(b" (deleted)"))?;
        statfs(&link).ok().filter(|found| found.filesystem_type() != TMPFS_MAGIC)?;
        let file = fs::metadata(&link).ok().filter(|file| file.nlink() == 0)?;
        Some(((file.dev(), file.ino()), file.blocks().saturating_mul(512)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn an_open_file_counts_once_it_is_deleted() {
        let mut file = tempfile::NamedTempFile::new_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        file.write_all(&[1; 100_000]).unwrap();
        let inode = file.as_file().metadata().unwrap().ino();
        let counted =
            || of_process(Path::new("/proc/self")).find(|(id, _)| id.1 == inode).map(|(_, bytes)| bytes);
        assert_eq!(counted(), None);
        let _open = file.into_file();
        assert!(counted().is_some_and(|bytes| bytes >= 100_000));

        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("a/container")).unwrap();
        fs::write(root.path().join("a/container/cgroup.procs"), std::process::id().to_string()).unwrap();
        let cgroups = Cgroups::parse(&format!("none {} cgroup2 rw", root.path().display()));
        let sums = by_pod(&cgroups, &["a", "b"].map(|uid| (uid.to_owned(), format!("/{uid}"))));
        assert!(sums["a"] >= 100_000 && !sums.contains_key("b"), "{sums:?}");
    }
}
