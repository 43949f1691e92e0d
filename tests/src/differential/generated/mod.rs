//! Generated requests that must have the same outcome in Skep and in kube-apiserver: every field of every kind in creates and updates
//! ([`fields`]), and routes with several identities ([`routes`]). All writes are dry runs, so requests are independent of each other.
//!
//! The program `compare-differential` asks a kube-apiserver with any seed. A recorded sample of its outcomes is replayed by a test.

mod changes;
pub mod fields;
mod known;
mod outcome;
mod probe;
pub mod routes;
mod samples;
mod server;
#[cfg(test)]
mod tests;

pub use known::Known;
pub use outcome::Outcome;
pub use probe::Probe;
pub use server::{Server, Skep};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

/// Maximum length of a recorded line in bytes; longer ones are left out.
const LINE_MAX: usize = 1500;

/// A file in `tests/fixtures/generated`.
fn fixture(name: &str) -> Result<String> {
    let path = format!("{}/fixtures/generated/{name}", env!("CARGO_MANIFEST_DIR"));
    std::fs::read_to_string(&path).context(path)
}

/// Requests with the outcomes that they had in a kube-apiserver.
pub struct Recording {
    /// Version of that server, such as `v1.34.3`.
    pub version: String,
    /// The requests and their outcomes.
    pub rows: Vec<(Probe, Outcome)>,
}

/// A request whose outcomes differ.
pub struct Difference {
    /// Index of its row.
    pub row: usize,
    /// The request, and what only kube-apiserver and only Skep have answered.
    pub text: String,
}

impl Recording {
    /// Reads the version in the first line, and a row in each other one.
    ///
    /// # Errors
    /// When a line is malformed, or the outcomes are those of Skep.
    pub fn parse(text: &str) -> Result<Self> {
        let mut lines = text.lines();
        let version = lines.next().context("the recording is empty")?.to_owned();
        ensure!(
            !version.contains("skep"),
            "recorded from Skep itself ({version}); record from a kube-apiserver"
        );
        let row = |line: &str| {
            let (probe, outcome) = line.split_once('\t')?;
            Some((Probe::parse(probe)?, Outcome::from_json(&serde_json::from_str::<Value>(outcome).ok()?)?))
        };
        let rows = lines.map(|line| row(line).with_context(|| format!("malformed row: {line}")));
        Ok(Recording { version, rows: rows.collect::<Result<_>>()? })
    }

    /// The text that [`Recording::parse`] reads, with sorted rows.
    #[must_use]
    pub fn text(&self) -> String {
        let lines = self.rows.iter().map(|(probe, outcome)| format!("{probe}\t{}\n", outcome.to_json()));
        let lines: std::collections::BTreeSet<String> = lines.filter(|line| line.len() <= LINE_MAX).collect();
        format!("{}\n{}", self.version, lines.into_iter().collect::<String>())
    }

    /// Sends all requests to Skep. Returns the differences that are not known.
    ///
    /// # Errors
    /// When the server does not answer.
    pub fn compare(&self, skep: &mut Server) -> Result<Vec<Difference>> {
        let known = Known::of(&self.version)?;
        let mut found = Vec::new();
        for (row, (probe, theirs)) in self.rows.iter().enumerate() {
            if let Some(difference) = theirs.difference(&skep.send(probe, &known)?) {
                let text = format!("{probe} | {difference}");
                if !known.explains(&text) {
                    found.push(Difference { row, text });
                }
            }
        }
        Ok(found)
    }
}
