//! The namespace controller: deletes the content of terminating namespaces, pods first, so that they do not lose the Secrets and
//! volumes that they use (KEP-5080).

mod conditions;

use crate::reconcile::{ignore_missing, work_with};
use crate::runtime::{Key, Outcome, Queue, enqueue_objects};
use crate::{Context, ManagedResource};
use conditions::DeletionProgress;
use jiff::Timestamp;
use serde_json::Value;
use skep_client::{Client, Collection, DeleteOptions, Informer, ListOptions, Propagation, WriteOptions};
use skep_object::json::texts;
use skep_object::{Object, Reason, Status};
use skep_views::collections::{NAMESPACES, PODS};
use std::sync::Arc;
use std::time::Duration;

/// The finalizer in `spec.finalizers` that this controller removes.
const FINALIZER: &str = "kubernetes";
/// How long the content of a deleted namespace stays, as in Kubernetes. Clients such as `kubectl delete -f` delete a namespace and then
/// its objects, and fail if an object is missing.
const DELAY: Duration = Duration::from_secs(5);
/// Shortest and longest interval between attempts while objects remain.
const RETRY: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));

struct Controller {
    client: Arc<dyn Client>,
    namespaces: Informer,
    resources: tokio::sync::watch::Receiver<Vec<ManagedResource>>,
    undiscovered: tokio::sync::watch::Receiver<Vec<String>>,
}

/// Starts the controller.
pub(crate) fn start(context: &Context) {
    let controller = Arc::new(Controller {
        client: context.client("namespace-controller"),
        namespaces: context.informers.namespaces.clone(),
        resources: context.config.resources.clone(),
        undiscovered: context.config.undiscovered.clone(),
    });
    let queue = Queue::default();
    enqueue_objects(&controller.namespaces, &queue);
    work_with("namespace", &queue, 5, &controller, |it, key| async move { it.reconcile(&key).await });
}

impl Controller {
    async fn reconcile(&self, key: &Key) -> Outcome {
        let Some(namespace) = self.namespaces.get("", &key.name) else { return Ok(None) };
        if !namespace.meta().deleting() {
            return Ok(None);
        }
        let tree = namespace.value();
        if !texts(&tree, "/spec/finalizers").contains(&FINALIZER) {
            return Ok(None);
        }
        if let Some(rest) = remaining_delay(&namespace, Timestamp::now()) {
            return Ok(Some(rest));
        }
        // Read first: the resources of a version are published before it leaves this list.
        let undiscovered = self.undiscovered.borrow().clone();
        let resources = self.resources.borrow().clone();
        let (pods, others): (Vec<_>, Vec<_>) = resources
            .iter()
            .filter(|resource| resource.namespaced)
            .partition(|resource| resource.collection == PODS);
        let mut progress = DeletionProgress::default();
        let mut left = self.delete_content(&pods, &namespace, &mut progress).await;
        if left == 0 {
            left = self.delete_content(&others, &namespace, &mut progress).await;
        } else {
            // Like upstream, the conditions report nothing else while pods remain.
            progress = DeletionProgress { errors: progress.errors, ..DeletionProgress::default() };
        }
        progress.undiscovered = undiscovered;
        let updated = self.update_conditions(&key.name, &tree, &progress).await?;
        if left > 0 || !progress.errors.is_empty() || !progress.undiscovered.is_empty() {
            let now = Timestamp::now();
            let waited = now.duration_since(deleted_at(&namespace).unwrap_or(now)).unsigned_abs();
            return Ok(Some(retry_after(waited)));
        }
        if updated {
            // The update changes the resource version; its event causes the next reconcile.
            return Ok(None);
        }
        self.finalize(&key.name, tree).await.map(|()| None)
    }

    /// Deletes the objects of some resources, and returns how many remain.
    async fn delete_content(
        &self,
        resources: &[&ManagedResource],
        namespace: &Object,
        progress: &mut DeletionProgress,
    ) -> usize {
        let name = &namespace.meta().name;
        let deleted = deleted_at(namespace);
        let mut all = 0;
        for resource in resources {
            let left = match self.delete_all(resource, name).await {
                Ok(left) => left,
                // The resource was removed together with its objects.
                Err(status) if status.is_not_found() => continue,
                Err(status) => {
                    progress.errors.push(status.to_string());
                    continue;
                }
            };
            if left.is_empty() {
                continue;
            }
            all += left.len();
            let now = Timestamp::now();
            progress.count(resource, name, &left, now.duration_since(deleted.unwrap_or(now)));
        }
        all
    }

    async fn delete_all(
        &self,
        resource: &ManagedResource,
        namespace: &str,
    ) -> Result<Vec<Arc<Object>>, Status> {
        let collection = resource.collection.within(namespace);
        let all = ListOptions::default();
        let list = self.client.list(&collection, &all).await?;
        if list.items.iter().any(|o| !o.meta().deleting()) {
            let options =
                DeleteOptions { propagation: Some(Propagation::Background), ..DeleteOptions::default() };
            match self.client.delete_collection(&collection, &all, &options).await {
                // An aggregated API server may be able to delete single objects only.
                Err(status) if status.code == Reason::MethodNotAllowed.code() => {
                    self.delete_each(&collection, &list.items, &options).await?;
                }
                deleted => deleted?,
            }
            return Ok(self.client.list(&collection, &all).await?.items);
        }
        Ok(list.items)
    }

    async fn delete_each(
        &self,
        collection: &Collection,
        objects: &[Arc<Object>],
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        for object in objects {
            ignore_missing(self.client.delete(&collection.object(&*object.meta().name), options).await)?;
        }
        Ok(())
    }

    /// Updates the conditions, and returns whether they changed.
    async fn update_conditions(
        &self,
        name: &str,
        tree: &Value,
        progress: &DeletionProgress,
    ) -> Result<bool, Status> {
        let Some(tree) = progress.with_conditions(tree, Timestamp::now()) else { return Ok(false) };
        let target = NAMESPACES.object(name).sub("status");
        match self.client.update(&target, tree, &WriteOptions::default()).await {
            Err(status) if !status.is_not_found() => Err(status),
            _ => Ok(true),
        }
    }

    async fn finalize(&self, name: &str, mut tree: Value) -> Result<(), Status> {
        let left: Vec<Value> = texts(&tree, "/spec/finalizers")
            .into_iter()
            .filter(|f| *f != FINALIZER)
            .map(Into::into)
            .collect();
        tree["spec"]["finalizers"] = left.into();
        let target = NAMESPACES.object(name).sub("finalize");
        ignore_missing(self.client.update(&target, tree, &WriteOptions::default()).await)
    }
}

fn deleted_at(namespace: &Object) -> Option<Timestamp> {
    namespace.meta().deletion_timestamp.as_ref().and_then(|at| at.parse().ok())
}

/// What is left of [`DELAY`]. A time of deletion far in the future comes from a wrong clock, and delays nothing.
fn remaining_delay(namespace: &Object, now: Timestamp) -> Option<Duration> {
    DELAY.checked_sub(now.duration_since(deleted_at(namespace)?).unsigned_abs())
}

/// The time until the next attempt, for a namespace that was deleted this long ago. An attempt lists every resource, and objects with
/// finalizers may remain for days. It grows with that time, so that the end of the pods, and that of all other objects, is noticed at
/// most a tenth later.
fn retry_after(waited: Duration) -> Duration {
    (waited / 10).clamp(RETRY.0, RETRY.1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Api, object_of};
    use serde_json::json;
    use skep_object::GroupVersionKind;

    #[test]
    fn content_stays_for_five_seconds_unless_the_clock_is_wrong() {
        let metadata = json!({"name": "d", "deletionTimestamp": "1970-01-01T00:00:00Z"});
        let namespace = object_of(&json!({"metadata": metadata}));
        for (now, rest) in [(0, Some(5)), (4, Some(1)), (6, None), (-1, Some(4)), (-3600, None)] {
            let now = Timestamp::from_second(now).unwrap();
            assert_eq!(remaining_delay(&namespace, now), rest.map(Duration::from_secs), "{now}");
        }
    }

    #[test]
    fn attempts_become_rare_while_objects_remain() {
        for (seconds, milliseconds) in [(0, 500), (5, 500), (20, 2_000), (90_000, 30_000)] {
            assert_eq!(retry_after(Duration::from_secs(seconds)), Duration::from_millis(milliseconds));
        }
    }

    #[tokio::test]
    async fn objects_of_a_server_that_cannot_delete_all_are_deleted_one_by_one() {
        let api = Api::start();
        for name in ["a", "b"] {
            api.put("widgets", json!({"metadata": {"name": name, "namespace": "d"}}));
        }
        let widgets = ManagedResource {
            collection: Collection::core("widgets"),
            kind: GroupVersionKind::new("", "v1", "Widget"),
            namespaced: true,
        };
        let controller = Controller {
            client: api.clone(),
            namespaces: api.informer("namespaces").await,
            resources: tokio::sync::watch::channel(Vec::new()).1,
            undiscovered: tokio::sync::watch::channel(Vec::new()).1,
        };
        assert_eq!(controller.delete_all(&widgets, "d").await.unwrap().len(), 0);
        assert_eq!(api.names("widgets"), [""; 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_namespace_stays_until_the_resources_of_all_servers_are_known() {
        let api = Api::start();
        let metadata = json!({"name": "d", "deletionTimestamp": "2026-01-01T00:00:00Z"});
        api.put("namespaces", json!({"metadata": metadata, "spec": {"finalizers": [FINALIZER]}}));
        let (versions, undiscovered) = tokio::sync::watch::channel(vec!["example.com/v1".to_owned()]);
        let (namespaces, resources) =
            (api.informer("namespaces").await, tokio::sync::watch::channel(Vec::new()).1);
        let controller = Controller { client: api.clone(), namespaces, resources, undiscovered };
        for waits in [true, false] {
            for _ in 0..2 {
                assert_eq!(controller.reconcile(&Key::new("", "d")).await.unwrap().is_some(), waits);
                tokio::time::sleep(RETRY.0).await;
            }
            let tree = api.named("namespaces", "d").value();
            assert_eq!(texts(&tree, "/spec/finalizers").contains(&FINALIZER), waits);
            assert_eq!(tree["status"].to_string().contains("example.com/v1"), waits);
            versions.send_replace(Vec::new());
        }
    }
}
