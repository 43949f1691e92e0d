//! The results of a run: ginkgo's JSON report, and tables of it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

use crate::ui::Table;

/// Number of slowest tests in the output.
const SLOWEST: usize = 10;
/// Limit of a failed test's message, in characters.
const MESSAGE: usize = 300;

/// A test that was run, or would have been without `--dry-run`.
#[derive(Clone, Debug, PartialEq)]
pub struct Outcome {
    /// Full name.
    pub name: String,
    /// Whether it passed.
    pub passed: bool,
    /// Duration in seconds.
    pub seconds: f64,
    /// Error message.
    pub message: String,
}

/// All tests that were run.
#[derive(Debug, Default)]
pub struct Report {
    /// Sorted by name.
    pub outcomes: Vec<Outcome>,
    /// Errors of setup and teardown steps.
    pub setup_errors: BTreeSet<String>,
    /// Why selected tests skipped themselves, with the number of tests for each reason.
    pub skipped: BTreeMap<String, usize>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Run {
    spec_reports: Option<Vec<Spec>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Spec {
    container_hierarchy_texts: Option<Vec<String>>,
    leaf_node_type: String,
    leaf_node_text: String,
    state: String,
    /// Nanoseconds.
    run_time: f64,
    failure: Option<Failure>,
}

impl Spec {
    /// Why it skipped itself. Tests that were not selected have no reason.
    fn reason_for_skipping(&self) -> Option<&str> {
        let message = self.failure.as_ref().map(|failure| failure.message.as_str());
        message.filter(|message| self.state == "skipped" && !message.is_empty())
    }
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct Failure {
    message: String,
}

impl Report {
    /// Reads ginkgo's report.
    ///
    /// # Errors
    /// When the file cannot be read or parsed.
    pub fn read(file: &Path) -> Result<Self> {
        let bytes = fs::read(file).with_context(|| format!("{}", file.display()))?;
        Self::parse(&bytes).with_context(|| format!("{} is not a report of ginkgo", file.display()))
    }

    fn parse(bytes: &[u8]) -> Result<Self> {
        let runs: Vec<Run> = serde_json::from_slice(bytes)?;
        let specs = runs.into_iter().flat_map(|run| run.spec_reports.unwrap_or_default());
        let (tests, others): (Vec<Spec>, Vec<Spec>) = specs.partition(|spec| spec.leaf_node_type == "It");
        let setup_errors =
            others.into_iter().filter_map(|spec| spec.failure).map(|failure| failure.message).collect();
        let mut skipped = BTreeMap::new();
        for reason in tests.iter().filter_map(Spec::reason_for_skipping) {
            *skipped.entry(shortened(reason)).or_default() += 1;
        }
        let mut outcomes: Vec<Outcome> = tests
            .into_iter()
            .filter(|spec| !matches!(&*spec.state, "skipped" | "pending" | ""))
            .map(|spec| Outcome {
                name: spec
                    .container_hierarchy_texts
                    .unwrap_or_default()
                    .into_iter()
                    .chain([spec.leaf_node_text])
                    .collect::<Vec<_>>()
                    .join(" "),
                passed: spec.state == "passed",
                seconds: spec.run_time / 1e9,
                message: spec.failure.unwrap_or_default().message,
            })
            .collect();
        outcomes.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(Report { outcomes, setup_errors, skipped })
    }

    /// The names of all tests.
    #[must_use]
    pub fn names(&self) -> BTreeSet<String> {
        self.outcomes.iter().map(|outcome| outcome.name.clone()).collect()
    }

    /// Number of failed tests and setup steps.
    #[must_use]
    pub fn failed(&self) -> usize {
        self.outcomes.iter().filter(|outcome| !outcome.passed).count() + self.setup_errors.len()
    }

    /// Whether all tests and setup steps have passed.
    ///
    /// # Errors
    /// When no test ran.
    pub fn has_passed(&self) -> Result<bool> {
        ensure!(!self.outcomes.is_empty(), "no test ran: check --focus, --skip and --sig");
        Ok(self.failed() == 0)
    }

    /// Tables of results by SIG, of the slowest tests, of reasons for skipping, and of failures.
    #[must_use]
    pub fn render(&self) -> String {
        let mut sigs: BTreeMap<&str, (usize, usize, f64)> = BTreeMap::new();
        for outcome in &self.outcomes {
            let (passed, failed, seconds) = sigs.entry(sig(&outcome.name)).or_default();
            *if outcome.passed { passed } else { failed } += 1;
            *seconds += outcome.seconds;
        }
        let mut table = Table::new(&["SIG", "PASSED", "FAILED", "SECONDS"]);
        for (sig, (passed, failed, seconds)) in &sigs {
            table.row([(*sig).to_owned(), passed.to_string(), failed.to_string(), format!("{seconds:.0}")]);
        }
        let mut text = table.render();
        let mut slowest: Vec<&Outcome> = self.outcomes.iter().collect();
        slowest.sort_by(|a, b| b.seconds.total_cmp(&a.seconds));
        let mut table = Table::new(&["SECONDS", "SLOWEST"]);
        for outcome in slowest.iter().take(SLOWEST) {
            table.row([format!("{:.1}", outcome.seconds), outcome.name.clone()]);
        }
        text.push('\n');
        text.push_str(&table.render());
        if !self.skipped.is_empty() {
            let mut table = Table::new(&["SKIPPED", "REASON"]);
            for (reason, tests) in &self.skipped {
                table.row([tests.to_string(), reason.clone()]);
            }
            text.push('\n');
            text.push_str(&table.render());
        }
        for outcome in self.outcomes.iter().filter(|outcome| !outcome.passed) {
            text.push_str(&format!("\nFAILED {}\n  {}\n", outcome.name, shortened(&outcome.message)));
        }
        for message in &self.setup_errors {
            text.push_str(&format!("\nFAILED before or after the tests: {message}\n"));
        }
        text
    }
}

/// A message on one line, with at most [`MESSAGE`] characters.
fn shortened(message: &str) -> String {
    message.split_whitespace().collect::<Vec<_>>().join(" ").chars().take(MESSAGE).collect()
}

/// `sig-node` of `[sig-node] Pods …`.
pub(super) fn sig(name: &str) -> &str {
    name.strip_prefix('[').and_then(|rest| rest.split(']').next()).unwrap_or("-")
}

#[cfg(test)]
mod tests {
    use super::*;

    const REPORT: &str = r#"[{"SpecReports": [
        {"ContainerHierarchyTexts": null, "LeafNodeType": "BeforeSuite", "LeafNodeText": "", "State": "passed", "RunTime": 5},
        {"ContainerHierarchyTexts": ["[sig-node] Pods"], "LeafNodeType": "It", "LeafNodeText": "run [Conformance]",
         "State": "passed", "RunTime": 1500000000},
        {"ContainerHierarchyTexts": ["[sig-auth] A"], "LeafNodeType": "It", "LeafNodeText": "b [Conformance]",
         "State": "failed", "RunTime": 2000000000, "Failure": {"Message": "expected\n\t1"}},
        {"ContainerHierarchyTexts": ["[sig-auth] A"], "LeafNodeType": "It", "LeafNodeText": "c", "State": "skipped", "RunTime": 0},
        {"ContainerHierarchyTexts": ["[sig-auth] A"], "LeafNodeType": "It", "LeafNodeText": "d", "State": "skipped", "RunTime": 0,
         "Failure": {"Message": "needs\nSSH"}},
        {"LeafNodeType": "AfterSuite", "LeafNodeText": "", "State": "failed", "RunTime": 0, "Failure": {"Message": "no node"}}
    ]}]"#;

    #[test]
    fn results_are_counted_by_sig() {
        let report = Report::parse(REPORT.as_bytes()).unwrap();
        assert_eq!(report.outcomes.len(), 2);
        assert_eq!(report.failed(), 2);
        let text = report.render();
        assert!(text.contains("sig-auth        0        1         2"), "{text}");
        assert!(text.contains("FAILED [sig-auth] A b [Conformance]\n  expected 1\n"), "{text}");
        assert!(text.ends_with("FAILED before or after the tests: no node\n"), "{text}");
        assert!(text.contains("1.5   [sig-node] Pods run [Conformance]"), "{text}");
    }

    #[test]
    fn a_run_passes_only_if_a_test_ran_and_none_failed() {
        let with = |state: &str| {
            let test =
                serde_json::json!({"LeafNodeType": "It", "LeafNodeText": "a", "State": state, "RunTime": 0});
            let text = serde_json::json!([{"SpecReports": [test]}]).to_string();
            Report::parse(text.as_bytes()).unwrap().has_passed()
        };
        assert!(with("passed").unwrap() && !with("failed").unwrap());
        let error = with("skipped").unwrap_err().to_string();
        assert!(error.starts_with("no test ran"), "{error}");
    }

    #[test]
    fn tests_that_skip_themselves_are_counted_by_reason() {
        let report = Report::parse(REPORT.as_bytes()).unwrap();
        assert_eq!(report.skipped, BTreeMap::from([("needs SSH".to_owned(), 1)]));
        assert!(report.render().contains("1   needs SSH\n"), "{}", report.render());
    }
}
