//! Deployments and Services in a namespace: their creation, and the check of what the cluster has made of them.

use std::collections::{HashMap, HashSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Result, ensure};
use http::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use super::connection::{Connection, List, Metadata, STRATEGIC, Spec};
use super::objects::{HOST, ZONE, ZONES};
use super::tally::{Placement, Release, Wait};

/// How long pods stay on a node that is unreachable, instead of the default five minutes.
pub(super) const TOLERATION: Duration = Duration::from_secs(5);
/// Size of most Deployments.
const REPLICAS: usize = 50;
/// Interval between two lists that show whether the controllers are done.
const POLL: Duration = Duration::from_millis(200);

/// What a pod asks of the scheduler, in relation to the other pods of its Deployment.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Constraint {
    None,
    ZoneSpread,
    HostAntiAffinity,
    PreferredZone,
}

/// Which Services a [`Group`] has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Services {
    None,
    /// One for each Deployment.
    Each,
    /// All pods belong to one Deployment, which has one.
    One,
}

/// Equal Deployments with this number of pods in all.
#[derive(Clone, Copy)]
pub(super) struct Group(pub(super) usize, pub(super) Constraint, pub(super) Services);

struct Deployment {
    name: String,
    replicas: usize,
    constraint: Constraint,
    has_service: bool,
}

/// The content of a namespace.
pub(super) struct Workload {
    namespace: String,
    deployments: Vec<Deployment>,
    version: u32,
}

#[derive(Deserialize)]
struct Observed {
    metadata: Metadata,
    spec: Spec,
    #[serde(default)]
    status: Progress,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Progress {
    observed_generation: u64,
    replicas: usize,
    updated_replicas: usize,
    available_replicas: usize,
}

#[derive(Deserialize)]
struct Slice {
    metadata: Metadata,
    endpoints: Option<Vec<Endpoint>>,
}

#[derive(Deserialize)]
struct Endpoint {
    addresses: [Ipv4Addr; 1],
    conditions: Conditions,
}

#[derive(Deserialize)]
struct Conditions {
    ready: Option<bool>,
}

impl Workload {
    /// The groups, with `factor` times their pods. Deployments are smaller than usual if anti-affinity would leave too few `nodes`.
    pub(super) fn new(namespace: String, groups: &[Group], factor: f64, nodes: usize) -> Self {
        let mut deployments = Vec::new();
        for &Group(pods, constraint, services) in groups {
            let pods = ((pods as f64 * factor).round() as usize).max(1);
            let replicas = if services == Services::One { pods } else { REPLICAS.min(nodes / 2).min(pods) };
            for _ in 0..pods.div_ceil(replicas) {
                let (name, has_service) = (format!("app-{}", deployments.len()), services != Services::None);
                deployments.push(Deployment { name, replicas, constraint, has_service });
            }
        }
        Workload { namespace, deployments, version: 1 }
    }

    pub(super) fn pods(&self) -> usize {
        self.deployments.iter().map(|deployment| deployment.replicas).sum()
    }

    /// The pods that should run.
    pub(super) fn release(&self) -> Release {
        (self.namespace.clone(), self.version.to_string())
    }

    fn path(&self, group: &str, resource: &str) -> String {
        format!("/{group}/v1/namespaces/{}/{resource}", self.namespace)
    }

    /// Creates the namespace, and waits for its ServiceAccount, without which no pod can be created.
    pub(super) async fn prepare(&self, admin: &Connection) -> Result<()> {
        admin.create("/api/v1/namespaces", &json!({"metadata": {"name": self.namespace}})).await?;
        let mut wait = Wait::new("ServiceAccounts", &admin.tally);
        loop {
            let accounts: List<Value> = admin.get(&self.path("api", "serviceaccounts")).await?;
            if wait.is_over(accounts.items.len(), 1, Duration::from_millis(20)).await? {
                return Ok(());
            }
        }
    }

    /// Creates one object after the other, as kubectl does.
    pub(super) async fn create(&self, admin: &Connection) -> Result<()> {
        for deployment in &self.deployments {
            if deployment.has_service {
                admin.create(&self.path("api", "services"), &deployment.service()).await?;
            }
            admin.create(&self.path("apis/apps", "deployments"), &deployment.object()).await?;
        }
        Ok(())
    }

    /// Gives all Deployments another image.
    pub(super) async fn update(&mut self, admin: &Connection) -> Result<()> {
        self.version += 1;
        let container = json!({"name": "app", "image": format!("example.invalid/app:{}", self.version)});
        let labels = json!({"version": self.version.to_string()});
        let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container]}});
        let patch = json!({"spec": {"template": template}}).to_string();
        for Deployment { name, .. } in &self.deployments {
            let path = self.path("apis/apps", &format!("deployments/{name}"));
            admin.write(Method::PATCH, &path, STRATEGIC, patch.clone()).await?;
        }
        Ok(())
    }

    /// Waits until all pods run, and those of the version before are removed.
    pub(super) async fn running(&self, admin: &Connection) -> Result<()> {
        let (new, old) = (self.release(), (self.namespace.clone(), (self.version - 1).to_string()));
        let what = format!("{}, pods", self.namespace);
        Wait::new(&what, &admin.tally).until(self.pods(), |tally| tally.count(&new)).await?;
        let remaining = admin.tally.lock().count(&old);
        let what = format!("{}, removal of the last pods", self.namespace);
        let wait = Wait::new(&what, &admin.tally);
        wait.until(remaining, |tally| remaining.saturating_sub(tally.count(&old))).await
    }

    /// Waits until the status of each Deployment is complete and its EndpointSlices have exactly its pods; checks the constraints.
    pub(super) async fn settled(&self, admin: &Connection) -> Result<()> {
        let what = format!("{}, complete Deployments", self.namespace);
        let mut wait = Wait::new(&what, &admin.tally);
        while !wait.is_over(self.complete(admin).await?, self.deployments.len(), POLL).await? {}
        let what = format!("{}, complete Services", self.namespace);
        let mut wait = Wait::new(&what, &admin.tally);
        let services = self.deployments.iter().filter(|deployment| deployment.has_service).count();
        while !wait.is_over(self.served(admin).await?, services, POLL).await? {}
        let placements = self.placements(admin);
        self.deployments.iter().try_for_each(|deployment| {
            let pods = placements.get(&deployment.name).map_or(&[][..], Vec::as_slice);
            deployment.check(pods).map_err(|error| error.context(self.namespace.clone()))
        })
    }

    /// Running pods by Deployment.
    fn placements(&self, admin: &Connection) -> HashMap<String, Vec<Placement>> {
        let mut placements: HashMap<String, Vec<Placement>> = HashMap::new();
        for pod in admin.tally.lock().running.get(&self.release()).into_iter().flat_map(HashMap::values) {
            placements.entry(pod.deployment.clone()).or_default().push(pod.clone());
        }
        placements
    }

    /// Number of Deployments whose status is complete.
    async fn complete(&self, admin: &Connection) -> Result<usize> {
        let list: List<Observed> = admin.get(&self.path("apis/apps", "deployments")).await?;
        let is_complete = |Observed { metadata, spec, status }: &&Observed| {
            status.observed_generation == metadata.generation
                && [status.replicas, status.updated_replicas, status.available_replicas] == [spec.replicas; 3]
        };
        Ok(list.items.iter().filter(is_complete).count())
    }

    /// Number of Services whose endpoints are the running pods, each once and ready.
    async fn served(&self, admin: &Connection) -> Result<usize> {
        let list: List<Slice> = admin.get(&self.path("apis/discovery.k8s.io", "endpointslices")).await?;
        let mut services: HashMap<String, Vec<(Ipv4Addr, bool)>> = HashMap::new();
        for slice in list.items {
            let endpoints = slice.endpoints.into_iter().flatten();
            let endpoints = endpoints.map(|one| (one.addresses[0], one.conditions.ready == Some(true)));
            services.entry(slice.metadata.labels.service).or_default().extend(endpoints);
        }
        let is_served = |(name, pods): &(String, Vec<Placement>)| {
            let mut expected: Vec<_> = pods.iter().map(|pod| (pod.ip, true)).collect();
            let mut found = services.get(name).cloned().unwrap_or_default();
            expected.sort_unstable();
            found.sort_unstable();
            found == expected
        };
        Ok(self.placements(admin).into_iter().filter(is_served).count())
    }
}

impl Deployment {
    fn service(&self) -> Value {
        let port = json!({"name": "http", "port": 80, "targetPort": "http"});
        json!({"metadata": {"name": self.name}, "spec": {"selector": {"app": self.name}, "ports": [port]}})
    }

    fn object(&self) -> Value {
        let selector = json!({"matchLabels": {"app": self.name}});
        let mut pod = json!({
            "containers": [{
                "name": "app", "image": "example.invalid/app:1", "ports": [{"containerPort": 8080, "name": "http"}],
                "env": [{"name": "A", "value": "1"}, {"name": "B", "value": "two"}],
                "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}, "limits": {"memory": "128Mi"}},
                "readinessProbe": {"httpGet": {"path": "/healthz", "port": "http"}},
            }],
            "tolerations": [{
                "key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute",
                "tolerationSeconds": TOLERATION.as_secs(),
            }],
        });
        let term = |key: &str| json!({"labelSelector": selector, "topologyKey": key});
        match self.constraint {
            Constraint::None => {}
            Constraint::ZoneSpread => {
                pod["topologySpreadConstraints"] = json!([{
                    "labelSelector": selector, "topologyKey": ZONE, "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule",
                }]);
            }
            Constraint::HostAntiAffinity => {
                pod["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
                    json!([term(HOST)]);
            }
            Constraint::PreferredZone => {
                pod["affinity"]["podAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"] =
                    json!([{"weight": 50, "podAffinityTerm": term(ZONE)}]);
            }
        }
        let template = json!({"metadata": {"labels": {"app": self.name, "version": "1"}}, "spec": pod});
        json!({
            "metadata": {"name": self.name},
            "spec": {"replicas": self.replicas, "selector": selector, "template": template},
        })
    }

    /// Fails unless the running pods are as many as wanted, and where the constraint allows them.
    fn check(&self, pods: &[Placement]) -> Result<()> {
        let Deployment { name, replicas, constraint, .. } = self;
        ensure!(pods.len() == *replicas, "{name} has {} running pods instead of {replicas}", pods.len());
        let in_zone = |zone| pods.iter().filter(|pod| pod.node % ZONES == zone).count();
        let zones: Vec<usize> = (0..ZONES).map(in_zone).collect();
        let is_even = zones.iter().all(|one| zones.iter().all(|other| one.abs_diff(*other) <= 1));
        ensure!(is_even || *constraint != Constraint::ZoneSpread, "{name} has {zones:?} pods in the zones");
        let nodes = pods.iter().map(|pod| pod.node).collect::<HashSet<_>>().len();
        ensure!(
            nodes == *replicas || *constraint != Constraint::HostAntiAffinity,
            "{name} has {replicas} pods on {nodes} nodes, despite its anti-affinity"
        );
        Ok(())
    }
}
