//! The answer: the steps of the connection, and whether it works. Pure: no clock or I/O.

use crate::output::printable;
use serde_json::{Value, json};
use skep_observe::{TraceOutcome, TraceReport, TraceStep};

/// What the command prints.
#[derive(Clone, Debug, Default)]
pub(super) struct Answer {
    steps: Vec<TraceStep>,
    /// Where the eBPF programs do something else than their maps say.
    contradictions: Vec<String>,
    /// Whether the programs of a node got a test packet.
    is_tested: bool,
}

impl Answer {
    /// Adds a step.
    pub(super) fn push(&mut self, step: TraceStep) {
        self.steps.push(step);
    }

    /// Adds the report of a node.
    pub(super) fn add(&mut self, report: TraceReport) {
        self.steps.extend(report.steps);
        self.contradictions.extend(report.contradictions);
        self.is_tested |= report.tested;
    }

    fn first(&self, outcome: TraceOutcome) -> Option<&TraceStep> {
        self.steps.iter().find(|step| step.outcome == outcome)
    }

    /// Whether the connection certainly fails, or the node has a defect.
    pub(super) fn is_failure(&self) -> bool {
        self.first(TraceOutcome::Fail).is_some() || !self.contradictions.is_empty()
    }

    /// The step that the conclusion is about.
    fn cause(&self) -> Option<&TraceStep> {
        let unknown = self.first(TraceOutcome::Unknown).filter(|_| self.contradictions.is_empty());
        self.first(TraceOutcome::Fail).or(unknown)
    }

    fn conclusion(&self) -> String {
        match (self.cause(), self.contradictions.first()) {
            (Some(step), _) => {
                let verb = if step.outcome == TraceOutcome::Fail { "does not work" } else { "may fail" };
                format!("The connection {verb}, because {}: {}.", step.finding, step.remedy)
            }
            (None, Some(why)) => {
                format!("The connection may fail, because {why}: this is a bug in Skep, please report it.")
            }
            (None, None) => "The connection works.".to_owned(),
        }
    }

    /// One line per step, and the conclusion, which has the remedy of the step that it is about.
    pub(super) fn text(&self) -> String {
        let width = self.steps.iter().map(|step| step.stage.len()).max().unwrap_or_default();
        let mut text = String::new();
        let mut line = |mark: &str, stage: &str, finding: &str| {
            text.push_str(&format!("{mark:<7} {stage:<width$}   {finding}\n"));
        };
        for step in &self.steps {
            let mark = match step.outcome {
                TraceOutcome::Pass => "ok",
                TraceOutcome::Fail => "FAILS",
                TraceOutcome::Unknown => "unclear",
            };
            if step.remedy.is_empty() || self.cause().is_some_and(|cause| std::ptr::eq(cause, step)) {
                line(mark, &step.stage, &step.finding);
            } else {
                line(mark, &step.stage, &format!("{}: {}", step.finding, step.remedy));
            }
        }
        for contradiction in &self.contradictions {
            line("DEFECT", "", contradiction);
        }
        if self.is_tested && self.contradictions.is_empty() {
            line("ok", "", "the eBPF programs do the same with a test packet");
        }
        printable(&format!("{text}\n{}\n", self.conclusion()))
    }

    /// The same for programs.
    pub(super) fn json(&self) -> Value {
        json!({
            "works": !self.is_failure() && self.first(TraceOutcome::Unknown).is_none(),
            "conclusion": self.conclusion(),
            "steps": self.steps,
            "tested": self.is_tested,
            "contradictions": self.contradictions,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(steps: Vec<TraceStep>) -> Answer {
        Answer { steps, ..Answer::default() }
    }

    #[test]
    fn first_failure_is_the_conclusion() {
        let steps = vec![
            TraceStep::pass("route", "a is near"),
            TraceStep::unknown("server", "b is slow", "wait"),
            TraceStep::fail("policies", "c denies it", "change c"),
            TraceStep::fail("firewall", "d blocks it", "change d"),
        ];
        let answer = answer(steps);
        assert_eq!(answer.conclusion(), "The connection does not work, because c denies it: change c.");
        assert!(answer.is_failure() && answer.json()["works"] == false);
        let text = answer.text();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "ok      route      a is near");
        assert_eq!(lines[2], "FAILS   policies   c denies it");
        assert_eq!(lines[3], "FAILS   firewall   d blocks it: change d");
        assert_eq!(lines.last().copied(), Some(answer.conclusion().as_str()));
    }

    #[test]
    fn what_may_fail_is_no_failure() {
        let works = answer(vec![TraceStep::pass("route", "a is near")]);
        assert_eq!(works.conclusion(), "The connection works.");
        assert!(!works.is_failure() && works.json()["works"] == true);
        let unclear = answer(vec![TraceStep::unknown("server", "b is slow", "wait")]);
        assert_eq!(unclear.conclusion(), "The connection may fail, because b is slow: wait.");
        assert!(!unclear.is_failure() && unclear.json()["works"] == false);
    }

    #[test]
    fn messages_of_pods_cannot_control_the_terminal() {
        let unready = answer(vec![TraceStep::unknown("server", "a probe says \x1b[2J", "wait")]);
        let text = unready.text();
        assert!(text.contains("a probe says ?[2J\n") && !text.contains('\x1b'), "{text:?}");
    }

    #[test]
    fn contradictions_are_defects() {
        let mut answer = answer(vec![TraceStep::pass("route", "a is near")]);
        answer.add(TraceReport { tested: true, ..TraceReport::default() });
        assert!(answer.text().contains("the same with a test packet") && !answer.is_failure());
        answer.add(TraceReport {
            tested: true,
            contradictions: vec!["the program drops it, but the maps allow it".into()],
            ..TraceReport::default()
        });
        assert!(answer.is_failure() && answer.conclusion().ends_with("please report it."));
        assert!(answer.text().contains("DEFECT") && !answer.text().contains("the same"), "{}", answer.text());
    }
}
