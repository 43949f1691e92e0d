//! The `init` program of virtual machines that test the eBPF object on other kernels. It mounts the kernel's file systems,
//! loads the modules from the initramfs, loads all eBPF programs, runs the test programs, and resets the machine.
//!
//! It prints its results on the console, one per line, in the format that `xtask/src/kernels/report.rs` parses.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nix::errno::Errno;
use nix::kmod::{ModuleInitFlags, finit_module};
use nix::mount::{MsFlags, mount};
use nix::sys::reboot::{RebootMode, reboot};
use nix::sys::resource::{RLIM_INFINITY, Resource, setrlimit};
use skep_dataplane::trial::Trial;

/// The eBPF object in the initramfs.
const OBJECT: &str = "/skep-ebpf.o";
/// Modules, loaded in the order of their names.
const MODULES: &str = "/modules";
/// The program with all tests.
const PROGRAM: &str = "/bin/tests";
/// An empty file for each of its modules that is to run.
const TESTS: &str = "/tests";
/// A test that is skipped, because it takes a quarter of an hour under emulation.
const SKIPPED: &str = "no_connection_fails_during_updates_and_restarts";

fn main() {
    // Tests also need the program `sleep`.
    if std::env::args().next().is_some_and(|name| name.ends_with("sleep")) {
        let seconds = std::env::args().nth(1).and_then(|seconds| seconds.parse().ok());
        return std::thread::sleep(Duration::from_secs(seconds.unwrap_or_default()));
    }
    // The machine must stop in any case. If this program ends early, the kernel panics, which resets the machine, too.
    if let Err(error) = prepare() {
        report(&format!("failed prepare {error}"));
    }
    report(&format!(
        "kernel {}",
        fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default().trim()
    ));
    load();
    for test in sorted(TESTS) {
        run(&test);
    }
    report("end");
    let _ = std::io::stdout().flush();
    let _ = reboot(RebootMode::RB_AUTOBOOT);
}

/// Prints a result on a separate line.
fn report(fact: &str) {
    println!("\n@skep {}", fact.replace('\n', "\n@skep-more "));
}

fn prepare() -> Result<(), String> {
    for (kind, at) in [
        ("proc", "/proc"),
        ("sysfs", "/sys"),
        ("devtmpfs", "/dev"),
        ("bpf", "/sys/fs/bpf"),
        ("cgroup2", "/sys/fs/cgroup"),
    ] {
        fs::create_dir_all(at).map_err(|e| format!("{at}: {e}"))?;
        mount(Some(kind), at, Some(kind), MsFlags::empty(), None::<&str>)
            .map_err(|e| format!("{kind} at {at}: {e}"))?;
    }
    fs::create_dir_all("/tmp").map_err(|e| format!("/tmp: {e}"))?;
    // Before Linux 5.11 maps count as locked memory.
    setrlimit(Resource::RLIMIT_MEMLOCK, RLIM_INFINITY, RLIM_INFINITY)
        .map_err(|e| format!("locked memory: {e}"))?;
    for module in sorted(MODULES) {
        let file = fs::File::open(&module).map_err(|e| format!("{}: {e}", module.display()))?;
        match finit_module(&file, c"", ModuleInitFlags::empty()) {
            Ok(()) | Err(Errno::EEXIST) => {}
            Err(e) => return Err(format!("{}: {e}", module.display())),
        }
    }
    Ok(())
}

/// Loads all eBPF programs and reports the verifier's statistics.
fn load() {
    match Trial::load(Path::new(OBJECT), None) {
        Ok(trial) => {
            for program in trial.verified() {
                report(&format!(
                    "program {} {} {}",
                    program.name, program.processed, program.translated_bytes
                ));
            }
        }
        Err(error) => report(&format!("failed load {error}")),
    }
}

/// Runs the tests of a module, which print their results.
fn run(module: &Path) {
    let name = module.file_name().unwrap_or_default().to_string_lossy().into_owned();
    report(&format!("begin {name}"));
    let mut command = Command::new(PROGRAM);
    command
        .args(["--test-threads=1", "--include-ignored", "--skip", SKIPPED, &format!("{name}::")])
        .env("SKEP_BPF_OBJECT", OBJECT)
        // The tests share the loaded programs, because each load takes 20 s under emulation.
        .env("SKEP_BPF_POOL", "/sys/fs/bpf/pool")
        .env("CI", "true")
        .env("TMPDIR", "/tmp");
    match command.status() {
        Ok(status) => report(&format!("done {name} {}", status.code().unwrap_or(-1))),
        Err(error) => report(&format!("failed {name} {error}")),
    }
}

fn sorted(dir: &str) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> =
        fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    files.sort();
    files
}
