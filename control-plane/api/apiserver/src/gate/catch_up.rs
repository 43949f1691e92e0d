//! Lets requests wait until the resource table includes the definitions that their clients may have seen.
//!
//! The table follows the definitions in the background. Without these waits, a client that has seen a definition `Established` could miss
//! it in discovery, and an object that is written just after a change of its schema could lose the new fields.

use skep_api::Resource;
use skep_object::GroupResource;
use skep_registry::cache::{Caches, store_key};
use std::time::Duration;

/// How long a request waits for the other servers to confirm what has been acknowledged.
const QUORUM: Duration = Duration::from_secs(1);
/// How long it waits for the update of the table.
const UPDATE: Duration = Duration::from_secs(5);

/// Waits for all definitions that any server has acknowledged; without a quorum, for those that this server has. Returns whether the
/// table is known to include them all.
pub(crate) async fn all(caches: &Caches) -> bool {
    let is_confirmed = matches!(tokio::time::timeout(QUORUM, caches.fresh()).await, Ok(Ok(_)));
    until(caches, caches.changed(&definitions())).await && is_confirmed
}

/// Waits for this server's version of the definition of a row. Requests for known resources do not ask other servers, and do not wait for
/// other definitions.
pub(crate) async fn of_row(caches: &Caches, row: &Resource) {
    let key = store_key(&definitions(), "", &format!("{}.{}", row.plural, row.gvk.group));
    match caches.store().get(key.as_bytes()) {
        Some(stored) => until(caches, stored.mod_revision).await,
        // The revision of its deletion is not known.
        None => all(caches).await,
    };
}

/// Waits until the table includes the definitions up to a revision; returns false if that takes too long.
async fn until(caches: &Caches, revision: u64) -> bool {
    if *caches.defined().borrow() >= revision {
        return true;
    }
    let mut defined = caches.defined().subscribe();
    let updated = defined.wait_for(|defined| *defined >= revision);
    matches!(tokio::time::timeout(UPDATE, updated).await, Ok(Ok(_)))
}

/// The resource of definitions.
pub(crate) fn definitions() -> GroupResource {
    GroupResource::new("apiextensions.k8s.io", "customresourcedefinitions")
}
