//! Decisions about the local volumes of a node.

use super::book::Book;
use skep_object::local_volumes::{LocalVolumes, Request, Requests, Terms};
use std::collections::BTreeMap;
use std::path::Path;

/// Maximum number of volumes whose terms are asked for at once, because the size of annotations is limited.
const MAX_WITHOUT_TERMS: usize = 1000;

/// What has to be done with the directory of a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Work {
    Create(Terms),
    Change(Terms),
    Remove,
}

impl Work {
    fn of(request: &Request) -> Option<Self> {
        match request {
            Request::Create(terms) => Some(Self::Create(terms.clone())),
            Request::Change(terms) => Some(Self::Change(terms.clone())),
            Request::Remove => Some(Self::Remove),
            Request::Failed(_) => None,
        }
    }
}

/// The requests that are not finished, by volume name.
pub(super) fn open(requests: &Requests) -> impl Iterator<Item = (&String, Work)> {
    requests.iter().filter_map(|(name, request)| Some((name, Work::of(request)?)))
}

/// The requests that can be carried out now: a volume that a pod still uses is not removed.
pub(super) fn due(requests: &Requests, is_used: impl Fn(&str) -> bool) -> Vec<(String, Work)> {
    let possible = open(requests).filter(|(name, work)| *work != Work::Remove || !is_used(name));
    possible.map(|(name, work)| (name.clone(), work)).collect()
}

/// Whether this work is still to be done.
pub(super) fn is_open(requests: &Requests, name: &str, work: &Work) -> bool {
    requests.get(name).and_then(Work::of).as_ref() == Some(work)
}

/// The work that was done or has failed, by volume name.
pub(super) type Results = BTreeMap<String, (Work, Result<(), String>)>;

/// The requests after these results; `None` if nothing of that work is requested any more.
pub(super) fn answer(requests: &Requests, results: &Results) -> Option<Requests> {
    let mut rest = requests.clone();
    for (name, (work, result)) in results {
        if !is_open(requests, name, work) {
            continue;
        }
        match result {
            Ok(()) => rest.remove(name),
            Err(why) => rest.insert(name.clone(), Request::Failed(why.clone())),
        };
    }
    (rest != *requests).then_some(rest)
}

/// The node's annotation. `last` is the former one.
pub(super) fn offer(path: &Path, book: &Book, last: Option<&LocalVolumes>) -> LocalVolumes {
    let last = last.and_then(|last| last.free.strip_suffix("Mi")?.parse().ok());
    let unknown = book.accounts.iter().filter(|(_, account)| account.terms.is_none());
    LocalVolumes {
        path: path.display().to_string(),
        free: format!("{}Mi", rounded(book.free() >> 20, last)),
        needs_room: book.needs_room(),
        without_terms: unknown.map(|(name, _)| name.clone()).take(MAX_WITHOUT_TERMS).collect(),
    }
}

/// A number that is at most `free`, and changes seldom: every write goes to all who watch nodes.
fn rounded(free: u64, last: Option<u64>) -> u64 {
    let step = 1 << free.max(1).ilog2().saturating_sub(5);
    last.filter(|last| (*last..last + 2 * step).contains(&free)).unwrap_or(free - free % step)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requests(all: &[(&str, Request)]) -> Requests {
        all.iter().map(|(name, request)| ((*name).to_owned(), request.clone())).collect()
    }

    #[test]
    fn used_volumes_are_not_removed() {
        let all = requests(&[
            ("pvc-1", Request::Create(Terms::default())),
            ("pvc-2", Request::Remove),
            ("pvc-3", Request::Remove),
            ("pvc-4", Request::Failed("full".into())),
        ]);
        let due = due(&all, |name| name == "pvc-2");
        assert_eq!(
            due,
            [("pvc-1".to_owned(), Work::Create(Terms::default())), ("pvc-3".to_owned(), Work::Remove)]
        );
        assert_eq!(open(&all).count(), 3);
    }

    #[test]
    fn withdrawn_requests_are_not_carried_out() {
        let all = requests(&[
            ("pvc-1", Request::Create(Terms::default())),
            ("pvc-2", Request::Failed("busy".into())),
        ]);
        assert!(is_open(&all, "pvc-1", &Work::Create(Terms::default())));
        for name in ["pvc-1", "pvc-2", "pvc-3"] {
            assert!(!is_open(&all, name, &Work::Remove), "{name}");
        }
    }

    #[test]
    fn answers_change_only_their_own_requests() {
        let all = requests(&[
            ("pvc-1", Request::Create(Terms::default())),
            ("pvc-2", Request::Remove),
            ("pvc-3", Request::Remove),
        ]);
        let result = |name: &str, work, result: Result<(), &str>| {
            (name.to_owned(), (work, result.map_err(str::to_owned)))
        };
        let done = [
            result("pvc-1", Work::Create(Terms::default()), Ok(())),
            result("pvc-2", Work::Remove, Err("busy")),
            result("pvc-3", Work::Create(Terms::default()), Ok(())),
            result("pvc-4", Work::Create(Terms::default()), Ok(())),
        ];
        let rest = requests(&[("pvc-2", Request::Failed("busy".into())), ("pvc-3", Request::Remove)]);
        assert_eq!(answer(&all, &Results::from(done)), Some(rest));
        let replaced = [
            result("pvc-2", Work::Create(Terms::default()), Ok(())),
            result("pvc-4", Work::Create(Terms::default()), Ok(())),
        ];
        assert_eq!(answer(&all, &Results::from(replaced)), None);
    }

    #[test]
    fn free_space_is_written_only_after_a_large_change() {
        assert_eq!([0, 19, 85_000].map(|free| rounded(free, None)), [0, 19, 83_968]);
        let next = [83_967, 83_968, 88_063, 88_064].map(|free| rounded(free, Some(83_968)));
        assert_eq!(next, [81_920, 83_968, 83_968, 88_064]);
    }
}
