//! Deletes unused tokens in Secrets that were generated for service accounts (KEP-2799). A token that was not used for a year is first
//! marked as invalid, and deleted after another year.

use crate::Context;
use crate::runtime::{Key, Queue, work};
use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::TimeZone;
use serde_json::json;
use skep_base::clock;
use skep_client::{Client, ClientExt, DeleteOptions, Informer, Patch, WriteOptions};
use skep_object::pod::refs;
use skep_object::token_secret::{ACCOUNT, INVALID_SINCE, LAST_USED, TRACKING, TYPE};
use skep_object::{Status, well_known};
use skep_views::accounts::ServiceAccount;
use skep_views::collections::{CONFIG_MAPS, SECRETS};
use skep_views::{ConfigMap, Secret, View};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

/// Name of the service account.
const NAME: &str = "legacy-service-account-token-cleaner";
/// Time without use after which a token is marked, and after that deleted (`--legacy-service-account-token-clean-up-period`).
const UNUSED: Duration = Duration::from_secs(365 * DAY);
const INTERVAL: Duration = Duration::from_secs(DAY);
const DAY: u64 = 24 * 3600;

/// A day as labels have it: `2026-01-31`.
fn day(text: &str) -> Option<Date> {
    text.parse().ok().filter(|date: &Date| date.to_string() == text)
}

fn day_of(at: Timestamp) -> Date {
    at.to_zoned(TimeZone::UTC).date()
}

/// Whether the use of tokens has been recorded for long enough.
fn is_tracked(since: &str, now: Timestamp) -> bool {
    let begin = day(since).and_then(|day| format!("{day}T00:00:00Z").parse::<Timestamp>().ok());
    // The day on which recording began is incomplete.
    begin.and_then(|begin| begin.checked_add(UNUSED + INTERVAL).ok()).is_some_and(|enough| now >= enough)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Keep,
    /// Label it as invalid.
    Invalidate,
    Delete,
}

/// What to do with a Secret. `account` is its service account; `is_mounted` says whether a pod uses it.
fn action(
    Secret { metadata, kind, .. }: &Secret,
    account: Option<&ServiceAccount>,
    is_mounted: impl FnOnce() -> bool,
    now: Timestamp,
) -> Action {
    let limit = now.checked_sub(UNUSED).unwrap_or(now);
    let is_old = metadata.creation_timestamp.is_some_and(|created| created < limit);
    if kind != TYPE || !is_old || metadata.deletion_timestamp.is_some() {
        return Action::Keep;
    }
    // Without the label it has not been used since recording began.
    let is_unused =
        metadata.labels.get(LAST_USED).is_none_or(|last| day(last).is_some_and(|last| last < day_of(limit)));
    // Only generated tokens are listed in their account.
    let uid = metadata.annotations.get(well_known::SERVICE_ACCOUNT_UID).unwrap_or_default();
    let account = account.filter(|account| uid.is_empty() || account.metadata.uid == uid);
    let is_generated =
        account.is_some_and(|account| account.secrets.iter().any(|listed| listed.name == metadata.name));
    if !is_unused || !is_generated || is_mounted() {
        return Action::Keep;
    }
    match metadata.labels.get(INVALID_SINCE).and_then(day) {
        None => Action::Invalidate,
        Some(since) if since < day_of(limit) => Action::Delete,
        Some(_) => Action::Keep,
    }
}

struct Controller {
    client: Arc<dyn Client>,
    secrets: Informer,
    accounts: Informer,
    pods: Informer,
}

impl Controller {
    /// Cleans up once. A Secret that cannot be changed is tried again the next day.
    async fn clean(&self, now: Timestamp) -> Result<(), Status> {
        let target = CONFIG_MAPS.item("kube-system", TRACKING);
        let tracking =
            self.client.find(&target).await?.map(|tracking| ConfigMap::decode(&tracking)).unwrap_or_default();
        if !is_tracked(tracking.data.get("since").unwrap_or_default(), now) {
            return Ok(());
        }
        let mut mounted: HashMap<Box<str>, HashSet<String>> = HashMap::new();
        for object in self.secrets.list() {
            // There may be many Secrets, so other tasks run in between.
            tokio::task::yield_now().await;
            let secret = Secret::decode(&object);
            let (namespace, name) = (&object.meta().namespace, &object.meta().name);
            let account =
                self.accounts.get(namespace, secret.metadata.annotations.get(ACCOUNT).unwrap_or_default());
            let account = account.map(|account| ServiceAccount::decode(&account));
            let is_mounted = || {
                let names = mounted.entry(namespace.clone()).or_insert_with(|| self.mounted(namespace));
                names.contains(&**name)
            };
            let target = SECRETS.item(namespace, name);
            let result = match action(&secret, account.as_ref(), is_mounted, now) {
                Action::Keep => continue,
                Action::Invalidate => {
                    let labels = json!({INVALID_SINCE: day_of(now).to_string()});
                    let patch =
                        Patch::Merge(json!({"metadata": {"uid": object.meta().uid, "labels": labels}}));
                    self.client.patch(&target, &patch, &WriteOptions::default()).await.map(drop)
                }
                Action::Delete => {
                    let options =
                        DeleteOptions { revision: Some(object.revision()), ..DeleteOptions::default() };
                    self.client.delete(&target, &options).await.map(drop)
                }
            };
            match result {
                Ok(()) => {
                    tracing::info!(%namespace, %name, "marked or deleted an unused service account token")
                }
                Err(status) if status.is_not_found() || status.is_conflict() => {}
                Err(status) => {
                    tracing::warn!(%namespace, %name, %status, "cannot clean up an unused service account token");
                }
            }
        }
        Ok(())
    }

    /// The Secrets that pods of a namespace use.
    fn mounted(&self, namespace: &str) -> HashSet<String> {
        let pods = self.pods.namespace(namespace);
        pods.iter()
            .flat_map(|pod| refs::secrets(&pod.value()).map(str::to_owned).collect::<Vec<_>>())
            .collect()
    }
}

/// Starts the controller.
pub(crate) fn start(context: &Context) {
    let controller = Arc::new(Controller {
        client: context.client(NAME),
        secrets: context.informers.secrets_of_type(TYPE),
        accounts: context.informers.service_accounts.clone(),
        pods: context.informers.pods.clone(),
    });
    tokio::spawn(async move {
        controller.secrets.synced().await;
        let queue = Queue::default();
        queue.add(Key::new("", "all"));
        work(NAME, &queue, 1, move |_| {
            let controller = controller.clone();
            async move {
                if !clock::is_settled() {
                    return Ok(Some(clock::SETTLING));
                }
                controller.clean(Timestamp::now()).await?;
                Ok(Some(INTERVAL))
            }
        });
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Api, view};
    use serde_json::Value;

    const OLD: &str = "2020-01-01T00:00:00Z";

    fn now() -> Timestamp {
        "2026-06-15T12:00:00Z".parse().unwrap()
    }

    fn secret(created: &str, labels: Value) -> Value {
        json!({"type": TYPE, "metadata": {"name": "s", "namespace": "d", "uid": "s", "creationTimestamp": created,
            "labels": labels, "annotations": {ACCOUNT: "a"}}})
    }

    #[test]
    fn unused_tokens_are_marked_first_and_deleted_later() {
        let account = json!({"metadata": {"name": "a"}, "secrets": [{"name": "s"}]});
        let other = json!({"metadata": {"name": "a"}});
        for (created, labels, account, mounted, expected) in [
            (OLD, json!({}), &account, false, Action::Invalidate),
            (OLD, json!({INVALID_SINCE: "soon"}), &account, false, Action::Invalidate),
            (OLD, json!({INVALID_SINCE: "2026-01-01"}), &account, false, Action::Keep),
            (OLD, json!({INVALID_SINCE: "2025-06-14"}), &account, false, Action::Delete),
            (OLD, json!({LAST_USED: "2025-06-14"}), &account, false, Action::Invalidate),
            (OLD, json!({LAST_USED: "2025-06-15"}), &account, false, Action::Keep),
            (OLD, json!({LAST_USED: "never"}), &account, false, Action::Keep),
            (OLD, json!({}), &account, true, Action::Keep),
            (OLD, json!({}), &other, false, Action::Keep),
            ("2026-01-01T00:00:00Z", json!({}), &account, false, Action::Keep),
        ] {
            let secret = secret(created, labels);
            assert_eq!(action(&view(&secret), Some(&view(account)), || mounted, now()), expected, "{secret}");
        }
    }

    #[test]
    fn tokens_are_cleaned_up_only_after_a_year_of_records() {
        assert!(is_tracked("2025-06-14", now()));
        assert!(!is_tracked("2025-06-15", now()) && !is_tracked("", now()));
    }

    #[tokio::test]
    async fn tokens_of_pods_are_kept() {
        let api = Api::start();
        api.put("configmaps", json!({"metadata": {"name": TRACKING, "namespace": "kube-system"}, "data": {"since": "2024-01-01"}}));
        api.put(
            "serviceaccounts",
            json!({"metadata": {"name": "a", "namespace": "d"}, "secrets": [{"name": "s"}, {"name": "t"}]}),
        );
        api.put("secrets", secret(OLD, json!({INVALID_SINCE: "2024-01-01"})));
        let mut used = secret(OLD, json!({INVALID_SINCE: "2024-01-01"}));
        used["metadata"]["name"] = "t".into();
        api.put("secrets", used);
        api.put(
            "pods",
            json!({"metadata": {"name": "p", "namespace": "d"},
            "spec": {"volumes": [{"name": "v", "secret": {"secretName": "t"}}]}}),
        );
        let controller = Controller {
            client: api.clone(),
            secrets: api.informer("secrets").await,
            accounts: api.informer("serviceaccounts").await,
            pods: api.informer("pods").await,
        };
        controller.clean(now()).await.unwrap();
        assert_eq!(api.names("secrets"), ["t"]);
    }
}
