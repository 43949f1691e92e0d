//! The network between machines: messages take different times, get lost, come twice, and cannot pass everywhere.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    future::pending,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::StreamExt;
use parking_lot::Mutex;
use skep_testing::Random;
use tokio::time::{sleep, timeout};

use super::{World, plan::Conditions, world::Ranges};
use crate::{
    peer::{Answer, Message},
    raft::Vote,
    replica::PeerService,
    transport::{BoxFuture, ChunkStream, Transport, TransportError},
};

/// The address of a machine.
pub(super) fn address(machine: usize) -> String {
    format!("m{machine}:1")
}

/// The machine at an address.
fn machine_at(address: &str) -> usize {
    let number = address.strip_prefix('m').and_then(|rest| rest.strip_suffix(":1"));
    number.and_then(|number| number.parse().ok()).unwrap_or(usize::MAX)
}

/// The network.
pub(super) struct Network {
    world: Arc<World>,
    state: Mutex<State>,
}

struct State {
    rng: Random,
    conditions: Conditions,
    /// How many faults keep messages from passing from one machine to another.
    cuts: BTreeMap<(usize, usize), u32>,
    /// How many faults let a machine refuse new connections.
    refusals: BTreeMap<usize, u32>,
    /// The open connections, by the machines that have made and accepted them.
    connections: BTreeMap<(usize, usize), PeerService>,
    /// The machines that run, each with the number of its start.
    runs: BTreeMap<usize, u64>,
    services: BTreeMap<usize, PeerService>,
    /// The greatest vote that each machine has given.
    votes: BTreeMap<usize, Vote>,
}

impl Network {
    pub(super) fn new(world: Arc<World>, conditions: Conditions) -> Arc<Network> {
        let state = State {
            rng: world.rng("network"),
            conditions,
            cuts: BTreeMap::new(),
            refusals: BTreeMap::new(),
            connections: BTreeMap::new(),
            runs: BTreeMap::new(),
            services: BTreeMap::new(),
            votes: BTreeMap::new(),
        };
        Arc::new(Network { world, state: Mutex::new(state) })
    }

    /// Changes what happens to messages.
    pub(super) fn set_conditions(&self, conditions: Conditions) {
        self.state.lock().conditions = conditions;
    }

    /// Keeps messages from passing, until [`Network::mend`] is called as often.
    pub(super) fn cut(&self, pairs: &BTreeSet<(usize, usize)>) {
        let mut state = self.state.lock();
        pairs.iter().for_each(|pair| *state.cuts.entry(*pair).or_default() += 1);
    }

    pub(super) fn mend(&self, pairs: &BTreeSet<(usize, usize)>) {
        let mut state = self.state.lock();
        for pair in pairs {
            if let Some(faults) = state.cuts.get_mut(pair) {
                *faults = faults.saturating_sub(1);
            }
        }
    }

    /// Lets a machine refuse new connections, until [`Network::accept`] is called as often.
    pub(super) fn refuse(&self, machine: usize) {
        *self.state.lock().refusals.entry(machine).or_default() += 1;
    }

    pub(super) fn accept(&self, machine: usize) {
        if let Some(faults) = self.state.lock().refusals.get_mut(&machine) {
            *faults = faults.saturating_sub(1);
        }
    }

    /// Ends the connections between a machine and some others. These notice that a moment later, unless the network is cut.
    pub(super) fn disconnect(self: &Arc<Self>, machine: usize, is_other: impl Fn(usize) -> bool) {
        let ended: Vec<((usize, usize), Duration, PeerService)> = {
            let state = &mut *self.state.lock();
            let is_concerned = |(from, to): &(usize, usize)| {
                (*from == machine && is_other(*to)) || (*to == machine && is_other(*from))
            };
            let pairs: Vec<(usize, usize)> = state.connections.keys().copied().filter(is_concerned).collect();
            let end = |pair: (usize, usize)| {
                let delay = state.rng.millis(state.conditions.delay);
                Some((pair, delay, state.connections.remove(&pair)?))
            };
            pairs.into_iter().filter_map(end).collect()
        };
        for ((from, to), delay, connection) in ended {
            let network = self.clone();
            tokio::spawn(async move {
                sleep(delay).await;
                if !network.is_cut(from, to) {
                    connection.disconnected();
                }
            });
        }
    }

    /// Permits a machine to send, and returns its way to the others.
    pub(super) fn start(self: &Arc<Self>, machine: usize, run: u64) -> Arc<dyn Transport> {
        self.state.lock().runs.insert(machine, run);
        Arc::new(Link { network: self.clone(), machine, run })
    }

    /// Lets others reach a machine.
    pub(super) fn listen(&self, machine: usize, service: PeerService) {
        self.state.lock().services.insert(machine, service);
    }

    /// Ends everything that a machine sends and answers.
    pub(super) fn stop(self: &Arc<Self>, machine: usize) {
        self.disconnect(machine, |_| true);
        let mut state = self.state.lock();
        state.runs.remove(&machine);
        state.services.remove(&machine);
    }

    /// The greatest vote that a machine has given.
    pub(super) fn vote(&self, machine: usize) -> Option<Vote> {
        self.state.lock().votes.get(&machine).copied()
    }

    /// Forgets the votes of a machine, whose disk was lost.
    pub(super) fn forget_vote(&self, machine: usize) {
        self.state.lock().votes.remove(&machine);
    }

    fn runs(&self, machine: usize, run: u64) -> bool {
        self.state.lock().runs.get(&machine) == Some(&run)
    }

    fn is_cut(&self, from: usize, to: usize) -> bool {
        self.state.lock().cuts.get(&(from, to)).is_some_and(|faults| *faults > 0)
    }

    /// Takes a message to another machine; returns whether it arrives.
    async fn carry(&self, from: usize, to: usize) -> bool {
        let delay = {
            let state = &mut *self.state.lock();
            let is_lost = state.rng.percent(state.conditions.lost);
            let delay = state.rng.millis(state.conditions.delay);
            (!is_lost).then_some(delay)
        };
        let Some(delay) = delay else {
            self.world.note(&format!("lost: a message from {from} to {to}"));
            return false;
        };
        if self.is_cut(from, to) {
            return false;
        }
        sleep(delay).await;
        !self.is_cut(from, to)
    }

    /// Lets a message arrive again later, if that happens now.
    fn repeat(self: &Arc<Self>, to: usize, message: Bytes) {
        self.again(to, move |service| {
            Box::pin(async move {
                // A late change of the members could undo another one. Nothing sends it twice.
                let is_change = matches!(Message::decode(&message), Ok((_, Message::Change(_))));
                if !is_change {
                    let _ = service.answer(message).await;
                }
            })
        });
    }

    /// Runs `deliver` with a machine's service later, if a message is repeated now.
    fn again(
        self: &Arc<Self>,
        to: usize,
        deliver: impl FnOnce(PeerService) -> BoxFuture<()> + Send + 'static,
    ) {
        let delay = {
            let state = &mut *self.state.lock();
            state.rng.percent(state.conditions.repeated).then(|| state.rng.millis((1, 3000)))
        };
        let Some(delay) = delay else { return };
        self.world.note(&format!("repeated: a message to {to}"));
        let network = self.clone();
        tokio::spawn(async move {
            sleep(delay).await;
            let service = network.state.lock().services.get(&to).cloned();
            if let Some(service) = service {
                deliver(service).await;
            }
        });
    }

    /// Remembers a vote that a machine gives with this answer.
    fn note_vote(&self, machine: usize, answer: &Bytes) {
        if let Ok(Answer::Vote(response)) = Answer::decode(answer)
            && response.vote_granted
        {
            let mut state = self.state.lock();
            let known = state.votes.entry(machine).or_insert(response.vote);
            if response.vote > *known {
                *known = response.vote;
            }
        }
    }
}

/// The access of one start of a machine to the network.
#[derive(Clone)]
struct Link {
    network: Arc<Network>,
    machine: usize,
    run: u64,
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Link").field("machine", &self.machine).finish_non_exhaustive()
    }
}

fn silent(sent: bool) -> TransportError {
    TransportError { reason: "no answer in time".into(), sent, refused: false }
}

impl Link {
    /// Reaches a machine. Waits for ever if the message is lost.
    async fn connect(&self, to: usize) -> Result<(u64, PeerService), TransportError> {
        if !self.network.runs(self.machine, self.run) || !self.network.carry(self.machine, to).await {
            pending::<()>().await;
        }
        let state = &mut *self.network.state.lock();
        let reached = state.runs.get(&to).copied().zip(state.services.get(&to));
        let pair = (self.machine, to);
        let refuses = state.refusals.get(&to).is_some_and(|faults| *faults > 0);
        match reached {
            Some((run, service)) if !refuses || state.connections.contains_key(&pair) => {
                let connection = state.connections.entry(pair).or_insert_with(|| service.connection());
                Ok((run, connection.clone()))
            }
            _ => Err(TransportError { reason: "connection refused".into(), sent: false, refused: true }),
        }
    }

    /// Takes an answer back, unless the machine has lost power since, or the answer is lost.
    async fn take_back(
        &self,
        to: usize,
        run: u64,
        answer: Result<Bytes, String>,
    ) -> Result<Bytes, TransportError> {
        if !self.network.runs(to, run) {
            pending::<()>().await;
        }
        if let Ok(answer) = &answer {
            self.network.note_vote(to, answer);
        }
        if !self.network.carry(to, self.machine).await {
            pending::<()>().await;
        }
        answer.map_err(|reason| TransportError { reason, sent: true, refused: false })
    }

    async fn exchange(&self, to: usize, message: Bytes) -> Result<Bytes, TransportError> {
        let (run, service) = self.connect(to).await?;
        self.network.repeat(to, message.clone());
        // The answer is made even if nobody waits for it any more.
        let answer = tokio::spawn(async move { service.answer(message).await });
        let answer = answer.await.unwrap_or_else(|error| Err(error.to_string()));
        self.take_back(to, run, answer).await
    }

    /// The chunks as they arrive, which `arrived` collects.
    fn deliver(&self, to: usize, chunks: ChunkStream, arrived: Arc<Mutex<Vec<Bytes>>>) -> ChunkStream {
        let link = self.clone();
        Box::pin(chunks.then(move |chunk| {
            let (link, arrived) = (link.clone(), arrived.clone());
            async move {
                sleep(Duration::from_millis(1)).await;
                if !link.network.runs(link.machine, link.run) || link.network.is_cut(link.machine, to) {
                    return Err("the connection broke".to_owned());
                }
                if let Ok(chunk) = &chunk {
                    arrived.lock().push(chunk.clone());
                }
                chunk
            }
        }))
    }
}

impl Transport for Link {
    fn call(
        &self,
        address: &str,
        message: Bytes,
        limit: Duration,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        let (link, to) = (self.clone(), machine_at(address));
        Box::pin(async move {
            let answer = timeout(limit, link.exchange(to, message)).await;
            answer.unwrap_or_else(|_| Err(silent(true)))
        })
    }

    fn stream(
        &self,
        address: &str,
        chunks: ChunkStream,
        limit: Duration,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        let (link, to) = (self.clone(), machine_at(address));
        Box::pin(async move {
            let connected = timeout(limit, link.connect(to)).await;
            let (run, service) = connected.unwrap_or_else(|_| Err(silent(false)))?;
            let arrived = Arc::new(Mutex::new(Vec::new()));
            let answer = service.receive(link.deliver(to, chunks, arrived.clone())).await;
            link.network.world.note(&format!("a snapshot from {} to {to}: {}", link.machine, answer.is_ok()));
            let chunks: Vec<Bytes> = arrived.lock().drain(..).collect();
            link.network.again(to, move |service| {
                let chunks = futures::stream::iter(chunks.into_iter().map(Ok::<Bytes, String>));
                Box::pin(async move {
                    let _ = service.receive(Box::pin(chunks)).await;
                })
            });
            let answer = timeout(limit, link.take_back(to, run, answer)).await;
            answer.unwrap_or_else(|_| Err(silent(true)))
        })
    }
}
