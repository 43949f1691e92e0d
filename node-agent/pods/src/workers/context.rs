//! Dependencies that all pod workers share.

use crate::cgroup::Cgroups;
use crate::pressure::NodePressure;
use crate::workers::checkpoints::Allocations;
use crate::workers::counters::PodCounters;
use crate::workers::host_files::Paths;
use crate::workers::saved_pods::SavedPods;
use crate::workers::user_namespaces::UserNamespaces;
use futures::future::BoxFuture;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod};
use skep_pod_interfaces::Network;
use skep_pods_api_client::{Api, ObjectKind};
use skep_pods_devices::claims::DeviceClaims;
use skep_pods_devices::manager::Assignments;
use skep_pods_images::Images;
use skep_pods_lifecycle::pod::admit::{Machine, NodeView, is_static};
use skep_pods_lifecycle::pod::env::{ServiceView, Sources, service_namespace};
use skep_pods_lifecycle::pod::observed::AllocatedDevices;
use skep_pods_lifecycle::pod::sandbox::{Node, PodId, id};
use skep_pods_runtime::cri::{MessageFiles, Runtime};
use skep_pods_runtime::prober::ProbeCounters;
use skep_pods_volumes::Volumes;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::watch;

/// Returns the Services for environment variables of pods: those of a namespace, if one is given, and the API server's. `None` before the
/// API server has listed them.
pub type Services = Arc<dyn Fn(Option<&str>) -> Option<Vec<ServiceView>> + Send + Sync>;

/// Waits until no node sends new connections to the pod with this namespace and uid, which is being deleted.
pub type EndpointRemoval = Arc<dyn Fn(&str, &str) -> BoxFuture<'static, ()> + Send + Sync>;

/// Returns the node's own object, as last seen.
pub type NodeViewSource = Arc<dyn Fn() -> NodeView + Send + Sync>;

/// Shared dependencies; clones refer to the same ones.
#[derive(Clone)]
pub struct Context {
    /// The container runtime.
    pub rt: Runtime,
    /// The API.
    pub api: Api,
    /// Images.
    pub images: Images,
    /// Static configuration of the node.
    pub node: Arc<Node>,
    /// Resolver configuration and hosts file of the machine.
    pub host_files: Paths,
    /// Volumes.
    pub volumes: Volumes,
    /// Pod network; `None` if another CNI plugin has it.
    pub network: Option<Network>,
    /// Cgroups.
    pub cgroups: Arc<Cgroups>,
    /// Services for environment variables.
    pub services: Services,
    /// The wait before the containers of a deleted pod are stopped.
    pub endpoint_removal: EndpointRemoval,
    /// The node's own object.
    pub node_view: NodeViewSource,
    /// Allocated resources of pods.
    pub allocations: Allocations,
    /// What the machine allows to pods.
    pub machine: Arc<Machine>,
    /// User namespaces of pods.
    pub user_namespaces: UserNamespaces,
    /// CPUs and devices that containers have for themselves.
    pub assignments: Assignments,
    /// ResourceClaims that drivers have prepared.
    pub device_claims: DeviceClaims,
    /// Probe results for metrics.
    pub probes: Arc<ProbeCounters>,
    /// Notifies its waiters when a snapshot has other running containers than the one before.
    pub running_changed: Arc<tokio::sync::Notify>,
    /// Writes to the logs of containers.
    pub log_writes: skep_pods_runtime::logs::Writes,
    /// Exits and starts for metrics.
    pub counters: Arc<PodCounters>,
    /// Shortages of the node's resources.
    pub pressure: NodePressure,
    /// Whether the machine is shutting down.
    pub shutdown: watch::Receiver<bool>,
    /// When the agent started.
    pub began: Instant,
}

impl Context {
    /// The pods as last seen.
    pub(crate) fn saved(&self) -> SavedPods {
        SavedPods::new(self.node.data_dir.join("pods"))
    }

    /// The Services for environment variables of a pod. While the API server is away, those of the pod's former containers.
    fn known_services(&self, pod: &Pod) -> Result<Vec<ServiceView>, String> {
        let uid = id(pod).uid;
        match (self.services)(service_namespace(pod)) {
            Some(services) => {
                self.saved().put_services(uid, &services);
                Ok(services)
            }
            // Static pods do not wait for the API server.
            None if is_static(pod) => Ok(Vec::new()),
            None => self.saved().services(uid).ok_or_else(|| {
                "services have not yet been read at least once, cannot construct envs: the API server does not answer"
                    .to_owned()
            }),
        }
    }

    /// Devices of a pod's containers with their health.
    pub(crate) fn allocated_devices(&self, pod: &Pod, now: Timestamp) -> AllocatedDevices {
        let mut devices = self.assignments.devices(id(pod).uid);
        self.device_claims.add_devices(&mut devices, pod, now);
        devices
    }

    /// Paths of termination messages and logs of a pod's containers.
    pub fn message_files(&self, pod: &Pod) -> MessageFiles {
        let PodId { namespace: ns, name, uid } = id(pod);
        MessageFiles {
            containers: self.node.pod_dir(uid).join("containers"),
            logs: self.node.pod_logs(ns, name, uid),
        }
    }

    /// ConfigMaps, Secrets, Services and other sources for the environment variables of a container.
    pub async fn sources(&self, pod: &Pod, c: &Container, ips: &[String]) -> Result<Sources, SourceError> {
        let ns = pod.metadata.namespace.as_deref().unwrap_or_default();
        let mut out = Sources {
            services: self.known_services(pod)?,
            pod_ips: ips.to_vec(),
            host_ips: self.node.ips.clone(),
            allocatable: self.node.allocatable.get().cloned().unwrap_or_default(),
            ..Sources::default()
        };
        let mut objects: Vec<(ObjectKind, &str)> = Vec::new();
        for f in c.env_from.iter().flatten() {
            objects.extend(f.config_map_ref.as_ref().map(|r| (ObjectKind::ConfigMap, r.name.as_str())));
            objects.extend(f.secret_ref.as_ref().map(|r| (ObjectKind::Secret, r.name.as_str())));
        }
        for f in c.env.iter().flatten().filter_map(|e| e.value_from.as_ref()) {
            objects.extend(f.config_map_key_ref.as_ref().map(|r| (ObjectKind::ConfigMap, r.name.as_str())));
            objects.extend(f.secret_key_ref.as_ref().map(|r| (ObjectKind::Secret, r.name.as_str())));
        }
        for r in c.env.iter().flatten().filter_map(|e| e.value_from.as_ref()?.file_key_ref.as_ref()) {
            let file = (r.volume_name.clone(), r.path.clone());
            if out.files.contains_key(&file) {
                continue;
            }
            let contents = self.volumes.env_file(pod, &r.volume_name, &r.path).await;
            if let Some(text) = contents.map_err(|e| e.to_string())? {
                out.files.insert(file, text);
            }
        }
        objects.dedup();
        for (kind, name) in objects {
            let data = self.api.variables(kind, ns, name).await;
            let data =
                data.map_err(|e| SourceError { is_outage: e.code >= 500, message: e.message.clone() })?;
            if let Some(d) = data {
                let map = if kind == ObjectKind::Secret { &mut out.secrets } else { &mut out.config_maps };
                map.insert(name.to_owned(), d);
            }
        }
        Ok(out)
    }
}

/// Why the sources of a container's variables are unknown.
#[derive(Debug)]
pub struct SourceError {
    /// For the event.
    pub message: String,
    /// Whether the API server has not answered.
    pub is_outage: bool,
}

impl From<String> for SourceError {
    fn from(message: String) -> Self {
        SourceError { message, is_outage: false }
    }
}
