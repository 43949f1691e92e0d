//! `cargo xtask package`: `.deb`, `.rpm`, tarball and container images. All files have the time of the last commit, and programs
//! contain no paths of this machine. So builds are reproducible, except for the node image, which has the newest programs of Debian.

mod contents;
mod deb;
mod man;
mod node_image;
mod sbom;
pub(crate) mod signature;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use flate2::Compression;
use serde_json::json;

use crate::architecture::Architecture;
use crate::builder::{Profile, Programs};
use crate::cross;
use crate::layout::Layout;
use crate::oci::{self, Files, Image};
use crate::publish::VERSION;
use crate::run::{captured, cargo, command, text, which};
use crate::ui::Step;
pub(crate) use contents::PROGRAMS;
pub(crate) use deb::gzipped;
pub use signature::SigningKey;

/// From `authors` in the workspace's Cargo.toml.
const MAINTAINER: &str = env!("CARGO_PKG_AUTHORS");
/// From `homepage` there; if that is not set, packages have no homepage.
const HOMEPAGE: &str = env!("CARGO_PKG_HOMEPAGE");
const SUMMARY: &str = "Kubernetes-compatible cluster with an eBPF dataplane";
const DESCRIPTION: &str = "Control plane and node agent. `skep init` creates a cluster on this machine, `skep join` adds the machine to a cluster.";
/// The newest format of the store's data that this version reads.
const STORE_FORMAT: &str = "3";
/// The variable with the folder of a release's files. Tests of optimized programs then take these files instead of making their own.
pub(crate) const FINISHED: &str = "SKEP_RELEASE_FILES";

/// Properties that all formats of one architecture share.
struct Package {
    architecture: Architecture,
    /// The folder with its files.
    tree: PathBuf,
    /// Seconds since 1970: the time of every file.
    time: u64,
    compression: Compression,
}

impl Package {
    /// Puts all files into its folder.
    fn stage(layout: &Layout, programs: &Programs) -> Result<Self> {
        Self::stage_in(
            layout,
            programs,
            folder(layout).join(format!("tree-{}", programs.architecture.debian)),
        )
    }

    fn stage_in(layout: &Layout, programs: &Programs, tree: PathBuf) -> Result<Self> {
        // Tests unpack the package under emulation, where decompression is slow.
        let compression =
            if programs.profile == Profile::Release { Compression::default() } else { Compression::none() };
        contents::stage(layout, programs, &tree)?;
        Ok(Package { architecture: programs.architecture, tree, time: time(layout), compression })
    }

    /// The files as a compressed tarball.
    fn tarball(&self) -> Result<Vec<u8>> {
        deb::gzipped(self.compression, |archive| oci::append_tree(archive, &self.tree, &self.tree, self.time))
    }
}

/// The time of all files, in seconds since 1970.
pub(crate) fn time(layout: &Layout) -> u64 {
    let set = std::env::var("SOURCE_DATE_EPOCH").ok();
    let commit = || text(command("git").current_dir(&layout.root).args(["log", "-1", "--format=%ct"])).ok();
    set.or_else(commit).and_then(|time| time.trim().parse().ok()).unwrap_or_default()
}

/// A script of the folder `node-agent/cli/install/packaging/`, with the format of the store and the shared parts filled in.
pub(crate) fn script(root: &Path, name: &str) -> Result<String> {
    let file = root.join("node-agent/cli/install/packaging").join(name);
    let text = fs::read_to_string(&file).with_context(|| format!("{}", file.display()))?;
    let own_files = include_str!("../../../node-agent/cli/install/packaging/own-files");
    let after = include_str!("../../../node-agent/cli/install/packaging/rpm/post");
    let text = text.replace("@AFTER@", after.trim_start_matches("# shellcheck shell=sh\n").trim_end());
    Ok(text.replace("@STORE_FORMAT@", STORE_FORMAT).replace("@OWN_FILES@", own_files.trim_end()))
}

/// The directory for packages.
#[must_use]
pub fn folder(layout: &Layout) -> PathBuf {
    layout.target.join("package")
}

/// The release's file whose name ends with `end`, if a release runs the tests: see [`FINISHED`].
fn finished(profile: Profile, end: &str) -> Option<Result<PathBuf>> {
    let folder = PathBuf::from(std::env::var_os(FINISHED).filter(|_| profile == Profile::Release)?);
    Some(crate::repository::files(&folder).and_then(|files| {
        let file = files.into_iter().find(|file| file.to_string_lossy().ends_with(end));
        file.with_context(|| {
            format!("{} has no file *{end}: run `cargo xtask release packages`", folder.display())
        })
    }))
}

/// Writes the Debian package of these programs.
///
/// # Errors
/// I/O errors.
pub fn deb(layout: &Layout, programs: &Programs) -> Result<PathBuf> {
    if let Some(file) = finished(programs.profile, &format!("_{}.deb", programs.architecture.debian)) {
        return file;
    }
    let package = Package::stage(layout, programs)?;
    write_deb(&package, layout, &package.tarball()?)
}

fn write_deb(package: &Package, layout: &Layout, files: &[u8]) -> Result<PathBuf> {
    let file = folder(layout).join(format!("skep_{VERSION}_{}.deb", package.architecture.debian));
    deb::write(package, layout, files, &file)?;
    Ok(file)
}

/// Writes the container image with the programs of the last build, and returns its archive.
///
/// # Errors
/// When they were not built with this profile, and I/O errors.
pub fn image(layout: &Layout, profile: Profile) -> Result<PathBuf> {
    if let Some(file) = finished(profile, "-image.tar") {
        return file;
    }
    let step = Step::begin("writing the container image");
    let image = write_image(&[Package::stage(layout, &Programs::of_host(layout, profile))?], layout)?;
    step.done("");
    Ok(image)
}

/// Writes the node image with the programs of the last build, and returns its archive.
///
/// # Errors
/// As [`image`], and when Debian's packages cannot be downloaded.
pub fn node_image(layout: &Layout, profile: Profile) -> Result<PathBuf> {
    if let Some(file) = finished(profile, &format!("-node-{}.tar", Architecture::HOST.debian)) {
        return file;
    }
    let step = Step::begin("writing the node image");
    // Other tests stage the package at the same time.
    let tree = layout.target.join("containers/tree");
    let archive =
        node_image::archive(layout, &Package::stage_in(layout, &Programs::of_host(layout, profile), tree)?)?;
    step.done("");
    Ok(archive)
}

/// Builds all formats for this machine and for `target`, and signs them with `key`. Returns their files, with the SBOMs, the digests and
/// the signature.
///
/// # Errors
/// When a build fails, and I/O errors.
pub fn all(
    layout: &Layout,
    profile: Profile,
    target: Architecture,
    key: Option<&SigningKey>,
) -> Result<Vec<PathBuf>> {
    let built = cross::build_all(layout, profile, target)?;
    let step = Step::begin("writing all formats");
    let name = |end: &str| folder(layout).join(format!("skep-{VERSION}{end}"));
    let (mut packages, mut files) = (Vec::new(), Vec::new());
    for programs in &built {
        let package = Package::stage(layout, programs)?;
        let Architecture { name: arch, debian, .. } = package.architecture;
        let (tarball, content) = (name(&format!("-linux-{debian}.tar.gz")), package.tarball()?);
        let deb = write_deb(&package, layout, &content)?;
        fs::write(&tarball, content).with_context(|| format!("{}", tarball.display()))?;
        let rpm = name(&format!("-1.{arch}.rpm"));
        write_rpm(&package, layout, &rpm)?;
        let sbom = if packages.is_empty() { name(".cdx.json") } else { name(&format!("-{debian}.cdx.json")) };
        fs::copy(package.tree.join(contents::SBOM), &sbom).with_context(|| format!("{}", sbom.display()))?;
        files.extend([deb, rpm, tarball, sbom]);
        match which("apt-get") {
            Some(_) => files.push(node_image::archive(layout, &package)?),
            None => {
                eprintln!("warning: the node image is left out, because it needs apt-get: build it on Debian")
            }
        }
        packages.push(package);
    }
    files.push(write_image(&packages, layout)?);
    step.done("");
    files.extend(signature::write(&folder(layout), &files, key)?);
    Ok(files)
}

/// Adds the libraries to the staged files, and writes them as one image for all architectures.
fn write_image(packages: &[Package], layout: &Layout) -> Result<PathBuf> {
    let reference = format!("localhost/skep:{VERSION}");
    let mut variants = Vec::new();
    for Package { tree, .. } in packages {
        contents::add_libraries(tree)?;
        // The chart, for which this image is, has no gateway.
        fs::remove_file(tree.join("usr/lib/skep/images/skep-gateway.tar"))?;
        variants.push(Image {
            reference: &reference,
            files: Files::Tree(tree),
            entrypoint: &["/usr/bin/skep"],
            cmd: &["--help"],
            user: "",
            path: "/usr/sbin:/usr/bin:/sbin:/bin",
        });
    }
    let image = folder(layout).join(format!("skep-{VERSION}-image.tar"));
    let to = fs::File::create(&image).with_context(|| format!("{}", image.display()))?;
    oci::write_variants(&variants, to)?;
    Ok(image)
}

/// Writes the RPM, with the program `skep-rpm`.
fn write_rpm(package: &Package, layout: &Layout, to: &Path) -> Result<()> {
    let libc = format!("libc.so.6(GLIBC_{})(64bit)", contents::libc_version(&package.tree)?);
    let description = json!({
        "root": package.tree,
        "to": to,
        "name": "skep",
        "version": VERSION,
        "license": env!("CARGO_PKG_LICENSE"),
        "arch": package.architecture.name,
        "summary": SUMMARY,
        "description": DESCRIPTION,
        "packager": MAINTAINER,
        "url": HOMEPAGE,
        "time": package.time,
        "compression": package.compression.level(),
        // Docker's containerd.io contains runc, and cri-o contains or needs such a program.
        "requires": ["(containerd or containerd.io or cri-o)", "(crun or runc or containerd.io or cri-o)", "iproute", libc],
        "settings": contents::SETTINGS,
        "before_install": script(&layout.root, "deb/preinst")?,
        "after_install": script(&layout.root, "rpm/post")?,
        "before_removal": script(&layout.root, "rpm/preun")?,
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
