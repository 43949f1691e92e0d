//! Downloads kernels of Debian's suites, and the emulator, into the folder of tools. Nothing is installed.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use super::derived::Derived;
use super::table::{Kernel, LIBCRC32C, MODULES, PACKAGE, PARTS};
use crate::apt::{self, Suite};
use crate::architecture::Architecture;
use crate::layout::Layout;
use crate::run::{captured, command, text, which};
use crate::ui::Step;

/// A downloaded kernel.
pub struct KernelFiles {
    /// Its release, as printed by `uname -r`.
    pub release: String,
    /// The compressed kernel.
    pub image: PathBuf,
    /// Modules, in the order in which they must be loaded.
    pub modules: Vec<PathBuf>,
    _folder: Derived,
}

/// The kernel of a suite; downloads it if it is missing or `refresh` is set.
///
/// # Errors
/// When it cannot be downloaded, or has an unexpected version.
pub fn kernel(layout: &Layout, kernel: &Kernel, refresh: bool) -> Result<KernelFiles> {
    let name = format!("kernel-{}", kernel.suite);
    let inputs = [&[PACKAGE], PARTS, MODULES].concat();
    if refresh {
        Derived::ensure(layout, &name, &inputs, |_| Ok(()))?.discard()?;
    }
    let fetched = files(Derived::ensure(layout, &name, &inputs, |dir| fetch(kernel.suite, dir))?)?;
    match kernel.series {
        Some(series) if !fetched.release.starts_with(&format!("{series}.")) => {
            bail!("Debian's {} suite has Linux {} and not {series}", kernel.suite, fetched.release)
        }
        _ => Ok(fetched),
    }
}

fn module_file(number: usize, module: &str) -> String {
    format!("{number}-{}.ko", module.rsplit('/').next().unwrap_or(module))
}

fn files(folder: Derived) -> Result<KernelFiles> {
    let dir = folder.dir();
    let release = fs::read_to_string(dir.join("release"))
        .with_context(|| format!("{} is incomplete: remove it", dir.display()))?;
    let modules = MODULES.iter().enumerate().map(|(number, module)| dir.join(module_file(number, module)));
    // The file of a built-in module is empty.
    let modules = modules.filter(|file| file.metadata().is_ok_and(|found| found.len() > 0)).collect();
    Ok(KernelFiles { release, image: dir.join("vmlinuz"), modules, _folder: folder })
}

fn fetch(suite: &str, dir: &Path) -> Result<()> {
    let step = Step::begin(format!("downloading the kernel of Debian's {suite} suite"));
    let work = dir.join("packages");
    let (lists, tree) = (work.join("apt"), work.join("tree"));
    let packages = Suite::open(&lists, suite)?;
    for package in packages.closure(PACKAGE, PARTS)? {
        packages.unpack(&package, &tree)?;
    }
    let of = ["lib/modules", "usr/lib/modules"].map(|at| tree.join(at));
    let mut releases =
        of.iter().filter_map(|at| fs::read_dir(at).ok()).flatten().flatten().map(|one| one.path());
    let modules = releases.next().context("no modules in the packages")?;
    let release = modules.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let images = [tree.join("boot").join(format!("vmlinuz-{release}")), modules.join("vmlinuz")];
    let image = images.iter().find(|file| file.is_file()).context("no kernel in the packages")?;
    fs::copy(image, dir.join("vmlinuz"))?;
    for (number, module) in MODULES.iter().enumerate() {
        let plain = modules.join("kernel").join(format!("{module}.ko"));
        let packed = plain.with_extension("ko.xz");
        let bytes = if plain.is_file() {
            fs::read(&plain)?
        } else if *module == LIBCRC32C && !packed.is_file() {
            Vec::new()
        } else {
            captured(command("xz").arg("-dc").arg(&packed))
                .with_context(|| format!("the module {module}"))?
                .stdout
        };
        fs::write(dir.join(module_file(number, module)), bytes)?;
    }
    fs::write(dir.join("release"), &release)?;
    fs::remove_dir_all(&work)?;
    step.done(&release);
    Ok(())
}

/// The emulator: the machine's, or one unpacked into `root`.
pub struct Emulator {
    program: PathBuf,
    root: Option<Derived>,
}

impl Emulator {
    /// Finds qemu for an architecture, or downloads the distribution's package.
    ///
    /// # Errors
    /// When there is none and the download fails.
    pub fn ensure(layout: &Layout, architecture: Architecture) -> Result<Self> {
        let name = format!("qemu-system-{}", architecture.name);
        let (package, folder) = match architecture {
            Architecture::ARM64 => ("qemu-system-arm", "qemu-arm"),
            _ => ("qemu-system-x86", "qemu"),
        };
        if let Some(program) = which(&name) {
            return Ok(Self { program, root: None });
        }
        let release = fs::read_to_string("/etc/os-release").unwrap_or_default();
        let unpacked = || {
            let root = Derived::ensure(layout, folder, &[package, &release], |dir| download(package, dir))?;
            anyhow::Ok(Self { program: root.dir().join("usr/bin").join(&name), root: Some(root) })
        };
        let emulator = unpacked()?;
        if emulator.version().is_ok() {
            return Ok(emulator);
        }
        // It was downloaded when this machine had other libraries.
        emulator.root.map(Derived::discard).transpose()?;
        let emulator = unpacked()?;
        emulator.version().with_context(|| format!("the downloaded qemu does not run: install {package}"))?;
        Ok(emulator)
    }

    /// What qemu prints about its version.
    ///
    /// # Errors
    /// When it does not run.
    pub fn version(&self) -> Result<String> {
        text(self.command().arg("--version"))
    }

    /// The command of qemu, without arguments that define a machine.
    pub fn command(&self) -> Command {
        let mut qemu = command(&self.program);
        if let Some(root) = self.root.as_ref().map(Derived::dir) {
            let libraries = ["usr/lib/x86_64-linux-gnu", "lib/x86_64-linux-gnu"].map(|at| root.join(at));
            if let Ok(path) = std::env::join_paths(&libraries) {
                qemu.env("LD_LIBRARY_PATH", path);
            }
            qemu.env("QEMU_MODULE_DIR", root.join("usr/lib/x86_64-linux-gnu/qemu"));
            for at in ["usr/share/qemu", "usr/share/seabios"] {
                qemu.arg("-L").arg(root.join(at));
            }
        }
        qemu
    }
}

/// Unpacks a package of this machine's distribution into `root`, with the libraries that the machine lacks.
fn download(package: &str, root: &Path) -> Result<()> {
    let step = Step::begin(format!("downloading {package}"));
    let cache = root.join("packages");
    fs::create_dir_all(cache.join("archives/partial"))?;
    let option = format!("Dir::Cache={}", cache.display());
    let get = || {
        let mut get = command("apt-get");
        get.args(["-qq", "-o", &option, "-o", "Debug::NoLocking=1"]);
        captured(get.args(["install", "--download-only", "--yes", "--no-install-recommends", package]))
    };
    if get().is_err() {
        captured(command("apt-get").args(["update", "-qq"]))?;
        get()?;
    }
    apt::unpack_all(&cache.join("archives"), root)?;
    fs::remove_dir_all(&cache)?;
    step.done("");
    Ok(())
}
