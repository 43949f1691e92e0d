//! What is missing in the data directory of a server that has run before. Without these checks, it would begin another cluster at the
//! address of the former one, and nodes that connect there would end their pods.

use anyhow::bail;
use skep_apiserver::encryption;
use skep_pki::{Pki, PkiError};
use skep_store::{DataFormat, RestoreDir, Store, StoreError};
use std::path::Path;

/// The file in the data directory with the size of the objects when this server first had a quota, in bytes.
pub(crate) const INITIAL_SIZE: &str = "initial-size";
/// The store's first format for several servers. An only server has an earlier one.
const FIRST_SHARED_FORMAT: u32 = 3;

/// Whether the cluster of a server has, or had, several. Then an older copy of its data would lack what it has confirmed to the others.
pub(crate) fn has_had_others(data_dir: &Path) -> bool {
    let text = std::fs::read_to_string(data_dir.join("store/format")).unwrap_or_default();
    let format = text.trim_end().strip_prefix("skep-store ").and_then(|number| number.parse::<u32>().ok());
    format.is_some_and(|format| format >= FIRST_SHARED_FORMAT)
}

/// Fails if the store is gone, although the server still has the CA of its cluster. Call it before keys are created.
pub(crate) fn check_store(data_dir: &Path) -> Result<(), StoreError> {
    let (path, mark) = (data_dir.join("store"), data_dir.join(INITIAL_SIZE));
    if Store::has_data(&path) || !mark.exists() || !data_dir.join("pki/ca.crt").exists() {
        return Ok(());
    }
    let what = format!(
        "its data is gone (mount its disk; or, for an empty cluster with the same keys, remove {})",
        mark.display()
    );
    Err(StoreError::Corrupt { path, offset: 0, what })
}

/// The stems of the keys that a server with data lacks, and on which nodes, tokens or other servers depend.
pub(crate) fn lost_keys(data_dir: &Path) -> Result<Vec<&'static str>, PkiError> {
    let (store, mut lost) = (data_dir.join("store"), Vec::new());
    // The store reports an unfinished restore.
    if !Store::has_data(&store) || RestoreDir::is_interrupted(&store) {
        return Ok(lost);
    }
    // An only server may never have had these.
    let of_several = ["peer-ca", "front-proxy-ca"].into_iter().filter(|_| has_had_others(data_dir));
    for stem in ["ca", "sa"].into_iter().chain(of_several) {
        if !Pki::has_key(&data_dir.join("pki"), stem)? {
            lost.push(stem);
        }
    }
    Ok(lost)
}

/// Fails if a server with data lacks a key. `restore` says how to restore a snapshot.
pub(crate) fn check_keys(data_dir: &Path, restore: impl FnOnce() -> String) -> anyhow::Result<()> {
    let Some(stem) = lost_keys(data_dir)?.first().copied() else { return Ok(()) };
    let (file, restore) = (data_dir.join(format!("pki/{stem}.key")), restore());
    let (file, dir) = (file.display(), data_dir.display());
    if has_had_others(data_dir) {
        bail!(
            "{file} is missing, and all servers need the same one: copy it and the file of its public key from another server. If there \
             is none, {restore}"
        );
    }
    let format = DataFormat::of(&data_dir.join("store"));
    if !format.is_ok_and(|format| encryption::check_key_file(data_dir, format).is_ok()) {
        bail!("{file} is missing, and the data cannot be read either: put {dir}/pki back, or {restore}");
    }
    bail!(
        "{file} is missing, and nodes, kubeconfigs and tokens depend on the cluster's keys: put it back, or {restore}. To keep the data \
         and give up all that the lost key has signed, run `skep-server new-keys --data-dir {dir}`"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn a_later_format_does_not_count_as_that_of_an_only_server() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!has_had_others(dir.path()));
        fs::create_dir(dir.path().join("store")).unwrap();
        for (format, expected) in [(1, false), (2, false), (3, true), (4, true), (10, true)] {
            fs::write(dir.path().join("store/format"), format!("skep-store {format}\n")).unwrap();
            assert_eq!(has_had_others(dir.path()), expected, "{format}");
        }
    }

    #[test]
    fn a_server_that_had_data_or_keys_is_told_from_a_new_one() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        let check_keys = |dir: &Path| check_keys(dir, || "restore it".to_owned());
        write("pki/ca.crt", "");
        assert!(
            check_store(dir.path()).is_ok() && check_keys(dir.path()).is_ok(),
            "the first start was interrupted"
        );
        write(INITIAL_SIZE, "0\n");
        assert!(check_store(dir.path()).unwrap_err().to_string().contains("mount its disk"));
        write("store/checkpoint/current", "");
        check_store(dir.path()).unwrap();
        // Format 2 is encrypted, and the file with its keys is missing, too.
        for (format, has_new_keys) in [(1, true), (2, false), (3, false)] {
            write("store/format", &format!("skep-store {format}\n"));
            let refusal = check_keys(dir.path()).unwrap_err().to_string();
            assert!(
                refusal.contains("restore it") && refusal.contains("new-keys") == has_new_keys,
                "{refusal}"
            );
        }
        for key in ["ca.key", "sa.key", "peer-ca.key", "front-proxy-ca.key"] {
            assert!(check_keys(dir.path()).unwrap_err().to_string().contains(&format!("/{key} is missing")));
            write(&format!("pki/{key}"), "");
        }
        check_keys(dir.path()).unwrap();
    }

    #[test]
    fn a_rotation_stands_only_for_the_keys_that_it_has_replaced() {
        let (dir, now) = (tempfile::tempdir().unwrap(), jiff::Timestamp::now());
        let keys = dir.path().join("pki");
        let pki = Pki::open_or_create(&keys, now).unwrap();
        pki.service_account_key().unwrap();
        let rotated = pki.next_step(skep_pki::Subject::TokenKey, now).unwrap();
        fs::remove_dir_all(&keys).unwrap();
        for (name, text) in
            [("pki/rotation.json", rotated.text()), ("store/checkpoint/current", String::new())]
        {
            fs::create_dir_all(dir.path().join(name).parent().unwrap()).unwrap();
            fs::write(dir.path().join(name), text).unwrap();
        }
        assert_eq!(lost_keys(dir.path()).unwrap(), ["ca"]);
    }
}
