//! Creates, deletes and patches pods for a controller, with events.

use crate::claim::{Claims, adoption, claim, release};
use crate::reconcile::record_write;
use crate::runtime::{Key, ObservedWrites};
use futures::future::join_all;
use serde_json::Value;
use skep_client::{Client, DeleteOptions, Patch, Recorder, Reference, Target, WriteOptions};
use skep_object::{Meta, Status};
use skep_views::PodObject;
use skep_views::collections::PODS;
use std::fmt::Display;
use std::sync::Arc;

/// Of the pods that are created or deleted at once, this many have an event of their own, and all others share one, as in `client-go`.
const SINGLE_EVENTS: usize = 9;

/// Writes pods on behalf of one controller.
pub(crate) struct PodWriter {
    pub(crate) client: Arc<dyn Client>,
    pub(crate) events: Recorder,
    /// Writes that the pod informer has not seen yet.
    pub(crate) writes: ObservedWrites,
}

fn pod(key: &Key, name: &str) -> Target {
    PODS.item(&key.namespace, name)
}

impl PodWriter {
    pub(crate) fn new(client: Arc<dyn Client>, controller: &'static str) -> Self {
        PodWriter {
            events: Recorder::start(client.clone(), controller, ""),
            client,
            writes: ObservedWrites::default(),
        }
    }

    /// Records events about pods that were created or deleted.
    fn report(&self, about: &Reference, reason: &'static str, verb: &str, names: &[impl Display]) {
        let (single, others) = names.split_at(names.len().min(SINGLE_EVENTS));
        for name in single {
            self.events.normal(about, reason, format!("{verb} pod: {name}"));
        }
        if let Some(name) = others.last() {
            self.events.normal(about, reason, format!("(combined from similar events): {verb} pod: {name}"));
        }
    }

    /// Adopts and releases pods, and returns those that `owner` then controls. Adopted pods get `reference` as their
    /// owner reference.
    pub(crate) async fn claim(
        &self,
        key: &Key,
        owner: &Meta,
        reference: &Value,
        pods: Vec<PodObject>,
        matches: impl Fn(&Meta) -> bool,
    ) -> Result<Vec<PodObject>, Status> {
        let Claims { mut owned, adopt, release: released } = claim(owner, pods, PodObject::meta, matches);
        for pod in released {
            self.patch(key, &pod.meta().name, release(owner)).await?;
        }
        for pod in adopt {
            self.patch(key, &pod.meta().name, adoption(pod.meta(), reference.clone())).await?;
            owned.push(pod);
        }
        Ok(owned)
    }

    /// Creates pods in batches of doubling size, so that an exhausted quota causes few failed requests (`slowStartBatch`). An
    /// error comes with the number of pods that were not created.
    pub(crate) async fn create(
        &self,
        key: &Key,
        about: &Reference,
        pods: &[Value],
    ) -> Result<(), (usize, Status)> {
        let collection = PODS.within(&*key.namespace);
        let options = WriteOptions::default();
        let (mut left, mut batch) = (pods, 1);
        let (mut created, mut failed) = (Vec::new(), None);
        while !left.is_empty() && failed.is_none() {
            let (now, later) = left.split_at(batch.min(left.len()));
            let calls = now.iter().map(|pod| self.client.create(&collection, pod.clone(), &options));
            for result in join_all(calls).await {
                match result {
                    Ok(pod) => {
                        self.writes.record(key, pod.revision());
                        created.push(pod.meta().name.clone());
                    }
                    Err(status) => failed = Some(status),
                }
            }
            left = later;
            batch *= 2;
        }
        self.report(about, "SuccessfulCreate", "Created", &created);
        let Some(status) = failed else { return Ok(()) };
        self.events.warning(about, "FailedCreate", format!("Error creating: {status}"));
        Err((pods.len() - created.len(), status))
    }

    /// Deletes pods that still exist.
    pub(crate) async fn delete(&self, key: &Key, about: &Reference, names: &[String]) -> Result<(), Status> {
        let calls = names
            .iter()
            .map(|name| async move { self.client.delete(&pod(key, name), &DeleteOptions::default()).await });
        let (mut deleted, mut result) = (Vec::new(), Ok(()));
        for (name, response) in names.iter().zip(join_all(calls).await) {
            match response {
                Ok(left) => {
                    left.inspect(|left| self.writes.record(key, left.revision()));
                    deleted.push(name);
                }
                Err(status) if status.is_not_found() => {}
                Err(status) => {
                    self.events.warning(about, "FailedDelete", format!("Error deleting: {status}"));
                    result = result.and(Err(status));
                }
            }
        }
        self.report(about, "SuccessfulDelete", "Deleted", &deleted);
        result
    }

    /// Patches a pod if it still exists.
    pub(crate) async fn patch(&self, key: &Key, name: &str, patch: Value) -> Result<(), Status> {
        let (patch, options) = (Patch::Strategic(patch), WriteOptions::default());
        record_write(&self.writes, key, self.client.patch(&pod(key, name), &patch, &options).await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Api;
    use serde_json::json;
    use std::time::Duration;

    #[tokio::test(start_paused = true)]
    async fn many_pods_have_few_events() {
        let api = Api::start();
        let writer = PodWriter::new(api.clone(), "test");
        let pods: Vec<Value> = (0..100).map(|n| json!({"metadata": {"name": format!("p{n}")}})).collect();
        let about = Reference { name: "owner".to_owned(), ..Reference::default() };
        writer.create(&Key::new("d", "owner"), &about, &pods).await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!((api.names("pods").len(), api.names("events").len()), (100, 10));
        let last = "(combined from similar events): Created pod: p99";
        assert!(api.events(10).await.iter().any(|event| event["message"] == last));
    }

    #[tokio::test(start_paused = true)]
    async fn a_repeated_event_has_the_whole_count() {
        let api = Api::start();
        let writer = PodWriter::new(api.clone(), "test");
        let about = Reference { name: "owner".to_owned(), ..Reference::default() };
        for _ in 0..30 {
            writer.events.warning(&about, "FailedCreate", "it fails");
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(api.events(1).await[0]["count"], 25);
        tokio::time::sleep(Duration::from_secs(300)).await;
        writer.events.warning(&about, "FailedCreate", "it fails");
        tokio::time::sleep(Duration::from_secs(1)).await;
        let events = api.events(1).await;
        assert_eq!((events.len(), &events[0]["count"]), (1, &json!(31)));
    }
}
