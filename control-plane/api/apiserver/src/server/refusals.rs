//! Tells the owner of a pod that the server has refused a request of it, by a warning event about the pod.

use parking_lot::Mutex;
use skep_auth::authn::bound_pod;
use skep_client::events::{Recorder, Reference};
use skep_object::Status;
use skep_registry::request::UserInfo;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// The shortest time between two events about a pod.
const INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of a namespace's pods that get an event in that time.
const PODS: usize = 32;

/// The UIDs of the pods that have got an event lately, by namespace, and when idle namespaces were last removed.
#[derive(Default)]
struct Recent {
    pods: HashMap<String, Vec<(String, Instant)>>,
    swept: Option<Instant>,
}

impl Recent {
    /// Whether a pod gets an event now.
    fn admit(&mut self, namespace: &str, uid: &str, now: Instant) -> bool {
        let is_recent = |at: Instant| now < at + INTERVAL;
        if !self.swept.is_some_and(is_recent) {
            self.pods.retain(|_, pods| pods.iter().any(|(_, at)| is_recent(*at)));
            self.swept = Some(now);
        }
        let pods = self.pods.entry(namespace.to_owned()).or_default();
        pods.retain(|(_, at)| is_recent(*at));
        let is_due = pods.len() < PODS && pods.iter().all(|(known, _)| known != uid);
        pods.extend(is_due.then(|| (uid.to_owned(), now)));
        is_due
    }
}

/// Records the refusals of one server.
pub(crate) struct Refusals {
    recorder: Recorder,
    recent: Mutex<Recent>,
}

impl Refusals {
    pub(crate) fn new(recorder: Recorder) -> Self {
        Refusals { recorder, recent: Mutex::default() }
    }

    /// Records that a request was not authorized, if it came from a pod.
    pub(super) fn record(&self, user: &UserInfo, status: &Status) {
        let Some([namespace, name, uid]) = bound_pod(user).filter(|_| status.code == 403) else { return };
        if self.recent.lock().admit(namespace, uid, Instant::now()) {
            let [api_version, kind, namespace, name, uid] =
                ["v1", "Pod", namespace, name, uid].map(str::to_owned);
            let pod = Reference { api_version, kind, namespace, name, uid, field_path: String::new() };
            self.recorder.warning(&pod, "Forbidden", &status.message);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_gets_few_events_and_leaves_those_of_other_namespaces() {
        let (mut recent, start) = (Recent::default(), Instant::now());
        let mut events = |namespace, pods: usize, now| {
            (0..1000).filter(|request| recent.admit(namespace, &(request % pods).to_string(), now)).count()
        };
        assert_eq!([events("a", 1000, start), events("b", 2, start)], [PODS, 2]);
        assert_eq!([events("b", 2, start + INTERVAL / 2), events("b", 2, start + INTERVAL)], [0, 2]);
        assert_eq!(recent.pods.len(), 1);
    }
}
