//! Maintains the ConfigMap that tells aggregated servers whose client certificates and which headers to trust.

use crate::proxy::identity::{EXTRA, GROUP, UID, USER};
use serde_json::{Value, json};
use skep_client::{Client, Collection, Informer, Patch, WriteOptions};
use skep_object::Status;
use std::sync::Arc;
use std::time::Duration;

const NAMESPACE: &str = "kube-system";
const NAME: &str = "extension-apiserver-authentication";
/// Delay before a retry.
const RETRY: Duration = Duration::from_secs(1);

/// The data of the ConfigMap, given the CAs of clients and of the front proxy in PEM, and the common names of the front proxy.
pub(super) fn data(client_ca: &str, front_proxy_ca: &str, names: &[String]) -> Value {
    let list = |name: &str| json!([name]).to_string();
    json!({
        "client-ca-file": client_ca,
        "requestheader-client-ca-file": front_proxy_ca,
        "requestheader-allowed-names": json!(names).to_string(),
        "requestheader-username-headers": list(USER),
        "requestheader-uid-headers": list(UID),
        "requestheader-group-headers": list(GROUP),
        "requestheader-extra-headers-prefix": list(EXTRA),
    })
}

/// Whether the ConfigMap lacks a part of the data. Other keys are not looked at.
fn is_outdated(found: &Value, data: &Value) -> bool {
    let have = found.get("data");
    let mut entries = data.as_object().into_iter().flatten();
    entries.any(|(key, value)| have.and_then(|have| have.get(key)) != Some(value))
}

async fn ensure(client: &Arc<dyn Client>, found: Option<Value>, data: &Value) -> Result<(), Status> {
    let collection = Collection::core("configmaps").within(NAMESPACE);
    let options = WriteOptions::default();
    match found {
        Some(found) if !is_outdated(&found, data) => Ok(()),
        Some(_) => {
            let patch = Patch::Merge(json!({"data": data}));
            client.patch(&collection.object(NAME), &patch, &options).await.map(drop)
        }
        None => {
            let object =
                json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": NAME}, "data": data});
            client.create(&collection, object, &options).await.map(drop)
        }
    }
}

/// Creates or corrects the ConfigMap whenever it changes.
pub(super) async fn run(client: Arc<dyn Client>, data: Value) {
    let collection = Collection::core("configmaps").within(NAMESPACE);
    let informer = Informer::start(client.clone(), collection, "", &format!("metadata.name={NAME}"));
    informer.synced().await;
    let mut changes = informer.subscribe();
    loop {
        let found = informer.get(NAMESPACE, NAME).map(|object| object.value());
        if let Err(status) = ensure(&client, found, &data).await {
            tracing::debug!(%status, "cannot update ConfigMap {NAMESPACE}/{NAME}; retrying");
            tokio::time::sleep(RETRY).await;
        } else if changes.recv().await.is_none() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_map_of_an_older_version_is_completed() {
        let data = data("clients", "proxy", &[skep_pki::FRONT_PROXY_CLIENT.to_owned()]);
        assert_eq!(data["requestheader-allowed-names"], "[\"front-proxy-client\"]");
        assert_eq!(data["requestheader-extra-headers-prefix"], "[\"X-Remote-Extra-\"]");
        assert!(is_outdated(&json!({"data": {"client-ca-file": "clients"}}), &data));
        assert!(is_outdated(&json!({}), &data));
        let mut complete = data.clone();
        complete["added-by-a-person"] = "x".into();
        assert!(!is_outdated(&json!({"data": complete}), &data));
    }
}
