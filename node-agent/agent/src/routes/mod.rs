//! Routes to pods on other nodes, reconciled from the Node objects.
//!
//! A node in the same network is the next hop to its pods; nodes in other networks are reached through a VXLAN
//! tunnel. With encryption, all nodes are reached through WireGuard.
//!
//! All routes have Skep's protocol number, and others are not touched. They stay when the agent exits,
//! and none is removed before the informer has synced. Routes that another program removes are restored.

pub(crate) mod egress_link;
mod encryption;
#[cfg(test)]
pub(crate) mod isolated;
mod kernel;
mod plan;
mod reach;
mod senders;
mod tunnel;

pub(crate) use plan::{Encryption, Endpoints, PodRanges, Settings, TunnelMode};
pub(crate) use reach::kernel_answers;
pub(crate) use senders::restrict_tunnel;
pub(crate) use skep_agent_common::subnets::tunnel_address;

use crate::capacity::NodeEvents;
use crate::dataplane::DataplaneHandle;
use crate::status::{AgentStatus, Subject};
use crate::tasks;
use crate::uplink::Uplinks;
use encryption::Publisher;
use plan::NodeView;
use reach::Peers;
use rtnetlink::MulticastGroup;
use skep_base::cidr::IpNet;
use skep_client::PodCidrs;
use skep_client::{Change, Client, Informer};
use skep_pod_interfaces::monitor::{Monitor, RepairBackoff};
use skep_reports::EncryptionReport;
use skep_wireguard::State;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Names of the VXLAN and the WireGuard interface. At most one of them exists.
pub(crate) const TUNNEL_NAMES: [&str; 2] = [tunnel::NAME, encryption::NAME];
/// Interval of reconciliation if neither a node nor the kernel reports a change.
const PERIOD: Duration = Duration::from_secs(30);
/// Delay after a failure.
const RETRY: Duration = Duration::from_secs(1);
/// Netlink groups with relevant changes.
const WATCHED: [MulticastGroup; 5] = [
    MulticastGroup::Link,
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv6Route,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv6Ifaddr,
];

/// The fields of all nodes that matter for routes, by name.
#[derive(Default)]
struct Nodes(BTreeMap<Box<str>, NodeView>);

impl Nodes {
    /// Applies a change of a Node object; returns whether it matters. Most only report that a node is alive.
    fn apply(&mut self, change: &Change) -> bool {
        match (&change.old, &change.new) {
            (_, Some(node)) => {
                let view = NodeView::of(&node.value());
                self.0.insert(node.meta().name.clone(), view.clone()) != Some(view)
            }
            (Some(node), None) => self.0.remove(&node.meta().name).is_some(),
            (None, None) => false,
        }
    }
}

/// Turns encryption on or off, before any pod starts. From here on, an encrypting node exchanges no plain packet with pods of other nodes,
/// whatever routes it has.
///
/// # Errors
/// When the kernel refuses.
pub(crate) async fn set_encryption(is_encrypted: bool, dataplane: &DataplaneHandle) -> anyhow::Result<()> {
    let other = if is_encrypted { tunnel::NAME } else { encryption::NAME };
    kernel::remove_tunnel(other).await.map_err(|error| anyhow::anyhow!("{error}"))?;
    Ok(dataplane.0.require_encryption(is_encrypted)?)
}

/// Removes all routes to pods in these ranges, the tunnel and the interface for probes.
///
/// # Errors
/// When the kernel refuses.
pub(crate) async fn remove(cluster: &[IpNet]) -> anyhow::Result<()> {
    kernel::remove(cluster).await.map_err(|error| anyhow::anyhow!("{error}"))
}

/// Sets the pod CIDRs of the cluster, and removes the routes in former ones, which reconciliation no longer sees.
async fn update_cidrs(settings: &mut Settings, mut cidrs: Vec<IpNet>) {
    let mut former = std::mem::take(&mut settings.cluster);
    // With `ipv6.disable=1` the kernel rejects IPv6 routes.
    let is_usable = |net: &IpNet| !net.addr().is_ipv6() || skep_pod_interfaces::veth::has_ipv6();
    cidrs.retain(is_usable);
    former.retain(|net| is_usable(net) && !cidrs.iter().any(|kept| kept.contains(net)));
    if !former.is_empty()
        && let Err(error) = kernel::remove_routes(&former, &cidrs).await
    {
        tracing::warn!(%error, ?former, "cannot remove the routes of former pod CIDRs");
    }
    settings.cluster = cidrs;
}

/// Publishes and reports the state of the WireGuard interface, or that there is none. Returns the problems.
async fn publish(state: Option<&State>, publisher: &mut Publisher, status: &AgentStatus) -> Vec<String> {
    let report = |state: &State| EncryptionReport {
        key: state.key.to_string(),
        peers: state.peers,
        connected: state.connected,
    };
    status.set_encryption(state.map(report));
    let duplicates = state.iter().flat_map(|state| &state.duplicates).map(|node| {
        format!("node {node} has the WireGuard key of another node, or the reverse: the agent of the node with the copy must publish its own")
    });
    duplicates.chain(publisher.reconcile(state.map(|state| state.key)).await).collect()
}

/// Reconciles the routes of node `own` until the informer ends, and reports nodes whose pods cannot be reached. `routed` gets the pod
/// CIDRs of the other nodes, and `endpoints` their addresses for egress.
pub(crate) async fn follow(
    (client, nodes): (Arc<dyn Client>, Informer),
    own: String,
    (mut settings, mut cidrs): (Settings, PodCidrs),
    uplinks: watch::Receiver<Uplinks>,
    (dataplane, routed, endpoints): (
        DataplaneHandle,
        watch::Sender<Option<PodRanges>>,
        watch::Sender<Option<Endpoints>>,
    ),
    status: AgentStatus,
    events: NodeEvents,
) {
    let mut changes = nodes.subscribe();
    let mut monitor = Monitor::open(&WATCHED);
    let (peers, checked) = watch::channel(Peers::default());
    if settings.senders.is_none() {
        tasks::spawn(senders::close(
            checked.clone(),
            dataplane.clone(),
            settings.tunnel_port,
            status.clone(),
        ));
    }
    tasks::spawn(reach::check(checked, own.clone(), settings.tunnel_port, status.clone(), events));
    nodes.synced().await;
    let (mut reported, mut backoff, mut removed_by) = (Vec::new(), RepairBackoff::default(), None);
    let mut planned = BTreeMap::new();
    let mut known = Nodes::default();
    let mut publisher = Publisher::new(client, nodes.clone(), own.clone());
    loop {
        // Changes usually come in groups.
        while let Ok(change) = changes.try_recv() {
            known.apply(&change);
        }
        let views: Vec<NodeView> = known.0.values().cloned().collect();
        update_cidrs(&mut settings, cidrs.all()).await;
        let programs = async |tunnel| dataplane.sync_tunnel(tunnel).await;
        let uplink = uplinks.borrow().main_name();
        let done = kernel::reconcile(&own, &views, &settings, uplink.as_deref(), programs).await;
        let (problems, pause) = match done {
            Ok(done) => {
                let found = done.plan.endpoints(settings.is_encrypted);
                if *endpoints.borrow() != found {
                    endpoints.send_replace(found);
                }
                // Routes that were not planned before are new, not removed by another program.
                let is_repair = done.changed > 0 && done.plan.routes == planned;
                (planned, settings.vpn) = (done.plan.routes, done.plan.own.vpn);
                if let Some(by) = removed_by.filter(|_| is_repair) {
                    backoff.repaired(Instant::now());
                    tracing::warn!(
                        by,
                        routes = done.changed,
                        "restored routes to pods that were removed or changed"
                    );
                }
                let synced = dataplane.sync_encrypted_nodes(done.plan.encrypted_addresses).await;
                let mut of_keys = Vec::from_iter(synced.err().map(|error| {
                    format!("connections of pods to other nodes may not be encrypted: {error}")
                }));
                if settings.is_encrypted == done.encryption.is_some() {
                    of_keys.extend(publish(done.encryption.as_ref(), &mut publisher, &status).await);
                }
                let pause = if done.errors.is_empty() && !publisher.is_behind() { PERIOD } else { RETRY };
                let unreachable = done.plan.unreachable.iter();
                let unreachable =
                    unreachable.map(|(node, why)| format!("cannot reach pods on node {node}: {why}"));
                let problems: Vec<String> =
                    unreachable.chain(done.errors.iter().map(ToString::to_string)).chain(of_keys).collect();
                let own = done.plan.own.ranges.into_iter().find(|range| !range.addr().is_ipv6());
                let current = Peers { own, others: done.plan.peers };
                peers.send_if_modified(|before| {
                    *before != current && {
                        *before = current;
                        true
                    }
                });
                let pods = Some(done.plan.pods);
                if *routed.borrow() != pods {
                    routed.send_replace(pods);
                }
                (problems, pause)
            }
            Err(error) => (vec![format!("cannot update routes to pods on other nodes: {error}")], RETRY),
        };
        for problem in problems.iter().filter(|problem| !reported.contains(*problem)) {
            tracing::warn!("{problem}");
        }
        status.set_problems(Subject::Routes, problems.clone());
        (reported, removed_by) = (problems, None);
        let changed = monitor
            .changed(backoff.pause(Instant::now()), |message| message.is_some_and(kernel::is_relevant));
        let node_changed = async {
            while let Some(change) = changes.recv().await {
                if known.apply(&change) {
                    return true;
                }
            }
            false
        };
        tokio::select! {
            is_open = node_changed => if !is_open { return },
            by = changed => removed_by = Some(by.unwrap_or_else(|| "unknown".to_owned())),
            () = cidrs.changed() => {}
            () = tokio::time::sleep(pause) => {}
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
