//! Pure: all annotations and labels below `skep.dev`.

use skep_object::{domain, duration};

/// The two maps of an object's metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Map {
    Annotation,
    Label,
}

impl Map {
    /// The field in the metadata, and the word for one entry.
    pub(super) fn names(self) -> (&'static str, &'static str) {
        match self {
            Map::Annotation => ("annotations", "annotation"),
            Map::Label => ("labels", "label"),
        }
    }
}

/// The valid values of a key.
#[derive(Clone, Copy, Debug)]
pub(super) enum Values {
    Any,
    /// One of these words; the empty value stands for the default.
    OneOf(&'static [&'static str]),
    Duration,
    Domains,
    Routes,
    /// Those that the gateway reads.
    OfGateway,
}

impl Values {
    /// What a value must be, if it is not.
    pub(super) fn wanted(self, key: &str, value: &str) -> Option<String> {
        let is_domain = |entry: &str| {
            let (name, port) = entry.split_once(':').unwrap_or((entry, "1"));
            let (port, protocol) = port.split_once('/').unwrap_or((port, "TCP"));
            domain::pattern(name).is_some()
                && port.parse::<u16>().is_ok_and(|port| port > 0)
                && ["TCP", "UDP", "SCTP"].contains(&protocol)
        };
        let entries = || value.split(',').map(str::trim).filter(|entry| !entry.is_empty());
        let (is_valid, wanted) = match self {
            Values::Any => return None,
            Values::OfGateway => return skep_routes::wanted_value(key, value).map(str::to_owned),
            Values::OneOf(words) => {
                return (!value.is_empty() && !words.contains(&value)).then(|| words.join(" or "));
            }
            Values::Duration => (duration::parse_signed(value).is_ok(), "a duration such as 5s"),
            Values::Domains => (entries().all(is_domain), "a list like api.example.com:443, *.example.org"),
            Values::Routes => (
                entries().flat_map(str::split_whitespace).all(|route| route.starts_with('/')),
                "a list like /users/{name},/files/*",
            ),
        };
        (!is_valid).then(|| wanted.to_owned())
    }
}

/// A key.
pub(super) struct Row {
    pub(super) map: Map,
    pub(super) key: &'static str,
    /// The kinds on which it has an effect, separated by spaces; none for a key that Skep writes.
    pub(super) kinds: &'static str,
    pub(super) values: Values,
}

const fn annotation(key: &'static str, kinds: &'static str, values: Values) -> Row {
    Row { map: Map::Annotation, key, kinds, values }
}

/// An annotation that Skep writes.
const fn own(key: &'static str) -> Row {
    annotation(key, "", Values::Any)
}

const SWITCH: Values = Values::OneOf(&["true", "false"]);
const CLASSES: &str = "IngressClass GatewayClass";
const INGRESSES: &str = "Ingress IngressClass";
const ROUTES: &str = "Ingress IngressClass HTTPRoute GRPCRoute";

/// A test compares this table with the source and the manual.
#[rustfmt::skip]
pub(super) const ROWS: &[Row] = &[
    annotation("gateway.skep.dev/acme", "Ingress IngressClass Gateway ListenerSet", SWITCH),
    annotation("gateway.skep.dev/address", "IngressClass", Values::Any),
    annotation("gateway.skep.dev/auth-ca", INGRESSES, Values::Any),
    annotation("gateway.skep.dev/auth-servers", "IngressClass", Values::Any),
    annotation("gateway.skep.dev/client-address-header", CLASSES, Values::OfGateway),
    annotation("gateway.skep.dev/default-certificate", "IngressClass", Values::OfGateway),
    annotation("gateway.skep.dev/external-names", "IngressClass", Values::OfGateway),
    annotation("gateway.skep.dev/hsts", INGRESSES, Values::OfGateway),
    annotation("gateway.skep.dev/https-redirect", INGRESSES, Values::OfGateway),
    annotation("gateway.skep.dev/proxy-protocol", CLASSES, Values::OfGateway),
    annotation("gateway.skep.dev/rate-limit", ROUTES, Values::OfGateway),
    annotation("gateway.skep.dev/share-hosts-with", "Ingress", Values::Any),
    annotation("gateway.skep.dev/share-ports", "Gateway", SWITCH),
    annotation("gateway.skep.dev/share-with", "Service", Values::Any),
    annotation("gateway.skep.dev/shared-address", "IngressClass", Values::OfGateway),
    annotation("gateway.skep.dev/shared-secrets", "IngressClass", Values::OfGateway),
    annotation("gateway.skep.dev/total-rate-limit", ROUTES, Values::OfGateway),
    annotation("gateway.skep.dev/trusted-proxies", CLASSES, Values::OfGateway),
    annotation("gateway.skep.dev/verify-servers", INGRESSES, Values::OfGateway),
    annotation("network.skep.dev/release-addresses", "AddressPool", SWITCH),
    annotation("network.skep.dev/wireguard-rotate", "Node", Values::Any),
    annotation("skep.dev/allow-any-source", "Pod", SWITCH),
    annotation("skep.dev/backend-selection", "Service", Values::OneOf(&["consistent-hash"])),
    annotation("skep.dev/egress-domains", "NetworkPolicy", Values::Domains),
    annotation("skep.dev/endpoint-removal-timeout", "Pod", Values::Duration),
    annotation("skep.dev/http-metrics", "Pod", SWITCH),
    annotation("skep.dev/report-only", "NetworkPolicy ClusterNetworkPolicy NodePolicy", SWITCH),
    annotation("skep.dev/request-metrics", "Pod Namespace", SWITCH),
    annotation("skep.dev/restrict-lookups", "NetworkPolicy ClusterNetworkPolicy", SWITCH),
    annotation("skep.dev/routes", "Pod", Values::Routes),
    annotation("skep.dev/service-translation", "Pod", Values::OneOf(&["packet", "socket"])),
    annotation("skep.dev/unreachable-nodes", "Service", Values::OneOf(&["keep"])),
    Row { map: Map::Label, key: "skep.dev/allow-any-source", kinds: "Namespace", values: SWITCH },
    Row { map: Map::Label, key: "skep.dev/report-only", kinds: "Namespace", values: SWITCH },

    Row { map: Map::Label, ..own("gateway.skep.dev/gateway") },
    own("gateway.skep.dev/acme-directory"),
    own("gateway.skep.dev/acme-failure"),
    own("gateway.skep.dev/acme-retry"),
    own("gateway.skep.dev/earlier-classes"),
    own("gateway.skep.dev/host-owners"),
    own("network.skep.dev/wireguard-key"),
    own("network.skep.dev/wireguard-key-created"),
    own("network.skep.dev/wireguard-scope"),
    own("skep.dev/awaits-owners"),
    own("skep.dev/former-token"),
    own("skep.dev/keep-deleted-for"),
    own("skep.dev/kept-until"),
    own("skep.dev/load-balancer-ports"),
    own("skep.dev/local-storage-class-created"),
    own("skep.dev/local-volume-move"),
    own("skep.dev/local-volume-node"),
    own("skep.dev/local-volume-requests"),
    own("skep.dev/local-volume-terms"),
    own("skep.dev/local-volumes"),
    own("skep.dev/machine-id"),
    own("skep.dev/manifest"),
    own("skep.dev/pod-cidr-shortage"),
    own("skep.dev/pod-restarts"),
    own("skep.dev/rotation"),
    own("skep.dev/rotation-completed"),
];
