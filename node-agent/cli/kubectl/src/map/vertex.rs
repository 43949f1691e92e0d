//! The vertices of the map. Pure: no clock or I/O.

use crate::pods::Pods;
use skep_base::cidr::IpNet;
use skep_reports::Peer;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

/// A vertex of the map: a workload, a Service, or a group of all remaining peers of one kind. Such a group has two vertices, one for each
/// side, so that connections lead from left to right.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Vertex {
    /// Pods with the same owner, or a pod without one.
    Workload { namespace: String, name: String },
    /// A Service.
    Service { namespace: String, name: String },
    /// An Ingress or a route of Gateway API.
    Route { namespace: String, kind: String, name: String },
    /// The endpoints of the Service `default/kubernetes`. As a client, their machines if these are no nodes.
    ApiServer(Side),
    /// Processes of the cluster's nodes, and pods in their network.
    Nodes(Side),
    /// Pods whose names are not known, for example because they were deleted.
    Pods(Side),
    /// Servers outside the cluster with this name.
    Domain(String),
    /// Everything else.
    Outside(Side),
}

impl Vertex {
    /// The route that a node names `KIND/NAMESPACE/NAME`.
    pub(super) fn route(name: &str) -> Option<Self> {
        let mut parts = name.splitn(3, '/').map(str::to_owned);
        Some(Vertex::Route { kind: parts.next()?, namespace: parts.next()?, name: parts.next()? })
    }

    /// Its namespace, if it is an object.
    pub(super) fn namespace(&self) -> Option<&str> {
        match self {
            Vertex::Workload { namespace, .. }
            | Vertex::Service { namespace, .. }
            | Vertex::Route { namespace, .. } => Some(namespace),
            _ => None,
        }
    }
}

/// Which side of its connections a vertex is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Side {
    Client,
    Server,
}

impl Side {
    fn name(self) -> &'static str {
        match self {
            Side::Client => "client",
            Side::Server => "server",
        }
    }
}

/// The identifier in the page's data.
impl fmt::Display for Vertex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Vertex::Workload { namespace, name } => write!(f, "workload/{namespace}/{name}"),
            Vertex::Service { namespace, name } => write!(f, "service/{namespace}/{name}"),
            Vertex::Route { namespace, kind, name } => write!(f, "route/{namespace}/{kind}/{name}"),
            Vertex::ApiServer(side) => write!(f, "apiserver/{}", side.name()),
            Vertex::Nodes(side) => write!(f, "nodes/{}", side.name()),
            Vertex::Pods(side) => write!(f, "pods/{}", side.name()),
            Vertex::Domain(name) => write!(f, "domain/{name}"),
            Vertex::Outside(side) => write!(f, "outside/{}", side.name()),
        }
    }
}

impl FromStr for Vertex {
    type Err = ();

    fn from_str(id: &str) -> Result<Self, ()> {
        let side = |name: &str| [Side::Client, Side::Server].into_iter().find(|side| side.name() == name);
        let parts: Vec<&str> = id.splitn(3, '/').collect();
        Ok(match parts[..] {
            ["workload", namespace, name] => {
                Vertex::Workload { namespace: namespace.to_owned(), name: name.to_owned() }
            }
            ["service", namespace, name] => {
                Vertex::Service { namespace: namespace.to_owned(), name: name.to_owned() }
            }
            ["route", namespace, rest] => {
                let (kind, name) = rest.split_once('/').ok_or(())?;
                Vertex::Route {
                    namespace: namespace.to_owned(),
                    kind: kind.to_owned(),
                    name: name.to_owned(),
                }
            }
            ["apiserver", name] => Vertex::ApiServer(side(name).ok_or(())?),
            ["nodes", name] => Vertex::Nodes(side(name).ok_or(())?),
            ["pods", name] => Vertex::Pods(side(name).ok_or(())?),
            ["domain", name] => Vertex::Domain(name.to_owned()),
            ["outside", name] => Vertex::Outside(side(name).ok_or(())?),
            _ => return Err(()),
        })
    }
}

/// What is known about addresses.
#[derive(Clone, Copy)]
pub(super) struct Known<'a> {
    /// The cluster's pods.
    pub(super) pods: &'a Pods,
    /// Ranges of their addresses.
    pub(super) ranges: &'a [IpNet],
}

/// One end of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct End {
    /// Its vertex.
    pub(super) vertex: Vertex,
    /// Kind of the workload, if it is known.
    pub(super) kind: String,
    /// Name of the pod or node, or else the address.
    pub(super) name: String,
}

impl End {
    /// The end that a node reports.
    pub(super) fn of(peer: &Peer, side: Side, known: Known<'_>) -> Self {
        let workload = |namespace: &str, name: &str| Vertex::Workload {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        };
        let end =
            |vertex, kind: &str, name: &str| End { vertex, kind: kind.to_owned(), name: name.to_owned() };
        if let Some(pod) = known.pods.find(peer) {
            return end(workload(&pod.namespace, &pod.workload), &pod.kind, &pod.name);
        }
        if !peer.pod.is_empty() || !peer.workload.is_empty() {
            let owner = if peer.workload.is_empty() { &peer.pod } else { &peer.workload };
            let name = if peer.pod.is_empty() { &peer.address } else { &peer.pod };
            return end(workload(&peer.namespace, owner), "", name);
        }
        if !peer.node.is_empty() {
            return end(Vertex::Nodes(side), "", &peer.node);
        }
        let address = peer.address.parse::<IpAddr>();
        if address.is_ok_and(|address| known.ranges.iter().any(|range| range.contains(&address))) {
            return end(Vertex::Pods(side), "", &peer.address);
        }
        end(
            if peer.domain.is_empty() { Vertex::Outside(side) } else { Vertex::Domain(peer.domain.clone()) },
            "",
            &peer.address,
        )
    }

    /// What tells it from other ends, whichever node has reported it.
    pub(super) fn identity(&self) -> (&Vertex, &str) {
        (&self.vertex, &self.name)
    }

    /// The same machine as an API server.
    pub(super) fn into_api_server(self, side: Side) -> Self {
        End { vertex: Vertex::ApiServer(side), kind: String::new(), ..self }
    }

    /// Whether it is no pod or server outside whose name may still arrive.
    pub(super) fn is_known(&self) -> bool {
        !matches!(self.vertex, Vertex::Pods(_) | Vertex::Outside(Side::Server))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pods::Pod;

    #[test]
    fn identifiers_are_read_back() {
        for id in [
            "workload/shop/web",
            "service/shop/web",
            "route/shop/Ingress/web",
            "apiserver/server",
            "nodes/client",
            "nodes/server",
            "pods/server",
            "outside/client",
            "domain/example.com",
        ] {
            assert_eq!(id.parse::<Vertex>().unwrap().to_string(), id);
        }
        for other in ["", "workload/shop", "nodes", "nodes/both", "pod/shop/web"] {
            assert_eq!(other.parse::<Vertex>(), Err(()), "{other}");
        }
    }

    #[test]
    fn only_addresses_that_no_pod_can_have_are_outside() {
        let mut pods = Pods::default();
        pods.put(Pod {
            namespace: "shop".into(),
            name: "web-1".into(),
            workload: "web".into(),
            kind: "Deployment".into(),
            addresses: vec!["10.0.0.1".into()],
            ..Pod::default()
        });
        let ranges: [IpNet; 1] = ["10.0.0.0/16".parse().unwrap()];
        let of = |peer: &Peer| {
            let End { vertex, kind, name } =
                End::of(peer, Side::Server, Known { pods: &pods, ranges: &ranges });
            format!("{vertex} {kind} {name}")
        };
        let at = |address: &str| Peer { address: address.into(), ..Peer::default() };
        assert_eq!(of(&at("10.0.0.1")), "workload/shop/web Deployment web-1");
        assert_eq!(of(&at("10.0.0.2")), "pods/server  10.0.0.2");
        assert_eq!(of(&at("192.0.2.1")), "outside/server  192.0.2.1");
        assert_eq!(of(&Peer { node: "n1".into(), ..at("10.0.0.1") }), "nodes/server  n1");
        let reported = Peer { namespace: "a".into(), pod: "db-0".into(), ..at("10.0.0.3") };
        assert_eq!(of(&reported), "workload/a/db-0  db-0");
        assert_eq!(of(&Peer { workload: "db".into(), ..reported }), "workload/a/db  db-0");
    }
}
