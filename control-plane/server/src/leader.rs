//! What the leader of the cluster does: scheduler, controllers, and the actors of the API server.
//!
//! In each term in which this server leads, they run in a runtime of their own, which ends with the term. A single server leads from its
//! start to its end. They publish the CAs that they find at their start, so they start again when a rotation changes these.
//! They also start again when the settings of the cluster change.

use crate::authority::Signer;
use crate::flags::Serve;
use crate::health::Health;
use crate::network::Network;
use crate::settings::Settings;
use crate::warm;
use skep_apiserver::aggregation::{AggregatedResource, Aggregator};
use skep_apiserver::background::{Background, administrator};
use skep_apiserver::rotation::Rotation;
use skep_apiserver::{bootstrap, discovery};
use skep_client::election::{self, Candidate};
use skep_client::{Client, Collection};
use skep_controllers::{Controllers, LoadBalancer, ManagedResource, PolicyChecker};
use skep_registry::cache::Caches;
use skep_registry::request::UserInfo;
use skep_store::{Leadership, MemberId, Term, Txn};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::sync::watch;

/// Identity of the control plane in leader leases. It never changes and all servers have the same, so that a restarted server or a new
/// leader still holds the leases and continues at once.
const LEADER: &str = "skep-server";
/// Delay before a runtime is created again.
const RETRY: Duration = Duration::from_secs(1);
/// How long the work goes on while the other servers do not confirm that this one leads. That does no harm, because writes are refused if
/// another one does. To start again would take longer: all objects are read.
const UNCONFIRMED: Duration = Duration::from_secs(2);
/// Longest wait for the threads of a runtime that ends. One may hang in a read of a file.
const ENDING: Duration = Duration::from_secs(10);

/// A runtime that can be dropped inside another runtime. Its tasks end at their next await.
struct TermRuntime(Option<Runtime>);

impl TermRuntime {
    /// Starts a runtime with one task, which may start others.
    fn start(work: impl Future<Output = ()> + Send + 'static) -> std::io::Result<Self> {
        let runtime = crate::new_runtime()?;
        runtime.spawn(work);
        Ok(TermRuntime(Some(runtime)))
    }

    /// Ends the tasks, and waits for those that are between two awaits. In the same term, the store would accept their writes after those of
    /// the next runtime.
    async fn end(mut self) {
        let end = move || self.0.take().map(|runtime| runtime.shutdown_timeout(ENDING));
        let _ = tokio::task::spawn_blocking(end).await;
    }
}

impl Drop for TermRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// What the leader's work needs.
pub(crate) struct Leader {
    pub(crate) background: Background,
    pub(crate) settings: Arc<Settings>,
    pub(crate) network: Network,
    pub(crate) rotation: Arc<Rotation>,
    pub(crate) scheduler: Arc<skep_scheduler::Config>,
    /// Port of the API.
    pub(crate) port: u16,
    pub(crate) health: Health,
}

impl Leader {
    /// Works whenever this server leads, until the future is dropped.
    pub(crate) async fn run(self) {
        let this = Arc::new(self);
        let caches = this.background.server.registry().caches();
        let store = caches.store();
        let mut leadership = store.leadership();
        let mut authorities = this.rotation.certificates.authorities();
        loop {
            let follows = leadership.borrow().term.is_none();
            let decoding = follows.then(|| warm::keep_decoded(caches));
            let elected = leadership.wait_for(|now| now.term.is_some()).await.map(|now| now.term);
            drop(decoding);
            // Otherwise the store has stopped.
            let Ok(Some(term)) = elected else { return };
            if store.members().len() > 1 {
                tracing::info!("this server is now the leader");
            }
            authorities.mark_unchanged();
            let started =
                this.settings.of_term().await.and_then(|(values, flags)| {
                    Ok((values, TermRuntime::start(this.clone().act(flags, term))?))
                });
            let (values, runtime) = match started {
                Ok(started) => started,
                Err(error) => {
                    tracing::error!(%error, "cannot start scheduler and controllers; retrying");
                    tokio::time::sleep(RETRY).await;
                    continue;
                }
            };
            let is_over = tokio::select! {
                is_over = term_ends(&mut leadership, store.member_id(), term) => is_over,
                Ok(()) = authorities.changed() => false,
                () = this.settings.changed(&values) => false,
            };
            runtime.end().await;
            if is_over {
                tracing::info!("this server is no longer the leader");
            } else {
                // The writes that the tasks have queued are applied before this empty one, so the next tasks read their results.
                let _ = store.txn(Txn { compare: Vec::new(), ops: Vec::new() }).await;
            }
        }
    }

    /// Creates the cluster's initial objects, then starts the scheduler and the controllers.
    async fn act(self: Arc<Self>, flags: Serve, term: Term) {
        let Leader { background, network, rotation, scheduler: profiles, port, health, .. } = &*self;
        let initial = bootstrap::Config {
            advertise: network.advertise,
            port: *port,
            service_ip: network.service_ip(),
            service_ranges: network.service_ranges.iter().map(|range| range.to_string()).collect(),
            ca_pem: rotation.certificates.pki().ca_pem().to_owned(),
            settings: network.shared_settings(&flags),
        };
        let root_ca = initial.ca_pem.clone();
        let begun = background.clone().act(initial, term);
        if health.is_bootstrapped() {
            // The cluster has its objects from an earlier leader, so nobody waits until they are checked.
            tokio::spawn(begun);
        } else {
            begun.await;
            health.set_bootstrapped();
        }

        let Background { server, aggregator, .. } = background;
        warm::decode_all(server.registry().caches()).await;
        let client = server.actor_client(administrator(), term);
        let scheduler = server.actor_client(crate::scheduling::scheduler_user(), term);
        if let Some(candidate) = candidate(&client, "kube-scheduler", flags.scheduler).await {
            let scheduler = candidate.guard(scheduler);
            let selectors = Arc::new(skep_cel::DeviceRules);
            let elected = async move { candidate.elected().await };
            tokio::spawn(skep_scheduler::run(scheduler, profiles.clone(), selectors, elected));
        }
        let caches = server.registry().caches().clone();
        if let Some(config) = flags.manifests(caches.store()) {
            let caches = caches.clone();
            tokio::spawn(skep_manifests::run(client.clone(), move || caches.table(), config));
        }
        let types = caches.clone();
        let (resources, undiscovered) = managed_resources(caches.clone(), aggregator.clone());
        // Cilium drops all other traffic to the address of a load balancer, so it would cut a node with that address off.
        let has_proxy = flags.joining_service_proxy.as_deref() != Some("off");
        let config = skep_controllers::Config {
            cluster_cidr: flags.cluster_cidr.clone(),
            node_cidr_masks: (flags.node_cidr_mask_size_ipv4, flags.node_cidr_mask_size_ipv6),
            cluster_dns: network.cluster_dns.clone(),
            autoscaler_period: flags.horizontal_pod_autoscaler_sync_period,
            max_finished_pods: flags.terminated_pod_gc_threshold,
            load_balancer: if has_proxy { flags.load_balancer } else { LoadBalancer::Off },
            uses_pools: has_proxy,
            server_addresses: [&flags.api_address[..], &[network.advertise]].concat(),
            local_volumes: flags.local_volumes,
            root_ca,
            authority: Arc::new(Signer(rotation.clone())),
            served_definitions: caches.defined().subscribe(),
            resources,
            undiscovered,
            selection: flags.controllers.clone(),
            policy_checker: PolicyChecker::new(move |policy| {
                skep_cel::expression_warnings(policy, &types.table())
            }),
        };
        let candidate = candidate(&client, "kube-controller-manager", config.selection.needs_lease()).await;
        let (leader, server, aggregator) = (candidate.clone(), server.clone(), aggregator.clone());
        let client_for = move |name: &'static str| -> Arc<dyn Client> {
            let client = aggregator.client(&server, controller_user(name), Some(term));
            match &leader {
                Some(leader) if !skep_controllers::is_own(name) => leader.guard(client),
                _ => client,
            }
        };
        let controllers = Controllers::prepare(Arc::new(client_for), config).await;
        controllers.start_own();
        if let Some(shared) = controllers.shared_with(skep_controllers::GATEWAY) {
            let (is_enabled, acme_directory) = (flags.gateway, flags.acme_directory.clone());
            skep_gateway_controller::start(
                shared,
                skep_gateway_controller::Config { is_enabled, acme_directory },
            );
        }
        if let Some(candidate) = candidate {
            candidate.elected().await;
            controllers.start().await;
            tracing::info!("controllers started");
        }
    }
}

/// Waits until the member `own` does not lead in `term` any more. Returns false if the store has stopped.
async fn term_ends(leadership: &mut watch::Receiver<Leadership>, own: MemberId, term: Term) -> bool {
    let is_known = |now: &Leadership| now.term.is_some() || now.leader != Some(own);
    loop {
        let changed = leadership.wait_for(|now| now.term != Some(term)).await.map(|now| *now);
        let Ok(now) = changed else { return false };
        if is_known(&now) {
            return true;
        }
        let known = tokio::time::timeout(UNCONFIRMED, leadership.wait_for(is_known)).await;
        match known.map(|known| known.is_ok()) {
            // Perhaps it leads in the same term.
            Ok(true) => {}
            Ok(false) => return false,
            Err(_) => return true,
        }
    }
}

/// Competes for the leader lease that the upstream program for the same work uses; releases it if the work is turned off.
async fn candidate(client: &Arc<dyn Client>, lease: &'static str, enabled: bool) -> Option<Candidate> {
    if enabled {
        return Some(Candidate::start(client.clone(), lease, LEADER));
    }
    if let Err(status) = election::release(client, lease, LEADER).await {
        tracing::warn!(lease, %status, "cannot release the leader lease; another program can take it over only when it expires, after three minutes");
    }
    None
}

/// The user that a controller authenticates as.
fn controller_user(name: &str) -> UserInfo {
    if name == "kube-controller-manager" {
        return UserInfo::new("system:kube-controller-manager", &[]);
    }
    let user = format!("system:serviceaccount:kube-system:{name}");
    UserInfo::new(user, &["system:serviceaccounts", "system:serviceaccounts:kube-system"])
}

/// The resources that can be listed, watched and deleted, also those of aggregated servers; updated with both. Also the API versions whose
/// resources are not known yet.
fn managed_resources(
    caches: Arc<Caches>,
    aggregator: Arc<Aggregator>,
) -> (watch::Receiver<Vec<ManagedResource>>, watch::Receiver<Vec<String>>) {
    const VERBS: [&str; 3] = ["list", "watch", "delete"];
    let mut aggregated = aggregator.resources();
    let current = move |caches: &Caches, aggregated: &[AggregatedResource]| -> Vec<ManagedResource> {
        let others = aggregated
            .iter()
            .filter(|resource| VERBS.iter().all(|verb| resource.verbs.iter().any(|has| has == verb)))
            .map(|resource| ManagedResource {
                collection: resource.collection.clone(),
                kind: resource.kind.clone(),
                namespaced: resource.namespaced,
            });
        discovery::distinct(&caches.table())
            .filter(|row| VERBS.iter().all(|verb| row.verbs.contains(verb)))
            .filter(|row| !aggregator.is_aggregated(&row.gvk.group_version()))
            .map(|row| ManagedResource {
                collection: Collection {
                    group_version: row.gvk.group_version(),
                    resource: row.plural.clone(),
                    namespace: None,
                },
                kind: row.gvk.clone(),
                namespaced: row.namespaced(),
            })
            .chain(others)
            .collect()
    };
    let mut changes = caches.table_changes();
    let first = aggregated.borrow_and_update().clone();
    let (sender, receiver) = watch::channel(current(&caches, &first.resources));
    let (versions, undiscovered) = watch::channel(first.undiscovered);
    tokio::spawn(async move {
        loop {
            let changed = tokio::select! {
                changed = changes.changed() => changed,
                changed = aggregated.changed() => changed,
            };
            if changed.is_err() {
                return;
            }
            let now = aggregated.borrow_and_update().clone();
            sender.send_replace(current(&caches, &now.resources));
            versions.send_replace(now.undiscovered);
        }
    });
    (receiver, undiscovered)
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_testing::wait;
    use std::sync::atomic::{AtomicBool, Ordering};

    /// Notes that it was dropped.
    struct Dropped(Arc<AtomicBool>);

    impl Drop for Dropped {
        fn drop(&mut self) {
            self.0.store(true, Ordering::SeqCst);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_term_goes_on_while_it_is_unconfirmed_for_a_moment() {
        let leads = Leadership { leader: Some(1), term: Some(7) };
        let unconfirmed = Leadership { term: None, ..leads };
        let (sender, mut leadership) = watch::channel(leads);
        for end in [
            // Another server leads, nobody does, or this one does in another term.
            Some(Leadership { leader: Some(2), term: None }),
            Some(Leadership::default()),
            Some(Leadership { term: Some(8), ..leads }),
            // It stays unconfirmed.
            None,
        ] {
            sender.send_replace(leads);
            let over = term_ends(&mut leadership, 1, 7);
            tokio::pin!(over);
            for now in [unconfirmed, leads, unconfirmed] {
                sender.send_replace(now);
                tokio::select! {
                    biased;
                    _ = &mut over => panic!("it has ended"),
                    () = tokio::task::yield_now() => {}
                }
            }
            if let Some(end) = end {
                sender.send_replace(end);
            }
            assert!(over.await, "{end:?}");
        }
        drop(sender);
        assert!(!term_ends(&mut leadership, 1, 7).await, "the store has stopped");
    }

    #[tokio::test]
    async fn the_end_of_a_runtime_waits_for_a_task_that_does_not_await() {
        let has_written = Arc::new(AtomicBool::new(false));
        let (started, running) = tokio::sync::oneshot::channel();
        let writes = has_written.clone();
        let term = TermRuntime::start(async move {
            let _ = started.send(());
            std::thread::sleep(Duration::from_millis(200));
            writes.store(true, Ordering::SeqCst);
        });
        running.await.unwrap();
        term.unwrap().end().await;
        assert!(has_written.load(Ordering::SeqCst));
    }

    #[tokio::test]
    async fn a_term_ends_its_tasks_from_within_another_runtime() {
        let ended = [Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false))];
        let [first, second] = ended.clone().map(Dropped);
        let (started, mut running) = tokio::sync::mpsc::channel(2);
        let term = TermRuntime::start(async move {
            let inner = started.clone();
            tokio::spawn(async move {
                let _second = second;
                let _ = inner.send(()).await;
                std::future::pending::<()>().await;
            });
            let _first = first;
            let _ = started.send(()).await;
            std::future::pending::<()>().await;
        });
        let term = term.unwrap();
        for _ in 0..2 {
            running.recv().await.unwrap();
        }
        drop(term);
        wait::until("all tasks end", async || ended.iter().all(|ended| ended.load(Ordering::SeqCst))).await;
    }
}
