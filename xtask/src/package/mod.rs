//! `cargo xtask package`: `.deb`, `.rpm`, tarball and container image. Builds are reproducible: all files have the time of the
//! last commit, and programs contain no paths of this machine.

mod contents;
mod deb;
mod man;
mod sbom;
mod signature;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use flate2::Compression;
use serde_json::json;

use crate::builder::{self, Profile};
use crate::layout::Layout;
use crate::oci::{self, Files, Image};
use crate::run::{captured, cargo, command, text};
use crate::ui::Step;
pub use signature::SigningKey;

/// From `authors` in the workspace's Cargo.toml.
const MAINTAINER: &str = env!("CARGO_PKG_AUTHORS");
/// From `homepage` there; if that is not set, packages have no homepage.
const HOMEPAGE: &str = env!("CARGO_PKG_HOMEPAGE");
const SUMMARY: &str = "Kubernetes-compatible cluster with an eBPF dataplane";
const DESCRIPTION: &str = "Control plane and node agent. `skep init` creates a cluster on this machine, `skep join` adds the machine to a cluster.";
/// The newest format of the store's data that this version reads.
const STORE_FORMAT: &str = "3";

/// Properties that all formats share.
struct Package {
    version: String,
    /// Seconds since 1970: the time of every file.
    time: u64,
    compression: Compression,
}

impl Package {
    fn new(layout: &Layout, profile: Profile, version: Option<&str>) -> Self {
        let set = std::env::var("SOURCE_DATE_EPOCH").ok();
        let commit =
            || text(command("git").current_dir(&layout.root).args(["log", "-1", "--format=%ct"])).ok();
        let time = set.or_else(commit).and_then(|time| time.trim().parse().ok()).unwrap_or_default();
        // Tests unpack the package under emulation, where decompression is slow.
        let compression =
            if profile == Profile::Release { Compression::default() } else { Compression::none() };
        Package { version: version.unwrap_or(env!("CARGO_PKG_VERSION")).to_owned(), time, compression }
    }

    fn debian_architecture(&self) -> &'static str {
        match std::env::consts::ARCH {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        }
    }
}

/// The directory for packages.
#[must_use]
pub fn folder(layout: &Layout) -> PathBuf {
    layout.target.join("package")
}

/// Builds the programs and the Debian package. `version` replaces that of the project.
///
/// # Errors
/// When a build fails, and I/O errors.
pub fn deb(layout: &Layout, profile: Profile, version: Option<&str>) -> Result<PathBuf> {
    builder::build(layout, profile)?;
    let package = Package::new(layout, profile, version);
    let files = staged(&package, layout, profile)?;
    write_deb(&package, layout, &files)
}

/// Puts all files into the folder `tree`; returns them as a compressed tarball.
fn staged(package: &Package, layout: &Layout, profile: Profile) -> Result<Vec<u8>> {
    let tree = folder(layout).join("tree");
    contents::stage(layout, profile, &tree)?;
    deb::gzipped(package.compression, |archive| oci::append_tree(archive, &tree, &tree, package.time))
}

fn write_deb(package: &Package, layout: &Layout, files: &[u8]) -> Result<PathBuf> {
    let name = format!("skep_{}_{}.deb", package.version, package.debian_architecture());
    let file = folder(layout).join(name);
    deb::write(package, layout, &folder(layout).join("tree"), files, &file)?;
    Ok(file)
}

/// Writes the container image with the programs of the last build, and returns its archive.
///
/// # Errors
/// When they were not built with this profile, and I/O errors.
pub fn image(layout: &Layout, profile: Profile) -> Result<PathBuf> {
    let step = Step::begin("writing the container image");
    let package = Package::new(layout, profile, None);
    contents::stage(layout, profile, &folder(layout).join("tree"))?;
    let image = write_image(&package, layout)?;
    step.done("");
    Ok(image)
}

/// Builds all formats, and signs them with `key`. Returns their files, with the SBOM, the digests and the signature.
///
/// # Errors
/// When a build fails, and I/O errors.
pub fn all(layout: &Layout, profile: Profile, key: Option<&SigningKey>) -> Result<Vec<PathBuf>> {
    builder::build(layout, profile)?;
    let step = Step::begin("writing all formats");
    let package = Package::new(layout, profile, None);
    let (folder, arch) = (folder(layout), std::env::consts::ARCH);
    let name = |end: &str| folder.join(format!("skep-{}{end}", package.version));

    let files = staged(&package, layout, profile)?;
    let deb = write_deb(&package, layout, &files)?;
    let tarball = name(&format!("-linux-{}.tar.gz", package.debian_architecture()));
    fs::write(&tarball, files).with_context(|| format!("{}", tarball.display()))?;
    let rpm = name(&format!("-1.{arch}.rpm"));
    write_rpm(&package, layout, &folder.join("tree"), &rpm)?;
    let image = write_image(&package, layout)?;
    let sbom = name(".cdx.json");
    fs::copy(folder.join("tree").join(contents::SBOM), &sbom)
        .with_context(|| format!("{}", sbom.display()))?;
    step.done("");
    let mut files = vec![deb, rpm, tarball, image, sbom];
    files.extend(signature::write(&folder, &files, key)?);
    Ok(files)
}

/// Adds the libraries to the staged files, and writes them as an image.
fn write_image(package: &Package, layout: &Layout) -> Result<PathBuf> {
    let tree = folder(layout).join("tree");
    contents::add_libraries(&tree)?;
    // The chart, for which this image is, has no gateway.
    fs::remove_file(tree.join("usr/lib/skep/images/skep-gateway.tar"))?;
    let image = folder(layout).join(format!("skep-{}-image.tar", package.version));
    let reference = format!("localhost/skep:{}", package.version);
    let content = Image {
        reference: &reference,
        files: Files::Tree(&tree),
        entrypoint: &["/usr/bin/skep"],
        cmd: &["--help"],
        user: "",
        path: "/usr/sbin:/usr/bin:/sbin:/bin",
    };
    let to = fs::File::create(&image).with_context(|| format!("{}", image.display()))?;
    oci::write_archive(&content, to)?;
    Ok(image)
}

/// Writes the RPM, with the program `skep-rpm`.
fn write_rpm(package: &Package, layout: &Layout, tree: &Path, to: &Path) -> Result<()> {
    let script =
        |name: &str| fs::read_to_string(layout.root.join("node-agent/install/packaging/rpm").join(name));
    let libc = format!("libc.so.6(GLIBC_{})(64bit)", contents::libc_version(tree)?);
    let description = json!({
        "root": tree,
        "to": to,
        "name": "skep",
        "version": package.version,
        "license": env!("CARGO_PKG_LICENSE"),
        "arch": std::env::consts::ARCH,
        "summary": SUMMARY,
        "description": DESCRIPTION,
        "packager": MAINTAINER,
        "url": HOMEPAGE,
        "time": package.time,
        "compression": package.compression.level(),
        // Docker's containerd.io contains runc, and cri-o contains or needs such a program.
        "requires": ["(containerd or containerd.io or cri-o)", "(runc or crun or containerd.io or cri-o)", "iproute", libc],
        "settings": contents::SETTINGS,
        "before_install": script("../deb/preinst")?.replace("@STORE_FORMAT@", STORE_FORMAT),
        "after_install": script("post")?,
        "before_removal": script("preun")?,
    });
    let file = folder(layout).join("rpm.json");
    fs::write(&file, serde_json::to_vec_pretty(&description)?)?;
    captured(build_rpm_writer().current_dir(&layout.root).arg("--target-dir").arg(&layout.target))?;
    captured(command(layout.target.join(Profile::Dev.dir()).join("skep-rpm")).arg(file)).map(drop)
}

/// The command that builds `skep-rpm`.
fn build_rpm_writer() -> Command {
    let mut build = cargo();
    // Together with `xtask`, so that its libraries have the same features and are not compiled again.
    build.args(["build", "--locked", "--package", "xtask", "--package", "skep-rpm", "--bin", "skep-rpm"]);
    // SHA-3 digests of all files, which take most of the time without optimization.
    build.args(["--config", "profile.dev.package.keccak.opt-level=3"]);
    build
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preinst_knows_the_format_of_the_store() {
        let files = Layout::find().root.join("control-plane/store/src/datadir/mod.rs");
        let source = fs::read_to_string(files).unwrap();
        let versions = source.lines().filter_map(|line| {
            let (_, value) = line.strip_prefix("const ")?.split_once("VERSION: u32 = ")?;
            value.strip_suffix(';')?.parse::<u32>().ok()
        });
        assert_eq!(versions.max().unwrap().to_string(), STORE_FORMAT);
    }
}
