//! Builds the programs for ARM64 on x86-64, in `target/cross`.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};

use crate::apt::Suite;
use crate::architecture::Architecture;
use crate::builder::{self, BINARIES, Profile, Programs, STATIC};
use crate::layout::Layout;
use crate::prereq;
use crate::run::{captured, cargo, command, passthrough, rustc, text, which};
use crate::ui::Step;

const ARCHITECTURE: Architecture = Architecture::ARM64;
/// Debian's package of a recent compiler, its program, and the package of its standard library.
const DEBIAN: (&str, &str, &str) = ("rustc-web", "/usr/bin/rustc", "libstd-rust-web-dev");

/// A Rust compiler with the standard library for ARM64.
struct Compiler {
    rustc: OsString,
    /// Where that library is, if it is not installed with the compiler.
    sysroot: Option<PathBuf>,
}

/// Builds everything that a package contains: for this machine, and then for `target` if that is another architecture.
///
/// # Errors
/// When a prerequisite is missing or cargo fails.
pub fn build_all(layout: &Layout, profile: Profile, target: Architecture) -> Result<Vec<Programs>> {
    // First, because the builds take long.
    let compiler = (target != Architecture::HOST).then(|| Compiler::ensure(layout, target)).transpose()?;
    builder::build(layout, profile)?;
    let other = compiler.map(|compiler| compiler.build(layout, profile)).transpose()?;
    Ok([Programs::of_host(layout, profile)].into_iter().chain(other).collect())
}

impl Compiler {
    /// The usual compiler if it has the library or rustup can add it, and Debian's otherwise.
    fn ensure(layout: &Layout, target: Architecture) -> Result<Self> {
        ensure!(
            target == ARCHITECTURE,
            "packages for {0} can only be built on {0}: omit --target here",
            target.name
        );
        prereq::ensure(&[prereq::CROSS])?;
        let triple = ARCHITECTURE.triple();
        let library = text(command(rustc()).args(["--print", "target-libdir", "--target", &triple]))?;
        let is_installed = || Path::new(library.trim()).is_dir();
        if !is_installed() && which("rustup").is_some() && !layout.tools().join("rust-arm64").is_dir() {
            eprintln!("Missing on this machine:\n  - Rust's standard library for {triple}");
            match captured(command("rustup").args(["target", "add", &triple])) {
                Ok(_) => eprintln!("ok  rustup target add {triple}"),
                Err(error) => eprintln!("{error:#}\nContinuing with Debian's compiler."),
            }
        }
        if is_installed() {
            return Ok(Self { rustc: rustc(), sysroot: None });
        }
        Self::of_debian(layout).with_context(|| {
            format!("there is no standard library of Rust for ARM64: run `rustup target add {triple}`")
        })
    }

    /// The library is unpacked, because its installation would add an architecture to the machine's packages.
    fn of_debian(layout: &Layout) -> Result<Self> {
        let (package, program, library) = DEBIAN;
        let installed = || {
            let mut query = command("dpkg-query");
            let found = text(query.args(["--show", "--showformat=${db:Status-Status} ${Version}", package]));
            found.ok().and_then(|found| Some(found.strip_prefix("installed ")?.to_owned()))
        };
        if installed().is_none() {
            prereq::install(&BTreeSet::from([package]))?;
        }
        let Some(version) = installed() else { bail!("the package {package} was not installed") };
        let libraries = layout.tools().join("rust-arm64");
        let root = libraries.join(&version);
        if !root.is_dir() {
            let step = Step::begin(format!("downloading {library} {version} for ARM64"));
            let work = libraries.with_extension("download");
            let _ = fs::remove_dir_all(&work);
            Suite::of_machine(&work.join("apt"), ARCHITECTURE)?
                .unpack(&format!("{library}={version}"), &work.join("tree"))
                .with_context(|| {
                    format!("it must have the compiler's version: upgrade the package {package}")
                })?;
            fs::create_dir_all(&libraries)?;
            // Last, so that an interrupted download is repeated.
            fs::rename(work.join("tree"), &root)?;
            fs::remove_dir_all(work)?;
            step.done("");
        }
        Ok(Self { rustc: program.into(), sysroot: Some(root.join("usr")) })
    }

    fn build(self, layout: &Layout, profile: Profile) -> Result<Programs> {
        let own = Layout { root: layout.root.clone(), target: layout.target.join("cross") };
        let triple = ARCHITECTURE.triple();
        // Each has a directory of its own, so that libraries are not compiled again for the flags of the other.
        let builds = [
            (BINARIES, profile, own.target.clone(), None),
            (STATIC, Profile::Release, own.target.join("static"), Some(builder::STATIC_FLAG)),
        ];
        for (packages, profile, dir, flag) in builds {
            let names: Vec<&str> = packages.iter().map(|(_, binary)| *binary).collect();
            eprintln!("... building {} for {triple} ({} profile)", names.join(", "), profile.name());
            let mut flags = vec![format!("-Clinker={}", ARCHITECTURE.tool("gcc"))];
            flags.extend(self.sysroot.iter().map(|sysroot| format!("--sysroot={}", sysroot.display())));
            flags.extend(flag.map(str::to_owned));
            if profile == Profile::Release {
                flags.extend(builder::release_flags(layout)?);
            }
            let mut build = cargo();
            build.current_dir(&layout.root).env("RUSTC", &self.rustc);
            crate::run::set_flags(&mut build, &flags);
            // Full link-time optimization uses only one CPU, and no published figure is of these programs.
            build.env("CARGO_PROFILE_RELEASE_LTO", "thin");
            build.args(["build", "--profile", profile.name(), "--locked", "--target", &triple]);
            passthrough(build.arg("--target-dir").arg(&dir).args(builder::selection(packages)))?;
            for name in names {
                builder::collect(&own, &dir.join(&triple).join(profile.dir()).join(name))?;
            }
        }
        Ok(Programs { architecture: ARCHITECTURE, profile, built: own.bin(), layout: own, rustc: self.rustc })
    }
}
