//! Finds an etcd, or downloads that of Debian.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::apt::Suite;
use crate::bench::BenchContext;
use crate::bench::scratch::remove_at_end;
use crate::layout::Layout;
use crate::run::{command, text, which};
use crate::ui::Step;

/// Debian suite with a version that Kubernetes supports.
const SUITE: &str = "trixie";
/// Its package. It is not installed, since that would start a server.
const PACKAGE: &str = "etcd-server";

/// The etcd in `--etcd`, the one in the folder `--against`, the one on PATH, or one in `target/tools`, which is downloaded if it is missing.
///
/// # Errors
/// When the given file does not exist, and when the download fails.
pub(super) fn program(context: &BenchContext<'_>) -> Result<PathBuf> {
    let file = context.etcd.map(|file| ("--etcd", file.to_path_buf()));
    let in_folder = || context.against.map(|folder| ("--against", folder.join("etcd")));
    if let Some((option, program)) = file.or_else(in_folder) {
        ensure!(program.is_file(), "{option}: there is no file {}", program.display());
        return fs::canonicalize(&program).with_context(|| program.display().to_string());
    }
    let fetched = context.layout.tools().join("etcd/usr/bin/etcd");
    if let Some(own) = which("etcd") {
        return Ok(own);
    }
    if !fetched.is_file() {
        let step = Step::begin(format!("downloading etcd from Debian's {SUITE} suite"));
        fetch(context.layout).context(
            "there is no etcd to compare with, and downloading it failed: get it from https://github.com/etcd-io/etcd/releases, and add --etcd PATH",
        )?;
        ensure!(fetched.is_file(), "the package {PACKAGE} of {SUITE} has no usr/bin/etcd: add --etcd PATH");
        step.done("");
    }
    Ok(fetched)
}

/// The version of this etcd.
///
/// # Errors
/// When it does not run here.
pub(super) fn version(program: &Path) -> Result<String> {
    let output =
        text(command(program).arg("--version")).context("this etcd does not run: add --etcd PATH")?;
    let first = output.lines().next().unwrap_or_default();
    Ok(first.trim_start_matches("etcd Version: ").to_owned())
}

/// Downloads and unpacks the package, without changing the machine's package sources.
fn fetch(layout: &Layout) -> Result<()> {
    let (apt, target) = (layout.tools().join("apt"), layout.tools().join("etcd"));
    let _removal = remove_at_end(&apt)?;
    let unpacked = apt.join("unpacked");
    Suite::open(&apt, SUITE)?.unpack(PACKAGE, &unpacked)?;
    // Complete or not at all, also if this is interrupted.
    let _ = fs::remove_dir_all(&target);
    fs::rename(&unpacked, &target).with_context(|| target.display().to_string())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn given_etcd_is_found_before_any_other() {
        let dir = std::env::temp_dir().join(format!("skep-xtask-etcd-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let layout = Layout { root: dir.clone(), target: dir.clone() };
        let own = dir.join("own");
        let find = |against: Option<&Path>, etcd: Option<&Path>| {
            program(&BenchContext {
                layout: &layout,
                dir: &dir,
                against,
                etcd,
                churn: Duration::ZERO,
                long: false,
                factor: 1.0,
                dataplane: &Default::default(),
                selection: &Default::default(),
            })
        };
        let missing = find(Some(&dir), None).unwrap_err().to_string();
        assert!(missing.starts_with("--against: ") && missing.ends_with("/etcd"), "{missing}");
        fs::write(dir.join("etcd"), "").unwrap();
        fs::write(&own, "").unwrap();
        let real = fs::canonicalize(&dir).unwrap();
        assert_eq!(find(Some(&dir), None).unwrap(), real.join("etcd"));
        assert_eq!(find(Some(&dir), Some(&own)).unwrap(), real.join("own"));
        fs::remove_dir_all(dir).unwrap();
    }
}
