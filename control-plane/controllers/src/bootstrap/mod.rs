//! Bootstrap tokens: expired ones are deleted, and the ConfigMap `cluster-info` is signed with the valid ones.

mod plan;

use crate::Context;
use crate::reconcile::ignore_races;
use crate::runtime::{Key, Outcome, Queue, enqueue, work};
use jiff::Timestamp;
use skep_base::clock;
use skep_client::{Change, Client, DeleteOptions, Informer, WriteOptions};
use skep_object::Object;
use skep_views::collections::{CONFIG_MAPS, SECRETS};
use skep_views::{Secret, View};
use std::sync::Arc;

/// Namespace of the token Secrets.
const TOKEN_NAMESPACE: &str = "kube-system";
/// Namespace and name of the signed ConfigMap.
const SIGNED: (&str, &str) = ("kube-public", "cluster-info");

/// Starts the controller that deletes expired tokens.
pub(crate) fn start_cleaner(context: &Context) {
    let secrets = context.informers.secrets_of_type(skep_object::well_known::BOOTSTRAP_TOKEN);
    let queue = Queue::default();
    enqueue(&secrets, &queue, |change| {
        token_secret(change).map(|secret| Key::of(secret)).into_iter().collect()
    });
    let (client, all) = (context.client("token-cleaner"), secrets.clone());
    work("tokencleaner", &queue, 1, move |key| {
        let (client, secrets) = (client.clone(), all.clone());
        async move { clean(&client, &secrets, &key).await }
    });
}

/// Starts the controller that signs `cluster-info`.
pub(crate) fn start_signer(context: &Context) {
    let secrets = context.informers.secrets_of_type(skep_object::well_known::BOOTSTRAP_TOKEN);
    let (namespace, name) = SIGNED;
    let published = Informer::start(
        context.client("kube-controller-manager"),
        CONFIG_MAPS,
        "",
        &format!("metadata.name={name},metadata.namespace={namespace}"),
    );
    let queue = Queue::default();
    let cluster_info = || vec![Key::new(namespace, name)];
    enqueue(&published, &queue, move |_| cluster_info());
    enqueue(&secrets, &queue, move |change| token_secret(change).map_or_else(Vec::new, |_| cluster_info()));
    let client = context.client("bootstrap-signer");
    work("bootstrapsigner", &queue, 1, move |key| {
        let (client, secrets, published) = (client.clone(), secrets.clone(), published.clone());
        async move { sign(&client, &secrets, &published, &key).await }
    });
}

/// The changed object if it is a token Secret.
fn token_secret(change: &Change) -> Option<&Arc<Object>> {
    change.latest().filter(|secret| {
        *secret.meta().namespace == *TOKEN_NAMESPACE && plan::is_token(&Secret::decode(secret))
    })
}

async fn clean(client: &Arc<dyn Client>, secrets: &Informer, key: &Key) -> Outcome {
    let Some(secret) = secrets.get(&key.namespace, &key.name) else { return Ok(None) };
    let token = Secret::decode(&secret);
    match plan::expires_in(&token, Timestamp::now()) {
        None => Ok(None),
        Some(left) if !left.is_zero() => Ok(Some(left)),
        Some(_) if plan::has_expired_unseen(&token, Timestamp::now()) && !clock::is_settled() => {
            Ok(Some(clock::SETTLING))
        }
        Some(_) => {
            let options =
                DeleteOptions { uid: Some(secret.meta().uid.to_string()), ..DeleteOptions::default() };
            let target = SECRETS.item(&key.namespace, &key.name);
            ignore_races(client.delete(&target, &options).await).map(|()| None)
        }
    }
}

async fn sign(client: &Arc<dyn Client>, secrets: &Informer, published: &Informer, key: &Key) -> Outcome {
    // Without the tokens, all signatures would be removed.
    secrets.synced().await;
    let Some(map) = published.get(&key.namespace, &key.name) else { return Ok(None) };
    let tokens: Vec<Secret> =
        secrets.namespace(TOKEN_NAMESPACE).iter().map(|secret| Secret::decode(secret)).collect();
    if let Some(map) = plan::with_signatures(map.value(), &tokens, Timestamp::now()) {
        let target = CONFIG_MAPS.item(&key.namespace, &key.name);
        ignore_races(client.update(&target, map, &WriteOptions::default()).await)?;
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Api;
    use serde_json::json;

    #[tokio::test(start_paused = true)]
    async fn cluster_info_is_signed_once_the_tokens_are_listed() {
        let api = Api::start();
        let metadata = json!({"name": "bootstrap-token-abcdef", "namespace": TOKEN_NAMESPACE});
        let data = json!({
            "token-id": "YWJjZGVm", "token-secret": "MDEyMzQ1Njc4OWFiY2RlZg==", "usage-bootstrap-signing": "dHJ1ZQ==",
        });
        let token = json!({"metadata": metadata, "type": "bootstrap.kubernetes.io/token", "data": data});
        api.put("secrets", token);
        let (namespace, name) = SIGNED;
        let metadata = json!({"name": name, "namespace": namespace});
        api.put("configmaps", json!({"metadata": metadata, "data": {"kubeconfig": "x"}}));
        let published = api.informer("configmaps").await;
        let client: Arc<dyn Client> = api.clone();
        let secrets = Informer::all(client.clone(), SECRETS);
        sign(&client, &secrets, &published, &Key::new(namespace, name)).await.unwrap();
        let written = client.get(&CONFIG_MAPS.item(namespace, name)).await.unwrap();
        assert!(written.value()["data"]["jws-kubeconfig-abcdef"].is_string());
    }
}
