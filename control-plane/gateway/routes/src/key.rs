//! The kinds that the plan reads, and the names of their objects.

use skep_client::Collection;
use skep_object::Object;
use std::fmt;
use std::sync::Arc;

/// The API group of Gateway API.
pub const GATEWAY_API: &str = "gateway.networking.k8s.io";
const TRAEFIK: &str = "traefik.io";
/// The group of Traefik before version 3.
const TRAEFIK_2: &str = "traefik.containo.us";

/// Namespace (empty for cluster-scoped objects) and name.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name {
    /// The namespace.
    pub namespace: Arc<str>,
    /// The name.
    pub name: Arc<str>,
}

impl Name {
    /// From its parts.
    pub fn new(namespace: &str, name: &str) -> Self {
        Name { namespace: namespace.into(), name: name.into() }
    }

    /// Of an object.
    pub fn of(object: &Object) -> Self {
        Name::new(&object.meta().namespace, &object.meta().name)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// An object of a kind.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    /// The kind.
    pub kind: Kind,
    /// Namespace and name.
    pub name: Name,
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind.name(), self.name)
    }
}

macro_rules! kinds {
    ($($kind:ident = $name:literal, $group:expr, $resource:literal;)*) => {
        /// A kind that routes consist of or refer to.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Kind {
            $(#[doc = $name] $kind,)*
        }

        impl Kind {
            const ALL: &[Kind] = &[$(Kind::$kind),*];

            /// Name, group and resource.
            const fn row(self) -> (&'static str, &'static str, &'static str) {
                match self {
                    $(Kind::$kind => ($name, $group, $resource),)*
                }
            }
        }
    };
}

kinds! {
    Secret = "Secret", "", "secrets";
    ConfigMap = "ConfigMap", "", "configmaps";
    Namespace = "Namespace", "", "namespaces";
    Service = "Service", "", "services";
    IngressClass = "IngressClass", "networking.k8s.io", "ingressclasses";
    Ingress = "Ingress", "networking.k8s.io", "ingresses";
    Middleware = "Middleware", TRAEFIK, "middlewares";
    TlsOption = "TLSOption", TRAEFIK, "tlsoptions";
    ServersTransport = "ServersTransport", TRAEFIK, "serverstransports";
    IngressRoute = "IngressRoute", TRAEFIK, "ingressroutes";
    IngressRouteTcp = "IngressRouteTCP", TRAEFIK, "ingressroutetcps";
    OldMiddleware = "Middleware", TRAEFIK_2, "middlewares";
    OldTlsOption = "TLSOption", TRAEFIK_2, "tlsoptions";
    OldServersTransport = "ServersTransport", TRAEFIK_2, "serverstransports";
    OldIngressRoute = "IngressRoute", TRAEFIK_2, "ingressroutes";
    OldIngressRouteTcp = "IngressRouteTCP", TRAEFIK_2, "ingressroutetcps";
    GatewayClass = "GatewayClass", GATEWAY_API, "gatewayclasses";
    Gateway = "Gateway", GATEWAY_API, "gateways";
    ListenerSet = "ListenerSet", GATEWAY_API, "listenersets";
    ReferenceGrant = "ReferenceGrant", GATEWAY_API, "referencegrants";
    BackendTlsPolicy = "BackendTLSPolicy", GATEWAY_API, "backendtlspolicies";
    HttpRoute = "HTTPRoute", GATEWAY_API, "httproutes";
    GrpcRoute = "GRPCRoute", GATEWAY_API, "grpcroutes";
    TlsRoute = "TLSRoute", GATEWAY_API, "tlsroutes";
    TcpRoute = "TCPRoute", GATEWAY_API, "tcproutes";
    UdpRoute = "UDPRoute", GATEWAY_API, "udproutes";
}

impl Kind {
    /// The kinds whose objects the plan needs from all namespaces: all but Secrets and ConfigMaps.
    pub fn followed() -> impl Iterator<Item = Kind> {
        Kind::ALL.iter().copied().filter(|kind| !matches!(kind, Kind::Secret | Kind::ConfigMap))
    }

    /// The kind of a [`Kind::name`]; of Traefik's, that of the present group.
    pub fn named(name: &str) -> Option<Kind> {
        Kind::ALL.iter().copied().find(|kind| kind.name() == name)
    }

    /// The kind of a [`Kind::collection`].
    pub fn of(collection: &Collection) -> Option<Kind> {
        Kind::ALL.iter().copied().find(|kind| kind.collection() == *collection)
    }

    pub(crate) fn is_route(self) -> bool {
        matches!(self, Kind::HttpRoute | Kind::GrpcRoute | Kind::TlsRoute | Kind::TcpRoute | Kind::UdpRoute)
    }

    /// As in objects: `HTTPRoute`.
    pub const fn name(self) -> &'static str {
        self.row().0
    }

    /// The API group.
    pub const fn group(self) -> &'static str {
        self.row().1
    }

    /// Whether the kind exists only once somebody has applied its definition.
    pub fn is_custom(self) -> bool {
        self.group() == GATEWAY_API || self.is_of_traefik()
    }

    /// Whether the kind is Traefik's. Its objects only affect Ingresses, and get no status.
    pub fn is_of_traefik(self) -> bool {
        matches!(self.group(), TRAEFIK | TRAEFIK_2)
    }

    /// A kind of Traefik in the present group and in the former one, which mean the same. Any other kind is there twice.
    pub(crate) fn in_both_groups(self) -> [Kind; 2] {
        let of = |group| {
            Kind::ALL.iter().copied().find(|kind| (kind.name(), kind.group()) == (self.name(), group))
        };
        [TRAEFIK, TRAEFIK_2].map(|group| if self.is_of_traefik() { of(group).unwrap_or(self) } else { self })
    }

    /// The collection in all namespaces.
    pub fn collection(self) -> Collection {
        Collection::of(self.group(), if self.is_of_traefik() { "v1alpha1" } else { "v1" }, self.row().2)
    }

    /// An object of this kind.
    pub fn key(self, namespace: &str, name: &str) -> Key {
        Key { kind: self, name: Name::new(namespace, name) }
    }
}
