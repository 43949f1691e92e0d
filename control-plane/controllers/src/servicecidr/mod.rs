//! The controller of ServiceCIDRs: marks them as ready, and delays their deletion while Services have addresses from them.

mod plan;

use crate::Context;
use crate::objects::time;
use crate::reconcile::{ignore_missing, work_with};
use crate::runtime::{Key, Outcome, Queue, enqueue};
use jiff::Timestamp;
use plan::can_be_deleted;
use serde_json::{Value, json};
use skep_client::{Client, Informer, Patch, Recorder, Reference, WriteOptions};
use skep_object::json::text;
use skep_object::well_known::{OF_SERVICES, SERVICE_CIDR_FINALIZER};
use skep_object::{Object, Status};
use skep_views::View;
use skep_views::collections::{IP_ADDRESSES, SERVICE_CIDRS};
use skep_views::service::ServiceCidr;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

/// Name of the service account.
const ACCOUNT: &str = "service-cidrs-controller";
/// Component in events and field manager.
const NAME: &str = "service-cidr-controller";
/// How long after its deletion a ServiceCIDR is kept at least, so that API servers stop using it before (`deletionGracePeriod`).
const GRACE: Duration = Duration::from_secs(10);

struct Controller {
    client: Arc<dyn Client>,
    ranges: Informer,
    addresses: Informer,
    events: Recorder,
}

/// The condition `Ready`.
fn condition(terminating: bool) -> Value {
    let (status, reason, message) = if terminating {
        let message = "There are still IPAddresses referencing the ServiceCIDR, please remove them or create a new ServiceCIDR";
        ("False", "Terminating", message)
    } else {
        ("True", "", "Kubernetes Service CIDR is ready")
    };
    json!({"type": "Ready", "status": status, "reason": reason, "message": message})
}

impl Controller {
    async fn reconcile(&self, key: &Key) -> Outcome {
        let Some(object) = self.ranges.get("", &key.name) else { return Ok(None) };
        let Some(deleted) = &object.meta().deletion_timestamp else {
            self.set_finalizer(&object, true).await?;
            if let Err(status) = self.set_condition(&object, condition(false)).await {
                let about = Reference::to("networking.k8s.io/v1", "ServiceCIDR", &object);
                let message = "The ServiceCIDR Status can not be set to Ready=True";
                self.events.warning(&about, "KubernetesServiceCIDRError", message);
                return Err(status);
            }
            return Ok(None);
        };
        if !self.is_unused(&object) {
            self.set_condition(&object, condition(true)).await?;
            return Ok(None);
        }
        let age = deleted
            .parse::<Timestamp>()
            .map_or(GRACE, |at| Duration::try_from(Timestamp::now().duration_since(at)).unwrap_or_default());
        if age < GRACE {
            return Ok(Some(GRACE - age));
        }
        self.set_finalizer(&object, false).await?;
        Ok(None)
    }

    fn is_unused(&self, object: &Object) -> bool {
        // Two that replace each other must not be deleted together.
        let others = self.ranges.filter(|range| !range.meta().deleting());
        let others: Vec<ServiceCidr> = others.iter().map(|range| ServiceCidr::decode(range)).collect();
        let (label, value) = OF_SERVICES;
        let of_services = self
            .addresses
            .filter(|address| address.meta().labels.get(label).is_some_and(|by| **by == *value));
        let addresses: Vec<IpAddr> =
            of_services.iter().filter_map(|address| address.meta().name.parse().ok()).collect();
        can_be_deleted(&ServiceCidr::decode(object), &others, &addresses)
    }

    /// Adds or removes the finalizer.
    async fn set_finalizer(&self, object: &Object, wanted: bool) -> Result<(), Status> {
        let mut finalizers: Vec<&str> = object.meta().finalizers.iter().map(|name| &**name).collect();
        if finalizers.contains(&SERVICE_CIDR_FINALIZER) == wanted {
            return Ok(());
        }
        if wanted {
            finalizers.push(SERVICE_CIDR_FINALIZER);
        } else {
            finalizers.retain(|name| *name != SERVICE_CIDR_FINALIZER);
        }
        let revision = object.revision().to_string();
        let patch =
            Patch::Merge(json!({"metadata": {"finalizers": finalizers, "resourceVersion": revision}}));
        let target = SERVICE_CIDRS.object(&*object.meta().name);
        ignore_missing(self.client.patch(&target, &patch, &WriteOptions::default()).await)
    }

    async fn set_condition(&self, object: &Object, mut new: Value) -> Result<(), Status> {
        let tree = object.value();
        let old = skep_object::conditions::find(&tree, "Ready");
        let same = |old: &Value| {
            ["/status", "/reason", "/message"].iter().all(|key| text(old, key) == text(&new, key))
        };
        if old.is_some_and(same) {
            return Ok(());
        }
        new["lastTransitionTime"] = time(Timestamp::now());
        let name = &object.meta().name;
        let body = json!({"apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR", "metadata": {"name": name},
            "status": {"conditions": [new]}});
        let options =
            WriteOptions { field_manager: Some(NAME.to_owned()), force: true, ..WriteOptions::default() };
        let target = SERVICE_CIDRS.object(&**name).sub("status");
        ignore_missing(self.client.patch(&target, &Patch::Apply(body), &options).await)
    }
}

/// The ServiceCIDRs that wait for their deletion.
fn deleted(ranges: &Informer) -> impl Iterator<Item = Key> + use<> {
    ranges.filter(|range| range.meta().deleting()).into_iter().map(|range| Key::of(&range))
}

/// Starts the controller.
pub(crate) fn start(context: &Context) {
    let client = context.client(ACCOUNT);
    let controller = Arc::new(Controller {
        ranges: context.informers.of(&SERVICE_CIDRS),
        addresses: context.informers.of(&IP_ADDRESSES),
        events: Recorder::start(client.clone(), NAME, ""),
        client,
    });
    tokio::spawn(async move {
        // Without all addresses, a ServiceCIDR could be deleted too early.
        controller.ranges.synced().await;
        controller.addresses.synced().await;
        let queue = Queue::default();
        let all = controller.ranges.clone();
        // A new ServiceCIDR may contain the addresses that delay the deletion of another one.
        enqueue(&controller.ranges, &queue, move |change| {
            change.latest().map(|range| Key::of(range)).into_iter().chain(deleted(&all)).collect()
        });
        let all = controller.ranges.clone();
        enqueue(&controller.addresses, &queue, move |_| deleted(&all).collect());
        work_with(NAME, &queue, 1, &controller, |it, key| async move { it.reconcile(&key).await });
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Api;
    use skep_client::Collection;

    async fn controller(api: &Arc<Api>) -> Controller {
        Controller {
            client: api.clone(),
            ranges: api.informer("servicecidrs").await,
            addresses: api.informer("ipaddresses").await,
            events: Recorder::start(api.clone(), NAME, ""),
        }
    }

    fn range(finalizers: &[&str], deleted: Option<&str>) -> Value {
        json!({"metadata": {"name": "r", "finalizers": finalizers, "deletionTimestamp": deleted},
            "spec": {"cidrs": ["10.0.0.0/24"]}})
    }

    async fn stored(api: &Arc<Api>) -> Value {
        api.get(&SERVICE_CIDRS.object("r")).await.unwrap().value()
    }

    #[tokio::test]
    async fn a_new_service_cidr_becomes_ready_and_protected() {
        let api = Api::start();
        api.put("servicecidrs", range(&["example.com/f"], None));
        controller(&api).await.reconcile(&Key::new("", "r")).await.unwrap();
        let stored = stored(&api).await;
        assert_eq!(stored["metadata"]["finalizers"], json!(["example.com/f", SERVICE_CIDR_FINALIZER]));
        assert_eq!(stored["status"]["conditions"][0]["status"], "True");
    }

    #[tokio::test]
    async fn of_two_equal_service_cidrs_in_use_only_one_can_be_deleted() {
        let api = Api::start();
        let mut other = range(&[SERVICE_CIDR_FINALIZER], None);
        other["metadata"]["name"] = "other".into();
        api.put("servicecidrs", range(&[SERVICE_CIDR_FINALIZER], Some("2026-01-01T00:00:00Z")));
        api.put("servicecidrs", other.clone());
        let labels = json!({OF_SERVICES.0: OF_SERVICES.1});
        api.put("ipaddresses", json!({"metadata": {"name": "10.0.0.9", "labels": labels}}));
        let object = api.get(&SERVICE_CIDRS.object("r")).await.unwrap();
        assert!(controller(&api).await.is_unused(&object));
        other["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        api.put("servicecidrs", other);
        assert!(!controller(&api).await.is_unused(&object));
    }

    #[tokio::test]
    async fn a_deleted_service_cidr_is_kept_while_services_use_it() {
        let api = Api::start();
        api.put("servicecidrs", range(&[SERVICE_CIDR_FINALIZER], Some("2026-01-01T00:00:00Z")));
        let labels = json!({OF_SERVICES.0: OF_SERVICES.1});
        api.put("ipaddresses", json!({"metadata": {"name": "10.0.0.9", "labels": labels}}));
        controller(&api).await.reconcile(&Key::new("", "r")).await.unwrap();
        assert_eq!(stored(&api).await["status"]["conditions"][0]["reason"], "Terminating");
        api.delete(
            &Collection::core("ipaddresses").object("10.0.0.9"),
            &skep_client::DeleteOptions::default(),
        )
        .await
        .unwrap();
        controller(&api).await.reconcile(&Key::new("", "r")).await.unwrap();
        assert!(!stored(&api).await["metadata"]["finalizers"].to_string().contains(SERVICE_CIDR_FINALIZER));
    }
}
