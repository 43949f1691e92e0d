//! Finds kubectl on PATH, or downloads the versions that the tests need.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use serde_json::Value;

use crate::apt::Suite;
use crate::layout::Layout;
use crate::run::{command, text, which};
use crate::ui::Step;

/// Oldest supported minor version of kubectl.
pub const OLDEST_MINOR: u32 = 32;
/// Newest one: the version of the API that is served.
pub const NEWEST_MINOR: u32 = 36;
/// Debian suite with a kubectl of the oldest version or a newer one, and its folder among the tools.
const OLDEST: (&str, &str) = ("trixie", "kubectl");
/// The same for the newest version.
const NEWEST: (&str, &str) = ("sid", "kubectl-newest");
/// Names of the package. The older one may be an empty transitional package.
const PACKAGES: [&str; 2] = ["kubectl", "kubernetes-client"];

/// How to install kubectl.
pub const HINT: &str = "kubectl comes from the Kubernetes project (https://kubernetes.io/docs/tasks/tools/) or from your distribution's \
                        package kubernetes-client; any version from 1.32 on will do";

/// Minor version of a kubectl.
///
/// # Errors
/// When it fails or reports no version.
pub fn minor(kubectl: &Path) -> Result<u32> {
    let text = text(command(kubectl).args(["version", "--client", "--output", "json"]))?;
    parse_minor(&text).with_context(|| format!("{} reports no version", kubectl.display()))
}

fn parse_minor(text: &str) -> Option<u32> {
    let version: Value = serde_json::from_str(text).ok()?;
    let minor = version["clientVersion"]["minor"].as_str()?;
    minor.trim_end_matches('+').parse().ok()
}

/// The kubectl on PATH, of any version.
#[must_use]
pub fn own() -> Option<PathBuf> {
    which("kubectl")
}

/// A supported kubectl: the one on PATH, or one in `target/tools`, which is downloaded if it is missing.
///
/// # Errors
/// When there is none and the download fails.
pub fn recent(layout: &Layout) -> Result<PathBuf> {
    find(layout, OLDEST, OLDEST_MINOR, |minor| minor >= OLDEST_MINOR)
}

/// The oldest and the newest supported kubectl, found or downloaded as by [`recent`].
///
/// # Errors
/// When one of them is missing and the download fails.
pub fn oldest_and_newest(layout: &Layout) -> Result<[PathBuf; 2]> {
    Ok([
        find(layout, OLDEST, OLDEST_MINOR, |minor| minor == OLDEST_MINOR)?,
        find(layout, NEWEST, NEWEST_MINOR, |minor| minor >= NEWEST_MINOR)?,
    ])
}

/// A kubectl whose minor version is `accepted`. Errors name the version `expected`.
fn find(
    layout: &Layout,
    (suite, folder): (&str, &str),
    expected: u32,
    accepted: impl Fn(u32) -> bool,
) -> Result<PathBuf> {
    let fetched = layout.tools().join(folder).join("usr/bin/kubectl");
    for candidate in own().into_iter().chain([fetched.clone()]) {
        if minor(&candidate).is_ok_and(&accepted) {
            return Ok(candidate);
        }
    }
    let step = Step::begin(format!(
        "downloading kubectl from Debian's {suite} suite into {}",
        layout.tools().display()
    ));
    fetch(layout, suite, folder)
        .with_context(|| format!("there is no kubectl 1.{expected}, and downloading it failed; {HINT}"))?;
    let minor = minor(&fetched)?;
    if !accepted(minor) {
        bail!("Debian's {suite} suite has kubectl 1.{minor} and not 1.{expected}; {HINT}");
    }
    step.done(&format!("1.{minor}"));
    Ok(fetched)
}

/// Downloads and unpacks the package, without changing the machine's package sources.
fn fetch(layout: &Layout, suite: &str, folder: &str) -> Result<()> {
    let tools = layout.tools();
    let apt = tools.join("apt");
    let packages = Suite::open(&apt, suite)?;
    for package in PACKAGES {
        // A suite may have only one of the two packages.
        if packages.unpack(package, &tools.join(folder)).is_err() {
            continue;
        }
        if tools.join(folder).join("usr/bin/kubectl").exists() {
            break;
        }
    }
    fs::remove_dir_all(&apt)?;
    if !tools.join(folder).join("usr/bin/kubectl").exists() {
        bail!("none of the packages {} of {suite} contains kubectl", PACKAGES.join(", "));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_with_vendor_suffix_is_parsed() {
        assert_eq!(parse_minor(r#"{"clientVersion":{"major":"1","minor":"32"}}"#), Some(32));
        assert_eq!(parse_minor(r#"{"clientVersion":{"major":"1","minor":"32+"}}"#), Some(32));
        assert_eq!(parse_minor("{}"), None);
    }
}
