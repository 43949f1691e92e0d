//! Chooses steps and runs them.

use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

use super::results::{Outcome, Results};
use super::steps::{Kind, Lane, Step};
use crate::cannot_run::{CannotRun, NotChecked};
use crate::{commit, proc, ui};

/// Which steps run.
#[derive(Clone, Copy)]
pub(super) enum Choice<'a> {
    /// Those that block the release.
    Missing,
    /// Those that make the files.
    Files,
    /// The stalest checks that fit into this time.
    Stalest(Duration),
    /// These, whatever their results are.
    Named(&'a [String]),
}

/// The error of a step that was stopped by a signal.
#[derive(Debug)]
pub(super) struct Interrupted;

impl fmt::Display for Interrupted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the step was interrupted: run the command again to continue")
    }
}

impl std::error::Error for Interrupted {}

impl Choice<'_> {
    fn steps<'a>(self, results: &Results<'a>) -> Result<Vec<&'a Step>> {
        let all = results.steps;
        Ok(match self {
            Choice::Missing | Choice::Files => {
                let missing = results.missing();
                // A local step that has passed has to run again after a step before it.
                let is_chosen = |step: &&Step| match self {
                    Choice::Files => step.kind == Kind::Build,
                    _ => step.kind.is_local() || missing.iter().any(|other| other.name == step.name),
                };
                all.iter().filter(is_chosen).collect()
            }
            Choice::Stalest(_) => results.stalest(),
            Choice::Named(names) => {
                if let Some(unknown) = names.iter().find(|name| !all.iter().any(|step| step.name == **name)) {
                    bail!("there is no step {unknown}: see `cargo xtask release --list`");
                }
                all.iter().filter(|step| names.iter().any(|name| name == step.name)).collect()
            }
        })
    }

    /// Why a step cannot run after the time `spent`. `flags` are those that are given.
    pub(super) fn obstacle(
        self,
        results: &Results<'_>,
        step: &Step,
        flags: &[&str],
        spent: Duration,
    ) -> Option<String> {
        if let Some(flag) = step.flags.iter().find(|flag| !flags.contains(flag)) {
            return Some(format!("needs --{flag}"));
        }
        if let Some(name) = step.after.iter().find(|name| !results.has_passed(name)) {
            return Some(format!("needs the step {name}"));
        }
        let duration = results.duration(step);
        match self {
            Choice::Named(_) => None,
            _ if results.needs_fix(step) => Some("has failed: commit a fix".to_owned()),
            Choice::Stalest(time) if duration > time.saturating_sub(spent) => {
                Some(format!("needs {} min", duration.as_secs().div_ceil(60)))
            }
            _ => None,
        }
    }
}

/// Runs steps, and returns the outcomes of those that ran. A failure stops only the steps that depend on the failed one.
pub(super) fn run(
    results: Results<'_>,
    choice: Choice<'_>,
    flags: &[&str],
    execute: impl Fn(&Step, &ui::Step) -> Result<()> + Sync,
) -> Result<Vec<Outcome>> {
    let steps = Vec::from_iter((1_usize..).zip(choice.steps(&results)?));
    commit::clean(results.root)?;
    let (results, begun, is_named) =
        (Mutex::new(results), Instant::now(), matches!(choice, Choice::Named(_)));
    let run_lane = |batch: &[(usize, &Step)], lane: Option<Lane>| -> Result<Vec<Outcome>> {
        let mut outcomes = Vec::new();
        for (number, step) in batch.iter().filter(|(_, step)| step.lane == lane) {
            if !is_named && locked(&results).has_passed(step.name) {
                continue;
            }
            let title = format!("[{number}/{}] {}", steps.len(), step.name);
            let obstacle = choice.obstacle(&locked(&results), step, flags, begun.elapsed());
            if let Some(obstacle) = obstacle {
                ensure!(!is_named, "the step {} {obstacle}", step.name);
                eprintln!("--  {title}: skipped, because it {obstacle}");
                continue;
            }
            outcomes.push(attempt(&results, step, title, &execute)?);
        }
        Ok(outcomes)
    };
    let mut outcomes = Vec::new();
    for batch in steps.chunk_by(|(_, one), (_, next)| one.lane.is_some() == next.lane.is_some()) {
        outcomes.extend(match batch[0].1.lane {
            None => run_lane(batch, None)?,
            Some(_) => {
                proc::in_parallel(&[Lane::Large, Lane::Small], |lane| run_lane(batch, Some(*lane)))?.concat()
            }
        });
    }
    Ok(outcomes)
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn outcome(result: &Result<()>) -> Outcome {
    match result {
        Ok(()) => Outcome::Passed,
        Err(why) if why.is::<Interrupted>() => Outcome::Unfinished,
        Err(why) if why.is::<CannotRun>() || why.is::<NotChecked>() => Outcome::CannotRun,
        Err(_) => Outcome::Failed,
    }
}

/// Runs a step and records its outcome.
fn attempt(
    results: &Mutex<Results<'_>>,
    step: &Step,
    title: String,
    execute: &impl Fn(&Step, &ui::Step) -> Result<()>,
) -> Result<Outcome> {
    locked(results).ensure_unchanged(step)?;
    locked(results).record(step, Outcome::Unfinished, 0)?;
    let (progress, begun) = (ui::Step::begin(title), Instant::now());
    let result = execute(step, &progress);
    let outcome = outcome(&result);
    ensure!(outcome != Outcome::Unfinished, "{}: {Interrupted}", step.name);
    let mut results = locked(results);
    results.ensure_unchanged(step).with_context(|| format!("the result of {} does not count", step.name))?;
    let outcome = results.record(step, outcome, begun.elapsed().as_secs())?;
    if outcome == Outcome::Passed {
        progress.done("");
        return Ok(outcome);
    }
    drop(progress);
    match result {
        Ok(()) => eprintln!("The check has passed, but it failed on the same commit before: commit a fix."),
        Err(why) if outcome == Outcome::CannotRun => {
            eprintln!("The step cannot run here, so no failure is recorded:\n{why:#}");
        }
        Err(why) => eprintln!("{why:#}"),
    }
    Ok(outcome)
}
