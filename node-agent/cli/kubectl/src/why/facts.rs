//! Reads what a diagnosis needs: first about the target, then about the dependencies that this reveals.

use super::objects;
use crate::agents::{self, Viewer};
use crate::network;
use anyhow::{Result, bail};
use futures::StreamExt as _;
use futures::future::{join, join_all};
use jiff::Timestamp;
use skep_client::{Client as _, Collection, HttpClient, ListOptions};
use skep_diagnosis::{Facts, MissingFacts, Namespace, Node, Target, TargetKind, wanted};
use skep_object::{Object, Status};
use skep_reports::HistoryQuery;
use skep_views::{NodeDetails, View as _};
use std::time::Duration;
use tokio::time::timeout;

/// Time limit for the answer of an agent. That of a lost node never comes.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);
/// The same for the second attempt, if a late node seems to be only busy.
const PATIENCE: Duration = Duration::from_secs(20);
/// The seconds of the shortest interval that the nodes are asked for.
pub(super) const STEP: u32 = 4;
/// In a cluster with at most this many nodes, all are asked at once.
const FEW_NODES: usize = 16;
/// Maximum number of nodes, of namespaces, and of rounds in which they are asked.
const NODES: usize = 64;
const NAMESPACES: usize = 24;
const ROUNDS: usize = 8;
/// Number of objects in a page of a list, and maximum number of pages.
const PAGE: usize = 500;
const PAGES: usize = 40;
/// The ClusterRoles that allow the requests about nodes, and those about a namespace.
const NODE_ROLE: &str = "skep:traffic-viewer";
pub(super) const NAMESPACE_ROLE: &str = "view";

/// `query` is what the nodes are asked for.
pub(super) async fn gather(viewer: &Viewer, target: &Target, query: &HistoryQuery) -> Result<Facts> {
    let (client, mut facts) = (&viewer.client, Facts::default());
    // A long period takes the nodes longer.
    let limit = if query.since > crate::period::HOUR { PATIENCE } else { TIMEOUT };
    let read = async |wanted, limit, facts: &mut Facts| read(viewer, query, wanted, limit, facts).await;
    objects::read(client, target, &mut facts).await?;
    facts.now = Timestamp::now();
    let add = |node: &Object| {
        drop(facts.nodes.insert(node.meta().name.to_string(), Node::read(&NodeDetails::decode(node))))
    };
    if let Err(status) = list(client, &Collection::core("nodes"), "", add).await {
        match viewer.node_outlines().await {
            Ok(nodes) => {
                facts.nodes = nodes.iter().map(|(name, node)| (name.clone(), Node::read(node))).collect()
            }
            Err(_) => facts.unseen.push(missing("The nodes and their traffic", &status, NODE_ROLE)),
        }
    }
    match target.kind {
        TargetKind::Gateway => {}
        TargetKind::Node => {
            // The others tell whether they reach it.
            let others = facts.nodes.keys().filter(|name| **name != target.name).take(FEW_NODES - 1);
            let nodes = others.chain([&target.name]).cloned().collect();
            read(MissingFacts { nodes, ..MissingFacts::default() }, limit, &mut facts).await;
        }
        _ => in_rounds(&mut facts, target, async |next, facts| read(next, limit, facts).await).await,
    }
    add_exclusions(client, &mut facts).await;
    let alive = || facts.nodes.iter().filter(|(_, node)| node.history.is_some() && !node.is_lost());
    if alive().any(|(_, node)| node.is_late) {
        // All are asked again, since their figures must end at the same time.
        let nodes = alive().map(|(name, _)| name.clone()).collect();
        read(MissingFacts { nodes, ..MissingFacts::default() }, PATIENCE, &mut facts).await;
        add_exclusions(client, &mut facts).await;
    }
    if target.kind == TargetKind::Node {
        objects::read_problems(client, &target.name, &mut facts).await;
    }
    if !facts.may_have(target) {
        bail!("namespace {} has no {target}; set another namespace with -n", target.namespace);
    }
    facts.unseen.extend(viewer.limitation());
    if let Some(until) = query.until {
        facts.rewind(Timestamp::from_second(until.into())?, Timestamp::now());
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

async fn read(
    viewer: &Viewer,
    query: &HistoryQuery,
    wanted: MissingFacts,
    limit: Duration,
    facts: &mut Facts,
) {
    let client = &viewer.client;
    let histories = join_all(wanted.nodes.iter().map(|node| timeout(limit, viewer.history(node, query))));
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

pub(super) fn missing(what: &str, status: &Status, role: &str) -> String {
    match status.code {
        403 => format!("{what}: reading them needs the ClusterRole {role}."),
        _ => format!("{what}: {}.", status.message),
    }
}

/// Passes each object to `add`. Only one page is in memory.
pub(super) async fn list(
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

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_client::traffic_paths;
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
        let gets = [objects::ingresses(), Collection::core("pods"), Collection::core("configmaps")];
        let gets = gets.into_iter().map(|collection| ("get", collection));
        let of_workloads = objects::OF_WORKLOADS.map(|(_, collection)| ("list", collection));
        for (verb, collection) in gets.chain(lists).chain(of_workloads) {
            assert!(allows(NAMESPACE_ROLE, verb, &collection), "{verb} {}", collection.resource);
            assert!(!allows(NODE_ROLE, verb, &collection), "{verb} {}", collection.resource);
        }
        let of_nodes = [("list", "nodes"), ("get", "nodes/traffic"), ("get", "nodes/proxy")];
        let allowed = of_nodes.map(|(verb, resource)| allows(NODE_ROLE, verb, &Collection::core(resource)));
        assert_eq!(allowed, [true, true, false]);
        assert!(traffic_paths::OF_NODE.contains(&&agents::STATUS[1..]));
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
}
