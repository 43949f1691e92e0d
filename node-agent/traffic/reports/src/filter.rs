//! Which traffic a user asks about. Nodes and clients apply the same conditions.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::figures::Subject;
use crate::traffic::{FlowEvent, Peer, ServiceName};

/// Who talks to whom, in figures or in an event.
#[derive(Clone, Copy, Debug)]
pub struct Sides<'a> {
    pub(crate) peers: [&'a Peer; 2],
    service: Option<&'a ServiceName>,
    port: u16,
    /// The name in a DNS query.
    asked: &'a str,
    /// The namespace of an Ingress or route.
    of_route: &'a str,
}

impl<'a> From<&'a Subject> for Sides<'a> {
    fn from(subject: &'a Subject) -> Self {
        let route = Some(&subject.name).filter(|_| subject.measure == crate::Measure::Routed);
        let of_route = route.and_then(|name| name.split('/').nth(1)).unwrap_or_default();
        let (peers, service) = ([&subject.client, &subject.server], subject.service.as_ref());
        Sides { peers, service, port: subject.port, asked: "", of_route }
    }
}

impl<'a> From<&'a FlowEvent> for Sides<'a> {
    fn from(event: &'a FlowEvent) -> Self {
        let asked = event.query.as_ref().map_or("", |query| &query.name);
        let port = if event.query.is_some() { 53 } else { event.server_port };
        Sides {
            peers: [&event.client, &event.server],
            service: event.service.as_ref(),
            port,
            asked,
            of_route: "",
        }
    }
}

impl Sides<'_> {
    /// Whether a side, the Service or the route is in a namespace.
    #[must_use]
    pub fn is_in(&self, namespace: &str) -> bool {
        let service = self.service.map(|service| service.namespace.as_str());
        let mut all =
            self.peers.iter().map(|peer| peer.namespace.as_str()).chain(service).chain([self.of_route]);
        !namespace.is_empty() && all.any(|one| one == namespace)
    }

    fn has_peer(&self, wanted: &str) -> bool {
        if let Some(network) = network(wanted) {
            return self
                .peers
                .iter()
                .any(|peer| peer.address.parse().is_ok_and(|ip: IpAddr| network.contains(&ip)));
        }
        let (namespace, name) =
            wanted.split_once('/').map_or((None, wanted), |(one, name)| (Some(one), name));
        let is = |own: &str, names: &[&String]| {
            namespace.is_none_or(|namespace| namespace == own) && names.iter().any(|one| *one == name)
        };
        self.peers
            .iter()
            .any(|peer| is(&peer.namespace, &[&peer.pod, &peer.workload, &peer.service, &peer.node]))
            || self.service.is_some_and(|service| is(&service.namespace, &[&service.name]))
    }

    fn has_name(&self, wanted: &str) -> bool {
        let plain =
            |name: &str| format!(".{}", name.trim_start_matches('*').trim_matches('.').to_lowercase());
        let [_, server] = self.peers;
        [&server.domain, self.asked]
            .iter()
            .any(|name| !name.is_empty() && plain(name).ends_with(&plain(wanted)))
    }
}

/// An address or a CIDR.
pub(crate) fn network(text: &str) -> Option<IpNet> {
    text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))
}

/// Conditions, all of which must hold. Of the values of one condition, one must match.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrafficFilter {
    /// Namespaces, see [`Sides::is_in`].
    pub namespaces: Vec<String>,
    /// Either side: an address, a CIDR, or the name of a pod, workload, Service or node, which may have its namespace before a slash.
    pub peers: Vec<String>,
    /// The server's port.
    pub ports: Vec<u16>,
    /// The DNS name of the server or in a query, or a domain above it.
    pub names: Vec<String>,
}

fn any<T>(values: &[T], matches: impl FnMut(&T) -> bool) -> bool {
    values.is_empty() || values.iter().any(matches)
}

impl TrafficFilter {
    /// Whether all conditions hold.
    pub fn admits<'a>(&self, sides: impl Into<Sides<'a>>) -> bool {
        self.holds(sides.into(), false)
    }

    /// Whether they may hold once a client has named the pods of which a node knows only the address.
    pub fn may_admit<'a>(&self, sides: impl Into<Sides<'a>>) -> bool {
        let sides = sides.into();
        self.holds(sides, sides.peers.iter().any(|peer| peer.is_nameless()))
    }

    fn holds(&self, sides: Sides<'_>, may_be_any_pod: bool) -> bool {
        any(&self.ports, |port| *port == sides.port)
            && any(&self.namespaces, |namespace| may_be_any_pod || sides.is_in(namespace))
            && any(&self.peers, |peer| sides.has_peer(peer) || (may_be_any_pod && network(peer).is_none()))
            && any(&self.names, |name| sides.has_name(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_condition_matches_what_users_write() {
        let (namespace, pod, workload) = ("shop".into(), "web-1".into(), "web".into());
        let client = Peer { address: "10.0.0.1".into(), namespace, pod, workload, ..Peer::default() };
        let server =
            Peer { address: "2001:db8::1".into(), domain: "api.Example.com".into(), ..Peer::default() };
        let subject = Subject { client, server, port: 443, ..Subject::default() };
        let peer = |text: &str| TrafficFilter { peers: vec![text.into()], ..TrafficFilter::default() };
        for text in ["web", "web-1", "shop/web", "10.0.0.1", "10.0.0.0/8", "2001:db8:0::1", "2001:db8::/32"] {
            assert!(peer(text).admits(&subject), "{text}");
        }
        for text in ["we", "other/web", "shop", "10.0.0.10", "11.0.0.0/8"] {
            assert!(!peer(text).may_admit(&subject), "{text}");
        }
        let name = |text: &str| {
            TrafficFilter { names: vec![text.into()], ..TrafficFilter::default() }.admits(&subject)
        };
        assert_eq!(
            ["api.example.com.", "example.com", "*.example.com", "ample.com"].map(name),
            [true, true, true, false]
        );
        assert!(!TrafficFilter { ports: vec![80], ..peer("web") }.admits(&subject));
        let nameless = Subject { server: Peer { address: "10.0.1.1".into(), ..Peer::default() }, ..subject };
        let results = |text| (peer(text).admits(&nameless), peer(text).may_admit(&nameless));
        assert_eq!(["db", "10.0.2.1"].map(results), [(false, true), (false, false)]);
    }
}
