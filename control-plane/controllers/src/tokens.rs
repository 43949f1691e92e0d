//! The token controller: fills Secrets of type `kubernetes.io/service-account-token`, deletes them with their account, and removes
//! deleted ones from the list in their account.

use crate::Context;
use crate::authority::{AccountToken, Authority};
use crate::objects::annotate;
use crate::reconcile::{ignore_missing, ignore_races, work_with};
use crate::runtime::{Key, Outcome, Queue, enqueue};
use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::Value;
use skep_client::{Client, ClientExt, DeleteOptions, Informer, WriteOptions};
use skep_object::token_secret::{ACCOUNT, TYPE};
use skep_object::well_known::SERVICE_ACCOUNT_UID;
use skep_object::{Object, Status};
use skep_views::collections::{SECRETS, SERVICE_ACCOUNTS};
use skep_views::{FromTree, Secret, View};
use std::sync::Arc;

/// Starts the controller.
pub(crate) fn start(context: &Context) {
    let secrets = context.informers.secrets_of_type(TYPE);
    let accounts = context.informers.service_accounts.clone();
    let queue = Queue::default();
    enqueue(&secrets, &queue, |change| {
        change
            .latest()
            .filter(|secret| account_of(&Secret::decode(secret)).is_some())
            .map(|s| Key::of(s))
            .into_iter()
            .collect()
    });
    // Deleting an account deletes its Secrets, and Secrets may already exist for a new account.
    let all = secrets.clone();
    enqueue(&accounts, &queue, move |change| {
        let Some(account) = change.latest() else { return Vec::new() };
        let (namespace, name) = (&account.meta().namespace, &account.meta().name);
        let of =
            |secret: &Arc<Object>| account_of(&Secret::decode(secret)).is_some_and(|(of, _)| *of == **name);
        all.namespace(namespace).iter().filter(|secret| of(secret)).map(|secret| Key::of(secret)).collect()
    });
    let worker = Arc::new(Worker {
        client: context.client("kube-controller-manager"),
        secrets,
        accounts,
        authority: context.config.authority.clone(),
        root_ca: context.config.root_ca.clone(),
    });
    work_with("serviceaccount-token", &queue, 1, &worker, |it, key| async move { it.reconcile(&key).await });
}

/// Name of the service account that a Secret belongs to, and its uid if specified.
fn account_of(secret: &Secret) -> Option<(String, String)> {
    let annotation = |key| secret.metadata.annotations.get(key).unwrap_or_default().to_owned();
    let name = annotation(ACCOUNT);
    (secret.kind == TYPE && !name.is_empty()).then(|| (name, annotation(SERVICE_ACCOUNT_UID)))
}

/// Removes a deleted Secret from the accounts that list it.
async fn remove_references(client: &dyn Client, accounts: &Informer, secret: &Key) -> Outcome {
    for account in accounts.namespace(&secret.namespace) {
        let mut tree = account.value();
        let Some(listed) = tree.get_mut("secrets").and_then(Value::as_array_mut) else { continue };
        let before = listed.len();
        listed.retain(|entry| entry["name"] != *secret.name);
        if listed.len() == before {
            continue;
        }
        let target = SERVICE_ACCOUNTS.item(&secret.namespace, &account.meta().name);
        ignore_missing(client.update(&target, tree, &WriteOptions::default()).await)?;
    }
    Ok(None)
}

struct Worker {
    client: Arc<dyn Client>,
    secrets: Informer,
    accounts: Informer,
    authority: Arc<dyn Authority>,
    root_ca: String,
}

impl Worker {
    async fn reconcile(&self, key: &Key) -> Outcome {
        let Some(secret) = self.secrets.get(&key.namespace, &key.name) else {
            return remove_references(&*self.client, &self.accounts, key).await;
        };
        let Some((name, uid)) = account_of(&Secret::decode(&secret)) else { return Ok(None) };
        let target = SECRETS.item(&key.namespace, &key.name);
        // The informer may be outdated, and a wrong answer would delete the Secret.
        let account = self.client.find(&SERVICE_ACCOUNTS.item(&key.namespace, &name)).await?;
        let account = account.filter(|account| uid.is_empty() || *account.meta().uid == *uid);
        let Some(account) = account else {
            let options =
                DeleteOptions { uid: Some(secret.meta().uid.to_string()), ..DeleteOptions::default() };
            return ignore_races(self.client.delete(&target, &options).await).map(|()| None);
        };
        let account = AccountToken {
            namespace: &key.namespace,
            secret: &key.name,
            account: &name,
            uid: &account.meta().uid,
        };
        let token = || self.authority.token(&account).map_err(Status::internal);
        match completed(secret.value(), &account, &self.root_ca, token)? {
            Some(tree) => {
                ignore_races(self.client.update(&target, tree, &WriteOptions::default()).await).map(|()| None)
            }
            None => Ok(None),
        }
    }
}

/// The completed Secret; `None` if it is complete.
fn completed(
    mut secret: Value,
    of: &AccountToken<'_>,
    root_ca: &str,
    token: impl FnOnce() -> Result<String, Status>,
) -> Result<Option<Value>, Status> {
    let Secret { data, .. } = Secret::from_tree(&secret);
    let value = |key: &str| data.get(key).unwrap_or_default();
    let ca = STANDARD.encode(root_ca);
    let (needs_ca, needs_namespace, needs_token) =
        (value("ca.crt") != ca, value("namespace").is_empty(), value("token").is_empty());
    if !needs_ca && !needs_namespace && !needs_token {
        return Ok(None);
    }
    let data = &mut secret["data"];
    if needs_ca {
        data["ca.crt"] = ca.into();
    }
    if needs_namespace {
        data["namespace"] = STANDARD.encode(of.namespace).into();
    }
    if needs_token {
        data["token"] = STANDARD.encode(token()?).into();
    }
    annotate(&mut secret, ACCOUNT, of.account);
    annotate(&mut secret, SERVICE_ACCOUNT_UID, of.uid);
    Ok(Some(secret))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Api, view};
    use serde_json::json;

    #[tokio::test]
    async fn a_deleted_secret_is_removed_from_its_account() {
        let api = Api::start();
        let metadata = json!({"name": "bot", "namespace": "d"});
        let secrets = json!([{"name": "gone"}, {"name": "kept"}]);
        api.put("serviceaccounts", json!({"metadata": metadata, "secrets": secrets}));
        let accounts = api.informer("serviceaccounts").await;
        remove_references(&*api, &accounts, &Key::new("d", "gone")).await.unwrap();
        let account = api.get(&SERVICE_ACCOUNTS.item("d", "bot")).await.unwrap();
        assert_eq!(account.value()["secrets"], json!([{"name": "kept"}]));
    }

    #[test]
    fn token_secrets_are_filled_once() {
        let of = AccountToken { namespace: "d", secret: "s", account: "bot", uid: "u" };
        let bare = json!({"metadata": {"name": "s", "annotations": {ACCOUNT: "bot"}}, "type": TYPE});
        assert_eq!(account_of(&view(&bare)), Some(("bot".into(), String::new())));
        let full = completed(bare, &of, "pem", || Ok("a.b.c".into())).unwrap().unwrap();
        let data = json!({"ca.crt": STANDARD.encode("pem"), "namespace": STANDARD.encode("d"),
            "token": STANDARD.encode("a.b.c")});
        assert_eq!(full["data"], data);
        assert_eq!(account_of(&view(&full)), Some(("bot".into(), "u".into())));
        let never = || -> Result<String, Status> { Err(Status::internal("asked for a token")) };
        assert_eq!(completed(full.clone(), &of, "pem", never).unwrap(), None);
        // A new CA is written; the token is kept.
        let renewed = completed(full, &of, "other", never).unwrap().unwrap();
        assert_eq!(renewed["data"]["token"], data["token"]);
        assert_eq!(renewed["data"]["ca.crt"], STANDARD.encode("other"));
    }

    #[test]
    fn other_secrets_are_ignored() {
        let annotated = |kind: &str| json!({"metadata": {"annotations": {ACCOUNT: "bot"}}, "type": kind});
        assert_eq!(account_of(&view(&annotated("Opaque"))), None);
        assert_eq!(account_of(&view(&json!({"metadata": {}, "type": TYPE}))), None);
    }
}
