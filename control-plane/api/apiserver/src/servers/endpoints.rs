//! The endpoints of the Service `kubernetes`: the addresses of the servers that answer and do not stop.
//!
//! As upstream (`pkg/controlplane/reconcilers`), addresses of others are removed, and a server that stops is removed before its port
//! closes. The list never becomes empty, so that a single server need not change it to restart.

use super::{RECORDS, RETRY, Record, SILENCE, Servers, id_text};
use crate::bootstrap::set_endpoints;
use skep_client::Client;
use skep_object::{GroupResource, Object, Status, well_known};
use skep_registry::cache::Caches;
use skep_store::{Compare, MemberId, Op, Term, Txn};
use skep_views::{EndpointSlice, View as _};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// Interval at which the leader checks which servers answer.
const CHECK: Duration = Duration::from_millis(250);
/// Maximum time until changes that others have made to the objects are undone.
const INTERVAL: Duration = Duration::from_secs(10);
/// How long a new leader waits for the first answer of each server.
const FIRST_ANSWER: Duration = Duration::from_millis(600);
/// How long a server that stops waits until the leader has removed it, and the interval at which it looks.
const REMOVAL: Duration = Duration::from_secs(2);
const REMOVAL_CHECK: Duration = Duration::from_millis(20);

/// Maintains the endpoints, as an actor of the leader.
pub(crate) struct Endpoints {
    servers: Arc<Servers>,
    client: Arc<dyn Client>,
    term: Term,
    began: Instant,
}

/// Whether a server answers the leader, which leads for this time. It has asked all of them when it was elected.
fn answers(last: Option<Duration>, leading: Duration) -> bool {
    last.map_or(leading < FIRST_ANSWER, |last| last < SILENCE)
}

impl Endpoints {
    pub(super) fn new(servers: Arc<Servers>, client: Arc<dyn Client>, term: Term) -> Self {
        Endpoints { servers, client, term, began: Instant::now() }
    }

    /// The addresses of this server and of those that answer, except for those that stop, as far as pods can reach them.
    fn addresses(&self) -> BTreeSet<SocketAddr> {
        let (store, records) = (&self.servers.store, self.servers.records());
        let (contacts, leading) = (store.contacts(), self.began.elapsed());
        let answers = |id: &MemberId| contacts.iter().any(|(of, last)| of == id && answers(*last, leading));
        let others = store.members().into_iter().filter(|member| member.voter && answers(&member.id));
        let answering = others.map(|member| member.id).chain([store.member_id()]);
        let open = answering.filter_map(|id| records.get(&id)).filter(|record| !record.stopping);
        open.filter_map(Record::address).filter(|address| !address.ip().is_loopback()).collect()
    }

    /// Writes the endpoints once.
    pub(crate) async fn write(&self) -> Result<(), Status> {
        set_endpoints(&self.client, &self.addresses()).await
    }

    /// Writes the endpoints after each change of the servers, and regularly, until the future is dropped.
    pub(crate) async fn maintain(self) {
        // A server that accepts no others cannot get any.
        let pause = if self.servers.is_reachable { CHECK } else { INTERVAL };
        let (mut written, mut due) = (BTreeSet::new(), Instant::now());
        loop {
            let current = self.addresses();
            if current != written || Instant::now() >= due {
                match set_endpoints(&self.client, &current).await {
                    Ok(()) => (written, due) = (current, Instant::now() + INTERVAL),
                    Err(status) => {
                        tracing::warn!(%status, "cannot update the endpoints of the Service kubernetes; retrying");
                        tokio::time::sleep(RETRY).await;
                    }
                }
                self.remove_old_records().await;
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Removes the records of servers that are not members any more.
    async fn remove_old_records(&self) {
        let store = &self.servers.store;
        let members: BTreeSet<MemberId> = store.members().into_iter().map(|member| member.id).collect();
        let old = self.servers.records().into_keys().filter(|id| !members.contains(id));
        let ops: Vec<Op> =
            old.map(|id| Op::Delete { key: format!("{RECORDS}{}", id_text(id)).into() }).collect();
        if ops.is_empty() {
            return;
        }
        let txn = Txn { compare: vec![Compare::Leader(self.term)], ops };
        if let Err(error) = store.txn(txn).await {
            tracing::debug!(%error, "cannot remove the addresses of old servers; retrying");
        }
    }
}

impl Servers {
    /// Has the leader remove this server from the endpoints, so that clients go to others before its port closes. Returns when that is
    /// done, or after two seconds. If all servers stop, their endpoints stay.
    pub async fn leave_endpoints(&self, caches: &Caches) {
        self.is_stopping.store(true, Ordering::Relaxed);
        if self.store.members().len() < 2 {
            return;
        }
        let removal = async {
            while self.write_record(self.store.member_id(), &self.own_record()).await.is_err() {
                tokio::time::sleep(REMOVAL_CHECK).await;
            }
            while is_listed(caches, self.api) && self.records().values().any(|record| !record.stopping) {
                tokio::time::sleep(REMOVAL_CHECK).await;
            }
        };
        // Without a leader, there is nobody to do it.
        let _ = tokio::time::timeout(REMOVAL, removal).await;
    }
}

/// Whether the Service leads to an address, as far as this server knows. Nodes use its EndpointSlices, which are written last.
fn is_listed(caches: &Caches, address: SocketAddr) -> bool {
    let of_service = |slice: &&Arc<Object>| {
        let service = slice.meta().labels.get(well_known::SERVICE_NAME);
        service.is_some_and(|service| &**service == "kubernetes")
    };
    let (ip, port) = (address.ip().to_string(), address.port());
    let slices = GroupResource::new("discovery.k8s.io", "endpointslices");
    caches.peek_all(&slices, Some("default")).iter().filter(of_service).any(|slice| {
        let EndpointSlice { ports, endpoints, .. } = EndpointSlice::decode(slice);
        ports.first().is_some_and(|first| first.number() == Some(port))
            && endpoints.iter().any(|endpoint| endpoint.addresses.first().is_some_and(|first| *first == *ip))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_leader_gives_the_others_time_to_answer() {
        let ms = Duration::from_millis;
        assert!(answers(Some(ms(300)), ms(60_000)));
        assert!(!answers(Some(ms(1300)), ms(60_000)));
        assert!(answers(None, ms(300)));
        assert!(!answers(None, ms(700)));
    }
}
