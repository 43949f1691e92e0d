//! The choice among several API servers, without I/O. Pure: no clock or I/O.

use super::failover::Failure;
use http::Uri;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

/// How long a server that failed is used only if all others have failed, too.
const FAILURE_MEMORY: Duration = Duration::from_secs(5);

/// The API servers that a client knows, by URL.
pub(super) struct Servers {
    /// The server of the kubeconfig. It may be another address of the others, such as that of a load balancer.
    own: String,
    /// The members of the control plane.
    members: Vec<String>,
    /// Whether the certificates of servers are verified. Otherwise any machine at the address of a member would get the credentials, so the
    /// client uses only the server of the kubeconfig.
    are_verified: bool,
    /// Name of the client, by which clients are distributed over the servers.
    client: String,
    /// Recent failures.
    failures: Vec<(String, Instant)>,
}

impl Servers {
    pub(super) fn new(own: &str, are_verified: bool) -> Self {
        let (members, client, failures) = (Vec::new(), String::new(), Vec::new());
        Servers { own: own.to_owned(), members, are_verified, client, failures }
    }

    /// The server of the kubeconfig.
    pub(super) fn own(&self) -> &str {
        &self.own
    }

    /// Replaces the server of the kubeconfig, which also says whether certificates are verified.
    pub(super) fn set_own(&mut self, own: &str, are_verified: bool) {
        own.clone_into(&mut self.own);
        self.are_verified = are_verified;
    }

    /// The members that the client may use.
    fn members(&self) -> &[String] {
        if self.are_verified { &self.members } else { &[] }
    }

    /// Replaces the members of the control plane; an empty list changes nothing. Loopback addresses belong to another machine, unless
    /// that of the kubeconfig is one.
    pub(super) fn set_members(&mut self, client: &str, addresses: &[SocketAddr]) {
        client.clone_into(&mut self.client);
        let is_local = is_loopback(&self.own);
        let usable = addresses.iter().filter(|address| is_local || !address.ip().is_loopback());
        let members: Vec<String> = usable.map(|address| format!("https://{address}")).collect();
        if !members.is_empty() {
            self.members = members;
        }
    }

    /// Whether the control plane has several servers, rather than one with several addresses.
    pub(super) fn are_several(&self) -> bool {
        self.members().len() > 1
    }

    fn is_member(&self, server: &str) -> bool {
        self.members().iter().any(|member| member == server)
    }

    fn candidates(&self) -> impl Iterator<Item = &str> {
        let own = Some(self.own.as_str()).filter(|own| !self.is_member(own));
        self.members().iter().map(String::as_str).chain(own)
    }

    fn failed_at(&self, server: &str) -> Option<Instant> {
        self.failures.iter().find(|(failed, _)| failed == server).map(|(_, at)| *at)
    }

    /// Whether a server has failed lately.
    pub(super) fn has_failed(&self, server: &str) -> bool {
        self.failed_at(server).is_some()
    }

    /// Whether all others have failed lately.
    pub(super) fn is_last_resort(&self, server: &str) -> bool {
        self.candidates().all(|other| other == server || self.has_failed(other))
    }

    /// Whether the control plane has another server that has not failed lately.
    pub(super) fn has_alternative(&self, server: &str, now: Instant) -> bool {
        let works = |other: &str| {
            self.failed_at(other).is_none_or(|failed| now.duration_since(failed) >= FAILURE_MEMORY)
        };
        self.are_several() && self.candidates().any(|other| other != server && works(other))
    }

    /// Records the failure of a server, and returns the one to use instead: the first in the client's order that has not failed lately,
    /// or else the one that failed first. None if there is no better one.
    pub(super) fn replace(&mut self, failed: &str, failure: Failure, now: Instant) -> Option<String> {
        self.failures.retain(|(server, at)| server != failed && now.duration_since(*at) < FAILURE_MEMORY);
        self.failures.push((failed.to_owned(), now));
        let order = |server: &str| (self.failed_at(server), !self.is_member(server), self.rank(server));
        let others = self.candidates().filter(|server| *server != failed);
        let next = others.min_by_key(|&server| order(server))?;
        // Without a quorum no server can write, but each still has the data for watches: changing would only interrupt them.
        let is_better = failure != Failure::OutOfService || !self.has_failed(next);
        is_better.then(|| next.to_owned())
    }

    /// Position of a server in the client's order.
    fn rank(&self, server: &str) -> u64 {
        // Its keys are constant, so a client keeps its order when it is restarted.
        let mut hasher = DefaultHasher::new();
        (&self.client, server).hash(&mut hasher);
        hasher.finish()
    }
}

/// Whether a URL leads to this machine.
fn is_loopback(server: &str) -> bool {
    let uri = server.parse::<Uri>().unwrap_or_default();
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    const A: &str = "https://10.0.0.1:6443";
    const B: &str = "https://10.0.0.2:6443";
    const C: &str = "https://10.0.0.3:6443";

    fn addresses(list: &[&str]) -> Vec<SocketAddr> {
        list.iter().map(|url| url.trim_start_matches("https://").parse().unwrap()).collect()
    }

    fn servers(client: &str) -> Servers {
        let mut servers = Servers::new(A, true);
        servers.set_members(client, &addresses(&[A, B, C]));
        servers
    }

    #[test]
    fn clients_of_a_failed_server_are_distributed_over_the_others() {
        let mut counts = BTreeMap::new();
        for client in 0..200 {
            let client = format!("n{client}");
            let choose = || servers(&client).replace(A, Failure::NotSent, Instant::now()).unwrap();
            let next = choose();
            assert_eq!(next, choose(), "the choice depends on the name only");
            *counts.entry(next).or_insert(0) += 1;
        }
        assert_eq!(counts.len(), 2);
        assert!(counts.values().all(|count| *count > 50), "{counts:?}");
    }

    #[test]
    fn a_server_that_failed_is_the_last_choice_for_some_time() {
        let (mut servers, start) = (servers("n1"), Instant::now());
        let second = servers.replace(A, Failure::NotSent, start).unwrap();
        assert!(!servers.is_last_resort(&second));
        let third = servers.replace(&second, Failure::NotSent, start + Duration::from_secs(1)).unwrap();
        assert!(third != A && third != second && servers.is_last_resort(&third));
        let fourth = servers.replace(&third, Failure::NotSent, start + Duration::from_secs(2)).unwrap();
        assert_eq!(fourth, A, "the oldest failure");
        let late = servers.replace(A, Failure::NotSent, start + Duration::from_secs(60)).unwrap();
        assert_eq!(late, second, "old failures do not count");
    }

    #[test]
    fn a_client_stays_while_no_server_has_a_quorum() {
        let (mut servers, now) = (servers("n1"), Instant::now());
        let second = servers.replace(A, Failure::OutOfService, now).unwrap();
        let third = servers.replace(&second, Failure::OutOfService, now).unwrap();
        assert_eq!(servers.replace(&third, Failure::OutOfService, now), None);
        assert!(servers.replace(&third, Failure::ConnectionLost, now).is_some());
    }

    #[test]
    fn an_alternative_has_not_failed_lately() {
        let (mut servers, start) = (servers("n1"), Instant::now());
        assert!(servers.has_alternative(A, start));
        let second = servers.replace(A, Failure::NotSent, start).unwrap();
        assert!(servers.has_alternative(&second, start), "the third one");
        let third = servers.replace(&second, Failure::NotSent, start).unwrap();
        assert!(!servers.has_alternative(&third, start));
        assert!(servers.has_alternative(&third, start + Duration::from_secs(60)));
        assert!(!Servers::new(A, true).has_alternative(A, start));
    }

    #[test]
    fn one_server_is_not_several() {
        let mut servers = Servers::new("https://cluster.example:6443", true);
        assert_eq!(servers.replace("https://cluster.example:6443", Failure::NotSent, Instant::now()), None);
        servers.set_members("n1", &addresses(&[A]));
        assert!(!servers.are_several());
        let next = servers.replace("https://cluster.example:6443", Failure::NotSent, Instant::now());
        assert_eq!(next.as_deref(), Some(A), "its other address");
    }

    #[test]
    fn loopback_addresses_are_those_of_another_machine() {
        let both = ["https://127.0.0.1:6443", B];
        let members = |own: &str| {
            let mut servers = Servers::new(own, true);
            servers.set_members("n1", &addresses(&both));
            servers.set_members("n1", &[]);
            servers.members
        };
        assert_eq!(members(A), [B]);
        for own in ["https://127.0.0.1:1", "https://localhost:6443", "https://[::1]:6443"] {
            assert_eq!(members(own), both);
        }
    }
}
