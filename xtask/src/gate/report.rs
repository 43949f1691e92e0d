//! The summary at the end of `cargo xtask test`.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use crate::cannot_run::{CannotRun, NotChecked};
use crate::nextest::Skips;
use crate::ui::Table;

/// The result of a group that this machine cannot run.
pub(super) const CANNOT_RUN: &str = "cannot run here";

/// What a group has cost.
#[derive(Default, Clone, Copy)]
pub(super) struct Time {
    pub(super) elapsed: Duration,
    /// That of the whole machine, because the daemons of clusters are no children of the gate. It includes groups in the background.
    pub(super) cpu: Option<Duration>,
}

/// Measures a [`Time`].
pub(super) struct Clock(Instant, Option<Duration>);

impl Clock {
    pub(super) fn start() -> Self {
        Self(Instant::now(), cpu_time())
    }

    pub(super) fn stop(&self) -> Time {
        let cpu = cpu_time().zip(self.1).map(|(now, start)| now.saturating_sub(start));
        Time { elapsed: self.0.elapsed(), cpu }
    }
}

/// How long all CPUs have been busy since the boot.
fn cpu_time() -> Option<Duration> {
    let stat = std::fs::read_to_string("/proc/stat").ok()?;
    let ticks: Vec<u64> = stat.split_whitespace().skip(1).map_while(|word| word.parse().ok()).collect();
    let [user, nice, system, _idle, _io, irq, softirq, ..] = ticks[..] else { return None };
    Some(Duration::from_millis(10 * (user + nice + system + irq + softirq)))
}

/// The results of the groups.
pub(super) struct Report {
    table: Table,
    /// Names of the groups that make the command fail.
    failed: Vec<String>,
    /// Why groups did not pass.
    reasons: Vec<String>,
    pub(super) skips: Skips,
    ci: bool,
}

impl Report {
    /// With `ci`, a group that cannot run is a failure.
    pub(super) fn new(ci: bool) -> Self {
        let table = Table::new(&["GROUP", "RESULT", "SECONDS", "CPU SECONDS"]);
        Self { table, failed: Vec::new(), reasons: Vec::new(), skips: Skips::default(), ci }
    }

    pub(super) fn add(&mut self, group: &str, time: Time, result: Result<()>) {
        let (verdict, fails) = match &result {
            Ok(()) => ("passed", false),
            Err(why) if why.is::<NotChecked>() => ("not checked", false),
            Err(why) if why.is::<CannotRun>() => (CANNOT_RUN, self.ci),
            Err(_) => ("FAILED", true),
        };
        self.failed.extend(fails.then(|| group.to_owned()));
        if let Err(why) = result {
            let reason = format!("{group}: {verdict}: {why:#}");
            eprintln!("{reason}");
            self.reasons.push(reason);
        }
        let cpu = time.cpu.map_or("-".to_owned(), |cpu| cpu.as_secs().to_string());
        self.table.row([group.to_owned(), verdict.to_owned(), time.elapsed.as_secs().to_string(), cpu]);
    }

    /// Repeats all reasons, because CI systems may keep only the end of a long log.
    fn render(&self) -> String {
        let reasons = self.reasons.iter().map(|reason| format!("{reason}\n"));
        [self.table.render()]
            .into_iter()
            .chain(self.skips.paragraphs())
            .chain(reasons)
            .collect::<Vec<_>>()
            .join("\n")
    }

    /// Prints the summary, and fails if a group has failed.
    pub(super) fn finish(self) -> Result<()> {
        println!("\n{}", self.render());
        if !self.failed.is_empty() {
            let why = if self.ci { " (with CI=true, what cannot run is a failure)" } else { "" };
            bail!("failed: {}{why}", self.failed.join(", "));
        }
        match self.skips.count() + self.reasons.len() {
            0 => println!("no group failed"),
            count => println!("no group failed; tests and groups that did not run: {count} (see above)"),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_database_is_reported_but_fails_no_run() {
        let mut report = Report::new(true);
        report.add("advisories", Time::default(), Err(NotChecked("no database".to_owned()).into()));
        assert!(report.failed.is_empty() && report.render().contains("no database"));
        report.add("bpf", Time::default(), Err(CannotRun("no root".to_owned()).into()));
        assert_eq!(report.failed, ["bpf"]);
    }
}
