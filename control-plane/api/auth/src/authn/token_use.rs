//! Records on which day the token in a Secret was last used, and since when this is recorded. The controller that deletes unused
//! tokens relies on both.

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::TimeZone;
use parking_lot::Mutex;
use serde_json::json;
use skep_client::{Client, Collection, Informer, Patch, WriteOptions};
use skep_object::Status;
use skep_object::token_secret::{LAST_USED, TRACKING};
use skep_views::{ConfigMap, View as _};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

const NAMESPACE: &str = "kube-system";
/// Delay before a failed write is repeated.
const RETRY: Duration = Duration::from_secs(10);

/// Namespace and name of a Secret.
type Key = (String, String);

#[derive(Default)]
struct State {
    /// The day of the last use.
    day: Date,
    /// The Secrets whose tokens were used on that day, so that there is one write a day.
    recorded: BTreeSet<Key>,
    /// Secrets whose label is to be written.
    pending: BTreeSet<Key>,
}

/// Uses of tokens; clones share them.
#[derive(Clone, Default)]
pub struct TokenUses {
    state: Arc<Mutex<State>>,
    changed: Arc<Notify>,
}

fn today() -> Date {
    Timestamp::now().to_zoned(TimeZone::UTC).date()
}

impl TokenUses {
    /// Records that the token in a Secret is used now. The Secret must contain it.
    pub fn record(&self, namespace: &str, secret: &str) {
        self.record_on(today(), namespace, secret);
    }

    fn record_on(&self, day: Date, namespace: &str, secret: &str) {
        let key = (namespace.to_owned(), secret.to_owned());
        let mut state = self.state.lock();
        if state.day != day {
            state.day = day;
            state.recorded.clear();
        }
        if !state.recorded.insert(key.clone()) {
            return;
        }
        state.pending.insert(key);
        drop(state);
        self.changed.notify_one();
    }

    /// Waits for uses that are not written yet.
    async fn next(&self) -> BTreeSet<Key> {
        loop {
            let pending = std::mem::take(&mut self.state.lock().pending);
            if !pending.is_empty() {
                return pending;
            }
            self.changed.notified().await;
        }
    }
}

/// Writes the uses to the labels of the Secrets, until the future is dropped. Each server writes those that it has seen.
pub async fn write_labels(client: Arc<dyn Client>, uses: TokenUses) {
    loop {
        let mut failed = BTreeSet::new();
        for (namespace, name) in uses.next().await {
            let patch = Patch::Merge(json!({"metadata": {"labels": {LAST_USED: today().to_string()}}}));
            let target = Collection::core("secrets").item(&namespace, &name);
            match client.patch(&target, &patch, &WriteOptions::default()).await {
                Err(status) if !status.is_not_found() => {
                    tracing::warn!(%namespace, secret = name, %status, "cannot record the use of a service account token; retrying");
                    failed.insert((namespace, name));
                }
                _ => {}
            }
        }
        if !failed.is_empty() {
            tokio::time::sleep(RETRY).await;
            uses.state.lock().pending.extend(failed);
        }
    }
}

/// Creates the ConfigMap with the day since which uses are recorded, or repairs it.
async fn write_begin(client: &Arc<dyn Client>, existing: Option<ConfigMap>) -> Result<(), Status> {
    let since = existing.as_ref().and_then(|map| map.data.get("since"));
    if since.is_some_and(|since| since.parse::<Date>().is_ok()) {
        return Ok(());
    }
    let collection = Collection::core("configmaps").within(NAMESPACE);
    let data = json!({"since": today().to_string()});
    let options = WriteOptions::default();
    // If another client was faster, the informer will show its version.
    if existing.is_some() {
        let patch = Patch::Merge(json!({"data": data}));
        match client.patch(&collection.object(TRACKING), &patch, &options).await {
            Err(status) if !status.is_not_found() => Err(status),
            _ => Ok(()),
        }
    } else {
        let map =
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": TRACKING}, "data": data});
        match client.create(&collection, map, &options).await {
            Err(status) if !status.is_already_exists() => Err(status),
            _ => Ok(()),
        }
    }
}

/// Maintains the ConfigMap with the day since which uses are recorded, until the future is dropped.
pub async fn keep_begin(client: Arc<dyn Client>) {
    let collection = Collection::core("configmaps").within(NAMESPACE);
    let informer = Informer::start(client.clone(), collection, "", &format!("metadata.name={TRACKING}"));
    informer.synced().await;
    let mut changes = informer.subscribe();
    loop {
        let existing = informer.get(NAMESPACE, TRACKING).map(|map| ConfigMap::decode(&map));
        match write_begin(&client, existing).await {
            Ok(()) => {
                if changes.recv().await.is_none() {
                    return;
                }
            }
            Err(status) => {
                tracing::warn!(%status, "cannot record since when the use of service account tokens is tracked; retrying");
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_use_is_written_once_a_day() {
        let uses = TokenUses::default();
        let pending = |day: &str| {
            uses.record_on(day.parse().unwrap(), "d", "s");
            std::mem::take(&mut uses.state.lock().pending).len()
        };
        assert_eq!(["2026-01-01", "2026-01-01", "2026-01-02"].map(pending), [1, 0, 1]);
        assert_eq!(uses.state.lock().recorded.len(), 1);
    }
}
