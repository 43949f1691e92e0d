//! `cargo xtask test kernels`: loads the eBPF object and runs the dataplane's tests on other kernels, under emulation. Each
//! kernel boots with one static program as its `init` (`xtask/guest`), which loads all eBPF programs and runs the tests.

pub(crate) mod derived;
pub mod fetch;
pub(crate) mod guest;
pub mod initramfs;
pub mod report;
pub mod table;
pub mod verifier;

use std::fs;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail};

use crate::architecture::Architecture;
use crate::at_end;
use crate::builder;
use crate::cannot_run::CannotRun;
use crate::layout::Layout;
use crate::ui::{Step, Table};
use fetch::{Emulator, KernelFiles};
use guest::Guest;
use report::Report;
use table::{KERNELS, Kernel, OLD_CPU};
use verifier::{Ledger, running};

/// A machine is stopped if its console has no new output for this long. Each test prints when it begins and when it ends.
const SILENCE: Duration = Duration::from_secs(900);
/// A machine is stopped after this time in any case, because a broken kernel can print without end.
const LIMIT: Duration = Duration::from_secs(2 * 3600);
/// Number of kernels that run in parallel; each uses one CPU.
const PARALLEL: usize = 2;

/// Boots all kernels and runs the tests on them. With `record`, downloads the kernels again, runs no tests, and records the verifier's
/// statistics, also those of the running kernel.
///
/// # Errors
/// When a kernel rejects a program, a test fails, or a program has grown; [`CannotRun`] if a kernel could not be tested.
pub fn test(layout: &Layout, record: bool) -> Result<()> {
    if std::env::consts::ARCH != "x86_64" {
        return Err(CannotRun("the kernels are for x86_64".to_owned()).into());
    }
    let emulator = Emulator::ensure(layout, Architecture::AMD64).map_err(CannotRun::because)?;
    let mut missing = Vec::new();
    let mut ready = Vec::new();
    for kernel in KERNELS {
        match fetch::kernel(layout, kernel, record) {
            Ok(fetched) => ready.push((kernel, fetched)),
            Err(why) => missing.push(format!("the kernel of {}: {why:#}", kernel.suite)),
        }
    }
    if record && !missing.is_empty() {
        // The file is replaced as a whole, and would lose the rows of these kernels.
        return Err(CannotRun(format!("{}; nothing was recorded", missing.join("; "))).into());
    }
    builder::provide_ebpf(layout)?;
    let guest = guest::build(layout, !record)?;
    // The statistics of a kernel that is not measured now, such as that of another machine, would be those of older programs.
    let mut ledger = if record { Ledger::default() } else { Ledger::read(layout)? };
    let reports = boot_all(layout, &emulator, &guest, &ready)?;

    let mut table =
        Table::new(&["KERNEL", "PROGRAMS", "MOST INSTRUCTIONS", "TESTS PASSED", "NOT", "SECONDS"]);
    let mut faults = Vec::new();
    let mut grown = Vec::new();
    for ((kernel, fetched), (report, seconds)) in ready.iter().zip(&reports) {
        let passed = report.tests.values().filter(|passed| **passed).count();
        let most = report.programs.values().map(|count| count.instructions).max().unwrap_or_default();
        table.row([
            fetched.release.clone(),
            report.programs.len().to_string(),
            most.to_string(),
            passed.to_string(),
            (report.tests.len() - passed).to_string(),
            seconds.to_string(),
        ]);
        let found = report::faults(kernel, report, &guest.test_names());
        faults.extend(found.into_iter().map(|fault| format!("{}: {fault}", fetched.release)));
        if record {
            ledger.record(&fetched.release, report.programs.clone());
        } else if ledger.of(&fetched.release).is_none() {
            eprintln!(
                "no verifier statistics are recorded for {}: run `{}`",
                fetched.release,
                verifier::COMMAND
            );
        }
        grown.extend(ledger.faults(&fetched.release, &report.programs));
    }
    println!("{}", table.render());
    if !faults.is_empty() {
        let logs = log_dir(layout);
        bail!("{}\nThe console logs are in {}", faults.join("\n"), logs.display());
    }
    if record {
        let (release, counts) = running(layout)?;
        ledger.record(&release, counts);
        ledger.write(layout)?;
    }
    verifier::ensure_no_faults(&grown)?;
    if missing.is_empty() { Ok(()) } else { Err(CannotRun(missing.join("; ")).into()) }
}

fn log_dir(layout: &Layout) -> PathBuf {
    layout.target.join("kernels")
}

/// Boots all kernels, some in parallel; returns the report and duration in seconds of each, in the same order.
fn boot_all(
    layout: &Layout,
    emulator: &Emulator,
    guest: &Guest,
    kernels: &[(&Kernel, KernelFiles)],
) -> Result<Vec<(Report, u64)>> {
    fs::create_dir_all(log_dir(layout))?;
    let next = Mutex::new(0..kernels.len());
    let take = || next.lock().ok().and_then(|mut next| next.next());
    let step = Step::begin(format!("booting {} kernels under emulation", kernels.len()));
    let done = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        let work = || {
            while let Some(index) = take() {
                let booted = boot(layout, emulator, guest, &kernels[index].1);
                done.lock().map_err(|_| anyhow!("the other thread panicked"))?.push((index, booted?));
            }
            Ok(())
        };
        let threads: Vec<_> = (0..PARALLEL).map(|_| scope.spawn(work)).collect();
        let mut ends = threads.into_iter().map(std::thread::ScopedJoinHandle::join);
        ends.try_for_each(|end| end.unwrap_or_else(|_| Err(anyhow!("a thread panicked"))))
    })?;
    let mut reports: Vec<(usize, (Report, u64))> =
        done.into_inner().map_err(|_| anyhow!("a thread panicked"))?;
    reports.sort_by_key(|(index, _)| *index);
    step.done("");
    Ok(reports.into_iter().map(|(_, report)| report).collect())
}

/// Boots a kernel and waits until the machine stops.
fn boot(layout: &Layout, emulator: &Emulator, guest: &Guest, kernel: &KernelFiles) -> Result<(Report, u64)> {
    let begun = Instant::now();
    let at = |extension: &str| log_dir(layout).join(format!("{}.{extension}", kernel.release));
    let (archive, console) = (at("cpio"), at("log"));
    fs::write(&archive, guest.archive(&kernel.modules)?)?;
    let mut qemu = emulator.command();
    // A machine with a CPU, memory and a serial port only. The guest ends with a reset, which ends the emulator.
    qemu.args(["-machine", "pc", "-accel", "tcg", "-cpu", OLD_CPU, "-smp", "1", "-m", "2048"]);
    qemu.args(["-nodefaults", "-no-user-config", "-display", "none", "-vga", "none", "-nic", "none"]);
    qemu.args(["-no-reboot", "-serial", "stdio", "-kernel"]).arg(&kernel.image);
    qemu.arg("-initrd").arg(&archive);
    // On a busy machine, the guest's check of its timer could fail.
    qemu.args(["-append", "console=ttyS0 quiet loglevel=1 panic=-1 no_timer_check mitigations=off"]);
    let log = fs::File::create(&console)?;
    qemu.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    let (mut child, _end) = at_end::spawn(&mut qemu)?;
    let (mut written, mut since) = (0, Instant::now());
    while child.try_wait()?.is_none() {
        let length = fs::metadata(&console).map_or(written, |file| file.len());
        if length != written {
            (written, since) = (length, Instant::now());
        }
        if since.elapsed() > SILENCE || begun.elapsed() > LIMIT {
            child.kill()?;
            child.wait()?;
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    fs::remove_file(&archive)?;
    let output = fs::read(&console)?;
    Ok((report::parse(&String::from_utf8_lossy(&output)), begun.elapsed().as_secs()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_and_unsupported_tests_exist() {
        let read = |path: &str| fs::read_to_string(Layout::find().root.join(path)).unwrap();
        let tests: String = table::TESTS
            .iter()
            .map(|name| read(&format!("node-agent/network/dataplane/tests/{name}.rs")))
            .collect();
        let guest = read("xtask/guest/src/main.rs");
        let skipped = guest.split("const SKIPPED: &str = \"").nth(1).and_then(|rest| rest.split('"').next());
        let unsupported = KERNELS.iter().flat_map(|kernel| kernel.unsupported).map(|(name, _)| *name);
        for name in unsupported.chain([skipped.unwrap()]) {
            assert!(tests.contains(&format!("fn {name}(")), "{name}");
        }
    }
}
