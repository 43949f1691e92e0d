//! Compares the lock files with the RustSec database of advisories. cargo-deny does the same, but takes minutes to build.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use semver::{Version, VersionReq};
use serde::Deserialize;

use crate::cannot_run::NotChecked;
use crate::layout::Layout;
use crate::lock_file::{self, Locked};
use crate::repository::Fault;
use crate::run::{captured, command, text};

/// Where the database is published.
const REPOSITORY: &str = "https://github.com/rustsec/advisory-db";
/// Variable with the directory of a copy that is used instead.
const VARIABLE: &str = "SKEP_ADVISORY_DB";
/// Seconds until the repository has to answer, and until a download has to end.
const TIMEOUTS: [&str; 2] = ["5", "120"];

/// The TOML at the beginning of an advisory's file.
#[derive(Deserialize)]
struct Document {
    advisory: Advisory,
    versions: Versions,
}

#[derive(Deserialize)]
struct Advisory {
    id: String,
    /// Set if it is no vulnerability, but a notice such as "unmaintained".
    informational: Option<String>,
    withdrawn: Option<String>,
}

#[derive(Deserialize)]
struct Versions {
    patched: Vec<String>,
    #[serde(default)]
    unaffected: Vec<String>,
}

/// The part of `deny.toml` about advisories.
#[derive(Deserialize)]
struct Rules {
    advisories: Exceptions,
}

#[derive(Deserialize)]
struct Exceptions {
    #[serde(default)]
    ignore: Vec<Ignored>,
}

#[derive(Deserialize)]
struct Ignored {
    id: String,
    reason: String,
}

/// The advisories that apply.
#[derive(Default)]
struct Findings {
    vulnerabilities: Vec<Fault>,
    /// Those that are no vulnerabilities, or ignored.
    notices: Vec<String>,
}

/// Returns the vulnerabilities of dependencies, and prints other advisories about them.
///
/// # Errors
/// [`NotChecked`] without a database, and when an advisory cannot be read.
pub(super) fn check(layout: &Layout) -> Result<Vec<Fault>> {
    let database = match std::env::var_os(VARIABLE) {
        Some(dir) => PathBuf::from(dir),
        None => download(REPOSITORY, &layout.tools().join("advisory-db"))?,
    };
    ensure!(
        database.join("crates").is_dir(),
        "{} is no copy of {REPOSITORY}: correct {VARIABLE}",
        database.display()
    );
    let rules: Rules =
        toml::from_str(&fs::read_to_string(layout.root.join("deny.toml"))?).context("deny.toml")?;
    let crates = lock_file::dependencies(&layout.root)?;
    let findings = find(&database, &crates, &rules.advisories.ignore)?;
    findings.notices.iter().for_each(|notice| eprintln!("{notice}"));
    eprintln!("compared {} crates with {}", crates.len(), database.display());
    Ok(findings.vulnerabilities)
}

/// Brings the copy of a repository in `dir` up to date. One that may be outdated does not count.
fn download(repository: &str, dir: &Path) -> Result<PathBuf> {
    let git = |seconds: &str, arguments: &[&str]| {
        let mut git = command("timeout");
        git.args([seconds, "git", "--git-dir=.git"]).args(arguments).current_dir(dir);
        captured(git.env("GIT_TERMINAL_PROMPT", "0")).map(drop)
    };
    let [short, long] = TIMEOUTS;
    fs::create_dir_all(dir)?;
    let updated = text(command("git").args(["init", "--quiet"]).arg(dir))
        .and_then(|_| git(short, &["ls-remote", repository, "HEAD"]))
        .and_then(|()| git(long, &["fetch", "--quiet", "--depth=1", repository, "HEAD"]))
        .and_then(|()| git(long, &["reset", "--quiet", "--hard", "FETCH_HEAD"]));
    updated.map(|()| dir.to_owned()).map_err(|error| {
        NotChecked(format!("cannot download {repository}: set {VARIABLE} to a copy of it\n{error:#}")).into()
    })
}

fn find(database: &Path, crates: &[Locked], ignored: &[Ignored]) -> Result<Findings> {
    let mut findings = Findings::default();
    for locked in crates {
        let files = fs::read_dir(database.join("crates").join(&locked.name)).into_iter().flatten().flatten();
        for file in files.map(|entry| entry.path()) {
            let applies = applies(&fs::read_to_string(&file)?, &locked.version);
            let Some((Document { advisory, versions }, title)) =
                applies.with_context(|| file.display().to_string())?
            else {
                continue;
            };
            let (at, id) = (format!("{} {}", locked.name, locked.version), advisory.id);
            let reason = ignored.iter().find(|it| it.id == id).map(|it| format!("ignored: {}", it.reason));
            if let Some(note) = reason.or(advisory.informational) {
                findings.notices.push(format!("{at}: {id}: {title} ({note})"));
                continue;
            }
            let remedy = match versions.patched.as_slice() {
                [] => "replace the crate".to_owned(),
                patched => format!("update it to {}", patched.join(" or ")),
            };
            let what = format!(
                "{id}: {title}: {remedy}, or say in deny.toml why it does not matter (advisories.ignore)"
            );
            findings.vulnerabilities.push(Fault { at, what });
        }
    }
    Ok(findings)
}

/// An advisory with its title, if it applies to a version.
fn applies(advisory: &str, version: &str) -> Result<Option<(Document, String)>> {
    let parts = advisory.trim_start().strip_prefix("```toml").and_then(|rest| rest.split_once("\n```"));
    let (head, description) = parts.context("the advisory does not begin with TOML")?;
    let (document, version): (Document, _) = (toml::from_str(head)?, Version::parse(version)?);
    for safe in document.versions.patched.iter().chain(&document.versions.unaffected) {
        if VersionReq::parse(safe)?.matches(&version) {
            return Ok(None);
        }
    }
    let title = description.lines().find_map(|line| line.strip_prefix("# ")).unwrap_or_default();
    Ok(document.advisory.withdrawn.is_none().then(|| (document, title.to_owned())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_vulnerable_versions_in_the_latest_database_fail() {
        let dir = std::env::temp_dir().join(format!("skep-advisories-{}", std::process::id()));
        let (origin, copy) = (dir.join("origin"), dir.join("copy"));
        let url = format!("file://{}", origin.display());
        let publish = |more: &str| {
            let text = format!(
                "```toml\n[advisory]\nid = 'R-1'\n{more}\n[versions]\npatched = ['^1.2.3', '>= 2.0.1']\nunaffected = ['< 1']\n```\n\n# Bad\n"
            );
            fs::create_dir_all(origin.join("crates/a")).unwrap();
            fs::write(origin.join("crates/a/R-1.md"), text).unwrap();
            let script = "git init -q && git add . && git -c user.name=a -c user.email=a@a.test commit -qm a";
            captured(command("sh").args(["-c", script]).current_dir(&origin)).unwrap();
            download(&url, &copy).unwrap();
        };
        let found = |version: &str, ignored: &[Ignored]| {
            let locked =
                |name: &str| Locked { name: name.into(), version: version.into(), checksum: String::new() };
            let findings = find(&copy, &[locked("a"), locked("b")], ignored).unwrap();
            (findings.vulnerabilities.len(), findings.notices.len())
        };
        assert!(download(&url, &copy).unwrap_err().is::<NotChecked>());
        publish("");
        for (version, count) in [("0.9.0", 0), ("1.2.2", 1), ("1.3.0", 0), ("2.0.0", 1), ("2.0.1+b", 0)] {
            assert_eq!(found(version, &[]), (count, 0), "{version}");
        }
        assert_eq!(found("2.0.0", &[Ignored { id: "R-1".into(), reason: "unused".into() }]), (0, 1));
        publish("informational = 'unmaintained'");
        assert_eq!(found("2.0.0", &[]), (0, 1));
        publish("withdrawn = '2020-01-01'");
        assert_eq!(found("2.0.0", &[]), (0, 0));
        fs::remove_dir_all(dir).unwrap();
    }
}
