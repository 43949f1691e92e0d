//! `SHA256SUMS` of all packages, and its OpenPGP signature. Users check them with `sha256sum` and `gpg`. The signature is a file of its
//! own, so that packages stay reproducible.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::prereq;
use crate::run::{captured, command};

/// A secret key in a keyring of GnuPG.
pub struct SigningKey {
    name: String,
    /// The keyring's directory; by default the user's.
    home: Option<PathBuf>,
}

impl SigningKey {
    /// The user's key with this fingerprint or user ID.
    ///
    /// # Errors
    /// When there is none.
    pub fn named(name: String) -> Result<Self> {
        prereq::ensure(&[&[prereq::GPG]])?;
        let key = SigningKey { name, home: None };
        captured(key.gpg().args(["--list-secret-keys", "--", &key.name]))
            .context("cannot use the key of --sign: choose one of `gpg --list-secret-keys`")?;
        Ok(key)
    }

    fn gpg(&self) -> Command {
        let mut gpg = command("gpg");
        gpg.envs(self.home.iter().map(|home| ("GNUPGHOME", home)));
        gpg
    }
}

/// Writes the digests of `files`, which are in `folder`, and with a key their signature. Returns the new files.
pub(super) fn write(folder: &Path, files: &[PathBuf], key: Option<&SigningKey>) -> Result<Vec<PathBuf>> {
    let (sums, signature) = (folder.join("SHA256SUMS"), folder.join("SHA256SUMS.asc"));
    // It is of earlier packages.
    let _ = fs::remove_file(&signature);
    let names = files.iter().filter_map(|file| file.file_name());
    fs::write(&sums, captured(command("sha256sum").current_dir(folder).args(names))?.stdout)?;
    let Some(key) = key else { return Ok(vec![sums]) };
    let mut sign = key.gpg();
    sign.args(["--local-user", &key.name, "--armor", "--detach-sign", "--output"]).args([&signature, &sums]);
    captured(&mut sign)?;
    Ok(vec![sums, signature])
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::DirBuilderExt;

    use super::*;

    #[test]
    fn users_notice_changes_of_packages_and_of_their_digests() {
        let dir = std::env::temp_dir().join(format!("skep-signature-{}", std::process::id()));
        let home = dir.join("keys");
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&home).unwrap();
        let key = SigningKey { name: "a@a.test".to_owned(), home: Some(home.clone()) };
        let packages = [dir.join("skep.deb")];
        fs::write(&packages[0], "one").unwrap();
        let signed = captured(key.gpg().args([
            "--batch",
            "--passphrase=",
            "--quick-generate-key",
            &key.name,
            "ed25519",
        ]))
        .and_then(|_| write(&dir, &packages, Some(&key)));
        captured(command("gpgconf").env("GNUPGHOME", &home).args(["--kill", "gpg-agent"])).unwrap();
        let [sums, signature] = <[PathBuf; 2]>::try_from(signed.unwrap()).unwrap();

        let verified = || {
            let has_signature =
                captured(key.gpg().args(["--no-autostart", "--verify"]).args([&signature, &sums]));
            let has_digests = captured(command("sha256sum").current_dir(&dir).arg("--check").arg(&sums));
            (has_signature.is_ok(), has_digests.is_ok())
        };
        assert_eq!(verified(), (true, true));
        fs::write(&packages[0], "two").unwrap();
        assert_eq!(verified(), (true, false));
        let earlier = fs::read(&signature).unwrap();
        write(&dir, &packages, None).unwrap();
        assert!(!signature.exists());
        fs::write(&signature, earlier).unwrap();
        assert_eq!(verified(), (false, true));
        fs::remove_dir_all(dir).unwrap();
    }
}
