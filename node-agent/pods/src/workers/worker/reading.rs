//! Reads the state of a worker's pod from the container runtime.

use super::Worker;
use skep_base::Backoff;
use skep_pods_lifecycle::pod::interrupted::is_interrupted;
use skep_pods_lifecycle::pod::observed::{ObservedPod, State};
use skep_pods_lifecycle::pod::sandbox::id;
use skep_pods_runtime::cri::PodListing;
use std::sync::Arc;
use std::time::{Duration, Instant};

impl Worker {
    /// Reads the runtime until it answers. Before that, all containers would look lost.
    pub(super) async fn await_runtime(&mut self) {
        const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(8));
        let mut pause = BACKOFF.first;
        self.read_runtime().await;
        while !self.has_observed {
            tokio::time::sleep(pause).await;
            pause = BACKOFF.after(Some(pause));
            self.read_runtime().await;
        }
    }

    pub(super) async fn read_runtime(&mut self) {
        self.list_runtime(false).await;
    }

    /// Reads all details again, since the runtime does not say which ones have changed.
    pub(super) async fn reread_runtime(&mut self) {
        self.list_runtime(true).await;
    }

    async fn list_runtime(&mut self, all: bool) {
        let uid = id(&self.pod).uid.to_owned();
        match self.cx.rt.list_pod(&uid).await {
            Ok(l) => {
                self.read_at = Instant::now();
                self.observe(&l, all).await;
            }
            Err(e) => tracing::warn!(%uid, error = %e, "container runtime is not responding"),
        }
    }

    pub(super) async fn observe(&mut self, l: &PodListing, all: bool) {
        let nothing = ObservedPod::default();
        let before = if all { &nothing } else { &*self.observed };
        match self.cx.rt.observe(l, before, &self.cx.message_files(&self.pod)).await {
            Ok(mut o) => {
                self.undo_interrupted_starts(&mut o).await;
                if let Some(spec) = self.pod.spec.as_ref().filter(|_| self.has_observed) {
                    self.cx.counters.count_exits(spec, &self.observed, &o);
                }
                self.has_observed = true;
                self.observed = Arc::new(o);
            }
            Err(e) => tracing::warn!(error = %e, "container runtime is not responding"),
        }
    }

    /// Removes containers whose start was interrupted, so that the next one counts as no restart.
    async fn undo_interrupted_starts(&self, observed: &mut ObservedPod) {
        let all = observed.containers.iter().filter(|c| is_interrupted(c, &self.pod, observed, &self.state));
        let ids: Vec<String> = all.map(|c| c.id.clone()).collect();
        for id in ids {
            tracing::info!(container = %id, "repeating the interrupted start of a container");
            if self.cx.rt.remove_container(&id).await.is_ok() {
                observed.containers.retain(|c| c.id != id);
            } else if let Some(c) = observed.containers.iter_mut().find(|c| c.id == id) {
                // The plan starts another instance in place of one that was only created.
                c.state = State::Created;
            }
        }
    }
}
