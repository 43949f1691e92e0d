//! Objects that every namespace has: the ServiceAccount `default` and the ConfigMap `kube-root-ca.crt`.

use crate::Context;
use crate::reconcile::work_with;
use crate::runtime::{Key, Outcome, Queue, enqueue, enqueue_objects};
use serde_json::{Value, json};
use skep_client::{Client, Collection, Informer, WriteOptions};
use skep_object::Status;
use skep_views::collections::{CONFIG_MAPS, SERVICE_ACCOUNTS};
use std::sync::Arc;

const ACCOUNT: &str = "default";
const ROOT_CA: &str = "kube-root-ca.crt";

/// Starts the controller of the ServiceAccount `default`.
pub(crate) fn start(context: &Context) {
    let accounts = NamespaceObject {
        client: context.client("service-account-controller"),
        namespaces: context.informers.namespaces.clone(),
        collection: SERVICE_ACCOUNTS,
        name: ACCOUNT,
        body: json!({"apiVersion": "v1", "kind": "ServiceAccount"}),
        restore: None,
    };
    accounts.start("serviceaccount", &context.informers.service_accounts);
}

/// Starts the publisher of the CA certificates.
pub(crate) fn start_root_ca(context: &Context) {
    let data = json!({"ca.crt": context.config.root_ca});
    let about = "Contains a CA bundle that can be used to verify the kube-apiserver when using internal endpoints \
                 such as the internal service IP or kubernetes.default.svc. No other usage is guaranteed across \
                 distributions of Kubernetes clusters.";
    let publisher = NamespaceObject {
        client: context.client("root-ca-cert-publisher"),
        namespaces: context.informers.namespaces.clone(),
        collection: CONFIG_MAPS,
        name: ROOT_CA,
        body: json!({
            "apiVersion": "v1", "kind": "ConfigMap", "data": data,
            "metadata": {"annotations": {"kubernetes.io/description": about}},
        }),
        restore: Some("data"),
    };
    // The publisher's role may create and update ConfigMaps but not list them.
    let published = Informer::start(
        context.client("kube-controller-manager"),
        CONFIG_MAPS,
        "",
        &format!("metadata.name={ROOT_CA}"),
    );
    publisher.start("root-ca-cert-publisher", &published);
}

/// Keeps one object of a fixed name in every namespace that is not being deleted.
struct NamespaceObject {
    client: Arc<dyn Client>,
    namespaces: Informer,
    collection: Collection,
    name: &'static str,
    body: Value,
    /// A field that is restored when it is changed.
    restore: Option<&'static str>,
}

impl NamespaceObject {
    fn start(self, controller: &'static str, present: &Informer) {
        let queue = Queue::default();
        enqueue_objects(&self.namespaces, &queue);
        let name = self.name;
        enqueue(present, &queue, move |change| {
            let matching = change.latest().filter(|o| *o.meta().name == *name);
            matching.map(|o| Key::new("", &o.meta().namespace)).into_iter().collect()
        });
        let shared = Arc::new((self, present.clone()));
        work_with(
            controller,
            &queue,
            1,
            &shared,
            |it, key| async move { it.0.reconcile(&key.name, &it.1).await },
        );
    }

    async fn reconcile(&self, namespace: &str, present: &Informer) -> Outcome {
        let live = self.namespaces.get("", namespace).filter(|n| !n.meta().deleting());
        if live.is_none() {
            return Ok(None);
        }
        let options = WriteOptions::default();
        let collection = self.collection.within(namespace);
        let Some(object) = present.get(namespace, self.name) else {
            let mut body = self.body.clone();
            body["metadata"]["name"] = self.name.into();
            return match self.client.create(&collection, body, &options).await {
                Err(status) if !needs_no_retry(&status) => Err(status),
                _ => Ok(None),
            };
        };
        if let Some(field) = self.restore {
            let mut tree = object.value();
            if tree[field] != self.body[field] {
                tree[field] = self.body[field].clone();
                self.client.update(&collection.object(self.name), tree, &options).await?;
            }
        }
        Ok(None)
    }
}

/// Whether the object exists already or its namespace is gone, so that no retry is needed. A quota that forbids it may change.
fn needs_no_retry(status: &Status) -> bool {
    status.is_already_exists() || status.is_not_found()
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_object::GroupResource;

    #[test]
    fn an_object_that_a_quota_forbids_is_created_later() {
        let accounts = GroupResource::new("", "serviceaccounts");
        assert!(!needs_no_retry(&Status::forbidden(&accounts, ACCOUNT, "exceeded quota: q")));
        assert!(needs_no_retry(&Status::already_exists(&accounts, ACCOUNT)));
    }
}
