//! Services as backends.

use crate::controllers::is_of_controller;
use crate::json::list;
use crate::table::Upstream;
use crate::{Name, Problem};
use serde_json::{Value, json};
use skep_object::Object;
use skep_views::service::{Port, TargetPort};
use skep_views::{ServiceDetails, View};
use std::collections::BTreeMap;
use std::fmt;

/// The annotation of a Service with the namespaces whose Ingresses may send requests to it, or `*`.
pub(crate) const SHARE_SERVICE: &str = "gateway.skep.dev/share-with";

/// The annotation by which a Service keeps the endpoints of unreachable nodes, and its only value. The dataplane reads it, too.
const KEEP_UNREACHABLE: (&str, &str) = ("skep.dev/unreachable-nodes", "keep");

/// Traefik reads annotations of Services as well as of Ingresses.
pub(crate) const TRAEFIK_PREFIX: &str = "traefik.ingress.kubernetes.io/";

/// How a backend names a port of its Service.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WantedPort<'a> {
    Name(&'a str),
    Number(u16),
}

impl WantedPort<'_> {
    pub(crate) fn number(self) -> Option<u16> {
        if let WantedPort::Number(number) = self { Some(number) } else { None }
    }
}

impl fmt::Display for WantedPort<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            WantedPort::Name(name) => write!(f, "{name:?}"),
            WantedPort::Number(number) => write!(f, "{number}"),
        }
    }
}

/// What the plan knows of a Service.
pub(crate) struct Service {
    pub(crate) ports: Vec<ServicePort>,
    /// The name for which it stands. That could lead to any address that the gateway reaches, also in other namespaces (CVE-2021-25740).
    pub(crate) external_name: Option<String>,
    shares: String,
    /// The annotations for ingress controllers.
    pub(crate) annotations: BTreeMap<String, String>,
}

#[derive(Clone)]
pub(crate) struct ServicePort {
    pub(crate) name: String,
    pub(crate) number: u16,
    /// The number of `targetPort`.
    pub(crate) target: Option<u16>,
    protocol: String,
    application: String,
    keeps_unreachable: bool,
}

impl ServicePort {
    pub(crate) fn is_http2(&self) -> bool {
        matches!(&*self.application, "kubernetes.io/h2c" | "h2c" | "grpc")
    }

    /// HTTP/1.1 to this port of its Service.
    pub(crate) fn upstream(&self, service: Name) -> Upstream {
        Upstream { keeps_unreachable: self.keeps_unreachable, ..Upstream::of(service, &self.name) }
    }
}

impl Service {
    /// The form in which a Service is kept.
    pub(crate) fn reduce(object: &Object) -> Value {
        let ServiceDetails { metadata, spec, .. } = ServiceDetails::decode(object);
        let all = metadata.annotations;
        let port = |port: &Port| {
            let target = match port.target_port {
                Some(TargetPort::Number(number)) => u16::try_from(number).ok(),
                _ => None,
            };
            json!([
                port.name,
                port.port,
                target,
                port.protocol(),
                port.app_protocol.as_deref().unwrap_or_default()
            ])
        };
        let shares = all.get(SHARE_SERVICE).unwrap_or_default();
        let external_name = (spec.kind == "ExternalName").then_some(&spec.external_name);
        // Some of Google's annotations are for the Service's own load balancer.
        let is_read = |key: &str| {
            is_of_controller(key) && !key.starts_with("networking.gke.io/")
                || key.ends_with("cloud.google.com/backend-config")
        };
        let annotations: BTreeMap<_, _> = all.iter().filter(|(key, _)| is_read(key)).collect();
        let keeps_unreachable = all.get(KEEP_UNREACHABLE.0) == Some(KEEP_UNREACHABLE.1);
        let ports: Value = spec.ports.iter().map(port).collect();
        json!([ports, external_name, shares, annotations, keeps_unreachable])
    }

    /// From the text of that form.
    pub(crate) fn new(name: &Name, reduced: Option<&str>) -> Result<Self, Problem> {
        let parsed: Option<(Vec<_>, _, _, _, _)> = reduced.and_then(|text| serde_json::from_str(text).ok());
        let (ports, external_name, shares, annotations, keeps_unreachable) = parsed.ok_or_else(|| {
            Problem::new(
                "BackendNotFound",
                format!("The Service {name} does not exist; create it or correct the name"),
            )
        })?;
        let port = |(name, number, target, protocol, application)| ServicePort {
            name,
            number,
            target,
            protocol,
            application,
            keeps_unreachable,
        };
        Ok(Service { ports: ports.into_iter().map(port).collect(), external_name, shares, annotations })
    }

    /// The first port with a name or a number.
    pub(crate) fn port(&self, wanted: WantedPort, protocol: &str) -> Option<&ServicePort> {
        self.ports.iter().find(|port| {
            port.protocol == protocol
                && [WantedPort::Number(port.number), WantedPort::Name(&port.name)].contains(&wanted)
        })
    }

    /// The same for an Ingress, for which ingress-nginx also accepts the number of a `targetPort`.
    pub(crate) fn port_or_target(&self, wanted: WantedPort) -> Option<&ServicePort> {
        let is_target = |port: &&ServicePort| {
            port.protocol == "TCP" && port.target.is_some_and(|target| wanted == WantedPort::Number(target))
        };
        self.port(wanted, "TCP").or_else(|| self.ports.iter().find(is_target))
    }

    pub(crate) fn is_shared_with(&self, namespace: &str) -> bool {
        list(&self.shares).any(|one| one == "*" || one == namespace)
    }
}

pub(crate) fn no_port(service: &Name, wanted: impl fmt::Display, protocol: &str) -> Problem {
    Problem::new(
        "BackendNotFound",
        format!("The Service {service} has no {protocol} port {wanted}; name one of its ports"),
    )
}

/// The Service for which a DNS name may stand: `NAME.NAMESPACE`, with or without `.svc` and the cluster's domain.
pub(crate) fn service_named(host: &str) -> Option<Name> {
    let mut labels = host.trim_end_matches('.').split('.');
    let (name, namespace) = (labels.next()?, labels.next()?);
    labels.next().is_none_or(|label| label == "svc").then(|| Name::new(namespace, name))
}
