//! Background processes. They are identified by pid *and* start time, because the kernel reuses pids.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
pub use skep_testing::wait::within as until;

/// A process. Another process that reuses its pid is not equal to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Process {
    /// Process id.
    pub pid: i32,
    /// Start time in clock ticks since boot, field 22 of `/proc/PID/stat`.
    pub started: u64,
}

/// Fields of `/proc/PID/stat`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stat {
    /// Program name, truncated to 15 bytes.
    pub name: String,
    /// State letter; `Z` is a zombie.
    pub state: char,
    /// Parent's pid.
    pub parent: i32,
    /// User and system time, in clock ticks.
    pub ticks: u64,
    /// The same for the children that it has waited for.
    pub ticks_of_children: u64,
    /// Start time in clock ticks since boot.
    pub started: u64,
}

impl Stat {
    /// Reads `/proc/PID/stat`; `None` when there is no such process.
    #[must_use]
    pub fn of(pid: i32) -> Option<Self> {
        Self::parse(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
    }

    /// The name is in parentheses and may contain any character, so the fields are those after the last parenthesis.
    fn parse(text: &str) -> Option<Self> {
        let (before, after) = text.rsplit_once(')')?;
        let name = before.split_once('(')?.1.to_owned();
        let fields: Vec<&str> = after.split_whitespace().collect();
        let number = |index: usize| fields.get(index)?.parse::<u64>().ok();
        Some(Stat {
            name,
            state: fields.first()?.chars().next()?,
            parent: fields.get(1)?.parse().ok()?,
            ticks: number(11)? + number(12)?,
            ticks_of_children: number(13)? + number(14)?,
            started: number(19)?,
        })
    }
}

/// Number of threads of a process, including an ended main thread.
fn threads(pid: i32) -> usize {
    fs::read_dir(format!("/proc/{pid}/task")).map_or(0, |tasks| tasks.count())
}

impl Process {
    /// The running process with this pid.
    #[must_use]
    pub fn now(pid: i32) -> Option<Self> {
        let stat = Stat::of(pid)?;
        // The main thread may have ended while another one waits for the disk. Until that one ends, the
        // process holds its ports and locks.
        let ended = stat.state == 'Z' && threads(pid) <= 1;
        (!ended).then_some(Process { pid, started: stat.started })
    }

    /// Whether it runs. Reaps it if it is an ended child of this process.
    #[must_use]
    pub fn alive(&self) -> bool {
        let alive = Self::now(self.pid) == Some(*self);
        if !alive {
            let _ = waitpid(Pid::from_raw(self.pid), Some(WaitPidFlag::WNOHANG));
        }
        alive
    }

    /// Sends a signal if it runs.
    pub fn signal(&self, signal: Signal) {
        if self.alive() {
            let _ = kill(Pid::from_raw(self.pid), signal);
        }
    }

    /// Sends SIGKILL to it and its descendants if it runs.
    pub fn kill_with_descendants(&self) {
        if self.alive() {
            let all = with_descendants(&BTreeSet::from([self.pid]), &all());
            all.into_iter().filter_map(Process::now).for_each(|process| process.signal(Signal::SIGKILL));
        }
    }

    /// Waits until it has ended; returns `false` at the time limit.
    #[must_use]
    pub fn wait_gone(&self, limit: Duration) -> bool {
        until(limit, || !self.alive())
    }

    /// Reads a pid file; `None` when it does not exist.
    ///
    /// # Errors
    /// When the file cannot be read or is malformed.
    pub fn read(file: &Path) -> Result<Option<Self>> {
        crate::json::read(file)
    }

    /// Writes a pid file for [`Process::read`].
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn write(&self, file: &Path) -> Result<()> {
        fs::write(file, serde_json::to_vec(self)?).with_context(|| format!("{}", file.display()))
    }
}

/// Starts a daemon in a new session, with its output appended to `log`.
///
/// # Errors
/// When it cannot be started.
pub fn daemon(command: &std::process::Command, log: &Path) -> Result<Process> {
    let out =
        File::options().create(true).append(true).open(log).with_context(|| format!("{}", log.display()))?;
    // setsid(1) keeps the pid: it forks only if it is a process group leader, and a new process is not.
    let mut setsid = crate::run::command("setsid");
    setsid.arg(command.get_program());
    let mut daemon = crate::run::wrapped(setsid, command.get_args(), command);
    let child = daemon
        .stdin(Stdio::null())
        .stdout(out.try_clone()?)
        .stderr(out)
        .spawn()
        .with_context(|| format!("cannot start {}", crate::run::describe(command)))?;
    let pid = i32::try_from(child.id())?;
    match Process::now(pid) {
        Some(process) => Ok(process),
        None => bail!("{} exited immediately: {}", crate::run::describe(command), last_message(log)),
    }
}

/// Calls `work` for all items in parallel, with a thread for each.
///
/// # Errors
/// The first error, after all threads have ended.
pub fn in_parallel<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> Result<R> + Sync) -> Result<Vec<R>> {
    map_in_parallel(items, work).into_iter().collect()
}

/// As [`in_parallel`], but returns the result of each item.
pub fn map_in_parallel<T: Sync, R: Send>(
    items: &[T],
    work: impl Fn(&T) -> Result<R> + Sync,
) -> Vec<Result<R>> {
    std::thread::scope(|scope| {
        let work = &work;
        let threads: Vec<_> = items.iter().map(|item| scope.spawn(move || work(item))).collect();
        let joined = threads.into_iter().map(std::thread::ScopedJoinHandle::join);
        joined.map(|result| result.unwrap_or_else(|_| bail!("a thread panicked"))).collect()
    })
}

/// The last lines of a log.
#[must_use]
pub fn tail(log: &Path, lines: usize) -> String {
    let text = fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let all: Vec<&str> = text.trim_end().lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}

/// The last message of a log, without the stack trace that may follow it.
#[must_use]
pub fn last_message(log: &Path) -> String {
    let text = fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    text.lines().rev().find(|line| !is_trace(line)).unwrap_or("it logged nothing").trim().to_owned()
}

/// Whether a line belongs to a stack trace, as the standard library and anyhow print it, or is empty.
fn is_trace(line: &str) -> bool {
    let text = line.trim();
    let frame = text.split_once(": ").is_some_and(|(number, _)| number.parse::<u32>().is_ok());
    text.is_empty()
        || line.starts_with(' ') && (frame || text.starts_with("at "))
        || text.eq_ignore_ascii_case("stack backtrace:")
        || text.starts_with("note: ")
}

/// All processes by pid.
#[must_use]
pub fn all() -> BTreeMap<i32, Stat> {
    let Ok(entries) = fs::read_dir("/proc") else { return BTreeMap::new() };
    entries
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok())
        .filter_map(|pid| Some((pid, Stat::of(pid)?)))
        .collect()
}

/// The command line of a process.
#[must_use]
pub fn command_line(pid: i32) -> Vec<String> {
    let bytes = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    bytes.split(|&byte| byte == 0).map(|word| String::from_utf8_lossy(word).into_owned()).collect()
}

/// `roots` and their descendants.
#[must_use]
pub fn with_descendants(roots: &BTreeSet<i32>, all: &BTreeMap<i32, Stat>) -> BTreeSet<i32> {
    let mut found = roots.clone();
    loop {
        let more: Vec<i32> = all
            .iter()
            .filter(|(pid, stat)| found.contains(&stat.parent) && !found.contains(pid))
            .map(|(pid, _)| *pid)
            .collect();
        if more.is_empty() {
            return found;
        }
        found.extend(more);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn program_name_with_parentheses_does_not_shift_fields() {
        let line = "42 (a) S (b) S 7 42 42 0 -1 4194560 1 2 3 4 50 60 5 4 20 0 1 0 12345 1 2";
        let stat = Stat::parse(line).unwrap();
        assert_eq!(
            stat,
            Stat {
                name: "a) S (b".into(),
                state: 'S',
                parent: 7,
                ticks: 110,
                ticks_of_children: 9,
                started: 12345
            }
        );
        assert_eq!(Stat::parse("garbage"), None);
    }

    #[test]
    fn reused_pid_is_another_process() {
        let me = Process::now(std::process::id() as i32).unwrap();
        assert!(me.alive());
        assert!(!Process { started: me.started + 1, ..me }.alive());
    }

    #[test]
    fn daemon_writes_its_log_and_can_be_ended() {
        let log = std::env::temp_dir().join(format!("skep-xtask-daemon-{}", std::process::id()));
        let mut command = std::process::Command::new("sh");
        command.args(["-c", "echo $SAID; exec sleep 60"]).env("SAID", "hello");
        let process = daemon(&command, &log).unwrap();
        assert!(until(Duration::from_secs(10), || tail(&log, 1) == "hello"));
        assert!(process.alive());
        process.signal(Signal::SIGKILL);
        assert!(process.wait_gone(Duration::from_secs(10)));
        fs::remove_file(log).unwrap();
    }

    #[test]
    fn last_message_is_no_stack_trace() {
        let log = std::env::temp_dir().join(format!("skep-xtask-message-{}", std::process::id()));
        let trace = "stack backtrace:\n   0: std::panicking::begin\n             at /rustc/src/panicking.rs:5\n  12: main\nnote: run with X\n";
        fs::write(&log, format!("started\nport 6443: address in use\n{trace}\n")).unwrap();
        assert_eq!(last_message(&log), "port 6443: address in use");
        fs::write(&log, format!("old\n{trace}12: a message of the next start\n")).unwrap();
        assert_eq!(last_message(&log), "12: a message of the next start");
        fs::remove_file(&log).unwrap();
        assert_eq!(last_message(&log), "it logged nothing");
    }

    #[test]
    fn descendants_of_all_generations_are_found() {
        let stat = |parent| Stat {
            name: String::new(),
            state: 'S',
            parent,
            ticks: 0,
            ticks_of_children: 0,
            started: 0,
        };
        let all = BTreeMap::from([(1, stat(0)), (2, stat(1)), (3, stat(2)), (4, stat(3)), (5, stat(1))]);
        assert_eq!(with_descendants(&BTreeSet::from([2]), &all), BTreeSet::from([2, 3, 4]));
    }
}
