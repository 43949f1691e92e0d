//! The fields of all kinds of policies.
//!
//! A missing field often matches everything, so an invalid one must not look as if it were missing. Hence the lists are [`Entries`], the
//! optional objects are [`Given`], and the values that a problem quotes are [`Raw`].

use skep_views::raw::{Entries, Given, Raw};
use skep_views::{Text, TextMap, strings, views};

views! {
    /// The metadata of a policy that [`skep_object::Meta`] lacks.
    pub struct Metadata {
        created: Text = "creationTimestamp",
        annotations: TextMap = "annotations",
    }

    /// `networking.k8s.io/v1`, NetworkPolicy.
    pub struct NetworkPolicy: View {
        api_version: Text = "apiVersion",
        metadata: Metadata = "metadata",
        spec: NetworkSpec = "spec",
    }

    /// The spec of a NetworkPolicy.
    pub struct NetworkSpec {
        pods: Raw = "podSelector",
        types: Box<[Text]> = "policyTypes",
        ingress: Entries<NetworkRule> = "ingress",
        egress: Entries<NetworkRule> = "egress",
    }

    /// A rule of a NetworkPolicy.
    pub struct NetworkRule {
        from: Entries<NetworkPeer> = "from",
        to: Entries<NetworkPeer> = "to",
        ports: Entries<NetworkPort> = "ports",
    }

    /// A peer in a NetworkPolicy.
    pub struct NetworkPeer {
        block: Given<IpBlock> = "ipBlock",
        namespaces: Raw = "namespaceSelector",
        pods: Raw = "podSelector",
    }

    /// A network without some of its parts.
    pub struct IpBlock {
        cidr: Raw = "cidr",
        except: Entries<Raw> = "except",
    }

    /// A port or a range of ports in a NetworkPolicy.
    pub struct NetworkPort {
        protocol: Raw = "protocol",
        first: Raw = "port",
        last: Raw = "endPort",
    }

    /// `policy.networking.k8s.io`, ClusterNetworkPolicy.
    pub struct ClusterPolicy: View {
        api_version: Text = "apiVersion",
        metadata: Metadata = "metadata",
        spec: ClusterSpec = "spec",
    }

    /// The spec of a ClusterNetworkPolicy.
    pub struct ClusterSpec {
        tier: ClusterTier = "tier",
        priority: i64 = "priority",
        subject: ClusterPeer = "subject",
        ingress: Entries<ClusterRule> = "ingress",
        egress: Entries<ClusterRule> = "egress",
    }

    /// `network.skep.dev/v1`, NodePolicy.
    pub struct NodePolicy: View {
        api_version: Text = "apiVersion",
        metadata: Metadata = "metadata",
        spec: NodeSpec = "spec",
    }

    /// The spec of a NodePolicy.
    pub struct NodeSpec {
        nodes: Raw = "nodeSelector",
        priority: i64 = "priority",
        ingress: Entries<ClusterRule> = "ingress",
    }

    /// A rule of a ClusterNetworkPolicy or of a NodePolicy.
    pub struct ClusterRule {
        name: Text = "name",
        /// In a NodePolicy: `Host`, `Services`, or empty for both.
        at: Text = "at",
        action: ClusterAction = "action",
        from: Entries<ClusterPeer> = "from",
        to: Entries<ClusterPeer> = "to",
        protocols: Entries<Protocol> = "protocols",
    }

    /// A peer in a ClusterNetworkPolicy, or its subject, which has only the first two fields.
    pub struct ClusterPeer {
        namespaces: Raw = "namespaces",
        pods: Given<Pods> = "pods",
        nodes: Raw = "nodes",
        networks: Entries<Raw> = "networks",
        domain_names: Entries<Raw> = "domainNames",
    }

    /// Some pods of some namespaces.
    pub struct Pods {
        namespaces: Raw = "namespaceSelector",
        pods: Raw = "podSelector",
    }

    /// The ports of one protocol, or a named port.
    pub struct Protocol {
        tcp: Given<ProtocolPorts> = "tcp",
        udp: Given<ProtocolPorts> = "udp",
        sctp: Given<ProtocolPorts> = "sctp",
        named_port: Text = "destinationNamedPort",
    }

    /// The ports of a protocol.
    pub struct ProtocolPorts {
        /// Without it, all ports match.
        destination: Given<Destination> = "destinationPort",
    }

    /// A port, or a range of ports.
    pub struct Destination {
        number: Raw = "number",
        range: Given<PortRange> = "range",
    }

    /// An inclusive range of ports.
    pub struct PortRange {
        start: Raw = "start",
        end: Raw = "end",
    }
}

strings! {
    /// Whether a ClusterNetworkPolicy decides before or after the NetworkPolicies.
    pub enum ClusterTier { Admin, Baseline }
}

strings! {
    /// What a rule of a ClusterNetworkPolicy does.
    pub enum ClusterAction { Accept, Deny, Pass }
}

/// The direction of a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Ingress,
    Egress,
}

impl Direction {
    /// The names of the field with the rules, and of a rule's field with the peers.
    pub(crate) fn fields(self) -> (&'static str, &'static str) {
        match self {
            Self::Ingress => ("ingress", "from"),
            Self::Egress => ("egress", "to"),
        }
    }
}
