//! The condition `Unused` of claims, whose `lastTransitionTime` says since when no pod has used a claim.

use super::protect::{claims_of, has_claims};
use super::versions;
use crate::Context;
use crate::runtime::{Key, Outcome, Queue, concerns, enqueue, enqueue_objects, work};
use jiff::Timestamp;
use skep_client::{Client, Indexer, Informer, WriteOptions};
use skep_object::Object;
use skep_object::conditions::{self, Condition};
use skep_views::collections::PERSISTENT_VOLUME_CLAIMS;
use skep_views::{Pod, View};
use std::sync::Arc;

const UNUSED: &str = "Unused";

/// The names of the claims that a pod uses: from its creation until it has ended.
fn used_claims(pod: &Object) -> Vec<String> {
    if has_claims(pod) && !Pod::of(pod).is_finished() { claims_of(pod) } else { Vec::new() }
}

/// Finds pods by the names of the claims that they use.
const USERS: Indexer = Indexer {
    name: "users of claim",
    terms: |pod, add| used_claims(pod).iter().for_each(|claim| add(("", claim))),
};

fn condition(is_used: bool) -> Condition {
    let (status, reason, message) = match is_used {
        true => ("False", "PodUsingPVC", "A pod is currently referencing this PVC"),
        false => ("True", "NoPodsUsingPVC", "No pods are currently referencing this PVC"),
    };
    Condition { kind: UNUSED, status, reason, message: message.to_owned() }
}

/// Starts to maintain the condition.
pub(super) fn start(context: &Context, client: Arc<dyn Client>) {
    let (claims, pods) = (context.informers.of(&PERSISTENT_VOLUME_CLAIMS), context.informers.pods.clone());
    let queue = Queue::default();
    enqueue_objects(&claims, &queue);
    enqueue(&pods, &queue, |change| {
        if !versions(change).any(|pod| has_claims(pod)) || !concerns(change, used_claims) {
            return Vec::new();
        }
        let keys = |pod: &Arc<Object>| -> Vec<Key> {
            used_claims(pod).iter().map(|claim| Key::new(&pod.meta().namespace, claim)).collect()
        };
        versions(change).flat_map(keys).collect()
    });
    work("pvc-unused", &queue, 1, move |key| {
        let (client, claims, pods) = (client.clone(), claims.clone(), pods.clone());
        async move { reconcile(&*client, &claims, &pods, &key).await }
    });
}

async fn reconcile(client: &dyn Client, claims: &Informer, pods: &Informer, key: &Key) -> Outcome {
    let claim = claims.get(&key.namespace, &key.name);
    let Some(claim) = claim.filter(|claim| !claim.meta().deleting()) else { return Ok(None) };
    let new = condition(!pods.indexed(&key.namespace, &USERS, ("", &key.name)).is_empty());
    let mut tree = claim.value();
    if conditions::find(&tree, UNUSED).is_none_or(|old| old["status"] != new.status) {
        conditions::set(&mut tree, &new, Timestamp::now());
        let target = PERSISTENT_VOLUME_CLAIMS.item(&key.namespace, &key.name).sub("status");
        client.update(&target, tree, &WriteOptions::default()).await?;
    }
    Ok(None)
}
