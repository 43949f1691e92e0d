//! The roles `network` and `services`: the agent runs beside a kubelet, usually in a pod of a DaemonSet, and needs nothing from it but the
//! Node and Pod objects, and the node's lease.

mod drain;
mod node_address;
mod skep_node;
mod token;

use crate::addresses::NodeIps;
use crate::agent::{Agent, Base, Ending, api_client, network_config, pod_networks};
use crate::flags::Flags;
use crate::node_report::NodeReporter;
use crate::plain_http::{self, Answer};
use crate::role::{DaemonSet, Role};
use crate::status::{AgentStatus, Subject};
use crate::{bgp, policies, qdiscs, routes, tasks};
use hyper::StatusCode;
use skep_client::{Client, Collection, Informer};
use skep_pod_interfaces::Network;
use skep_pod_interfaces::veth::Sources;
use skep_pods::server::AgentEndpoints;
use skep_pods::workers::limiter;
use skep_pods_api_client::Api;
use skep_views::{NodeDetails, View as _};
use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::net::TcpListener;

/// Runs until a signal ends the agent, or the node has another address. `deleted` is set when its DaemonSet has been deleted, unless the
/// node has no kubelet: then there is nothing to remove. Sets `ending` once the node has its network.
pub(crate) async fn run(
    flags: Flags,
    ending: &OnceLock<Ending>,
    exit: &bgp::Exit,
    deleted: Arc<AtomicBool>,
) -> anyhow::Result<()> {
    anyhow::ensure!(
        flags.role() == Role::Network || !flags.encrypts_pods(),
        "--pod-encryption needs --role=network: with the role services, another CNI plugin carries the traffic of pods"
    );
    let (client, servers) = api_client(&flags)?;
    skep_node::wait_for_kubelet(&flags, &client).await;
    let agent = Agent::start(Base::start(flags, client, servers).await?).await?;
    ending.get_or_init(|| Ending::of(&agent));
    let flags = &agent.flags;
    if let Some(daemonset) = &flags.role.daemonset {
        tasks::spawn(watch_deletion(agent.client.clone(), daemonset.clone(), deleted));
    }
    agent.spawn_proxy();
    bgp::spawn(&agent, exit);
    let mut pod_network = None;
    if flags.role() == Role::Network {
        let network = agent.open_network().await?;
        pod_network = Some(network.clone());
        agent.spawn_routes(&network);
        tasks::spawn(release_addresses(network.clone()));
        let api = Api::new(agent.client.clone(), &flags.node_name);
        limiter::spawn(agent.informers.pods.clone(), network, api);
    } else {
        agent.leave_network().await?;
        agent.follow_pod_sockets().await;
    }
    let reporter = NodeReporter::new(&agent, None, pod_network);
    reporter.export(&agent);
    let listener = listen(flags, &agent.status).await;
    let (role, role_flags) = (flags.role(), flags.role.clone());
    let server = plain_http::serve_guarded(
        listener,
        move |request| token::refusal(&role_flags, request),
        move |path| respond(reporter.clone(), role, path),
    );
    let reported =
        || NodeIps::of_node(&NodeDetails::decode(&*agent.informers.node.get("", &flags.node_name)?));
    tokio::select! {
        () = server => Ok(()),
        new = node_address::replaced(agent.node_ip, reported), if flags.node_ip.is_none() => {
            let [old, new] = [agent.node_ip, new].map(|ips| ips.to_strings().join(", "));
            Err(anyhow::anyhow!("the node's address has changed from {old} to {new}: the agent must restart"))
        }
    }
}

/// Opens the port for metrics, status and readiness.
async fn listen(flags: &Flags, status: &AgentStatus) -> TcpListener {
    let address = [flags.role.metrics_bind_address];
    plain_http::listen(&address, "--metrics-bind-address", Subject::Metrics, status).await
}

/// Why the agent is not ready, if it is not. An update of the DaemonSet then goes no further, so that a missing right does not stop new
/// pods on all nodes.
fn unready(status: &AgentStatus, role: Role) -> Option<&'static str> {
    if status.last().is_none() {
        return Some("Services have not been applied yet\n");
    }
    if role != Role::Network {
        return None;
    }
    if status.policies().is_none() {
        return Some(
            "network policies have not been applied yet, so new pods do not start: `kubectl skep status` says why\n",
        );
    }
    let may_be_cut_off = status.host_routing().is_none() || status.has_problems(Subject::AcceptRule);
    may_be_cut_off.then_some("the host's firewall may cut pods off: `kubectl skep status` says why\n")
}

/// Responds to requests for metrics, status, traffic, traces and readiness.
async fn respond(reporter: NodeReporter, role: Role, path: String) -> Answer {
    match path.split_once('?').unwrap_or((&path, "")) {
        ("/skep/edges", _) => return reporter.edges(None).await,
        ("/skep/flows", query) => return reporter.flows(query, None).await,
        _ => {}
    }
    let read = move || match path.as_str() {
        "/metrics" => {
            let kind = "text/plain; version=0.0.4; charset=utf-8";
            plain_http::answer(StatusCode::OK, kind, reporter.metrics())
        }
        "/skep/status" => {
            plain_http::answer(StatusCode::OK, "application/json", reporter.status().to_string())
        }
        // Once all agents are ready, users may remove kube-proxy.
        "/readyz" => match unready(&reporter.status, role) {
            None => plain_http::text(StatusCode::OK, "ok"),
            Some(why) => plain_http::text(StatusCode::SERVICE_UNAVAILABLE, why),
        },
        path => match plain_http::trace_query(path).map(|query| reporter.trace(query)) {
            Some(Ok(report)) => plain_http::answer(StatusCode::OK, "application/json", report.to_string()),
            Some(Err(why)) => plain_http::text(StatusCode::BAD_REQUEST, &format!("{why}\n")),
            None => plain_http::not_found(),
        },
    };
    tokio::task::spawn_blocking(read).await.unwrap_or_else(|_| plain_http::not_found())
}

/// Releases addresses of deleted pods, at start and every minute: the CNI plugin may have found no agent when it was called.
async fn release_addresses(network: Network) {
    loop {
        network.reconcile_by_namespace().await;
        tokio::time::sleep(Duration::from_secs(60)).await;
    }
}

/// Sets `deleted` when the DaemonSet has been deleted. When the kubelet then stops the agent, its permissions may have been deleted too,
/// so it cannot ask the API server at that time.
async fn watch_deletion(
    client: Arc<dyn Client>,
    DaemonSet { namespace, name }: DaemonSet,
    deleted: Arc<AtomicBool>,
) {
    let own = Collection::of("apps", "v1", "daemonsets").within(&*namespace);
    let informer = Informer::start(client, own, "", &format!("metadata.name={name}"));
    let mut changes = informer.subscribe();
    while let Some(change) = changes.recv().await {
        let ends = change.new.as_ref().is_none_or(|it| it.meta().deletion_timestamp.is_some());
        if ends {
            tracing::info!("the DaemonSet {namespace}/{name} was deleted");
            deleted.store(true, Ordering::Relaxed);
            return;
        }
    }
}

/// Removes everything that an agent with these flags made on the node, when open connections to Services have ended, or after some
/// seconds. Pods keep their interfaces until they are deleted.
///
/// # Errors
/// Names what could not be removed; everything else was removed.
pub(crate) async fn remove(flags: &Flags) -> anyhow::Result<()> {
    // First, since connections to pods on other nodes need the routes. Kept to the end, so that no other agent takes the programs over.
    let drain = drain::run(flags).await;
    if let Err(error) = &drain {
        tracing::warn!(%error, "cannot wait for open connections to Services; connections from outside the cluster will break");
    }
    let mut failures = Vec::new();
    if flags.role() == Role::Network {
        let config = network_config(flags, Sources { v4: None, v6: None }, None);
        match skep_pod_interfaces::uninstall(&config) {
            Ok(0) => {}
            Ok(pods) => tracing::warn!(
                pods,
                "pods on this node still use the removed network; delete them so that they are recreated in the new one"
            ),
            Err(error) => failures.push(error.to_string()),
        }
        let cidrs = skep_client::PodCidrs::stored(&pod_networks(flags), &flags.data_dir);
        failures.extend(routes::remove(&cidrs).await.err().map(|error| format!("{error:#}")));
        failures.extend(skep_firewall::remove_accept_rule());
    }
    let (bpffs, cluster, node) = (&flags.bpffs, &flags.cluster_name, &flags.node_name);
    failures.extend(skep_dataplane::remove_all(bpffs, cluster, node).err().map(|error| error.to_string()));
    failures.extend(qdiscs::remove_empty().await.err().map(|error| format!("cannot remove qdiscs: {error}")));
    for name in [skep_client::servers::FILE, policies::DOMAIN_FILE, skep_traffic::connections::SEEN_FILE] {
        let _ = std::fs::remove_file(flags.data_dir.join(name));
    }
    let _ = std::fs::remove_dir_all(flags.data_dir.join(skep_traffic::connections::HISTORY_DIRECTORY));
    skep_base::file::remove_leftovers(&flags.data_dir);
    // Other programs may have files there.
    let _ = std::fs::remove_dir(&flags.data_dir);
    anyhow::ensure!(
        failures.is_empty(),
        "not everything was removed from the node; run the agent with --remove again: {}",
        failures.join("; ")
    );
    tracing::info!("removed everything that the agent created on this node");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::CompletedSync;
    use jiff::Timestamp;
    use skep_dataplane::SyncReport;
    use skep_reports::PolicyReport;

    #[test]
    fn agent_without_policies_or_its_accept_rule_is_not_ready() {
        let status = AgentStatus::default();
        assert!(unready(&status, Role::Services).is_some());
        let (at, took) = (Timestamp::UNIX_EPOCH, Duration::ZERO);
        status.synced(CompletedSync { at, took, report: SyncReport::default() });
        assert_eq!(unready(&status, Role::Services), None, "the other CNI plugin enforces them");
        assert!(unready(&status, Role::Network).is_some_and(|why| why.contains("new pods do not start")));
        status.policies_synced(PolicyReport::default(), took);
        assert!(unready(&status, Role::Network).is_some(), "before the first check of the firewall");
        status.set_host_routing(skep_reports::RoutingReport { ebpf: false, reason: String::new() });
        assert_eq!(unready(&status, Role::Network), None);
        status.set_problems(Subject::AcceptRule, vec!["the table has an owner".to_owned()]);
        assert!(unready(&status, Role::Network).is_some_and(|why| why.contains("firewall")));
    }
}
