//! `cargo xtask release`: builds the files of a release from a clean commit, and runs the checks that no stage of the gate runs. The result
//! of each step is recorded with the commit, so that a later run continues with the steps that have not passed.

mod artifacts;
mod installer;
mod steps;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};
use std::{env, thread};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use serde::{Deserialize, Serialize};
use skep_base::file::{Durability, replace};

use crate::layout::Layout;
use crate::package::SigningKey;
use crate::publish::{self, Addresses, VERSION};
use crate::run::{captured, command};
use crate::{commit, file, json, proc, ui};
use steps::{Action, STEPS, Step};

/// Arguments of `cargo xtask release`.
#[derive(Args)]
pub struct ReleaseArgs {
    /// Run only these steps, even if they have passed.
    steps: Vec<String>,
    /// List the steps with their results, and run none.
    #[arg(long, conflicts_with = "steps")]
    list: bool,
    /// The key of GnuPG that signs the files: a fingerprint or a user ID. The install script contains its public key.
    #[arg(long, value_name = "KEY")]
    sign: Option<String>,
    /// Kubernetes' `e2e.test`, as for `conformance --suite`.
    #[arg(long, value_name = "PATH")]
    suite: Option<PathBuf>,
    /// Gateway API's `conformance.test`, as for `conformance --group gateway`.
    #[arg(long, value_name = "PATH")]
    gateway_suite: Option<PathBuf>,
    /// Folder with the definitions and the controller of VolumeSnapshots, as for `conformance --apply`.
    #[arg(long, value_name = "DIR")]
    snapshots: Option<PathBuf>,
    /// Folder with Kubernetes' own programs and etcd, as for `bench --against`.
    #[arg(long, value_name = "DIR")]
    kubernetes: Option<PathBuf>,
    /// Folder with autoscalers, a cloud controller manager and CRI-O, as for `test --against`.
    #[arg(long, value_name = "DIR")]
    against: Option<PathBuf>,
}

impl ReleaseArgs {
    /// The absolute paths that are given, by the names of their flags.
    fn paths(&self) -> Result<BTreeMap<&'static str, PathBuf>> {
        let all = [
            ("suite", &self.suite),
            ("gateway-suite", &self.gateway_suite),
            ("snapshots", &self.snapshots),
            ("kubernetes", &self.kubernetes),
            ("against", &self.against),
        ];
        let given = all.into_iter().filter_map(|(flag, path)| Some((flag, path.as_ref()?)));
        given
            .map(|(flag, path)| {
                Ok((flag, path.canonicalize().with_context(|| format!("--{flag} {}", path.display()))?))
            })
            .collect()
    }
}

/// What the steps use.
struct Release<'a> {
    layout: &'a Layout,
    /// The directory with the files, the results and the logs.
    dir: PathBuf,
    addresses: Addresses,
    key: Option<SigningKey>,
    paths: BTreeMap<&'static str, PathBuf>,
}

impl Release<'_> {
    /// The folder that is published.
    fn files(&self) -> PathBuf {
        self.dir.join("files")
    }

    /// Runs a step. A script gets `lock` as its input, so that no other release begins while the script outlives this process.
    fn execute(&self, step: &Step, progress: &ui::Step, lock: &File) -> Result<()> {
        let script = match step.action {
            Action::Call(function) => return function(self),
            Action::Shell(script) => script,
        };
        let log = self.dir.join(format!("logs/{}.log", step.name));
        let output = File::create(&log).with_context(|| format!("{}", log.display()))?;
        let path = env::var_os("PATH").unwrap_or_default();
        let mut shell = command("sh");
        shell.args(["-c", script]).current_dir(&self.layout.root);
        shell
            .env("PATH", env::join_paths([self.dir.join("bin")].into_iter().chain(env::split_paths(&path)))?);
        // With CI=true, a test that cannot run is a failure.
        shell.env("CI", "true").env("target", &self.layout.target);
        shell.envs(self.paths.iter().map(|(flag, path)| (flag.replace('-', "_"), path)));
        let mut child = shell.stdin(lock.try_clone()?).stdout(output.try_clone()?).stderr(output).spawn()?;
        loop {
            match child.try_wait()? {
                Some(status) if status.success() => return Ok(()),
                Some(status) => bail!("{status}; {} ends with:\n{}", log.display(), proc::tail(&log, 20)),
                None => progress.note(&proc::tail(&log, 1).chars().take(60).collect::<String>()),
            }
            thread::sleep(Duration::from_secs(2));
        }
    }
}

/// The last run of a step.
#[derive(Debug, Serialize, Deserialize)]
struct Record {
    commit: String,
    outcome: Outcome,
    seconds: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Outcome {
    /// The step runs, or was interrupted.
    Unfinished,
    Failed,
    Passed,
}

/// The records of a table of steps, and the commit that is released.
struct Results<'a> {
    steps: &'a [Step],
    root: &'a Path,
    commit: String,
    /// The commit for the steps that do not read the figures.
    before_figures: String,
    file: PathBuf,
    records: BTreeMap<String, Record>,
}

impl<'a> Results<'a> {
    fn read(steps: &'a [Step], root: &'a Path, dir: &Path) -> Result<Self> {
        let file = dir.join("results.json");
        let records =
            json::read(&file).context("the results are damaged: remove their file to run all steps again")?;
        let (commit, before_figures) = (commit::last(root)?, commit::last_before_figures(root)?);
        Ok(Self { steps, root, commit, before_figures, file, records: records.unwrap_or_default() })
    }

    /// The commit for which the result of a step counts.
    fn commit_of(&self, step: &Step) -> &str {
        if step.reads_figures { &self.commit } else { &self.before_figures }
    }

    fn has_passed(&self, name: &str) -> bool {
        let last = self.steps.iter().find(|step| step.name == name).zip(self.records.get(name));
        last.is_some_and(|(step, last)| {
            last.commit == self.commit_of(step) && last.outcome == Outcome::Passed
        })
    }

    /// The names of the steps that have not passed on this commit.
    fn missing(&self) -> Vec<&'static str> {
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
        self.records.insert(step.name.to_owned(), Record { commit, outcome, seconds });
        // The steps that have used the former output of this one have to run again.
        let mut outdated = vec![step.name];
        for later in self.steps {
            if later.after.iter().any(|name| outdated.contains(name)) {
                self.records.remove(later.name);
                outdated.push(later.name);
            }
        }
        let text = serde_json::to_string_pretty(&self.records)? + "\n";
        replace(&self.file, text.as_bytes(), 0o644, Durability::New)
            .with_context(|| format!("{}", self.file.display()))
    }

    fn ensure_clean(&self) -> Result<()> {
        let now = commit::clean(self.root)?;
        ensure!(
            now == self.commit,
            "the checkout has moved from {} to {now}: run the command again",
            self.commit
        );
        Ok(())
    }

    /// Runs the named steps, or all that have not passed. A failure stops only the steps that depend on the failed one.
    fn run(
        &mut self,
        names: &[String],
        flags: &[&str],
        mut execute: impl FnMut(&Step, &ui::Step) -> Result<()>,
    ) -> Result<()> {
        if let Some(unknown) = names.iter().find(|name| !self.steps.iter().any(|step| step.name == **name)) {
            bail!("there is no step {unknown}: see `cargo xtask release --list`");
        }
        self.ensure_clean()?;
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
            self.record(step, Outcome::Unfinished, 0)?;
            let (progress, begun) = (ui::Step::begin(title), Instant::now());
            let result = execute(step, &progress);
            self.ensure_clean().with_context(|| format!("the result of {} does not count", step.name))?;
            let outcome = if result.is_ok() { Outcome::Passed } else { Outcome::Failed };
            self.record(step, outcome, begun.elapsed().as_secs())?;
            match result {
                Ok(()) => progress.done(""),
                Err(error) => {
                    drop(progress);
                    eprintln!("{error:#}");
                }
            }
        }
        Ok(())
    }

    fn render(&self) -> String {
        let mut table = ui::Table::new(&["STEP", "RESULT", "SECONDS", "FLAGS", "CONTENT"]);
        for step in self.steps {
            let (result, seconds) = match self.records.get(step.name) {
                Some(last) if last.commit == self.commit_of(step) => {
                    (format!("{:?}", last.outcome).to_lowercase(), last.seconds.to_string())
                }
                Some(_) => ("outdated".to_owned(), String::new()),
                None => ("not run".to_owned(), String::new()),
            };
            let flags = step.flags.iter().map(|flag| format!("--{flag}")).collect::<Vec<_>>().join(" ");
            table.row([step.name.to_owned(), result, seconds, flags, step.about.to_owned()]);
        }
        table.render()
    }
}

/// Runs the command. Without names of steps, the exit code is 0 only if the release is complete.
///
/// # Errors
/// When the checkout has changes, an argument is wrong, or the results cannot be recorded.
pub fn run(layout: &Layout, args: &ReleaseArgs) -> Result<ExitCode> {
    let dir = layout.target.join(format!("release-{VERSION}"));
    if args.list {
        let results = Results::read(STEPS, &layout.root, &dir)?;
        print!("Skep {VERSION}, commit {}\n\n{}", results.commit, results.render());
        return Ok(ExitCode::SUCCESS);
    }
    let (addresses, paths) = (Addresses::read(&layout.root)?, args.paths()?);
    let key = args.sign.clone().map(SigningKey::named).transpose()?;
    let flags: Vec<&str> = paths.keys().copied().chain(key.as_ref().map(|_| "sign")).collect();
    ["bin", "files", "logs"].iter().try_for_each(|name| fs::create_dir_all(dir.join(name)))?;
    let lock = File::create(dir.join("lock"))?;
    lock.try_lock().ok().context("another release runs, or one of its steps: wait for its end")?;
    // Builds replace the file of this program.
    file::copy(Path::new("/proc/self/exe"), &dir.join("bin/xtask"))?;
    let mut results = Results::read(STEPS, &layout.root, &dir)?;
    let release = Release { layout, dir, addresses, key, paths };
    eprintln!(
        "Skep {VERSION}, commit {}; logs are in {}",
        results.commit,
        release.dir.join("logs").display()
    );
    results.run(&args.steps, &flags, |step, progress| release.execute(step, progress, &lock))?;

    println!("\n{}", results.render());
    let missing = results.missing();
    if !missing.is_empty() {
        println!("The release is incomplete: {} of {} steps have not passed.", missing.len(), STEPS.len());
        let is_success = !args.steps.is_empty() && args.steps.iter().all(|name| results.has_passed(name));
        return Ok(if is_success { ExitCode::SUCCESS } else { ExitCode::FAILURE });
    }
    captured(command("sha256sum").current_dir(release.files()).args(["--check", "--quiet", "SHA256SUMS"]))
        .context(
            "files have changed since they were signed: run `cargo xtask release packages chart manual`",
        )?;
    println!("The release of commit {} is complete, in {}.", results.commit, release.files().display());
    match release.addresses.has_example() {
        true => println!(
            "Before you publish it, replace the examples in {}, and release that commit.",
            publish::FILE
        ),
        false => println!("Publish its files at {}.", release.addresses.folder()),
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests;
