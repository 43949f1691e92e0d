//! The answer: the steps of the connection, and whether it works. Pure: no clock or I/O.

use crate::exit::{self, ExitCodes};
use crate::output::printable;
use serde_json::{Value, json};
use skep_reports::{TraceOutcome, TraceReport, TraceStep};

/// The stages whose rules depend on the server's port.
const RULES: [&str; 3] = ["egress policies", "ingress policies", "firewall"];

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
        // A node does not know the other steps, so its remedy may change something that is correct.
        for at in 0..self.steps.len() {
            if let Some(origin) = self.origin(&self.steps[at]) {
                self.steps[at].remedy = format!("correct the step \"{origin}\" first");
            }
        }
    }

    /// Replaces the steps of rules by those for the tunnel of a mesh, because the rules see only the tunnel.
    pub(super) fn pass_through(&mut self, tunnel: Answer) {
        let is_rule = |step: &TraceStep| RULES.contains(&step.stage.as_str());
        let way = self.steps.iter().position(is_rule).unwrap_or(self.steps.len());
        let server = self.steps.split_off(way).into_iter().filter(|step| step.stage == "server");
        self.steps.extend(tunnel.steps.into_iter().skip_while(|step| !is_rule(step)));
        for step in server {
            if !self.steps.contains(&step) {
                self.steps.push(step);
            }
        }
        self.contradictions.extend(tunnel.contradictions);
    }

    /// The stage of another failure that can explain the failure of this step.
    fn origin(&self, step: &TraceStep) -> Option<&'static str> {
        let stage = match step.stage.as_str() {
            // Rules that allow only the server's real port block a wrong one, too.
            stage if RULES.contains(&stage) => "server",
            _ if step.lacks_endpoint => "service",
            _ => return None,
        };
        (step.outcome == TraceOutcome::Fail && self.failures().any(|other| other.stage == stage))
            .then_some(stage)
    }

    fn failures(&self) -> impl Iterator<Item = &TraceStep> {
        self.steps.iter().filter(|step| step.outcome == TraceOutcome::Fail)
    }

    /// The step of a stage, if it has this outcome.
    pub(super) fn step(&self, stage: &str, outcome: TraceOutcome) -> Option<&TraceStep> {
        self.steps.iter().find(|step| step.stage == stage && step.outcome == outcome)
    }

    fn first(&self, outcome: TraceOutcome) -> Option<&TraceStep> {
        self.steps.iter().find(|step| step.outcome == outcome)
    }

    /// Whether the connection certainly fails, or the node has a defect.
    fn is_failure(&self) -> bool {
        self.first(TraceOutcome::Fail).is_some() || !self.contradictions.is_empty()
    }

    pub(super) fn exit_code(&self, codes: ExitCodes) -> u8 {
        match (codes.are_detailed, self.is_failure()) {
            (true, true) => exit::PROBLEM,
            (true, false) => self.first(TraceOutcome::Unknown).is_some().into(),
            (false, is_failure) => is_failure.into(),
        }
    }

    /// The step that the conclusion is about.
    fn cause(&self) -> Option<&TraceStep> {
        let unknown = self.first(TraceOutcome::Unknown).filter(|_| self.contradictions.is_empty());
        self.failures().find(|step| self.origin(step).is_none()).or(unknown)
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

    #[test]
    fn a_closed_port_is_the_cause_although_rules_block_it_too() {
        for stage in ["egress policies", "ingress policies", "firewall"] {
            let with = |server| {
                let mut answer = answer(vec![TraceStep::fail(stage, "a denies 81", "open a")]);
                answer.add(TraceReport { steps: vec![server], ..TraceReport::default() });
                answer
            };
            let closed = with(TraceStep::fail("server", "nothing listens on 81", "use 80"));
            assert!(closed.conclusion().ends_with("because nothing listens on 81: use 80."), "{closed:?}");
            assert!(closed.text().contains("a denies 81: correct the step \"server\" first"), "{closed:?}");
            for server in
                [TraceStep::pass("server", "b listens"), TraceStep::unknown("server", "b is slow", "wait")]
            {
                assert!(with(server).conclusion().ends_with("because a denies 81: open a."));
            }
        }
    }

    #[test]
    fn rules_see_only_the_tunnel_of_a_mesh() {
        let to = |port: &str, outcome| {
            let rule = |stage| TraceStep { outcome, ..TraceStep::pass(stage, port) };
            answer(vec![
                TraceStep::pass("translation", port),
                rule("egress policies"),
                TraceStep::unknown("server", "slow", "wait"),
                rule("ingress policies"),
                TraceStep::pass("server", port),
            ])
        };
        for (own, tunnel) in
            [(TraceOutcome::Pass, TraceOutcome::Fail), (TraceOutcome::Fail, TraceOutcome::Pass)]
        {
            let mut answer = to("80", own);
            answer.pass_through(to("15008", tunnel));
            assert_eq!(answer.is_failure(), tunnel == TraceOutcome::Fail);
            let findings: Vec<&str> = answer.steps.iter().map(|step| step.finding.as_str()).collect();
            assert_eq!(findings, ["80", "15008", "slow", "15008", "15008", "80"]);
        }
    }

    #[test]
    fn only_the_service_explains_why_it_has_no_endpoint() {
        let empty = TraceStep::without_endpoint("translation", "a has no ready endpoint", "change c");
        let refused = TraceStep::fail("translation", "b is not in the ranges", "change c");
        for (step, keeps_remedy) in [(empty, false), (refused, true)] {
            let mut answer = answer(vec![TraceStep::fail("service", "a has a wrong port", "correct a")]);
            answer.add(TraceReport { steps: vec![step], ..TraceReport::default() });
            assert_eq!(answer.text().contains("change c"), keeps_remedy, "{answer:?}");
        }
    }

    #[test]
    fn detailed_exit_codes_tell_a_failure_from_an_uncertain_result() {
        for (outcome, expected) in
            [(TraceOutcome::Pass, [0, 0]), (TraceOutcome::Unknown, [0, 1]), (TraceOutcome::Fail, [1, 3])]
        {
            let answer = answer(vec![TraceStep { outcome, ..TraceStep::default() }]);
            assert_eq!(
                [false, true].map(|are_detailed| answer.exit_code(ExitCodes { are_detailed })),
                expected
            );
        }
    }
}
