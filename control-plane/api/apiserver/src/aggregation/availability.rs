//! Controllers for the `Available` condition of APIServices. Versions of this server are always available. For others, Service, port
//! and endpoints must exist, and the aggregated server must answer; that is checked after changes and periodically.

use crate::aggregation::apiservices::{GROUP, RESOURCE};
use crate::aggregation::registration::Registration;
use crate::aggregation::{Aggregator, Backend};
use crate::status_updates::{self, StatusUpdate};
use jiff::Timestamp;
use serde_json::json;
use skep_api::openapi::v3_path;
use skep_client::{Change, Client, Collection, Informer, Patch, WorkQueue, WriteOptions};
use skep_metrics::{Exposition, Kind, Numbers};
use skep_object::Object;
use skep_object::conditions::Condition;
use skep_object::well_known::SERVICE_NAME;
use skep_views::endpoints::Endpoint;
use skep_views::{EndpointSlice, Service, View as _};
use std::sync::Arc;
use std::time::Duration;

/// Field manager of the condition.
const MANAGER: &str = "kube-apiserver";
/// Maximum time between two checks of an aggregated server.
const INTERVAL: Duration = Duration::from_secs(30);

fn condition(status: &'static str, reason: &'static str, message: impl Into<String>) -> Condition {
    Condition { kind: "Available", status, reason, message: message.into() }
}

/// What the Service of an aggregated server and its EndpointSlices lack; none if requests can reach the server.
fn obstacle(backend: &Backend, service: Option<&Service>, slices: &[EndpointSlice]) -> Option<Condition> {
    let unavailable = |reason, message: String| Some(condition("False", reason, message));
    let name = format!("service/{} in {:?}", backend.name, backend.namespace);
    let Some(service) = service else {
        return unavailable("ServiceNotFound", format!("{name} is not present"));
    };
    if !matches!(&*service.spec.kind, "" | "ClusterIP") {
        return None;
    }
    let Some(port) = service.spec.ports.iter().find(|port| port.number() == Some(backend.port)) else {
        return unavailable("ServicePortError", format!("{name} is not listening on port {}", backend.port));
    };
    if slices.is_empty() {
        return unavailable("EndpointsNotFound", format!("cannot find endpointslices for {name}"));
    }
    let port = port.name.as_str();
    let ready = |slice: &EndpointSlice| {
        slice.endpoints.iter().any(Endpoint::is_ready)
            && slice.ports.iter().any(|found| found.name == port && found.port.is_some())
    };
    if !slices.iter().any(ready) {
        let why = format!("endpointslices for {name} have no addresses with port name {port:?}");
        return unavailable("MissingEndpoints", why);
    }
    None
}

/// The address of a Service in messages: its ClusterIP or external name, and the port.
fn address(backend: &Backend, service: &Service) -> String {
    let spec = &service.spec;
    let host = match (&*spec.kind, &*spec.cluster_ip) {
        ("ExternalName", _) => spec.external_name.to_string(),
        (_, "" | "None") => backend.host(),
        (_, ip) if ip.contains(':') => format!("[{ip}]"),
        (_, ip) => ip.to_owned(),
    };
    format!("{host}:{}", backend.port)
}

/// The patch that sets the condition; none if nothing changes.
fn status_patch(object: &Object, new: &Condition) -> Option<Patch> {
    let changed = skep_object::conditions::changed(&object.value(), new, Timestamp::now())?;
    Some(Patch::Merge(json!({
        "metadata": {"resourceVersion": object.revision().to_string()},
        "status": {"conditions": changed["status"]["conditions"]},
    })))
}

/// The status update of a version that this server serves.
fn local_update(object: &Object) -> StatusUpdate {
    if Registration::read(object).is_none_or(|registration| registration.backend.is_some()) {
        return StatusUpdate::Final;
    }
    let local = condition("True", "Local", "Local APIServices are always available");
    status_patch(object, &local).map_or(StatusUpdate::Final, StatusUpdate::Patch)
}

/// Whether a change is more than one of the status, which this controller writes itself.
fn concerns_spec(change: &Change) -> bool {
    let spec = |object: &Option<Arc<Object>>| object.as_ref().map(|object| object.value()["spec"].take());
    spec(&change.old) != spec(&change.new)
}

static FAILURES: Numbers<2> = Numbers::counter(
    "aggregator_unavailable_apiservice_total",
    ["name", "reason"],
    "How often an APIService became unavailable.",
);

/// Appends the metrics of aggregated servers.
pub(crate) fn expose(caches: &skep_registry::cache::Caches, out: &mut Exposition) {
    let mut family =
        out.family("aggregator_unavailable_apiservice", Kind::Gauge, "Whether an APIService is unavailable.");
    for object in caches.peek_all(&skep_object::GroupResource::new(GROUP, RESOURCE), None) {
        if let Some(Registration { backend: Some(_), is_available, .. }) = Registration::read(&object) {
            family.sample(&[("name", &object.meta().name)], u8::from(!is_available));
        }
    }
    FAILURES.expose(out);
}

/// Checks aggregated servers.
struct Checker {
    client: Arc<dyn Client>,
    aggregator: Arc<Aggregator>,
    registrations: Informer,
    services: Informer,
    slices: Informer,
    /// Names of the APIServices to check.
    queue: Arc<WorkQueue<String>>,
}

impl Checker {
    /// Queues the APIServices that a change concerns.
    fn subscribe(&self) {
        let queue = self.queue.clone();
        self.registrations.add_event_handler(move |change| {
            if let Some(object) = change.latest().filter(|_| concerns_spec(change)) {
                queue.add(object.meta().name.to_string());
            }
        });
        let (queue, aggregator) = (self.queue.clone(), self.aggregator.clone());
        self.services.add_event_handler(move |change| {
            let Some(meta) = change.latest().map(|object| object.meta()) else { return };
            aggregator.served_by(&meta.namespace, &meta.name).into_iter().for_each(|name| queue.add(name));
        });
        let (queue, aggregator) = (self.queue.clone(), self.aggregator.clone());
        self.slices.add_event_handler(move |change| {
            let Some(meta) = change.latest().map(|object| object.meta()) else { return };
            let Some(service) = meta.labels.get(SERVICE_NAME) else { return };
            aggregator.served_by(&meta.namespace, service).into_iter().for_each(|name| queue.add(name));
        });
    }

    async fn process(&self, name: String) {
        match self.check(&name).await {
            Ok(false) => self.queue.done(&name),
            Ok(true) => {
                self.queue.done(&name);
                self.queue.add_after(name, INTERVAL);
            }
            Err(why) => {
                tracing::debug!(
                    name,
                    error = why,
                    "an aggregated API server is not available; checking again"
                );
                self.queue.retry(&name);
                // Retries become rarer, but never rarer than regular checks.
                self.queue.add_after(name, INTERVAL);
            }
        }
    }

    /// Checks an aggregated server and updates the condition. Returns whether the APIService has such a server.
    async fn check(&self, name: &str) -> Result<bool, String> {
        let Some(object) = self.registrations.get("", name) else {
            FAILURES.retain(|[of, _]| of != name);
            return Ok(false);
        };
        let Some(Registration { version, backend: Some(backend), is_available, .. }) =
            Registration::read(&object)
        else {
            return Ok(false);
        };
        let service =
            self.services.get(&backend.namespace, &backend.name).map(|service| Service::decode(&service));
        let slices = self.slices.labelled(&backend.namespace, SERVICE_NAME, &backend.name);
        let slices: Vec<EndpointSlice> = slices.iter().map(|slice| EndpointSlice::decode(slice)).collect();
        let mut failure = None;
        let new = match obstacle(&backend, service.as_ref(), &slices) {
            Some(found) => found,
            None => {
                let address = address(&backend, &service.unwrap_or_default());
                let path = format!("/{}", v3_path(&version));
                match self.aggregator.check(&backend, &path, &address).await {
                    Ok(()) => condition("True", "Passed", "all checks passed"),
                    Err(why) => {
                        failure = Some(why.clone());
                        condition("False", "FailedDiscoveryCheck", why)
                    }
                }
            }
        };
        if let Some(patch) = status_patch(&object, &new) {
            let target = Collection::of(GROUP, "v1", RESOURCE).object(name).sub("status");
            let written = self.client.patch(&target, &patch, &options()).await;
            if written.is_ok() && is_available && new.status != "True" {
                FAILURES.add([name, new.reason], 1);
            }
            written
                .map(drop)
                .or_else(|status| if status.is_not_found() { Ok(()) } else { Err(status.message) })?;
        }
        failure.map_or(Ok(true), Err)
    }
}

fn options() -> WriteOptions {
    WriteOptions { field_manager: Some(MANAGER.into()), ..WriteOptions::default() }
}

/// Checks aggregated servers, each in a task of its own, so that one that does not answer delays no other.
async fn check_aggregated(client: Arc<dyn Client>, aggregator: Arc<Aggregator>) {
    let informer = |collection| Informer::all(client.clone(), collection);
    let checker = Arc::new(Checker {
        registrations: informer(Collection::of(GROUP, "v1", RESOURCE)),
        services: informer(Collection::core("services")),
        slices: informer(Collection::of("discovery.k8s.io", "v1", "endpointslices")),
        queue: Arc::default(),
        aggregator,
        client: client.clone(),
    });
    for informer in [&checker.registrations, &checker.services, &checker.slices] {
        informer.synced().await;
    }
    checker.subscribe();
    loop {
        let name = checker.queue.next().await;
        let checker = checker.clone();
        tokio::spawn(async move { checker.process(name).await });
    }
}

/// Maintains the condition of the versions that this server serves itself.
async fn maintain_local(client: Arc<dyn Client>) {
    status_updates::run(client, Collection::of(GROUP, "v1", RESOURCE), &[], &options(), local_update).await;
}

/// Runs the controllers.
pub(crate) async fn run(client: Arc<dyn Client>, aggregator: Arc<Aggregator>) {
    tokio::join!(maintain_local(client.clone()), check_aggregated(client, aggregator));
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;
    use skep_views::FromTree as _;
    use skep_views::extensions::ApiServiceSpec;

    #[test]
    fn unavailable_versions_name_the_missing_part() {
        let backend = Backend::read(ApiServiceSpec::from_tree(
            &json!({"service": {"namespace": "n", "name": "s", "port": 8443}}),
        ))
        .unwrap();
        let mut service = json!({"spec": {"type": "ClusterIP", "ports": [{"name": "api", "port": 443}]}});
        let mut slice = json!({
            "ports": [{"name": "api", "port": 8443}], "endpoints": [{"conditions": {"ready": false}}],
        });
        let obstacle_of = |service: Option<&Value>, slices: &[Value]| {
            let slices: Vec<_> = slices.iter().map(EndpointSlice::from_tree).collect();
            obstacle(&backend, service.map(Service::from_tree).as_ref(), &slices)
        };
        let reason_and_message = |service: Option<&Value>, slices: &[Value]| {
            let condition = obstacle_of(service, slices).unwrap();
            assert_eq!(condition.status, "False");
            format!("{}: {}", condition.reason, condition.message)
        };
        assert_eq!(reason_and_message(None, &[]), "ServiceNotFound: service/s in \"n\" is not present");
        assert_eq!(
            reason_and_message(Some(&service), &[]),
            "ServicePortError: service/s in \"n\" is not listening on port 8443"
        );
        service["spec"]["ports"][0]["port"] = 8443.into();
        assert_eq!(
            reason_and_message(Some(&service), &[]),
            "EndpointsNotFound: cannot find endpointslices for service/s in \"n\""
        );
        assert_eq!(
            reason_and_message(Some(&service), &[slice.clone()]),
            "MissingEndpoints: endpointslices for service/s in \"n\" have no addresses with port name \"api\""
        );
        slice["endpoints"][0]["conditions"]["ready"] = true.into();
        assert_eq!(obstacle_of(Some(&service), &[slice]), None);
        let external = json!({"spec": {"type": "ExternalName", "externalName": "api.example.com"}});
        assert_eq!(obstacle_of(Some(&external), &[]), None);
    }

    #[test]
    fn messages_have_the_address_of_the_service() {
        let backend =
            Backend::read(ApiServiceSpec::from_tree(&json!({"service": {"namespace": "n", "name": "s"}})))
                .unwrap();
        for (spec, want) in [
            (json!({"clusterIP": "10.96.0.9"}), "10.96.0.9:443"),
            (json!({"clusterIP": "fd00::9"}), "[fd00::9]:443"),
            (json!({"clusterIP": "None"}), "s.n.svc:443"),
            (json!({"type": "ExternalName", "externalName": "api.example.com"}), "api.example.com:443"),
        ] {
            assert_eq!(address(&backend, &Service::from_tree(&json!({"spec": spec}))), want);
        }
    }

    #[test]
    fn own_status_updates_cause_no_check() {
        let object = |spec: &str, status: &str| {
            let tree = json!({"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "metadata": {"name": "v1.g"},
                "spec": {"group": spec}, "status": {"conditions": [{"message": status}]}});
            Some(Arc::new(Object::from_value(tree, 1, &[]).unwrap()))
        };
        let concerns = |old, new| concerns_spec(&Change { old, new });
        assert!(!concerns(object("g", "one"), object("g", "two")));
        assert!(concerns(object("g", "one"), object("h", "one")));
        assert!(concerns(None, object("g", "one")));
    }
}
