//! The rule for `SPECIFICATION.md`: a stage of `.ci/run` tests each promise, unless the promise says that it is checked for a release,
//! or periodically.

use super::docs::named_paths;
use super::{Fault, Source};

const FILE: &str = "SPECIFICATION.md";
const RELEASE: &str = "checked for a release";
const PERIODIC: &str = "checked periodically";
/// In the column of tests, one of these phrases precedes the checks that `.ci/run` does not run.
pub(crate) const OUTSIDE_THE_GATE: [&str; 2] = [RELEASE, PERIODIC];

/// Checks all promises. `staged` are the groups of `cargo xtask test` that a stage runs.
#[must_use]
pub fn check(files: &[Source], staged: &[&str]) -> Vec<Fault> {
    let Some(specification) = files.iter().find(|file| file.path == FILE) else {
        return vec![Fault { at: FILE.to_owned(), what: "is missing".to_owned() }];
    };
    let mut faults = Vec::new();
    for (number, line) in specification.text.lines().enumerate() {
        let row = line.trim().strip_prefix('|').map(|row| row.strip_suffix('|').unwrap_or(row));
        let Some(tests) = row.and_then(|row| row.rsplit('|').next()).map(str::trim) else { continue };
        if tests != "test"
            && !tests.starts_with("---")
            && let Some(fault) = fault(tests, files, staged)
        {
            let what = format!(
                "{fault}: name a test that .ci/run runs, or write \"{RELEASE}\" or \"{PERIODIC}\" before a command"
            );
            faults.push(Fault { at: format!("{FILE}:{}", number + 1), what });
        }
    }
    faults
}

/// What is wrong with the tests of a promise.
fn fault(tests: &str, files: &[Source], staged: &[&str]) -> Option<String> {
    let quoted = |text| str::split(text, '`').skip(1).step_by(2);
    let mark = OUTSIDE_THE_GATE.iter().filter_map(|words| tests.find(words)).min();
    let (regular, release) = mark.map_or((tests, None), |at| (&tests[..at], Some(&tests[at..])));
    if quoted(release.unwrap_or(regular)).next().is_none() {
        return Some("the promise has no test".to_owned());
    }
    let runs = |word: &str| match word.strip_prefix("cargo xtask test ") {
        Some(group) => staged.contains(&group),
        None => named_paths(regular).any(|path| path == word) && has_test(word, files),
    };
    quoted(regular).find(|word| !runs(word)).map(|word| format!("no stage runs a test of `{word}`"))
}

/// Whether a folder, or a module with its children, has a test that is not ignored. Together, the stages run all of those.
fn has_test(path: &str, files: &[Source]) -> bool {
    let module = path.strip_suffix("/mod.rs").or(path.strip_suffix(".rs")).unwrap_or(path);
    let folder = format!("{}/", module.trim_end_matches('/'));
    files.iter().filter(|file| file.path == path || file.path.starts_with(&folder)).any(|file| {
        let count = |start| file.text.lines().filter(|line| line.trim_start().starts_with(start)).count();
        let has_own_harness = file.path.contains("/tests/") && count("fn main(") > 0;
        has_own_harness || count("#[test]") + count("#[tokio::test") > count("#[ignore")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repository::source;

    fn faults(tests: &str) -> Vec<Fault> {
        let files = [
            source(FILE, &format!("| promise | test |\n|---|---|\n| It `works`. | {tests} |\n")),
            source("tests/a/mod.rs", "mod b;"),
            source("tests/a/b.rs", "#[tokio::test]\nasync fn b() {}"),
            source("tests/ignored.rs", "#[test]\n#[ignore = \"slow\"]\nfn c() {}"),
            source("tests/helper.rs", "// #[test]\nfn d() {}"),
        ];
        check(&files, &["machines"])
    }

    #[test]
    fn promises_with_a_test_in_a_stage_or_for_a_release_are_accepted() {
        for tests in [
            "`tests/a`, `tests/a/mod.rs`, `tests/a/b.rs`",
            "`cargo xtask test machines`",
            "checked for a release: `tests/ignored.rs`",
            "checked periodically: `cargo xtask soak`; checked for a release: `cargo xtask bench start`",
            "`tests/a`; the time is checked for a release: `cargo xtask bench start`",
        ] {
            assert_eq!(faults(tests), [], "{tests}");
        }
    }

    #[test]
    fn promises_whose_test_runs_in_no_stage_are_refused() {
        for tests in [
            "",
            "no test",
            "`tests/ignored.rs`",
            "`tests/helper.rs`",
            "`tests/a`, `tests/gone.rs`",
            "`tests/a`, with `--long`",
            "`cargo xtask test kernels`",
            "`cargo xtask test machines --long`",
            "`cargo xtask bench start`",
            "[record](tests/a)",
            "checked for a release",
            "checked periodically",
            "`tests/ignored.rs`; checked for a release: `cargo xtask bench start`",
        ] {
            let faults = faults(tests);
            assert!(faults.len() == 1 && faults[0].at == "SPECIFICATION.md:3", "{tests}: {faults:?}");
        }
    }
}
