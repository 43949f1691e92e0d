//! Rotation of the CAs and of the key of service account tokens in a running cluster.
//!
//! The rotated keys ([`RotatedKeys`]) are a value of the store, outside the objects. Each server copies a later version to its PKI
//! directory, uses it, and then reports that in the store. A rotation takes a step only when all servers have reported the one before, so
//! no two of them are more than one step apart, and a server that was down can always reach the others.
//!
//! | request | effect |
//! |---|---|
//! | `GET /skep/v1/rotation` | returns the [`Progress`] |
//! | `POST /skep/v1/rotation` | takes the next step |
//!
//! [`command`] sends these requests, and between the steps replaces what the old key has signed.

pub mod command;
mod handler;
mod holders;

pub use handler::{PATH, Progress};

use crate::administrators;
use crate::servers::id_text;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use skep_auth::authn::Authn;
use skep_auth::authn::jwt::Keys;
use skep_dial::Dialer;
use skep_object::Status;
use skep_pki::{RotatedKeys, ServerCertificates, tls};
use skep_registry::cache::{Caches, store_status};
use skep_store::{MemberId, Op, Store, Txn};
use std::sync::Arc;
use std::time::Duration;

/// The key of the rotated keys in the store.
const KEYS: &str = "/skep/rotation/keys";
/// Beginning of the keys with the reports of servers; the number of the server follows.
const REPORTS: &str = "/skep/rotation/servers/";
/// Minimum time between two looks at the store.
const PAUSE: Duration = Duration::from_millis(25);
/// Delay after a failure.
const RETRY: Duration = Duration::from_secs(5);

/// What a server reports about its certificates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Report {
    /// Version of the rotated keys that it uses.
    version: u64,
    /// Names and addresses in its serving certificate.
    names: Vec<String>,
}

/// Keeps the parts of this server that use keys up to date with the store.
pub struct Rotation {
    /// The certificates of this server.
    pub certificates: Arc<ServerCertificates>,
    /// The keys of tokens.
    pub keys: Arc<Keys>,
    caches: Arc<Caches>,
    authn: Arc<Authn>,
    dialer: Dialer,
    /// Held while keys are adopted.
    adopting: Mutex<()>,
    own: Mutex<Report>,
}

impl std::fmt::Debug for Rotation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Rotation").finish_non_exhaustive()
    }
}

impl Rotation {
    /// For parts that were built from the keys of `certificates`.
    pub fn new(
        caches: Arc<Caches>,
        certificates: Arc<ServerCertificates>,
        keys: Arc<Keys>,
        authn: Arc<Authn>,
        dialer: Dialer,
    ) -> Arc<Self> {
        let own =
            Report { version: certificates.pki().rotated().version, names: certificates.names().texts() };
        let (own, adopting) = (Mutex::new(own), Mutex::default());
        Arc::new(Rotation { certificates, keys, caches, authn, dialer, adopting, own })
    }

    fn store(&self) -> &Store {
        self.caches.store()
    }

    /// The names and addresses in the serving certificates of all servers.
    pub fn server_names(&self) -> Vec<String> {
        let reports = self.store().members().into_iter().filter_map(|member| self.report_of(member.id));
        reports.flat_map(|report| report.names).collect()
    }

    fn report_of(&self, id: MemberId) -> Option<Report> {
        if id == self.store().member_id() {
            return Some(self.own.lock().clone());
        }
        serde_json::from_slice(&self.store().get(report_key(id).as_bytes())?.value).ok()
    }

    /// Follows the rotated keys and the binding of the administrators, until the future is dropped.
    pub async fn run(self: Arc<Self>) {
        let mut revisions = self.store().subscribe_revision();
        let (mut keys, mut binding) = (None, None);
        loop {
            let done = [self.follow_binding(&mut binding).await, self.follow_keys(&mut keys).await];
            if let Some(Err(status)) = done.iter().find(|done| done.is_err()) {
                tracing::warn!(%status, "cannot update the keys or admin.kubeconfig of this server; retrying");
                tokio::time::sleep(RETRY).await;
                continue;
            }
            let pause = match self.report().await {
                Ok(()) if revisions.changed().await.is_err() => return,
                Ok(()) => PAUSE,
                Err(status) => {
                    tracing::debug!(%status, "cannot report the keys of this server; retrying");
                    PAUSE * 40
                }
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Writes the administrator's kubeconfig if the binding has changed since the revision `seen`.
    async fn follow_binding(&self, seen: &mut Option<u64>) -> Result<(), Status> {
        let found = self.store().get(administrators::binding_key().as_bytes());
        let Some(found) = found.filter(|found| Some(found.mod_revision) != *seen) else { return Ok(()) };
        let binding: Value = serde_json::from_slice(&found.value).map_err(Status::internal)?;
        if let Some(group) = administrators::group(&binding) {
            // Authorization reads the caches.
            self.caches.wait(found.mod_revision).await?;
            let certificates = self.certificates.clone();
            blocking(move || {
                certificates.set_administrators(group, Timestamp::now()).map_err(Status::internal)
            })
            .await?;
        }
        *seen = Some(found.mod_revision);
        Ok(())
    }

    /// Adopts the keys in the store if they have changed since the revision `seen`. Returns with `seen` at their revision.
    async fn follow_keys(self: &Arc<Self>, seen: &mut Option<u64>) -> Result<(), Status> {
        let found = self.store().get(KEYS.as_bytes());
        let Some(found) = found.filter(|found| Some(found.mod_revision) != *seen) else { return Ok(()) };
        let keys = RotatedKeys::parse(&found.value);
        let keys = keys.map_err(|why| Status::internal(format!("{KEYS} cannot be used: {why}")))?;
        let this = self.clone();
        blocking(move || this.adopt(&keys)).await?;
        *seen = Some(found.mod_revision);
        Ok(())
    }

    fn adopt(&self, keys: &RotatedKeys) -> Result<(), Status> {
        let _alone = self.adopting.lock();
        // The files may be ahead of a store that has just been started, joined or restored.
        if keys.version <= self.own.lock().version {
            return Ok(());
        }
        let pki = self.certificates.adopt(keys, Timestamp::now()).map_err(Status::internal)?;
        self.keys
            .replace(&pki.service_account_keys().map_err(Status::internal)?)
            .map_err(Status::internal)?;
        self.authn.set_client_ca(pki.ca_pem()).map_err(Status::internal)?;
        let agents = tls::agent_client(self.certificates.kubelet_client(), pki.ca_pem());
        self.dialer.set_agents(agents.map_err(Status::internal)?);
        self.own.lock().version = keys.version;
        tracing::info!(step = ?keys.step, "this server has taken a step of a rotation");
        Ok(())
    }

    /// Writes the report of this server for the others, if there are any and it has changed.
    async fn report(&self) -> Result<(), Status> {
        if self.store().members().len() < 2 {
            return Ok(());
        }
        let key = report_key(self.store().member_id());
        let value = serde_json::to_vec(&*self.own.lock()).map_err(Status::internal)?;
        if self.store().get(key.as_bytes()).is_some_and(|found| found.value == value) {
            return Ok(());
        }
        let txn = Txn { compare: Vec::new(), ops: vec![Op::Put { key: key.into(), value: value.into() }] };
        self.store().txn(txn).await.map(drop).map_err(store_status)
    }
}

fn report_key(id: MemberId) -> String {
    format!("{REPORTS}{}", id_text(id))
}

/// Runs work that blocks on the disk.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    tokio::task::spawn_blocking(work).await.map_err(Status::internal)?
}

/// Why no rotation can begin while that of `other` is under way.
fn unfinished(other: skep_pki::Subject) -> String {
    format!("another rotation is not finished: run `skep-server rotate {}` first", other.name())
}
