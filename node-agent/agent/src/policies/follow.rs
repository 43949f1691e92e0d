//! Follows the policies and what they refer to.

use super::Shared;
use super::state::{Needs, Source};
use crate::collected::in_pages;
use crate::optional::is_refusal;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use skep_client::{Client, Follower};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How long a source is still followed when no policy needs it. Policies are often replaced by deleting and creating them, and to list
/// all pods again would delay the new ones.
const KEPT_FOR: Duration = Duration::from_secs(60);

/// Interval between searches for an optional kind, until it is installed.
const SEARCH_INTERVAL: Duration = Duration::from_secs(30);

/// Waits until the policies need a source, or do not need it any more.
async fn until_needed(needs: &mut watch::Receiver<Needs>, source: &Source, is_needed: bool) {
    // Cannot fail, because the caller has the sender.
    let _ = needs.wait_for(|needs| source.is_needed(needs) == is_needed).await;
}

/// Waits until the policies have not needed a source for [`KEPT_FOR`].
async fn until_unused(needs: &mut watch::Receiver<Needs>, source: &Source) {
    loop {
        until_needed(needs, source, false).await;
        if tokio::time::timeout(KEPT_FOR, until_needed(needs, source, true)).await.is_err() {
            return;
        }
    }
}

impl Shared {
    /// Follows each source whenever policies need it. Runs forever.
    pub(super) async fn follow(self: Arc<Self>, client: Arc<dyn Client>) {
        let mut needs = self.needs.subscribe();
        let (mut followed, mut running) = (BTreeSet::new(), FuturesUnordered::new());
        loop {
            let needed = needs.borrow_and_update().clone();
            for source in Source::ALWAYS.into_iter().chain(needed) {
                if followed.insert(source.clone()) {
                    running.push(self.follow_while_needed(&client, source));
                }
            }
            tokio::select! {
                _ = needs.changed() => {}
                Some(source) = running.next() => {
                    followed.remove(&source);
                }
            }
        }
    }

    async fn follow_while_needed(&self, client: &Arc<dyn Client>, source: Source) -> Source {
        let mut needs = self.needs.subscribe();
        tokio::select! {
            () = self.read(client, &source) => {}
            () = until_unused(&mut needs, &source) => {}
        }
        self.state.lock().forget(&source);
        source
    }

    /// Applies all changes of a source to the state. Runs forever.
    async fn read(&self, client: &Arc<dyn Client>, source: &Source) {
        let collections = source.collections().into_iter();
        let mut followers: Vec<Follower> = collections.map(|one| in_pages(client, one)).collect();
        let (mut current, mut refusals) = (0, 0);
        loop {
            let status = match followers[current].next_update().await {
                Ok(update) => {
                    refusals = 0;
                    self.apply(source.clone(), update);
                    continue;
                }
                Err(status) => status,
            };
            if !is_refusal(&status) {
                self.state.lock().set_failure(source.clone(), status);
                continue;
            }
            refusals += 1;
            current = (current + 1) % followers.len();
            let (is_optional, is_used) = (Source::OPTIONAL.contains(source), self.state.lock().uses(source));
            // An older server gives nodes no rights for Skep's own kinds.
            let is_unknown_to_server = *source != Source::ClusterPolicies && !is_used;
            if is_optional && (status.code == 404 || is_unknown_to_server) {
                // A server that has just started may not know the definition yet, so known policies stay until the next answer.
                if refusals > 1 || !is_used {
                    self.cluster_changed(|state| state.set_absent(source));
                    tokio::time::sleep(SEARCH_INTERVAL).await;
                }
            } else if refusals >= followers.len() {
                self.cluster_changed(|state| {
                    state.set_failure(source.clone(), status);
                    true
                });
            }
        }
    }
}
