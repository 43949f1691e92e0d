//! Which deleted pods still have files and cgroups that are being removed. That takes a while, and a static pod can come back with the same
//! uid: it must not start before.

use parking_lot::Mutex;
use std::collections::HashSet;
use std::sync::Arc;

/// Uids of these pods; clones share them.
#[derive(Clone, Default)]
pub(crate) struct PodRemovals(Arc<Mutex<HashSet<String>>>);

/// The removal of what is left of one pod. It ends when this is dropped.
pub(crate) struct PodRemoval {
    all: PodRemovals,
    uid: String,
}

impl PodRemovals {
    /// Begins a removal; `None` if one goes on for this pod.
    pub(crate) fn begin(&self, uid: &str) -> Option<PodRemoval> {
        let is_first = self.0.lock().insert(uid.to_owned());
        is_first.then(|| PodRemoval { all: self.clone(), uid: uid.to_owned() })
    }

    /// Whether something of the pod is being removed.
    pub(crate) fn contains(&self, uid: &str) -> bool {
        self.0.lock().contains(uid)
    }
}

impl Drop for PodRemoval {
    fn drop(&mut self) {
        self.all.0.lock().remove(&self.uid);
    }
}
