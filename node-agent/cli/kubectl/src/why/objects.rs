//! Reads the objects that stand for a target, with their warnings: workloads, Services, routes, Gateways and nodes.

use super::facts::{NAMESPACE_ROLE, TIMEOUT, list, missing};
use crate::{agents, trace};
use anyhow::{Context as _, Result, bail};
use futures::future::join_all;
use skep_client::{ClientExt as _, Collection, HttpClient};
use skep_diagnosis::{Answer, Facts, Reported, SKIPPED_RUN, Target, TargetKind, backends};
use skep_object::{Object, Status};
use skep_reports::{NodeReport, ServiceName};
use skep_routes::hosts_intersect;
use skep_views::ingress::{Ingress, IngressSpec};
use skep_views::{Event, FieldManagers, FromTree as _, ObjectMeta, Text, View as _, collections};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use tokio::time::timeout;

/// Maximum numbers of hosts whose certificates are checked, of Gateways of a route as the API has it, and of ConfigMaps of a workload.
const HOSTS: usize = 16;
const PARENTS: usize = 32;
const CONFIG_MAPS: usize = 16;

/// What is listed in the namespace of a target that has pods.
pub(super) const OF_WORKLOADS: [(&str, Collection); 8] = [
    ("Deployment", collections::DEPLOYMENTS),
    ("StatefulSet", collections::STATEFUL_SETS),
    ("DaemonSet", collections::DAEMON_SETS),
    ("Job", collections::JOBS),
    ("CronJob", collections::CRON_JOBS),
    ("HorizontalPodAutoscaler", collections::HORIZONTAL_POD_AUTOSCALERS),
    ("Service", collections::SERVICES),
    BUDGETS,
];
const BUDGETS: (&str, Collection) = ("PodDisruptionBudget", collections::POD_DISRUPTION_BUDGETS);

skep_views::views! {
    struct Autoscaler: View {
        scaled: Text = "spec" / "scaleTargetRef" / "name",
    }

    struct HttpRoute: View {
        spec: RouteSpec = "spec",
    }

    struct RouteSpec {
        parents: Box<[RouteReference]> = "parentRefs",
        hosts: Box<[Text]> = "hostnames",
        rules: Box<[RouteRule]> = "rules",
    }

    struct RouteRule {
        backends: Box<[RouteReference]> = "backendRefs",
    }

    struct RouteReference {
        kind: Option<Text> = "kind",
        namespace: Option<Text> = "namespace",
        name: Text = "name",
        section: Option<Text> = "sectionName",
    }

    struct Gateway: View {
        listeners: Box<[Listener]> = "spec" / "listeners",
        addresses: Box<[GatewayAddress]> = "status" / "addresses",
    }

    struct Listener {
        name: Text = "name",
        host: Text = "hostname",
        port: u16 = "port",
        protocol: Text = "protocol",
    }

    struct GatewayAddress {
        value: Text = "value",
    }
}

impl RouteReference {
    /// Namespace and name, if it refers to the usual kind. `own` is the namespace of the route.
    fn to<'a>(&'a self, usual: &str, own: &'a str) -> Option<(&'a str, &'a str)> {
        let is_usual = self.kind.as_ref().is_none_or(|kind| kind == usual);
        is_usual.then(|| (self.namespace.as_deref().unwrap_or(own), self.name.as_str()))
    }
}

impl Gateway {
    /// The names for which its listeners end TLS on the usual port, each with its address. They are narrowed to the hosts of a route, if
    /// that has any.
    fn secure_hosts(&self, section: Option<&Text>, of_route: &[Text]) -> Vec<(String, IpAddr)> {
        let Some(address) = self.addresses.first().and_then(|one| one.value.parse().ok()) else {
            return Vec::new();
        };
        let is_secure = |one: &&Listener| {
            one.protocol == "HTTPS" && one.port == 443 && section.is_none_or(|name| *name == one.name)
        };
        let hosts = self.listeners.iter().filter(is_secure).flat_map(|Listener { host, .. }| {
            let matching = of_route.iter().filter(|one| hosts_intersect(one, host));
            let narrowed = matching.map(move |one| if one.starts_with('*') { host } else { one });
            narrowed.chain(of_route.is_empty().then_some(host))
        });
        hosts.map(|host| (host.to_string(), address)).collect()
    }
}

fn gateway_api(resource: &'static str) -> Collection {
    Collection::of("gateway.networking.k8s.io", "v1", resource)
}

pub(super) fn ingresses() -> Collection {
    Collection::of("networking.k8s.io", "v1", "ingresses")
}

/// Notes that some objects could not be read.
fn unchecked(facts: &mut Facts, what: &str, status: &Status) {
    facts.is_unchecked = true;
    facts.unseen.push(missing(what, status, NAMESPACE_ROLE));
}

/// Adds the object of a target, which must exist.
async fn own(
    client: &HttpClient,
    target: &Target,
    (kind, collection): (&'static str, Collection),
    facts: &mut Facts,
) -> Result<Arc<Object>> {
    let namespace = if target.kind == TargetKind::Node { "" } else { &target.namespace };
    match client.find(&collection.item(namespace, &target.name)).await {
        Ok(Some(object)) => {
            facts.objects.push(Reported::read(kind, &object.value()));
            Ok(object)
        }
        Ok(None) if namespace.is_empty() => bail!("there is no {target}; `kubectl get nodes` lists all"),
        Ok(None) => bail!("namespace {namespace} has no {target}; set another namespace with -n"),
        Err(status) => {
            bail!("cannot read {target}: {}; ask about a Service or a pod instead", status.message)
        }
    }
}

/// Adds the objects of a target. Fails if that is a route, a Gateway or a node that cannot be read.
pub(super) async fn read(client: &HttpClient, target: &Target, facts: &mut Facts) -> Result<()> {
    let mut namespace = target.namespace.as_str();
    let mut lists = Vec::from(OF_WORKLOADS);
    let mut hosts = Vec::new();
    match target.kind {
        TargetKind::Workload | TargetKind::Service => {}
        TargetKind::Pod => lists = vec![BUDGETS],
        TargetKind::Ingress => {
            let ingress = Ingress::decode(&*own(client, target, ("Ingress", ingresses()), facts).await?);
            facts.backends = ingress_services(&ingress.spec, namespace);
            let address = ingress.addresses.first().and_then(|one| one.ip.parse().ok());
            let names = ingress.spec.tls.iter().flat_map(|tls| &tls.hosts);
            hosts.extend(names.filter_map(|host| Some((host.to_string(), address?))));
        }
        TargetKind::HttpRoute => {
            let route = own(client, target, ("HTTPRoute", gateway_api("httproutes")), facts).await?;
            let route = HttpRoute::decode(&route).spec;
            facts.backends = route_services(&route, namespace);
            hosts = read_parents(client, &route, namespace, facts).await;
        }
        TargetKind::Gateway => {
            let gateway = own(client, target, ("Gateway", gateway_api("gateways")), facts).await?;
            (hosts, lists) =
                (read_routes(client, target, &Gateway::decode(&gateway), facts).await, Vec::new());
        }
        TargetKind::Node => {
            own(client, target, ("Node", collections::NODES), facts).await?;
            read_pods_of_node(client, &target.name, facts).await;
            // It has the Events of nodes.
            (namespace, lists) = ("default", Vec::new());
        }
    }
    let mut failure = None;
    for (kind, collection) in lists {
        let add = |object: &Object| facts.objects.push(Reported::read(kind, &object.value()));
        failure = failure.or(list(client, &collection.within(namespace), "", add).await.err());
    }
    let events = Collection::core("events").within(namespace);
    let skipped = (target.kind == TargetKind::Workload).then(|| format!("reason={SKIPPED_RUN}"));
    for fields in skipped.as_deref().into_iter().chain(["type=Warning,involvedObject.kind!=Pod"]) {
        let add = |event: &Object| facts.warnings.push(Event::from_tree(&event.value()));
        failure = failure.or(list(client, &events, fields, add).await.err());
    }
    if let Some(status) = failure {
        unchecked(facts, &format!("The conditions and warnings in namespace {namespace}"), &status);
    }
    check_certificates(client, hosts, facts).await;
    Ok(())
}

/// The name of the workload that an autoscaler scales.
pub(super) async fn scaled_by(client: &HttpClient, namespace: &str, name: &str) -> Result<String> {
    let found = client.find(&collections::HORIZONTAL_POD_AUTOSCALERS.item(namespace, name)).await?;
    let found = found
        .with_context(|| format!("namespace {namespace} has no hpa/{name}; set another namespace with -n"))?;
    Ok(Autoscaler::decode(&found).scaled.to_string())
}

/// Adds the Gateways of a route, without the listeners that it does not use. Returns its hosts with TLS.
async fn read_parents(
    client: &HttpClient,
    route: &RouteSpec,
    own: &str,
    facts: &mut Facts,
) -> Vec<(String, IpAddr)> {
    let mut hosts = Vec::new();
    for parent in route.parents.iter().take(PARENTS) {
        let Some((namespace, name)) = parent.to("Gateway", own) else { continue };
        match client.find(&gateway_api("gateways").item(namespace, name)).await {
            Ok(None) => {}
            Ok(Some(object)) => {
                let gateway = Gateway::decode(&object);
                hosts.extend(gateway.secure_hosts(parent.section.as_ref(), &route.hosts));
                let is_used = |listener: &Listener| {
                    parent.section.as_ref().is_none_or(|section| *section == listener.name)
                        && (route.hosts.is_empty()
                            || route.hosts.iter().any(|host| hosts_intersect(host, &listener.host)))
                };
                let mut reported = Reported::read("Gateway", &object.value());
                reported.retain_listeners(|name| {
                    gateway.listeners.iter().any(|one| one.name == name && is_used(one))
                });
                facts.objects.push(reported);
            }
            Err(status) => unchecked(facts, &format!("Gateway {namespace}/{name}"), &status),
        }
    }
    hosts
}

/// Adds the routes of a Gateway that are in its namespace. Returns its hosts with TLS.
async fn read_routes(
    client: &HttpClient,
    target: &Target,
    gateway: &Gateway,
    facts: &mut Facts,
) -> Vec<(String, IpAddr)> {
    let (namespace, mut hosts) = (target.namespace.as_str(), gateway.secure_hosts(None, &[]));
    let add = |object: &Object| {
        let route = HttpRoute::decode(object).spec;
        let is_target =
            |parent: &&RouteReference| parent.to("Gateway", namespace) == Some((namespace, &target.name));
        if let Some(parent) = route.parents.iter().find(is_target) {
            hosts.extend(gateway.secure_hosts(parent.section.as_ref(), &route.hosts));
            facts.objects.push(Reported::read("HTTPRoute", &object.value()));
        }
    };
    if let Err(status) = list(client, &gateway_api("httproutes").within(namespace), "", add).await {
        unchecked(facts, &format!("The routes of namespace {namespace}"), &status);
    }
    hosts
}

/// Adds the pods of a node, and the budgets of all namespaces.
async fn read_pods_of_node(client: &HttpClient, node: &str, facts: &mut Facts) {
    let add = |pod: &Object| {
        facts.namespaces.entry(pod.meta().namespace.to_string()).or_default().add("pods", &pod.value())
    };
    let pods = list(client, &collections::PODS, &format!("spec.nodeName={node}"), add).await;
    let add = |budget: &Object| facts.objects.push(Reported::read(BUDGETS.0, &budget.value()));
    if let Err(status) = pods.and(list(client, &BUDGETS.1, "", add).await) {
        unchecked(facts, "The pods and budgets of all namespaces", &status);
    }
}

/// Adds what the agent of a node reports about itself.
pub(super) async fn read_problems(client: &HttpClient, name: &str, facts: &mut Facts) {
    let Some(node) = facts.nodes.get_mut(name).filter(|node| matches!(node.history, Some(Ok(_)))) else {
        return;
    };
    match agents::in_time(TIMEOUT, agents::read::<NodeReport>(client, name, agents::STATUS)).await {
        Ok(report) => {
            node.problems =
                report.problems.iter().map(|one| format!("{}: {}", one.subject, one.message)).collect()
        }
        Err(failure) => node.history = Some(Err(failure.message)),
    }
}

/// Adds when the ConfigMaps of a blamed workload were last changed. Returns whether one has been.
pub(super) async fn read_changes(client: &HttpClient, answer: &Answer, facts: &mut Facts) -> bool {
    let Some(cause) = &answer.cause else { return false };
    let until = facts.elapsed.map(|_| facts.now);
    let read = async |name: String| {
        let object = client.find(&collections::CONFIG_MAPS.item(&cause.namespace, &name)).await.ok()??;
        let object = object.value();
        let changed =
            FieldManagers::from_tree(&object).all.iter().filter_map(|manager| manager.time).max()?;
        let is_change = Some(changed) > ObjectMeta::from_tree(&object["metadata"]).creation_timestamp;
        (is_change && until.is_none_or(|until| changed <= until)).then_some((name, changed))
    };
    let names = facts.config_maps(&cause.namespace, &cause.workload).into_iter().take(CONFIG_MAPS);
    facts.changes.extend(join_all(names.map(read)).await.into_iter().flatten());
    !facts.changes.is_empty()
}

/// Asks the gateway for the certificates of the first hosts.
async fn check_certificates(client: &HttpClient, hosts: Vec<(String, IpAddr)>, facts: &mut Facts) {
    let hosts =
        BTreeSet::from_iter(hosts.into_iter().filter(|(host, _)| !host.is_empty() && !host.starts_with('*')));
    if hosts.len() > HOSTS {
        facts.is_unchecked = true;
        facts.unseen.push(format!(
            "To limit the work, only the first {HOSTS} of {} certificates were checked.",
            hosts.len()
        ));
    }
    let check = async |(host, address): &(String, IpAddr)| {
        timeout(TIMEOUT, trace::certificate_fault(client, host, *address)).await
    };
    let results = join_all(Vec::from_iter(hosts.iter().take(HOSTS).map(check))).await;
    for ((host, _), result) in hosts.iter().zip(results) {
        match result {
            Ok(Ok(None)) => {}
            Ok(Ok(Some(fault))) => _ = facts.bad_certificate.get_or_insert((host.clone(), fault + ".")),
            _ => {
                facts.is_unchecked = true;
                facts.unseen.push(format!("The certificate of {host}; `kubectl skep trace` says why."));
            }
        }
    }
    if hosts.len() > HOSTS {
        facts.unseen.push(format!("The certificates of {} more hosts.", hosts.len() - HOSTS));
    }
}

fn ingress_services(spec: &IngressSpec, namespace: &str) -> BTreeSet<ServiceName> {
    backends(spec)
        .map(|one| ServiceName { namespace: namespace.to_owned(), name: one.name.to_string() })
        .collect()
}

fn route_services(route: &RouteSpec, own: &str) -> BTreeSet<ServiceName> {
    let services =
        route.rules.iter().flat_map(|rule| &rule.backends).filter_map(|one| one.to("Service", own));
    services
        .map(|(namespace, name)| ServiceName { namespace: namespace.to_owned(), name: name.to_owned() })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn ingresses_and_routes_lead_to_their_services() {
        let names = |all: BTreeSet<ServiceName>| {
            Vec::from_iter(all.into_iter().map(|one| one.namespace + "/" + &one.name))
        };
        let paths =
            json!([{"backend": {"service": {"name": "a"}}}, {"backend": {"resource": {"name": "x"}}}]);
        let ingress =
            json!({"defaultBackend": {"service": {"name": "b"}}, "rules": [{"http": {"paths": paths}}]});
        assert_eq!(names(ingress_services(&IngressSpec::from_tree(&ingress), "d")), ["d/a", "d/b"]);
        let references =
            json!([{"name": "a", "namespace": "e", "kind": "Service"}, {"name": "x", "kind": "Other"}]);
        let route = RouteSpec::from_tree(&json!({"rules": [{"backendRefs": references}]}));
        assert_eq!(names(route_services(&route, "d")), ["e/a"]);
    }

    #[test]
    fn the_certificates_of_a_route_are_those_of_its_listeners_with_tls() {
        let listener = |name, host, port, protocol| json!({"name": name, "hostname": host, "port": port, "protocol": protocol});
        let listeners = [
            listener("a", "*.a.example", 443, "HTTPS"),
            listener("b", "b.example", 443, "HTTPS"),
            listener("c", "", 80, "HTTP"),
        ];
        let gateway = Gateway::from_tree(
            &json!({"spec": {"listeners": listeners}, "status": {"addresses": [{"value": "192.0.2.1"}]}}),
        );
        for (section, of_route, expected) in [
            (None, &["x.a.example", "c.example"][..], &["x.a.example"][..]),
            (Some("b"), &[], &["b.example"]),
            (Some("b"), &["*.example"], &["b.example"]),
            (Some("c"), &["b.example"], &[]),
        ] {
            let of_route = Vec::from_iter(of_route.iter().copied().map(Text::from));
            let hosts = gateway.secure_hosts(section.map(Text::from).as_ref(), &of_route);
            assert_eq!(Vec::from_iter(hosts.iter().map(|(host, _)| host)), expected);
        }
    }
}
