//! The ResourceQuota controller: recalculates the usage of new and changed quotas, and of all quotas periodically.
//!
//! In between, each write updates the usage in its own transaction. A recalculated usage is therefore only written if the quota has
//! not changed since.

use crate::reconcile::work_with;
use crate::runtime::{self, Key, Outcome, Queue};
use crate::{Context, ManagedResource};
use serde_json::Value;
use skep_client::{Client, Collection, Informer, ListOptions, WriteOptions};
use skep_object::pod::amounts::Amounts;
use skep_object::quota::charge::recount;
use skep_object::quota::devices::{Related, requester};
use skep_object::quota::usage;
use skep_object::{GroupResource, Object, Status};
use skep_views::collections::{DEVICE_CLASSES, PODS, RESOURCE_CLAIMS, RESOURCE_QUOTAS};
use skep_views::devices::DeviceClass;
use skep_views::{View, WithTree, views};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const NAME: &str = "resourcequota-controller";
/// Interval between recalculations of all quotas. They release usage that ends without a write, such as that of pods that
/// are stuck terminating.
const RESYNC_PERIOD: Duration = Duration::from_secs(300);

views! {
    /// A ResourceQuota.
    struct Quota: View {
        spec: WithTree<Limits> = "spec",
        status: Limits = "status",
    }

    struct Limits {
        hard: Option<Value> = "hard",
        /// Only in the status.
        used: Value = "used",
    }
}

impl Quota {
    /// The names of the limits in its spec.
    fn limited(&self) -> impl Iterator<Item = &String> {
        self.spec.hard.iter().filter_map(Value::as_object).flat_map(|hard| hard.keys())
    }
}

/// Whether the usage must be recalculated: for a new quota, changed limits, or limits that just took effect, since writes during
/// the first calculation were not charged.
fn needs_recalculation(old: Option<&Object>, new: &Object) -> bool {
    let Some(old) = old.map(Quota::decode) else { return true };
    let new = Quota::decode(new);
    old.spec != new.spec || old.status.hard != new.status.hard || new.spec.hard != new.status.hard
}

/// The part of an object on which its usage depends. There may be gigabytes of Secrets and ConfigMaps, which need not be decoded.
fn counted(resource: &GroupResource, object: &Object) -> Value {
    if usage::depends_on_fields(resource) { object.value() } else { Value::Null }
}

struct Controller {
    client: Arc<dyn Client>,
    quotas: Informer,
    resources: watch::Receiver<Vec<ManagedResource>>,
}

/// Those of these quotas that limit an extended resource.
fn of_extended(quotas: &[Arc<Object>]) -> Vec<Key> {
    let limits =
        |quota: &&Arc<Object>| Quota::decode(quota).limited().any(|name| usage::limits_extended(name));
    quotas.iter().filter(limits).map(|quota| Key::of(quota)).collect()
}

/// Follows the changes after which claims may count as other extended resources than they were charged for.
fn follow_devices(context: &Context, quotas: &Informer, queue: &Queue) {
    let all = quotas.clone();
    runtime::enqueue(&context.informers.of(&DEVICE_CLASSES), queue, move |change| {
        let name = |class: &Object| DeviceClass::decode(class).spec.extended_resource.unwrap_or_default();
        if runtime::concerns(change, name) { of_extended(&all.list()) } else { Vec::new() }
    });
    let all = quotas.clone();
    runtime::enqueue(&context.informers.of(&RESOURCE_CLAIMS), queue, move |change| {
        let Some(claim) = change.latest() else { return Vec::new() };
        let keys = of_extended(&all.namespace(&claim.meta().namespace));
        let pod = |claim: &Object| requester(&claim.value()).map(|(_, uid)| uid.to_owned());
        if !keys.is_empty() && runtime::concerns(change, pod) { keys } else { Vec::new() }
    });
}

impl Controller {
    /// The extended resources that the ResourceClaims among these lists use.
    async fn extended(&self, lists: &[(&GroupResource, Vec<Arc<Object>>)]) -> Result<Amounts, Status> {
        let of = |wanted: Collection| {
            let found = lists.iter().filter(move |(of, _)| {
                of.group == wanted.group_version.group && of.resource == wanted.resource
            });
            found.flat_map(|(_, objects)| objects)
        };
        if of(RESOURCE_CLAIMS).next().is_none() {
            return Ok(Amounts::new());
        }
        let classes = self.client.list(&DEVICE_CLASSES, &ListOptions::default()).await?.items;
        let pods: HashMap<&str, &Arc<Object>> = of(PODS).map(|pod| (&*pod.meta().name, pod)).collect();
        let pod = |name: &str| pods.get(name).copied().cloned();
        let related = Related { classes: &classes, pod: &pod, now: jiff::Timestamp::now() };
        Ok(related.usage(of(RESOURCE_CLAIMS).map(|claim| claim.value())))
    }

    async fn recalculate(&self, key: Key) -> Outcome {
        let target = RESOURCE_QUOTAS.item(&key.namespace, &key.name);
        let Some(found) = self.quotas.get(&key.namespace, &key.name) else { return Ok(None) };
        let mut quota = found.value();
        let known: Vec<(GroupResource, Collection)> = {
            let resources = self.resources.borrow();
            let namespaced = resources.iter().filter(|managed| managed.namespaced);
            namespaced.map(|managed| (managed.group_resource(), managed.collection.clone())).collect()
        };
        let view = Quota::decode(&found);
        let (mut lists, mut unlisted) = (Vec::new(), Vec::new());
        for (resource, collection) in &known {
            if usage::is_ignored(resource) || !view.limited().any(|name| usage::tracks(resource, name)) {
                continue;
            }
            // A consistent list not older than the quota: later writes are charged to the quota.
            match self.client.list(&collection.within(&*key.namespace), &ListOptions::default()).await {
                Ok(listed) => lists.push((resource, listed.items)),
                Err(failure) => unlisted.push((resource, failure)),
            }
        }
        let resources: Vec<GroupResource> = known.iter().map(|(resource, _)| resource.clone()).collect();
        let extended = self.extended(&lists).await?;
        // One decoded object at a time is in memory.
        let all = lists.iter().flat_map(|(resource, objects)| {
            objects.iter().map(move |object| (*resource, counted(resource, object)))
        });
        let mut status = recount(&quota, &resources, all, &extended, jiff::Timestamp::now());
        // The usage of a resource that cannot be listed stays as it is, or unknown. The other limits must still take effect.
        for name in view.limited().filter(|name| unlisted.iter().any(|(of, _)| usage::tracks(of, name))) {
            let Some(used) = status["used"].as_object_mut() else { break };
            match view.status.used.get(name) {
                Some(before) => used.insert(name.clone(), before.clone()),
                None => used.remove(name),
            };
        }
        if quota["status"] != status {
            // The resource version makes this fail if the quota was charged since; the calculation is then repeated.
            quota["status"] = status;
            self.client.update(&target.sub("status"), quota, &WriteOptions::default()).await?;
        }
        unlisted.pop().map_or(Ok(None), |(_, failure)| Err(failure))
    }
}

pub(crate) fn start(context: &Context) {
    let informer = context.informers.of(&RESOURCE_QUOTAS);
    let queue = Queue::default();
    runtime::enqueue(&informer, &queue, |change| match &change.new {
        Some(new) if needs_recalculation(change.old.as_deref(), new) => vec![Key::of(new)],
        _ => Vec::new(),
    });
    follow_devices(context, &informer, &queue);
    let (all, later, quotas) = (informer.clone(), queue.clone(), informer);
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(RESYNC_PERIOD).await;
            all.list().iter().for_each(|quota| later.add(Key::of(quota)));
        }
    });
    let controller = Arc::new(Controller {
        client: context.client(NAME),
        quotas,
        resources: context.config.resources.clone(),
    });
    work_with(NAME, &queue, 2, &controller, |it, key| async move { it.recalculate(key).await });
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn quota(spec: Value, status: Value) -> Object {
        let tree = json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "q", "namespace": "d"},
            "spec": spec, "status": status});
        Object::from_stored(Object::canonical(tree).unwrap(), 1, &[]).unwrap()
    }

    #[test]
    fn objects_that_are_only_counted_are_not_decoded() {
        let object = quota(json!({}), json!({}));
        for (plural, is_decoded) in [("pods", true), ("secrets", false), ("configmaps", false)] {
            assert_eq!(counted(&GroupResource::new("", plural), &object).is_object(), is_decoded, "{plural}");
        }
    }

    #[test]
    fn usage_is_recalculated_only_for_changes_that_no_write_charged() {
        let hard = |pods: &str| json!({"hard": {"pods": pods}});
        let shows = |pods: &str, used: &str| json!({"hard": {"pods": pods}, "used": {"pods": used}});
        let settled = quota(hard("5"), shows("5", "1"));
        let new = quota(hard("5"), json!({}));
        assert!(needs_recalculation(None, &new));
        assert!(needs_recalculation(Some(&new), &settled), "writes in between were not charged");
        assert!(
            !needs_recalculation(Some(&settled), &quota(hard("5"), shows("5", "2"))),
            "charged by a write"
        );
        assert!(needs_recalculation(Some(&settled), &quota(hard("6"), shows("5", "1"))));
        assert!(needs_recalculation(Some(&settled), &quota(hard("5"), shows("9", "1"))));
    }
}
