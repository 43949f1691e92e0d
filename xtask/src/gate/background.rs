//! Groups of checks that run in processes of their own, beside the others.

use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::{Duration, SystemTime};
use std::{fs, io, thread};

use anyhow::{Context, Result, bail};

use super::Group;
use super::report::{CANNOT_RUN, Report, Time};
use crate::cannot_run::CannotRun;
use crate::layout::Layout;
use crate::run::command;
use crate::{builder, cache};

/// Lines of a failed group's log that are repeated at the end.
const LAST_LINES: usize = 40;

/// Runs its arguments with the nice value `$0`. The script also sets the nice value of its session, because with autogroup scheduling only
/// that value counts against the daemons of clusters.
///
/// Ctrl-C does not reach a new session. The script therefore kills its process group when the gate exits and the standard input closes.
const WITH_PRIORITY: &str = r#"{ echo "$0" >/proc/self/autogroup; } 2>/dev/null
exec 3<&0 </dev/null
{ read -r _ <&3; kill 0; } &
exec nice -n "$0" "$@" 3<&-"#;

/// A group that runs in a separate process, which writes to a log.
pub(super) struct Background<'a> {
    group: &'a Group,
    begun: SystemTime,
    process: Child,
    log: PathBuf,
}

impl<'a> Background<'a> {
    /// Starts the group, with a priority as for nice(1).
    pub(super) fn start(layout: &Layout, group: &'a Group, long: bool, niceness: i8) -> Result<Self> {
        eprintln!("\n=== {}: {}", group.name, group.about);
        // Build everything first: this group and the next ones must not do so at the same time.
        builder::build(layout, builder::Profile::Tests)?;
        let log = layout.target.join(format!("test-{}.log", group.name));
        let file = fs::File::create(&log).with_context(|| format!("{}", log.display()))?;
        eprintln!("... running in the background; its output follows later, and is in {}", log.display());
        // The build may have replaced this program's file. This path leads to the running program.
        let program = format!("/proc/{}/exe", std::process::id());
        let mut test = command("setsid");
        test.args(["sh", "-c", WITH_PRIORITY, &niceness.to_string(), &program]);
        test.args(["test", group.name]).args(long.then_some("--long"));
        // The gate saves the cache at its end, when no group installs a tool.
        test.env(cache::VARIABLE, cache::OFF);
        let process = test.stdin(Stdio::piped()).stdout(file.try_clone()?).stderr(file).spawn()?;
        Ok(Self { group, begun: SystemTime::now(), process, log })
    }

    /// Waits for its end, prints its output and adds its result to the report.
    pub(super) fn finish(mut self, report: &mut Report) {
        eprintln!("\n=== {}: {}", self.group.name, self.group.about);
        let result = self.wait();
        // The process may have ended long ago, with its last output.
        let ended = fs::metadata(&self.log).and_then(|log| log.modified()).unwrap_or(self.begun);
        let elapsed = ended.duration_since(self.begun).unwrap_or_default();
        report.add(self.group.name, Time { elapsed, cpu: None }, result);
    }

    fn wait(&mut self) -> Result<()> {
        // What it has printed so far, and then its progress.
        let mut log = fs::File::open(&self.log)?;
        let status = loop {
            let status = self.process.try_wait()?;
            io::copy(&mut log, &mut io::stderr())?;
            match status {
                Some(status) => break status,
                None => thread::sleep(Duration::from_millis(200)),
            }
        };
        let output = fs::read_to_string(&self.log)?;
        let start = format!("{}: {CANNOT_RUN}: ", self.group.name);
        if let Some(why) = output.lines().find_map(|line| line.strip_prefix(&start)) {
            return Err(CannotRun(why.to_owned()).into());
        }
        match status.success() {
            true => Ok(()),
            false => {
                let lines: Vec<&str> = output.lines().collect();
                let end = lines[lines.len().saturating_sub(LAST_LINES)..].join("\n");
                bail!("the end of {}:\n{end}", self.log.display())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn a_group_ends_with_the_gate() {
        let mut group = command("setsid");
        group.args(["sh", "-c", WITH_PRIORITY, "1", "sleep", "100"]).stdin(Stdio::piped());
        // Waiting closes the standard input.
        assert_eq!(group.spawn().unwrap().wait().unwrap().signal(), Some(nix::libc::SIGTERM));
    }
}
