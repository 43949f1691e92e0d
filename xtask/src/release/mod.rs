//! `cargo xtask release`: builds the files of a release from a clean commit, and runs the checks that no stage of the gate runs. The result
//! of each step is recorded with the commit, so that a later run continues with the steps that have not passed, also on another machine.

mod artifacts;
mod installer;
mod results;
mod steps;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;
use std::{env, thread};

use anyhow::{Context as _, Result, bail};
use clap::Args;

use crate::layout::Layout;
use crate::package::SigningKey;
use crate::publish::{self, Addresses, VERSION};
use crate::run::{captured, command};
use crate::{bench, file, proc, ui};
use results::Results;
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

    /// Runs a step, and returns the number of goals that it has missed. A script gets `lock` as its input, so that no other release
    /// begins while the script outlives this process.
    fn execute(&self, step: &Step, progress: &ui::Step, lock: &File) -> Result<usize> {
        let script = match step.action {
            Action::Call(function) => return function(self).map(|()| 0),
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
                Some(status) if status.success() => {
                    return Ok(String::from_utf8_lossy(&fs::read(&log)?).matches(bench::MISSED).count());
                }
                Some(status) => bail!("{status}; {} ends with:\n{}", log.display(), proc::tail(&log, 20)),
                None => progress.note(&proc::tail(&log, 1).chars().take(60).collect::<String>()),
            }
            thread::sleep(Duration::from_secs(2));
        }
    }
}

fn title(results: &Results<'_>) -> String {
    format!("Skep {VERSION}, commit {}; the product last changed in {}", results.commit, results.product)
}

/// Runs the command. Without names of steps, the exit code is 0 only if the release is complete.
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
    // Builds replace the file of this program.
    file::copy(Path::new("/proc/self/exe"), &dir.join("bin/xtask"))?;
    let mut results = Results::read(STEPS, &layout.root, &dir)?;
    let release = Release { layout, dir, addresses, key, paths };
    eprintln!("{}\nThe logs are in {}.", title(&results), release.dir.join("logs").display());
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
