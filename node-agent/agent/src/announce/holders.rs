//! Tells who answers for the addresses: in the node's status, in its problems, and in Events of the Services.

use crate::status::{AgentStatus, Subject};
use parking_lot::Mutex;
use skep_announce::{Listener, Mac, Status};
use skep_client::{Informer, Recorder, Reference};
use skep_reports::AddressReport;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use tokio::sync::watch;

/// What an address is for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Purpose {
    /// Namespace and name of its Services; none for the API servers.
    pub(super) services: Vec<(String, String)>,
    /// The names of its EgressPolicies.
    pub(super) egress_policies: Vec<String>,
    /// Whether this node offers it to BGP peers.
    pub(super) is_routed: bool,
    /// Whether this node holds it as an egress address.
    pub(super) is_held: bool,
}

#[derive(Default)]
struct Known {
    purposes: BTreeMap<IpAddr, Purpose>,
    /// Those that differ from the default.
    statuses: BTreeMap<IpAddr, Status>,
    failure: Option<String>,
}

/// What the node knows about its addresses; clones refer to the same.
#[derive(Clone)]
pub(super) struct Holders {
    node: String,
    known: Arc<Mutex<Known>>,
    /// Changes when the node stops answering for an address.
    releases: watch::Sender<()>,
    services: Informer,
    events: Recorder,
    status: AgentStatus,
}

impl Holders {
    pub(super) fn new(node: &str, services: Informer, events: Recorder, status: AgentStatus) -> Self {
        Self {
            node: node.to_owned(),
            known: Arc::default(),
            releases: watch::Sender::default(),
            services,
            events,
            status,
        }
    }

    pub(super) fn set_purposes(&self, purposes: BTreeMap<IpAddr, Purpose>) {
        self.known.lock().purposes = purposes;
    }

    pub(super) fn report(&self) -> Vec<AddressReport> {
        let known = self.known.lock();
        let one = |(address, purpose): (&IpAddr, &Purpose)| {
            let status = known.statuses.get(address).copied().unwrap_or_default();
            AddressReport {
                address: address.to_string(),
                services: purpose
                    .services
                    .iter()
                    .map(|(namespace, name)| format!("{namespace}/{name}"))
                    .collect(),
                egress_policies: purpose.egress_policies.clone(),
                held: status.is_held || purpose.is_held,
                routed: purpose.is_routed,
                holder: status.holder.map(|mac| mac.to_string()),
                stranger: status.stranger.map(|mac| mac.to_string()),
            }
        };
        known.purposes.iter().map(one).collect()
    }

    /// The addresses for which this node answers.
    pub(super) fn held(&self) -> BTreeSet<IpAddr> {
        self.known
            .lock()
            .statuses
            .iter()
            .filter(|(_, status)| status.is_held)
            .map(|(address, _)| *address)
            .collect()
    }

    /// Waits until it answers for none of these.
    pub(super) async fn released(&self, addresses: &[IpAddr]) {
        let is_held = |address| self.known.lock().statuses.get(address).is_some_and(|status| status.is_held);
        let mut releases = self.releases.subscribe();
        // Cannot fail, because `self` has the sender.
        while addresses.iter().any(is_held) && releases.changed().await.is_ok() {}
    }

    /// The Services of an address.
    fn services(&self, known: &Known, address: IpAddr) -> Vec<Reference> {
        let names = known.purposes.get(&address).into_iter().flat_map(|purpose| &purpose.services);
        let objects = names.filter_map(|(namespace, name)| self.services.get(namespace, name));
        objects.map(|service| Reference::to("v1", "Service", &service)).collect()
    }

    fn update_problems(&self, known: &Known) {
        let strangers =
            known.statuses.iter().filter_map(|(address, status)| Some(conflict(*address, status.stranger?)));
        let failure = known.failure.iter().map(|error| format!("cannot announce addresses: {error}"));
        self.status.set_problems(Subject::Announcements, failure.chain(strangers).collect());
    }
}

fn conflict(address: IpAddr, stranger: Mac) -> String {
    format!(
        "the host {stranger}, which is no node, answers for {address}: give it another address, or take this one out of the pool or setting"
    )
}

impl Listener for Holders {
    fn changed(&mut self, address: IpAddr, status: Status) {
        let mut known = self.known.lock();
        let former = if status == Status::default() {
            known.statuses.remove(&address)
        } else {
            known.statuses.insert(address, status)
        };
        let former = former.unwrap_or_default();
        if status.is_held != former.is_held {
            tracing::info!(%address, held = status.is_held, "the holder of an address has changed");
        }
        if former.is_held && !status.is_held {
            self.releases.send_replace(());
        }
        if status.is_held && !former.is_held {
            let message = format!("Node {} answers for {address}", self.node);
            self.services(&known, address)
                .iter()
                .for_each(|service| self.events.normal(service, "AddressHeld", &*message));
        }
        // A host that changes its MAC address all the time causes one Event.
        if let (None, Some(stranger)) = (former.stranger, status.stranger) {
            let message = conflict(address, stranger);
            self.services(&known, address)
                .iter()
                .for_each(|service| self.events.warning(service, "AddressConflict", &*message));
        }
        if status.stranger != former.stranger {
            self.update_problems(&known);
        }
    }

    fn failed(&mut self, error: Option<String>) {
        if let Some(error) = &error {
            tracing::error!(error, "cannot announce addresses; retrying");
        }
        let mut known = self.known.lock();
        known.failure = error;
        self.update_problems(&known);
    }
}
