//! What is missing in the data directory of a server that has run before. Without these checks, it would begin another cluster at the
//! address of the former one, and nodes that connect there would end their pods.

use anyhow::ensure;
use skep_store::{Store, StoreError};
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

/// Fails if one of several servers lacks a key that they share. An only server gets a new one, with a warning.
pub(crate) fn check_keys(data_dir: &Path) -> anyhow::Result<()> {
    let pki = data_dir.join("pki");
    // After a rotation, the other files are copies.
    if !Store::has_data(&data_dir.join("store")) || pki.join("rotation.json").exists() {
        return Ok(());
    }
    let has_others = has_had_others(data_dir);
    // An only server may never have had these.
    let of_several = ["peer-ca.key", "front-proxy-ca.key"].into_iter().filter(|_| has_others);
    for file in ["ca.key", "sa.key"].into_iter().chain(of_several).map(|name| pki.join(name)) {
        let name = file.display();
        ensure!(
            file.exists() || !has_others,
            "{name} is missing, and all servers need the same one: copy it and the file of its public key from another server"
        );
        if !file.exists() {
            tracing::warn!(
                "{name} is missing; with a new key, what the former one has signed is no longer accepted"
            );
        }
    }
    Ok(())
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
        write("pki/ca.crt", "");
        assert!(
            check_store(dir.path()).is_ok() && check_keys(dir.path()).is_ok(),
            "the first start was interrupted"
        );
        write(INITIAL_SIZE, "0\n");
        assert!(check_store(dir.path()).unwrap_err().to_string().contains("mount its disk"));
        write("store/checkpoint/current", "");
        assert!(check_store(dir.path()).is_ok() && check_keys(dir.path()).is_ok());
        write("store/format", "skep-store 3\n");
        for key in ["ca.key", "sa.key", "peer-ca.key", "front-proxy-ca.key"] {
            assert!(check_keys(dir.path()).unwrap_err().to_string().contains(&format!("/{key} is missing")));
            write(&format!("pki/{key}"), "");
        }
        check_keys(dir.path()).unwrap();
    }
}
