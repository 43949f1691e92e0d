//! The API address on the machine of a server. While that server is ready, this node may hold the address, and a front end leads its port to
//! the server. Without the front end, clients on this node reach the holder over the network, as all others do.

use crate::addresses::NodeIps;
use crate::announce::{Addresses, ApiAddress};
use crate::dataplane::DataplaneHandle;
use crate::status::{AgentStatus, Subject};
use crate::tasks;
use skep_dataplane::{HostPort, Protocol};
use skep_settings::api_address::{KEY, OFFER_INTERVAL, Offer};
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::net::UnixStream;

/// A server that sends no offer for this time hangs. One that only has a busy CPU must keep the address.
const SILENCE: Duration = OFFER_INTERVAL.saturating_mul(6);
/// Interval between connections to a server that is down.
const RECONNECT: Duration = Duration::from_millis(100);
/// The same for a server without the setting.
const RECHECK: Duration = Duration::from_secs(1);

/// The connection to the server of this machine.
struct LocalServer {
    socket: PathBuf,
    lines: Option<Lines<BufReader<UnixStream>>>,
    /// The latest offer; none if the server has no API address, or has not run since the agent started.
    offer: Option<Offer>,
}

impl LocalServer {
    /// Waits for the next offer. A server that has exited or hangs is not ready.
    async fn read(&mut self) {
        if self.lines.is_none() {
            match UnixStream::connect(&self.socket).await {
                Ok(stream) => self.lines = Some(BufReader::new(stream).lines()),
                Err(error) if error.kind() == ErrorKind::NotFound => self.offer = None,
                Err(_) => {}
            }
        }
        let Some(lines) = &mut self.lines else { return };
        let received = tokio::time::timeout(SILENCE, lines.next_line()).await;
        if let Ok(Ok(None) | Err(_)) = received {
            self.lines = None;
        }
        let line = received.ok().and_then(Result::ok).flatten();
        let offer = line.and_then(|line| serde_json::from_str(&line).ok());
        self.offer = offer.or(self.offer.take().map(|last| Offer { is_ready: false, ..last }));
    }

    /// The time to wait before the next [`LocalServer::read`].
    fn pause(&self) -> Duration {
        match &self.lines {
            Some(_) => Duration::ZERO,
            None if self.offer.is_some() || self.socket.exists() => RECONNECT,
            None => RECHECK,
        }
    }
}

/// What an offer means for a node.
#[derive(Debug, Default, PartialEq)]
struct Plan {
    addresses: Vec<ApiAddress>,
    front_ends: Vec<HostPort>,
    problems: Vec<String>,
}

impl Plan {
    fn new(offer: &Offer, node: NodeIps) -> Self {
        let mut plan = Plan::default();
        let (bind, port) = (offer.listener.ip(), offer.listener.port());
        for &address in &offer.addresses {
            let target = match address {
                _ if !bind.is_unspecified() => Some(bind),
                IpAddr::V4(_) => Some(node.v4.into()),
                IpAddr::V6(_) => node.v6.map(IpAddr::V6),
            };
            let Some(addr) = target else {
                plan.problems
                    .push(format!("this node cannot hold {KEY} {address}: add an IPv6 address to node-ip"));
                continue;
            };
            plan.addresses.push(ApiAddress { address, is_ready: offer.is_ready });
            let (namespace, name, protocol) = (String::new(), KEY.to_owned(), Protocol::Tcp);
            let front_end =
                HostPort { namespace, name, host_ip: Some(address), host_port: port, protocol, addr, port };
            plan.front_ends.extend(offer.is_ready.then_some(front_end));
        }
        plan
    }
}

/// Applies the offers of the server.
pub(crate) struct Follower {
    pub(crate) node: NodeIps,
    pub(crate) dataplane: DataplaneHandle,
    pub(crate) addresses: Addresses,
    pub(crate) status: AgentStatus,
}

impl Follower {
    /// Applies the first offer on `socket`, so that a restarted agent keeps the address, and spawns a task for the later ones.
    pub(crate) async fn start(self, socket: Option<PathBuf>) {
        let Some(socket) = socket else { return self.addresses.set_api(Vec::new()) };
        let mut server = LocalServer { socket, lines: None, offer: None };
        server.read().await;
        let mut applied = self.apply(server.offer.as_ref()).await.then(|| server.offer.clone());
        tasks::spawn(async move {
            loop {
                tokio::time::sleep(server.pause()).await;
                server.read().await;
                if applied.as_ref() != Some(&server.offer) {
                    applied = self.apply(server.offer.as_ref()).await.then(|| server.offer.clone());
                }
            }
        });
    }

    /// Returns whether the offer is in force. The node is a candidate for the address only while it has the front end.
    async fn apply(&self, offer: Option<&Offer>) -> bool {
        let Plan { mut addresses, front_ends, mut problems } =
            offer.map(|offer| Plan::new(offer, self.node)).unwrap_or_default();
        if let Some(offer) = offer {
            tracing::info!(addresses = ?offer.addresses, ready = offer.is_ready, "state of this machine's API server");
        }
        if front_ends.is_empty() {
            self.addresses.set_api(addresses.clone());
        }
        let dataplane = self.dataplane.clone();
        let written = tokio::task::spawn_blocking(move || dataplane.0.set_api_front_ends(&front_ends)).await;
        let failure = written
            .map_or_else(|error| Some(error.to_string()), |done| done.err().map(|error| error.to_string()));
        if let Some(error) = &failure {
            problems.push(format!("cannot lead {KEY} to this machine's server: {error}"));
            addresses.iter_mut().for_each(|address| address.is_ready = false);
        }
        self.addresses.set_api(addresses);
        self.status.set_problems(Subject::ApiAddress, problems);
        failure.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt;
    use tokio::net::UnixListener;

    fn offer(listener: &str, is_ready: bool) -> Offer {
        let addresses = ["192.0.2.9", "2001:db8::9"].map(|text| text.parse().unwrap()).into();
        Offer { addresses, listener: listener.parse().unwrap(), is_ready }
    }

    #[test]
    fn front_ends_lead_to_the_server_only_while_it_is_ready() {
        let plan = |is_ready, node: &str| Plan::new(&offer("[::]:6443", is_ready), node.parse().unwrap());
        let targets =
            |plan: &Plan| plan.front_ends.iter().map(|port| port.addr.to_string()).collect::<Vec<_>>();
        assert_eq!(targets(&plan(true, "192.0.2.1,2001:db8::1")), ["192.0.2.1", "2001:db8::1"]);
        let stopping = plan(false, "192.0.2.1,2001:db8::1");
        assert!(stopping.front_ends.is_empty() && stopping.addresses.len() == 2, "{stopping:?}");
        let without_ipv6 = plan(true, "192.0.2.1");
        assert_eq!((targets(&without_ipv6), without_ipv6.addresses.len()), (vec!["192.0.2.1".to_owned()], 1));
        assert!(without_ipv6.problems[0].contains("node-ip"));
        let bound = Offer { addresses: vec!["192.0.2.9".parse().unwrap()], ..offer("192.0.2.7:6443", true) };
        assert_eq!(targets(&Plan::new(&bound, "192.0.2.1".parse().unwrap())), ["192.0.2.7"]);
    }

    #[tokio::test]
    async fn a_server_that_hangs_or_exits_is_not_ready() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("socket");
        let listener = UnixListener::bind(&socket).unwrap();
        let mut server = LocalServer { socket: socket.clone(), lines: None, offer: None };
        let (ready, not_ready) = (Some(offer("[::]:6443", true)), Some(offer("[::]:6443", false)));
        let line = serde_json::to_string(&ready).unwrap() + "\n";
        let accept = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(line.as_bytes()).await.unwrap();
            stream
        };
        let ((), mut stream) = tokio::join!(server.read(), accept);
        assert_eq!(server.offer, ready);
        tokio::time::pause();
        server.read().await;
        assert_eq!(server.offer, not_ready, "it hangs");
        tokio::time::resume();
        stream.write_all(line.as_bytes()).await.unwrap();
        server.read().await;
        assert_eq!(server.offer, ready);
        drop((stream, listener));
        for _ in 0..2 {
            server.read().await;
            assert_eq!(server.offer, not_ready, "it has exited");
        }
        std::fs::remove_file(socket).unwrap();
        server.read().await;
        assert_eq!(server.offer, None, "it has lost the setting");
    }
}
