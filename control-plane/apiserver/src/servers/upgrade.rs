//! During an upgrade, a server leaves out the kinds and fields that other servers do not know yet, so that all servers answer alike.

use super::{Servers, id_text};
use skep_api::ResourceTable;
use skep_registry::cache::Caches;
use skep_store::StoreError;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The minor version of Kubernetes that this server implements.
pub(super) const OWN_MINOR: u8 = match u8::from_str_radix(skep_object::version::MINOR, 10) {
    Ok(minor) => minor,
    Err(_) => panic!("the minor version is a small number"),
};

/// That of the releases whose records name none.
const UNNAMED_MINOR: u8 = 36;

/// How often the records are read while a server is older.
const INTERVAL: Duration = Duration::from_millis(200);

impl Servers {
    /// Starts the caches with those kinds of `table` that all servers know, and adds the others when they do.
    pub async fn start_caches(self: &Arc<Self>, table: ResourceTable) -> Result<Arc<Caches>, StoreError> {
        let (minor, oldest) = self.oldest();
        let caches = Caches::start(self.store.clone(), known_at(&table, minor)).await?;
        caches.set_common_minor(minor);
        if minor < OWN_MINOR {
            tracing::info!(
                "the server {oldest} implements Kubernetes 1.{minor}; the kinds and fields of 1.{OWN_MINOR} are served once all servers are \
                 upgraded or removed"
            );
            tokio::spawn(self.clone().await_upgrade(Arc::downgrade(&caches), table));
        }
        Ok(caches)
    }

    /// The lowest minor version among the members, and a server that has it. A member without a record is just being added.
    fn oldest(&self) -> (u8, String) {
        let records = self.records();
        let members = self.store.members().into_iter().filter_map(|member| {
            Some((records.get(&member.id)?.kubernetes.unwrap_or(UNNAMED_MINOR), id_text(member.id)))
        });
        members.min().unwrap_or((OWN_MINOR, String::new()))
    }

    async fn await_upgrade(self: Arc<Self>, caches: Weak<Caches>, table: ResourceTable) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let (Some(caches), (minor, _)) = (caches.upgrade(), self.oldest()) else { return };
            let before = caches.common_minor();
            if minor <= before {
                continue;
            }
            let new = known_at(&table, minor).retain(|row| !row.availability().includes(before));
            let add = move || {
                caches.change_table(|served| {
                    ResourceTable::from_shared(served.rows().chain(new.rows()).cloned())
                })?;
                caches.set_common_minor(minor);
                Ok::<(), StoreError>(())
            };
            // Loading objects would block the runtime.
            match tokio::task::spawn_blocking(add).await {
                Ok(Ok(())) if minor < OWN_MINOR => {}
                Ok(Ok(())) => return tracing::info!("all servers implement Kubernetes 1.{minor}"),
                Ok(Err(why)) => {
                    tracing::warn!(error = %why, "cannot serve the kinds of Kubernetes 1.{minor}; retrying")
                }
                Err(_) => return,
            }
        }
    }
}

fn known_at(table: &ResourceTable, minor: u8) -> ResourceTable {
    table.retain(|row| row.availability().includes(minor))
}
