//! Finds out the addresses of DNS names in network policies. The node's DNS server tells which addresses pods get, and holds its responses
//! back until these are allowed.

use super::Shared;
use super::domains::{DomainAddresses, SavedDomains};
use super::enforce::PolicyWriter;
use crate::dns_http;
use crate::status::{AgentStatus, Subject};
use bytes::Bytes;
use hyper::Method;
use skep_base::file::{self, Durability};
use skep_reports::{DomainRequest, DomainWatch, ResolvedDomain, ResolvedDomains};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// File with the addresses for the next agent, in the data directory.
pub(crate) const DOMAIN_FILE: &str = "policy-domains.json";

/// Time limit for a response: the DNS server sends an empty one after 20 seconds.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a response.
const MAX_RESPONSE: usize = 4 << 20;
/// Pause after a failure: short, because the DNS server may just have been restarted.
const RETRY: Duration = Duration::from_millis(250);
/// Interval between scans for expired addresses.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(30);

const NO_SERVER: &str = "network policies allow connections by DNS name, but this node has no skep-dns that reports the \
                         addresses, so these rules allow nothing: set dns.enabled in the Helm chart, or use ranges of addresses";

/// What is needed for DNS names in policies.
pub(crate) struct DomainSettings {
    /// Address of the health and metrics of the node's DNS server, if it has one.
    pub(crate) server: Option<SocketAddr>,
    /// [`DOMAIN_FILE`] in the data directory.
    pub(crate) file: PathBuf,
}

/// The file with the addresses for the next agent.
#[derive(Clone)]
pub(super) struct DomainFile(pub(super) PathBuf);

impl DomainFile {
    fn read(&self) -> io::Result<SavedDomains> {
        match std::fs::read(&self.0) {
            Ok(json) => Ok(serde_json::from_slice(&json)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(SavedDomains::new()),
            Err(error) => Err(error),
        }
    }

    /// The addresses that the last agent has left.
    pub(super) fn load(&self, now: Duration) -> DomainAddresses {
        let saved = self.read().unwrap_or_else(|error| {
            let file = self.0.display();
            tracing::warn!(%file, %error, "cannot read the addresses of DNS names in network policies; pods have to look them up again");
            SavedDomains::new()
        });
        DomainAddresses::restore(saved, now)
    }

    fn write(&self, domains: &SavedDomains) -> io::Result<()> {
        file::replace(&self.0, &serde_json::to_vec(domains)?, 0o644, Durability::Unsynced)
    }

    /// Replaces the file. Returns an error in a sentence.
    pub(super) fn save(&self, domains: &SavedDomains) -> Result<(), String> {
        self.write(domains).map_err(|error| {
            let file = self.0.display();
            format!(
                "cannot write {file}: {error}; after a restart of the agent, pods lose connections that are only allowed by DNS name"
            )
        })
    }
}

/// Sends a request to the DNS server, which responds when there is something new.
async fn ask(server: SocketAddr, request: &DomainRequest) -> anyhow::Result<ResolvedDomains> {
    let body = Bytes::from(serde_json::to_vec(request)?);
    let response = dns_http::read::<ResolvedDomains>(server, Method::POST, "/domains", body, MAX_RESPONSE);
    tokio::time::timeout(TIMEOUT, response).await?
}

impl Shared {
    /// Sets the names whose addresses are needed.
    pub(super) fn watch_domains(&self, watch: DomainWatch) {
        self.watched.send_if_modified(|before| {
            let differs = *before != watch;
            *before = watch;
            differs
        });
    }

    /// Asks the DNS server for addresses while policies have names, and allows them. `node` are the addresses of this node, whose own
    /// processes have no policies. Runs until the agent exits.
    pub(super) async fn follow_domains(
        self: Arc<Self>,
        server: Option<SocketAddr>,
        node: Vec<IpAddr>,
        status: AgentStatus,
    ) {
        let mut watched = self.watched.subscribe();
        let mut request = DomainRequest::default();
        let mut has_failed = false;
        loop {
            let watch = watched.borrow_and_update().clone();
            // When the last name is gone, the DNS server is told once.
            let (has_names, had_names) = (!watch.patterns.is_empty(), !request.watch.patterns.is_empty());
            request.watch = watch;
            let Some(server) = server.filter(|_| has_names || had_names) else {
                let problem = has_names.then(|| NO_SERVER.to_owned());
                status.set_problems(Subject::Domains, problem.into_iter().collect());
                // Cannot fail, because this has the sender.
                let _ = watched.changed().await;
                continue;
            };
            request.watch.exempt.extend(&node);
            let asked = Instant::now();
            let response = tokio::select! {
                response = ask(server, &request) => response,
                _ = watched.changed() => continue,
            };
            match response {
                Ok(resolved) => {
                    has_failed = false;
                    status.set_problems(Subject::Domains, Vec::new());
                    self.allow(&resolved.domains).await;
                    if resolved.number > 0 {
                        request.applied = Some(resolved.number);
                    } else if asked.elapsed() < RETRY {
                        // The DNS server does not respond at once with nothing, but another program may have its port.
                        tokio::time::sleep(RETRY).await;
                    }
                }
                Err(error) => {
                    let problem = format!(
                        "pods cannot reach new addresses of the names in their network policies, because the DNS server at {server} does \
                         not report them: {error:#}; check that skep-dns runs, was started by root, and has the same version as the agent"
                    );
                    if !std::mem::replace(&mut has_failed, true) {
                        tracing::warn!("{problem}");
                    }
                    status.set_problems(Subject::Domains, vec![problem]);
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
    }

    /// Allows addresses of names. Returns when pods can connect to them.
    async fn allow(&self, resolved: &[ResolvedDomain]) {
        let added = self.add_addresses(resolved);
        let mut enforced = self.enforced.subscribe();
        let is_allowed = enforced.borrow().domain_changes >= added;
        if !is_allowed {
            self.changed.notify_one();
            self.urgent.notify_one();
            // Cannot fail, because this has the sender.
            let _ = enforced.wait_for(|enforced| enforced.domain_changes >= added).await;
        }
    }

    /// Returns the number of changes after which all addresses are in the state.
    fn add_addresses(&self, resolved: &[ResolvedDomain]) -> u64 {
        let domains = &mut self.state.lock().domains;
        for domain in resolved {
            domains.add(domain, self.began.elapsed());
        }
        domains.last_added
    }

    /// Removes addresses whose time is over, unless pods are connected to them. Runs until the agent exits.
    pub(super) async fn expire_domains(self: Arc<Self>, dataplane: Arc<dyn PolicyWriter>) {
        let mut known_changes = 0;
        loop {
            tokio::time::sleep(EXPIRY_INTERVAL).await;
            let now = self.began.elapsed();
            let has_expired = self.state.lock().domains.has_expired(now);
            if has_expired {
                let dataplane = dataplane.clone();
                let connected = tokio::task::spawn_blocking(move || dataplane.connected_peers()).await;
                let connected = connected.map_err(|error| error.to_string());
                match connected.and_then(|connected| connected.map_err(|error| error.to_string())) {
                    Ok(connected) => self.state.lock().domains.remove_expired(now, &connected),
                    // They stay allowed until the connections are known.
                    Err(error) => tracing::warn!(error, "cannot list the connections of pods"),
                }
            }
            // Changed times are saved, too.
            let changes = self.state.lock().domains.changes;
            if std::mem::replace(&mut known_changes, changes) != changes {
                self.changed.notify_one();
            }
        }
    }
}
