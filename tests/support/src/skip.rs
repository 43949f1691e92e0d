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
