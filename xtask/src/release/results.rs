//! The results of the steps, each with its commit, and the choice of the steps that still have to run.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use serde::{Deserialize, Serialize};
use skep_base::file::{Durability, replace};

use super::steps::{Kind, Step};
use crate::{commit, json, ui};

/// The last run of a step.
#[derive(Debug, Serialize, Deserialize)]
struct Record {
    commit: String,
    outcome: Outcome,
    seconds: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Outcome {
    /// The step runs, or was interrupted.
    Unfinished,
    Failed,
    Passed,
    /// A benchmark has kept all promises, but missed this many goals of tuning.
    MissedGoals(usize),
}

impl Outcome {
    fn text(self) -> String {
        match self {
            Outcome::Unfinished => "unfinished".to_owned(),
            Outcome::Failed => "failed".to_owned(),
            Outcome::Passed => "passed".to_owned(),
            Outcome::MissedGoals(1) => "missed 1 goal".to_owned(),
            Outcome::MissedGoals(count) => format!("missed {count} goals"),
        }
    }
}

/// The records of a table of steps, and the commits that are released.
pub(super) struct Results<'a> {
    steps: &'a [Step],
    root: &'a Path,
    pub(super) commit: String,
    /// The last commit that changed the product.
    pub(super) product: String,
    /// The file for the results of checks.
    in_repository: PathBuf,
    /// The file for the other results.
    beside_files: PathBuf,
    records: BTreeMap<&'static str, Record>,
}

impl<'a> Results<'a> {
    pub(super) fn read(steps: &'a [Step], root: &'a Path, dir: &Path) -> Result<Self> {
        let mut results = Self {
            steps,
            root,
            commit: commit::ALL.last(root)?,
            product: commit::PRODUCT.last(root)?,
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
        if step.kind == Kind::Check { &self.in_repository } else { &self.beside_files }
    }

    fn steps_in(&self, file: &Path) -> impl Iterator<Item = &'static str> {
        self.steps.iter().filter(move |step| self.file_of(step) == file).map(|step| step.name)
    }

    /// The commit for which the result of a step counts.
    fn commit_of(&self, step: &Step) -> &str {
        if step.kind.inputs() == commit::PRODUCT { &self.product } else { &self.commit }
    }

    pub(super) fn has_passed(&self, name: &str) -> bool {
        let last = self.steps.iter().find(|step| step.name == name).zip(self.records.get(name));
        last.is_some_and(|(step, last)| {
            last.commit == self.commit_of(step)
                && matches!(last.outcome, Outcome::Passed | Outcome::MissedGoals(_))
        })
    }

    /// The names of the steps that have not passed on this commit.
    pub(super) fn missing(&self) -> Vec<&'static str> {
        self.steps.iter().map(|step| step.name).filter(|name| !self.has_passed(name)).collect()
    }

    /// Why a step cannot run now. `flags` are those that are given.
    fn obstacle(&self, step: &Step, flags: &[&str]) -> Option<String> {
        let flag = step.flags.iter().find(|flag| !flags.contains(flag)).map(|flag| format!("needs --{flag}"));
        flag.or_else(|| {
            step.after.iter().find(|name| !self.has_passed(name)).map(|name| format!("needs the step {name}"))
        })
    }

    fn record(&mut self, step: &Step, outcome: Outcome, seconds: u64) -> Result<()> {
        let commit = self.commit_of(step).to_owned();
        self.records.insert(step.name, Record { commit, outcome, seconds });
        // The steps that have used the former output of this one have to run again.
        let mut outdated = vec![step.name];
        for later in self.steps {
            if later.after.iter().any(|name| outdated.contains(name)) {
                self.records.remove(later.name);
                outdated.push(later.name);
            }
        }
        let file = self.file_of(step);
        let own =
            BTreeMap::from_iter(self.steps_in(file).filter_map(|name| self.records.get_key_value(name)));
        let text = serde_json::to_string_pretty(&own)? + "\n";
        replace(file, text.as_bytes(), 0o644, Durability::New).with_context(|| format!("{}", file.display()))
    }

    fn ensure_clean(&self, step: &Step) -> Result<()> {
        let (before, now) = (self.commit_of(step), step.kind.inputs().clean(self.root)?);
        ensure!(now == before, "the checkout has moved from {before} to {now}: run the command again");
        Ok(())
    }

    /// Runs the named steps, or all that have not passed. A failure stops only the steps that depend on the failed one. `execute`
    /// returns the number of missed goals.
    pub(super) fn run(
        &mut self,
        names: &[String],
        flags: &[&str],
        mut execute: impl FnMut(&Step, &ui::Step) -> Result<usize>,
    ) -> Result<()> {
        if let Some(unknown) = names.iter().find(|name| !self.steps.iter().any(|step| step.name == **name)) {
            bail!("there is no step {unknown}: see `cargo xtask release --list`");
        }
        commit::ALL.clean(self.root)?;
        let steps = self.steps;
        for (number, step) in steps.iter().enumerate() {
            let is_named = names.iter().any(|name| name == step.name);
            if !is_named && (!names.is_empty() || self.has_passed(step.name)) {
                continue;
            }
            let title = format!("[{}/{}] {}", number + 1, steps.len(), step.name);
            if let Some(obstacle) = self.obstacle(step, flags) {
                ensure!(!is_named, "the step {} {obstacle}", step.name);
                eprintln!("--  {title}: skipped, because it {obstacle}");
                continue;
            }
            self.ensure_clean(step)?;
            self.record(step, Outcome::Unfinished, 0)?;
            let (progress, begun) = (ui::Step::begin(title), Instant::now());
            let result = execute(step, &progress);
            self.ensure_clean(step).with_context(|| format!("the result of {} does not count", step.name))?;
            let outcome = match result {
                Ok(0) => Outcome::Passed,
                Ok(missed) => Outcome::MissedGoals(missed),
                Err(_) => Outcome::Failed,
            };
            self.record(step, outcome, begun.elapsed().as_secs())?;
            match result {
                Ok(0) => progress.done(""),
                Ok(_) => progress.done(&outcome.text()),
                Err(error) => {
                    drop(progress);
                    eprintln!("{error:#}");
                }
            }
        }
        Ok(())
    }

    /// A table of the steps, with the results of those that have run and the needs of the others.
    pub(super) fn render(&self) -> String {
        let mut table = ui::Table::new(&["STEP", "RESULT", "CONTENT"]);
        for step in self.steps {
            let result = match self.records.get(step.name) {
                Some(last) if last.commit == self.commit_of(step) => last.outcome.text(),
                Some(_) => "outdated".to_owned(),
                None => "not run".to_owned(),
            };
            table.row([step.name.to_owned(), result, step.about.to_owned()]);
            if !step.flags.is_empty() && !self.has_passed(step.name) {
                table.row([
                    String::new(),
                    String::new(),
                    format!("  needs --{}", step.flags.join(" and --")),
                ]);
            }
        }
        table.render()
    }
}
