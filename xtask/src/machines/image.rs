//! A disk with a Debian installation, and the saved state of a machine that has booted from it. Booting takes a minute of processor time
//! under emulation: it is done once, and tests resume the saved machine.

use std::fs;
use std::io::Write;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};

use super::sharing;
use super::system::{System, configuration_inputs, package_inputs};
use super::table::{HARDWARE, Suite};
use crate::at_end;
use crate::cannot_run::CannotRun;
use crate::kernels::derived::Derived;
use crate::kernels::fetch::Emulator;
use crate::layout::Layout;
use crate::proc::{tail, until};
use crate::run::{captured, command};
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
const INIT: &str = include_str!("guest/init");

/// A machine that can be resumed.
pub struct Image {
    folder: Derived,
    emulator: Emulator,
    suite: &'static Suite,
}

impl Image {
    /// The image of a release. It is built if there is none, or if the existing one was built from other inputs.
    ///
    /// # Errors
    /// When packages cannot be fetched, or the machine does not boot.
    pub fn ensure(layout: &Layout, suite: &'static Suite) -> Result<Self> {
        let computer = &suite.computer;
        let emulator = Emulator::ensure(layout, computer.architecture).map_err(CannotRun::because)?;
        let (version, packages, configuration) =
            (emulator.version()?, package_inputs(suite), configuration_inputs(suite));
        let own = [&version, &packages, &configuration, DISK_FEATURES, INIT, computer.kernel, computer.cpu];
        let inputs = [&own, MODULES, HARDWARE, computer.options].concat();
        let folder = Derived::ensure(layout, &format!("machine-{}", suite.name), &inputs, |dir| {
            let system = System::ensure(layout, suite)?;
            let step = Step::begin(format!("making the disk of {}", suite.title));
            let tree = dir.join("tree");
            system.unpack(&tree, &[])?;
            system.write_boot_files(&tree, INIT, MODULES, dir)?;
            write_disk(&tree, &dir.join("disk"), DISK, DISK_FEATURES)?;
            fs::remove_dir_all(&tree)?;
            step.done("");
            let step = Step::begin(format!("booting {} for the first time, to save its state", suite.title));
            save(layout, &emulator, suite, dir)?;
            step.done("");
            Ok(())
        })?;
        Ok(Self { folder, emulator, suite })
    }

    /// The emulator with the options that all machines share. It runs in `run`, the directory of a run, and needs the character device
    /// `steps`. It finds the files `disk` and `state` in the folder `image` there.
    ///
    /// # Errors
    /// I/O errors.
    pub fn hardware(&self, run: &Path) -> Result<Command> {
        hardware(&self.emulator, self.suite, self.folder.dir(), run)
    }
}

fn hardware(emulator: &Emulator, suite: &Suite, image: &Path, run: &Path) -> Result<Command> {
    // The emulator's options do not support all characters in paths.
    symlink(image, run.join("image"))?;
    let mut qemu = emulator.command();
    qemu.args(HARDWARE).args(["-cpu", suite.computer.cpu]).args(suite.computer.options);
    qemu.args(["-kernel", "image/vmlinuz", "-initrd", "image/initrd"]).current_dir(run).env("TMPDIR", run);
    Ok(qemu)
}

/// Boots the machine whose files are in `dir`, and saves its state there when everything has started.
fn save(layout: &Layout, emulator: &Emulator, suite: &Suite, dir: &Path) -> Result<()> {
    let run = run_dir(layout, &format!("{}-first-boot", suite.name))?;
    let empty = run.join("empty");
    fs::File::create(&empty)?.set_len(FILES_DISK)?;
    let mut qemu = hardware(emulator, suite, dir, &run)?;
    qemu.args(["-drive", "file=image/disk,format=raw,if=virtio"]);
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
        // The copy of a running machine's memory can be inconsistent, and its kernel then crashes after each resume.
        writeln!(monitor, "stop")?;
        write!(monitor, "migrate_set_parameter max-bandwidth 4G\nmigrate \"exec:cat >image/state\"\nquit\n")?;
        let is_over = until(START, || {
            ended = child.try_wait().ok().flatten();
            ended.is_some()
        });
        let saved = is_over && ended.is_some_and(|status| status.success());
        if saved && fs::metadata(dir.join("state")).is_ok_and(|state| state.len() > 0) {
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

/// A new, empty directory for the disks and logs of a run.
///
/// # Errors
/// I/O errors.
pub fn run_dir(layout: &Layout, name: &str) -> Result<PathBuf> {
    let run = layout.target.join("machines/logs").join(sharing::own(name));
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
