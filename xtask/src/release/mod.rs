//! `cargo xtask release`: builds the files of a release from a clean commit, and runs the checks that no stage of the gate runs. The result
//! of each step is recorded with its commit. After a fix, the author names the checks to repeat, and the record keeps the other passes.

mod artifacts;
mod installer;
mod results;
mod schedule;
mod steps;
mod table;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, ExitStatus};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use std::{env, thread};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use nix::libc::{SIGHUP, SIGINT, SIGTERM};

use crate::cannot_run::CannotRun;
use crate::layout::Layout;
use crate::package::{self, SigningKey};
use crate::publish::{self, Addresses, VERSION};
use crate::run::{captured, command};
use crate::{commit, conformance, file, machines, prereq, proc, ui};
use results::{Outcome, Results};
use schedule::{Choice, Interrupted};
use steps::{Action, Kind, Step};
use table::{PACKAGES, STEPS};

/// How the error of a command begins that this machine cannot run.
pub(crate) const CANNOT_RUN: &str = "cannot run here";
/// How the gate's summary ends if it has skipped something.
const SKIPPED: &str = "no group failed; tests and groups that did not run";
/// The variable that turns the build cache and incremental compilation off. All programs that a release starts inherit it.
const NO_CACHE: (&str, &str) = ("SKEP_CACHE", "off");

/// Arguments of `cargo xtask release`.
#[derive(Args)]
pub struct ReleaseArgs {
    /// Run only these steps, even if they have passed.
    #[arg(group = "choice")]
    steps: Vec<String>,
    /// List the steps with their results, and run none.
    #[arg(long, group = "choice")]
    list: bool,
    /// After a fix, record which blocking checks the next run repeats, or `none`, and run nothing. The others keep their passes from
    /// earlier commits of this branch and version.
    #[arg(long, group = "choice", value_name = "STEP", num_args = 1..)]
    repeat: Option<Vec<String>>,
    /// Run the checks that a release does not wait for, the stalest first, for about this time. A check begins only if its last
    /// duration fits into the remaining time.
    #[arg(long, group = "choice", value_name = "MINUTES", value_parser = clap::value_parser!(u32).range(1..))]
    stalest: Option<u32>,
    /// Build the files, sign them if --sign is given, and run no check.
    #[arg(long, group = "choice")]
    files_only: bool,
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
    fn choice(&self) -> Choice<'_> {
        match self.stalest {
            Some(minutes) => Choice::Stalest(Duration::from_secs(60 * u64::from(minutes))),
            None if self.files_only => Choice::Files,
            None if self.steps.is_empty() => Choice::Missing,
            None => Choice::Named(&self.steps),
        }
    }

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

    /// Checks the machine before a step, so that a fault of the machine is not recorded as a failure of the product.
    fn prepare(&self, step: &Step) -> Result<()> {
        if step.kind == Kind::Build || step.name == "advisories" {
            return Ok(());
        }
        // Only one lane at a time can install packages.
        static APT: Mutex<()> = Mutex::new(());
        let _apt = APT.lock().unwrap_or_else(PoisonError::into_inner);
        prereq::kernel_ready()?;
        prereq::disk_ready(&self.layout.target, 1)?;
        prereq::ensure(&[prereq::BUILD, prereq::RUN, prereq::TEST])?;
        if step.lane.is_some() {
            prereq::ensure(&[prereq::MACHINES, prereq::ARM_MACHINES, prereq::CROSS])?;
        }
        if let Some(folder) = self.paths.get("kubernetes").filter(|_| step.flags.contains(&"kubernetes")) {
            conformance::beside_kubelet::programs(folder).context("--kubernetes")?;
        }
        Ok(())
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
        // With CI=true, a test that cannot run does not pass.
        shell.env("CI", "true").env("target", &self.layout.target).envs([NO_CACHE]);
        shell.envs(self.paths.iter().map(|(flag, path)| (flag.replace('-', "_"), path)));
        shell.envs(step.lane.map(|_| (machines::sharing::RUN, step.name)));
        shell.envs(step.after.contains(&PACKAGES).then(|| (package::FINISHED, self.files())));
        let mut child = shell.stdin(lock.try_clone()?).stdout(output.try_clone()?).stderr(output).spawn()?;
        loop {
            match child.try_wait()? {
                Some(status) => return verdict(status, &log),
                None => progress.note(&proc::tail(&log, 1).chars().take(60).collect::<String>()),
            }
            thread::sleep(Duration::from_secs(2));
        }
    }
}

/// The result of a script that has ended.
fn verdict(status: ExitStatus, log: &Path) -> Result<()> {
    let signal = status.signal().or(status.code().map(|code| code - 128));
    if matches!(signal, Some(SIGHUP | SIGINT | SIGTERM)) {
        return Err(Interrupted.into());
    }
    let end = format!("{} ends with:\n{}", log.display(), proc::tail(log, 20));
    let text = proc::tail(log, usize::MAX);
    let cannot_run = match status.success() {
        true => text.contains(SKIPPED),
        false => {
            let last_error = text.lines().rev().find_map(|line| line.strip_prefix("error: "));
            last_error.is_some_and(|error| error.starts_with(CANNOT_RUN))
        }
    };
    if cannot_run {
        return Err(CannotRun(end).into());
    }
    ensure!(status.success(), "{status}; {end}");
    Ok(())
}

fn title(results: &Results<'_>) -> String {
    format!("Skep {VERSION}, commit {}", results.commit)
}

/// Runs the command. Without a choice of steps, the exit code is 0 only if no step blocks the release.
///
/// # Errors
/// When the checkout has changes, an argument is wrong, or the results cannot be recorded.
pub fn run(layout: &Layout, args: &ReleaseArgs) -> Result<ExitCode> {
    let dir = layout.target.join(format!("release-{VERSION}"));
    if args.list {
        let results = Results::read(STEPS, &layout.root, &dir)?;
        print!("{}\n\n{}", title(&results), results.render());
        return Ok(ExitCode::SUCCESS);
    }
    let (addresses, paths) = (Addresses::read(&layout.root)?, args.paths()?);
    let key = args.sign.clone().map(SigningKey::named).transpose()?;
    let flags: Vec<&str> = paths.keys().copied().chain(key.as_ref().map(|_| "sign")).collect();
    ["bin", "files", "logs"].iter().try_for_each(|name| fs::create_dir_all(dir.join(name)))?;
    let lock = File::create(dir.join("lock"))?;
    lock.try_lock().ok().context("another release runs, or one of its steps: wait for its end")?;
    let mut results = Results::read(STEPS, &layout.root, &dir)?;
    if let Some(names) = &args.repeat {
        results.repeat_only(if names == &["none"] { &[] } else { names })?;
        println!("{}\n\n{}", title(&results), results.render());
        println!("The decision is recorded. `cargo xtask release` runs the missing steps.");
        return Ok(ExitCode::SUCCESS);
    }
    ensure!(
        env::var(NO_CACHE.0).is_ok_and(|value| value == NO_CACHE.1),
        "a release must not use the build cache: start it with `cargo xtask release`"
    );
    // Builds replace the file of this program.
    file::copy(Path::new("/proc/self/exe"), &dir.join("bin/xtask"))?;
    let release = Release { layout, dir, addresses, key, paths };
    eprintln!("{}\nThe logs are in {}.", title(&results), release.dir.join("logs").display());
    let choice = args.choice();
    if matches!(choice, Choice::Missing) && results.keepable().iter().any(|name| !results.has_passed(name)) {
        eprintln!("All checks of earlier commits run again. To choose among them, use --repeat.");
    }
    let outcomes = schedule::run(results, choice, &flags, |step, progress| {
        release.prepare(step).map_err(CannotRun::because)?;
        release.execute(step, progress, &lock)
    })?;
    // There may have been a commit during the run.
    let results = Results::read(STEPS, &layout.root, &release.dir)?;
    if args.files_only {
        return finish_files(&release, &results).map(|()| ExitCode::SUCCESS);
    }
    println!("\n{}", results.render());
    match results.missing().len() {
        0 if commit::has_everything(&layout.root)? => announce(&release, &results)?,
        0 => println!("Commit the records in tests/, and run the release again for the final files."),
        count => println!("The release is incomplete. Steps that block it: {count}."),
    }
    Ok(if is_success(choice, &outcomes, &results) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// `outcomes` are those of the steps that have just run.
fn is_success(choice: Choice<'_>, outcomes: &[Outcome], results: &Results<'_>) -> bool {
    match choice {
        Choice::Missing => results.missing().is_empty(),
        Choice::Stalest(_) => results.missing().iter().all(|step| step.kind.is_blocking()),
        Choice::Files | Choice::Named(_) => outcomes.iter().all(|outcome| *outcome == Outcome::Passed),
    }
}

/// Ends `--files-only`. Files without a signature get their digests.
fn finish_files(release: &Release<'_>, results: &Results<'_>) -> Result<()> {
    let is_needed = |step: &&Step| step.kind == Kind::Build && (step.name != "sign" || release.key.is_some());
    if let Some(step) = results.missing().into_iter().find(is_needed) {
        bail!("the files are incomplete, because the step {} has not passed (see above)", step.name);
    }
    if results.has_passed("sign") {
        ensure_as_signed(release)?;
    } else {
        installer::leave_unsigned(&release.files())?;
        println!("The signature, the install script and apt's index are missing: add --sign KEY for them.");
    }
    println!("No check has run. The files are in {}.", release.files().display());
    Ok(())
}

fn ensure_as_signed(release: &Release<'_>) -> Result<()> {
    captured(command("sha256sum").current_dir(release.files()).args(["--check", "--quiet", "SHA256SUMS"]))
        .map(drop)
        .context("files have changed since they were signed: run `cargo xtask release packages chart manual`")
}

fn announce(release: &Release<'_>, results: &Results<'_>) -> Result<()> {
    ensure_as_signed(release)?;
    println!("The release of commit {} is complete, in {}.", results.head, release.files().display());
    match release.addresses.has_example() {
        true => println!(
            "Before you publish it, replace the examples in {}, and release that commit.",
            publish::FILE
        ),
        false => println!(
            "Publish its files at {}, and copy Packages and InRelease to ../latest/.",
            release.addresses.folder()
        ),
    }
    Ok(())
}

#[cfg(test)]
mod tests;
