//! Claims of generic ephemeral volumes (KEP-1698), named after pod and volume and owned by the pod.

use crate::Context;
use crate::objects::controller_reference;
use crate::reconcile::work_with;
use crate::runtime::{Key, Outcome, Queue, enqueue};
use serde_json::{Value, json};
use skep_client::{Client, ClientExt, Informer, Recorder, Reference, WriteOptions};
use skep_object::Object;
use skep_views::collections::PERSISTENT_VOLUME_CLAIMS;
use skep_views::pod_details::Volume;
use skep_views::{FromTree, Header, Pod, PodDetails, View};
use std::sync::Arc;

const NAME: &str = "ephemeral-volume-controller";

/// The claims for a pod's ephemeral volumes.
fn ephemeral_claims(PodDetails { metadata: pod, spec, .. }: &PodDetails) -> Vec<Value> {
    let claim = |volume: &Volume| {
        let template = volume.ephemeral.as_ref()?.template.as_ref()?;
        let mut metadata = json!({
            "name": format!("{}-{}", pod.name, volume.name), "namespace": pod.namespace,
            "ownerReferences": [controller_reference("v1", "Pod", &pod.name, &pod.uid)],
        });
        for field in ["labels", "annotations"] {
            if let Some(map) = template["metadata"].get(field).filter(|map| map.is_object()) {
                metadata[field] = map.clone();
            }
        }
        let spec = &template["spec"];
        Some(json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec}))
    };
    spec.volumes.iter().filter_map(claim).collect()
}

struct Controller {
    client: Arc<dyn Client>,
    pods: Informer,
    events: Recorder,
}

impl Controller {
    async fn reconcile(&self, key: Key) -> Outcome {
        let Some(pod) = self.pods.get(&key.namespace, &key.name) else { return Ok(None) };
        if pod.meta().deleting() {
            return Ok(None);
        }
        let report = |claim: &str, why: String| {
            let volume = claim.get(key.name.len() + 1..).unwrap_or_default();
            let about = Reference::to("v1", "Pod", &pod);
            self.events.warning(&about, "FailedBinding", format!("ephemeral volume {volume}: {why}"));
        };
        for claim in ephemeral_claims(&PodDetails::decode(&pod)) {
            let name = Header::from_tree(&claim).metadata.name;
            let collection = PERSISTENT_VOLUME_CLAIMS.within(&*key.namespace);
            if let Some(existing) = self.client.find(&collection.object(&*name)).await? {
                if existing.meta().controller().is_none_or(|owner| owner.uid != pod.meta().uid) {
                    let why = format!(
                        "PVC {}/{name} was not created for pod {}/{} (pod is not owner)",
                        key.namespace, key.namespace, key.name
                    );
                    report(&name, why);
                }
                continue;
            }
            match self.client.create(&collection, claim, &WriteOptions::default()).await {
                Err(status) if !status.is_already_exists() => {
                    report(&name, format!("create PVC {name}: {}", status.message));
                    return Err(status);
                }
                _ => {}
            }
        }
        Ok(None)
    }
}

/// Whether a pod has ephemeral volumes.
fn has_ephemeral_volumes(pod: &Object) -> bool {
    Pod::of(pod).spec.volumes.iter().any(|volume| volume.ephemeral.is_some())
}

/// The pods that may need a claim of this name for an ephemeral volume: it begins with theirs, and a hyphen follows.
fn possible_pods(claim: &Object) -> Vec<Key> {
    let meta = claim.meta();
    let ends = meta.name.match_indices('-').map(|(end, _)| end);
    ends.map(|end| Key::new(&meta.namespace, &meta.name[..end])).collect()
}

/// Starts the controller.
pub(crate) fn start(context: &Context) {
    let client = context.client(NAME);
    let events = Recorder::start(client.clone(), "ephemeral_volume", "");
    let controller = Arc::new(Controller { client, pods: context.informers.pods.clone(), events });
    let queue = Queue::default();
    enqueue(&controller.pods, &queue, |change| {
        // Only new pods matter, since the volumes of a pod are immutable.
        let new = change.new.iter().filter(|_| change.old.is_none());
        new.filter(|pod| has_ephemeral_volumes(pod)).map(|pod| Key::of(pod)).collect()
    });
    enqueue(&context.informers.of(&PERSISTENT_VOLUME_CLAIMS), &queue, |change| {
        // Also one that was not created for a pod, but has kept the pod from getting its own.
        let deleted = change.old.iter().filter(|_| change.new.is_none());
        deleted.flat_map(|claim| possible_pods(claim)).collect()
    });
    work_with(NAME, &queue, 2, &controller, |it, key| async move { it.reconcile(key).await });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Api;

    #[tokio::test]
    async fn a_pod_says_why_its_claim_is_missing() {
        let api = Api::start();
        let volume = |name: &str| json!({"name": name, "ephemeral": {"volumeClaimTemplate": {"spec": {}}}});
        let spec = json!({"volumes": [volume("taken"), volume("my-data")]});
        api.put("pods", json!({"metadata": {"name": "p", "namespace": "d"}, "spec": spec}));
        let taken = json!({"metadata": {"name": "p-taken", "namespace": "d"}});
        let taken = api.put("persistentvolumeclaims", taken);
        api.refuse("create", "persistentvolumeclaims", "p-my-data");
        let controller = Controller {
            client: api.clone(),
            pods: api.informer("pods").await,
            events: Recorder::start(api.clone(), NAME, ""),
        };
        let refusal = controller.reconcile(Key::new("d", "p")).await.unwrap_err().message;
        let events = api.events(2).await;
        let mut messages: Vec<&str> = events.iter().map(|event| event["message"].as_str().unwrap()).collect();
        messages.sort_unstable();
        let refused = format!("ephemeral volume my-data: create PVC p-my-data: {refusal}");
        let foreign = "ephemeral volume taken: PVC d/p-taken was not created for pod d/p (pod is not owner)";
        assert_eq!(messages, [refused.as_str(), foreign]);
        assert!(
            possible_pods(&taken).contains(&Key::new("d", "p")),
            "it is created once the other one is gone"
        );
    }

    #[test]
    fn pods_are_found_by_the_names_of_their_claims() {
        let claim = json!({"metadata": {"name": "web-0-my-data", "namespace": "d"}});
        let pods = possible_pods(&Object::from_value(claim, 1, &[]).unwrap());
        assert_eq!(pods, ["web", "web-0", "web-0-my"].map(|name| Key::new("d", name)));
    }

    #[test]
    fn every_ephemeral_volume_gets_a_claim() {
        let template =
            json!({"metadata": {"labels": {"a": "b"}}, "spec": {"accessModes": ["ReadWriteOnce"]}});
        let pod = json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}, "spec": {"volumes": [
            {"name": "x", "emptyDir": {}}, {"name": "scratch", "ephemeral": {"volumeClaimTemplate": template}}]}});
        let claims = ephemeral_claims(&PodDetails::from_tree(&pod));
        assert_eq!(claims.len(), 1);
        assert_eq!(claims[0]["metadata"]["name"], "p-scratch");
        assert_eq!(claims[0]["metadata"]["labels"], json!({"a": "b"}));
        assert_eq!(claims[0]["metadata"]["ownerReferences"][0]["uid"], "u");
        assert_eq!(claims[0]["spec"], template["spec"]);
        let has_volumes = |pod| has_ephemeral_volumes(&Object::from_value(pod, 1, &[]).unwrap());
        assert!(has_volumes(pod));
        for spec in [
            json!({"volumes": [{"name": "x", "emptyDir": {}}]}),
            json!({"volumes": null}),
            json!({}),
            json!(null),
        ] {
            assert!(!has_volumes(json!({"metadata": {"name": "p"}, "spec": spec})));
        }
    }
}
