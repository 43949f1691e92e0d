//! Reads the state of a worker's pod from the container runtime.

use super::{Message, Worker};
use skep_base::Backoff;
use skep_pods_lifecycle::pod::interrupted::is_interrupted;
use skep_pods_lifecycle::pod::observed::{Container, ObservedPod, State};
use skep_pods_lifecycle::pod::sandbox::id;
use skep_pods_runtime::cri::{CriError, PodListing};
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
            Err(e) => self.read_again(&e),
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
            Err(e) => self.read_again(&e),
        }
    }

    /// The node's listing reports each change only once, so a worker that has missed one must ask by itself.
    fn read_again(&mut self, error: &CriError) {
        const PAUSE: Duration = Duration::from_secs(2);
        tracing::warn!(uid = %id(&self.pod).uid, %error, "container runtime is not responding");
        if self.has_observed || self.is_new {
            let tx = self.tx.clone();
            self.next_read.get_or_insert_with(|| {
                tokio::spawn(async move {
                    tokio::time::sleep(PAUSE).await;
                    let _ = tx.send(Message::ReadAgain);
                })
            });
        }
    }

    /// Removes containers whose start was interrupted, so that the next one counts as no restart. One that has printed something has run,
    /// and stays as the previous instance with its own log.
    async fn undo_interrupted_starts(&self, observed: &mut ObservedPod) {
        let all = observed.containers.iter().filter(|c| is_interrupted(c, &self.pod, observed, &self.state));
        let logs = self.cx.message_files(&self.pod).logs;
        let log = |c: &Container| logs.join(&c.name).join(format!("{}.log", c.attempt));
        let found = all.map(|c| (c.id.clone(), log(c).metadata().is_ok_and(|log| log.len() > 0)));
        for (id, has_run) in found.collect::<Vec<_>>() {
            tracing::info!(container = %id, "repeating the interrupted start of a container");
            if !has_run && self.cx.rt.remove_container(&id).await.is_ok() {
                observed.containers.retain(|c| c.id != id);
            } else if let Some(c) = observed.containers.iter_mut().find(|c| c.id == id) {
                // The plan starts another instance in place of one that was only created.
                c.state = State::Created;
            }
        }
    }
}
