//! Decisions about the local volumes of a node.

use skep_object::local_volumes::{LocalVolumes, Request, Requests};
use std::collections::BTreeMap;

/// What has to be done with the directory of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Work {
    Create,
    Remove,
}

impl Work {
    fn of(request: &Request) -> Option<Self> {
        match request {
            Request::Create => Some(Self::Create),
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
    let possible = open(requests).filter(|(name, work)| *work == Work::Create || !is_used(name));
    possible.map(|(name, work)| (name.clone(), work)).collect()
}

/// Whether this work is still to be done.
pub(super) fn is_open(requests: &Requests, name: &str, work: Work) -> bool {
    requests.get(name).and_then(Work::of) == Some(work)
}

/// The work that was done or has failed, by volume name.
pub(super) type Results = BTreeMap<String, (Work, Result<(), String>)>;

/// The requests after these results; `None` if nothing of that work is requested any more.
pub(super) fn answer(requests: &Requests, results: &Results) -> Option<Requests> {
    let mut rest = requests.clone();
    for (name, (work, result)) in results {
        if !is_open(requests, name, *work) {
            continue;
        }
        match result {
            Ok(()) => rest.remove(name),
            Err(why) => rest.insert(name.clone(), Request::Failed(why.clone())),
        };
    }
    (rest != *requests).then_some(rest)
}

/// The node's annotation for `free` bytes in a directory; `None` if the present one is accurate enough.
pub(super) fn announcement(path: &str, free: u64, present: Option<&LocalVolumes>) -> Option<LocalVolumes> {
    let free = free >> 30;
    let written = present.filter(|present| present.path == path);
    let written = written.and_then(|present| present.free.strip_suffix("Gi")?.parse::<u64>().ok());
    // More than 5 % and more than 1 Gi: every write goes to all who watch nodes.
    let is_accurate = written.is_some_and(|written| {
        let difference = written.abs_diff(free);
        difference <= 1 || difference.saturating_mul(20) <= written
    });
    (!is_accurate).then(|| LocalVolumes { path: path.to_owned(), free: format!("{free}Gi") })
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
            ("pvc-1", Request::Create),
            ("pvc-2", Request::Remove),
            ("pvc-3", Request::Remove),
            ("pvc-4", Request::Failed("full".into())),
        ]);
        let due = due(&all, |name| name == "pvc-2");
        assert_eq!(due, [("pvc-1".to_owned(), Work::Create), ("pvc-3".to_owned(), Work::Remove)]);
        assert_eq!(open(&all).count(), 3);
    }

    #[test]
    fn withdrawn_requests_are_not_carried_out() {
        let all = requests(&[("pvc-1", Request::Create), ("pvc-2", Request::Failed("busy".into()))]);
        assert!(is_open(&all, "pvc-1", Work::Create));
        for name in ["pvc-1", "pvc-2", "pvc-3"] {
            assert!(!is_open(&all, name, Work::Remove), "{name}");
        }
    }

    #[test]
    fn answers_change_only_their_own_requests() {
        let all =
            requests(&[("pvc-1", Request::Create), ("pvc-2", Request::Remove), ("pvc-3", Request::Remove)]);
        let result = |name: &str, work, result: Result<(), &str>| {
            (name.to_owned(), (work, result.map_err(str::to_owned)))
        };
        let done = [
            result("pvc-1", Work::Create, Ok(())),
            result("pvc-2", Work::Remove, Err("busy")),
            result("pvc-3", Work::Create, Ok(())),
            result("pvc-4", Work::Create, Ok(())),
        ];
        let rest = requests(&[("pvc-2", Request::Failed("busy".into())), ("pvc-3", Request::Remove)]);
        assert_eq!(answer(&all, &Results::from(done)), Some(rest));
        let replaced = [result("pvc-2", Work::Create, Ok(())), result("pvc-4", Work::Create, Ok(()))];
        assert_eq!(answer(&all, &Results::from(replaced)), None);
    }

    #[test]
    fn free_space_is_written_only_after_a_large_change() {
        let first = announcement("/v", 83 << 30, None).unwrap();
        assert_eq!((first.path.as_str(), first.free.as_str()), ("/v", "83Gi"));
        for (free, is_written) in [(83, false), (79, false), (78, true), (87, false), (88, true)] {
            assert_eq!(announcement("/v", free << 30, Some(&first)).is_some(), is_written, "{free}");
        }
        assert!(announcement("/w", 83 << 30, Some(&first)).is_some());
        let small = LocalVolumes { path: "/v".into(), free: "3Gi".into() };
        assert!(announcement("/v", 2 << 30, Some(&small)).is_none());
        assert!(announcement("/v", 1 << 30, Some(&small)).is_some());
    }
}
