//! Runs the conformance suite of Gateway API, a Go test program, as a client on the nodes' network.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::group::Group;
use super::ledger::{Ledger, State};
use super::report::{Outcome, Report};
use super::suite::{Selection, Suite};
use super::{ConformanceArgs, images};
use crate::api::{Api, elements};
use crate::cluster::{Config, lan};
use crate::layout::Layout;
use crate::proc::until;
use crate::run::command;

/// The GatewayClass of Skep.
const CLASS: &str = "skep";
/// The suite runs the core tests of these profiles, whatever the GatewayClass lists.
const PROFILES: &str = "GATEWAY-HTTP,GATEWAY-GRPC,GATEWAY-TLS";
/// Features that the GatewayClass does not list, since Skep lacks a part of them, and the tests of that part.
const UNLISTED: (&str, &str) = ("TCPRoute,UDPRoute", "(TCP|UDP)RouteWeighted");
/// What the names of all tests begin with.
const PREFIX: &str = Group::Gateway.mark();
/// What the suite prints before the name of a feature that the GatewayClass does not list.
const UNSUPPORTED: &str = "suite does not support ";

/// Results of a run.
pub(super) struct Run {
    /// Version and channel of the definitions. The suite refuses other versions than its own.
    pub version: String,
    /// The selected tests, including those of features that the GatewayClass does not list.
    pub known: BTreeSet<String>,
    pub report: Report,
}

/// Prepares a cluster with a gateway and runs the selected tests.
pub(super) fn run(
    layout: &Layout,
    config: &Config,
    suite: &Suite,
    args: &ConformanceArgs,
    selection: &Selection<'_>,
    reports: &Path,
) -> Result<Run> {
    let folder = suite.folder().context("the suite is in no folder")?;
    let archives = match &args.images {
        Some(finished) => images::archives(finished)?,
        None => {
            let programs = args.programs.as_deref().unwrap_or(folder);
            images::build_for_gateway(programs, &layout.target.join("conformance-images"))?
        }
    };
    images::load(config, &archives)?;
    suite.apply(&config.kubeconfig(), &args.apply.clone().unwrap_or_else(|| folder.join("crds")))?;
    let api = Api::open(&config.kubeconfig())?;
    let features = supported_features(&api)?;
    let definition =
        "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/gateways.gateway.networking.k8s.io";
    let annotations = api.get(definition)?.success()?["metadata"]["annotations"].take();
    let of_bundle = |name| annotations[format!("gateway.networking.k8s.io/{name}")].as_str().unwrap_or("?");
    let version = format!("{} {}", of_bundle("bundle-version"), of_bundle("channel"));

    let mut run = suite.environment(command("nsenter"));
    run.arg(format!("--net={}", lan::external_client(config)?.display())).arg(&suite.program);
    run.env("KUBECONFIG", config.kubeconfig());
    run.args(["-test.v", &format!("-test.timeout={}m", args.timeout)]);
    let listed = selection.names.map(|names| format!("^({})$", Vec::from_iter(names.clone()).join("|")));
    let tests = PREFIX.replace('/', "$/");
    run.arg(format!("-test.run={tests}({})", listed.as_deref().or(selection.focus).unwrap_or_default()));
    run.arg(format!(
        "-test.skip={tests}({})",
        Vec::from_iter([UNLISTED.1].into_iter().chain(selection.skip)).join("|")
    ));
    run.args([
        "--gateway-class",
        CLASS,
        "--conformance-profiles",
        PROFILES,
        "--supported-features",
        &format!("{features},{}", UNLISTED.0),
    ]);
    let (_, last) = config.lan.context("the nodes are not in network namespaces")?.pool();
    // One address that a Gateway can ask for, and one in no pool.
    run.args(["--usable-address", &last.to_string(), "--unusable-address", "192.0.2.1"]);
    let log = reports.join("gateway.log");
    suite.watch(run, &log, progress)?;
    let (known, report) = parse(&String::from_utf8_lossy(&fs::read(&log)?));
    Ok(Run { version, known, report })
}

/// Waits until the GatewayClass lists its features; returns their names, separated by commas.
fn supported_features(api: &Api) -> Result<String> {
    let mut names = Vec::new();
    let is_listed = until(Duration::from_secs(120), || {
        let class = api.get(&format!("/apis/gateway.networking.k8s.io/v1/gatewayclasses/{CLASS}"));
        let class = class.and_then(|response| response.success()).unwrap_or_default();
        let features = elements(&class["status"]["supportedFeatures"]).iter();
        names = features.filter_map(|feature| feature["name"].as_str().map(str::to_owned)).collect();
        !names.is_empty()
    });
    ensure!(is_listed, "the GatewayClass {CLASS} lists no features: see the server's log, with --keep");
    Ok(names.join(","))
}

/// Number of tests that have begun. Go prints all results at the end.
fn progress(log: &str) -> String {
    let names = log.lines().filter_map(|line| line.strip_prefix("=== RUN")?.trim().strip_prefix(PREFIX));
    format!("{} tests begun", names.filter(|name| !name.contains('/')).count())
}

/// Verdict, name and seconds of a line such as `--- PASS: TestConformance/A/b (0.50s)`.
fn result(line: &str) -> Option<(&str, &str, f64)> {
    let (verdict, rest) = line.trim_start().strip_prefix("--- ")?.split_once(": ")?;
    let (name, time) = rest.strip_prefix(PREFIX)?.rsplit_once(" (")?;
    Some((verdict, name, time.strip_suffix("s)")?.parse().ok()?))
}

/// The names of the tests in a log, without those of service meshes, and their results.
fn parse(log: &str) -> (BTreeSet<String>, Report) {
    let results = log.lines().filter_map(result).filter(|(_, name, _)| !name.starts_with("Mesh"));
    let (mut known, mut outcomes) = (BTreeSet::new(), BTreeMap::new());
    for (verdict, name, seconds) in results {
        match name.split_once('/') {
            None => {
                known.insert(name.to_owned());
                let (passed, message) = (verdict == "PASS", String::new());
                let outcome = Outcome { name: name.to_owned(), passed, seconds, message };
                outcomes.extend((verdict != "SKIP").then_some((name, outcome)));
            }
            Some((test, step)) => {
                if let Some(outcome) = outcomes.get_mut(test).filter(|_| verdict == "FAIL") {
                    outcome.message.push_str(&format!("{step} "));
                }
            }
        }
    }
    let mut report = Report { outcomes: outcomes.into_values().collect(), ..Report::default() };
    for (_, feature) in log.lines().filter_map(|line| line.split_once(UNSUPPORTED)) {
        if !feature.starts_with("Mesh") {
            *report.skipped.entry(format!("no feature {feature}")).or_default() += 1;
        }
    }
    if report.outcomes.is_empty() || (report.failed() == 0 && !log.lines().any(|line| line == "PASS")) {
        report.setup_errors.insert("the suite has failed or has run no test: see its log".to_owned());
    }
    (known, report)
}

/// Lets the tests fail that passed before, and were skipped now: the GatewayClass must not drop a feature.
pub(super) fn fail_dropped_tests(before: &Ledger, known: &BTreeSet<String>, report: &mut Report) {
    for name in known.difference(&report.names()) {
        if before.tests.get(name).is_some_and(|entry| entry.state == State::Passed) {
            let message = "the GatewayClass no longer lists its feature".to_owned();
            report.outcomes.push(Outcome { name: name.clone(), passed: false, seconds: 0.0, message });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSED: &str = "\
=== RUN   TestConformance/A
=== RUN   TestConformance/A/first
=== RUN   TestConformance/B
    conformance.go:1: Skipping B: suite does not support Retry
--- PASS: TestConformance (9.00s)
    --- PASS: TestConformance/A (1.50s)
        --- PASS: TestConformance/A/first (1.00s)
    --- SKIP: TestConformance/B (0.00s)
    --- SKIP: TestConformance/MeshBasic (0.00s)
PASS
";

    #[test]
    fn results_are_read_from_the_log() {
        let (known, report) = parse(PASSED);
        assert_eq!((Vec::from_iter(known), report.failed()), (vec!["A".to_owned(), "B".to_owned()], 0));
        assert_eq!(report.skipped, BTreeMap::from([("no feature Retry".to_owned(), 1)]));
        assert_eq!(progress(PASSED), "2 tests begun");
        let failed = Outcome { name: "A".into(), passed: false, seconds: 1.5, message: "first ".into() };
        assert_eq!(parse(&PASSED.replace("PASS", "FAIL")).1.outcomes, [failed]);
    }

    #[test]
    fn suite_that_does_not_finish_has_failed() {
        for log in ["panic: test timed out", "PASS\n", &PASSED.replace("\nPASS", "\nFAIL")] {
            assert_eq!(parse(log).1.failed(), 1, "{log}");
        }
    }

    #[test]
    fn test_that_passed_before_cannot_be_skipped() {
        let (known, mut report) = parse(PASSED);
        let mut before = Ledger::default();
        before.record("v1", None, &known, &report);
        fail_dropped_tests(&before, &known, &mut report);
        assert_eq!(report.failed(), 0);
        before.record("v1", None, &known, &parse(&PASSED.replace("SKIP", "PASS")).1);
        fail_dropped_tests(&before, &known, &mut report);
        assert_eq!(before.record("v1", None, &known, &report), BTreeSet::from(["B".to_owned()]));
    }
}
