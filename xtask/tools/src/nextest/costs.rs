//! The CPU time of each test, with that of all processes that it starts.
//!
//! nextest runs each test through the program of this crate. That program adopts the daemons of the test as a subreaper, so the kernel adds their times,
//! and those of their containers, to the time of its children.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::Instant;
use std::{env, fmt};

use anyhow::{Context, Result};
use nix::errno::Errno;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::layout::Layout;
use crate::run::{captured, cargo, describe};
use crate::ui::Table;

/// The first argument with which this program runs a test.
const RUN: &str = "run-one-test";
/// Width of a terminal.
const COLUMNS: usize = 80;

/// Builds the program of this crate, and returns the setting of cargo that runs tests through it. It appends their costs to a file.
pub(super) fn runner(layout: &Layout, record: &Path) -> Result<String> {
    let mut build = cargo();
    build.current_dir(&layout.root).args(["build", "--locked", "--package", env!("CARGO_PKG_NAME")]);
    captured(build.arg("--target-dir").arg(&layout.target))?;
    let program = layout.target.join("debug").join(env!("CARGO_PKG_NAME"));
    let call = serde_json::json!([program.to_string_lossy(), RUN, record.to_string_lossy()]);
    Ok(format!("target.'cfg(unix)'.runner={call}"))
}

/// Runs a test if nextest has started this process for that.
#[must_use]
pub fn run_as_runner() -> Option<Result<ExitCode>> {
    let arguments: Vec<OsString> = env::args_os().skip(1).collect();
    let [word, record, program, arguments @ ..] = &arguments[..] else { return None };
    (word == RUN).then(|| {
        let mut command = Command::new(program);
        command.args(arguments);
        match (env::var("NEXTEST_BINARY_ID"), env::var("NEXTEST_TEST_NAME")) {
            (Ok(program), Ok(test)) => measure(&mut command, program, test, record.as_ref()),
            // nextest asks for the list of tests.
            _ => Err(command.exec()).with_context(|| format!("cannot start {}", describe(&command))),
        }
    })
}

fn measure(command: &mut Command, program: String, test: String, record: &Path) -> Result<ExitCode> {
    nix::sys::prctl::set_child_subreaper(true)?;
    // nextest sends them to the test, too, which may have a cluster to remove first.
    for signal in [SIGHUP, SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::default())?;
    }
    let begun = Instant::now();
    let child = command.spawn().with_context(|| format!("cannot start {}", describe(command)))?.id();
    let code = loop {
        match waitpid(None, None) {
            Ok(WaitStatus::Exited(pid, code)) if pid.as_raw() == child.cast_signed() => break code,
            Ok(WaitStatus::Signaled(pid, signal, _)) if pid.as_raw() == child.cast_signed() => {
                eprintln!("the test ended by {signal}");
                break 128 + signal as i32;
            }
            // The status of a process that has ended by a real-time signal is not understood.
            Ok(_) | Err(Errno::EINTR | Errno::EINVAL) => {}
            Err(error) => return Err(error).context("cannot wait for the test"),
        }
    };
    while waitpid(None, Some(WaitPidFlag::WNOHANG)).is_ok_and(|status| status != WaitStatus::StillAlive) {}
    let usage = getrusage(UsageWho::RUSAGE_CHILDREN)?;
    let cpu = (usage.user_time() + usage.system_time()).num_microseconds() as f64 / 1e6;
    let cost = Cost { cpu, elapsed: begun.elapsed().as_secs_f64(), has_passed: code == 0, program, test };
    // One write, so that the lines of parallel tests do not mix.
    let append = File::options().append(true).open(record);
    append
        .and_then(|mut file| file.write_all(cost.to_string().as_bytes()))
        .context("cannot record the costs")?;
    Ok(ExitCode::from(u8::try_from(code).unwrap_or(1)))
}

/// The result and the cost of a test.
#[derive(Debug, PartialEq)]
pub struct Cost {
    /// Seconds on CPUs.
    cpu: f64,
    /// Seconds from its start to its end.
    elapsed: f64,
    has_passed: bool,
    /// nextest's name of its program: `CRATE`, `CRATE::FILE` or `CRATE::bin/NAME`.
    pub program: String,
    /// Its name in that program.
    pub test: String,
}

impl Cost {
    /// The crate of the test.
    #[must_use]
    pub fn package(&self) -> &str {
        self.program.split("::").next().unwrap_or_default()
    }

    fn parse(line: &str) -> Option<Self> {
        let [cpu, elapsed, result, program, test] = Vec::from_iter(line.split('\t'))[..] else { return None };
        let (cpu, elapsed, has_passed) = (cpu.parse().ok()?, elapsed.parse().ok()?, result == "passed");
        Some(Self { cpu, elapsed, has_passed, program: program.to_owned(), test: test.to_owned() })
    }
}

impl fmt::Display for Cost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cpu, elapsed, has_passed, program, test } = self;
        writeln!(
            f,
            "{cpu:.3}\t{elapsed:.3}\t{}\t{program}\t{test}",
            if *has_passed { "passed" } else { "failed" }
        )
    }
}

/// The costs of tests, the highest first.
#[derive(Debug, PartialEq)]
pub struct Costs(Vec<Cost>);

impl Costs {
    pub(super) fn parse(text: &str) -> Self {
        let mut costs = Vec::from_iter(text.lines().filter_map(Cost::parse));
        costs.sort_by(|a, b| b.cpu.total_cmp(&a.cpu));
        Self(costs)
    }

    /// The file with those of the last command that has run tests.
    #[must_use]
    pub fn file(layout: &Layout) -> PathBuf {
        layout.target.join("test-costs.tsv")
    }

    /// Reads that file; there are none without it.
    #[must_use]
    pub fn last(layout: &Layout) -> Self {
        Self::parse(&fs::read_to_string(Self::file(layout)).unwrap_or_default())
    }

    pub(super) fn save(&self, layout: &Layout) -> Result<()> {
        if self.0.is_empty() {
            return Ok(());
        }
        let lines: String = self.0.iter().map(Cost::to_string).collect();
        let text = format!("CPU seconds\tseconds\tresult\tprogram\ttest\n{lines}");
        crate::file::update(&Self::file(layout), text.as_bytes(), 0o644)
    }

    /// The number of tests.
    #[must_use]
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// The tests that have failed.
    pub fn failed(&self) -> impl Iterator<Item = &Cost> {
        self.0.iter().filter(|cost| !cost.has_passed)
    }

    /// Tables of the most expensive tests and crates, with so many rows at most.
    #[must_use]
    pub fn render(&self, tests: usize, crates: usize) -> String {
        let mut by_test = Table::new(&["CPU S", "SECONDS", "TEST"]);
        for Cost { cpu, elapsed, test, .. } in self.0.iter().take(tests) {
            let name = test.chars().take(COLUMNS - "CPU S   SECONDS   ".len()).collect();
            by_test.row([format!("{cpu:.1}"), format!("{elapsed:.1}"), name]);
        }
        let mut sums: BTreeMap<&str, (f64, usize)> = BTreeMap::new();
        for cost in &self.0 {
            let (cpu, count) = sums.entry(cost.package()).or_default();
            (*cpu, *count) = (*cpu + cost.cpu, *count + 1);
        }
        let mut sums = Vec::from_iter(sums);
        sums.sort_by(|(_, a), (_, b)| b.0.total_cmp(&a.0));
        let all = ("all", (self.0.iter().map(|cost| cost.cpu).sum(), self.0.len()));
        let mut by_crate = Table::new(&["CPU S", "TESTS", "CRATE"]);
        for (name, (cpu, count)) in sums.into_iter().take(crates).chain([all]) {
            by_crate.row([format!("{cpu:.1}"), count.to_string(), name.to_owned()]);
        }
        format!("{}\n{}", by_test.render(), by_crate.render())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_a_daemon_counts_and_the_result_is_that_of_the_test() {
        let dir = tempfile::tempdir().unwrap();
        let record = dir.path().join("costs");
        fs::write(&record, "").unwrap();
        // The daemon works until the kernel ends it after about a second on a CPU. Its parent does not wait for it.
        let script = r#"daemon=$(setsid sh -c 'ulimit -t 1; while :; do :; done' >/dev/null 2>&1 & echo $!)
            for _ in $(seq 1200); do [ -d "/proc/$daemon" ] || exit 3; sleep 0.1; done"#;
        let code =
            measure(Command::new("sh").args(["-c", script]), "a::b".into(), "c".into(), &record).unwrap();
        let Costs(costs) = Costs::parse(&fs::read_to_string(record).unwrap());
        assert_eq!(code, ExitCode::from(3));
        assert!(costs.len() == 1 && costs[0].cpu > 0.5 && !costs[0].has_passed, "{costs:?}");
    }

    #[test]
    fn the_most_expensive_tests_and_crates_are_shown_in_80_columns() {
        let long = "x".repeat(99);
        let costs = Costs::parse(&format!(
            "CPU seconds\tseconds\n1\t9\tpassed\ta::t\tone\n3\t4\tfailed\tb\t{long}\n2.5\t3\tpassed\ta\ttwo\n"
        ));
        let expected = format!(
            "CPU S   SECONDS   TEST\n  3.0       4.0   {}\n  2.5       3.0   two\n\n\
             CPU S   TESTS   CRATE\n  3.5       2   a\n  6.5       3   all\n",
            &long[..62]
        );
        assert_eq!(costs.render(2, 1), expected);
        assert_eq!(Vec::from_iter(costs.failed().map(Cost::package)), ["b"]);
    }
}
