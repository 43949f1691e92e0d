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

    /// Its public key, as text or binary.
    pub(crate) fn public(&self, is_text: bool) -> Result<Vec<u8>> {
        let mut export = self.gpg();
        export.args(is_text.then_some("--armor")).args(["--export-options=export-minimal", "--export", "--"]);
        Ok(captured(export.arg(&self.name))?.stdout)
    }

    /// The text of a file, with a signature around it.
    pub(crate) fn clear_signed(&self, file: &Path) -> Result<Vec<u8>> {
        let mut sign = self.gpg();
        sign.args(["--local-user", &self.name, "--digest-algo=SHA512", "--clear-sign", "--output=-"]);
        Ok(captured(sign.arg(file))?.stdout)
    }

    fn gpg(&self) -> Command {
        let mut gpg = command("gpg");
        gpg.envs(self.home.iter().map(|home| ("GNUPGHOME", home)));
        gpg
    }
}

/// Writes the digests of `files`, which are in `folder`, and with a key their signature. Returns the new files.
pub(crate) fn write(folder: &Path, files: &[PathBuf], key: Option<&SigningKey>) -> Result<Vec<PathBuf>> {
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
pub(crate) mod tests {
    use super::*;

    /// A new key in a keyring of its own.
    pub(crate) struct Keyring {
        pub(crate) key: SigningKey,
        home: tempfile::TempDir,
    }

    impl Keyring {
        pub(crate) fn new() -> Self {
            let home = tempfile::tempdir().unwrap();
            let key = SigningKey { name: "a@a.test".to_owned(), home: Some(home.path().to_owned()) };
            let keyring = Keyring { key, home };
            let arguments =
                ["--batch", "--passphrase=", "--quick-generate-key", &keyring.key.name, "ed25519"];
            captured(keyring.key.gpg().args(arguments)).unwrap();
            keyring
        }
    }

    impl Drop for Keyring {
        fn drop(&mut self) {
            let _ =
                captured(command("gpgconf").env("GNUPGHOME", self.home.path()).args(["--kill", "gpg-agent"]));
        }
    }

    #[test]
    fn users_notice_changes_of_packages_and_of_their_digests() {
        let (folder, keyring) = (tempfile::tempdir().unwrap(), Keyring::new());
        let (dir, key) = (folder.path(), &keyring.key);
        let packages = [dir.join("skep.deb")];
        fs::write(&packages[0], "one").unwrap();
        let [sums, signature] = <[PathBuf; 2]>::try_from(write(dir, &packages, Some(key)).unwrap()).unwrap();

        let verified = || {
            let has_signature =
                captured(key.gpg().args(["--no-autostart", "--verify"]).args([&signature, &sums]));
            let has_digests = captured(command("sha256sum").current_dir(dir).arg("--check").arg(&sums));
            (has_signature.is_ok(), has_digests.is_ok())
        };
        assert_eq!(verified(), (true, true));
        fs::write(&packages[0], "two").unwrap();
        assert_eq!(verified(), (true, false));
        let earlier = fs::read(&signature).unwrap();
        write(dir, &packages, None).unwrap();
        assert!(!signature.exists());
        fs::write(&signature, earlier).unwrap();
        assert_eq!(verified(), (false, true));
    }
}
