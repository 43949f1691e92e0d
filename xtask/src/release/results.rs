//! The results of the steps, each with the commit on which it ran, and what they mean for a release.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use skep_base::file::{Durability, replace};

use super::steps::{Kind, Step};
use crate::publish::VERSION;
use crate::{commit, json, ui};

/// The assumed duration of a check that has never passed or failed.
const UNKNOWN_DURATION: Duration = Duration::from_secs(30 * 60);

/// The last result of a step.
#[derive(Debug, Serialize, Deserialize)]
struct Record {
    commit: String,
    version: String,
    outcome: Outcome,
    seconds: u64,
    /// The time of the last attempt, also of one without a result, in seconds since 1970.
    tried: u64,
    /// The later commit for which the author has decided not to repeat the step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    kept_for: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Outcome {
    /// The check has passed, and the author has decided to repeat it on a later commit.
    ToRepeat,
    /// The step runs, or was interrupted.
    Unfinished,
    /// The machine lacks something that the step or one of its tests needs.
    CannotRun,
    Failed,
    /// The check has passed after a failure on the same commit, which counts as a failure.
    Flaky,
    Passed,
}

impl Outcome {
    fn is_failure(self) -> bool {
        matches!(self, Outcome::Failed | Outcome::Flaky)
    }

    /// Whether it says something about the product.
    fn is_verdict(self) -> bool {
        !matches!(self, Outcome::ToRepeat | Outcome::Unfinished | Outcome::CannotRun)
    }
}

/// The records of a table of steps, and the commit that is released.
pub(super) struct Results<'a> {
    pub(super) steps: &'a [Step],
    pub(super) root: &'a Path,
    /// The commit that is checked. A commit of nothing but records does not change it.
    pub(super) commit: String,
    /// The commit from which the files are built.
    pub(super) head: String,
    history: Vec<String>,
    in_repository: PathBuf,
    beside_files: PathBuf,
    records: BTreeMap<&'static str, Record>,
}

impl<'a> Results<'a> {
    pub(super) fn read(steps: &'a [Step], root: &'a Path, dir: &Path) -> Result<Self> {
        let mut results = Self {
            steps,
            root,
            commit: commit::last(root)?,
            head: commit::head(root)?,
            history: commit::history(root)?,
            in_repository: root.join(commit::RELEASE_RECORD),
            beside_files: dir.join("results.json"),
            records: BTreeMap::new(),
        };
        for file in [&results.in_repository, &results.beside_files] {
            let mut found: BTreeMap<String, Record> = json::read(file)
                .context("the results are damaged: remove their file to run its steps again")?
                .unwrap_or_default();
            let own = Vec::from_iter(results.steps_in(file));
            results.records.extend(own.into_iter().filter_map(|name| Some((name, found.remove(name)?))));
        }
        Ok(results)
    }

    fn file_of(&self, step: &Step) -> &Path {
        if step.kind.is_local() { &self.beside_files } else { &self.in_repository }
    }

    fn steps_in(&self, file: &Path) -> impl Iterator<Item = &'static str> {
        self.steps.iter().filter(move |step| self.file_of(step) == file).map(|step| step.name)
    }

    /// The commit on which a step runs now.
    fn commit_of(&self, name: &str) -> &String {
        let is_local = self.steps.iter().any(|step| step.name == name && step.kind.is_local());
        if is_local { &self.head } else { &self.commit }
    }

    /// The outcome of a step on the present commit.
    fn present(&self, name: &str) -> Option<Outcome> {
        let last = self.records.get(name)?;
        (last.commit == *self.commit_of(name) && last.version == VERSION).then_some(last.outcome)
    }

    /// The pass of a step on an earlier commit of this branch and this version.
    fn earlier_pass(&self, name: &str) -> Option<&Record> {
        let last = self.records.get(name).filter(|_| self.present(name).is_none())?;
        (last.outcome == Outcome::Passed && last.version == VERSION && self.history.contains(&last.commit))
            .then_some(last)
    }

    fn is_kept(&self, name: &str) -> bool {
        self.earlier_pass(name).is_some_and(|last| last.kept_for.as_ref() == Some(&self.commit))
    }

    /// Whether a step has passed on the present commit, or its pass is kept for that commit.
    pub(super) fn has_passed(&self, name: &str) -> bool {
        self.present(name) == Some(Outcome::Passed) || self.is_kept(name)
    }

    /// The blocking checks whose passes the author may keep.
    pub(super) fn keepable(&self) -> Vec<&'static str> {
        let checks = self.steps.iter().filter(|step| step.kind == Kind::Blocking).map(|step| step.name);
        checks.filter(|name| self.earlier_pass(name).is_some()).collect()
    }

    /// Records that these blocking checks have to run again, and that the earlier passes of the others count for the present commit.
    pub(super) fn repeat_only(&mut self, names: &[String]) -> Result<()> {
        commit::clean(self.root)?;
        for name in names {
            ensure!(
                self.steps.iter().any(|step| step.name == name && step.kind == Kind::Blocking),
                "{name} is no check whose result can be kept: see `cargo xtask release --list`"
            );
        }
        let keepable = self.keepable();
        for (name, last) in self.records.iter_mut().filter(|(name, _)| keepable.contains(name)) {
            (last.outcome, last.kept_for) = match names.iter().any(|named| named == name) {
                true => (Outcome::ToRepeat, None),
                false => (Outcome::Passed, Some(self.commit.clone())),
            };
        }
        self.write(&self.in_repository)
    }

    /// Whether the last result of a step is a failure, on whichever commit.
    fn has_failed(&self, step: &Step) -> bool {
        self.records.get(step.name).is_some_and(|last| last.outcome.is_failure())
    }

    /// Whether a check has failed on the present commit, so that a pass would not count.
    pub(super) fn needs_fix(&self, step: &Step) -> bool {
        step.kind != Kind::Build && self.present(step.name).is_some_and(Outcome::is_failure)
    }

    /// The steps that block the release.
    pub(super) fn missing(&self) -> Vec<&'a Step> {
        let blocks =
            |step: &&Step| self.has_failed(step) || step.kind.is_blocking() && !self.has_passed(step.name);
        self.steps.iter().filter(blocks).collect()
    }

    /// The checks for `--stalest`: first the failed ones, and then those whose last attempt is the oldest.
    pub(super) fn stalest(&self) -> Vec<&'a Step> {
        let is_measured = |last: &Record| last.outcome == Outcome::Passed && last.version == VERSION;
        let mut due = Vec::from_iter(self.steps.iter().filter(|step| match step.kind {
            Kind::Periodic => !self.has_passed(step.name),
            Kind::Figures => !self.records.get(step.name).is_some_and(is_measured),
            Kind::Build | Kind::Local | Kind::Blocking => false,
        }));
        due.sort_by_key(|step| (!self.has_failed(step), self.records.get(step.name).map(|last| last.tried)));
        due
    }

    /// How long a step will probably take.
    pub(super) fn duration(&self, step: &Step) -> Duration {
        let last = self.records.get(step.name).filter(|last| last.outcome.is_verdict());
        last.map_or(UNKNOWN_DURATION, |last| Duration::from_secs(last.seconds))
    }

    /// Records an attempt, and returns the outcome that counts. An attempt without a verdict leaves a check's last verdict in place.
    pub(super) fn record(&mut self, step: &Step, outcome: Outcome, seconds: u64) -> Result<Outcome> {
        let outcome =
            if outcome == Outcome::Passed && self.needs_fix(step) { Outcome::Flaky } else { outcome };
        let tried = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        match self.records.get_mut(step.name) {
            Some(last) if step.kind != Kind::Build && last.outcome.is_verdict() && !outcome.is_verdict() => {
                last.tried = tried;
            }
            _ => {
                let (commit, version) = (self.commit_of(step.name).clone(), VERSION.to_owned());
                let record = Record { commit, version, outcome, seconds, tried, kept_for: None };
                self.records.insert(step.name, record);
            }
        }
        // The local steps that have used the former output of this one have to run again.
        let mut outdated = vec![step.name];
        for later in self.steps.iter().filter(|later| later.kind.is_local()) {
            if later.after.iter().any(|name| outdated.contains(name)) {
                self.records.retain(|name, last| *name != later.name || last.outcome.is_failure());
                outdated.push(later.name);
            }
        }
        self.write(self.file_of(step))?;
        Ok(outcome)
    }

    /// Writes one line for each result.
    fn write(&self, file: &Path) -> Result<()> {
        let mut lines = Vec::new();
        for (name, last) in &self.records {
            if self.steps_in(file).any(|own| own == *name) {
                lines.push(format!("  {name:?}: {}", serde_json::to_string(last)?));
            }
        }
        let text = format!("{{\n{}\n}}\n", lines.join(",\n"));
        replace(file, text.as_bytes(), 0o644, Durability::New).with_context(|| format!("{}", file.display()))
    }

    /// Fails if the checkout has changes, or is on another commit than when the results were read.
    pub(super) fn ensure_unchanged(&self, step: &Step) -> Result<()> {
        let (before, last) = (self.commit_of(step.name), commit::clean(self.root)?);
        let now = if step.kind.is_local() { commit::head(self.root)? } else { last };
        ensure!(now == *before, "the checkout has moved from {before} to {now}: run the command again");
        Ok(())
    }

    /// The result of a step, as the list shows it.
    pub(super) fn state(&self, name: &str) -> &'static str {
        match self.records.get(name).map(|last| last.outcome) {
            None => "not run",
            Some(Outcome::ToRepeat) => "to repeat",
            Some(Outcome::Unfinished) => "unfinished",
            Some(Outcome::CannotRun) => "cannot run",
            Some(Outcome::Failed | Outcome::Flaky) => "FAILED",
            Some(Outcome::Passed) if self.is_kept(name) => "kept",
            Some(Outcome::Passed) if self.has_passed(name) => "passed",
            Some(Outcome::Passed) if self.earlier_pass(name).is_some() => "earlier",
            Some(Outcome::Passed) => "outdated",
        }
    }

    /// Tables of the steps with their results and needs, and a count of the results.
    pub(super) fn render(&self) -> String {
        let parts = [(true, "BLOCKING STEP"), (false, "OTHER CHECK")].map(|(is_blocking, title)| {
            let mut table = ui::Table::new(&[title, "RESULT", "COMMIT", "CONTENT"]);
            let mut counts = BTreeMap::<&str, usize>::new();
            for step in self.steps.iter().filter(|step| step.kind.is_blocking() == is_blocking) {
                let (last, state) = (self.records.get(step.name), self.state(step.name));
                let commit = last.map(|last| format!("{:.8}", last.commit)).unwrap_or_default();
                table.row([step.name, state, commit.as_str(), step.about].map(str::to_owned));
                *counts.entry(state).or_default() += 1;
                let mut note = |text: &str| table.row(["", "", "", text].map(str::to_owned));
                if last.is_some_and(|last| last.outcome == Outcome::Flaky) {
                    note("  passed only when repeated");
                }
                if !step.flags.is_empty() && !self.has_passed(step.name) {
                    note(&format!("  needs --{}", step.flags.join(" and --")));
                }
            }
            let counts = Vec::from_iter(counts.iter().map(|(state, count)| format!("{count} {state}")));
            format!("{}({})\n", table.render(), counts.join(", "))
        });
        parts.join("\n")
    }
}
