//! The results of the steps, each with the digest of its inputs, and what they mean for a release.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use skep_base::file::{Durability, replace};

use super::inputs::Tree;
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
    /// See [`Step::digest`]. Results without a digest are outdated.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    inputs: String,
    outcome: Outcome,
    seconds: u64,
    /// The time of the last attempt, also of one without a result, in seconds since 1970.
    tried: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Outcome {
    /// The step runs, or was interrupted.
    Unfinished,
    /// The machine lacks something that the step or one of its tests needs.
    CannotRun,
    Failed,
    /// The check has passed after a failure on the same inputs, which counts as a failure.
    Flaky,
    Passed,
}

impl Outcome {
    fn is_failure(self) -> bool {
        matches!(self, Outcome::Failed | Outcome::Flaky)
    }

    /// Whether it says something about the product.
    fn is_verdict(self) -> bool {
        !matches!(self, Outcome::Unfinished | Outcome::CannotRun)
    }
}

/// The records of a table of steps, and the commit that is released.
pub(super) struct Results<'a> {
    pub(super) steps: &'a [Step],
    pub(super) root: &'a Path,
    pub(super) commit: String,
    /// The present digest of each step.
    digests: BTreeMap<&'static str, String>,
    in_repository: PathBuf,
    beside_files: PathBuf,
    records: BTreeMap<&'static str, Record>,
}

impl<'a> Results<'a> {
    pub(super) fn read(steps: &'a [Step], root: &'a Path, dir: &Path) -> Result<Self> {
        let tree = Tree::read(root)?;
        let mut results = Self {
            steps,
            root,
            commit: commit::ALL.last(root)?,
            digests: steps.iter().map(|step| (step.name, step.digest(&tree))).collect(),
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

    /// The outcome of a step on its present inputs.
    fn present(&self, name: &str) -> Option<Outcome> {
        let last = self.records.get(name)?;
        (Some(&last.inputs) == self.digests.get(name)).then_some(last.outcome)
    }

    /// Whether a step has passed on its present inputs.
    pub(super) fn has_passed(&self, name: &str) -> bool {
        self.present(name) == Some(Outcome::Passed)
    }

    /// Whether the last result of a step is a failure, on whichever inputs.
    fn has_failed(&self, step: &Step) -> bool {
        self.records.get(step.name).is_some_and(|last| last.outcome.is_failure())
    }

    /// Whether a check has failed on its present inputs, so that a pass would not count.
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
                let (commit, version) = (self.commit.clone(), VERSION.to_owned());
                let inputs = self.digests[step.name].clone();
                self.records.insert(step.name, Record { commit, version, inputs, outcome, seconds, tried });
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
        let file = self.file_of(step);
        let own =
            BTreeMap::from_iter(self.steps_in(file).filter_map(|name| self.records.get_key_value(name)));
        let text = serde_json::to_string_pretty(&own)? + "\n";
        replace(file, text.as_bytes(), 0o644, Durability::New)
            .with_context(|| format!("{}", file.display()))?;
        Ok(outcome)
    }

    /// Fails if the checkout has changes, or if a commit has changed the inputs of a step since the results were read.
    pub(super) fn ensure_unchanged(&self, step: &Step) -> Result<()> {
        let now = commit::ALL.clean(self.root)?;
        ensure!(
            now == self.commit || step.digest(&Tree::read(self.root)?) == self.digests[step.name],
            "the checkout has moved from {} to {now}: run the command again",
            self.commit
        );
        Ok(())
    }

    /// The result of a step, as the list shows it.
    pub(super) fn state(&self, name: &str) -> &'static str {
        match self.records.get(name).map(|last| last.outcome) {
            None => "not run",
            Some(Outcome::Unfinished) => "unfinished",
            Some(Outcome::CannotRun) => "cannot run",
            Some(Outcome::Failed | Outcome::Flaky) => "FAILED",
            Some(Outcome::Passed) if self.has_passed(name) => "passed",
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
