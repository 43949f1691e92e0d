//! Asks the agents of other nodes whether their Service maps have reached a revision.

use super::plan::{Answer, SILENCE, agent_of};
use crate::tasks;
use bytes::Bytes;
use futures::StreamExt as _;
use hyper::{Method, StatusCode};
use parking_lot::Mutex;
use skep_client::compact::applied_path;
use skep_client::net::collect;
use skep_client::{Config, HttpClient};
use skep_object::Object;
use skep_views::{NodeDetails, View as _};
use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Maximum number of agents that are asked at the same time for a pod.
const AT_ONCE: usize = 64;
/// Time limit for an answer. An agent whose Service maps are behind says so after a second, or later, because its node is probably busy.
/// Pods have a limit of their own.
const TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum size of an answer in bytes.
const MAX_ANSWER: usize = 1 << 10;

/// The agents of all other nodes.
pub(super) struct Agents {
    /// Name of this node.
    own: String,
    kubeconfig: PathBuf,
    known: Mutex<KnownAgents>,
}

/// The agents that were asked last, with the credentials for them.
#[derive(Default)]
struct KnownAgents {
    config: Option<Config>,
    /// With the time of their last use.
    by_address: HashMap<SocketAddr, (Arc<Agent>, Instant)>,
}

/// The agent of another node.
struct Agent {
    address: SocketAddr,
    client: HttpClient,
    /// Its last answer.
    last: watch::Sender<Option<(Instant, Answer)>>,
    /// Held while it is asked, so that pods that end together share an answer.
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl Agents {
    pub(super) fn new(own: &str, kubeconfig: PathBuf) -> Self {
        Agents { own: own.to_owned(), kubeconfig, known: Mutex::default() }
    }

    /// Waits until the Service maps of these nodes have reached a revision. This node is left out, as are those that are not Ready or do
    /// not answer.
    pub(super) async fn applied(&self, nodes: &[Arc<Object>], revision: u64) {
        let others = nodes.iter().filter(|node| *node.meta().name != *self.own);
        let addresses = others.filter_map(|node| agent_of(&NodeDetails::decode(node))).collect();
        let agents = futures::stream::iter(self.at(addresses));
        agents.for_each_concurrent(AT_ONCE, |agent| agent.applied(revision)).await;
    }

    /// Clients for the API servers at these addresses, which are reached as agents are.
    pub(super) fn clients(&self, addresses: Vec<SocketAddr>) -> Vec<HttpClient> {
        self.at(addresses).iter().map(|server| server.client.clone()).collect()
    }

    /// The agents at these addresses. Connections to them are kept while they are used, until the credentials change.
    fn at(&self, addresses: Vec<SocketAddr>) -> Vec<Arc<Agent>> {
        let now = Instant::now();
        self.known.lock().by_address.retain(|_, (_, used)| now.saturating_duration_since(*used) < SILENCE);
        if addresses.is_empty() {
            return Vec::new();
        }
        let config = match Config::from_file(&self.kubeconfig) {
            Ok(config) => config,
            Err(error) => {
                tracing::warn!(%error, "cannot ask other nodes whether they still send traffic to a deleted pod");
                return Vec::new();
            }
        };
        let mut known = self.known.lock();
        if known.config.as_ref() != Some(&config) {
            *known = KnownAgents { config: Some(config.clone()), by_address: HashMap::new() };
        }
        let find = |address| {
            let kept = known.by_address.remove(&address).map(|(agent, _)| agent);
            let agent = kept.or_else(|| Agent::new(address, &config).map(Arc::new))?;
            known.by_address.insert(address, (agent.clone(), now));
            Some(agent)
        };
        addresses.into_iter().filter_map(find).collect()
    }
}

impl Agent {
    /// `config` is that of the API server, whose CA has signed the certificates of agents, too.
    fn new(address: SocketAddr, config: &Config) -> Option<Self> {
        let (authority, credentials) = (config.certificate_authority.clone(), config.credentials.clone());
        let config = Config::new(format!("https://{address}"), authority, credentials);
        match HttpClient::new(&config, "skep-agent") {
            Ok(client) => {
                Some(Agent { address, client, last: watch::Sender::default(), turn: Arc::default() })
            }
            Err(error) => {
                tracing::warn!(%error, "cannot connect to the agents of other nodes");
                None
            }
        }
    }

    /// Waits until its Service maps have reached a revision, or it does not answer.
    async fn applied(self: Arc<Self>, revision: u64) {
        let mut last = self.last.subscribe();
        loop {
            let known = *last.borrow_and_update();
            if known.is_some_and(|(at, answer)| answer.suffices(revision, at, Instant::now())) {
                return;
            }
            // In a task of its own, whose result later pods need: one with a short grace period gives up before a silent agent is known.
            if let Ok(turn) = self.turn.clone().try_lock_owned() {
                let agent = self.clone();
                tasks::spawn(async move {
                    let answer = tokio::time::timeout(TIMEOUT, agent.ask(revision)).await;
                    // Before the others look at the answer, so that one of them can ask again.
                    drop(turn);
                    agent.last.send_replace(Some((Instant::now(), answer.unwrap_or(Answer::Missing))));
                });
            }
            // Cannot fail, because `self` has the sender.
            let _ = last.changed().await;
        }
    }

    async fn ask(&self, revision: u64) -> Answer {
        let path = applied_path(revision);
        match self.client.send(Method::GET, &path, "", Bytes::new()).await {
            Ok(response) => {
                // Read completely, so that the connection can be used again.
                let body = collect(response, MAX_ANSWER).await.unwrap_or_default();
                let reached = String::from_utf8_lossy(&body).trim().parse().unwrap_or(revision);
                Answer::Reached(reached.max(revision))
            }
            Err(status) if status.code == StatusCode::REQUEST_TIMEOUT.as_u16() => Answer::Behind,
            Err(status) => {
                tracing::debug!(agent = %self.address, %status, "cannot ask for the state of the Service maps");
                Answer::Missing
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_client::Credentials;
    use std::io::{Read, Write};

    fn config(server: &str) -> Config {
        let certificate =
            rcgen::CertificateParams::default().self_signed(&rcgen::KeyPair::generate().unwrap());
        Config::new(server, certificate.unwrap().pem(), Credentials::Anonymous)
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_agent_delays_only_the_first_pods_even_if_these_give_up_early() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let agent = Arc::new(Agent::new(listener.local_addr().unwrap(), &config("")).unwrap());
        let confirmed = async |limit| tokio::time::timeout(limit, agent.clone().applied(5)).await.is_ok();
        assert!(!confirmed(TIMEOUT / 3).await);
        tokio::time::sleep(TIMEOUT).await;
        assert!(confirmed(Duration::from_millis(1)).await);
    }

    #[tokio::test]
    async fn an_agent_that_answers_late_is_not_silent() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            assert!(stream.read(&mut [0; 1024]).unwrap() > 0);
            std::thread::sleep(Duration::from_secs(2));
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n7\n").unwrap();
        });
        let client = HttpClient::new(&config(&format!("http://{address}")), "test").unwrap();
        let agent = Arc::new(Agent { address, client, last: watch::Sender::default(), turn: Arc::default() });
        agent.clone().applied(5).await;
        let last = *agent.last.borrow();
        assert_eq!(last.map(|(_, answer)| answer), Some(Answer::Reached(7)));
    }
}
