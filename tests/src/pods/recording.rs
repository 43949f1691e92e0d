//! Recorded facts, the accepted differences, and the comparison.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use regex::Regex;

use super::{Case, Facts};

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/pods").join(name)
}

/// Pods with the facts that they had under a kubelet.
pub struct Recording {
    /// The kubelet's version.
    pub version: String,
    /// The pods.
    pub pods: Vec<(Case, Facts)>,
}

impl Recording {
    /// The recording of [`super::sample`], with which the gate compares Skep.
    ///
    /// # Errors
    /// As [`Recording::read`].
    pub fn of_sample() -> Result<Self> {
        Self::read(&fixture("kubelet.txt"))
    }

    /// Reads a file of [`Recording::write`].
    ///
    /// # Errors
    /// When it is malformed, or the generator now makes other pods.
    pub fn read(file: &Path) -> Result<Self> {
        let text = fs::read_to_string(file).with_context(|| file.display().to_string())?;
        let mut lines = text.lines();
        let version = lines
            .next()
            .and_then(|line| line.strip_prefix("kubelet "))
            .context("this is no recording of pods")?;
        let (mut pods, mut subject) = (Vec::<(Case, Facts)>::new(), "");
        for line in lines {
            if let Some(rest) = line.strip_prefix('\t') {
                pods.last_mut().context("a fact before the first pod")?.1.insert(format!("{subject} {rest}"));
            } else if let ["pod", seed, number, digest] = line.split(' ').collect::<Vec<_>>()[..] {
                let case = Case::new(seed.parse()?, number.parse()?);
                let remedy = "record it again with compare-pods";
                ensure!(
                    case.digest().to_string() == digest,
                    "{} is of another generator: {remedy}",
                    file.display()
                );
                pods.push((case, Facts::new()));
            } else {
                subject = line;
            }
        }
        Ok(Recording { version: version.to_owned(), pods })
    }

    /// Writes the facts of each pod, under headings with their first two words.
    ///
    /// # Errors
    /// I/O errors.
    pub fn write(&self, file: &Path) -> Result<()> {
        let mut text = format!("kubelet {}\n", self.version);
        for (case, facts) in &self.pods {
            writeln!(text, "pod {} {} {}", case.seed, case.number, case.digest())?;
            let mut heading = None;
            for fact in facts {
                let [stage, subject, rest] = fact.splitn(3, ' ').collect::<Vec<_>>()[..] else {
                    bail!("a short fact: {fact}")
                };
                if heading.replace((stage, subject)) != Some((stage, subject)) {
                    writeln!(text, "{stage} {subject}")?;
                }
                writeln!(text, "\t{rest}")?;
            }
        }
        fs::write(file, text).with_context(|| file.display().to_string())
    }
}

/// What is not compared: the rows of `known.txt`.
pub(super) struct Known(Vec<Regex>);

impl Known {
    pub(super) fn read() -> Result<Self> {
        let text = fs::read_to_string(fixture("known.txt"))?;
        let rows = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        let pattern =
            |row: &str| Ok(Regex::new(row.split_once('\t').with_context(|| format!("no reason: {row}"))?.0)?);
        rows.map(pattern).collect::<Result<_>>().map(Known)
    }

    /// The facts without what the rows match. The first group of a row stays.
    pub(super) fn mask(&self, facts: &Facts) -> Facts {
        let mask = |fact: &String| {
            self.0.iter().fold(fact.clone(), |fact, row| row.replace_all(&fact, "$1").into_owned())
        };
        facts.iter().map(mask).filter(|fact| !fact.is_empty()).collect()
    }
}

/// The facts that only one side has, if there are any.
pub(super) fn differences(case: &Case, kubelet: &Facts, skep: &Facts) -> Option<String> {
    let side =
        |fact: &String| format!("\n  {} {fact}", if kubelet.contains(fact) { "kubelet" } else { "Skep   " });
    let lines: String = kubelet.symmetric_difference(skep).map(side).collect();
    (!lines.is_empty()).then(|| format!("pod {} of seed {}:{lines}", case.number, case.seed))
}
