//! Runs tests with nextest. `.config/nextest.toml` says how many slots each test takes, and which tests start first.

pub mod costs;
pub mod needs;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs, thread};

use anyhow::{Context, Result, ensure};

use crate::at_end::{self, AtEnd};
use crate::layout::Layout;
use crate::run::{cargo, which};
use crate::tools::NEXTEST;
use crate::{conda, kernel};
use costs::Costs;

/// The slots that an ordinary test takes. A test that mostly waits takes one.
pub const SLOTS: usize = 2;
/// How many clusters the tests run at a time at most.
pub const CLUSTERS: u64 = 9;
/// The filter for the tests in modules named `slow`.
pub const SLOW: &str = "test(/(^|::)slow::/)";

/// nextest's flag for one ordinary test on each CPU, and `more` tests that use the time in which others wait.
#[must_use]
pub fn slots(more: usize) -> String {
    format!("--test-threads={}", SLOTS * (thread::available_parallelism().map_or(1, usize::from) + more))
}

/// Puts nextest into `target/tools/bin`, unless the machine has it.
///
/// # Errors
/// When it can be neither downloaded nor compiled.
pub fn install(layout: &Layout) -> Result<()> {
    if which(NEXTEST.name).is_none() {
        conda::tool(layout, &NEXTEST)?;
    }
    Ok(())
}

/// The runs of nextest of one command, and what their tests record.
pub struct Nextest {
    layout: Layout,
    /// Has the files `skips` and `costs`.
    records: PathBuf,
    _remove: AtEnd,
}

impl Nextest {
    /// Begins with empty records.
    ///
    /// # Errors
    /// When the target directory cannot be written.
    pub fn new(layout: &Layout) -> Result<Self> {
        let records = layout.target.join(format!("test-records-{}", std::process::id()));
        let empty = |name| fs::create_dir_all(&records).and_then(|()| fs::write(records.join(name), ""));
        empty("skips").and(empty("costs")).with_context(|| format!("cannot write {}", records.display()))?;
        let folder = records.clone();
        let remove = AtEnd::new(move || drop(fs::remove_dir_all(folder)))?;
        Ok(Self { layout: layout.clone(), records, _remove: remove })
    }

    /// `cargo nextest run` with the variables that tests need. With `long`, they use their large samples.
    ///
    /// # Errors
    /// When nextest cannot be installed.
    pub fn command(&self, long: bool) -> Result<Command> {
        let layout = &self.layout;
        install(layout)?;
        let mut tests = cargo();
        tests.current_dir(&layout.root).args(["nextest", "run", "--locked", "--no-fail-fast"]);
        tests.arg("--target-dir").arg(&layout.target);
        tests.args(["--profile", if long { "long" } else { "default" }]);
        tests.args(["--config", &costs::runner(layout, &self.records.join("costs"))?]);
        // nextest would print the whole call of the runner.
        tests.env("NEXTEST_LOG", "warn");
        let path = env::var_os("PATH").unwrap_or_default();
        tests.env("PATH", env::join_paths(env::split_paths(&path).chain([layout.tools().join("bin")]))?);
        tests.env("SKEP_BPF_OBJECT", layout.bin().join("skep-ebpf.o")).env("SKEP_TOOLS", layout.tools());
        tests.env(skep_testing::skip::RECORD, self.records.join("skips"));
        // Each saves time at thousands of starts: those of tests, and those of kubectl, runc and other programs in Go.
        tests.env("NEXTEST_DOUBLE_SPAWN", "0").env("GOGC", "400");
        tests.envs(long.then_some((skep_testing::run::LONG, "1")));
        if !kernel::mounts_below(&bpf_pool(layout)).is_empty() {
            tests.env("SKEP_BPF_POOL", bpf_pool(layout));
        }
        Ok(tests)
    }

    /// The tests that were skipped.
    ///
    /// # Errors
    /// When the record cannot be read.
    pub fn skips(&self) -> Result<Skips> {
        let mut skips = Skips::default();
        let record = self.read("skips")?;
        record
            .lines()
            .filter_map(|line| line.split_once('\t'))
            .for_each(|(test, needs)| skips.add(test, needs));
        Ok(skips)
    }

    /// The costs of the tests that have run. Unless there are none, they replace those of the last command.
    ///
    /// # Errors
    /// When the record cannot be read or saved.
    pub fn save_costs(&self) -> Result<Costs> {
        let costs = Costs::parse(&self.read("costs")?);
        costs.save(&self.layout).map(|()| costs)
    }

    fn read(&self, name: &str) -> Result<String> {
        let file = self.records.join(name);
        fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))
    }
}

/// Runs a [command](Nextest::command).
///
/// # Errors
/// When the build or a test fails.
pub fn run(tests: &mut Command) -> Result<()> {
    let status = at_end::status(tests.stdin(Stdio::null()))?;
    ensure!(status.success(), "nextest ended with {status}; its output above says why");
    Ok(())
}

/// Tests and groups that were skipped, by what they need.
#[derive(Default)]
pub struct Skips(BTreeMap<String, BTreeSet<String>>);

impl Skips {
    /// Adds one.
    pub fn add(&mut self, test: &str, needs: &str) {
        self.0.entry(needs.to_owned()).or_default().insert(test.to_owned());
    }

    /// Their number.
    #[must_use]
    pub fn count(&self) -> usize {
        self.0.values().map(BTreeSet::len).sum()
    }

    /// A paragraph for each cause.
    pub fn paragraphs(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(needs, tests)| {
            let names: String = tests.iter().map(|test| format!("  {test}\n")).collect();
            format!("Skipped, because they need {needs}:\n{names}")
        })
    }
}

/// A BPF file system in which tests of the eBPF programs leave them loaded for one another. Each checkout has its own, because the programs
/// differ.
fn bpf_pool(layout: &Layout) -> PathBuf {
    layout.target.join("bpf-pool")
}

/// Runs tests while the [pool](bpf_pool) is mounted.
///
/// # Errors
/// Those of the tests, and when the pool cannot be mounted.
pub fn with_bpf_pool(layout: &Layout, tests: impl FnOnce() -> Result<()>) -> Result<()> {
    let mounted = kernel::ensure_mounted("bpf", Path::new("/sys/fs/bpf"))?;
    let pool = bpf_pool(layout);
    fs::create_dir_all(&pool).with_context(|| format!("{}", pool.display()))?;
    // A killed command may have left its mount.
    kernel::unmount_below(&pool);
    kernel::ensure_mounted("bpf", &pool)?;
    // Unmounting unloads the programs that are pinned only there.
    let unmount = AtEnd::new(move || kernel::unmount_below(&pool))?;
    let result = tests();
    drop(unmount);
    if mounted {
        let _ = nix::mount::umount("/sys/fs/bpf");
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_skip_is_listed_once_with_its_cause() {
        let mut skips = Skips::default();
        for (test, needs) in [("b", "root"), ("c", "SCTP"), ("a", "root"), ("a", "root")] {
            skips.add(test, needs);
        }
        let expected =
            ["Skipped, because they need SCTP:\n  c\n", "Skipped, because they need root:\n  a\n  b\n"];
        assert_eq!(
            (Vec::from_iter(skips.paragraphs()), skips.count()),
            (expected.map(str::to_owned).into(), 3)
        );
    }
}
