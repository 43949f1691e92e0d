//! Keeps the mirror pods: creates and deletes them, and writes the status of the static pods to them.

use crate::workers::Pods;
use crate::workers::static_pods::plan::{self, Change, StaticPod, mirrored};
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use skep_client::{Collection, Informer, WriteOptions};
use skep_object::Status;
use skep_pods_api_client::{Api, difference};
use skep_pods_lifecycle::pod::admit::is_static;
use skep_pods_lifecycle::pod::sandbox::id;
use skep_views::{FromTree, Header};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Interval between comparisons.
const PERIOD: Duration = Duration::from_secs(1);
/// How long the sandbox of a static pod waits for the mirror pod, which the API server may refuse.
const MIRROR_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits for the mirror of a static pod, unless the API server fails. CNI plugins read it, and Multus gives a pod without one no network.
pub(crate) async fn await_mirror(api: &Api, pod: &Pod) {
    let own = id(pod);
    let appeared = async {
        loop {
            match api.get_pod(own.namespace, own.name).await {
                Ok(Some(mirror)) if mirrored(&mirror) == Some(own.uid) => return,
                // A node may not read a pod that does not exist.
                Err(status) if status.code != 403 => return,
                _ => tokio::time::sleep(PERIOD / 4).await,
            }
        }
    };
    let _ = tokio::time::timeout(MIRROR_TIMEOUT, appeared).await;
}

/// Mirror pods at the API server, and what was done about them.
#[derive(Default)]
struct Mirrors {
    /// Mirror pods by uid.
    pods: BTreeMap<String, Arc<Pod>>,
    /// Last status changes sent, by uid. The API server may store a value in another form, which is no reason to send it again.
    sent: BTreeMap<String, Value>,
    /// Last errors by name, to log each one once.
    errors: BTreeMap<String, String>,
}

impl Mirrors {
    fn follow(&mut self, change: &skep_client::Change) {
        if let Some(old) = &change.old {
            self.pods.remove(&*old.meta().uid);
        }
        let new = change.new.as_ref().and_then(|object| skep_client::typed::decode::<Pod>(object).ok());
        if let Some(pod) = new.filter(|pod| mirrored(pod).is_some()) {
            self.pods.insert(id(&pod).uid.to_owned(), Arc::new(pod));
        }
        self.sent.retain(|uid, _| self.pods.contains_key(uid));
    }
}

impl Pods {
    /// Runs forever. `pods` contains the pods bound to this node.
    pub(crate) async fn keep_mirrors(self, pods: Informer) {
        let mut changes = pods.subscribe();
        pods.synced().await;
        let mut mirrors = Mirrors::default();
        loop {
            while let Ok(change) = changes.try_recv() {
                mirrors.follow(&change);
            }
            self.mirrors.store(mirrors.pods.len(), Ordering::Relaxed);
            self.update_mirrors(&mut mirrors).await;
            let _ = tokio::time::timeout(PERIOD, self.mirror_now.notified()).await;
        }
    }

    async fn update_mirrors(&self, mirrors: &mut Mirrors) {
        let own: Vec<(Arc<Pod>, bool)> = {
            let workers = self.workers.lock();
            let of_files = workers.values().filter(|h| is_static(&h.pod));
            of_files.map(|h| (h.snapshot.read().pod.clone(), h.ended)).collect()
        };
        let own: Vec<StaticPod<'_>> =
            own.iter().map(|(pod, is_ending)| StaticPod { pod, is_ending: *is_ending }).collect();
        let existing: Vec<Arc<Pod>> = mirrors.pods.values().cloned().collect();
        let existing: Vec<&Pod> = existing.iter().map(|pod| &**pod).collect();
        for change in plan::changes(&own, &existing) {
            let (what, pod, done) = match change {
                Change::Create(pod) => ("create", pod, self.create_mirror(pod).await),
                Change::Delete(pod) => ("delete", pod, self.cx.api.delete_pod(pod).await),
                Change::Report { pod, mirror } => {
                    ("update", mirror, self.report_static(pod, mirror, mirrors).await)
                }
            };
            let name = format!("{}/{}", id(pod).namespace, id(pod).name);
            match done {
                Ok(()) => drop(mirrors.errors.remove(&name)),
                Err(error) if mirrors.errors.get(&name) == Some(&error.message) => {}
                Err(error) => {
                    tracing::warn!(pod = %name, error = %error.message, "cannot {what} a mirror pod; retrying");
                    mirrors.errors.insert(name, error.message);
                }
            }
        }
    }

    async fn create_mirror(&self, pod: &Pod) -> Result<(), Status> {
        let api = &self.cx.api;
        let Some(node) = api.get_node().await? else {
            return Err(Status::unavailable("the node is not registered yet"));
        };
        let uid = Header::from_tree(&node).metadata.uid;
        let object = plan::object(pod, api.node(), &uid);
        let collection = Collection::core("pods").within(id(pod).namespace);
        match api.client().create(&collection, object, &WriteOptions::default()).await {
            // The watch has not reported it yet.
            Err(status) if status.is_already_exists() => Ok(()),
            created => created.map(drop),
        }
    }

    /// Writes the status of a static pod to its mirror pod if it has changed.
    async fn report_static(&self, pod: &Pod, mirror: &Pod, mirrors: &mut Mirrors) -> Result<(), Status> {
        let Some(status) = &pod.status else { return Ok(()) };
        let Some(change) = difference(&json!(mirror.status), &json!(status)) else { return Ok(()) };
        let uid = id(mirror).uid;
        if mirrors.sent.get(uid) == Some(&change) {
            return Ok(());
        }
        self.cx.api.patch_status(mirror, status).await?;
        mirrors.sent.insert(uid.to_owned(), change);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_sandbox_waits_for_the_mirror_of_the_present_manifest_but_not_forever() {
        let server = skep_memory_api::Api::start();
        let api = Api::new(server.clone(), "n");
        let pod = |uid: &str| -> Pod {
            serde_json::from_value(json!({"metadata": {"namespace": "d", "name": "a", "uid": uid}})).unwrap()
        };
        let waits = async |limit: Duration| {
            tokio::time::timeout(limit, await_mirror(&api, &pod("new"))).await.is_err()
        };
        assert!(waits(PERIOD).await && !waits(MIRROR_TIMEOUT * 2).await);
        for (uid, expected) in [("former", true), ("new", false)] {
            let mut mirror = plan::object(&pod(uid), "n", "u");
            mirror["metadata"]["uid"] = "mirror".into();
            server.put("pods", mirror);
            assert_eq!(waits(PERIOD).await, expected, "{uid}");
        }
    }
}
