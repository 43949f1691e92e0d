//! Reads the settings of the cluster from a store. They have a key of their own, so no right to an object allows a change.

mod record;

pub(crate) use record::{Record, Start, Values, is_published, keys, value};

use anyhow::{Context, ensure};
use record::FORMAT;
use serde_json::Value;
use skep_apiserver::bootstrap;
use skep_object::Status;
use skep_registry::cache::store_status;
use skep_settings::Scope;
use skep_store::{Compare, KeyValue, MemberId, Op, Store, Txn, TxnOutcome};

/// The key of the [`Record`].
pub(crate) const KEY: &[u8] = b"/skep/settings";

pub(crate) fn members(store: &Store) -> Vec<MemberId> {
    store.members().iter().map(|member| member.id).collect()
}

fn decode(bytes: &[u8]) -> anyhow::Result<Record> {
    const DAMAGED: &str = "the cluster's settings are damaged: restore a snapshot";
    let record: Value = serde_json::from_slice(bytes).context(DAMAGED)?;
    ensure!(
        record["format"].as_u64() <= Some(FORMAT.into()),
        "the cluster's settings were written by a newer version of Skep: install that version"
    );
    serde_json::from_value(record).context(DAMAGED)
}

/// The record in a version of [`KEY`], or that of a cluster without the key.
pub(crate) fn read(store: &Store, stored: Option<&KeyValue>) -> anyhow::Result<Record> {
    let mut record =
        stored.map_or_else(|| Ok(Record::new(&members(store))), |stored| decode(&stored.value))?;
    record.inherit(&bootstrap::settings(store));
    Ok(record)
}

/// Replaces the value of a key by the one that `next` makes of it, again after each concurrent write.
pub(crate) async fn change<T: serde::Serialize>(
    store: &Store,
    key: &'static [u8],
    next: impl Fn(Option<&KeyValue>) -> Result<T, Status>,
) -> Result<T, Status> {
    loop {
        store.barrier().await.map_err(store_status)?;
        let stored = store.get(key);
        let record = next(stored.as_ref())?;
        let value = serde_json::to_vec(&record).map_err(Status::internal)?;
        let unchanged = match stored {
            Some(stored) if stored.value == value => return Ok(record),
            Some(stored) => Compare::ModRevision(key.into(), stored.mod_revision),
            None => Compare::Absent(key.into()),
        };
        let txn =
            Txn { compare: vec![unchanged], ops: vec![Op::Put { key: key.into(), value: value.into() }] };
        if let TxnOutcome::Committed { .. } = store.txn(txn).await.map_err(store_status)? {
            return Ok(record);
        }
    }
}

/// The settings of a restored cluster, and those that its servers had alike.
pub(crate) fn of_snapshot(store: &Store) -> anyhow::Result<Values> {
    let record = read(store, store.get(KEY).as_ref())?;
    let scope = |name: &str| skep_settings::find(name).map(|key| key.scope);
    let mut settings = bootstrap::settings(store);
    // Controllers can write to that ConfigMap, and must not add settings.
    settings.retain(|name, _| !keys(Scope::Cluster).any(|key| key.name == name && !is_published(key)));
    let lines = record.servers.into_values().flat_map(|server| server.lines);
    settings.extend(lines.filter(|(name, _)| scope(name) == Some(Scope::Alike)).chain(record.values));
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_opens_whole_and_others_are_refused() {
        let stored = serde_json::json!({
            "format": 1, "values": {"gateway": "true", "of-a-later-version": "1"}, "older": [u64::MAX],
            "servers": {"1": {"id": "a", "address": "192.0.2.1:6443", "lines": {"gateway": "true"}, "running": {}}},
        });
        assert_eq!(serde_json::json!(decode(stored.to_string().as_bytes()).unwrap()), stored);
        for (bytes, cause) in [(r#"{"format": 2}"#, "newer version"), ("{}", "damaged"), ("", "damaged")] {
            assert!(decode(bytes.as_bytes()).unwrap_err().to_string().contains(cause), "{bytes}");
        }
    }
}
