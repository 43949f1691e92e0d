//! The check file: a known value that tells whether a cipher can read the directory.

use std::path::Path;

use skep_base::file::sync_directory;

use crate::{
    cipher::{CipherError, cipher_error},
    codec::Values,
    error::StoreError,
    files::{io_error, replace_file},
};

/// The file and its copy. With one alone, damage could not be told from a wrong key.
pub(super) const CHECK_NAMES: [&str; 2] = ["cipher", "cipher.copy"];
const CHECK: &[u8] = b"skep-store";

/// Writes the file that tells whether a cipher can read the directory.
pub(super) fn write_check(dir: &Path, values: &Values) -> Result<(), StoreError> {
    let (paths, mut content) = (CHECK_NAMES.map(|name| dir.join(name)), Vec::new());
    values.encode(b"", CHECK, &mut content).map_err(|e| cipher_error(&paths[0], &e))?;
    paths.iter().try_for_each(|path| replace_file(path, &content))
}

/// Whether the directory has the check file.
pub(super) fn has_check(dir: &Path) -> bool {
    CHECK_NAMES.iter().any(|name| dir.join(name).exists())
}

/// Removes the check file and syncs the directory.
pub(super) fn remove_check(dir: &Path) -> Result<(), StoreError> {
    CHECK_NAMES.map(|name| dir.join(name)).iter().try_for_each(|path| {
        match std::fs::remove_file(path).and_then(|()| sync_directory(dir)) {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => Err(io_error("remove", path, &e)),
            _ => Ok(()),
        }
    })
}

/// Fails if the cipher cannot read the directory. Otherwise writes a damaged file again.
pub(super) fn verify_check(dir: &Path, values: &Values) -> Result<(), StoreError> {
    let [original, copy] = CHECK_NAMES.map(|name| dir.join(name));
    let (content, damaged) = match (verify(&original, values), verify(&copy, values)) {
        (Ok(_), Ok(_)) => return Ok(()),
        (Err(error), Err(_)) => return Err(error),
        (Ok(content), Err(_)) => (content, copy),
        (Err(_), Ok(content)) => (content, original),
    };
    // On a full disk, the next start tries again.
    let _ = replace_file(&damaged, &content);
    Ok(())
}

/// The content of a file, if the cipher can read it.
fn verify(path: &Path, values: &Values) -> Result<Vec<u8>, StoreError> {
    let content = std::fs::read(path).map_err(|e| io_error("read", path, &e))?;
    match values.decode_or_reason(b"", &content) {
        Ok(value) if value == CHECK => Ok(content),
        Ok(_) => Err(cipher_error(path, &CipherError("it has other content than the store wrote".into()))),
        Err(error) => Err(cipher_error(path, &error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TempDir;
    use skep_testing::damage::Damage;

    #[test]
    fn each_check_file_is_written_again_from_the_other() {
        let (dir, values) = (TempDir::new("check"), Values::tagged(None));
        let files = CHECK_NAMES.map(|name| dir.path().join(name));
        for damage in Damage::ALL {
            write_check(dir.path(), &values).unwrap();
            for file in &files {
                damage.apply(file).unwrap();
                verify_check(dir.path(), &values).unwrap();
                verify(file, &values).unwrap();
            }
            files.iter().for_each(|file| damage.apply(file).unwrap());
            assert!(verify_check(dir.path(), &values).is_err(), "{damage:?}");
        }
    }
}
