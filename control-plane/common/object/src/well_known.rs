//! Names that Kubernetes defines and several components use: labels, annotations, taints, finalizers and types of Secrets.

/// Annotation by which a ReplicaSet chooses the pods that it deletes first.
pub const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
/// Label and its value on the addresses of Services.
pub const OF_SERVICES: (&str, &str) = ("ipaddress.kubernetes.io/managed-by", "ipallocator.k8s.io");

// Labels of nodes

/// The CPU architecture, such as `amd64`.
pub const ARCH: &str = "kubernetes.io/arch";
/// The operating system.
pub const OS: &str = "kubernetes.io/os";
/// The host name.
pub const HOSTNAME: &str = "kubernetes.io/hostname";
/// The type of the machine at its provider.
pub const INSTANCE_TYPE: &str = "node.kubernetes.io/instance-type";
/// The region.
pub const REGION: &str = "topology.kubernetes.io/region";
/// The zone.
pub const ZONE: &str = "topology.kubernetes.io/zone";
/// Deprecated form of [`ARCH`].
pub const BETA_ARCH: &str = "beta.kubernetes.io/arch";
/// Deprecated form of [`OS`].
pub const BETA_OS: &str = "beta.kubernetes.io/os";
/// Deprecated form of [`INSTANCE_TYPE`].
pub const BETA_INSTANCE_TYPE: &str = "beta.kubernetes.io/instance-type";
/// Deprecated form of [`REGION`].
pub const BETA_REGION: &str = "failure-domain.beta.kubernetes.io/region";
/// Deprecated form of [`ZONE`].
pub const BETA_ZONE: &str = "failure-domain.beta.kubernetes.io/zone";
/// Label and taint of the nodes that run a server.
pub const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";
/// Label of the nodes that load balancers leave out; its value does not matter.
pub const EXCLUDE_FROM_LOAD_BALANCERS: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// What a node says in its condition `Ready` during a shutdown.
pub const SHUTTING_DOWN: &str = "node is shutting down";

// Taints

/// The node reports that it is not ready.
pub const NOT_READY: &str = "node.kubernetes.io/not-ready";
/// The node has stopped reporting.
pub const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
/// The node is cordoned.
pub const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";
/// An administrator confirms that the node is shut down.
pub const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";
/// The node is short of memory.
pub const MEMORY_PRESSURE: &str = "node.kubernetes.io/memory-pressure";
/// The node is short of disk space or inodes.
pub const DISK_PRESSURE: &str = "node.kubernetes.io/disk-pressure";
/// The node is short of process ids.
pub const PID_PRESSURE: &str = "node.kubernetes.io/pid-pressure";
/// The pod network of the node is not set up.
pub const NETWORK_UNAVAILABLE: &str = "node.kubernetes.io/network-unavailable";

// Services and endpoints

/// Label of an EndpointSlice: its Service.
pub const SERVICE_NAME: &str = "kubernetes.io/service-name";
/// Label of an EndpointSlice: its controller.
pub const SLICE_MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
/// Label of Endpoints that get no EndpointSlices.
pub const SKIP_MIRROR: &str = "endpointslice.kubernetes.io/skip-mirror";
/// Label of Endpoints: their controller.
pub const ENDPOINTS_MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";
/// Annotation with the time of the change that caused an update of endpoints.
pub const LAST_CHANGE_TRIGGER_TIME: &str = "endpoints.kubernetes.io/last-change-trigger-time";
/// Annotation that asks for routing within zones.
pub const TOPOLOGY_MODE: &str = "service.kubernetes.io/topology-mode";
/// Deprecated form of [`TOPOLOGY_MODE`].
pub const TOPOLOGY_AWARE_HINTS: &str = "service.kubernetes.io/topology-aware-hints";
/// Keeps a ServiceCIDR while its addresses are in use.
pub const SERVICE_CIDR_FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
/// Deprecated annotation with the class of an Ingress.
pub const INGRESS_CLASS: &str = "kubernetes.io/ingress.class";

// Volumes

/// Annotation of a claim that is bound.
pub const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// Annotation of a claim or volume whose binding no user has set.
pub const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// Annotation of a volume: its provisioner.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// Annotation of a claim: the node that the scheduler has chosen.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// The provisioner of a class whose volumes are created by hand.
pub const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";
/// Finalizer of a volume that is bound.
pub const PV_PROTECTION: &str = "kubernetes.io/pv-protection";
/// Finalizer of a claim that pods use.
pub const PVC_PROTECTION: &str = "kubernetes.io/pvc-protection";
/// Finalizer of a VolumeAttributesClass that is in use.
pub const VAC_PROTECTION: &str = "kubernetes.io/vac-protection";
/// Annotation of a node whose volumes the control plane attaches.
pub const CONTROLLER_MANAGED_ATTACH: &str = "volumes.kubernetes.io/controller-managed-attach-detach";
/// Annotation of a node: its own addresses, which a cloud controller manager must put first.
pub const PROVIDED_NODE_IP: &str = "alpha.kubernetes.io/provided-node-ip";
/// Taint of a new node, until a cloud controller manager has initialized it.
pub const CLOUD_UNINITIALIZED: &str = "node.cloudprovider.kubernetes.io/uninitialized";
/// The path at which a node asks a server to connect to its agent. The status 409 means that the server cannot.
pub const REACH_PATH: &str = "/skep/reach";
/// Annotation of a node: for how many seconds its agent may cache ConfigMaps and Secrets.
pub const CACHE_TTL: &str = "node.alpha.kubernetes.io/ttl";

// Credentials

/// Type of a Secret with a bootstrap token.
pub const BOOTSTRAP_TOKEN: &str = "bootstrap.kubernetes.io/token";
/// Type of a Secret with logins for registries.
pub const DOCKER_CONFIG_JSON: &str = "kubernetes.io/dockerconfigjson";
/// Older form of [`DOCKER_CONFIG_JSON`].
pub const DOCKERCFG: &str = "kubernetes.io/dockercfg";
/// Annotation of a token's Secret: the uid of its account.
pub const SERVICE_ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";
/// Extra field of a user: the token or certificate.
pub const CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";
/// Extra field of a user: the node of a token's pod.
pub const AUTHENTICATED_NODE: &str = "authentication.kubernetes.io/node-name";

// The gateway

/// Label and its value on the objects that the gateway's controller has made.
pub const GATEWAY_MANAGED: (&str, &str) = ("app.kubernetes.io/managed-by", "skep-gateway-controller");
/// The namespace of its pods.
pub const GATEWAY_NAMESPACE: &str = "kube-system";
/// Their label and its value.
pub const GATEWAY_LABEL: (&str, &str) = ("app.kubernetes.io/name", "skep-gateway");
/// Their port for probes, metrics and the questions of their node's agent.
pub const GATEWAY_ADMIN_PORT: u16 = 10260;
/// Their image. The package brings it to every node; no registry has it.
pub const GATEWAY_IMAGE: &str = concat!("localhost/skep-gateway:", env!("CARGO_PKG_VERSION"));

// Any object

/// Annotation with the manifest of the last `kubectl apply`.
pub const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
