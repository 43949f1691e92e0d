//! The files of a Debian installation, from which disks and containers are made.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use super::table::{Computer, ENABLED, FILES, LINKS, MASKED, PACKAGES, Suite};
use crate::apt;
use crate::architecture::Architecture;
use crate::kernels::derived::Derived;
use crate::kernels::initramfs::Archive;
use crate::layout::Layout;
use crate::run::{captured, command, text};
use crate::ui::Step;

/// The archive of the installed packages.
const ARCHIVE: &str = "packages.tar";
/// Options of mmdebstrap for every release.
const OPTIONS: &[&str] = &[
    "--skip=check/qemu",
    "--variant=minbase",
    "--mode=root",
    "--aptopt=Acquire::Languages \"none\"",
    "--aptopt=APT::Sandbox::User \"root\"",
    // With --dpkgopt, mmdebstrap would start a slow filter for each package that it extracts.
    r#"--extract-hook=for unused in doc man locale; do
        rm -rf "$1/usr/share/$unused"/*
        echo "path-exclude=/usr/share/$unused/*" >>"$1/etc/dpkg/dpkg.cfg.d/unused"
    done"#,
];
/// Options of apt that the host's mirror may need: a proxy, or, for a snapshot, no checks of its age.
const MIRROR_OPTIONS: &[&str] =
    &["Acquire::Check-Date", "Acquire::Check-Valid-Until", "Acquire::http::Proxy", "Acquire::https::Proxy"];
/// Runs its arguments with a temporary directory in memory, because dpkg waits for the disk after each package.
const IN_MEMORY: &str = r#"mount -t tmpfs -o mode=755 tmpfs "$TMPDIR" && exec "$@""#;
/// Tells the kernel of the interpreter `$0` for programs of another architecture, unless systemd or the making of another image has
/// done so, and runs its arguments.
const REGISTER: &str = r#"at=/proc/sys/fs/binfmt_misc
[ -e $at/register ] || mount -t binfmt_misc binfmt_misc $at
[ -e "$at/$0" ] || cat "/usr/lib/binfmt.d/$0.conf" >$at/register || [ -e "$at/$0" ]
exec "$@""#;

/// The installed packages of a release.
pub(super) struct System {
    folder: Derived,
    suite: &'static Suite,
}

impl System {
    /// Installs the packages, unless that was done before.
    pub(super) fn ensure(layout: &Layout, suite: &'static Suite) -> Result<Self> {
        let name = format!("debian-{}", suite.system);
        let folder = Derived::ensure(layout, &name, &[&package_inputs(suite)], |dir| install(suite, dir))?;
        Ok(Self { folder, suite })
    }

    /// Writes the root file system, with the configuration of the tests, into an empty directory. `without` are paths to leave out.
    pub(super) fn unpack(&self, tree: &Path, without: &[&str]) -> Result<()> {
        fs::create_dir_all(tree)?;
        let mut tar = command("tar");
        tar.args(without.iter().map(|path| format!("--exclude=./{path}")));
        captured(
            tar.arg("--numeric-owner").arg("-xpf").arg(self.folder.dir().join(ARCHIVE)).arg("-C").arg(tree),
        )?;
        write_files(tree, FILES)?;
        for (path, to) in LINKS {
            let _ = fs::remove_file(tree.join(path));
            symlink(to, tree.join(path))?;
        }
        for (verb, units) in [("enable", ENABLED), ("mask", MASKED), ("disable", self.suite.disabled)] {
            if !units.is_empty() {
                captured(self.inside(tree, "systemctl").arg(verb).args(units))?;
            }
        }
        Ok(())
    }

    /// Copies the kernel of an unpacked tree to `vmlinuz` in the folder `to`. Writes `initrd` there, with BusyBox, the script `init`, and
    /// these modules with their dependencies, which are in `/modules` in the order in which they must be loaded.
    pub(super) fn write_boot_files(
        &self,
        tree: &Path,
        init: &str,
        modules: &[&str],
        to: &Path,
    ) -> Result<()> {
        let releases = fs::read_dir(tree.join("usr/lib/modules"))?.flatten();
        let release = releases
            .map(|release| release.file_name().to_string_lossy().into_owned())
            .find(|release| release.ends_with(self.suite.computer.kernel))
            .context("the packages contain no kernel")?;
        let images = [format!("boot/vmlinuz-{release}"), format!("usr/lib/modules/{release}/vmlinuz")];
        let image = images.iter().map(|image| tree.join(image)).find(|image| image.is_file());
        fs::copy(image.context("the packages contain no kernel")?, to.join("vmlinuz"))?;

        let mut initial = Archive::default();
        for name in ["dev", "disk", "modules", "bin"] {
            initial.directory(name);
        }
        initial.file("init", init.as_bytes());
        initial.file("bin/busybox", &fs::read(tree.join("bin/busybox")).context("busybox")?);
        let mut modprobe = self.inside(tree, "modprobe");
        let listed =
            text(modprobe.args(["--set-version", &release, "--show-depends", "--all"]).args(modules))?;
        let mut loaded = Vec::new();
        // A module that is built in has no file.
        for file in listed.lines().filter_map(|line| line.strip_prefix("insmod ")?.split(' ').next()) {
            if !loaded.contains(&file) {
                let name = format!("modules/{:02}", loaded.len());
                initial.file(&name, &module(&tree.join(file.trim_start_matches('/')))?);
                loaded.push(file);
            }
        }
        Ok(fs::write(to.join("initrd"), initial.finish())?)
    }

    /// A program of an unpacked tree, run on the host.
    fn inside(&self, tree: &Path, program: &str) -> Command {
        let mut chroot = unshare(self.suite);
        chroot.arg("chroot").arg(tree).arg(program).env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
        chroot
    }
}

/// Writes files with their modes below a directory.
pub(super) fn write_files(tree: &Path, files: &[(&str, u32, &str)]) -> Result<()> {
    for (path, mode, content) in files {
        let file = tree.join(path);
        fs::create_dir_all(file.parent().unwrap_or(tree))?;
        fs::write(&file, content).with_context(|| format!("{}", file.display()))?;
        fs::set_permissions(&file, fs::Permissions::from_mode(*mode))?;
    }
    Ok(())
}

/// Everything that the installed packages depend on.
pub(super) fn package_inputs(suite: &Suite) -> String {
    [&[suite.release, suite.computer.architecture.debian, &packages(suite)], OPTIONS].concat().join("\n")
}

/// Everything that [`System::unpack`] adds to them.
pub(super) fn configuration_inputs(suite: &Suite) -> String {
    let mut inputs = [ENABLED, MASKED, suite.disabled].map(|units| units.join(" ")).to_vec();
    inputs.extend(FILES.iter().map(|(path, mode, content)| format!("{path} {mode} {content}")));
    inputs.extend(LINKS.iter().map(|(path, to)| format!("{path} {to}")));
    inputs.join("\n")
}

fn packages(suite: &Suite) -> String {
    let kernel = format!("linux-image-{}", suite.computer.kernel);
    Vec::from_iter(BTreeSet::from_iter([PACKAGES, suite.more, &[&kernel]].concat())).join(",")
}

/// Writes the archive into `dir`.
fn install(suite: &Suite, dir: &Path) -> Result<()> {
    let step = Step::begin(format!("installing {} into a directory (once)", suite.title));
    let temporary = dir.join("temporary");
    fs::create_dir(&temporary)?;
    // It mounts `/proc`, `/sys` and `/dev` below the directory. In a mount namespace of its own, these mounts end with it even when
    // it is killed, so that deleting the directory does not descend into them.
    let mut bootstrap = unshare(suite);
    bootstrap.args(["sh", "-c", IN_MEMORY, "sh", "mmdebstrap"]).args(OPTIONS);
    bootstrap.args(["--architectures", suite.computer.architecture.debian]);
    // Debian's own initial file system takes long to build, and longer to boot under emulation.
    bootstrap.env("INITRD", "No").env("TMPDIR", &temporary);
    bootstrap.arg(format!("--include={}", packages(suite)));
    // mmdebstrap does not read the host's configuration of apt.
    let configured = text(
        command("apt-config").args(["dump", "--no-empty", "--format", "%F \"%v\";%n"]).args(MIRROR_OPTIONS),
    )?;
    bootstrap.args(configured.lines().map(|option| format!("--aptopt={option}")));
    captured(bootstrap.arg(suite.release).arg(dir.join(ARCHIVE)).arg(apt::source(suite.release)?))?;
    fs::remove_dir(temporary)?;
    step.done("");
    Ok(())
}

/// Runs its arguments in a mount namespace of their own, where the programs of the release can be started.
fn unshare(suite: &Suite) -> Command {
    let Computer { architecture, cpu, .. } = suite.computer;
    let mut unshare = command("unshare");
    unshare.arg("--mount");
    if architecture != Architecture::HOST {
        // The default processor signs pointers, which is slow.
        unshare.env("QEMU_CPU", cpu).args(["sh", "-ec", REGISTER, &format!("qemu-{}", architecture.name)]);
    }
    unshare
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
