//! Computes the address and protocol for requests to a pod, a node or a Service endpoint.

use skep_object::{Reason, Status};
use skep_views::{NodeDetails, PodDetails};
use std::net::IpAddr;

/// Transport security of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Security {
    /// Plain HTTP.
    Plain,
    /// TLS without certificate verification: pods have no certificate of a known CA.
    Unverified,
    /// Mutual TLS with certificates of the cluster CA, for the agent of this node. Its certificate must name the node.
    Agent(String),
    /// Mutual TLS with certificates of the cluster CA, for another API server.
    Server,
    /// A port of a node other than its agent's.
    Node {
        /// Whether it has TLS, which is not verified.
        secure: bool,
    },
}

/// A connection target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// An IP address or a host name.
    pub host: String,
    /// Port.
    pub port: u16,
    /// Transport security.
    pub security: Security,
    /// The agent that relays the connection, if it does not go directly.
    pub relay: Option<Box<Target>>,
}

impl Target {
    /// `host:port`, an IPv6 address in brackets.
    pub fn authority(&self) -> String {
        authority(&self.host, self.port)
    }
}

pub(crate) fn authority(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Default port of agents.
const AGENT_PORT: u16 = 10_250;

/// A name in the path of a proxy request: `NAME`, `NAME:PORT` or `SCHEME:NAME:PORT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProxyName<'a> {
    /// Whether the scheme is `https`.
    pub secure: bool,
    /// Name of the object; not empty.
    pub name: &'a str,
    /// Port by number or name, or empty.
    pub port: &'a str,
}

impl<'a> ProxyName<'a> {
    /// Parses a name; 400 if it is invalid. `what` is the kind, for the message.
    pub fn parse(id: &'a str, what: &str) -> Result<Self, Status> {
        let parts: Vec<&str> = id.split(':').collect();
        let (scheme, name, port) = match *parts.as_slice() {
            [name] => ("", name, ""),
            [name, port] => ("", name, port),
            [scheme, name, port] => (scheme, name, port),
            _ => ("?", "", ""),
        };
        if name.is_empty() || !matches!(scheme, "" | "http" | "https") {
            return Err(Status::bad_request(format!("invalid {what} request {id:?}")));
        }
        Ok(ProxyName { secure: scheme == "https", name, port })
    }

    fn security(&self) -> Security {
        if self.secure { Security::Unverified } else { Security::Plain }
    }

    /// The port number; the scheme's default port if none was given.
    fn number(&self) -> Result<u16, Status> {
        match self.port {
            "" => Ok(if self.secure { 443 } else { 80 }),
            text => text
                .parse()
                .ok()
                .filter(|port| *port > 0)
                .ok_or_else(|| unreachable(format!("dial tcp: lookup tcp/{text}: unknown port"))),
        }
    }
}

/// 503 for a target that cannot be reached.
pub fn unreachable(why: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("error trying to reach service: {why}"))
}

/// Whether the server may proxy to an address: not to loopback, link-local, multicast, broadcast or unspecified ones.
pub fn may_be_dialled(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => {
            !(v4.is_loopback()
                || v4.is_link_local()
                || v4.is_multicast()
                || v4.is_unspecified()
                || v4.is_broadcast())
        }
        IpAddr::V6(v6) => match v6.to_ipv4_mapped() {
            Some(v4) => may_be_dialled(v4.into()),
            None => {
                let link_local = (v6.segments()[0] & 0xffc0) == 0xfe80;
                !(v6.is_loopback() || v6.is_multicast() || v6.is_unspecified() || link_local)
            }
        },
    }
}

impl Security {
    /// Whether a connection may go to an address. A node reports its addresses itself; only its agent, which proves its name, may be on
    /// this machine's loopback interface.
    pub(crate) fn permits(&self, address: IpAddr) -> bool {
        match self {
            Security::Agent(_) => address.is_loopback() || may_be_dialled(address),
            Security::Node { .. } => may_be_dialled(address),
            Security::Plain | Security::Unverified | Security::Server => true,
        }
    }
}

fn not_allowed() -> Status {
    Status::bad_request("address not allowed")
}

/// The target of a pod: its first address, and by default the first declared container port.
pub fn pod(pod: &PodDetails, requested: &ProxyName<'_>) -> Result<Target, Status> {
    let first = pod.status.pod_ips.first().map(|one| &one.ip).filter(|ip| !ip.is_empty());
    let host = first.unwrap_or(&pod.status.pod_ip).as_str();
    let address: IpAddr = host.parse().map_err(|_| not_allowed())?;
    if !may_be_dialled(address) {
        return Err(not_allowed());
    }
    let declared = pod.spec.containers.iter().find_map(|container| container.ports.first());
    let port = match declared.filter(|_| requested.port.is_empty()) {
        Some(port) => port.container_port,
        None => requested.number()?,
    };
    Ok(Target { host: host.to_owned(), port, security: requested.security(), relay: None })
}

/// The target of a node's agent; its internal address is preferred.
pub fn agent(node: &NodeDetails) -> Result<Target, Status> {
    let of = |kind: &str| {
        let found = node.status.addresses.iter().find(|a| a.kind == kind);
        found.map(|a| a.address.as_str()).filter(|a| !a.is_empty())
    };
    let name = node.metadata.name.as_str();
    let host = ["InternalIP", "ExternalIP", "Hostname"].into_iter().find_map(of).ok_or_else(|| {
        Status::internal(format!("no preferred addresses found; node {name:?} has not reported any"))
    })?;
    let port = node.status.agent_port.filter(|port| *port > 0).unwrap_or(AGENT_PORT);
    Ok(Target { host: host.to_owned(), port, security: Security::Agent(name.to_owned()), relay: None })
}

/// The agent that relays to a pod, given its node; none for host-network pods, which are routable.
pub(crate) fn relay(pod: &PodDetails, node: &NodeDetails) -> Option<Box<Target>> {
    if pod.spec.host_network { None } else { agent(node).ok().map(Box::new) }
}

/// The target of a node: its agent by default or for the agent's port, otherwise the given port.
pub fn node(node: &NodeDetails, requested: &ProxyName<'_>) -> Result<Target, Status> {
    let agent = agent(node)?;
    if requested.port.is_empty() || requested.port == agent.port.to_string() {
        return Ok(agent);
    }
    Ok(Target { port: requested.number()?, security: Security::Node { secure: requested.secure }, ..agent })
}

/// 500 for a failed connection to a backend, with upstream's message.
pub fn backend_failure(why: impl std::fmt::Display) -> Status {
    Status::new(Reason::Unknown, format!("error dialing backend: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use skep_views::FromTree as _;

    #[test]
    fn proxy_names_are_parsed() {
        let named = |secure, name, port| ProxyName { secure, name, port };
        for (id, want) in [
            ("a", Some(named(false, "a", ""))),
            ("a:80", Some(named(false, "a", "80"))),
            ("http:a:", Some(named(false, "a", ""))),
            ("https:a:web", Some(named(true, "a", "web"))),
            ("ftp:a:1", None),
            (":80", None),
            ("a:b:c:d", None),
            ("", None),
        ] {
            assert_eq!(ProxyName::parse(id, "pod").ok(), want, "{id}");
        }
        assert_eq!(ProxyName::parse("::", "pod").unwrap_err().message, "invalid pod request \"::\"");
    }

    #[test]
    fn local_addresses_cannot_be_proxied_to() {
        for (address, want) in [
            ("10.0.0.1", true),
            ("192.168.1.1", true),
            ("fd00::1", true),
            ("127.0.0.1", false),
            ("169.254.169.254", false),
            ("224.0.0.1", false),
            ("0.0.0.0", false),
            ("255.255.255.255", false),
            ("::1", false),
            ("fe80::1", false),
            ("::ffff:127.0.0.1", false),
        ] {
            assert_eq!(may_be_dialled(address.parse().unwrap()), want, "{address}");
        }
    }

    #[test]
    fn pod_target_uses_first_address_and_declared_port() {
        let it = json!({"status": {"podIP": "10.1.0.2", "podIPs": [{"ip": "10.1.0.2"}, {"ip": "fd00::2"}]},
            "spec": {"containers": [{"name": "a"}, {"name": "b", "ports": [{"containerPort": 8080}]}]}});
        let to = |it: &Value, id: &str| {
            let target = pod(&PodDetails::from_tree(it), &ProxyName::parse(id, "pod").unwrap());
            target.map(|t| (t.authority(), t.security)).map_err(|s| (s.code, s.message))
        };
        assert_eq!(to(&it, "p"), Ok(("10.1.0.2:8080".into(), Security::Plain)));
        assert_eq!(to(&it, "p:81"), Ok(("10.1.0.2:81".into(), Security::Plain)));
        assert_eq!(to(&it, "https:p:444"), Ok(("10.1.0.2:444".into(), Security::Unverified)));
        let (code, message) = to(&it, "p:web").unwrap_err();
        assert_eq!(
            (code, message.as_str()),
            (503, "error trying to reach service: dial tcp: lookup tcp/web: unknown port")
        );
        let six = json!({"status": {"podIPs": [{"ip": "fd00::2"}]}});
        assert_eq!(to(&six, "https:p:").unwrap().0, "[fd00::2]:443");
        for ip in ["127.0.0.1", "", "169.254.169.254"] {
            let it = json!({"status": {"podIPs": [{"ip": ip}]}});
            assert_eq!(to(&it, "p").unwrap_err(), (400, "address not allowed".to_owned()));
        }
    }

    #[test]
    fn node_target_prefers_the_agent() {
        let it = json!({"metadata": {"name": "n"}, "status": {
            "addresses": [{"type": "Hostname", "address": "h"}, {"type": "InternalIP", "address": "10.0.0.1"}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": 10351}}}});
        let it = NodeDetails::from_tree(&it);
        let to = |id: &str| {
            let target = node(&it, &ProxyName::parse(id, "node").unwrap()).unwrap();
            (target.authority(), target.security)
        };
        assert_eq!(to("n"), ("10.0.0.1:10351".into(), Security::Agent("n".into())));
        assert_eq!(to("n:10351"), ("10.0.0.1:10351".into(), Security::Agent("n".into())));
        assert_eq!(to("n:9100"), ("10.0.0.1:9100".into(), Security::Node { secure: false }));
        assert_eq!(to("https:n:9100"), ("10.0.0.1:9100".into(), Security::Node { secure: true }));
        let host = json!({"status": {"addresses": [{"type": "Hostname", "address": "h"}]}});
        assert_eq!(agent(&NodeDetails::from_tree(&host)).unwrap().authority(), "h:10250");
        let pod = |on_host: bool| PodDetails::from_tree(&json!({"spec": {"hostNetwork": on_host}}));
        assert_eq!(relay(&pod(false), &it), agent(&it).ok().map(Box::new));
        assert_eq!(relay(&pod(true), &it), None);
        assert_eq!(agent(&NodeDetails::default()).unwrap_err().code, 500);
    }

    #[test]
    fn agents_have_routable_or_loopback_addresses() {
        let agent = Security::Agent("n1".into());
        for (address, expected) in [
            ("10.0.0.1", true),
            ("127.0.0.1", true),
            ("169.254.0.1", false),
            ("fe80::1", false),
            ("0.0.0.0", false),
        ] {
            assert_eq!(agent.permits(address.parse().unwrap()), expected, "{address}");
        }
    }
}
