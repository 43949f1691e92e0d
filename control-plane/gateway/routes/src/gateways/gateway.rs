//! Gateways with their listeners, among them those of ListenerSets.

use crate::class::{Class, ClassInput};
use crate::gateway_api::{
    Address, AllowedNamespaces, Frontend, GatewaySpec, Infrastructure, ListenerProtocol, ListenerSpec,
    Origin, Reference, TlsMode, ValidationMode,
};
use crate::input::Input;
use crate::inputs::{ACME, Inputs, Reader};
use crate::problem::Problem;
use crate::table::{self, ClientValidation, Mode, Port, Proxies};
use crate::{Key, Kind, Name, pod};
use skep_object::LabelSelector;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

/// The ports of a Gateway, together with its ListenerSets. Each is a socket in all gateway pods.
const MAX_PORTS: usize = 64;

/// The annotation by which a Gateway asks to be served at the address and the ports of the Ingresses.
const SHARE_PORTS: &str = "gateway.skep.dev/share-ports";

/// A Gateway of one of Skep's classes.
#[derive(Debug, PartialEq)]
pub(crate) struct Gateway {
    pub(crate) uid: String,
    /// Why it is not accepted, apart from its listeners.
    pub(crate) refusal: Option<Problem>,
    pub(crate) addresses: Vec<IpAddr>,
    /// Labels and annotations for its Services.
    pub(crate) infrastructure: Infrastructure,
    pub(crate) client_certificate: Option<Result<Name, Problem>>,
    pub(crate) proxies: Option<Arc<Proxies>>,
    /// The ListenerSets that name it, and whether it allows them.
    pub(crate) sets: Vec<(Key, bool)>,
    /// Its own, then those of the allowed ListenerSets.
    pub(crate) listeners: Vec<Listener>,
}

#[derive(Debug, PartialEq)]
pub(crate) struct Listener {
    /// The Gateway or ListenerSet.
    pub(crate) owner: Key,
    pub(crate) name: String,
    pub(crate) port: u16,
    /// None if the protocol is not supported.
    pub(crate) protocol: Option<Protocol>,
    pub(crate) hostname: String,
    /// The routes that may attach.
    pub(crate) kinds: Vec<Kind>,
    pub(crate) namespaces: Namespaces,
    pub(crate) invalid_kinds: Option<Problem>,
    /// Why it is not accepted.
    pub(crate) refusal: Option<Problem>,
    pub(crate) certificates: Vec<Result<Name, Problem>>,
    /// Whether its owner asks for certificates by ACME.
    pub(crate) is_acme: bool,
    pub(crate) clients: Option<Clients>,
    /// Its port in the gateway pods, once the controller has allocated one.
    pub(crate) pod_port: Option<u16>,
    /// Whether clients reach it by a port of the Ingresses.
    pub(crate) is_shared: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Http,
    /// HTTPS, or TLS in one of its modes.
    Tls(Mode),
    Tcp,
    Udp,
}

impl Protocol {
    fn of(listener: &ListenerSpec) -> Option<Self> {
        Some(match (listener.protocol, listener.tls.mode.unwrap_or(TlsMode::Terminate)) {
            (ListenerProtocol::HTTP, _) => Protocol::Http,
            (ListenerProtocol::HTTPS, TlsMode::Terminate) => Protocol::Tls(Mode::Http),
            (ListenerProtocol::TLS, TlsMode::Terminate) => Protocol::Tls(Mode::Terminate),
            (ListenerProtocol::TLS, TlsMode::Passthrough) => Protocol::Tls(Mode::Passthrough),
            (ListenerProtocol::TCP, _) => Protocol::Tcp,
            (ListenerProtocol::UDP, _) => Protocol::Udp,
            _ => return None,
        })
    }

    fn kinds(self) -> &'static [Kind] {
        match self {
            Protocol::Http | Protocol::Tls(Mode::Http) => &[Kind::HttpRoute, Kind::GrpcRoute],
            Protocol::Tls(_) => &[Kind::TlsRoute],
            Protocol::Tcp => &[Kind::TcpRoute],
            Protocol::Udp => &[Kind::UdpRoute],
        }
    }
}

/// The check of client certificates.
#[derive(Debug, PartialEq)]
pub(crate) struct Clients {
    pub(crate) authorities: Vec<Result<Name, Problem>>,
    pub(crate) is_optional: bool,
}

/// The namespaces from which routes or ListenerSets may attach.
#[derive(Debug, PartialEq)]
pub(crate) enum Namespaces {
    None,
    One(Arc<str>),
    All,
    Selected(LabelSelector),
}

impl Namespaces {
    fn new(allowed: &AllowedNamespaces, default: Origin, owner: &Key) -> Self {
        let selector = || LabelSelector::from_structure(allowed.selector.as_ref());
        match allowed.from.unwrap_or(default) {
            Origin::Same => Namespaces::One(owner.name.namespace.clone()),
            Origin::All => Namespaces::All,
            Origin::Selector => selector().map_or(Namespaces::None, Namespaces::Selected),
            Origin::Other => Namespaces::None,
        }
    }

    pub(crate) fn include(&self, namespace: &str, reader: &mut Reader) -> bool {
        match self {
            Namespaces::None => false,
            Namespaces::One(own) => **own == *namespace,
            Namespaces::All => true,
            Namespaces::Selected(selector) => selector.matches(&reader.labels(namespace)),
        }
    }
}

/// Why a GatewayClass or a Gateway with parameters is not accepted.
pub(crate) fn parameters_refusal() -> Problem {
    Problem::new("InvalidParameters", "Skep's gateway has no parameters; remove parametersRef")
}

/// All Gateways of Skep's classes.
pub(crate) fn all(inputs: &Inputs) -> BTreeMap<Name, Gateway> {
    let mut sets: BTreeMap<Name, Vec<(Key, Input<GatewaySpec>)>> = BTreeMap::new();
    for (name, set) in inputs.all::<GatewaySpec>(Kind::ListenerSet, None) {
        if let Some(parent) = parent(&name, &set.spec.parent).filter(|key| key.kind == Kind::Gateway) {
            sets.entry(parent.name).or_default().push((Key { kind: Kind::ListenerSet, name }, set));
        }
    }
    let pod_ports = pod_ports(inputs);
    let own = |(name, input): (Name, Input<GatewaySpec>)| {
        let class: ClassInput = inputs.get(&Kind::GatewayClass.key("", &input.spec.class_name))?;
        (class.spec.gateway_controller == pod::CONTROLLER && class.spec.parameters.is_none()).then(|| {
            let key = Key { kind: Kind::Gateway, name: name.clone() };
            let sets = sets.remove(&name).unwrap_or_default();
            let mut gateway = Gateway::new(&key, &input, &sets, &mut Reader::new(inputs));
            for listener in gateway.listeners.iter_mut().filter(|listener| listener.is_proxied()) {
                listener.pod_port = pod_ports.get(&port_name(&gateway.uid, listener.port)).copied();
                let fits = listener.port == if listener.protocol == Some(Protocol::Http) { 80 } else { 443 };
                listener.is_shared = fits && input.annotations.is_true(SHARE_PORTS);
            }
            gateway.proxies = Class::proxies(&[Class(&class.annotations)]).map(Arc::new);
            (name, gateway)
        })
    };
    inputs.all(Kind::Gateway, None).into_iter().filter_map(own).collect()
}

/// The Gateway or ListenerSet that a `parentRef` names.
pub(crate) fn parent(child: &Name, reference: &Reference) -> Option<Key> {
    let kind = Kind::named(reference.kind.as_deref().unwrap_or("Gateway"))?;
    let is_parent = matches!(kind, Kind::Gateway | Kind::ListenerSet);
    (is_parent && reference.group.as_deref().unwrap_or(kind.group()) == kind.group())
        .then(|| kind.key(reference.namespace.as_deref().unwrap_or(&child.namespace), &reference.name))
}

/// The name under which the Service of the gateway pods records the port for a port of a Gateway.
pub(crate) fn port_name(uid: &str, port: u16) -> String {
    format!("{uid}-{port}")
}

/// The allocated ports of the gateway pods by their names.
pub(crate) fn pod_ports(inputs: &Inputs) -> BTreeMap<String, u16> {
    let ports =
        inputs.service(&pod::service().name).map(|service| service.ports).unwrap_or_default().into_iter();
    ports
        .filter(|port| pod::GATEWAY_PORTS.contains(&port.number))
        .map(|port| (port.name, port.number))
        .collect()
}

fn addresses(spec: &GatewaySpec) -> Result<Vec<IpAddr>, Problem> {
    let address = |entry: &Address| match (entry.kind.as_deref().unwrap_or("IPAddress"), entry.value.as_str())
    {
        ("IPAddress", "") => None,
        ("IPAddress", value) if value.parse::<IpAddr>().is_ok() => value.parse().ok().map(Ok),
        (kind, value) => {
            let message = format!("The address {value:?} of type {kind} is not supported; use an IPAddress");
            Some(Err(Problem::new("UnsupportedAddress", message)))
        }
    };
    spec.addresses.iter().filter_map(address).collect()
}

impl Gateway {
    fn new(
        key: &Key,
        input: &Input<GatewaySpec>,
        sets: &[(Key, Input<GatewaySpec>)],
        reader: &mut Reader,
    ) -> Self {
        let spec = &input.spec;
        let allowed = Namespaces::new(&spec.allowed_listeners, Origin::Other, key);
        let is_allowed: Vec<bool> =
            sets.iter().map(|(set, _)| allowed.include(&set.name.namespace, reader)).collect();
        let attached = sets.iter().zip(&is_allowed).filter(|(_, is_allowed)| **is_allowed);
        let (mut listeners, mut taken) = (Vec::new(), Taken::default());
        for (owner, input) in [(key, input)].into_iter().chain(attached.map(|((set, input), _)| (set, input)))
        {
            let listener = |listener| Listener {
                is_acme: input.annotations.is_true(ACME),
                ..Listener::new(owner, listener, (key, &spec.tls.frontend), reader)
            };
            let mut own: Vec<Listener> = input.spec.listeners.iter().map(listener).collect();
            taken.admit(&mut own);
            listeners.append(&mut own);
        }
        let parameters = spec.infrastructure.parameters.map(|_| parameters_refusal());
        let addresses = addresses(spec);
        let client_certificate = spec.tls.client_certificate.as_ref();
        Gateway {
            uid: input.uid.to_string(),
            refusal: parameters.or(addresses.clone().err()),
            addresses: addresses.unwrap_or_default(),
            infrastructure: spec.infrastructure.clone(),
            client_certificate: client_certificate
                .map(|secret| reader.resolve(key, secret, Kind::Secret, "InvalidClientCertificateRef")),
            proxies: None,
            sets: sets.iter().map(|(set, _)| set.clone()).zip(is_allowed).collect(),
            listeners,
        }
    }

    /// The accepted listeners, with their positions.
    pub(crate) fn accepted(&self) -> impl Iterator<Item = (usize, &Listener)> {
        let listeners = self.listeners.iter().enumerate();
        listeners.filter(|(_, listener)| self.refusal.is_none() && listener.refusal.is_none())
    }

    /// Its ports in the table, without routes.
    pub(crate) fn ports(&self, name: &Name) -> BTreeMap<u16, Port> {
        let valid = |names: &[Result<Name, Problem>]| names.iter().flatten().cloned().collect();
        let mut ports: BTreeMap<u16, Port> = BTreeMap::new();
        for (_, listener) in self.accepted() {
            let Some(number) = listener.pod_port else { continue };
            let port = ports.entry(number).or_insert_with(|| Port {
                gateway: Some(name.clone()),
                number: listener.port,
                is_tls: listener.protocol != Some(Protocol::Http),
                client_certificate: self.client_certificate.clone().and_then(Result::ok),
                proxies: self.proxies.clone(),
                ..Port::default()
            });
            if let Some(Clients { authorities, is_optional }) = &listener.clients {
                port.clients =
                    Some(ClientValidation { authorities: valid(authorities), is_optional: *is_optional });
            }
            let mode = if let Some(Protocol::Tls(mode)) = listener.protocol { mode } else { Mode::Http };
            let served = table::Listener {
                name: listener.name.as_str().into(),
                mode,
                certificates: valid(&listener.certificates),
                ..Default::default()
            };
            port.listeners.set(&listener.hostname, Some(Arc::new(served)));
        }
        ports
    }

    /// The Secrets and ConfigMaps that its accepted listeners need.
    pub(crate) fn references(&self) -> Vec<Key> {
        let mut references = Vec::new();
        for (_, listener) in self.accepted() {
            let secrets = listener.certificates.iter().chain(&self.client_certificate).flatten();
            references.extend(secrets.map(|name| Key { kind: Kind::Secret, name: name.clone() }));
            let authorities = listener.clients.iter().flat_map(|clients| &clients.authorities).flatten();
            references.extend(authorities.map(|name| Key { kind: Kind::ConfigMap, name: name.clone() }));
        }
        references
    }
}

impl Listener {
    fn new(
        owner: &Key,
        spec: &ListenerSpec,
        (gateway, frontend): (&Key, &Frontend),
        reader: &mut Reader,
    ) -> Self {
        let (protocol, port) = (Protocol::of(spec), spec.port);
        let supported = protocol.map_or(&[][..], Protocol::kinds);
        let asked = &spec.allowed_routes.kinds;
        let is = |entry: &Reference, kind: Kind| {
            entry.kind() == kind.name() && entry.group.as_deref().unwrap_or(kind.group()) == kind.group()
        };
        let is_asked = |kind: &Kind| asked.is_empty() || asked.iter().any(|entry| is(entry, *kind));
        let invalid = asked.iter().find(|entry| !supported.iter().any(|kind| is(entry, *kind)));

        let terminates = matches!(protocol, Some(Protocol::Tls(Mode::Http | Mode::Terminate)));
        let secrets = if terminates { &spec.tls.certificates[..] } else { &[] };
        let secret = |secret| reader.resolve(owner, secret, Kind::Secret, "InvalidCertificateRef");
        let mut certificates: Vec<_> = secrets.iter().map(secret).collect();
        if terminates && secrets.is_empty() {
            certificates.push(Err(Problem::new("InvalidCertificateRef", "Name a Secret in certificateRefs")));
        }
        let for_port = frontend.per_port.iter().find(|entry| entry.port == port);
        let validation = for_port.map_or(&frontend.default, |entry| &entry.validation).as_ref();
        let clients = validation.filter(|_| protocol == Some(Protocol::Tls(Mode::Http))).map(|validation| {
            let authority = |map| reader.resolve(gateway, map, Kind::ConfigMap, "InvalidCACertificateKind");
            let authorities = validation.authorities.iter().map(authority).collect();
            Clients { authorities, is_optional: validation.mode == ValidationMode::AllowInsecureFallback }
        });

        let has_hostname = !matches!(protocol, Some(Protocol::Tcp | Protocol::Udp));
        Listener {
            owner: owner.clone(),
            name: spec.name.to_string(),
            port,
            protocol,
            hostname: if has_hostname { spec.hostname.as_str() } else { "" }.to_owned(),
            kinds: supported.iter().copied().filter(is_asked).collect(),
            namespaces: Namespaces::new(&spec.allowed_routes.namespaces, Origin::Same, owner),
            invalid_kinds: invalid.map(|entry| {
                let message = format!("The kind {:?} does not fit the protocol; remove it", entry.kind());
                Problem::new("InvalidRouteKinds", message)
            }),
            refusal: protocol.is_none().then(|| {
                Problem::new("UnsupportedProtocol", "Use one of the protocols HTTP, HTTPS, TLS, TCP and UDP")
            }),
            certificates,
            is_acme: false,
            clients,
            pod_port: None,
            is_shared: false,
        }
    }

    /// Whether its traffic passes the gateway pods.
    pub(crate) fn is_proxied(&self) -> bool {
        matches!(self.protocol, Some(Protocol::Http | Protocol::Tls(_)))
    }

    /// The port, and whether it is one of UDP.
    fn socket(&self) -> (u16, bool) {
        (self.port, self.protocol == Some(Protocol::Udp))
    }

    /// The protocol, as far as listeners on one port must agree in it.
    fn wire(&self) -> Option<Protocol> {
        if let Some(Protocol::Tls(_)) = self.protocol {
            Some(Protocol::Tls(Mode::Http))
        } else {
            self.protocol
        }
    }
}

/// The protocol and the host names of the accepted listeners on each port.
#[derive(Default)]
struct Taken(BTreeMap<(u16, bool), (Option<Protocol>, BTreeSet<String>)>);

impl Taken {
    /// Refuses the listeners of one object that conflict with those of earlier objects, and then all that conflict with each other.
    fn admit(&mut self, listeners: &mut [Listener]) {
        let conflict = |listener: &Listener, wire: Option<Protocol>, has_hostname: bool| {
            let (reason, what) = match (wire != listener.wire(), has_hostname) {
                (true, _) => ("ProtocolConflict", "another protocol; change the port"),
                (false, true) => ("HostnameConflict", "the same host name; change the port or the name"),
                (false, false) => return None,
            };
            Some(Problem::new(reason, format!("Another listener on port {} has {what}", listener.port)))
        };
        for listener in listeners.iter_mut().filter(|listener| listener.refusal.is_none()) {
            if let Some((wire, names)) = self.0.get(&listener.socket()) {
                listener.refusal = conflict(listener, *wire, names.contains(&listener.hostname));
            }
        }
        let remaining = || listeners.iter().enumerate().filter(|(_, listener)| listener.refusal.is_none());
        let mutual = |(at, one): (usize, &Listener)| {
            let mut others =
                remaining().filter(|(place, other)| *place != at && other.socket() == one.socket());
            Some((
                at,
                others.find_map(|(_, other)| conflict(one, other.wire(), other.hostname == one.hostname))?,
            ))
        };
        for (at, problem) in remaining().filter_map(mutual).collect::<Vec<_>>() {
            listeners[at].refusal = Some(problem);
        }
        for listener in listeners.iter_mut().filter(|listener| listener.refusal.is_none()) {
            if self.0.len() == MAX_PORTS && !self.0.contains_key(&listener.socket()) {
                let message = format!("The Gateway has {MAX_PORTS} ports already; use one of them");
                listener.refusal = Some(Problem::new("PortUnavailable", message));
                continue;
            }
            let (_, names) = self.0.entry(listener.socket()).or_insert((listener.wire(), BTreeSet::new()));
            names.insert(listener.hostname.clone());
        }
    }
}
