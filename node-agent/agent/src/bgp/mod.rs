//! Announces the node's addresses to the BGPPeers that select it.
//!
//! No session is opened before all objects are known, so that a router replaces the routes of the previous agent by complete ones. When
//! the agent exits, the routers keep the routes, unless the node is leaving: see [`Exit`].

mod plan;

use crate::agent::Agent;
use crate::announce::{Addresses, ApiAddress, Served};
use crate::dataplane::DataplaneHandle;
use crate::optional::{self, Objects};
use crate::status::{AgentStatus, Subject};
use crate::{host, tasks};
use plan::{Destinations, Plan};
use skep_base::cidr::IpNet;
use skep_bgp::{NextHops, Speaker};
use skep_client::{Client, Collection, Informer, ListOptions};
use skep_dataplane::Network;
use skep_pools::{BgpPeer, GROUP, PASSWORDS_NAME, PASSWORDS_NAMESPACE, PEERS, VERSION};
use skep_views::{NodeDetails, View as _};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// How long the exit of the agent waits for the routers.
const EXIT_TIME: Duration = Duration::from_secs(3);

/// Tells the sessions that the agent exits. The routes are withdrawn if no agent will follow, or if the machine shuts down.
#[derive(Clone, Default)]
pub(crate) struct Exit(watch::Sender<bool>);

impl Exit {
    /// Waits until the sessions have ended. `is_final` says that the agent is being removed from the node.
    pub(crate) async fn end_sessions(&self, is_final: bool) {
        self.0.send_replace(is_final);
        let _ = tokio::time::timeout(EXIT_TIME, self.0.closed()).await;
    }
}

/// Spawns the task, which runs until `exit`, or until SIGUSR1 withdraws all routes, as for `skep reset`.
pub(crate) fn spawn(agent: &Agent, exit: &Exit) {
    let (node, opened) = (agent.node_ip, agent.dataplane.0.opened());
    // After a reboot, the routers must not wait for End-of-RIB to remove routes that no longer work.
    let is_forwarding_kept = opened.maps_adopted > 0 || opened.older_layout.is_some();
    let sessions = Sessions {
        speaker: Speaker::new(NextHops { ipv4: node.v4, ipv6: node.v6 }, is_forwarding_kept),
        client: agent.client.clone(),
        name: agent.flags.node_name.clone(),
        has_pod_network: agent.flags.has_pod_network(),
        node: agent.informers.node.clone(),
        peers: optional::follow(
            agent.client.clone(),
            Collection::of(GROUP, VERSION, PEERS),
            ListOptions::default(),
        ),
        secret: None,
        addresses: agent.addresses.clone(),
        served: agent.addresses.served(),
        api: agent.addresses.api(),
        dataplane: agent.dataplane.clone(),
        status: agent.status.clone(),
        plan: Plan::default(),
        no_snat: None,
    };
    tasks::spawn(sessions.run(exit.0.subscribe()));
}

struct Sessions {
    speaker: Speaker,
    client: Arc<dyn Client>,
    name: String,
    has_pod_network: bool,
    node: Informer,
    peers: Objects,
    /// The Secret with the passwords, which is read once a peer of this node needs one.
    secret: Option<Objects>,
    addresses: Addresses,
    served: watch::Receiver<Option<Arc<Vec<Served>>>>,
    api: watch::Receiver<Vec<ApiAddress>>,
    dataplane: DataplaneHandle,
    status: AgentStatus,
    plan: Plan,
    /// What the dataplane has, if that is known.
    no_snat: Option<BTreeSet<IpNet>>,
}

impl Sessions {
    async fn run(mut self, mut exit: watch::Receiver<bool>) {
        let reset = async {
            match signal(SignalKind::user_defined1()) {
                Ok(mut signals) => signals.recv().await,
                Err(_) => std::future::pending().await,
            }
        };
        let is_final = tokio::select! {
            () = self.follow_changes() => false,
            _ = exit.changed() => *exit.borrow(),
            _ = reset => true,
        };
        if is_final || !self.plan.peers.is_empty() && host::is_stopping().await {
            self.addresses.set_routers(Vec::new());
            self.speaker.withdraw().await;
            self.status.set_bgp(Vec::new());
            let problem = "all routes were withdrawn after SIGUSR1: restart the agent to announce them again";
            self.status.set_problems(Subject::Bgp, vec![problem.to_owned()]);
        }
    }

    async fn follow_changes(&mut self) {
        let mut node_changes = self.node.subscribe();
        self.node.synced().await;
        loop {
            self.apply().await;
            loop {
                let (sessions, problems) = self.plan.report(|address| self.speaker.state(address));
                self.addresses.set_routers(self.plan.routers(&sessions));
                self.status.set_bgp(sessions);
                self.status.set_problems(Subject::Bgp, problems);
                let secret_changed = async { self.secret.as_mut()?.changed().await.ok() };
                tokio::select! {
                    () = self.speaker.changed() => continue,
                    Some(_) = node_changes.recv() => {}
                    Some(()) = secret_changed => {}
                    Ok(()) = self.peers.changed() => {}
                    Ok(()) = self.served.changed() => {}
                    Ok(()) = self.api.changed() => {}
                }
                break;
            }
        }
    }

    /// Plans anew, and passes the plan to the speaker and the dataplane. Does nothing until all objects are known.
    async fn apply(&mut self) {
        let Some(plan) = self.replan() else { return };
        self.plan = plan;
        self.speaker.announce(self.plan.announcements());
        let wanted = self.plan.no_snat();
        if self.no_snat.as_ref() != Some(&wanted) {
            let networks = wanted.iter().map(|net| Network { addr: net.addr(), prefix: net.prefix_len() });
            let synced = self.dataplane.sync_no_snat(networks.collect()).await;
            self.no_snat = synced.is_ok().then_some(wanted);
            let problem =
                |error| format!("cannot apply spec.noSNAT, which has room for 256 networks: {error}");
            self.plan.problems.extend(synced.err().map(problem));
        }
    }

    fn replan(&mut self) -> Option<Plan> {
        let served = self.served.borrow_and_update().clone()?;
        let node = self.node.get("", &self.name);
        let selects = |peer: &Arc<BgpPeer>| {
            node.as_ref().is_some_and(|node| peer.node_selector.matches(&node.meta().labels))
        };
        let all = self.peers.borrow_and_update().clone()?;
        let peers: Vec<_> = all.iter().filter_map(|object| BgpPeer::of(object)).filter(selects).collect();
        let mut secret = None;
        if peers.iter().any(|peer| peer.password_key.is_some()) {
            let objects = self.secret.get_or_insert_with(|| {
                let secrets = Collection::core("secrets").within(PASSWORDS_NAMESPACE);
                let field_selector = format!("metadata.name={PASSWORDS_NAME}");
                optional::follow(
                    self.client.clone(),
                    secrets,
                    ListOptions { field_selector, ..ListOptions::default() },
                )
            });
            secret = objects.borrow_and_update().as_ref()?.first().map(|secret| secret.value());
        }
        let pods = node
            .filter(|_| self.has_pod_network && !peers.is_empty())
            .map(|node| crate::addresses::pod_cidrs(&NodeDetails::decode(&node)));
        let api = self.api.borrow_and_update();
        let destinations = Destinations { served: &served, api: &api, pods: &pods.unwrap_or_default() };
        Some(self.plan.next(peers, &secret.unwrap_or_default(), &destinations))
    }
}
