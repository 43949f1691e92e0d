//! The addresses of Ingresses: the shared one, and one for each separate class. Each leads to its own two ports in the gateway pods, which
//! have only the hosts, certificates and trusted proxies of its classes.
//!
//! The Service of a class is the only record of its ports, so no other class gets them while an address still leads there.

use crate::class::{self, Class};
use crate::inputs::Inputs;
use crate::outputs::Outputs;
use crate::table::{Listener, Port, Table};
use crate::{Key, Kind, Name, pod};
use skep_views::ingress::ClassSpec;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const SERVICE: &str = "skep-ingress";

/// The Service of a separate class, or else the shared one.
pub(crate) fn service(class: Option<&str>) -> Name {
    Name::new(pod::NAMESPACE, &class.map_or(SERVICE.to_owned(), |class| format!("{SERVICE}-{class}")))
}

/// The class whose Service would have this name.
pub(crate) fn class_of(service: &Name) -> Option<&str> {
    service.name.strip_prefix(SERVICE)?.strip_prefix('-').filter(|_| &*service.namespace == pod::NAMESPACE)
}

/// The ports for HTTP to which the Services of classes lead, each with its class; with none if several Services lead there.
pub(crate) fn recorded(inputs: &Inputs) -> BTreeMap<u16, Option<&str>> {
    let mut owners = BTreeMap::new();
    for Key { name, .. } in inputs.keys(Kind::Service, Some(pod::NAMESPACE)) {
        let Some(class) = class_of(name) else { continue };
        let ports = inputs.service(name).into_iter().flat_map(|service| service.ports);
        for target in ports.filter_map(|port| port.target).filter(|port| pod::CLASS_PORTS.contains(port)) {
            let owner = owners.entry(pod::ingress_ports(target)[0]).or_insert(Some(class));
            owner.take_if(|owner| *owner != class);
        }
    }
    owners
}

/// One address.
pub(crate) struct Entrance {
    /// For HTTP and HTTPS.
    pub(super) ports: [Arc<Port>; 2],
    /// The port for HTTP in the pods. Without one, nothing is served.
    pub(crate) pod_port: Option<u16>,
}

impl Entrance {
    pub(super) fn set(&mut self, host: &str, listeners: Option<[Listener; 2]>) {
        let listeners = listeners.map_or([None, None], |both| both.map(|one| Some(Arc::new(one))));
        for (port, listener) in self.ports.iter_mut().zip(listeners) {
            if port.listeners.get(host) != listener.as_ref() {
                Arc::make_mut(port).listeners.set(host, listener);
            }
        }
    }
}

/// The entrances by their class; the shared one has none.
#[derive(Default)]
pub(crate) struct Entrances(pub(crate) BTreeMap<Option<Arc<str>>, Entrance>);

impl Entrances {
    fn of(&mut self, class: Option<Arc<str>>) -> &mut Entrance {
        self.0.entry(class).or_insert_with_key(|class| {
            let port =
                |number| Port { class: class.clone(), number, is_tls: number == 443, ..Port::default() };
            Entrance { ports: [80, 443].map(port).map(Arc::new), pod_port: None }
        })
    }

    /// Follows the classes and their Services.
    pub(super) fn update(&mut self, inputs: &Inputs, pending: &BTreeSet<Key>, outputs: &mut Outputs) {
        let class = |key: &Key| match key.kind {
            Kind::IngressClass => Some(key.clone()),
            Kind::Service => class_of(&key.name).map(|class| Kind::IngressClass.key("", class)),
            _ => None,
        };
        let changed: Vec<Key> = pending.iter().filter_map(class).collect();
        if changed.is_empty() {
            return;
        }
        let mut own = inputs.all::<ClassSpec>(Kind::IngressClass, None);
        own.retain(|(_, class)| pod::is_ingress_controller(&class.spec.ingress_controller));
        for key in changed {
            let class = own.iter().find(|(name, _)| *name == key.name);
            let secret = class.and_then(|(_, class)| Class(&class.annotations).certificate());
            outputs.refer(&key, secret.map(|name| Key { kind: Kind::Secret, name }).into_iter().collect());
            outputs.changed.insert(key);
        }
        let mut groups = BTreeMap::from([(None, Vec::new())]);
        for (name, input) in &own {
            let separate = class::is_separate(&name.name, input, &inputs.earlier).then(|| name.name.clone());
            groups.entry(separate).or_default().push(Class(&input.annotations));
        }
        self.0.retain(|class, _| groups.contains_key(class));
        let recorded = recorded(inputs);
        for (separate, classes) in groups {
            let entrance = self.of(separate.clone());
            for port in entrance.ports.iter_mut().map(Arc::make_mut) {
                port.certificates = classes.iter().filter_map(|class| class.certificate()).collect();
                port.certificates.dedup();
                port.proxies = Class::proxies(&classes).map(Arc::new);
            }
            if separate.is_some() {
                let found = recorded.iter().find(|(_, owner)| **owner == separate.as_deref());
                entrance.pod_port = found.map(|(port, _)| *port);
            }
        }
    }

    /// Serves the shared address from now on.
    pub(crate) fn open_shared(&mut self) {
        self.of(None).pod_port = Some(pod::HTTP_PORT);
    }

    /// The ports that are served, by their numbers in the pods.
    pub(crate) fn served(&self) -> impl Iterator<Item = (u16, Arc<Port>)> {
        self.0
            .values()
            .flat_map(|one| one.pod_port.into_iter().flat_map(pod::ingress_ports).zip(one.ports.clone()))
    }

    /// Takes the ports out of the table for an update, which then need not copy them.
    pub(crate) fn withdraw(&self, table: &mut Table) {
        self.served().for_each(|(number, _)| _ = table.ports.remove(&number));
    }
}
