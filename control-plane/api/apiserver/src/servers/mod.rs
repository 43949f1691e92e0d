//! The servers of a cluster: how they are listed, added and removed, and how clients find them.
//!
//! | request | effect | for |
//! |---|---|---|
//! | `GET /skep/v1/servers` | lists them | administrators |
//! | `PUT /skep/v1/servers/ID` | adds one, and answers when it votes | administrators |
//! | `DELETE /skep/v1/servers/ID` | removes one | administrators |
//! | `POST /skep/v1/servers/keys` | returns what a new server must have in common with the others ([`ClusterKeys`]) | the ClusterRole `skep:join-server` |
//!
//! The number of a server is that of its store in the cluster. Each server writes its address to the key `/skep/servers/ID` of the
//! store, and later that it stops; from these, the leader maintains the endpoints of the Service `kubernetes`. Only the leader knows
//! which servers answer, so the others pass these requests on to it.
//!
//! [`join`] is the side of a machine that becomes a server, and [`rejoin`] that of one whose data is damaged.

mod endpoints;
pub mod join;
mod paths;
pub mod rejoin;
#[cfg(test)]
mod tests;
pub mod upgrade;

use crate::server::ApiServer;
use bytes::Bytes;
use endpoints::Endpoints;
use serde::{Deserialize, Serialize};
use skep_client::Client;
use skep_metrics::{Exposition, Kind};
use skep_object::Status;
use skep_pki::{Pki, PkiBundle};
use skep_registry::cache::store_status;
use skep_store::{Member, MemberId, Op, Store, Term, Txn, prefix_end};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The path of the requests.
pub const PATH: &str = "/skep/v1/servers";
/// Beginning of the keys with the records of servers; the number of the server follows.
const RECORDS: &str = "/skep/servers/";
/// A server without an answer for this time does not answer. The leader asks each of them three times a second.
const SILENCE: Duration = Duration::from_millis(1200);
/// Delay before a record is written again.
const RETRY: Duration = Duration::from_secs(1);

/// What a server writes about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    /// URL of its API.
    api: String,
    /// Its release.
    version: String,
    /// Whether it stops, so that it should get no new connections.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    stopping: bool,
    /// The minor version of Kubernetes that it implements; none in records from before 0.3.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    kubernetes: Option<u8>,
}

impl Record {
    fn new(api: SocketAddr) -> Self {
        let version = env!("CARGO_PKG_VERSION").to_owned();
        Record {
            api: format!("https://{api}"),
            version,
            stopping: false,
            kubernetes: Some(upgrade::OWN_MINOR),
        }
    }

    /// The address of the API; none if the URL is another than servers write.
    fn address(&self) -> Option<SocketAddr> {
        self.api.strip_prefix("https://")?.parse().ok()
    }
}

/// A server in a list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    /// Its number, in 16 hexadecimal digits.
    pub id: String,
    /// `IP:PORT` for other servers; empty if it accepts none.
    pub address: String,
    /// URL of its API; empty if it has not started yet.
    pub api: String,
    /// Its release.
    pub version: String,
    /// Whether it leads.
    pub leader: bool,
    /// Whether it votes; a new server does when it has all data.
    pub voter: bool,
    /// Whether it answers the leader.
    pub answering: bool,
}

/// What all servers of a cluster have in common. Whoever has it controls the cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClusterKeys {
    /// CAs and keys.
    pub pki: PkiBundle,
    /// Settings by the names of their flags.
    pub settings: BTreeMap<String, String>,
    /// The servers.
    pub servers: Vec<Server>,
}

/// The number of a server as text.
pub(crate) fn id_text(id: MemberId) -> String {
    format!("{id:016x}")
}

/// Reads the number of a server.
fn parse_id(text: &str) -> Option<MemberId> {
    let digits = text.len() == 16 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    digits.then(|| u64::from_str_radix(text, 16).ok()).flatten()
}

/// The records of all servers that have written one.
fn stored_records(store: &Store) -> BTreeMap<MemberId, Record> {
    let read = store.range(RECORDS.as_bytes(), &prefix_end(RECORDS.as_bytes()), 0, None);
    let kvs = read.map(|read| read.kvs).unwrap_or_default();
    kvs.iter()
        .filter_map(|kv| {
            let id = parse_id(std::str::from_utf8(&kv.key).ok()?.strip_prefix(RECORDS)?)?;
            Some((id, serde_json::from_slice(&kv.value).ok()?))
        })
        .collect()
}

/// This server's knowledge of the servers of its cluster.
pub struct Servers {
    /// The store.
    pub store: Store,
    /// Its directory has the keys for new servers, and for connections to the leader.
    pub pki: Arc<Pki>,
    /// Address of this server's API.
    pub api: SocketAddr,
    /// The settings that new servers must have.
    pub settings: BTreeMap<String, String>,
    /// Whether other servers reach this one, so that the cluster can have several.
    pub is_reachable: bool,
    /// Whether this server stops.
    pub is_stopping: AtomicBool,
}

impl Servers {
    /// Includes the metrics of the servers in those of `server`.
    pub fn attach(self: &Arc<Self>, server: &ApiServer) {
        let this = self.clone();
        server.metrics.include(move |out| this.expose(out));
    }

    /// Writes the address of this server for the others, and retries until it is written. A single server that accepts no others keeps it
    /// to itself.
    pub async fn announce(self: Arc<Self>) {
        if !self.is_reachable {
            return;
        }
        while let Err(status) = self.write_record(self.store.member_id(), &self.own_record()).await {
            tracing::debug!(%status, "cannot write the address of this server; retrying");
            tokio::time::sleep(RETRY).await;
        }
    }

    /// The actor for the endpoints of the Service `kubernetes`.
    pub(crate) fn endpoints(self: &Arc<Self>, client: Arc<dyn Client>, term: Term) -> Endpoints {
        Endpoints::new(self.clone(), client, term)
    }

    fn own_record(&self) -> Record {
        Record { stopping: self.is_stopping.load(Ordering::Relaxed), ..Record::new(self.api) }
    }

    async fn write_record(&self, id: MemberId, record: &Record) -> Result<(), Status> {
        let key: Bytes = format!("{RECORDS}{}", id_text(id)).into();
        let value: Bytes = serde_json::to_vec(record).map_err(Status::internal)?.into();
        // Even if the store seems to have it: after a restart, this server may lack its last record, which says that it stops.
        let txn = Txn { compare: Vec::new(), ops: vec![Op::Put { key, value }] };
        self.store.txn(txn).await.map(drop).map_err(store_status)
    }

    /// The records of all servers that have written one, and that of this server.
    fn records(&self) -> BTreeMap<MemberId, Record> {
        let mut records = stored_records(&self.store);
        records.insert(self.store.member_id(), self.own_record());
        records
    }

    /// All servers. Which of them answer is known to the leader alone.
    fn list(&self) -> Vec<Server> {
        let (own, mut records) = (self.store.member_id(), self.records());
        let leader = self.store.leadership().borrow().leader;
        let contacts: BTreeMap<MemberId, Option<Duration>> = self.store.contacts().into_iter().collect();
        let answers =
            |id: &MemberId| contacts.get(id).copied().flatten().is_some_and(|since| since < SILENCE);
        let server = |Member { id, address, voter }: Member| {
            let Record { api, version, .. } = records.remove(&id).unwrap_or_default();
            Server {
                leader: leader == Some(id),
                answering: id == own || answers(&id),
                id: id_text(id),
                address,
                api,
                version,
                voter,
            }
        };
        self.store.members().into_iter().map(server).collect()
    }

    /// Appends the metrics.
    fn expose(&self, out: &mut Exposition) {
        let leads = self.store.leadership().borrow().term.is_some();
        out.family("skep_server_is_leader", Kind::Gauge, "Whether this server leads the cluster.")
            .sample(&[], u8::from(leads));
        out.family("skep_server_members", Kind::Gauge, "Number of servers of the cluster.")
            .sample(&[], self.store.members().len());
        let help = "Revision of the last write that this server has.";
        out.family("skep_server_applied_revision", Kind::Gauge, help).sample(&[], self.store.revision());
        let help = "Seconds since a follower last answered the leader.";
        let mut answers = out.family("skep_server_last_answer_seconds", Kind::Gauge, help);
        for (id, since) in self.store.contacts() {
            if let Some(since) = since {
                answers.sample(&[("member", id_text(id).as_str())], since.as_secs_f64());
            }
        }
    }
}
