//! Members of a cluster in one process, on a network that can be cut and that loses answers.

use std::{
    collections::{HashMap, HashSet},
    path::Path,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::StreamExt;
use parking_lot::Mutex;
use skep_store::{
    BoxFuture, ChunkStream, Config, Op, PeerService, Replication, Store, Timing, Transport, TransportError,
    Txn, TxnOutcome,
};

use crate::common::TempDir;

/// The addresses of three members.
pub(crate) const ADDRESSES: [&str; 3] = ["one:1", "two:2", "three:3"];
/// Limit for everything that a test waits for: a slow machine is not a fault.
const PATIENCE: Duration = Duration::from_secs(60);
/// Short times, so that the loss of a leader is noticed soon.
const ELECTION: (Duration, Duration) = (Duration::from_millis(150), Duration::from_millis(300));

/// Connects the members by their addresses.
#[derive(Debug)]
pub(crate) struct Network {
    state: Mutex<State>,
    /// Time without a quorum after which writes fail at once.
    outage: Duration,
    /// Times of elections, as in [`Timing`].
    election: (Duration, Duration),
}

#[derive(Debug, Default)]
struct State {
    services: HashMap<String, PeerService>,
    /// The open connections, by caller and called member.
    connections: HashMap<(String, String), PeerService>,
    /// Members that reach nobody, because their process has ended.
    killed: HashSet<String>,
    /// Members that nobody reaches, and that reach nobody.
    isolated: HashSet<String>,
    /// Answers that still get lost, by caller and called member.
    lost_answers: HashMap<(String, String), u32>,
    /// Snapshots that were received.
    snapshots: u32,
}

impl Network {
    /// A network on which writes wait for a quorum as long as a test does.
    pub(crate) fn new() -> Arc<Network> {
        Network::with_outage(PATIENCE)
    }

    pub(crate) fn with_outage(outage: Duration) -> Arc<Network> {
        Arc::new(Network { state: Mutex::default(), outage, election: ELECTION })
    }

    /// A network whose members wait longer for a silent leader than a test does.
    pub(crate) fn of_patient_members() -> Arc<Network> {
        let election = (PATIENCE * 10, ELECTION.1);
        Arc::new(Network { state: Mutex::default(), outage: PATIENCE, election })
    }

    /// Ends a member as SIGKILL ends a process: its connections are closed, and new ones are refused.
    pub(crate) fn kill(&self, address: &str) {
        {
            let mut state = self.state.lock();
            state.killed.insert(address.to_owned());
            state.services.remove(address);
        }
        self.disconnect(address);
    }

    /// Closes the connections that a member has made.
    pub(crate) fn disconnect(&self, address: &str) {
        let ended: HashMap<(String, String), PeerService> = {
            let mut state = self.state.lock();
            let all = std::mem::take(&mut state.connections);
            let (ended, others) = all.into_iter().partition(|((from, _), _)| from == address);
            state.connections = others;
            ended
        };
        ended.values().for_each(PeerService::disconnected);
    }

    pub(crate) fn isolate(&self, address: &str) {
        self.state.lock().isolated.insert(address.to_owned());
    }

    pub(crate) fn heal(&self) {
        self.state.lock().isolated.clear();
    }

    /// Ends the isolation of one member.
    pub(crate) fn rejoin(&self, address: &str) {
        self.state.lock().isolated.remove(address);
    }

    /// Loses the answers to the next messages from one member to another.
    pub(crate) fn lose_answers(&self, from: &str, to: &str, count: u32) {
        self.state.lock().lost_answers.insert((from.to_owned(), to.to_owned()), count);
    }

    /// Number of answers that are still to be lost.
    pub(crate) fn answers_to_lose(&self) -> u32 {
        self.state.lock().lost_answers.values().sum()
    }

    pub(crate) fn snapshots(&self) -> u32 {
        self.state.lock().snapshots
    }

    fn is_cut(&self, from: &str, to: &str) -> bool {
        let state = self.state.lock();
        state.isolated.contains(from) || state.isolated.contains(to) || state.killed.contains(from)
    }

    fn loses_answer(&self, from: &str, to: &str) -> bool {
        let mut state = self.state.lock();
        match state.lost_answers.get_mut(&(from.to_owned(), to.to_owned())) {
            Some(count) if *count > 0 => {
                *count -= 1;
                true
            }
            _ => false,
        }
    }

    /// The member at an address; waits for ever if it is cut off.
    async fn service(&self, from: &str, to: &str) -> Result<PeerService, TransportError> {
        if self.is_cut(from, to) {
            std::future::pending::<()>().await;
        }
        let mut state = self.state.lock();
        let Some(service) = state.services.get(to).cloned() else {
            return Err(TransportError { reason: "connection refused".into(), sent: false, refused: true });
        };
        let connection = state.connections.entry((from.to_owned(), to.to_owned()));
        Ok(connection.or_insert_with(|| service.connection()).clone())
    }

    /// Returns an answer, unless it gets lost.
    async fn deliver(
        &self,
        from: &str,
        to: &str,
        answer: Result<Bytes, String>,
    ) -> Result<Bytes, TransportError> {
        if self.is_cut(from, to) || self.is_cut(to, from) || self.loses_answer(from, to) {
            std::future::pending::<()>().await;
        }
        answer.map_err(|reason| TransportError { reason, sent: true, refused: false })
    }
}

/// One member's access to the network.
#[derive(Debug)]
struct Link {
    network: Arc<Network>,
    address: String,
}

async fn limited(
    timeout: Duration,
    call: impl Future<Output = Result<Bytes, TransportError>>,
) -> Result<Bytes, TransportError> {
    let silent = || TransportError { reason: "no answer in time".into(), sent: true, refused: false };
    tokio::time::timeout(timeout, call).await.unwrap_or_else(|_| Err(silent()))
}

impl Transport for Link {
    fn call(
        &self,
        address: &str,
        message: Bytes,
        timeout: Duration,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        let (network, from, to) = (self.network.clone(), self.address.clone(), address.to_owned());
        Box::pin(async move {
            let call = async {
                let answer = network.service(&from, &to).await?.answer(message).await;
                network.deliver(&from, &to, answer).await
            };
            limited(timeout, call).await
        })
    }

    fn stream(
        &self,
        address: &str,
        chunks: ChunkStream,
        timeout: Duration,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        let (network, from, to) = (self.network.clone(), self.address.clone(), address.to_owned());
        Box::pin(async move {
            let service = limited_service(&network, &from, &to, timeout).await?;
            let (cut, ends) = (network.clone(), (from.clone(), to.clone()));
            let chunks = chunks.map(move |chunk| {
                if cut.is_cut(&ends.0, &ends.1) { Err("the connection broke".to_owned()) } else { chunk }
            });
            let answer = service.receive(Box::pin(chunks)).await;
            if answer.is_ok() {
                network.state.lock().snapshots += 1;
            }
            limited(timeout, network.deliver(&from, &to, answer)).await
        })
    }
}

async fn limited_service(
    network: &Network,
    from: &str,
    to: &str,
    timeout: Duration,
) -> Result<PeerService, TransportError> {
    let silent = || TransportError { reason: "no answer in time".into(), sent: false, refused: false };
    tokio::time::timeout(timeout, network.service(from, to)).await.unwrap_or_else(|_| Err(silent()))
}

impl Network {
    fn timing(&self) -> Timing {
        let ms = Duration::from_millis;
        Timing {
            heartbeat: ms(100),
            election: self.election,
            answer: ms(1000),
            outage: self.outage,
            isolation: self.outage / 2,
            write: PATIENCE,
            read: PATIENCE,
            transfer: ms(5000),
        }
    }

    /// Settings of a member, with small segments and frequent checkpoints.
    pub(crate) fn config(self: &Arc<Self>, dir: &Path, address: &str, join: bool) -> Config {
        let transport = Arc::new(Link { network: self.clone(), address: address.to_owned() });
        let replication = Replication { address: address.to_owned(), transport, join };
        Config {
            segment_bytes: 64 << 10,
            checkpoint_bytes: 128 << 10,
            replication: Some(replication),
            timing: self.timing(),
            ..Config::new(dir)
        }
    }

    /// Opens a member, and lets the others reach it.
    pub(crate) async fn open(self: &Arc<Self>, dir: &Path, address: &str, join: bool) -> Store {
        self.open_with(self.config(dir, address, join), address).await
    }

    /// As [`Network::open`], with other settings.
    pub(crate) async fn open_with(&self, config: Config, address: &str) -> Store {
        let store = Store::open(config).await.unwrap();
        let mut state = self.state.lock();
        state.services.insert(address.to_owned(), store.peer_service());
        state.connections.retain(|(_, to), _| to != address);
        drop(state);
        store
    }

    /// Opens a member in each directory, and adds the later ones to the first.
    pub(crate) async fn open_all(self: &Arc<Self>, dirs: &[TempDir]) -> Vec<Store> {
        self.open_all_with(dirs, |config| config).await
    }

    /// As [`Network::open_all`], with other settings.
    pub(crate) async fn open_all_with(
        self: &Arc<Self>,
        dirs: &[TempDir],
        adapt: impl Fn(Config) -> Config,
    ) -> Vec<Store> {
        let mut stores: Vec<Store> = Vec::new();
        for (dir, address) in dirs.iter().zip(ADDRESSES) {
            let config = self.config(&dir.0, address, !stores.is_empty());
            let store = self.open_with(adapt(config), address).await;
            if let Some(first) = stores.first() {
                first.add_member(store.member_id(), address).await.unwrap();
                store.joined().await.unwrap();
            }
            stores.push(store);
        }
        stores
    }

    /// Stops the members that [`Network::open_all`] has opened.
    pub(crate) async fn stop_all(&self, stores: impl IntoIterator<Item = Store>) {
        for (store, address) in stores.into_iter().zip(ADDRESSES) {
            self.stop(store, address).await;
        }
    }

    /// Stops a member.
    pub(crate) async fn stop(&self, store: Store, address: &str) {
        self.state.lock().services.remove(address);
        store.shutdown().await;
    }
}

pub(crate) fn put(key: &str, value: &str) -> Txn {
    let op = Op::Put { key: key.to_owned().into(), value: value.to_owned().into() };
    Txn { compare: vec![], ops: vec![op] }
}

/// Writes a key, and returns the revision.
pub(crate) async fn write(store: &Store, key: &str, value: &str) -> u64 {
    match store.txn(put(key, value)).await.unwrap() {
        TxnOutcome::Committed { revision } => revision,
        conflict => panic!("{conflict:?}"),
    }
}

/// The value of a key, read after everything that was acknowledged before.
pub(crate) async fn read(store: &Store, key: &str) -> Option<String> {
    store.barrier().await.unwrap();
    store.get(key.as_bytes()).map(|kv| String::from_utf8(kv.value.to_vec()).unwrap())
}
