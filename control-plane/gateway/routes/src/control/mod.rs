//! What the controller writes: statuses, warnings, and the objects that the gateway needs.

mod entrances;
mod installation;
mod orders;
mod release;
mod secrets;
mod services;
mod status;

pub use orders::Order;
pub use release::{STATUS_MANAGER, released, reported};

use crate::ingresses::entrances::{class_of, service};
use crate::{Key, Kind, Name, Plan, pod};
use serde_json::{Value, json};
use skep_client::Collection;
use skep_object::Object;
use skep_object::well_known::{GATEWAY_MANAGED as MANAGED, SERVICE_NAME};
use skep_views::collections::{CONFIG_MAPS, DAEMON_SETS, ENDPOINT_SLICES, SERVICE_ACCOUNTS, SERVICES};
use skep_views::endpoints::Endpoint;
use skep_views::service::Ingress;
use skep_views::{EndpointSlice, Service, View};
use std::collections::BTreeSet;
use std::sync::Arc;

const RBAC: &str = "rbac.authorization.k8s.io";

/// The objects that the plan does not keep.
pub trait Cluster {
    /// The object of a name.
    fn get(&self, collection: &Collection, name: &Name) -> Option<Arc<Object>>;
    /// The objects with a label, in one namespace.
    fn labelled(&self, collection: &Collection, namespace: &str, label: (&str, &str)) -> Vec<Arc<Object>>;
    /// The CAs that the system trusts, in PEM.
    fn system_authorities(&self) -> String;
}

/// A unit of the controller's work.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Task {
    /// The classes, the gateway pods with their ports, and the Services of Ingresses.
    Installation,
    /// What the gateway pods may read in a namespace.
    Rights(Arc<str>),
    /// The status of an object, and the Services of a Gateway.
    Object(Key),
}

/// The objects of a task.
#[derive(Debug, Default)]
pub struct Objects {
    /// To be applied, in this order.
    pub wanted: Vec<(Collection, Value)>,
    /// To be deleted afterwards.
    pub obsolete: Vec<(Collection, Arc<Object>)>,
}

impl Objects {
    fn want(&mut self, collection: Collection, kind: &str, name: &Name, mut tree: Value) {
        tree["apiVersion"] = collection.group_version.to_string().into();
        tree["kind"] = kind.into();
        tree["metadata"]["name"] = json!(*name.name);
        if !name.namespace.is_empty() {
            tree["metadata"]["namespace"] = json!(*name.namespace);
        }
        tree["metadata"]["labels"][MANAGED.0] = MANAGED.1.into();
        self.wanted.push((collection, tree));
    }

    /// Notes those of some objects that the controller has made and that are not wanted.
    fn prune(&mut self, collection: &Collection, existing: impl IntoIterator<Item = Arc<Object>>) {
        let is_wanted = |object: &Object| {
            self.wanted
                .iter()
                .any(|(of, tree)| of == collection && tree["metadata"]["name"] == *object.meta().name)
        };
        let obsolete = existing.into_iter().filter(|object| is_managed(object) && !is_wanted(object));
        self.obsolete.extend(obsolete.map(|object| (collection.clone(), object)));
    }
}

fn roles() -> [Collection; 2] {
    ["roles", "rolebindings"].map(|resource| Collection::of(RBAC, "v1", resource))
}

/// The collections in which the controller makes objects, in the order of their removal. The service account is the last, and so tells
/// whether anything is left.
pub fn made() -> Vec<Collection> {
    let classes = [Kind::GatewayClass, Kind::IngressClass].map(Kind::collection);
    [&[SERVICES, ENDPOINT_SLICES, DAEMON_SETS, CONFIG_MAPS][..], &classes, &roles(), &[SERVICE_ACCOUNTS]]
        .concat()
}

/// Whether the controller has made an object.
pub fn is_managed(object: &Object) -> bool {
    label(object, MANAGED.0) == Some(MANAGED.1)
}

fn label<'a>(object: &'a Object, key: &str) -> Option<&'a str> {
    object.meta().labels.get(key).map(|value| &**value)
}

fn slices(cluster: &dyn Cluster, service: &Name) -> Vec<Arc<Object>> {
    cluster.labelled(&ENDPOINT_SLICES, &service.namespace, (SERVICE_NAME, &service.name))
}

/// The entries of `status.loadBalancer.ingress` of a Service that the controller has made, as pairs of field and value.
fn addresses(cluster: &dyn Cluster, service: &Name) -> Vec<(&'static str, String)> {
    let service = cluster.get(&SERVICES, service).filter(|service| is_managed(service));
    let address = |Ingress { ip, hostname, .. }| {
        let ip = (!ip.is_empty()).then_some(ip);
        let (field, value) = ip.map(|ip| ("ip", ip)).or(hostname.map(|name| ("hostname", name)))?;
        Some((field, value.to_string()))
    };
    service.iter().flat_map(|service| Service::decode(service).ingress).filter_map(address).collect()
}

fn has_ready_pod(cluster: &dyn Cluster) -> bool {
    let slices = slices(cluster, &pods());
    slices.iter().any(|slice| EndpointSlice::decode(slice).endpoints.iter().any(Endpoint::is_ready))
}

/// The name of the DaemonSet and of what belongs to it.
fn pods() -> Name {
    pod::service().name
}

impl Task {
    /// The tasks for a key that [`Plan::update`] has returned.
    pub fn after(key: Key) -> Vec<Task> {
        match key.kind {
            Kind::Secret | Kind::ConfigMap => vec![Task::Rights(key.name.namespace)],
            Kind::Gateway | Kind::Ingress => vec![Task::Installation, Task::Object(key)],
            _ => vec![Task::Object(key)],
        }
    }
}

impl Plan {
    /// The objects of a task.
    pub fn objects(&self, task: &Task, cluster: &dyn Cluster) -> Objects {
        match task {
            Task::Installation => installation::objects(self, cluster),
            Task::Rights(namespace) => installation::rights(self, namespace, cluster),
            Task::Object(key) if key.kind == Kind::Gateway => services::objects(self, &key.name, cluster),
            Task::Object(_) => Objects::default(),
        }
    }

    /// The tasks that read an object from the [`Cluster`], or that write it.
    pub fn tasks(&self, collection: &Collection, object: &Object) -> Vec<Task> {
        let name = Name::of(object);
        let family =
            |gateway: &Name| self.gateways.family(&Key { kind: Kind::Gateway, name: gateway.clone() });
        let mut tasks = Vec::new();
        let keys = match (Kind::of(collection), services::owner(object)) {
            (_, Some(gateway)) => family(&gateway),
            (Some(Kind::ConfigMap), _) if is_managed(object) => return vec![Task::Rights(name.namespace)],
            (Some(kind @ (Kind::Secret | Kind::ConfigMap)), _) => self.readers(&Key { kind, name }),
            (Some(Kind::Service), _) if name == service(None) => {
                tasks.push(Task::Installation);
                let shared: BTreeSet<&Name> = self.gateways.shared().map(|(gateway, _)| gateway).collect();
                self.ingresses.at(None).cloned().chain(shared.into_iter().flat_map(family)).collect()
            }
            (Some(Kind::Service), _) if class_of(&name).is_some() => {
                tasks.push(Task::Installation);
                let class = class_of(&name).map(|class| Kind::IngressClass.key("", class));
                self.ingresses.at(class_of(&name)).cloned().chain(class).collect()
            }
            (Some(kind @ (Kind::GatewayClass | Kind::IngressClass)), _) => {
                tasks.push(Task::Installation);
                vec![Key { kind, name }]
            }
            (Some(kind), _) if kind.is_of_traefik() => Vec::new(),
            (Some(kind), _) if kind.is_custom() || kind == Kind::Ingress => vec![Key { kind, name }],
            _ if *collection == ENDPOINT_SLICES => {
                let service = Name::new(&name.namespace, label(object, SERVICE_NAME).unwrap_or_default());
                services::copying(self, &service).flat_map(family).collect()
            }
            _ if !is_managed(object) => Vec::new(),
            _ if collection.group_version.group == RBAC => return vec![Task::Rights(name.namespace)],
            _ => return vec![Task::Installation],
        };
        tasks.extend(keys.into_iter().map(Task::Object));
        tasks
    }
}
