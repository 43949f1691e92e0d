//! The dataplane's test of SCTP sockets, which the host's kernel may lack. Debian's kernel boots under emulation, without a disk or systemd.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::image::run_dir;
use super::system::{System, package_inputs};
use super::table::{KERNEL, SUITES};
use super::{BUSY, workspace};
use crate::cannot_run::CannotRun;
use crate::kernels::derived::Derived;
use crate::kernels::fetch::Emulator;
use crate::kernels::initramfs::Archive;
use crate::layout::Layout;
use crate::proc::{tail, until};
use crate::ui::Step;
use crate::{at_end, file, oci};

const PROGRAM: &str = "dataplane";
/// It is marked `#[ignore]`.
const TEST: &str = "traffic::sctp_sockets_reach_services_and_external_servers";
const INIT: &str = include_str!("guest/sctp");
const MODULES: &[&str] = &["veth", "sch_ingress", "cls_bpf", "sctp", "tcp_diag", "udp_diag"];
/// With these options, the kernel does less work, and a panic ends the emulator.
const QUICK: &str = "nokaslr init_on_alloc=0 cryptomgr.notests panic=-1";
const LIMIT: Duration = Duration::from_secs(240 * BUSY);

/// The emulator, and the files that do not depend on Skep's build.
pub(super) struct Kernel {
    emulator: Emulator,
    files: Derived,
}

impl Kernel {
    /// Downloads what is missing.
    pub(super) fn ensure(layout: &Layout) -> Result<Self> {
        let suite = &SUITES[0];
        let emulator = Emulator::ensure(layout, suite.computer.architecture).map_err(CannotRun::because)?;
        let inputs = [&package_inputs(suite), INIT, &MODULES.join(" ")];
        let files = Derived::ensure(layout, "kernel-sctp", &inputs, |dir| {
            let (system, tree) = (System::ensure(layout, suite)?, dir.join("tree"));
            system.unpack(&tree, &["usr/share", "var"])?;
            system.write_boot_files(&tree, INIT, MODULES, dir)?;
            Ok(fs::remove_dir_all(tree)?)
        })?;
        Ok(Self { emulator, files })
    }

    /// Runs the test, with the eBPF object of the last build.
    pub(super) fn test(&self, layout: &Layout) -> Result<()> {
        let run = run_dir(layout, "sctp")?;
        self.write_initrd(layout, &run)?;
        let step = Step::begin("SCTP sockets on Debian's kernel, under emulation");
        let mut qemu = self.emulator.command();
        qemu.args([
            "-machine",
            "pc",
            "-accel",
            "tcg",
            "-cpu",
            SUITES[0].computer.cpu,
            "-smp",
            "1",
            "-m",
            "1024",
        ]);
        qemu.args(["-nodefaults", "-no-user-config", "-display", "none", "-nic", "none", "-no-reboot"]);
        qemu.args(["-serial", "stdio", "-initrd", "initrd", "-kernel"]).arg(self.files.dir().join("vmlinuz"));
        qemu.args(["-append", &format!("{KERNEL} {QUICK} SKEP_TEST={TEST}")]);
        let console = run.join("console");
        let log = fs::File::create(&console)?;
        qemu.current_dir(&run).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let (mut child, end) = at_end::spawn(&mut qemu)?;
        let has_ended = until(LIMIT, || !matches!(child.try_wait(), Ok(None)));
        drop(end);
        let _ = child.wait();
        ensure!(
            String::from_utf8_lossy(&fs::read(&console)?).contains("test result: ok. 1 passed"),
            "{TEST} {}; {} ends with:\n{}",
            if has_ended { "did not pass" } else { "did not finish in time" },
            console.display(),
            tail(&console, 25)
        );
        step.done("");
        Ok(fs::remove_dir_all(run)?)
    }

    /// Appends a second archive to the kernel's, with the test program, its libraries and the eBPF object.
    fn write_initrd(&self, layout: &Layout, run: &Path) -> Result<()> {
        let built = workspace::built_tests(layout)?.into_iter().find(|(name, _)| name == PROGRAM);
        let (_, program) = built.with_context(|| format!("cargo has built no test program {PROGRAM}"))?;
        let tree = run.join("tree");
        fs::create_dir(&tree)?;
        file::strip(&program, &tree.join("tests"))?;
        oci::add_libraries(&program, &tree)?;
        fs::copy(layout.bin().join("skep-ebpf.o"), tree.join("skep-ebpf.o")).context("skep-ebpf.o")?;
        let mut archive = Archive::default();
        archive.tree(&tree, "")?;
        fs::write(
            run.join("initrd"),
            [fs::read(self.files.dir().join("initrd"))?, archive.finish()].concat(),
        )?;
        Ok(fs::remove_dir_all(tree)?)
    }
}
