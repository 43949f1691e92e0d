//! Network policies: follows the policies and what they refer to, and writes the rules of this node's pods to the dataplane.
//!
//! `follow` reads from the API server, `state` has what is known, `skep_policy` computes the tables from that, and `enforce` writes them.
//! Namespaces are followed only while there are policies, and nodes while one selects them; the pods of other nodes and addresses of DNS names (`resolve`) only where the
//! policies for this node's pods refer to them.

mod decision;
mod domains;
mod egress;
mod enforce;
mod follow;
mod lookups;
mod objects;
mod pods;
mod refusals;
mod resolve;
mod state;
#[cfg(test)]
mod tests;

pub(crate) use decision::Decision;
pub(crate) use egress::{Assignment, Lack};
pub(crate) use pods::AnySource;
pub(crate) use resolve::{DOMAIN_FILE, DomainSettings};

use crate::addresses::NodeIps;
use crate::collected::Collected;
use crate::dataplane::DataplaneHandle;
use crate::services::Informers;
use crate::status::{AgentStatus, Subject};
use crate::tasks;
use enforce::{Enforced, PolicyWriter};
use parking_lot::Mutex;
use resolve::DomainFile;
use skep_base::cidr::IpNet;
use skep_client::{Client, Collection, CollectionUpdate, Informer, Recorder};
use skep_dataplane::trace::Direction;
use skep_dataplane::{PodAttachment, PolicyTables};
use skep_reports::{DomainWatch, LookupLimit, PolicyReport};
use state::{Needs, Source, State};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};

/// How long the start of a pod waits for its policies. The container runtime then tries again.
const START_LIMIT: Duration = Duration::from_secs(10);

/// The network policies of this node's pods; clones refer to the same ones.
#[derive(Clone, Default)]
pub(crate) struct Policies(Arc<Shared>);

struct Shared {
    /// When the agent started.
    began: Instant,
    state: Mutex<State>,
    /// Notified of changes that may need other rules.
    changed: Notify,
    /// Notified after `changed` of those for which people or pods wait.
    urgent: Notify,
    needs: watch::Sender<Needs>,
    watched: watch::Sender<DomainWatch>,
    /// The names that pods may look up, once they are known, and those that the DNS server has confirmed.
    limits: watch::Sender<Option<Vec<LookupLimit>>>,
    applied_limits: watch::Sender<Vec<LookupLimit>>,
    enforced: watch::Sender<Enforced>,
    /// For Events of policies for which the node has no room.
    events: Option<Recorder>,
    /// Recent answers: first about dropped packets, then about reported ones.
    refusals: Mutex<[refusals::Recent; 2]>,
}

impl Default for Shared {
    fn default() -> Self {
        Self {
            began: Instant::now(),
            state: Mutex::default(),
            changed: Notify::new(),
            urgent: Notify::new(),
            needs: watch::channel(Needs::default()).0,
            watched: watch::channel(DomainWatch::default()).0,
            limits: watch::Sender::default(),
            applied_limits: watch::Sender::default(),
            enforced: watch::channel(Enforced::default()).0,
            events: None,
            refusals: Mutex::default(),
        }
    }
}

impl Policies {
    /// Without any policy yet. `any_source` says where pods may ask to send from any address, and `pods` are the cluster's pod CIDRs.
    pub(crate) fn new(any_source: AnySource, pods: &[IpNet], events: Recorder) -> Self {
        let mut shared = Shared { events: Some(events), ..Shared::default() };
        let state = shared.state.get_mut();
        state.any_source = any_source;
        state.pod_ranges = pods.iter().map(|range| (range.addr(), range.prefix_len())).collect();
        Self(Arc::new(shared))
    }

    /// Spawns the tasks that keep the dataplane up to date. `node` are the addresses of this node.
    pub(crate) fn spawn(
        &self,
        client: &Arc<dyn Client>,
        informers: &Informers,
        node: NodeIps,
        domains: DomainSettings,
        dataplane: &DataplaneHandle,
        status: AgentStatus,
    ) {
        let node = std::iter::once(IpAddr::V4(node.v4)).chain(node.v6.map(IpAddr::V6)).collect();
        let (pods, slices) = (informers.pods.clone(), informers.slices.clone());
        self.0.clone().spawn(client, [pods, slices], node, domains, dataplane.0.clone(), status);
    }

    /// Has to be called after each change of a pod's interface in the dataplane.
    pub(crate) fn interface_changed(&self) {
        self.0.node_changed(|state| {
            state.interface_changes += 1;
            true
        });
    }

    /// The policies that isolate the pod with this interface in a direction, as `NAMESPACE/NAME`; none if they are not known.
    fn isolating(&self, ifindex: u32, direction: Direction) -> Vec<String> {
        let state = self.0.state.lock();
        let Some([ingress, egress]) = state.of_pods.get(&ifindex) else { return Vec::new() };
        if direction == Direction::Ingress { ingress } else { egress }
            .iter()
            .map(|policy| policy.key())
            .collect()
    }

    /// What the EgressPolicies say about a destination of the pod with this interface.
    pub(crate) fn egress_assignment(&self, interface: PodAttachment, to: IpAddr) -> Option<Assignment> {
        let state = self.0.state.lock();
        state.egress().assignment(&state.cluster_of(interface), to)
    }

    /// Waits until the policies of the pod with this interface are in force; does not wait if there are no policies.
    ///
    /// # Errors
    /// After ten seconds, with the reason.
    pub(crate) async fn wait_for(&self, ifindex: u32) -> Result<(), String> {
        self.0.wait_for(ifindex, START_LIMIT).await
    }
}

impl Shared {
    /// `pods` are those of this node, and `slices` the cluster's EndpointSlices.
    fn spawn(
        self: Arc<Self>,
        client: &Arc<dyn Client>,
        [pods, slices]: [Informer; 2],
        node: Vec<IpAddr>,
        domains: DomainSettings,
        dataplane: Arc<dyn PolicyWriter>,
        status: AgentStatus,
    ) {
        let domain_file = DomainFile(domains.file);
        self.state.lock().addresses.clone_from(&node);
        self.state.lock().domains = domain_file.load(self.began.elapsed());
        tasks::spawn(self.clone().follow_domains(domains.server, node.clone(), status.clone()));
        let guards_node = dataplane.policy_tables().pods.contains_key(&skep_abi::policy::node::HOST);
        let in_force =
            [(Source::EgressPolicies, dataplane.has_egress_rules()), (Source::NodePolicies, guards_node)];
        self.state.lock().in_force =
            in_force.into_iter().filter_map(|(source, is_in_force)| is_in_force.then_some(source)).collect();
        tasks::spawn(self.clone().send_limits(domains.server, status.clone()));
        tasks::spawn(self.clone().expire_domains(dataplane.clone()));
        let shared = self.clone();
        pods.add_event_handler(move |change| shared.node_changed(|state| state.own_pod_changed(change)));
        let shared = self.clone();
        slices.add_event_handler(move |change| {
            shared.node_changed(|state| state.slice_changed(change, &node));
        });
        tasks::spawn(self.clone().follow(client.clone()));
        tasks::spawn(async move {
            pods.synced().await;
            slices.synced().await;
            self.enforce(dataplane, domain_file, status).await;
        });
    }

    /// Applies what a source has sent.
    fn apply(&self, source: Source, update: CollectionUpdate) {
        let is_urgent = source.is_urgent();
        if self.cluster_changed(|state| state.apply(source, update)) && is_urgent {
            self.urgent.notify_one();
        }
    }

    /// Changes what is known of the cluster. `change` returns whether that makes a difference, and so does this.
    fn cluster_changed(&self, change: impl FnOnce(&mut State) -> bool) -> bool {
        let state = &mut *self.state.lock();
        let differs = change(state);
        if differs {
            self.publish_needs(state);
            state.is_open &= state.policy_count() == 0;
            self.changed.notify_one();
        }
        differs
    }

    /// The same for this node and its pods, which do not matter without policies.
    fn node_changed(&self, change: impl FnOnce(&mut State) -> bool) {
        let state = &mut *self.state.lock();
        if change(state) && !state.is_open {
            self.publish_needs(state);
            self.changed.notify_one();
        }
    }

    fn publish_needs(&self, state: &State) {
        if *self.needs.borrow() != *state.needs() {
            self.needs.send_replace(state.needs().clone());
        }
    }

    async fn wait_for(&self, ifindex: u32, limit: Duration) -> Result<(), String> {
        let changes = {
            let state = self.state.lock();
            if state.is_open {
                return Ok(());
            }
            state.interface_changes
        };
        let mut enforced = self.enforced.subscribe();
        // The Pod's last change may have caused an update, after which there is a pause.
        self.urgent.notify_one();
        let includes_pod = |enforced: &Enforced| {
            enforced.interface_changes >= changes && !enforced.unknown.contains(&ifindex)
        };
        let mut is_limited = false;
        let in_force = async {
            let Some(own) =
                enforced.wait_for(includes_pod).await.ok().and_then(|it| it.limits.get(&ifindex).cloned())
            else {
                return;
            };
            is_limited = true;
            let has_pod = |limit: &LookupLimit| {
                limit.clients.is_superset(&own.clients) && limit.patterns == own.patterns
            };
            // Cannot fail, because this has the sender.
            let _ = self.applied_limits.subscribe().wait_for(|applied| applied.iter().any(has_pod)).await;
        };
        if tokio::time::timeout(limit, in_force).await.is_ok() {
            return Ok(());
        }
        if is_limited {
            return Err("the node's DNS server has not confirmed which names the pod may look up".to_owned());
        }
        let missing = self.state.lock().missing();
        let why = missing.or_else(|| self.enforced.borrow().failure.clone());
        let why = why.unwrap_or_else(|| "the API server has not sent the Pod or its Namespace".to_owned());
        Err(format!("the network policies of the pod are not in force yet: {why}"))
    }
}

/// Reports how many policies there are to a node on which another CNI plugin has the pods and enforces them. Runs until the agent exits.
pub(crate) async fn count(client: Arc<dyn Client>, dataplane: Option<DataplaneHandle>, status: AgentStatus) {
    // An agent with another role may have enforced them.
    let opened =
        move || dataplane.map(|it| it.0.sync_policies(&PolicyTables::default(), false).map(drop)).transpose();
    let opened = tokio::task::spawn_blocking(opened).await.map_err(|error| error.to_string());
    if let Err(error) = opened.and_then(|opened| opened.map_err(|error| error.to_string())) {
        let problem = format!("cannot remove the rules of an agent with another role: {error}");
        status.set_problems(Subject::Policies, vec![problem]);
    }
    let mut policies = Collected::default();
    let mut follower = crate::collected::in_pages(&client, Collection::network_policies());
    loop {
        if let Ok(update) = follower.next_update().await
            && policies.apply(update, |_| Some(()))
        {
            status.set_policies(PolicyReport { policies: policies.len(), ..PolicyReport::default() });
        }
    }
}
