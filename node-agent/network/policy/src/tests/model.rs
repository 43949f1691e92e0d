//! A plain model: decides a connection by reading the policies, without tables, classes and sets of ports.

use std::net::IpAddr;

use serde_json::Value;
use skep_abi::proto::{SCTP, TCP, UDP};
use skep_object::Object;

use super::{Connection, Direction, labels, port as named};
use crate::{Cluster, Labels, NamedPort, Pod};

/// The policies of a cluster.
pub(super) struct Model<'a> {
    cluster: &'a Cluster,
    /// Namespace and `spec` of each NetworkPolicy.
    network: Vec<(Box<str>, Value)>,
    /// `spec` of each ClusterNetworkPolicy, by priority.
    global: Vec<Value>,
}

/// What a rule is compared with.
struct Traffic<'a> {
    cluster: &'a Cluster,
    address: IpAddr,
    /// The pod CIDR in which a DNS server is taken to be.
    range: Option<(IpAddr, u8)>,
    /// The pod with this address.
    peer: Option<&'a Pod>,
    server: &'a [NamedPort],
    proto: u8,
    port: u16,
}

impl<'a> Model<'a> {
    /// Reads the policies.
    pub(super) fn new(cluster: &'a Cluster) -> Self {
        let spec = |object: &Object| object.value()["spec"].take();
        let network = cluster.policies.iter().map(|one| (one.meta().namespace.clone(), spec(one))).collect();
        let mut global: Vec<Value> = cluster.cluster_policies.iter().map(|one| spec(one)).collect();
        global.sort_by_key(|spec| spec["priority"].as_u64());
        Self { cluster, network, global }
    }

    /// Whether the policies allow a connection.
    pub(super) fn allows(&self, connection: &Connection) -> bool {
        let ranges =
            self.cluster.pod_ranges.iter().filter(|(base, _)| base.is_ipv4() == connection.peer.is_ipv4());
        self.allows_in(connection, None)
            || ranges.into_iter().any(|range| self.allows_in(connection, Some(*range)))
    }

    /// The same if a DNS server also has all addresses of this range.
    fn allows_in(&self, connection: &Connection, mut range: Option<(IpAddr, u8)>) -> bool {
        let Connection { peer: address, proto, mut port, direction, .. } = *connection;
        let local = self.cluster.local.iter().find(|local| local.ifindex == connection.pod).unwrap();
        let Some(pod) = local.pod.as_deref() else { return false };
        let dns = Pod {
            namespace: "kube-system".into(),
            labels: labels(&[("k8s-app", "kube-dns")]),
            ports: [named("dns", UDP, 53), named("dns-tcp", TCP, 53)].into(),
        };
        let mut peer = self.cluster.addresses.get(&address).map(|pod| &**pod);
        let is_dns = self.cluster.dns.iter().any(|server| server.address == address && server.port == port);
        if is_dns && [TCP, UDP].contains(&proto) {
            (peer, port) = (Some(&dns), 53);
        } else {
            range = None;
        }
        let server = if direction == Direction::Ingress { Some(pod) } else { peer };
        let server = server.map(|server| &*server.ports).unwrap_or_default();
        let traffic = Traffic { cluster: self.cluster, address, range, peer, server, proto, port };
        let (rules, side) =
            if direction == Direction::Ingress { ("ingress", "from") } else { ("egress", "to") };

        match self.global_action(&traffic, pod, "Admin", rules, side) {
            Some("Accept") => return true,
            Some("Deny") => return false,
            _ => {}
        }
        if let Some(is_allowed) = self.network_verdict(&traffic, pod, rules, side) {
            return is_allowed;
        }
        self.global_action(&traffic, pod, "Baseline", rules, side) != Some("Deny")
    }

    /// The action of the first rule of ClusterNetworkPolicies in a tier that matches.
    fn global_action(
        &self,
        traffic: &Traffic<'_>,
        pod: &Pod,
        tier: &str,
        rules: &str,
        side: &str,
    ) -> Option<&str> {
        let applies =
            |spec: &&Value| spec["tier"] == tier && is_selected(self.cluster, &spec["subject"], pod);
        let mut rules = self.global.iter().filter(applies).flat_map(|spec| list(&spec[rules]));
        let rule = rules.find(|rule| {
            let protocols = list(&rule["protocols"]);
            list(&rule[side]).iter().any(|peer| is_global_peer(traffic, peer))
                && (protocols.is_empty() || protocols.iter().any(|one| is_protocol(traffic, one)))
        });
        rule?["action"].as_str()
    }

    /// What NetworkPolicies say; none if none selects the pod for this direction.
    fn network_verdict(&self, traffic: &Traffic<'_>, pod: &Pod, rules: &str, side: &str) -> Option<bool> {
        let mut verdict = None;
        for (namespace, spec) in &self.network {
            let types = list(&spec["policyTypes"]);
            let applies = if types.is_empty() {
                rules == "ingress" || !list(&spec["egress"]).is_empty()
            } else {
                types.iter().any(|one| one.as_str().unwrap().to_lowercase() == rules)
            };
            if !applies || *namespace != pod.namespace || !matches(&spec["podSelector"], &pod.labels) {
                continue;
            }
            let is_allowed = list(&spec[rules]).iter().any(|rule| {
                let (peers, ports) = (list(&rule[side]), list(&rule["ports"]));
                (peers.is_empty() || peers.iter().any(|peer| is_peer(traffic, peer, namespace)))
                    && (ports.is_empty() || ports.iter().any(|port| is_port(traffic, port)))
            });
            verdict = Some(is_allowed || verdict == Some(true));
        }
        verdict
    }
}

/// Whether a peer of a ClusterNetworkPolicy matches.
fn is_global_peer(traffic: &Traffic<'_>, peer: &Value) -> bool {
    traffic.peer.is_some_and(|pod| is_selected(traffic.cluster, peer, pod))
        || list(&peer["networks"]).iter().any(|network| is_in_block(traffic, network, &[]))
        || list(&peer["domainNames"]).iter().any(|pattern| has_name(traffic, pattern))
}

/// Whether the address belongs to a DNS name that matches.
fn has_name(traffic: &Traffic<'_>, pattern: &Value) -> bool {
    let pattern = pattern.as_str().unwrap();
    let matches = |name: &str| match pattern.strip_prefix('*') {
        Some(end) => name.ends_with(end),
        None => name == pattern,
    };
    let mut domains = traffic.cluster.domains.iter();
    domains.any(|(name, addresses)| addresses.contains(&traffic.address) && matches(name))
}

/// Whether `namespaces` or `pods` select a pod.
fn is_selected(cluster: &Cluster, selectors: &Value, pod: &Pod) -> bool {
    let namespace = &cluster.namespaces[&pod.namespace];
    if !selectors["namespaces"].is_null() {
        return matches(&selectors["namespaces"], namespace);
    }
    let pods = &selectors["pods"];
    !pods.is_null()
        && matches(&pods["namespaceSelector"], namespace)
        && matches(&pods["podSelector"], &pod.labels)
}

fn is_protocol(traffic: &Traffic<'_>, protocol: &Value) -> bool {
    if let Some(name) = protocol["destinationNamedPort"].as_str() {
        return traffic.has_name(name, None);
    }
    let field = match traffic.proto {
        TCP => "tcp",
        UDP => "udp",
        SCTP => "sctp",
        _ => return false,
    };
    let port = &protocol[field]["destinationPort"];
    let (start, end) = match &port["range"] {
        Value::Null => (&port["number"], &port["number"]),
        range => (&range["start"], &range["end"]),
    };
    let is_in_range = port.is_null() || (number(start)..=number(end)).contains(&u64::from(traffic.port));
    !protocol[field].is_null() && is_in_range
}

/// Whether a peer of a NetworkPolicy matches.
fn is_peer(traffic: &Traffic<'_>, peer: &Value, namespace: &str) -> bool {
    let block = &peer["ipBlock"];
    if !block.is_null() {
        return is_in_block(traffic, &block["cidr"], list(&block["except"]));
    }
    let Some(pod) = traffic.peer else { return false };
    let is_in_namespace = match &peer["namespaceSelector"] {
        Value::Null => *pod.namespace == *namespace,
        selector => matches(selector, &traffic.cluster.namespaces[&pod.namespace]),
    };
    is_in_namespace && matches(&peer["podSelector"], &pod.labels)
}

fn is_port(traffic: &Traffic<'_>, port: &Value) -> bool {
    let proto = match port["protocol"].as_str().unwrap_or("TCP") {
        "UDP" => UDP,
        "SCTP" => SCTP,
        _ => TCP,
    };
    let is_number = match &port["port"] {
        Value::Null => true,
        Value::String(name) => return traffic.has_name(name, Some(proto)),
        first if port["endPort"].is_null() => number(first) == u64::from(traffic.port),
        first => (number(first)..=number(&port["endPort"])).contains(&u64::from(traffic.port)),
    };
    proto == traffic.proto && is_number
}

impl Traffic<'_> {
    /// Whether it goes to the server's port with this name.
    fn has_name(&self, name: &str, proto: Option<u8>) -> bool {
        let is_port = |port: &NamedPort| {
            (&*port.name, port.protocol, port.port) == (name, proto.unwrap_or(self.proto), self.port)
        };
        self.server.iter().any(is_port) && proto.is_none_or(|proto| proto == self.proto)
    }
}

fn matches(selector: &Value, labels: &Labels) -> bool {
    let label = |key: &Value| labels.get(key.as_str().unwrap()).map(|value| &**value);
    let mut required = selector["matchLabels"].as_object().into_iter().flatten();
    required.all(|(key, value)| labels.get(key.as_str()).map(|value| &**value) == value.as_str())
        && list(&selector["matchExpressions"]).iter().all(|expression| {
            let label = label(&expression["key"]);
            let is_listed =
                label.is_some_and(|label| list(&expression["values"]).iter().any(|value| value == label));
            match expression["operator"].as_str().unwrap() {
                "In" => is_listed,
                "NotIn" => !is_listed,
                "Exists" => label.is_some(),
                _ => label.is_none(),
            }
        })
}

fn is_in_block(traffic: &Traffic<'_>, cidr: &Value, except: &[Value]) -> bool {
    let has = |address| is_within(cidr, address) && !except.iter().any(|except| is_within(except, address));
    let parts = |cidr: &Value| {
        let (base, length) = cidr.as_str().unwrap().split_once('/').unwrap();
        (base.parse::<IpAddr>().unwrap(), length.parse::<u8>().unwrap())
    };
    let has_all = |(base, length): (IpAddr, u8)| {
        let range = Value::from(format!("{base}/{length}"));
        has(base)
            && parts(cidr).1 <= length
            && !except.iter().any(|except| is_within(&range, parts(except).0))
    };
    has(traffic.address) || traffic.range.is_some_and(has_all)
}

fn is_within(cidr: &Value, address: IpAddr) -> bool {
    let (base, length) = cidr.as_str().unwrap().split_once('/').unwrap();
    let length: u32 = length.parse().unwrap();
    match (base.parse::<IpAddr>().unwrap(), address) {
        (IpAddr::V4(base), IpAddr::V4(address)) => {
            (base.to_bits() ^ address.to_bits()).checked_shr(32 - length).unwrap_or(0) == 0
        }
        (IpAddr::V6(base), IpAddr::V6(address)) => {
            (base.to_bits() ^ address.to_bits()).checked_shr(128 - length).unwrap_or(0) == 0
        }
        _ => false,
    }
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap()
}
