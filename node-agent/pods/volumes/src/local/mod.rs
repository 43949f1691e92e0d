//! Local volumes: directories of this node that the control plane asks for in annotations of the Node object, one for each
//! PersistentVolume.

mod book;
mod directory;
mod ledger;
mod pieces;
mod plan;
mod quota;
mod transfer;

use crate::Volumes;
pub use book::Filling;
use ledger::Offer;
pub use ledger::{Ledger, Threshold};
use plan::{Results, Work};
use serde_json::{Value, json};
use skep_client::{Change, Collection, Informer, Patch, WriteOptions};
use skep_object::Status;
use skep_object::local_volumes::{LocalVolumes, REQUESTS, STATE, read_requests, render_requests};
use skep_pods_api_client::Api;
use skep_views::{FromTree, Header, ObjectMeta};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
pub use transfer::{PIECE, Transfer, Transfers};

/// Interval between checks of the Node object.
const PERIOD: Duration = Duration::from_secs(60);
/// Interval between attempts, and between checks whether a pod still uses a volume.
const RETRY: Duration = Duration::from_secs(2);

/// Carries out requests for local volumes.
#[derive(Clone)]
pub struct LocalVolumeWorker {
    api: Api,
    volumes: Volumes,
    /// What is not reported yet.
    results: Arc<parking_lot::Mutex<Results>>,
    /// Locked while results are reported. Those of other volumes then follow together: each report is a new version of the whole Node
    /// object for everybody who watches nodes.
    report: Arc<Mutex<()>>,
}

impl LocalVolumeWorker {
    /// `volumes` are those of the node's pods.
    pub fn new(api: Api, volumes: Volumes) -> Self {
        Self { api, volumes, results: Arc::default(), report: Arc::default() }
    }

    /// Spawns the task, which runs until the informer ends. `nodes` contains this node.
    pub fn spawn(self, nodes: Informer) {
        tokio::spawn(self.run(nodes));
    }

    async fn run(self, nodes: Informer) {
        let (ledger, volumes) = (self.volumes.local().clone(), self.volumes.clone());
        let mut offers = ledger.offer();
        let first = ledger.clone();
        let _ = tokio::task::spawn_blocking(move || first.survey()).await;
        tokio::spawn(ledger.follow(move || volumes.claims.persistent_volumes()));
        let mut changes = nodes.subscribe();
        nodes.synced().await;
        let (mut running, mut waiting) = (BTreeMap::new(), BTreeSet::new());
        let mut tasks = JoinSet::new();
        let mut problem: Option<String> = None;
        loop {
            let mut pause = PERIOD;
            if let Some(node) = nodes.get("", self.api.node()).map(|node| node.value()) {
                let offer = offers.borrow_and_update().clone();
                let announced = self.announce(&Header::from_tree(&node).metadata, offer).await;
                if let Err(error) = &announced {
                    pause = RETRY;
                    if problem.as_ref() != Some(error) {
                        tracing::warn!(%error, "cannot offer local volumes; retrying");
                    }
                }
                problem = announced.err();
                let requests = read_requests(&node);
                if plan::open(&requests).next().is_some() {
                    pause = RETRY;
                }
                let mut due = plan::due(&requests, |name| self.volumes.uses(name));
                let is_next =
                    |(name, work): &&(String, Work)| running.get(name).is_some_and(|begun| begun != work);
                waiting.extend(due.iter().filter(is_next).map(|(name, _)| name.clone()));
                due.retain(|(name, _)| !running.contains_key(name));
                for (name, work) in self.confirm(due).await {
                    running.insert(name.clone(), work.clone());
                    tasks.spawn(self.clone().carry_out(name, work));
                }
            }
            let end = Instant::now() + pause;
            loop {
                tokio::select! {
                    has_changed = next_change(&mut changes, self.api.node()) => {
                        if !has_changed {
                            return;
                        }
                        break;
                    }
                    // The informer may still have the request, so it is read again only if one had to wait for this work.
                    Some(done) = tasks.join_next() => {
                        if let Ok(name) = done {
                            running.remove(&name);
                            if waiting.remove(&name) {
                                break;
                            }
                        }
                    }
                    _ = offers.changed() => break,
                    () = sleep_until(end) => break,
                }
            }
        }
    }

    /// Writes where the node has local volumes and how much space is left, if that has changed.
    async fn announce(&self, node: &ObjectMeta, offer: Offer) -> Result<(), String> {
        let text = state(&offer);
        if text.as_deref() != node.annotations.get(STATE) {
            // A report may have a newer one.
            let patch =
                json!({"metadata": {"resourceVersion": node.resource_version, "annotations": {STATE: text}}});
            match self.patch(patch).await {
                Err(status) if !status.is_conflict() => return Err(status.message.clone()),
                _ => {}
            }
        }
        offer.map(drop)
    }

    /// Drops the requests that the API server does not have any more: the informer may be outdated, and a request withdrawn to save the
    /// data. Drops all if the server does not answer.
    async fn confirm(&self, mut due: Vec<(String, Work)>) -> Vec<(String, Work)> {
        if due.is_empty() {
            return due;
        }
        let node = self.api.get_node().await.ok().flatten().unwrap_or_default();
        let requests = read_requests(&node);
        due.retain(|(name, work)| plan::is_open(&requests, name, work));
        due
    }

    /// Carries out a request and reports the result; returns the volume's name.
    async fn carry_out(self, name: String, work: Work) -> String {
        let (ledger, volume, asked) = (self.volumes.local().clone(), name.clone(), work.clone());
        let done = tokio::task::spawn_blocking(move || ledger.carry_out(&volume, &asked));
        let result = done.await.unwrap_or_else(|error| Err(error.to_string()));
        match &result {
            Ok(()) => tracing::info!(volume = %name, ?work, "carried out a request for a local volume"),
            Err(error) => {
                tracing::warn!(volume = %name, ?work, %error, "cannot carry out a request for a local volume");
            }
        }
        self.results.lock().insert(name.clone(), (work, result));
        while let Err(status) = self.report().await {
            // A conflict means that somebody else has changed the Node object.
            if !status.is_conflict() {
                tracing::debug!(volume = %name, error = %status.message, "cannot report on a local volume");
                sleep(RETRY).await;
            }
        }
        name
    }

    /// Reports all results that are not reported yet.
    async fn report(&self) -> Result<(), Status> {
        let _only_one = self.report.lock().await;
        let results = self.results.lock().clone();
        if results.is_empty() {
            return Ok(());
        }
        if let Some(node) = self.api.get_node().await?
            && let Some(requests) = plan::answer(&read_requests(&node), &results)
        {
            let text = (!requests.is_empty()).then(|| render_requests(&requests));
            let version = Header::from_tree(&node).metadata.resource_version;
            // Together, so that the control plane decides by the space that is left after this work.
            let offer = state(&self.volumes.local().offer().borrow());
            let patch = json!({"metadata": {"resourceVersion": version, "annotations": {REQUESTS: text, STATE: offer}}});
            self.patch(patch).await?;
        }
        self.results.lock().retain(|name, _| !results.contains_key(name));
        Ok(())
    }

    async fn patch(&self, patch: Value) -> Result<(), Status> {
        let target = Collection::core("nodes").object(self.api.node());
        self.api.client().patch(&target, &Patch::Merge(patch), &WriteOptions::default()).await.map(drop)
    }
}

/// The text of the node's annotation.
fn state(offer: &Offer) -> Option<String> {
    offer.as_ref().ok()?.as_ref().map(LocalVolumes::render)
}

/// Waits for a change of one node; returns `false` if the informer has ended.
async fn next_change(changes: &mut UnboundedReceiver<Change>, node: &str) -> bool {
    while let Some(change) = changes.recv().await {
        if change.latest().is_some_and(|changed| *changed.meta().name == *node) {
            return true;
        }
    }
    false
}
