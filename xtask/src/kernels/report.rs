//! Parses the console output of `xtask/guest` and compares it with the expected results.

use std::collections::BTreeMap;

use super::table::Kernel;
use super::verifier::Count;

/// Results of a kernel.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Kernel release.
    pub release: String,
    /// The verifier's statistics, by program.
    pub programs: BTreeMap<String, Count>,
    /// Whether each test passed.
    pub tests: BTreeMap<String, bool>,
    /// Exit codes of the test programs.
    pub ended: BTreeMap<String, i32>,
    /// Errors apart from failed tests.
    pub failures: Vec<String>,
    /// Whether all steps were run.
    pub complete: bool,
}

/// Parses the output of a console.
#[must_use]
pub fn parse(console: &str) -> Report {
    let mut report = Report::default();
    let mut in_failure = false;
    let mut running: Option<String> = None;
    for line in console.lines().map(|line| line.trim_end_matches('\r')) {
        if let Some(more) = line.strip_prefix("@skep-more ") {
            if let (true, Some(last)) = (in_failure, report.failures.last_mut()) {
                last.push('\n');
                last.push_str(more);
            }
            continue;
        }
        if let Some(fact) = line.strip_prefix("@skep ") {
            in_failure = fact.starts_with("failed ");
            add_fact(&mut report, fact);
            continue;
        }
        let mut result = line;
        if let Some((name, rest)) = line.strip_prefix("test ").and_then(|rest| rest.split_once(" ... ")) {
            let name = name.split_once("::").map_or(name, |(_module, name)| name);
            // Failed until its result follows, because the kernel may crash in this test.
            report.tests.insert(name.to_owned(), false);
            running = Some(name.to_owned());
            result = rest;
        }
        // Other output may precede the result.
        if (result.ends_with("ok") || result.ends_with("FAILED"))
            && let Some(name) = running.take()
        {
            report.tests.insert(name, result.ends_with("ok"));
        }
    }
    report
}

fn add_fact(report: &mut Report, fact: &str) {
    let words: Vec<&str> = fact.split(' ').collect();
    match words.as_slice() {
        ["kernel", release] => report.release = (*release).to_owned(),
        ["program", name, instructions, bytes] => {
            if let (Ok(instructions), Ok(bytes)) = (instructions.parse(), bytes.parse()) {
                report.programs.insert((*name).to_owned(), Count { instructions, bytes });
            }
        }
        ["done", name, code] => {
            report.ended.insert((*name).to_owned(), code.parse().unwrap_or(-1));
        }
        ["failed", ..] => report.failures.push(fact.trim_start_matches("failed ").to_owned()),
        ["end"] => report.complete = true,
        _ => {}
    }
}

/// Differences from the expected results; `programs` are the modules of tests that ran.
#[must_use]
pub fn faults(kernel: &Kernel, report: &Report, programs: &[String]) -> Vec<String> {
    let mut faults = report.failures.clone();
    if !report.complete {
        faults.push("the machine stopped before all tests were run".to_owned());
    }
    if report.programs.is_empty() {
        faults.push("no eBPF program was loaded".to_owned());
    }
    for program in programs {
        match report.ended.get(program) {
            None => faults.push(format!("the tests of {program} did not end")),
            // The exit code is 101 if tests failed, which are reported below.
            Some(0 | 101) => {}
            Some(code) => faults.push(format!("the tests of {program} exited with code {code}")),
        }
    }
    for (test, passed) in &report.tests {
        let unsupported = kernel.unsupported.iter().find(|(name, _)| name == test);
        match (passed, unsupported) {
            (false, None) => faults.push(format!("{test} failed")),
            (true, Some((_, why))) => {
                faults.push(format!("{test} passed, although {why}: remove it from the list"));
            }
            _ => {}
        }
    }
    if programs.is_empty() {
        return faults;
    }
    for (name, _) in kernel.unsupported.iter().filter(|(name, _)| !report.tests.contains_key(*name)) {
        faults.push(format!("there is no test {name}: remove it from the list"));
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONSOLE: &str = "SeaBIOS\r\n\r\n@skep kernel 6.1.0-50-cloud-amd64\r\n@skep program skep_to_pod 2574 6840\r\n\
        @skep begin packets\r\ntest one ... ok\r\ntest two ... maps: 3 KiB\r\nok\r\n\
        test packets::three ... FAILED\r\n@skep done packets 101\r\n@skep failed load skep_x: refused\r\n@skep-more R1 !read_ok\r\n@skep end\r\n";

    #[test]
    fn console_output_is_parsed() {
        let report = parse(CONSOLE);
        assert_eq!(report.release, "6.1.0-50-cloud-amd64");
        assert_eq!(report.programs["skep_to_pod"], Count { instructions: 2574, bytes: 6840 });
        let tests: Vec<bool> = ["one", "two", "three"].map(|name| report.tests[name]).into();
        assert_eq!(tests, [true, true, false]);
        assert_eq!(report.failures, ["load skep_x: refused\nR1 !read_ok"]);
        assert!(report.complete);
        assert_eq!(report.ended["packets"], 101);
    }

    #[test]
    fn unsupported_tests_must_fail_and_others_must_pass() {
        let kernel = |unsupported| Kernel { suite: "x", series: None, unsupported };
        let mut report = parse(CONSOLE);
        report.failures.clear();
        let ran = ["packets".to_owned()];
        assert_eq!(faults(&kernel(&[("three", "it is old")]), &report, &ran), Vec::<String>::new());
        assert_eq!(faults(&kernel(&[]), &report, &ran), ["three failed"]);
        assert_eq!(faults(&kernel(&[("one", "it is old"), ("three", "")]), &report, &ran).len(), 1);
        let more = ["packets".to_owned(), "sockets".to_owned()];
        assert_eq!(faults(&kernel(&[("three", "")]), &report, &more), ["the tests of sockets did not end"]);
        let cut = parse("@skep kernel 1\n");
        assert_eq!(faults(&kernel(&[]), &cut, &[]).len(), 2, "no end, no programs");
    }
}
