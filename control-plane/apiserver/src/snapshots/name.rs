//! The names of regular snapshots, and what follows from them: which snapshots may be removed, and which one a restore takes. Pure.
//!
//! A name is `skep-CA-MEMBER-LINE-WRITER-REVISION-TIME.snapshot`. The part before the revision is its *series*.
//!
//! | part | tells apart |
//! |---|---|
//! | CA | clusters |
//! | member | the servers of a cluster |
//! | line | a cluster, and each cluster that was restored from it; `ID.PARENT.REVISION` if it is known what was restored |
//! | writer | a data directory and its copies |
//! | revision | older and newer data of a line, whatever the clock says |
//!
//! Releases up to 0.3.0 wrote `skep-CA-MEMBER-TIME.snapshot`. Such a name does not prove who made the snapshot, so no server removes it.

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use std::collections::HashSet;

const TIME: &str = "%Y-%m-%dT%H-%M-%SZ";
const SUFFIX: &str = ".snapshot";
/// The line of a cluster that was never restored.
pub(super) const FIRST_LINE: &str = "00000000";

/// The name of a regular snapshot. Names are ordered by revision, and then by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name<'a> {
    pub(super) revision: Option<u64>,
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

impl<'a> Name<'a> {
    /// None for the name of another file.
    pub fn parse(text: &'a str) -> Option<Name<'a>> {
        let stem = text.strip_suffix(SUFFIX)?;
        let (start, time) = stem.split_at_checked(stem.len().checked_sub("2000-01-01T00-00-00Z".len())?)?;
        let time = DateTime::strptime(TIME, time).ok()?.to_zoned(TimeZone::UTC).ok()?.timestamp();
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

/// Whether snapshots are of one history: each line began after the one before had ended, and with the data of all its snapshots.
fn is_one_history(names: &[Name<'_>]) -> bool {
    let lines: Vec<_> = names.chunk_by(|one, next| one.parts()[2] == next.parts()[2]).collect();
    let continues = |earlier: &[Name<'_>], later: &[Name<'_>]| {
        let (last, [ca, _, line, _]) = (earlier.last()?, later.first()?.parts());
        let (parent, base) = line?.split_once('.')?.1.split_once('.')?;
        let ([its_ca, _, its_line, _], base) = (last.parts(), base.parse::<u64>().ok()?);
        let has_all = last.revision.is_some() && earlier.iter().all(|name| name.revision <= Some(base));
        Some(has_all && ca == its_ca && its_line?.starts_with(parent))
    };
    let has_copies = |line: &[Name<'_>]| {
        let servers = last_of_each_series(line);
        servers.iter().any(|one| servers.iter().any(|other| one.diverges_from(other)))
    };
    !lines.iter().any(|line| has_copies(line))
        && lines.windows(2).all(|pair| continues(pair[0], pair[1]) == Some(true))
}

/// The newest first.
fn last_of_each_series<'a>(names: &[Name<'a>]) -> Vec<Name<'a>> {
    let mut seen = HashSet::new();
    names.iter().rev().filter(|name| seen.insert(name.series)).copied().collect()
}

/// Chooses the last of the snapshots of a folder, if they are of one history. The last one of `writer` is taken otherwise, and also in
/// place of a snapshot of a copy.
///
/// # Errors
/// If there is no answer. The message has the candidates.
pub fn choose(folder: &str, names: &[Name<'_>], writer: Option<&str>) -> Result<Choice, String> {
    let (folder, newest) = (folder.trim_end_matches('/'), last_of_each_series(names));
    let others = |name: &Name<'_>| -> Vec<String> {
        newest.iter().filter(|other| name.diverges_from(other)).map(|other| other.text.to_owned()).collect()
    };
    let own = newest.iter().find(|name| writer.is_some() && name.parts()[3] == writer);
    let last =
        newest.first().filter(|last| is_one_history(names) && own.is_none_or(|own| !own.diverges_from(last)));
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
    /// Another cluster, a restored one, a server that has joined it, and a copied directory.
    const FOREIGN: [&str; 4] =
        ["skep-other-1-00000000-a-", "skep-ca-1-line-b-", "skep-ca-3-line-c-", "skep-ca-1-00000000-copy-"];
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
    fn a_restored_cluster_is_taken_only_if_it_continues_the_last_snapshot() {
        let chosen = |files: &[&str], writer| {
            let names: Vec<_> = files.iter().filter_map(|file| Name::parse(file)).collect();
            choose("folder", &names, writer).ok().map(|choice| choice.name)
        };
        let [last, later, copy] = [file(OWN, 6, 0), file(SECOND_SERVER, 7, 0), file(FOREIGN[3], 5, 0)];
        let [new, newer] = [100, 101].map(|revision| file("skep-ca-1-new.00000000.6-b-", revision, 1));
        assert_eq!(chosen(&[RELEASED, &last, &new, &newer], None), Some(newer.clone()));
        assert_eq!(chosen(&[&last, &new], Some("own")), Some(last.clone()));
        let stranger = file(FOREIGN[1], 5, 0);
        let unclear: [&[&str]; 5] = [
            &[&later, &last, &new],
            &[&new, &last, &newer],
            &[&copy, &last, &new],
            &[&stranger, &new],
            &[RELEASED, &new],
        ];
        for files in unclear {
            assert_eq!(chosen(files, None), None, "{files:?}");
        }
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
