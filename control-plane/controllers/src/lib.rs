//! Kubernetes' controllers. Each watches the API, computes a plan with a pure function, and carries it out through the API.
//!
//! They share informers, and write as their own service accounts (`system:serviceaccount:kube-system:<name>`) with the
//! permissions of upstream's default roles.

mod accounts;
mod authority;
mod autoscaler;
mod bootstrap;
mod certificates;
mod changes;
mod claim;
mod cronjob;
mod daemonset;
mod deployment;
mod disruption;
mod dns;
mod endpoints;
mod endpointslice;
mod expiry;
mod garbage;
mod history;
mod index;
mod job;
mod legacytokens;
mod loadbalancer;
mod migration;
mod namespace;
mod nodes;
mod objects;
mod podwriter;
mod policies;
mod quota;
mod reconcile;
mod replicaset;
mod resourceclaim;
mod runtime;
mod selection;
mod selectors;
mod servicecidr;
mod services;
#[cfg(test)]
mod simulation;
mod statefulset;
mod subsets;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod tokens;
mod trigger_times;
mod volume;
mod workload;

pub use authority::{AccountToken, Authority};
pub use dns::ClusterDns;
pub use loadbalancer::LoadBalancer;
pub use nodes::check_cluster_cidr;
pub use nodes::ipam::expose_pod_cidrs;
use parking_lot::Mutex;
pub use policies::PolicyChecker;
pub use runtime::{Key, Outcome, Queue, work};
use selection::{CONTROLLERS, GARBAGE_COLLECTOR, OWN};
pub use selection::{Selection, is_own};
use skep_client::{Client, Collection, Informer};
use skep_object::{GroupResource, GroupVersionKind};
use skep_views::collections::{
    DEPLOYMENTS, ENDPOINT_SLICES, ENDPOINTS, NAMESPACES, NODES, PODS, REPLICA_SETS, SECRETS,
    SERVICE_ACCOUNTS, SERVICES,
};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// Name of the controller of the cluster's DNS Service.
const CLUSTER_DNS: &str = "cluster-dns-controller";

/// Name of the controller of Ingresses and Gateways, which is in the crate `skep-gateway-controller`.
pub const GATEWAY: &str = "gateway-controller";

/// Name of the controller of addresses for Services of type LoadBalancer.
const LOAD_BALANCER: &str = "load-balancer-controller";

/// Name of the provisioner of local volumes.
const LOCAL_VOLUMES: &str = "local-volume-provisioner";

/// A resource that the namespace controller and the garbage collector manage: any that can be listed, watched and deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManagedResource {
    /// Its collection.
    pub collection: Collection,
    /// Its kind, as in owner references.
    pub kind: GroupVersionKind,
    /// Whether it is namespaced.
    pub namespaced: bool,
}

impl ManagedResource {
    /// Its name in all versions.
    fn group_resource(&self) -> GroupResource {
        GroupResource::new(self.kind.group.clone(), self.collection.resource.clone())
    }
}

/// Configuration of the controllers.
#[derive(Clone, Debug)]
pub struct Config {
    /// The controllers that run.
    pub selection: Selection,
    /// Range of pod addresses, from which each node gets a part: `10.244.0.0/16`, or two of both families separated by a comma.
    pub cluster_cidr: String,
    /// Prefix length of a node's range for IPv4 and IPv6.
    pub node_cidr_masks: (u8, u8),
    /// CA certificates in PEM, published in every namespace.
    pub root_ca: String,
    /// The cluster DNS; `None` if Skep does not manage it.
    pub cluster_dns: Option<ClusterDns>,
    /// How often each HorizontalPodAutoscaler reads its metrics and may scale.
    pub autoscaler_period: Duration,
    /// Number of finished pods that are kept; 0 for no limit.
    pub max_finished_pods: usize,
    /// Which addresses Services of type LoadBalancer get.
    pub load_balancer: LoadBalancer,
    /// Whether they get addresses of pools, which only nodes with Skep's Service proxy announce.
    pub uses_pools: bool,
    /// Addresses of the API servers, which no pool may assign.
    pub server_addresses: Vec<std::net::IpAddr>,
    /// Whether to create the StorageClass of local volumes.
    pub local_volumes: bool,
    /// Signs tokens and certificates.
    pub authority: Arc<dyn Authority>,
    /// Checks the expressions of ValidatingAdmissionPolicies.
    pub policy_checker: PolicyChecker,
    /// All resources that the controllers manage; updated as CustomResourceDefinitions are added and removed.
    pub resources: tokio::sync::watch::Receiver<Vec<ManagedResource>>,
    /// The API versions of aggregated servers whose resources are not known yet. It is updated after `resources`.
    pub undiscovered: tokio::sync::watch::Receiver<Vec<String>>,
    /// The revision up to which the API server acts on the changes of CustomResourceDefinitions.
    pub served_definitions: tokio::sync::watch::Receiver<u64>,
}

/// Creates a client with the identity of a controller, such as `deployment-controller`.
pub type ClientFor = Arc<dyn Fn(&'static str) -> Arc<dyn Client> + Send + Sync>;

/// The shared informers, one per resource.
pub struct Informers {
    /// Their client, which may list and watch everything.
    pub client: Arc<dyn Client>,
    by_collection: Arc<Mutex<HashMap<Collection, Informer>>>,
    pub(crate) pods: Informer,
    pub(crate) nodes: Informer,
    pub(crate) namespaces: Informer,
    pub(crate) services: Informer,
    pub(crate) endpoints: Informer,
    pub(crate) endpoint_slices: Informer,
    pub(crate) replica_sets: Informer,
    pub(crate) deployments: Informer,
    pub(crate) service_accounts: Informer,
}

impl Informers {
    /// Starts those that most controllers need.
    pub fn start(client: Arc<dyn Client>) -> Self {
        let mut by_collection = HashMap::new();
        let mut all = |collection: Collection| {
            let informer = Informer::all(client.clone(), collection.clone());
            by_collection.insert(collection, informer.clone());
            informer
        };
        let informers = Informers {
            pods: all(PODS),
            nodes: all(NODES),
            namespaces: all(NAMESPACES),
            services: all(SERVICES),
            endpoints: all(ENDPOINTS),
            endpoint_slices: all(ENDPOINT_SLICES),
            replica_sets: all(REPLICA_SETS),
            deployments: all(DEPLOYMENTS),
            service_accounts: all(SERVICE_ACCOUNTS),
            by_collection: Arc::new(Mutex::new(by_collection)),
            client,
        };
        // An informer stops with its last clone, which a controller that only adds a handler does not keep.
        let kept = informers.by_collection.clone();
        tokio::spawn(async move {
            let _kept = kept;
            std::future::pending::<()>().await;
        });
        informers
    }

    /// The informer of a collection, which runs from its first use until the runtime ends.
    pub fn of(&self, collection: &Collection) -> Informer {
        let mut all = self.by_collection.lock();
        let start = || Informer::all(self.client.clone(), collection.clone());
        all.entry(collection.clone()).or_insert_with(start).clone()
    }

    /// Starts an informer of the Secrets of one type. Others may be many and large, and would be parsed for each change.
    pub(crate) fn secrets_of_type(&self, kind: &str) -> Informer {
        Informer::start(self.client.clone(), SECRETS, "", &format!("type={kind}"))
    }

    /// Returns once those that have started are up to date.
    pub async fn synced(&self) {
        let all: Vec<Informer> = self.by_collection.lock().values().cloned().collect();
        for informer in all {
            informer.synced().await;
        }
    }
}

pub(crate) struct Context {
    pub(crate) informers: Informers,
    pub(crate) nodes: nodes::Shared,
    pub(crate) config: Config,
    client_for: ClientFor,
}

impl Context {
    pub(crate) fn client(&self, controller: &'static str) -> Arc<dyn Client> {
        (self.client_for)(controller)
    }

    /// Calls `start` with an informer as soon as a resource is served. During an upgrade, a new one is missing until all servers know it.
    pub(crate) fn when_served(&self, collection: Collection, start: impl FnOnce(Informer) + Send + 'static) {
        let has =
            |all: &[ManagedResource], wanted: &Collection| all.iter().any(|one| one.collection == *wanted);
        if has(&self.config.resources.borrow(), &collection) {
            return start(self.informers.of(&collection));
        }
        let (mut resources, client) = (self.config.resources.clone(), self.informers.client.clone());
        tokio::spawn(async move {
            if resources.wait_for(|all| has(all, &collection)).await.is_ok() {
                start(Informer::all(client, collection));
            }
        });
    }
}

/// What a controller of another crate shares with these.
pub struct Shared<'a> {
    /// The client with its identity.
    pub client: Arc<dyn Client>,
    /// The shared informers.
    pub informers: &'a Informers,
    /// See [`Config::resources`].
    pub resources: tokio::sync::watch::Receiver<Vec<ManagedResource>>,
}

/// The controllers before they start, with informers that are up to date.
pub struct Controllers(Context);

impl Controllers {
    /// Returns once the informers have synced.
    ///
    /// `client_for` creates a client by the name of a controller's service account; the shared informers use
    /// `kube-controller-manager`.
    pub async fn prepare(client_for: ClientFor, config: Config) -> Self {
        let informers = Informers::start(client_for("kube-controller-manager"));
        informers.synced().await;
        let nodes = nodes::Shared::start(&informers.pods);
        Controllers(Context { informers, nodes, config, client_for })
    }

    /// Starts the selected controllers that kube-controller-manager does not have.
    pub fn start_own(&self) {
        let selection = &self.0.config.selection;
        for controller in OWN.iter().filter(|controller| selection.includes(controller.name)) {
            (controller.start)(&self.0);
        }
    }

    /// What a controller of another crate starts with; none if it is not selected.
    pub fn shared_with(&self, controller: &'static str) -> Option<Shared<'_>> {
        let Context { informers, config, .. } = &self.0;
        config.selection.includes(controller).then(|| Shared {
            client: self.0.client(controller),
            informers,
            resources: config.resources.clone(),
        })
    }

    /// Starts the selected controllers that kube-controller-manager has as well. They run until the runtime ends and may be
    /// stopped at any time, since all state is in the API.
    pub async fn start(&self) {
        let selection = &self.0.config.selection;
        for controller in CONTROLLERS.iter().filter(|controller| selection.includes(controller.name)) {
            (controller.start)(&self.0);
        }
        if selection.includes(GARBAGE_COLLECTOR.0) {
            garbage::start(&self.0).await;
        }
    }
}
