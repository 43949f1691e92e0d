//! The parts of objects that the plan depends on, kept as JSON text, which is a fraction of the size of a decoded tree.

use crate::controllers::is_of_controller;
use crate::gateway_api::{GrantSpec, Granted, Reference};
use crate::input::{AnnotationMap, Input};
use crate::problem::Problem;
use crate::services::{Service, ServicePort, WantedPort, no_port};
use crate::{Key, Kind, Name, pod};
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_object::Object;
use skep_object::well_known::INGRESS_CLASS;
use skep_views::decode::Field;
use skep_views::{Header, ObjectMeta, Present, Text, View, views};
use std::collections::{BTreeMap, HashSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::rc::Rc;

/// The prefix of Skep's own annotations on routes and Ingresses.
pub(crate) const OWN_PREFIX: &str = "gateway.skep.dev/";
/// The annotation by which an Ingress, a Gateway or a ListenerSet asks for certificates.
pub(crate) const ACME: &str = "gateway.skep.dev/acme";
/// The annotation of the gateway pods' Service that records the owners of hosts: `host=namespace`, separated by spaces.
pub(crate) const OWNERS: &str = "gateway.skep.dev/host-owners";
/// The annotation of that Service with the uids of the IngressClasses that keep the shared address from 0.4.0, separated by spaces.
pub(crate) const EARLIER_CLASSES: &str = "gateway.skep.dev/earlier-classes";
/// Stands for that annotation while the Service is still that of 0.4.0.
pub(crate) const UNRECORDED: &str = "*";
/// The prefix of the annotations of ingress-nginx.
pub const NGINX_PREFIX: &str = "nginx.ingress.kubernetes.io/";
/// The annotation of the IngressClass for Ingresses that name none.
pub const DEFAULT_CLASS: &str = "ingressclass.kubernetes.io/is-default-class";

views! {
    /// An object of any kind, of which an [`Input`] is made.
    struct Source: View {
        metadata: ObjectMeta = "metadata",
        spec: Value = "spec",
        addresses: Box<[Present]> = "status" / "loadBalancer" / "ingress",
    }
}

fn reduce(kind: Kind, object: &Object) -> Box<str> {
    let reduced = match kind {
        Kind::Namespace => serde_json::to_string(&object.meta().labels),
        Kind::Service => serde_json::to_string(&Service::reduce(object)),
        _ => serde_json::to_string(&input_of(kind, object)),
    };
    // All keys are strings, so this cannot fail.
    reduced.unwrap_or_default().into()
}

fn input_of(kind: Kind, object: &Object) -> Input<Value> {
    let Source { metadata, spec, addresses } = Source::decode(object);
    let is_read = |key: &str| {
        [OWN_PREFIX, NGINX_PREFIX, INGRESS_CLASS, DEFAULT_CLASS].iter().any(|read| key.starts_with(read))
            || kind == Kind::Ingress && is_of_controller(key)
    };
    Input {
        created: metadata.creation_timestamp.map_or(0, Timestamp::as_second),
        uid: if matches!(kind, Kind::Gateway | Kind::IngressClass) { metadata.uid } else { Text::default() },
        has_address: kind == Kind::Ingress && !addresses.is_empty(),
        annotations: AnnotationMap::from_iter(metadata.annotations.iter().filter(|(key, _)| is_read(key))),
        spec,
    }
}

/// Whether the host name of a rule or listener stands for one host.
pub(crate) fn is_exact(host: &str) -> bool {
    !host.is_empty() && !host.starts_with('*')
}

/// The reduced objects.
#[derive(Default)]
pub(crate) struct Inputs {
    objects: BTreeMap<Key, Box<str>>,
    /// The value of [`OWNERS`].
    pub(crate) owners: String,
    /// The value of [`EARLIER_CLASSES`].
    pub(crate) earlier: String,
}

impl Inputs {
    /// Returns whether the input changed.
    pub(crate) fn set(&mut self, key: &Key, object: &Object) -> bool {
        let reduced = reduce(key.kind, object);
        let mut has_changed = self.objects.get(key) != Some(&reduced);
        self.objects.insert(key.clone(), reduced);
        if *key == pod::service() {
            let annotations = Header::decode(object).metadata.annotations;
            let owners = annotations.get(OWNERS).unwrap_or_default().to_owned();
            annotations.get(EARLIER_CLASSES).unwrap_or(UNRECORDED).clone_into(&mut self.earlier);
            has_changed |= std::mem::replace(&mut self.owners, owners) != self.owners;
        }
        has_changed
    }

    /// Returns whether the input existed.
    pub(crate) fn remove(&mut self, key: &Key) -> bool {
        self.objects.remove(key).is_some()
    }

    /// Whether this version of the object means the same as the input.
    pub(crate) fn has(&self, key: &Key, object: &Object) -> bool {
        self.objects.get(key) == Some(&reduce(key.kind, object))
    }

    pub(crate) fn contains(&self, key: &Key) -> bool {
        self.objects.contains_key(key)
    }

    pub(crate) fn get<S: Field + Default>(&self, key: &Key) -> Option<Input<S>> {
        Input::decode(self.objects.get(key)?)
    }

    fn texts<'a>(
        &'a self,
        kind: Kind,
        namespace: Option<&'a str>,
    ) -> impl Iterator<Item = (&'a Key, &'a str)> {
        let all = self.objects.range(kind.key(namespace.unwrap_or_default(), "")..);
        let is_own =
            move |key: &Key| key.kind == kind && namespace.is_none_or(|own| own == &*key.name.namespace);
        all.take_while(move |(key, _)| is_own(key)).map(|(key, text)| (key, &**text))
    }

    /// The keys of a kind, in one namespace or in all.
    pub(crate) fn keys<'a>(
        &'a self,
        kind: Kind,
        namespace: Option<&'a str>,
    ) -> impl Iterator<Item = &'a Key> {
        self.texts(kind, namespace).map(|(key, _)| key)
    }

    /// The inputs of a kind, in one namespace or in all: the oldest first, and then by name.
    pub(crate) fn all<S: Field + Default>(
        &self,
        kind: Kind,
        namespace: Option<&str>,
    ) -> Vec<(Name, Input<S>)> {
        self.mentioning(kind, namespace, "")
    }

    /// Those of [`Inputs::all`] that have a text, and so perhaps a name. To search is much quicker than to parse.
    pub(crate) fn mentioning<S: Field + Default>(
        &self,
        kind: Kind,
        namespace: Option<&str>,
        text: &str,
    ) -> Vec<(Name, Input<S>)> {
        let read = |(key, input): (&Key, &str)| Some((key.name.clone(), Input::<S>::decode(input)?));
        let found = self.texts(kind, namespace).filter(|(_, input)| input.contains(text));
        let mut all: Vec<_> = found.filter_map(read).collect();
        all.sort_by_key(|(_, input)| input.created);
        all
    }

    pub(crate) fn service(&self, name: &Name) -> Result<Service, Problem> {
        Service::new(
            name,
            self.objects.get(&Key { kind: Kind::Service, name: name.clone() }).map(|text| &**text),
        )
    }
}

/// The hash of something that a result depends on. A collision costs a needless computation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Dependency(u64);

impl Dependency {
    pub(crate) fn on(key: &Key) -> Self {
        // These are read by namespace.
        let is_listed =
            matches!(key.kind, Kind::ReferenceGrant | Kind::BackendTlsPolicy | Kind::IngressClass);
        let [kind, _] = key.kind.in_both_groups();
        let (namespace, name) = match kind {
            Kind::TlsOption | Kind::IngressRoute | Kind::IngressRouteTcp => ("", ""),
            _ => (&*key.name.namespace, if is_listed { "" } else { &*key.name.name }),
        };
        Dependency(BuildHasherDefault::<DefaultHasher>::new().hash_one((kind, namespace, name)))
    }
}

/// What a result was computed from.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Dependencies(Box<[Dependency]>);

impl Dependencies {
    pub(crate) fn include_any(&self, changed: &HashSet<Dependency>) -> bool {
        self.0.iter().any(|dependency| changed.contains(dependency))
    }
}

/// Reads inputs, and notes which.
pub(crate) struct Reader<'a> {
    inputs: &'a Inputs,
    read: Vec<Dependency>,
    /// Many paths may name a Service with many ports.
    services: BTreeMap<Name, Result<Rc<Service>, Problem>>,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(inputs: &'a Inputs) -> Self {
        Reader { inputs, read: Vec::new(), services: BTreeMap::new() }
    }

    pub(crate) fn note(&mut self, key: &Key) {
        self.read.push(Dependency::on(key));
    }

    pub(crate) fn finish(mut self) -> Dependencies {
        self.read.sort_unstable();
        self.read.dedup();
        Dependencies(self.read.into())
    }

    /// The inputs of a namespace that may have a name as one of their values.
    pub(crate) fn naming<S: Field + Default>(
        &mut self,
        kind: Kind,
        namespace: &str,
        name: &str,
    ) -> Vec<(Name, Input<S>)> {
        self.note(&kind.key(namespace, ""));
        self.inputs.mentioning(kind, Some(namespace), &format!("{name}\""))
    }

    /// The TLSOptions or IngressRoutes of all namespaces and both groups whose name and text fit.
    pub(crate) fn anywhere<S: Field + Default>(
        &mut self,
        kind: Kind,
        fits: impl Fn(&Name, &str) -> bool,
    ) -> Vec<(Input<S>, Name)> {
        self.note(&kind.key("", ""));
        let all = kind.in_both_groups().into_iter().flat_map(|kind| self.inputs.texts(kind, None));
        let found = all.filter(|(key, text)| fits(&key.name, text));
        found.filter_map(|(key, text)| Some((Input::decode(text)?, key.name.clone()))).collect()
    }

    pub(crate) fn labels(&mut self, namespace: &str) -> BTreeMap<Box<str>, Box<str>> {
        let key = Kind::Namespace.key("", namespace);
        self.note(&key);
        self.inputs.objects.get(&key).and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    pub(crate) fn get<S: Field + Default>(&mut self, kind: Kind, name: &Name) -> Option<Input<S>> {
        let key = Key { kind, name: name.clone() };
        self.note(&key);
        self.inputs.get(&key)
    }

    pub(crate) fn service(&mut self, name: &Name) -> Result<Rc<Service>, Problem> {
        self.note(&Key { kind: Kind::Service, name: name.clone() });
        self.services.entry(name.clone()).or_insert_with(|| self.inputs.service(name).map(Rc::new)).clone()
    }

    /// The port with a number, of a Service with endpoints.
    pub(crate) fn port(
        &mut self,
        name: &Name,
        number: Option<u16>,
        protocol: &str,
    ) -> Result<ServicePort, Problem> {
        let service = self.service(name)?;
        if service.external_name.is_some() {
            return Err(Problem::new(
                "InvalidKind",
                format!("The Service {name} is an ExternalName; use one with EndpointSlices"),
            ));
        }
        let port = number.and_then(|number| service.port(WantedPort::Number(number), protocol));
        port.cloned().ok_or_else(|| no_port(name, json!(number), protocol))
    }

    /// The object that a reference of Gateway API names. It must be of the given kind, or else the problem has the given reason.
    pub(crate) fn resolve(
        &mut self,
        from: &Key,
        reference: &Reference,
        kind: Kind,
        reason: &'static str,
    ) -> Result<Name, Problem> {
        let (group, named) = (reference.group(), reference.kind.as_deref().unwrap_or(kind.name()));
        if (group, named) != (kind.group(), kind.name()) {
            let message =
                format!("The kind {named} in the group {group:?} is not supported; use a {}", kind.name());
            return Err(Problem::new(reason, message));
        }
        let to = Name::new(reference.namespace.as_deref().unwrap_or(&from.name.namespace), &reference.name);
        let is = |entry: &Granted, kind: Kind| entry.group == kind.group() && entry.kind == kind.name();
        let is_from = |entry: &Granted| is(entry, from.kind) && entry.namespace == *from.name.namespace;
        let is_to =
            |entry: &Granted| is(entry, kind) && entry.name.as_ref().is_none_or(|name| *name == *to.name);
        let grants = |(_, grant): &(Name, Input<GrantSpec>)| {
            grant.spec.from.iter().any(is_from) && grant.spec.to.iter().any(is_to)
        };
        if to.namespace == from.name.namespace
            || self.naming(Kind::ReferenceGrant, &to.namespace, &from.name.namespace).iter().any(grants)
        {
            return Ok(to);
        }
        let message = format!("The {named} {to} is in another namespace; create a ReferenceGrant there");
        Err(Problem::new("RefNotPermitted", message))
    }
}
