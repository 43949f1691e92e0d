//! Tells the agent of a deleted pod when the Service maps of the other nodes have reached a revision.
//!
//! Agents report only when they are asked, on their compact watch of EndpointSlices, and all requests that wait at a time share one round
//! of questions. Nothing is stored. The answer names the Ready nodes that have not confirmed the revision here, because they watch another
//! server or none, have an older agent, or are silent. The client asks the other servers or these nodes itself.

use super::feed::PAUSE_PER_WATCHER;
use super::{cache_of, reduced};
use crate::gate::{AuthorizedRequest, Handler};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use parking_lot::Mutex;
use serde_json::Value;
use skep_auth::authz::node;
use skep_client::compact::{APPLIED, Kind};
use skep_macros::dyn_async;
use skep_object::{Object, Reason, Status, conditions};
use skep_registry::cache::Caches;
use skep_registry::hooks::{Body, BodyError, full};
use skep_registry::request::param;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// The time between rounds for each agent, so that at most 1,000 reports arrive in a second. Up to 1,000 agents, each batch of changes so
/// gets its round at once.
const INTERVAL_PER_AGENT: Duration = PAUSE_PER_WATCHER;
/// The minimum time between two looks at the reports of a round.
const CHECK_INTERVAL: Duration = Duration::from_millis(2);
/// How long a round waits for an agent. One that takes longer is not waited for until it reports again.
pub(super) const PATIENCE: Duration = Duration::from_secs(4);

/// An agent with a watch on this server.
#[derive(Default)]
struct Agent {
    applied: AtomicU64,
    /// Whether it has missed a round, or its watch has ended.
    is_silent: AtomicBool,
}

impl Agent {
    fn has(&self, revision: u64) -> bool {
        self.applied.load(SeqCst) >= revision
    }
}

/// The answer of a round: the names of nodes, in JSON.
type Answer = Shared<BoxFuture<'static, Bytes>>;

struct Rounds {
    /// The round that has begun last, with its revision, until it ends.
    running: Option<(u64, Answer)>,
    /// The round that has not begun yet, with the highest revision of its requests.
    next: Option<(u64, Answer)>,
    not_before: Instant,
}

struct State {
    caches: Arc<Caches>,
    /// By the name of their node.
    agents: Mutex<HashMap<Box<str>, Arc<Agent>>>,
    rounds: Mutex<Rounds>,
    /// The highest revision of all rounds; sent again with each of them.
    asked: watch::Sender<u64>,
    /// The revision of the latest batch of changes that an agent has been sent.
    sent: AtomicU64,
    /// Notified of each change of an agent.
    changed: watch::Sender<()>,
}

/// Whether a version of a Node is Ready.
struct IsReady(bool);

fn is_ready(node: &Object) -> bool {
    let read = |node: &Object| {
        let node: Value = serde_json::from_slice(&reduced(Kind::Nodes, node)).unwrap_or_default();
        IsReady(conditions::is_ready(&node))
    };
    node.derived(read).0
}

impl State {
    fn silence(&self, agent: &Agent) {
        agent.is_silent.store(true, SeqCst);
        self.changed.send_replace(());
    }

    /// The answer of a round that asks for this revision or a later one: the running round, or else the next.
    fn round(self: &Arc<Self>, revision: u64) -> Answer {
        let mut rounds = self.rounds.lock();
        if let Some((_, answer)) = rounds.running.as_ref().filter(|(asked, _)| *asked >= revision) {
            return answer.clone();
        }
        let (this, begin) = (self.clone(), rounds.not_before);
        let (highest, answer) = rounds.next.get_or_insert_with(|| {
            // In a task of its own: later pods need to know which agents are silent, even if these give up.
            let round = tokio::spawn(async move {
                sleep_until(begin).await;
                let revision = this.begin_round();
                let names = this.unconfirmed(revision).await;
                this.rounds.lock().running.take_if(|(asked, _)| *asked == revision);
                names
            });
            (0, round.map(Result::unwrap_or_default).boxed().shared())
        });
        *highest = revision.max(*highest);
        answer.clone()
    }

    /// Returns the revision to ask for. It covers the whole latest batch, whose other pods are about to ask.
    fn begin_round(&self) -> u64 {
        let sent = self.sent.load(SeqCst).min(self.last_change());
        let agents = u32::try_from(self.agents.lock().len()).unwrap_or(u32::MAX);
        let mut rounds = self.rounds.lock();
        rounds.not_before = Instant::now() + INTERVAL_PER_AGENT * agents;
        rounds.running = rounds.next.take().map(|(revision, answer)| (revision.max(sent), answer));
        rounds.running.as_ref().map_or(0, |(revision, _)| *revision)
    }

    /// The revision of the last change of an EndpointSlice. Agents would learn of a later one only with the next bookmark, and count as
    /// silent.
    fn last_change(&self) -> u64 {
        cache_of(&self.caches, Kind::Slices).map_or(0, |cache| cache.last_change())
    }

    /// Asks the agents for a revision, and waits for those of Ready nodes.
    async fn unconfirmed(&self, revision: u64) -> Bytes {
        let mut nodes = cache_of(&self.caches, Kind::Nodes)
            .map(|cache| cache.view(0, "", "", 0).items)
            .unwrap_or_default();
        nodes.retain(|node| is_ready(node));
        let agents: Vec<Option<Arc<Agent>>> = {
            let agents = self.agents.lock();
            nodes.iter().map(|node| agents.get(&node.meta().name).cloned()).collect()
        };
        let (mut changed, deadline) = (self.changed.subscribe(), Instant::now() + PATIENCE);
        self.asked.send_modify(|asked| *asked = revision.max(*asked));
        for agent in agents.iter().flatten() {
            while !agent.has(revision) && !agent.is_silent.load(SeqCst) {
                match timeout_at(deadline, changed.changed()).await {
                    Ok(_) if Instant::now() < deadline => sleep(CHECK_INTERVAL).await,
                    _ => self.silence(agent),
                }
            }
        }
        let others = nodes
            .iter()
            .zip(&agents)
            .filter(|(_, agent)| !agent.as_ref().is_some_and(|agent| agent.has(revision)));
        others.map(|(node, _)| &*node.meta().name).collect::<Value>().to_string().into()
    }
}

/// The revisions that agents have reported.
pub(crate) struct Applied(Arc<State>);

impl Applied {
    pub(super) fn new(caches: Arc<Caches>) -> Self {
        Applied(Arc::new(State {
            caches,
            agents: Mutex::default(),
            rounds: Mutex::new(Rounds { running: None, next: None, not_before: Instant::now() }),
            asked: watch::Sender::default(),
            sent: AtomicU64::new(0),
            changed: watch::Sender::default(),
        }))
    }

    /// Counts the agent of a node for the time of its watch, which replaces an earlier one.
    pub(super) fn join(&self, node: &str) -> Membership {
        let (agent, asked) = (Arc::<Agent>::default(), self.0.asked.subscribe());
        let former = self.0.agents.lock().insert(node.into(), agent.clone());
        if let Some(former) = former {
            self.0.silence(&former);
        }
        Membership { state: self.0.clone(), node: node.into(), agent, asked }
    }

    fn report(&self, node: &str, revision: u64) {
        if let Some(agent) = self.0.agents.lock().get(node) {
            agent.applied.fetch_max(revision, SeqCst);
            agent.is_silent.store(false, SeqCst);
        }
        self.0.changed.send_replace(());
    }

    async fn wait(&self, revision: u64) -> Result<Response<Body>, Status> {
        self.0.caches.wait(revision).await?;
        let answer = self.0.round(revision.min(self.0.last_change()));
        // The headers go out at once, so that the request holds no seat while it waits.
        let body = answer.map(|names| Ok::<_, BodyError>(Frame::data(names))).into_stream();
        let mut response = Response::new(StreamBody::new(body).boxed_unsync());
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        Ok(response)
    }
}

#[dyn_async]
impl Handler for Applied {
    async fn handle(&self, exchange: AuthorizedRequest) -> Result<Response<Body>, Status> {
        let refused =
            || Status::new(Reason::Forbidden, format!("only the agents of nodes may use {APPLIED}"));
        let node = node::name_of(&exchange.user).ok_or_else(refused)?;
        let revision = param(exchange.request.uri().query().unwrap_or_default(), "revision");
        let revision = revision.and_then(|text| text.parse().ok()).ok_or_else(|| {
            Status::bad_request(
                "the query parameter \"revision\" must be the resource version of an EndpointSlice",
            )
        })?;
        match exchange.info.verb.as_str() {
            "get" => self.wait(revision).await,
            "post" => {
                self.report(node, revision);
                Ok(Response::new(full("")))
            }
            _ => Err(Status::method_not_allowed()),
        }
    }
}

/// The part of an agent in the rounds, until it is dropped.
pub(super) struct Membership {
    state: Arc<State>,
    node: Box<str>,
    agent: Arc<Agent>,
    asked: watch::Receiver<u64>,
}

impl Membership {
    /// Records that the agent gets the changes up to a revision.
    pub(super) fn has_been_sent(&self, revision: u64) {
        self.state.sent.fetch_max(revision, SeqCst);
    }

    /// Waits for a round with a revision that the agent has not reported. Cancel safe.
    pub(super) async fn asked(&mut self) -> u64 {
        loop {
            // Cannot fail, because `state` has the sender.
            let _ = self.asked.changed().await;
            let revision = *self.asked.borrow_and_update();
            if !self.agent.has(revision) {
                return revision;
            }
        }
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        let mut agents = self.state.agents.lock();
        if agents.get(&self.node).is_some_and(|agent| Arc::ptr_eq(agent, &self.agent)) {
            agents.remove(&self.node);
        }
        self.state.silence(&self.agent);
    }
}
