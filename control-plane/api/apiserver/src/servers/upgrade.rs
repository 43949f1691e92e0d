//! During an upgrade, a server leaves out the kinds and fields that other servers do not know yet, so that all servers answer alike. It does
//! not start beside a server that is too old for that.

use super::join::{AGENT, JSON};
use super::{Servers, id_text, stored_records};
use http::Method;
use jiff::Timestamp;
use skep_api::ResourceTable;
use skep_client::{Config, HttpClient, release};
use skep_pki::Pki;
use skep_registry::cache::Caches;
use skep_store::{Store, StoreError};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The minor version of Kubernetes that this server implements.
pub(super) const OWN_MINOR: u8 = match u8::from_str_radix(skep_object::version::MINOR, 10) {
    Ok(minor) => minor,
    Err(_) => panic!("the minor version is a small number"),
};

/// How often the records are read while a server is older.
const INTERVAL: Duration = Duration::from_millis(200);

/// How long a server may take to tell its version. Without an answer, it counts as stopped.
const PATIENCE: Duration = Duration::from_secs(2);

/// The URL and version of another server that runs a release before `oldest`. A record alone does not tell: when a stopped cluster is
/// upgraded, each server replaces its record only after its start.
pub async fn running_before(oldest: &str, store: &Store, pki: &Pki) -> Option<(String, String)> {
    let mut records = stored_records(store);
    records.remove(&store.member_id());
    for record in store.members().iter().filter_map(|member| records.get(&member.id)) {
        if release::is_before(&record.version, oldest)
            && let Ok(Some(version)) = tokio::time::timeout(PATIENCE, version_at(&record.api, pki)).await
            && release::is_before(&version, oldest)
        {
            return Some((record.api.clone(), version));
        }
    }
    None
}

/// The version of Skep that answers at a URL.
async fn version_at(url: &str, pki: &Pki) -> Option<String> {
    let config = Config::new(url, pki.ca_pem(), pki.superuser(Timestamp::now()).ok()?.into());
    let answer =
        HttpClient::new(&config, AGENT).ok()?.json(Method::GET, "/version", JSON, None).await.ok()?;
    Some(answer["gitVersion"].as_str()?.split_once("+skep-")?.1.to_owned())
}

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
        let members = self.store.members().into_iter();
        let members =
            members.filter_map(|member| Some((records.get(&member.id)?.kubernetes?, id_text(member.id))));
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
