//! Names of old log files, as lumberjack's: `audit-2026-01-31T23-59-59.999.log`, with the time of the rotation in UTC.
//! Pure: no clock or I/O.

use super::config::Rotation;
use jiff::civil::DateTime;
use jiff::{SignedDuration, Timestamp};

const TIME: &str = "%Y-%m-%dT%H-%M-%S%.3f";
/// Suffix of compressed files.
pub(super) const COMPRESSED: &str = ".gz";

/// The parts of a file name before and after the time.
fn parts(name: &str) -> (&str, &str) {
    name.split_at(name.rfind('.').unwrap_or(name.len()))
}

/// The name of the log file `name` after its rotation at this time.
pub(super) fn backup(name: &str, at: Timestamp) -> String {
    let (stem, extension) = parts(name);
    format!("{stem}-{}{extension}", at.strftime(TIME))
}

/// The time in the name of an old log file; none for other files.
fn time_of<'a>(name: &str, entry: &'a str) -> Option<&'a str> {
    let (stem, extension) = parts(name);
    let plain = entry.strip_suffix(COMPRESSED).unwrap_or(entry);
    let time = plain.strip_prefix(stem)?.strip_prefix('-')?.strip_suffix(extension)?;
    DateTime::strptime(TIME, time).is_ok().then_some(time)
}

/// What happens to old log files.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Cleanup {
    /// Files to remove.
    pub(super) remove: Vec<String>,
    /// Files to compress.
    pub(super) compress: Vec<String>,
}

/// Decides about the entries of the directory of the log file `name`. Without `now`, as while the clock may be wrong, no file is too old.
pub(super) fn cleanup(name: &str, entries: &[String], limits: &Rotation, now: Option<Timestamp>) -> Cleanup {
    // Times in this format sort as texts.
    let mut old: Vec<(&str, &String)> =
        entries.iter().filter_map(|entry| Some((time_of(name, entry)?, entry))).collect();
    old.sort_unstable_by(|one, other| other.cmp(one));
    let age = SignedDuration::from_hours(24 * i64::from(limits.max_days));
    let oldest = now.and_then(|now| now.checked_sub(age).ok()).map(|time| time.strftime(TIME).to_string());
    let (mut cleanup, mut kept, mut last) = (Cleanup::default(), 0, "");
    for (time, entry) in old {
        // A file and its compressed copy count once.
        if time != last {
            (kept, last) = (kept + 1, time);
        }
        let surplus = limits.max_files > 0 && kept > limits.max_files;
        if surplus || limits.max_days > 0 && Some(time) < oldest.as_deref() {
            cleanup.remove.push(entry.clone());
        } else if limits.compress && !entry.ends_with(COMPRESSED) {
            cleanup.compress.push(entry.clone());
        }
    }
    cleanup
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn old_files_are_named_as_by_lumberjack() {
        let at: Timestamp = "2026-03-04T05:06:07.089Z".parse().unwrap();
        assert_eq!(backup("audit.log", at), "audit-2026-03-04T05-06-07.089.log");
        assert_eq!(backup("audit", at), "audit-2026-03-04T05-06-07.089");
    }

    #[test]
    fn only_surplus_and_outdated_files_are_removed() {
        let entries = list(&[
            "audit.log",
            "audit-2026-03-04T00-00-00.000.log",
            "audit-2026-03-03T00-00-00.000.log.gz",
            "audit-2026-03-03T00-00-00.000.log",
            "audit-2026-01-01T00-00-00.000.log.gz",
            "audit-notes.log",
            "other-2020-01-01T00-00-00.000.log",
        ]);
        let now: Timestamp = "2026-03-05T00:00:00Z".parse().unwrap();
        let decide = |limits: Rotation| cleanup("audit.log", &entries, &limits, Some(now));
        let by_age = Rotation { max_days: 30, ..Rotation::default() };
        assert_eq!(cleanup("audit.log", &entries, &by_age, None), Cleanup::default());
        assert_eq!(decide(Rotation::default()), Cleanup::default());
        assert_eq!(decide(by_age).remove, [entries[4].clone()]);
        assert_eq!(decide(Rotation { max_files: 2, ..Rotation::default() }).remove, [entries[4].clone()]);
        let one = decide(Rotation { max_files: 1, compress: true, ..Rotation::default() });
        assert_eq!((one.remove.len(), one.compress), (3, vec![entries[1].clone()]));
    }
}
