//! Reads what a diagnosis needs: first about the target, then about the dependencies that this reveals.

use crate::agents::{self, HOUR};
use crate::{network, trace};
use anyhow::{Result, bail};
use futures::StreamExt as _;
use futures::future::{join, join_all};
use jiff::Timestamp;
use skep_client::{Client as _, ClientExt as _, Collection, HttpClient, ListOptions};
use skep_diagnosis::{Facts, MissingFacts, Namespace, Node, Target, TargetKind, wanted};
use skep_object::{Object, Status};
use skep_reports::ServiceName;
use skep_views::ingress::{Ingress, IngressSpec};
use skep_views::{NodeDetails, Text, View as _};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Time limit for the answer of an agent. That of a lost node never comes.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The same for the second attempt, if a late node seems to be only busy.
const PATIENCE: Duration = Duration::from_secs(20);
/// The seconds of the shortest interval that the nodes are asked for.
const STEP: u32 = 4;
/// In a cluster with at most this many nodes, all are asked at once.
const FEW_NODES: usize = 16;
/// Maximum number of nodes, of namespaces, and of rounds in which they are asked.
const NODES: usize = 64;
const NAMESPACES: usize = 24;
const ROUNDS: usize = 8;
/// Maximum number of hosts whose certificates are checked.
const HOSTS: usize = 4;
/// Number of objects in a page of a list, and maximum number of pages.
const PAGE: usize = 500;
const PAGES: usize = 40;
/// The ClusterRoles that allow the requests about nodes, and those about a namespace.
const NODE_ROLE: &str = "skep:traffic-viewer";
const NAMESPACE_ROLE: &str = "view";

skep_views::views! {
    struct HttpRoute: View {
        rules: Box<[RouteRule]> = "spec" / "rules",
    }

    struct RouteRule {
        backends: Box<[RouteBackend]> = "backendRefs",
    }

    struct RouteBackend {
        kind: Option<Text> = "kind",
        namespace: Option<Text> = "namespace",
        name: Text = "name",
    }
}

pub(super) async fn gather(client: &HttpClient, target: &Target) -> Result<Facts> {
    let mut facts = Facts::default();
    match route(client, target).await? {
        Some(object) if target.kind == TargetKind::Ingress => {
            let ingress = Ingress::decode(&object);
            facts.backends = ingress_services(&ingress.spec, &target.namespace);
            check_certificates(client, &ingress, &mut facts).await;
        }
        Some(object) => facts.backends = route_services(&HttpRoute::decode(&object), &target.namespace),
        None => {}
    }
    facts.now = Timestamp::now();
    let add = |node: &Object| {
        drop(facts.nodes.insert(node.meta().name.to_string(), Node::read(&NodeDetails::decode(node))))
    };
    if let Err(status) = list(client, &Collection::core("nodes"), "", add).await {
        facts.unseen.push(missing("The nodes and their traffic", &status, NODE_ROLE));
    }
    in_rounds(&mut facts, target, async |next, facts| read(client, next, TIMEOUT, facts).await).await;
    add_exclusions(client, &mut facts).await;
    let alive = || facts.nodes.iter().filter(|(_, node)| node.history.is_some() && !node.is_lost());
    if alive().any(|(_, node)| node.is_late) {
        // All are asked again, since their figures must end at the same time.
        let nodes = alive().map(|(name, _)| name.clone()).collect();
        read(client, MissingFacts { nodes, ..MissingFacts::default() }, PATIENCE, &mut facts).await;
        add_exclusions(client, &mut facts).await;
    }
    if !facts.may_have(target) {
        bail!("namespace {} has no {target}; set another namespace with -n", target.namespace);
    }
    Ok(facts)
}

/// Reads what the known facts lead to, within the limits.
async fn in_rounds(facts: &mut Facts, target: &Target, mut read: impl AsyncFnMut(MissingFacts, &mut Facts)) {
    let nodes = Vec::from_iter(facts.nodes.keys().filter(|_| facts.nodes.len() <= FEW_NODES).cloned());
    let mut next = MissingFacts { namespaces: vec![target.namespace.clone()], nodes };
    for _ in 0..ROUNDS {
        next.nodes.truncate(
            NODES.saturating_sub(facts.nodes.values().filter(|node| node.history.is_some()).count()),
        );
        next.namespaces.truncate(NAMESPACES.saturating_sub(facts.namespaces.len()));
        if next == MissingFacts::default() {
            break;
        }
        read(next, facts).await;
        next = wanted(facts, target);
    }
    let unread = wanted(facts, target).namespaces.len();
    if unread > 0 {
        facts.unseen.push(format!("To limit the work, the pods of {unread} more namespaces were not read."));
    }
}

async fn read(client: &HttpClient, wanted: MissingFacts, limit: Duration, facts: &mut Facts) {
    let histories =
        join_all(wanted.nodes.iter().map(|node| timeout(limit, agents::history(client, node, HOUR, STEP))));
    let namespaces = futures::stream::iter(wanted.namespaces).map(|name| namespace(client, name));
    let (histories, namespaces) = join(histories, namespaces.buffered(4).collect::<Vec<_>>()).await;
    // The clock of the user's machine may be wrong.
    let timelines = histories.iter().flatten().flatten().filter_map(|history| history.timeline.as_ref());
    let mut clocks = Vec::from_iter(timelines.filter_map(|timeline| timeline.at.parse::<Timestamp>().ok()));
    clocks.sort();
    facts.now = clocks.get(clocks.len() / 2).copied().unwrap_or(facts.now);
    for (name, history) in wanted.nodes.iter().zip(histories) {
        let Some(node) = facts.nodes.get_mut(name) else { continue };
        node.is_late = history.is_err();
        node.history = Some(match history.unwrap_or_else(|_| Err(agents::late(limit))) {
            // That says nothing about the node.
            Err(failure) if failure.is_forbidden => {
                node.is_forbidden = true;
                Err(format!("reading traffic needs the ClusterRole {NODE_ROLE}"))
            }
            history => history.map_err(|failure| failure.message),
        });
    }
    for (name, namespace, unseen) in namespaces {
        facts.namespaces.insert(name, namespace);
        facts.unseen.extend(unseen);
    }
}

/// If a node is silent, asks some others whether they reach it.
async fn add_exclusions(client: &HttpClient, facts: &mut Facts) {
    if !facts.nodes.values().any(Node::is_silent) {
        return;
    }
    let witnesses = facts.nodes.iter().filter(|(_, node)| matches!(node.history, Some(Ok(_))));
    let witnesses = witnesses.map(|(name, _)| name.clone()).collect();
    for (witness, excluded) in network::exclusions(client, witnesses).collect::<Vec<_>>().await {
        if let Some(node) = facts.nodes.get_mut(&excluded) {
            node.excluded_by.insert(witness);
        }
    }
}

/// What is listed in each namespace, with a field selector.
fn namespace_lists() -> [(Collection, &'static str); 5] {
    let apps = |resource| Collection::of("apps", "v1", resource);
    [
        (Collection::core("pods"), ""),
        (Collection::core("services"), ""),
        (apps("replicasets"), ""),
        (apps("controllerrevisions"), ""),
        (Collection::core("events"), "type=Warning,involvedObject.kind=Pod"),
    ]
}

/// The objects of a namespace, and a sentence about those that cannot be read.
async fn namespace(client: &HttpClient, name: String) -> (String, Namespace, Option<String>) {
    let (mut namespace, mut failed, mut failure) = (Namespace::default(), Vec::new(), None);
    for (collection, fields) in namespace_lists() {
        let resource = collection.resource.to_string();
        let add = |object: &Object| namespace.add(&resource, &object.value());
        if let Err(status) = list(client, &collection.within(name.as_str()), fields, add).await {
            failed.push(resource);
            failure = Some(status);
        }
    }
    namespace.is_complete = !failed.iter().any(|resource| resource == "pods" || resource == "services");
    let what = format!(
        "The {} of namespace {name}",
        if failed.len() > 2 { "objects".to_owned() } else { failed.join(" and ") }
    );
    (name, namespace, failure.map(|status| missing(&what, &status, NAMESPACE_ROLE)))
}

fn missing(what: &str, status: &Status, role: &str) -> String {
    match status.code {
        403 => format!("{what}: reading them needs the ClusterRole {role}."),
        _ => format!("{what}: {}.", status.message),
    }
}

/// Passes each object to `add`. Only one page is in memory.
async fn list(
    client: &HttpClient,
    collection: &Collection,
    fields: &str,
    mut add: impl FnMut(&Object),
) -> Result<(), Status> {
    let mut options = ListOptions { limit: PAGE, ..ListOptions::fields(fields) };
    for _ in 0..PAGES {
        let page = client.list(collection, &options).await?;
        page.items.iter().for_each(|object| add(object));
        options.continue_token = page.continue_token;
        if options.continue_token.is_none() {
            return Ok(());
        }
    }
    Err(Status::bad_request(format!("there are more than {}", PAGE * PAGES)))
}

/// The collection of a target that leads to Services.
fn routes(kind: TargetKind) -> Option<Collection> {
    match kind {
        TargetKind::Ingress => Some(Collection::of("networking.k8s.io", "v1", "ingresses")),
        TargetKind::HttpRoute => Some(Collection::of("gateway.networking.k8s.io", "v1", "httproutes")),
        TargetKind::Pod | TargetKind::Service | TargetKind::Workload => None,
    }
}

/// The object of an Ingress or route, and none for other targets.
async fn route(client: &HttpClient, target: &Target) -> Result<Option<Arc<Object>>> {
    let Some(collection) = routes(target.kind) else { return Ok(None) };
    match client.find(&collection.item(&target.namespace, &target.name)).await {
        Ok(Some(route)) => Ok(Some(route)),
        Ok(None) => bail!("namespace {} has no {target}; set another namespace with -n", target.namespace),
        Err(status) => {
            bail!("cannot read {target}: {}; ask about one of its Services instead", status.message)
        }
    }
}

/// Asks the gateway for the certificates of an Ingress' first hosts.
async fn check_certificates(client: &HttpClient, ingress: &Ingress, facts: &mut Facts) {
    let Some(address) = ingress.addresses.first().and_then(|one| one.ip.parse().ok()) else { return };
    let hosts = ingress.spec.tls.iter().flat_map(|tls| &tls.hosts).map(Text::as_str);
    let check =
        |host| async move { (host, timeout(TIMEOUT, trace::certificate_fault(client, host, address)).await) };
    let checks = Vec::from_iter(hosts.filter(|host| !host.starts_with('*')).take(HOSTS).map(check));
    for (host, result) in join_all(checks).await {
        match result {
            Ok(Ok(None)) => {}
            Ok(Ok(Some(fault))) => _ = facts.bad_certificate.get_or_insert((host.to_owned(), fault + ".")),
            _ => facts.unseen.push(format!("The certificate of {host}; `kubectl skep trace` says why.")),
        }
    }
}

fn ingress_services(spec: &IngressSpec, namespace: &str) -> BTreeSet<ServiceName> {
    let backends = spec.rules.iter().flat_map(|rule| &rule.paths).map(|path| &path.backend);
    let services = backends.chain(&spec.default_backend).filter_map(|backend| backend.service.as_ref());
    services.map(|one| ServiceName { namespace: namespace.to_owned(), name: one.name.to_string() }).collect()
}

fn route_services(route: &HttpRoute, namespace: &str) -> BTreeSet<ServiceName> {
    let backends = route.rules.iter().flat_map(|rule| &rule.backends);
    let name = |one: &RouteBackend| ServiceName {
        namespace: one.namespace.as_deref().unwrap_or(namespace).to_owned(),
        name: one.name.to_string(),
    };
    backends.filter(|one| one.kind.as_ref().is_none_or(|kind| kind == "Service")).map(name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_client::node_keys::TRAFFIC_PATHS;
    use skep_reports::{Figures, FlowHistory, Interval, Measure, Peer, Subject, Timeline};
    use skep_views::FromTree as _;

    /// The default roles in the format of the API server's tables.
    const ROLES: &str = concat!(
        include_str!("../../../../../control-plane/api/auth/src/authz/data/cluster-roles.txt"),
        include_str!("../../../../../control-plane/api/auth/src/authz/data/own.txt"),
    );

    /// Whether a default ClusterRole allows a request, by itself or by a role that it aggregates.
    fn allows(role: &str, verb: &str, collection: &Collection) -> bool {
        let group = collection.group_version.to_string();
        let group = group.split_once('/').map_or("core", |(group, _)| group);
        let has = |list: &str, word: &str| list.split(',').any(|one| one == word);
        let mut is_of_role = false;
        ROLES.lines().any(|line| match Vec::from_iter(line.split(' '))[..] {
            ["", "", verbs, "on", resources, "in", groups] => {
                is_of_role && has(verbs, verb) && has(resources, &collection.resource) && has(groups, group)
            }
            ["", ..] => false,
            ref head => {
                is_of_role =
                    head.windows(2).any(|pair| pair == ["clusterrole", role] || pair == ["into", role]);
                false
            }
        })
    }

    #[test]
    fn the_roles_that_answers_name_allow_all_requests() {
        let lists = namespace_lists().map(|(collection, _)| ("list", collection));
        // The placement of a pod needs the right to get it.
        let gets = routes(TargetKind::Ingress)
            .into_iter()
            .chain([Collection::core("pods")])
            .map(|collection| ("get", collection));
        for (verb, collection) in gets.chain(lists) {
            assert!(allows(NAMESPACE_ROLE, verb, &collection), "{verb} {}", collection.resource);
            assert!(!allows(NODE_ROLE, verb, &collection), "{verb} {}", collection.resource);
        }
        let of_nodes = [("list", "nodes"), ("get", "nodes/traffic"), ("get", "nodes/proxy")];
        let allowed = of_nodes.map(|(verb, resource)| allows(NODE_ROLE, verb, &Collection::core(resource)));
        assert_eq!(allowed, [true, true, false]);
        assert!([agents::STATUS, agents::FLOWS].iter().all(|path| TRAFFIC_PATHS.contains(&&path[1..])));
    }

    /// What is read about a pod in `n0` that calls a workload in each of 30 other namespaces. Each workload has four nodes of its own.
    fn facts_of_large_cluster(target: &Target) -> Facts {
        let peer = |namespace: usize| Peer {
            address: format!("10.0.{namespace}.1"),
            namespace: format!("n{namespace}"),
            pod: "app-0".into(),
            workload: "app".into(),
            ..Peer::default()
        };
        let call = |to| Subject {
            measure: Measure::Connections,
            client: peer(0),
            server: peer(to),
            port: 80,
            ..Subject::default()
        };
        let figures = (0..30).map(|index| (index, Figures { count: 9, ..Figures::default() })).collect();
        let calls = Timeline {
            subjects: (1..=30).map(call).collect(),
            intervals: vec![Interval { from: 300.0, figures, ..Interval::default() }],
            ..Timeline::default()
        };
        let ready = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        let mut facts = Facts::default();
        for (namespace, index) in (0..=30).flat_map(|namespace| (0..4).map(move |index| (namespace, index))) {
            facts.nodes.insert(
                format!("n{namespace}-{index}"),
                Node::read(&NodeDetails::from_tree(&json!({"status": ready}))),
            );
        }
        let read = async |next: MissingFacts, facts: &mut Facts| {
            for name in next.nodes {
                let timeline = Some(if name == "n0-0" { calls.clone() } else { Timeline::default() });
                facts.nodes.get_mut(&name).unwrap().history =
                    Some(Ok(FlowHistory { timeline, ..FlowHistory::default() }));
            }
            for name in next.namespaces {
                let owners = json!([{"controller": true, "kind": "StatefulSet", "name": "app"}]);
                let namespace = facts.namespaces.entry(name.clone()).or_default();
                for index in 0..4 {
                    let meta =
                        json!({"namespace": name, "name": format!("app-{index}"), "ownerReferences": owners});
                    let spec = json!({"nodeName": format!("{name}-{index}")});
                    namespace.add("pods", &json!({"metadata": meta, "spec": spec, "status": ready}));
                }
            }
        };
        futures::FutureExt::now_or_never(in_rounds(&mut facts, target, read)).unwrap();
        facts
    }

    #[test]
    fn the_answer_says_which_nodes_and_namespaces_were_beyond_the_limits() {
        let target = Target { kind: TargetKind::Workload, namespace: "n0".into(), name: "app".into() };
        let facts = facts_of_large_cluster(&target);
        let asked = facts.nodes.values().filter(|node| node.history.is_some()).count();
        assert_eq!((asked, facts.namespaces.len()), (NODES, NAMESPACES));
        let text = skep_diagnosis::diagnose(&facts, &target, None).text();
        let words = Vec::from_iter(text.split_whitespace()).join(" ");
        for gap in [
            format!("the pods of {} more namespaces were not read", 31 - NAMESPACES),
            format!("{} more nodes were not asked", 4 * NAMESPACES - NODES),
        ] {
            assert!(words.contains(&gap), "{gap} is not in\n{text}");
        }
    }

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
        let route = HttpRoute::from_tree(&json!({"spec": {"rules": [{"backendRefs": references}]}}));
        assert_eq!(names(route_services(&route, "d")), ["e/a"]);
    }
}
