//! The names of regular snapshots, and what follows from them: which snapshots may be removed, and which one a restore takes. Pure.
//!
//! A name is `skep-CA-MEMBER-LINE-WRITER-REVISION-TIME.snapshot`. The part before the revision is its *series*.
//!
//! | part | tells apart |
//! |---|---|
//! | CA | clusters |
//! | member | the servers of a cluster |
//! | line | a cluster, and each cluster that was restored from it |
//! | writer | a data directory and its copies |
//! | revision | older and newer data of a line, whatever the clock says |
//!
//! Releases up to 0.3.0 wrote `skep-CA-MEMBER-TIME.snapshot`. Such a name does not prove who made the snapshot, so no server removes it.

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use std::collections::HashSet;

pub(super) const TIME: &str = "%Y-%m-%dT%H-%M-%SZ";
const SUFFIX: &str = ".snapshot";
/// The line of a cluster that was never restored.
pub(super) const FIRST_LINE: &str = "00000000";

/// The name of a regular snapshot. Names are ordered by revision, and then by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name<'a> {
    /// None in a name of release 0.3.0.
    pub revision: Option<u64>,
    /// When the snapshot was made, by the server's clock.
    pub time: Timestamp,
    /// The beginning that all snapshots of a data directory share.
    pub series: &'a str,
    /// The whole name.
    pub text: &'a str,
}

/// The snapshot that stands for a folder.
#[derive(Debug, PartialEq, Eq)]
pub struct Choice {
    /// Its name.
    pub name: String,
    /// The newest snapshot of each server that belongs to another cluster, or to a copy.
    pub others: Vec<String>,
}

pub(super) fn name(series: &str, revision: u64, time: Timestamp) -> String {
    format!("{series}{revision}-{}{SUFFIX}", time.strftime(TIME))
}

/// A text that ends with a time, without that, and the time.
pub(super) fn split_time(text: &str) -> Option<(&str, Timestamp)> {
    let (start, time) = text.split_at_checked(text.len().checked_sub("2000-01-01T00-00-00Z".len())?)?;
    Some((start, DateTime::strptime(TIME, time).ok()?.to_zoned(TimeZone::UTC).ok()?.timestamp()))
}

/// The time of a snapshot that was made before an upgrade, a reset or a purge; none for another file.
pub fn time_of_kept(file: &str) -> Option<Timestamp> {
    Some(split_time(file.strip_prefix("before-")?.strip_suffix(SUFFIX)?)?.1)
}

impl<'a> Name<'a> {
    /// None for the name of another file.
    pub fn parse(text: &'a str) -> Option<Name<'a>> {
        let (start, time) = split_time(text.strip_suffix(SUFFIX)?).filter(|_| text.starts_with("skep-"))?;
        let (series, revision) = match start.match_indices('-').nth(4) {
            Some((at, _)) => (&start[..=at], Some(start[at + 1..].strip_suffix('-')?.parse().ok()?)),
            None => (start, None),
        };
        Some(Name { revision, time, series, text })
    }

    /// CA, member, line and writer, as far as the name has them.
    fn parts(&self) -> [Option<&'a str>; 4] {
        let [ca, member, line, writer] = [1, 2, 3, 4].map(|at| self.series.split_terminator('-').nth(at));
        [ca, member, line.or(Some(FIRST_LINE)), writer]
    }

    /// The [`super::writer`] of the data directory that has made it.
    pub fn writer(&self) -> Option<&'a str> {
        self.parts()[3]
    }

    /// Whether each of two snapshots may have writes that the other one lacks.
    fn diverges_from(&self, other: &Name<'_>) -> bool {
        let ([ca, member, line, writer], [its_ca, its_member, its_line, its_writer]) =
            (self.parts(), other.parts());
        let is_copy = member == its_member && writer.zip(its_writer).is_some_and(|(one, two)| one != two);
        ca != its_ca || line != its_line || is_copy
    }

    /// The files that may be removed once this snapshot is complete: the earlier ones of its series, so that `retention` snapshots stay,
    /// or all if that is 0.
    pub fn replaces(&self, files: &[String], retention: usize) -> Vec<String> {
        let mut earlier = sorted(files);
        earlier.retain(|file| file.series == self.series && file.revision.is_some() && file < self);
        let kept = retention.checked_sub(1).unwrap_or(usize::MAX);
        earlier.iter().rev().skip(kept).map(|file| file.text.to_owned()).collect()
    }
}

/// The regular snapshots among these files, the oldest first.
pub(super) fn sorted(files: &[String]) -> Vec<Name<'_>> {
    let mut names: Vec<_> = files.iter().filter_map(|file| Name::parse(file)).collect();
    names.sort_unstable();
    names
}

/// The newest first.
fn last_of_each_series<'a>(names: &[Name<'a>]) -> Vec<Name<'a>> {
    let mut seen = HashSet::new();
    names.iter().rev().filter(|name| seen.insert(name.series)).copied().collect()
}

/// Chooses the last of the snapshots of a folder, unless some diverge: nothing proves that a restored cluster replaces its original, and
/// is not a trial. The last one of `writer` is taken then.
///
/// # Errors
/// If there is no answer. The message has the candidates.
pub fn choose(folder: &str, names: &[Name<'_>], writer: Option<&str>) -> Result<Choice, String> {
    let (folder, newest) = (folder.trim_end_matches('/'), last_of_each_series(names));
    let others = |name: &Name<'_>| -> Vec<String> {
        newest.iter().filter(|other| name.diverges_from(other)).map(|other| other.text.to_owned()).collect()
    };
    let own = newest.iter().find(|name| writer.is_some() && name.writer() == writer);
    let last = newest.first().filter(|_| newest.iter().all(|name| others(name).is_empty()));
    match last.or(own) {
        Some(name) => Ok(Choice { name: name.text.to_owned(), others: others(name) }),
        None if names.is_empty() => Err(format!("{folder} has no snapshot: check the name of the folder")),
        None => {
            let describe = |name: &Name<'_>| {
                let is_first = matches!(name.parts(), [_, _, Some(FIRST_LINE), _]);
                format!("  {folder}/{}{}", name.text, if is_first { "" } else { " (after a restore)" })
            };
            Err(format!(
                "{folder} has snapshots of several clusters, CAs or copies of a cluster: name one. The newest of each server:\n{}",
                newest.iter().map(describe).collect::<Vec<_>>().join("\n")
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: &str = "skep-ca-1-00000000-own-";
    const SECOND_SERVER: &str = "skep-ca-2-00000000-second-";
    /// Another cluster, a restored one, a server that has joined it, a copied directory, and a trial that release 0.4.0 has restored.
    const FOREIGN: [&str; 5] = [
        "skep-other-1-00000000-a-",
        "skep-ca-1-line-b-",
        "skep-ca-3-line-c-",
        "skep-ca-1-00000000-copy-",
        "skep-ca-1-new.00000000.7-d-",
    ];
    const RELEASED: &str = "skep-ca-1-2023-01-01T00-00-00Z.snapshot";

    fn file(series: &str, revision: u64, day: i64) -> String {
        name(series, revision, Timestamp::from_second(1_700_000_000 + day * 86_400).unwrap())
    }

    #[test]
    fn only_the_oldest_files_of_the_same_server_are_removed() {
        let mut files: Vec<String> = (0..5).map(|day| file(OWN, 7, day)).collect();
        assert_eq!(files[0], "skep-ca-1-00000000-own-7-2023-11-14T22-13-20Z.snapshot");
        files.extend(FOREIGN.iter().chain([&SECOND_SERVER]).map(|series| file(series, 1, 0)));
        files.extend([RELEASED.to_owned(), format!("{OWN}mine.snapshot"), format!("{}.7.partial", files[0])]);
        let removed = |retention| Name::parse(&files[4]).unwrap().replaces(&files, retention);
        assert_eq!(removed(3), [file(OWN, 7, 1), file(OWN, 7, 0)]);
        assert_eq!([1, 5, 9, 0].map(|retention| removed(retention).len()), [4, 0, 0, 0]);
    }

    #[test]
    fn a_wrong_clock_removes_neither_the_new_snapshot_nor_later_ones() {
        let files = [(8, 500), (9, 1), (10, 900), (11, -700), (12, 2)]
            .map(|(revision, day)| file(OWN, revision, day));
        for (at, new) in files.iter().enumerate() {
            let removed = Name::parse(new).unwrap().replaces(&files, 2);
            assert!(removed.iter().rev().eq(&files[..at.saturating_sub(1)]), "{new}: {removed:?}");
        }
    }

    #[test]
    fn a_snapshot_from_before_a_reset_is_no_regular_one() {
        let kept = "before-reset-2023-11-14T22-13-20Z.snapshot";
        assert_eq!(
            (Name::parse(kept), time_of_kept(kept)),
            (None, Timestamp::from_second(1_700_000_000).ok())
        );
        assert_eq!(time_of_kept(RELEASED), None);
    }

    #[test]
    fn a_diverging_copy_never_passes_for_the_cluster() {
        let chosen = |files: &[String], writer| choose("folder", &sorted(files), writer);
        let cluster = [RELEASED.to_owned(), file(OWN, 5, 0), file(OWN, 6, 1), file(SECOND_SERVER, 7, 0)];
        for count in 1..=cluster.len() {
            assert_eq!(chosen(&cluster[..count], None).unwrap().name, cluster[count - 1]);
        }
        for foreign in FOREIGN.map(|series| file(series, 9, 2)) {
            let files = [&cluster[..], std::slice::from_ref(&foreign)].concat();
            for writer in [None, Some("new")] {
                let refusal = chosen(&files, writer).unwrap_err();
                assert!(refusal.contains(&foreign) && refusal.contains(&cluster[2]), "{refusal}");
            }
            assert_eq!(
                chosen(&files, Some("own")),
                Ok(Choice { name: cluster[2].clone(), others: vec![foreign] })
            );
        }
        assert!(chosen(&[RELEASED.to_owned(), file(FOREIGN[1], 9, 2)], None).is_err());
    }
}
