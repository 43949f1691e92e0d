//! Removes the tracking finalizer from pods that no Job counts, since it would prevent their deletion for ever.

use super::model::FINALIZER;
use super::{API_VERSION, Controller, KIND, without_finalizer};
use crate::reconcile::work_with;
use crate::runtime::{CACHE_RETRY, Key, Outcome, Queue, enqueue};
use skep_client::Change;
use skep_object::Object;
use skep_views::{Job, View};
use std::sync::Arc;

pub(super) fn start(controller: Arc<Controller>) {
    let queue = Queue::default();
    enqueue(&controller.pods, &queue, |change| {
        change.new.iter().filter(|pod| has_finalizer(pod)).map(|pod| Key::of(pod)).collect()
    });
    let all = controller.pods.clone();
    enqueue(&controller.jobs, &queue, move |change| {
        let pods = ended(change).flat_map(|job| all.controlled(&job.meta().namespace, &job.meta().uid));
        pods.filter(|pod| has_finalizer(pod)).map(|pod| Key::of(&pod)).collect()
    });
    work_with("job-orphans", &queue, 2, &controller, |it, key| async move { it.release_orphan(&key).await });
}

fn has_finalizer(pod: &Object) -> bool {
    pod.meta().finalizers.iter().any(|f| &**f == FINALIZER)
}

/// The Jobs that do not count their pods after a change: the old one if it was deleted, and the new one if it has finished. All others
/// keep their pods, and change with nearly each of them.
fn ended(change: &Change) -> impl Iterator<Item = &Arc<Object>> {
    let [old, new] = [&change.old, &change.new].map(Option::as_ref);
    let deleted = old.filter(|old| new.is_none_or(|new| new.meta().uid != old.meta().uid));
    deleted.into_iter().chain(new.filter(|job| has_finished(job)))
}

/// Whether a Job has finished, unless another controller counts its pods.
fn has_finished(job: &Object) -> bool {
    let job = Job::of(job);
    !job.managed_externally() && job.finished().is_some()
}

/// Whether a pod's Job is deleted or no longer counts its pods.
fn is_orphaned(pod: &Object, job: Option<&Object>) -> bool {
    let Some(owner) = pod.meta().controller() else { return true };
    if &*owner.kind != KIND || &*owner.api_version != API_VERSION {
        return false;
    }
    job.filter(|job| job.meta().uid == owner.uid).is_none_or(has_finished)
}

impl Controller {
    async fn release_orphan(&self, key: &Key) -> Outcome {
        if !self.jobs.is_synced() || !self.writer.writes.observed(key, &self.pods) {
            return Ok(Some(CACHE_RETRY));
        }
        let Some(pod) = self.pods.get(&key.namespace, &key.name).filter(|pod| has_finalizer(pod)) else {
            return Ok(None);
        };
        let job = pod.meta().controller().and_then(|o| self.jobs.get(&key.namespace, &o.name));
        if is_orphaned(&pod, job.as_deref()) {
            self.writer.patch(key, &key.name, without_finalizer()).await?;
            // Nothing else asks for the writes of this pod, so they would be remembered for ever.
            return Ok(Some(CACHE_RETRY));
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::podwriter::PodWriter;
    use crate::runtime::ObservedWrites;
    use crate::testing::Api;
    use parking_lot::Mutex;
    use serde_json::json;
    use skep_client::Informer;
    use skep_views::collections::JOBS;

    #[tokio::test]
    async fn an_orphan_is_checked_again_until_its_release_is_seen() {
        let api = Api::start();
        let pod = |finalizers| json!({"metadata": {"name": "a", "namespace": "d", "finalizers": finalizers}});
        api.put("pods", pod(json!([FINALIZER])));
        let pods = api.informer("pods").await;
        let controller = Controller {
            jobs: Informer::all(api.clone(), JOBS),
            pods,
            writer: PodWriter::new(api.clone(), "test"),
            writes: ObservedWrites::default(),
            failures: Mutex::default(),
        };
        controller.jobs.synced().await;
        let key = Key::new("d", "a");
        assert_eq!(controller.release_orphan(&key).await.unwrap(), Some(CACHE_RETRY));
        let released = api.put("pods", pod(json!([])));
        skep_testing::wait::until("the informer has the pod", async || {
            controller.pods.reached() >= released.revision()
        })
        .await;
        assert_eq!(controller.release_orphan(&key).await.unwrap(), None);
    }

    #[test]
    fn only_the_end_of_a_job_concerns_all_its_pods() {
        let job = |uid: &str, status| {
            let tree = json!({"metadata": {"name": "j", "uid": uid}, "status": status});
            Some(Arc::new(Object::from_value(tree, 1, &[]).unwrap()))
        };
        let uids = |old: Option<Arc<Object>>, new: Option<Arc<Object>>| {
            ended(&Change { old, new }).map(|job| job.meta().uid.to_string()).collect::<Vec<_>>()
        };
        let running = |uid: &str| job(uid, json!({"active": 3}));
        let over = |uid: &str| job(uid, json!({"conditions": [{"type": "Complete", "status": "True"}]}));
        assert!(uids(None, running("a")).is_empty());
        assert!(uids(running("a"), job("a", json!({"active": 2, "succeeded": 1}))).is_empty());
        assert_eq!(uids(running("a"), over("a")), ["a"]);
        assert_eq!(uids(running("a"), None), ["a"]);
        assert_eq!(uids(running("a"), running("b")), ["a"], "another Job of this name");
        assert_eq!(uids(running("a"), over("b")), ["a", "b"]);
    }

    #[test]
    fn only_pods_without_an_unfinished_job_lose_their_finalizer() {
        let object = |value| Object::from_value(value, 1, &[]).unwrap();
        let pod = |owners| object(json!({"metadata": {"name": "a", "uid": "a", "ownerReferences": owners}}));
        let owner = |kind: &str, version: &str| json!([{"apiVersion": version, "kind": kind, "name": "j", "uid": "j", "controller": true}]);
        let job =
            |uid: &str, status| object(json!({"metadata": {"name": "j", "uid": uid}, "status": status}));
        let running = job("j", json!({}));
        let over = job("j", json!({"conditions": [{"type": "Complete", "status": "True"}]}));
        let mine = pod(owner("Job", "batch/v1"));
        assert!(is_orphaned(&pod(json!([])), None));
        assert!(is_orphaned(&mine, None));
        assert!(is_orphaned(&mine, Some(&job("other", json!({})))));
        assert!(is_orphaned(&mine, Some(&over)));
        assert!(!is_orphaned(&mine, Some(&running)));
        assert!(!is_orphaned(&pod(owner("Job", "example.com/v1")), None));
    }
}
