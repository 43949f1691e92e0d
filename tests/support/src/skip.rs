//! Tests that cannot run on this machine. [`unless`] alone decides what becomes of them.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::panic::Location;

/// The variable that names the file in which skips are recorded, for the summary of `cargo xtask test`. Each line has a test, a tab and
/// what the test needs.
pub const RECORD: &str = "SKEP_SKIPS";

/// Returns whether the test has to return, because this machine lacks what the test `needs`. Call it on the test's own thread, which has
/// the test's name.
///
/// # Panics
/// Instead of a skip with `CI=true`, and when the skip cannot be recorded.
#[must_use]
#[track_caller]
pub fn unless(is_available: bool, needs: &str) -> bool {
    if is_available {
        return false;
    }
    assert!(!crate::run::is_ci(), "this test needs {needs}; with CI=true a skip is a failure");
    eprintln!("SKIPPED: this test needs {needs}");
    if let Some(path) = std::env::var_os(RECORD) {
        let caller = Location::caller();
        let test = std::thread::current().name().map_or_else(|| caller.to_string(), str::to_owned);
        // One write, so that the lines of parallel tests do not mix.
        let line = format!("{test}\t{}\n", needs.replace('\n', " "));
        let file = File::options().create(true).append(true).open(&path);
        if let Err(error) = file.and_then(|mut file| file.write_all(line.as_bytes())) {
            panic!("the skip cannot be recorded in {}: {error}", path.display());
        }
    }
    true
}

/// [`unless`] for tests that need root.
#[must_use]
#[track_caller]
pub fn unless_root() -> bool {
    unless(std::fs::metadata("/proc/self").is_ok_and(|process| process.uid() == 0), "root")
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::process::Command;

    use super::*;

    /// The test runs itself as a child process, because the decision depends on the environment.
    #[test]
    fn a_skip_is_recorded_or_fails() {
        const CHILD: &str = "SKEP_SKIPPING_CHILD";
        if std::env::var_os(CHILD).is_some() {
            assert!(!unless(true, "a CPU") && unless(false, "a GPU"));
            return;
        }
        let name = std::thread::current().name().unwrap().to_owned();
        let passes = |ci: &str, record: &Path| {
            let mut child = Command::new(std::env::current_exe().unwrap());
            child.args(["--exact", &name]).env(CHILD, "1").env("CI", ci).env(RECORD, record);
            child.output().unwrap().status.success()
        };
        let dir = tempfile::tempdir().unwrap();
        let record = dir.path().join("skips");
        assert!(!passes("true", &record) && !passes("1", &record));
        assert!(!passes("false", dir.path()), "a skip that cannot be recorded fails");
        assert!(passes("false", &record));
        assert_eq!(std::fs::read_to_string(record).unwrap(), format!("{name}\ta GPU\n"));
    }
}
