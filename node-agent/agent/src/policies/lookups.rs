//! Tells the node's DNS server which pods may look up only the names in their policies.

use super::Shared;
use crate::dns_http;
use crate::status::{AgentStatus, Subject};
use hyper::Method;
use skep_reports::LookupLimit;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Time limit of a request.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after a failure. It grows up to the next interval while there are no limits.
const RETRY: Duration = Duration::from_millis(250);
/// Interval at which limits are sent again, in case the DNS server has lost its file.
const REPEAT: Duration = Duration::from_secs(10);

const NO_SERVER: &str = "network policies restrict lookups, but this node has no skep-dns, so pods can look up all names: set dns.enabled \
                         in the Helm chart, or remove the annotation skep.dev/restrict-lookups";

async fn send(server: SocketAddr, limits: &[LookupLimit]) -> anyhow::Result<()> {
    let body = serde_json::to_vec(limits)?.into();
    timeout(TIMEOUT, dns_http::send(server, Method::POST, "/lookups", body)).await?.map(drop)
}

impl Shared {
    /// Sends the limits after each change. Runs until the agent exits.
    pub(super) async fn send_limits(self: Arc<Self>, server: Option<SocketAddr>, status: AgentStatus) {
        let (mut wanted, mut retry) = (self.limits.subscribe(), RETRY);
        loop {
            let known = wanted.borrow_and_update().clone();
            let mut pause = Duration::MAX;
            if let Some(limits) = known {
                let sent = match server {
                    Some(server) => send(server, &limits).await,
                    None => Ok(()),
                };
                let problem = match &sent {
                    _ if limits.is_empty() => None,
                    Ok(()) => server.is_none().then(|| NO_SERVER.to_owned()),
                    Err(error) => Some(format!(
                        "pods with restricted lookups cannot start, because the DNS server does not accept their names: {error:#}; check \
                         that skep-dns runs, can write its folder, and has the same version as the agent"
                    )),
                };
                status.set_problems(Subject::Lookups, problem.into_iter().collect());
                retry = if sent.is_err() && limits.is_empty() { (2 * retry).min(REPEAT) } else { RETRY };
                if sent.is_err() {
                    pause = retry;
                } else {
                    pause = if limits.is_empty() { pause } else { REPEAT };
                    self.applied_limits.send_replace(limits);
                }
            }
            let _ = timeout(pause, wanted.changed()).await;
        }
    }
}
