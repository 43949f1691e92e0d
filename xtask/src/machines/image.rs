//! A disk with a Debian installation, and the saved state of a machine that has booted from it. Booting takes a minute of processor time
//! under emulation: it is done once, and tests resume the saved machine.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};

use super::sharing;
use super::table::{Computer, ENABLED, FILES, HARDWARE, LINKS, MASKED, PACKAGES, Suite};
use crate::apt;
use crate::architecture::Architecture;
use crate::at_end;
use crate::cannot_run::CannotRun;
use crate::kernels::fetch::Emulator;
use crate::kernels::initramfs::Archive;
use crate::layout::Layout;
use crate::proc::{tail, until};
use crate::run::{captured, command, text};
use crate::ui::Step;

/// Longest time that a machine may take to boot.
pub const START: Duration = Duration::from_secs(600);
/// Size of the disk, a sparse file.
const DISK: u64 = 8 << 30;
/// Size of the disks that carry files into a machine and logs out of it. A saved machine keeps the size.
pub const FILES_DISK: u64 = 1 << 30;
/// With a journal, a machine's disk can be used again after a power failure.
const DISK_FEATURES: &str = "has_journal";
/// Kernel modules that the initial file system needs to mount the disk.
const MODULES: &[&str] = &["virtio_pci", "virtio_blk", "ext4"];
/// Options of apt that the host's mirror may need: a proxy, or, for a snapshot, no checks of its age.
const MIRROR_OPTIONS: &[&str] =
    &["Acquire::Check-Date", "Acquire::Check-Valid-Until", "Acquire::http::Proxy", "Acquire::https::Proxy"];
/// Tells the kernel of the interpreter `$0` for programs of another architecture, unless systemd or the making of another image has
/// done so, and runs its arguments.
const REGISTER: &str = r#"at=/proc/sys/fs/binfmt_misc
[ -e $at/register ] || mount -t binfmt_misc binfmt_misc $at
[ -e "$at/$0" ] || cat "/usr/lib/binfmt.d/$0.conf" >$at/register || [ -e "$at/$0" ]
exec "$@""#;

/// A machine that can be resumed.
pub struct Image {
    dir: PathBuf,
    emulator: Emulator,
    suite: &'static Suite,
}

impl Image {
    /// The image of a release. It is built if there is none, or if the existing one was built from other inputs.
    ///
    /// # Errors
    /// When packages cannot be fetched, or the machine does not boot.
    pub fn ensure(layout: &Layout, suite: &'static Suite) -> Result<Self> {
        let dir = layout.target.join("machines").join(suite.name);
        // Images share emulators and packages, and may be made at the same time.
        let _lock = sharing::lock(layout, suite.name)?;
        let shared = sharing::lock(layout, "images")?;
        let emulator = Emulator::ensure(layout, suite.computer.architecture).map_err(CannotRun::because)?;
        let image = Self { dir, emulator, suite };
        let inputs = inputs(&image.emulator, suite)?;
        if fs::read_to_string(image.dir.join("inputs")).is_ok_and(|old| old == inputs) {
            return Ok(image);
        }
        fs::create_dir_all(&image.dir)?;
        let _ = fs::remove_file(image.dir.join("inputs"));
        let packages = image.packages()?;
        drop(shared);
        let step = Step::begin(format!("making the disk of {}", suite.title));
        image.disk(&packages)?;
        step.done("");
        let step = Step::begin(format!("booting {} for the first time, to save its state", suite.title));
        image.save()?;
        step.done("");
        // Written last: it marks a complete image.
        fs::write(image.dir.join("inputs"), inputs)?;
        Ok(image)
    }

    /// Path of one of its files, relative to the directory of a run ([`run_dir`]), because the emulator's options do not accept
    /// every path.
    #[must_use]
    pub fn from_run(&self, file: &str) -> String {
        let name = self.dir.file_name().unwrap_or_default().to_string_lossy();
        format!("../../{name}/{file}")
    }

    /// The root file system with Debian's packages, as an archive.
    fn packages(&self) -> Result<PathBuf> {
        let suite = self.suite;
        let dir = self.dir.with_file_name(suite.system);
        fs::create_dir_all(&dir)?;
        let (archive, list) = (dir.join("packages.tar"), dir.join("packages"));
        let kernel = format!("linux-image-{}", suite.computer.kernel);
        let packages = BTreeSet::from_iter([PACKAGES, suite.more, &[&kernel]].concat());
        let packages = Vec::from_iter(packages).join(",");
        if archive.is_file() && fs::read_to_string(&list).is_ok_and(|old| old == packages) {
            return Ok(archive);
        }
        let step = Step::begin(format!("installing {} into a directory (a few minutes, once)", suite.title));
        let _ = fs::remove_file(&list);
        // It mounts `/proc`, `/sys` and `/dev` below the directory. In a mount namespace of its own, these mounts end with it even when
        // it is killed, so that deleting the directory does not descend into them.
        let mut bootstrap = self.unshare();
        bootstrap.args([
            "mmdebstrap",
            "--skip=check/qemu",
            "--architectures",
            suite.computer.architecture.debian,
        ]);
        // Debian's own initial file system takes long to build, and longer to boot under emulation.
        bootstrap.env("INITRD", "No").env("TMPDIR", &self.dir);
        bootstrap.args(["--variant=minbase", "--mode=root", &format!("--include={packages}")]);
        bootstrap.args(["--aptopt=Acquire::Languages \"none\"", "--aptopt=APT::Sandbox::User \"root\""]);
        // mmdebstrap does not read the host's configuration of apt.
        let configured = text(
            command("apt-config")
                .args(["dump", "--no-empty", "--format", "%F \"%v\";%n"])
                .args(MIRROR_OPTIONS),
        )?;
        bootstrap.args(configured.lines().map(|option| format!("--aptopt={option}")));
        for unused in ["doc", "man", "locale"] {
            bootstrap.arg(format!("--dpkgopt=path-exclude=/usr/share/{unused}/*"));
        }
        bootstrap.arg(suite.release).arg(&archive).arg(apt::source(suite.release)?);
        captured(&mut bootstrap)?;
        fs::write(list, packages)?;
        step.done("");
        Ok(archive)
    }

    /// Writes the disk, the kernel and the initial file system.
    fn disk(&self, packages: &Path) -> Result<()> {
        let tree = self.dir.join("tree");
        let _ = fs::remove_dir_all(&tree);
        fs::create_dir_all(&tree)?;
        captured(command("tar").arg("--numeric-owner").arg("-xpf").arg(packages).arg("-C").arg(&tree))?;
        self.kernel(&tree)?;
        for (path, mode, content) in FILES {
            let file = tree.join(path);
            fs::create_dir_all(file.parent().unwrap_or(&tree))?;
            fs::write(&file, content).with_context(|| format!("{}", file.display()))?;
            fs::set_permissions(&file, fs::Permissions::from_mode(*mode))?;
        }
        for (path, to) in LINKS {
            let _ = fs::remove_file(tree.join(path));
            symlink(to, tree.join(path))?;
        }
        captured(self.inside(&tree, "systemctl").arg("enable").args(ENABLED))?;
        captured(self.inside(&tree, "systemctl").arg("mask").args(MASKED))?;
        if !self.suite.disabled.is_empty() {
            captured(self.inside(&tree, "systemctl").arg("disable").args(self.suite.disabled))?;
        }
        write_disk(&tree, &self.dir.join("disk"), DISK, DISK_FEATURES)?;
        fs::remove_dir_all(&tree)?;
        Ok(())
    }

    fn kernel(&self, tree: &Path) -> Result<()> {
        let releases = fs::read_dir(tree.join("usr/lib/modules"))?.flatten();
        let release = releases
            .map(|release| release.file_name().to_string_lossy().into_owned())
            .find(|release| release.ends_with(self.suite.computer.kernel))
            .context("the packages contain no kernel")?;
        let images = [format!("boot/vmlinuz-{release}"), format!("usr/lib/modules/{release}/vmlinuz")];
        let image = images.iter().map(|image| tree.join(image)).find(|image| image.is_file());
        fs::copy(image.context("the packages contain no kernel")?, self.dir.join("vmlinuz"))?;

        let mut initial = Archive::default();
        for name in ["dev", "disk", "modules", "bin"] {
            initial.directory(name);
        }
        initial.file("init", include_bytes!("guest/init"));
        initial.file("bin/busybox", &fs::read(tree.join("bin/busybox")).context("busybox")?);
        let mut files = Vec::new();
        for module in MODULES {
            let mut modprobe = self.inside(tree, "modprobe");
            let listed = text(modprobe.args(["--set-version", &release, "--show-depends", module]))?;
            // A module that is built in has no file.
            files.extend(
                listed.lines().filter_map(|line| Some(line.strip_prefix("insmod ")?.trim().to_owned())),
            );
        }
        let mut loaded = Vec::new();
        for file in files {
            if !loaded.contains(&file) {
                let name = format!("modules/{:02}", loaded.len());
                initial.file(&name, &module(&tree.join(file.trim_start_matches('/')))?);
                loaded.push(file);
            }
        }
        fs::write(self.dir.join("initrd"), initial.finish())?;
        Ok(())
    }

    /// Runs its arguments in a mount namespace of their own, where the machine's programs can be started.
    fn unshare(&self) -> Command {
        let Computer { architecture, cpu, .. } = self.suite.computer;
        let mut unshare = command("unshare");
        unshare.arg("--mount");
        if architecture != Architecture::HOST {
            // The default processor signs pointers, which is slow.
            unshare.env("QEMU_CPU", cpu).args([
                "sh",
                "-ec",
                REGISTER,
                &format!("qemu-{}", architecture.name),
            ]);
        }
        unshare
    }

    /// A program of the machine, run on the host.
    fn inside(&self, tree: &Path, program: &str) -> Command {
        let mut chroot = self.unshare();
        chroot.arg("chroot").arg(tree).arg(program).env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
        chroot
    }

    /// Boots the machine, and saves its state when everything has started.
    fn save(&self) -> Result<()> {
        let name = self.dir.file_name().unwrap_or_default().to_string_lossy();
        let run = run_dir(self.dir.parent().unwrap_or(&self.dir), &format!("{name}-first-boot"))?;
        let empty = run.join("empty");
        fs::File::create(&empty)?.set_len(FILES_DISK)?;
        let mut qemu = self.hardware(&run);
        qemu.args(["-drive", &format!("file={},format=raw,if=virtio", self.from_run("disk"))]);
        // Placeholders for the two disks that carry files.
        for _ in 0..2 {
            qemu.args(["-drive", "file=empty,format=raw,if=virtio,file.locking=off"]);
        }
        qemu.args(["-chardev", "file,id=steps,path=steps", "-monitor", "stdio"]);
        let log = fs::File::create(run.join("emulator"))?;
        qemu.stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log);
        let (mut child, _end) = at_end::spawn(&mut qemu)?;
        let mut ended = None;
        let started = until(START, || {
            ended = child.try_wait().ok().flatten();
            let is_ready = || fs::read_to_string(run.join("steps")).is_ok_and(|text| text.contains("@ready"));
            ended.is_some() || is_ready()
        });
        if started && ended.is_none() {
            let mut monitor = child.stdin.take().context("the emulator has no monitor")?;
            let state = self.from_run("state");
            // The copy of a running machine's memory can be inconsistent, and its kernel then crashes after each resume.
            writeln!(monitor, "stop")?;
            write!(monitor, "migrate_set_parameter max-bandwidth 4G\nmigrate \"exec:cat >{state}\"\nquit\n")?;
            let is_over = until(START, || {
                ended = child.try_wait().ok().flatten();
                ended.is_some()
            });
            let saved = is_over && ended.is_some_and(|status| status.success());
            if saved && fs::metadata(self.dir.join("state")).is_ok_and(|state| state.len() > 0) {
                fs::remove_dir_all(run)?;
                return Ok(());
            }
        }
        let _ = child.kill();
        child.wait()?;
        let what = match ended {
            Some(status) => format!("the emulator exited ({status})"),
            None if started => "the machine's state could not be saved".to_owned(),
            None => format!("the machine did not boot within {} s", START.as_secs()),
        };
        let console = ["console", "emulator"].map(|log| tail(&run.join(log), 12)).join("\n");
        bail!("{what}; its console, which is in {}, ends with:\n{console}", run.display())
    }

    /// The emulator with the options that all machines share. It runs in `run`, the directory of a run, and needs the character device `steps`.
    #[must_use]
    pub fn hardware(&self, run: &Path) -> Command {
        let mut qemu = self.emulator.command();
        let computer = &self.suite.computer;
        qemu.args(HARDWARE).args(["-cpu", computer.cpu]).args(computer.options);
        qemu.current_dir(run).env("TMPDIR", run);
        for part in ["vmlinuz", "initrd"] {
            qemu.args([if part == "vmlinuz" { "-kernel" } else { "-initrd" }, &self.from_run(part)]);
        }
        qemu
    }
}

/// A new, empty directory for the disks and logs of a run. `machines` is where the images are.
///
/// # Errors
/// I/O errors.
pub fn run_dir(machines: &Path, name: &str) -> Result<PathBuf> {
    let run = machines.join("logs").join(sharing::own(name));
    let _ = fs::remove_dir_all(&run);
    fs::create_dir_all(&run).with_context(|| format!("{}", run.display()))?;
    Ok(run)
}

/// Writes a disk of this size with a file system that has the content of a directory. `features` are options of ext4.
///
/// # Errors
/// When the content is too large, or I/O errors.
pub fn write_disk(tree: &Path, disk: &Path, size: u64, features: &str) -> Result<()> {
    let _ = fs::remove_file(disk);
    fs::File::create(disk)?.set_len(size)?;
    let mut format = command("mke2fs");
    format.args(["-q", "-t", "ext4", "-O", features, "-m", "0"]);
    format.args(["-E", "lazy_itable_init=1,lazy_journal_init=1,root_owner=0:0"]);
    captured(format.arg("-d").arg(tree).arg(disk)).map(drop)
}

/// Everything that an image is built from, to detect one that is out of date.
fn inputs(emulator: &Emulator, suite: &Suite) -> Result<String> {
    let version = text(emulator.command().arg("--version"))?;
    let mut inputs = vec![suite.name, version.trim(), DISK_FEATURES, include_str!("guest/init")];
    inputs.extend([suite.computer.kernel, suite.computer.cpu]);
    for words in [PACKAGES, suite.more, suite.disabled, ENABLED, MASKED, HARDWARE, suite.computer.options] {
        inputs.extend(words);
    }
    inputs.extend(FILES.iter().flat_map(|(path, _, content)| [*path, *content]));
    inputs.extend(LINKS.iter().flat_map(|(path, to)| [*path, *to]));
    Ok(inputs.join("\n"))
}

/// The content of a kernel module, decompressed.
fn module(file: &Path) -> Result<Vec<u8>> {
    let unpack = match file.extension().and_then(|extension| extension.to_str()) {
        Some("xz") => "xz",
        Some("zst") => "zstd",
        _ => return fs::read(file).with_context(|| format!("{}", file.display())),
    };
    Ok(captured(command(unpack).arg("-dc").arg(file))?.stdout)
}
