//! Builds the binaries, the static programs for images, and the eBPF object, and gathers them in one folder.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::architecture::Architecture;
use crate::ebpf::{self, EbpfOptions, embedded};
use crate::file;
use crate::layout::Layout;
use crate::prefixes::Prefixes;
use crate::prereq;
use crate::run::{cargo, passthrough, rustc, set_flags};

/// Packages and their binaries.
pub const BINARIES: &[(&str, &str)] = &[
    ("skep", "skep"),
    ("skep-server", "skep-server"),
    ("skep-agent", "skep-agent"),
    ("skep-dns", "skep-dns"),
    ("skep-gateway", "skep-gateway"),
    ("skep-kubectl", "kubectl-skep"),
];
/// Statically linked packages and their binaries: they run in images without a C library, and the CNI plugin also on machines that got
/// it from the agent's image. The shim starts sooner that way, and needs less memory for each pod.
pub const STATIC: &[(&str, &str)] = &[
    ("skep-images", "skep-pause"),
    ("skep-images", "skep-demo"),
    ("skep-cni", "skep-cni"),
    ("skep-shim", "containerd-shim-skep"),
];
/// The compiler's flag for those.
pub const STATIC_FLAG: &str = "-Ctarget-feature=+crt-static";

/// How cargo compiles the binaries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Profile {
    /// For development: compiles in a quarter of `Release`'s time.
    Dev,
    /// `Dev`, together with all tests of the workspace. Cargo unifies the features of libraries over all of one build, so it
    /// compiles them only once for programs and tests.
    Tests,
    /// For benchmarks while code is tuned: optimized, but incrementally and without link-time optimization.
    Tuning,
    /// For packages and published figures.
    Release,
}

impl Profile {
    /// The profile's name on cargo's command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Profile::Dev | Profile::Tests => "dev",
            Profile::Tuning => "tuning",
            Profile::Release => "release",
        }
    }

    /// The profile's folder in the target directory.
    #[must_use]
    pub fn dir(self) -> &'static str {
        match self {
            Profile::Dev | Profile::Tests => "debug",
            Profile::Tuning | Profile::Release => self.name(),
        }
    }
}

/// The result of a build for one architecture.
pub struct Programs {
    /// The architecture.
    pub architecture: Architecture,
    /// How they were compiled.
    pub profile: Profile,
    /// The folder of the binaries that are linked dynamically.
    pub built: PathBuf,
    /// Its folder of finished binaries has the static ones.
    pub layout: Layout,
    /// The compiler.
    pub rustc: OsString,
}

impl Programs {
    /// What [`build`] makes.
    #[must_use]
    pub fn of_host(layout: &Layout, profile: Profile) -> Self {
        let built = layout.target.join(profile.dir());
        Self { architecture: Architecture::HOST, profile, built, layout: layout.clone(), rustc: rustc() }
    }
}

/// Builds everything a cluster runs.
///
/// # Errors
/// When a prerequisite is missing or cargo fails.
pub fn build(layout: &Layout, profile: Profile) -> Result<()> {
    prereq::ensure(&[prereq::BUILD])?;
    build_binaries(layout, profile)?;
    build_static(layout)?;
    provide_ebpf(layout)
}

/// Builds the server, the agent, the DNS server, the gateway and the plugin of kubectl.
///
/// # Errors
/// When cargo fails.
pub fn build_binaries(layout: &Layout, profile: Profile) -> Result<()> {
    let names: Vec<&str> = BINARIES.iter().map(|(_, binary)| *binary).collect();
    eprintln!("... building {} ({} profile)", names.join(", "), profile.name());
    passthrough(&mut binaries(layout, profile)?)?;
    for (_, binary) in BINARIES {
        collect(layout, &layout.target.join(profile.dir()).join(binary))?;
    }
    Ok(())
}

/// The command that compiles them.
pub fn binaries(layout: &Layout, profile: Profile) -> Result<Command> {
    let mut build = cargo_build(layout, profile)?;
    build.args(match profile {
        Profile::Dev => dev_selection(),
        Profile::Tests => vec!["--workspace", "--bins", "--tests"],
        Profile::Tuning | Profile::Release => selection(BINARIES),
    });
    Ok(build)
}

/// The command that builds with a profile, without any package.
///
/// # Errors
/// When the flags of a release cannot be found.
pub fn cargo_build(layout: &Layout, profile: Profile) -> Result<Command> {
    let mut build = cargo();
    build.current_dir(&layout.root).args(["build", "--profile", profile.name(), "--locked"]);
    build.arg("--target-dir").arg(&layout.target);
    if profile == Profile::Release {
        set_flags(&mut build, &release_flags(layout)?);
    }
    Ok(build)
}

/// Builds the load generators of the benchmarks.
///
/// # Errors
/// When cargo fails.
pub fn build_benchmarks(layout: &Layout) -> Result<()> {
    build_benchmarks_as(layout, Profile::Tuning)
}

/// Builds the programs of the benchmarks with a profile. Their libraries get the same features as for Skep's programs, because cargo
/// would otherwise compile them again.
///
/// # Errors
/// When cargo fails.
pub fn build_benchmarks_as(layout: &Layout, profile: Profile) -> Result<()> {
    let mut build = cargo_build(layout, profile)?;
    build.args(BINARIES.iter().flat_map(|(package, _)| ["--package", *package]));
    passthrough(build.args(["--package", "skep-bench", "--bin", "skep-bench-*"]))
}

/// Cargo's arguments that select binaries.
pub fn selection(binaries: &[(&'static str, &'static str)]) -> Vec<&'static str> {
    binaries.iter().flat_map(|(package, binary)| ["--package", *package, "--bin", *binary]).collect()
}

/// Those for the dynamic binaries, with features of libraries that suit all commands, so that none of them compiles a library again.
#[must_use]
pub fn dev_selection() -> Vec<&'static str> {
    // The tests of `skep` look for the CNI plugin beside it.
    [selection(BINARIES), selection(&[("skep-cni", "skep-cni")]), vec!["--package", "xtask-base"]].concat()
}

/// Flags that keep this machine's paths out of programs.
pub fn release_flags(layout: &Layout) -> Result<Vec<String>> {
    Ok(Prefixes::of_checkout(&layout.root, &layout.target)?.flags().collect())
}

/// Builds the programs of the pause and demo images, the CNI plugin and the shim, which are linked statically.
///
/// # Errors
/// When cargo fails.
pub fn build_static(layout: &Layout) -> Result<()> {
    eprintln!("... building the shim, the CNI plugin and the programs of the pause and demo images (static)");
    let mut build = static_cargo(layout, "build")?;
    passthrough(build.args(selection(STATIC)))?;
    for (_, binary) in STATIC {
        collect(layout, &static_dir(layout).join(binary))?;
    }
    Ok(())
}

/// The folder into which [`static_cargo`] builds.
pub fn static_dir(layout: &Layout) -> PathBuf {
    layout.target.join(Architecture::HOST.triple()).join("release")
}

/// Cargo with flags for static linking.
pub fn static_cargo(layout: &Layout, subcommand: &str) -> Result<Command> {
    let mut build = cargo();
    // With an explicit target the flags do not reach build scripts, which must stay dynamic.
    build.current_dir(&layout.root).args([
        subcommand,
        "--release",
        "--locked",
        "--target",
        &Architecture::HOST.triple(),
    ]);
    build.arg("--target-dir").arg(&layout.target);
    set_flags(&mut build, &[vec![STATIC_FLAG.to_owned()], release_flags(layout)?].concat());
    Ok(build)
}

/// Puts the eBPF object into the folder of finished binaries: the committed copy, or a new build if the sources have changed since.
/// So most developers need no BPF toolchain, which takes minutes to install.
///
/// # Errors
/// As [`build_ebpf`], and I/O errors.
pub fn provide_ebpf(layout: &Layout) -> Result<()> {
    fs::create_dir_all(layout.bin())?;
    match embedded::unpack(&layout.root, &layout.bin().join("skep-ebpf.o"))? {
        true => Ok(()),
        false => build_ebpf(layout),
    }
}

/// Builds the eBPF object.
///
/// # Errors
/// When a tool is missing or the build fails.
pub fn build_ebpf(layout: &Layout) -> Result<()> {
    let options = EbpfOptions { target: layout.target.clone(), log: false, install: true };
    ebpf::build_ebpf(&layout.root, &options).map(|_| ())
}

/// Copies a file into the folder of finished binaries.
pub fn collect(layout: &Layout, from: &Path) -> Result<()> {
    let bin = layout.bin();
    fs::create_dir_all(&bin)?;
    file::copy(from, &bin.join(from.file_name().context("the path of a binary has no file name")?))
}
