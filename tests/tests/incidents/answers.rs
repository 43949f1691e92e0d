//! Asks `kubectl skep why` at the front of a shop, and judges each answer.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use skep_testing::{run, wait};
use xtask::api::elements;

use super::shop::Shop;

/// The time before each question.
const PAUSE: Duration = Duration::from_secs(4);

/// What was staged.
#[derive(Debug)]
pub(super) struct Cause {
    pub(super) kind: &'static str,
    /// Kinds that are true of the same place, but say less. They may come before the right answer.
    pub(super) vaguer: &'static [&'static str],
    /// The field of the answer that names the place.
    pub(super) field: &'static str,
    pub(super) place: String,
}

#[derive(Debug, PartialEq)]
enum Judgement {
    Right,
    Open,
    Wrong,
}

/// Judges an answer. Without `counts_times`, slowness is never wrong, because a busy machine causes it.
fn judge(staged: Option<&Cause>, answer: &Value, counts_times: bool) -> Judgement {
    let (named, kind) = (&answer["cause"], answer["cause"]["kind"].as_str().unwrap_or_default());
    let is_there = |cause: &Cause| named[cause.field] == cause.place;
    let is_one_of =
        |cause: &Cause| named["node"].is_null() && elements(&named["nodes"]).contains(&json!(cause.place));
    match (answer["verdict"].as_str(), staged) {
        (Some("healthy"), None) => Judgement::Right,
        (Some("healthy" | "unknown"), _) => Judgement::Open,
        (Some("cause"), Some(cause)) if is_there(cause) && kind == cause.kind => Judgement::Right,
        (Some("cause"), Some(cause)) if is_there(cause) && cause.vaguer.contains(&kind) => Judgement::Open,
        (Some("cause"), Some(cause)) if is_one_of(cause) && kind == "packetLoss" => Judgement::Open,
        (Some("cause"), _) if !counts_times && ["slow", "waiting"].contains(&kind) => Judgement::Open,
        _ => Judgement::Wrong,
    }
}

impl Shop<'_> {
    fn why(&self, flags: &str) -> Result<String> {
        Ok(self
            .cluster
            .shell(&format!("kubectl skep why service/front --namespace {} {flags}", self.name))?
            .stdout)
    }

    /// Asks until an answer is right and `is_over`; fails at the first wrong one. Returns the answer as text.
    fn ask(&self, staged: Option<&Cause>, flags: &str, mut is_over: impl FnMut() -> bool) -> Result<String> {
        let start = Instant::now();
        loop {
            sleep(PAUSE);
            let json = self.why(&format!("{flags} --output json 2>/dev/null"))?;
            let answer = serde_json::from_str(&json).with_context(|| self.why(flags).unwrap_or_default())?;
            let problem = match judge(staged, &answer, run::is_long()) {
                Judgement::Right if is_over() => break,
                Judgement::Wrong => "a wrong answer",
                _ if start.elapsed() > wait::LIMIT => "no right answer",
                _ => continue,
            };
            bail!("{problem} after {} s; staged: {staged:?}\n{json}", start.elapsed().as_secs());
        }
        let text = self.why(&format!("{flags} --detailed-exit-code=false"))?;
        let fits = text.lines().count() <= 20 && text.lines().all(|line| line.chars().count() <= 80);
        ensure!(fits, "more than 20 lines of 80 columns:\n{text}");
        Ok(text)
    }

    /// Checks that the cause is named, in a long run three times, and never another one.
    pub(super) fn names(&self, cause: &Cause, flags: &str) -> Result<String> {
        let mut more = 0..skep_tests::sample((0, 2));
        let text = self.ask(Some(cause), flags, || more.next().is_none())?;
        let name = cause.place.rsplit('/').next().unwrap_or_default();
        ensure!(!run::is_long() || text.contains(name), "the text does not name {name}:\n{text}");
        Ok(text)
    }

    /// Checks that nothing is blamed until `is_over`, and that the shop is then called healthy.
    pub(super) fn stays_healthy(&self, flags: &str, is_over: impl FnMut() -> bool) -> Result<String> {
        self.ask(None, flags, is_over)
    }
}

#[test]
fn only_the_staged_kind_at_the_staged_place_is_right() {
    use Judgement::{Open, Right, Wrong};
    let staged = Cause { kind: "outOfMemory", vaguer: &["crash"], field: "pod", place: "api-1".to_owned() };
    let cause = |kind, pod| json!({"verdict": "cause", "cause": {"kind": kind, "pod": pod}});
    for (answer, in_incident, in_health) in [
        (cause("outOfMemory", "api-1"), Right, Wrong),
        (cause("outOfMemory", "api-2"), Wrong, Wrong),
        (cause("crash", "api-1"), Open, Wrong),
        (cause("slow", "api-1"), Wrong, Wrong),
        (json!({"verdict": "healthy"}), Open, Right),
        (json!({"verdict": "unknown"}), Open, Open),
        (json!({}), Wrong, Wrong),
    ] {
        assert_eq!(
            [Some(&staged), None].map(|staged| judge(staged, &answer, true)),
            [in_incident, in_health],
            "{answer}"
        );
    }
}
