//! The release's folder as a flat repository of apt: `deb DOWNLOADS vVERSION/`.
//!
//! apt takes the paths of packages from `DOWNLOADS`, so a copy of the two index files in another folder there, such as `latest/`, is
//! a repository of the same packages.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::architecture::Architecture;
use crate::package::SigningKey;
use crate::publish::VERSION;
use crate::run::{captured, command, text};

/// The list of packages, and the signed file with its digest.
pub(super) const FILES: [&str; 2] = ["Packages", "InRelease"];

/// Lists the Debian packages of a folder, and signs the list. `time` is in seconds since 1970; apt ignores a list that is older than the
/// one it has.
pub(in crate::release) fn write(folder: &Path, time: u64, key: &SigningKey) -> Result<()> {
    let mut packages = crate::repository::files(folder)?;
    packages.retain(|file| file.extension().is_some_and(|extension| extension == "deb"));
    packages.sort();
    ensure!(!packages.is_empty(), "{} has no package: run `cargo xtask release packages`", folder.display());
    let mut list = String::new();
    for file in packages {
        let control = text(command("dpkg-deb").arg("--field").arg(&file))?;
        let (name, (digest, size)) = (file.file_name().unwrap_or_default().display(), measure(&file)?);
        let control = control.trim_end();
        list += &format!("{control}\nFilename: v{VERSION}/{name}\nSize: {size}\nSHA256: {digest}\n\n");
    }
    let [index, signed] = FILES.map(|name| folder.join(name));
    fs::write(&index, list)?;
    let (digest, size) = measure(&index)?;
    let date = text(command("date").args(["--utc", "--rfc-email", &format!("--date=@{time}")]))?;
    // apt warns unless the folder has one of the two names, and it refuses a repository whose codename changes.
    let names = format!("Origin: Skep\nLabel: Skep\nSuite: v{VERSION}\nCodename: latest");
    let release = format!("{names}\nDate: {}\nSHA256:\n {digest} {size} Packages\n", date.trim());
    fs::write(&signed, release)?;
    Ok(fs::write(&signed, key.clear_signed(&signed)?)?)
}

/// The SHA-256 and the size of a file.
fn measure(file: &Path) -> Result<(String, u64)> {
    let line = text(command("sha256sum").arg(file))?;
    Ok((line.split(' ').next().unwrap_or_default().to_owned(), file.metadata()?.len()))
}

/// Downloads the package for an architecture with apt, from `folder` as the release's and from a copy of its index in `latest/`. apt
/// trusts only the armored `key`, and has all its files in `scratch`.
pub(super) fn download(folder: &Path, key: &Path, architecture: Architecture, scratch: &Path) -> Result<()> {
    for suite in [&format!("v{VERSION}"), "latest"] {
        let _ = fs::remove_dir_all(scratch);
        for dir in ["downloads/latest", "etc/apt/apt.conf.d", "etc/apt/preferences.d", "var/lib/apt/lists"] {
            fs::create_dir_all(scratch.join(dir))?;
        }
        symlink(folder, scratch.join(format!("downloads/v{VERSION}")))?;
        for name in FILES {
            fs::copy(folder.join(name), scratch.join("downloads/latest").join(name))?;
        }
        let (root, key, debian) = (scratch.display(), key.display(), architecture.debian);
        let source = format!("deb [signed-by={key}] copy:{root}/downloads {suite}/\n");
        fs::write(scratch.join("etc/apt/sources.list"), source)?;
        let settings = format!(
            "Dir \"{root}\"; Dir::State::status \"/dev/null\"; Dir::Cache::pkgcache \"\"; Dir::Cache::srcpkgcache \"\";\n\
             APT::Architecture \"{debian}\"; APT::Sandbox::User \"root\"; APT::Update::Error-Mode \"any\";\n"
        );
        fs::write(scratch.join("apt.conf"), settings)?;
        for arguments in [&["update"][..], &["download", &format!("skep={VERSION}")]] {
            let mut apt = command("apt-get");
            apt.current_dir(scratch).env("APT_CONFIG", scratch.join("apt.conf")).env("LC_ALL", "C");
            let output = captured(apt.args(arguments)).with_context(|| format!("apt refuses {suite}/"))?;
            ensure!(output.stderr.is_empty(), "apt warns: {}", String::from_utf8_lossy(&output.stderr));
        }
        let name = format!("skep_{VERSION}_{debian}.deb");
        ensure!(measure(&scratch.join(&name))? == measure(&folder.join(&name))?, "apt gets another {name}");
    }
    Ok(fs::remove_dir_all(scratch)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::package::signature::tests::Keyring;
    use crate::prereq;
    use crate::run::which;

    #[test]
    fn apt_takes_only_the_packages_that_the_publisher_has_signed() {
        if skep_testing::skip::unless(which("apt-get").is_some(), "apt") {
            return;
        }
        prereq::ensure(&[&[prereq::GPG, prereq::GPGV]]).unwrap();
        let (dir, publisher) = (tempfile::tempdir().unwrap(), Keyring::new());
        let [folder, tree, key, scratch] =
            ["files", "tree", "key.asc", "apt"].map(|name| dir.path().join(name));
        fs::create_dir(&folder).unwrap();
        fs::create_dir_all(tree.join("DEBIAN")).unwrap();
        crate::file::set_modes(&tree).unwrap();
        for architecture in ["amd64", "arm64"] {
            let control = format!(
                "Package: skep\nVersion: {VERSION}\nArchitecture: {architecture}\nMaintainer: a\nDescription: a\n b\n"
            );
            fs::write(tree.join("DEBIAN/control"), control).unwrap();
            captured(command("dpkg-deb").args(["-Znone", "--build"]).args([&tree, &folder])).unwrap();
        }
        fs::write(&key, publisher.key.public(true).unwrap()).unwrap();
        let sign = |key: &SigningKey| write(&folder, 1_700_000_000, key).unwrap();
        let refused = |words: &str| {
            let error = format!("{:#}", download(&folder, &key, Architecture::AMD64, &scratch).unwrap_err());
            assert!(error.contains(words), "{error}");
        };
        sign(&publisher.key);
        download(&folder, &key, Architecture::ARM64, &scratch).unwrap();

        let package = folder.join(format!("skep_{VERSION}_amd64.deb"));
        let mut changed = fs::read(&package).unwrap();
        *changed.last_mut().unwrap() ^= 1;
        fs::write(&package, changed).unwrap();
        refused("Hash Sum mismatch");

        // The list fits the changed package, with the signature of another key, and with that of the former list.
        let released = fs::read(folder.join("InRelease")).unwrap();
        sign(&Keyring::new().key);
        refused("is not signed");
        fs::write(folder.join("InRelease"), released).unwrap();
        refused("Hash Sum mismatch");
    }
}
