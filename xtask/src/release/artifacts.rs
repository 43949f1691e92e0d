//! The steps that make the files of a release, and that try the ways to install it.

use std::{env, fs};

use anyhow::{Context, Result, ensure};
use flate2::Compression;

use super::{Release, installer};
use crate::architecture::Architecture;
use crate::at_end::AtEnd;
use crate::builder::Profile;
use crate::publish::VERSION;
use crate::run::{captured, cargo, command, passthrough, text, which};
use crate::{gate, helm, oci, package};

/// The crates that users give to `cargo install`, each with its program.
const CRATES: [(&str, &str); 7] = [
    ("skep", "skep"),
    ("skep-server", "skep-server"),
    ("skep-agent", "skep-agent"),
    ("skep-dns", "skep-dns"),
    ("skep-cni", "skep-cni"),
    ("skep-shim", "containerd-shim-skep"),
    ("skep-kubectl", "kubectl-skep"),
];

/// Unlike the group of the gate, it fails without a database.
pub(super) fn advisories(release: &Release<'_>) -> Result<()> {
    gate::no_vulnerabilities(release.layout)
}

pub(super) fn manual(release: &Release<'_>) -> Result<()> {
    let (book, time) = (crate::manual::build(release.layout)?, package::time(release.layout));
    let archive = package::gzipped(Compression::default(), |to| oci::append_tree(to, &book, &book, time))?;
    Ok(fs::write(release.files().join(format!("skep-{VERSION}-manual.tar.gz")), archive)?)
}

pub(super) fn chart(release: &Release<'_>) -> Result<()> {
    const IN_CHECKOUT: &str = "repository: localhost/skep\n";
    let staged = release.dir.join("chart");
    let _ = fs::remove_dir_all(&staged);
    captured(command("cp").arg("-r").arg(release.layout.root.join("charts/skep")).arg(&staged))?;
    let values = fs::read_to_string(staged.join("values.yaml"))?;
    ensure!(values.contains(IN_CHECKOUT), "the chart's values.yaml lacks {IN_CHECKOUT:?}");
    let published = format!("repository: {}\n", release.addresses.images);
    fs::write(staged.join("values.yaml"), values.replace(IN_CHECKOUT, &published))?;
    let mut helm = command(helm::program(release.layout)?);
    helm.args(["package", "--version", VERSION, "--app-version", VERSION, "--destination"]);
    captured(helm.arg(release.files()).arg(staged)).map(drop)
}

pub(super) fn packages(release: &Release<'_>) -> Result<()> {
    ensure!(
        Architecture::HOST == Architecture::AMD64 && which("apt-get").is_some(),
        "a release needs both architectures and the node images: build it on Debian on x86-64"
    );
    for file in package::all(release.layout, Profile::Release, Architecture::ARM64, None)? {
        let to = release.files().join(file.file_name().unwrap_or_default());
        fs::copy(&file, &to).with_context(|| format!("{}", to.display()))?;
    }
    Ok(())
}

pub(super) fn sign(release: &Release<'_>) -> Result<()> {
    let key = release.key.as_ref().context("add --sign KEY")?;
    installer::apt::write(&release.files(), package::time(release.layout), key)?;
    installer::sign(&release.layout.root, &release.files(), &release.addresses.folder(), key)
}

pub(super) fn try_install_script(release: &Release<'_>) -> Result<()> {
    installer::try_packages(&release.files(), &release.dir.join("overlay"))
}

pub(super) fn install_one_crate(release: &Release<'_>) -> Result<()> {
    cargo_install(release, &CRATES[..1])
}

pub(super) fn install_all_crates(release: &Release<'_>) -> Result<()> {
    cargo_install(release, &CRATES)
}

/// Builds in a temporary directory, where cargo finds neither the files nor the configuration of the checkout. It does not optimize,
/// because cargo builds the libraries again for each crate, and the step `packages` covers the release profile.
fn cargo_install(release: &Release<'_>, crates: &[(&str, &str)]) -> Result<()> {
    let dir = env::temp_dir().join(format!("skep-cargo-install-{}", std::process::id()));
    fs::create_dir(&dir).with_context(|| format!("{}", dir.display()))?;
    let (root, removed) = (&release.layout.root, dir.clone());
    let _removal = AtEnd::new(move || drop(fs::remove_dir_all(removed)))?;
    let head = text(command("git").current_dir(root).args(["rev-parse", "HEAD"]))?;
    let mut install = cargo();
    install.current_dir(&dir).args([
        "install",
        "--locked",
        "--debug",
        "--root",
        ".",
        "--target-dir",
        "target",
    ]);
    install.args(["--git", &format!("file://{}", root.display()), "--rev", head.trim()]);
    passthrough(install.args(crates.iter().map(|(name, _)| name)))?;
    for (_, program) in crates {
        let file = dir.join("bin").join(program);
        ensure!(file.is_file(), "{program} was not installed");
        if package::PROGRAMS.contains(program) {
            let version = text(command(file).arg("--version"))?;
            ensure!(version.contains(VERSION), "the installed {program} reports {version:?}");
        }
    }
    Ok(())
}
