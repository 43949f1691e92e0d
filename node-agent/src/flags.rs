//! Command-line flags of the agent.

use crate::pod_flags::PodFlags;
use crate::policies::AnySource;
use crate::role::{Role, RoleFlags, empty_pod_ranges};
use crate::routes::TunnelMode;
use clap::Parser;
use jiff::SignedDuration;
use serde_json::Value;
use skep_dataplane::{Ipv4Cidr, Ipv6Cidr, LbMode, TunnelSenders, XdpMode};
use skep_object::duration;
use skep_pods::devices::core::alignment::{Alignment, Distances, Scope};
use skep_pods::devices::core::assignment::Inventory;
use skep_pods::devices::core::cpus::CpuPolicy;
use skep_pods::devices::core::memory::{MemoryPolicy, MemoryTable, ReservedMemory};
use skep_pods::devices::core::policy_options::{CpuOptions, TopologyOptions};
use skep_pods::devices::{numa, topology};
use skep_pods::eviction::core::thresholds::{DEFAULT_HARD, GracePeriods, Limits, Policy, Reclaims};
use skep_pods::machine::cpu_set::CpuSet;
use skep_pods::node::MAX_PODS;
use skep_pods::node::core::registration::{Label, Taint};
use skep_pods::pod::cgroups::Driver;
use skep_pods::pod::sysctl::SysctlPattern;
use skep_pods::shutdown::plan;
use skep_pods::workers::log_rotation::LogSize;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// Node agent of a Skep cluster: runs the pods of its node and the eBPF dataplane.
#[derive(Debug, Clone, Parser)]
#[command(name = "skep-agent", version)]
pub(crate) struct Flags {
    #[command(flatten)]
    pub(crate) role: RoleFlags,
    /// Kubeconfig with the API server's address and the agent's credentials. Beside a kubelet, the default is the ServiceAccount of the
    /// agent's pod.
    #[arg(long, required_unless_present = "role", required_if_eq("role", "node"))]
    pub(crate) kubeconfig: Option<PathBuf>,
    /// Name of this node.
    #[arg(long)]
    pub(crate) node_name: String,
    /// Labels to add when registering the node, such as disk=ssd,topology.kubernetes.io/zone=a; may be repeated. Well-known labels,
    /// such as the zone, are also updated on an existing node.
    #[arg(long, value_name = "KEY=VALUE,…", value_delimiter = ',')]
    pub(crate) node_labels: Vec<Label>,
    /// Taints to register the node with, such as dedicated=db:NoSchedule; may be repeated.
    #[arg(long, value_name = "KEY=VALUE:EFFECT,…", value_delimiter = ',')]
    pub(crate) register_with_taints: Vec<Taint>,
    /// Identifier of the machine at its provider, such as aws:///zone/i-1, to register the node with.
    #[arg(long, value_name = "ID")]
    pub(crate) provider_id: Option<String>,
    /// Maximum number of pods on this node.
    #[arg(long, value_name = "COUNT", default_value_t = MAX_PODS, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) max_pods: u32,
    /// Sysctls that pods may set besides the safe ones, such as kernel.msg* or net.core.somaxconn; may be repeated.
    #[arg(long, value_name = "SYSCTL,…", value_delimiter = ',')]
    pub(crate) allowed_unsafe_sysctls: Vec<SysctlPattern>,
    /// IP address of the node; for dual-stack an IPv4 and an IPv6 address, comma-separated. Beside a kubelet, the default is that of the
    /// Node object.
    #[arg(long, value_name = "IP[,IP]", required_unless_present = "role", required_if_eq("role", "node"))]
    pub(crate) node_ip: Option<NodeIps>,
    /// Directory for the agent's state and pod volumes.
    #[arg(long)]
    pub(crate) data_dir: PathBuf,
    /// Directory for the data of local volumes, those of the StorageClass skep-local; created if missing. May be on a disk of its own.
    /// Empty: this node has no local volumes.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/skep/volumes")]
    pub(crate) local_volumes_dir: String,
    /// Directory with manifests of static pods, which run without the API server; need not exist. Empty: none.
    #[arg(long, value_name = "DIR", default_value = "/etc/kubernetes/manifests")]
    pub(crate) pod_manifest_path: String,
    /// Directory for pod logs, used by this node only; default: "logs" in --data-dir.
    #[arg(long, value_name = "DIR")]
    pub(crate) pod_log_dir: Option<PathBuf>,
    /// Directory for links to container logs, for log collectors (usually /var/log/containers); default: no links.
    #[arg(long, value_name = "DIR")]
    pub(crate) container_log_link_dir: Option<PathBuf>,
    /// Size at which a new log file of a container begins; a negative number for no limit.
    #[arg(long, value_name = "SIZE", default_value = "10Mi", allow_negative_numbers = true)]
    pub(crate) container_log_max_size: LogSize,
    /// Maximum number of log files of a container.
    #[arg(long, value_name = "COUNT", default_value_t = 5, value_parser = clap::value_parser!(u16).range(2..))]
    pub(crate) container_log_max_files: u16,
    /// Socket of the container runtime (CRI).
    #[arg(long, default_value = "unix:///run/containerd/containerd.sock")]
    pub(crate) container_runtime_endpoint: String,
    /// Directory with image archives (.tar, .tar.gz, .tgz) to import into the container runtime, at startup and when they are added
    /// or changed. Imported images are never garbage-collected. May be repeated.
    #[arg(long, value_name = "DIR")]
    pub(crate) image_dir: Vec<PathBuf>,
    /// Root cgroup of this node; default: the whole cgroup2 hierarchy.
    #[arg(long)]
    pub(crate) cgroup_root: Option<PathBuf>,
    /// Cgroup driver, "cgroupfs" or "systemd", for container runtimes that do not report theirs; default: cgroupfs.
    #[arg(long, value_name = "DRIVER")]
    pub(crate) cgroup_driver: Option<Driver>,
    /// File with the eBPF programs; default: skep-ebpf.o in the directory of this program or in ../lib/skep, else a built-in copy.
    #[arg(long)]
    pub(crate) bpf_object: Option<PathBuf>,
    /// Mount point of the BPF file system.
    #[arg(long, default_value = "/sys/fs/bpf")]
    pub(crate) bpffs: PathBuf,
    /// Name of the cluster; part of the path where eBPF programs and maps are pinned.
    #[arg(long, default_value = "skep")]
    pub(crate) cluster_name: String,
    /// CIDR range for pod IPs; for dual-stack an IPv4 and an IPv6 range, comma-separated.
    #[arg(long, value_name = "CIDR[,CIDR]", default_value = "10.244.0.0/16")]
    pub(crate) cluster_cidr: Ranges,
    /// CIDR range for Service cluster IPs; for dual-stack an IPv4 and an IPv6 range, comma-separated.
    #[arg(long, value_name = "CIDR[,CIDR]", default_value = "10.96.0.0/16")]
    pub(crate) service_cluster_ip_range: Ranges,
    /// Kubeconfig of the node's DNS server, whose certificate the agent renews; default: dns.kubeconfig next to --kubeconfig.
    #[arg(long)]
    pub(crate) dns_kubeconfig: Option<PathBuf>,
    /// Serving certificate of the agent's HTTPS server. If the file does not exist, the agent requests one from the API server. Required
    /// with --role node.
    #[arg(long, required_unless_present = "role", required_if_eq("role", "node"))]
    pub(crate) tls_cert_file: Option<PathBuf>,
    /// Private key of --tls-cert-file. Required with --role node.
    #[arg(long, required_unless_present = "role", required_if_eq("role", "node"))]
    pub(crate) tls_private_key_file: Option<PathBuf>,
    /// CA that verifies client certificates. Required with --role node.
    #[arg(long, required_unless_present = "role", required_if_eq("role", "node"))]
    pub(crate) client_ca_file: Option<PathBuf>,
    /// Unix socket on which the CNI plugin skep-cni calls the agent.
    #[arg(long, default_value = "/run/skep/cni.sock")]
    pub(crate) cni_socket: PathBuf,
    /// Directory with the container runtime's CNI configuration.
    #[arg(long, default_value = "/etc/cni/net.d")]
    pub(crate) cni_conf_dir: PathBuf,
    /// Directory with the container runtime's CNI plugins.
    #[arg(long, default_value = "/opt/cni/bin")]
    pub(crate) cni_bin_dir: PathBuf,
    /// Cluster IPs of the cluster's DNS Service.
    #[arg(long)]
    pub(crate) cluster_dns: Vec<String>,
    /// Resolver configuration for pods that use the node's DNS servers; default: /etc/resolv.conf, or the one of systemd-resolved if
    /// that points to its local stub.
    #[arg(long, value_name = "FILE")]
    pub(crate) resolv_conf: Option<PathBuf>,
    /// DNS domain of the cluster.
    #[arg(long, default_value = "cluster.local")]
    pub(crate) cluster_domain: String,
    /// Address where the node's DNS server, skep-dns, serves health and metrics: its --http-address and --http-port. With it, the agent
    /// reports DNS queries together with the other traffic of pods, and knows the addresses of DNS names in network policies.
    #[arg(long, value_name = "IP:PORT")]
    pub(crate) dns_http_address: Option<SocketAddr>,
    /// Port of the agent's HTTPS server.
    #[arg(long, default_value_t = 10250)]
    pub(crate) port: u16,
    /// Port of the health check endpoint on 127.0.0.1.
    #[arg(long, default_value_t = 10248)]
    pub(crate) healthz_port: u16,
    /// Port of the Service proxy's health check endpoint, as kube-proxy has it, on all addresses.
    #[arg(long, default_value_t = 10256)]
    pub(crate) proxy_healthz_port: u16,
    /// Only network interface for traffic that leaves the cluster; default: all interfaces with a routable address or default route.
    #[arg(long)]
    pub(crate) uplink: Option<String>,
    /// Forward Service traffic for other nodes in the uplink's driver (XDP): "off"; "auto", if the driver supports it; "always", on
    /// veth interfaces too, whose peer then needs an XDP program as well. Netfilter does not see this traffic, and many drivers
    /// reset the link when the mode changes.
    #[arg(long, value_name = "MODE", default_value = "off")]
    pub(crate) xdp: XdpMode,
    /// Path of replies from pods on other nodes to external clients: "snat", back through this node; "dsr" (direct server return),
    /// directly from the pod's node, which preserves client IPs. With dsr the network must pass packets with an unknown IP option
    /// and let nodes send packets with each other's source address.
    #[arg(long, value_name = "MODE", default_value = "snat")]
    pub(crate) lb_mode: LbMode,
    /// How to reach pods on other nodes: "auto", by direct routes in the same network and by a VXLAN tunnel otherwise; "always",
    /// only by the tunnel, for networks that drop packets with pod IPs. Must be the same on all nodes.
    #[arg(long, value_name = "MODE", value_enum, default_value_t)]
    pub(crate) tunnel: TunnelMode,
    /// UDP port of the VXLAN tunnel; must be the same on all nodes. Docker Swarm and some CNI plugins use the default port, too.
    #[arg(long, default_value_t = 4789, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) tunnel_port: u16,
    /// Who may send packets into the VXLAN tunnel: "any" machine; "nodes", only from the addresses in Node objects, and then pods
    /// cannot send to --tunnel-port outside the cluster either. Pods never may.
    #[arg(long, value_name = "WHO", default_value = "any")]
    pub(crate) tunnel_senders: TunnelSenders,
    /// Where the annotation skep.dev/allow-any-source lets pods send from addresses of others: in "all-namespaces"; in
    /// "labelled-namespaces", those with the label skep.dev/allow-any-source=true.
    #[arg(long, value_name = "WHERE", value_enum, default_value_t)]
    pub(crate) allow_any_source: AnySource,
    /// MTU of the network between nodes; default: the MTU of the interfaces.
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(576..=65535))]
    pub(crate) mtu: Option<u32>,
    /// Disk usage, in percent, that starts image garbage collection; 100 disables it.
    #[arg(long, default_value_t = 85, value_parser = clap::value_parser!(u8).range(0..=100))]
    pub(crate) image_gc_high_threshold: u8,
    /// Disk usage, in percent, at which image garbage collection stops.
    #[arg(long, default_value_t = 80, value_parser = clap::value_parser!(u8).range(0..=100))]
    pub(crate) image_gc_low_threshold: u8,
    #[command(flatten)]
    pub(crate) images: ImageFlags,
    #[command(flatten)]
    pub(crate) eviction: EvictionFlags,
    #[command(flatten)]
    pub(crate) shutdown: ShutdownFlags,
    #[command(flatten)]
    pub(crate) assignment: AssignmentFlags,
    #[command(flatten)]
    pub(crate) pods: PodFlags,
    /// Log more; -v for debug messages of Skep, -vv for all.
    #[arg(short = 'v', action = clap::ArgAction::Count)]
    pub(crate) verbose: u8,
}

/// Flags about images; names are those of the kubelet's flags and settings.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct ImageFlags {
    /// Minimum age of images that are removed to free space.
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = duration::parse_signed)]
    pub(crate) minimum_image_ttl_duration: SignedDuration,
    /// Time after which unused images are removed however much space is free, such as 168h; 0 for never.
    #[arg(long, value_name = "DURATION", default_value = "0", value_parser = duration::parse_signed)]
    pub(crate) image_maximum_gc_age: SignedDuration,
    /// Pull one image after the other.
    #[arg(long, value_name = "BOOL", default_value_t = false, action = clap::ArgAction::Set)]
    pub(crate) serialize_image_pulls: bool,
    /// Maximum number of images that are pulled at once; default: no limit.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) max_parallel_image_pulls: Option<u16>,
    /// File with a CredentialProviderConfig, or a directory with several (.yaml, .yml, .json): programs that return logins for
    /// registries. Read at startup.
    #[arg(long, value_name = "PATH", requires = "image_credential_provider_bin_dir")]
    pub(crate) image_credential_provider_config: Option<PathBuf>,
    /// Directory with the programs of credential providers.
    #[arg(long, value_name = "DIR", requires = "image_credential_provider_config")]
    pub(crate) image_credential_provider_bin_dir: Option<PathBuf>,
    /// For which images on the node a pod needs credentials that the registry has accepted: NeverVerifyPreloadedImages, for those that
    /// the agent has pulled; NeverVerifyAllowlistedImages, for all but --preloaded-images-verification-allowlist; AlwaysVerify, for
    /// all; NeverVerify, for none.
    #[arg(long, value_name = "POLICY", default_value = "NeverVerifyPreloadedImages")]
    pub(crate) image_pull_credentials_verification_policy: String,
    /// Images that need no credentials once they are on the node, with their registry and without tag: registry.example/app, or
    /// registry.example/team/* for all below a path.
    #[arg(long, value_name = "IMAGE,…", value_delimiter = ',')]
    pub(crate) preloaded_images_verification_allowlist: Vec<String>,
}

/// Flags about evictions from a node that runs short of a resource; names and syntax are the kubelet's.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct EvictionFlags {
    /// Hard thresholds: with less of a resource available, the node evicts pods at once. 0% disables one.
    #[arg(long, value_name = "SIGNAL<AMOUNT,…", default_value = DEFAULT_HARD)]
    pub(crate) eviction_hard: Limits,
    /// Soft thresholds, such as memory.available<1Gi: with less available for the time in --eviction-soft-grace-period, the node
    /// evicts pods.
    #[arg(long, value_name = "SIGNAL<AMOUNT,…")]
    pub(crate) eviction_soft: Option<Limits>,
    /// For each soft threshold, how long it must be crossed, such as memory.available=1m30s.
    #[arg(long, value_name = "SIGNAL=DURATION,…")]
    pub(crate) eviction_soft_grace_period: Option<GracePeriods>,
    /// How much more than the threshold to free once it is crossed, such as nodefs.available=1Gi.
    #[arg(long, value_name = "SIGNAL=AMOUNT,…")]
    pub(crate) eviction_minimum_reclaim: Option<Reclaims>,
    /// Longest grace period for pods that a soft threshold evicts; a negative number leaves them their own.
    #[arg(long, value_name = "SECONDS", default_value_t = 0, allow_negative_numbers = true)]
    pub(crate) eviction_max_pod_grace_period: i32,
    /// How long the node reports pressure after the last shortage.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = duration::parse_signed)]
    pub(crate) eviction_pressure_transition_period: SignedDuration,
}

impl EvictionFlags {
    /// When and how the node evicts pods.
    pub(crate) fn policy(&self) -> Result<Policy, String> {
        let policy = Policy {
            transition: self.eviction_pressure_transition_period,
            max_grace: Some(i64::from(self.eviction_max_pod_grace_period)).filter(|grace| *grace >= 0),
            ..Policy::default()
        };
        policy.with_thresholds(
            &self.eviction_hard,
            &self.eviction_soft.clone().unwrap_or_default(),
            &self.eviction_soft_grace_period.clone().unwrap_or_default(),
            &self.eviction_minimum_reclaim.clone().unwrap_or_default(),
        )
    }
}

/// Flags about shutdowns of the machine; names are the kubelet's.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct ShutdownFlags {
    /// How long a shutdown of the machine waits for pods to end. Needs systemd-logind; 0 does not wait.
    #[arg(long, value_name = "DURATION", default_value = "0", value_parser = duration::parse_signed)]
    pub(crate) shutdown_grace_period: SignedDuration,
    /// The part of --shutdown-grace-period that is kept for critical pods, which end last.
    #[arg(long, value_name = "DURATION", default_value = "0", value_parser = duration::parse_signed)]
    pub(crate) shutdown_grace_period_critical_pods: SignedDuration,
    /// Instead of --shutdown-grace-period: a time for the pods from each priority on, such as 0=20s,100000=5s. Lower ones end first.
    #[arg(long, value_name = "PRIORITY=DURATION,…")]
    pub(crate) shutdown_grace_period_by_pod_priority: Option<plan::Policy>,
}

impl ShutdownFlags {
    /// How long a shutdown waits for which pods.
    pub(crate) fn policy(&self) -> Result<plan::Policy, String> {
        let simple = plan::Policy::new(self.shutdown_grace_period, self.shutdown_grace_period_critical_pods)?;
        match &self.shutdown_grace_period_by_pod_priority {
            Some(_) if simple.total() > 0 => {
                Err("--shutdown-grace-period-by-pod-priority replaces --shutdown-grace-period: set only one"
                    .to_owned())
            }
            Some(policy) => Ok(policy.clone()),
            None => Ok(simple),
        }
    }
}

/// Flags about processors, devices and memory that containers have for themselves; names and values are the kubelet's.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct AssignmentFlags {
    /// Whether containers can have processors for themselves: "none"; "static", those of Guaranteed pods that request whole ones,
    /// which needs --reserved-cpus.
    #[arg(long, value_name = "POLICY", default_value = "none")]
    pub(crate) cpu_manager_policy: CpuPolicy,
    /// How the processors of a container are chosen with --cpu-manager-policy static: full-pcpus-only=true, whole cores;
    /// distribute-cpus-across-numa=true, equal parts of several NUMA nodes if one has too few; prefer-align-cpus-by-uncorecache=true,
    /// with as few last-level caches as possible. With strict-cpu-reservation=true, no container uses those in --reserved-cpus.
    #[arg(long, value_name = "NAME=VALUE,…")]
    pub(crate) cpu_manager_policy_options: Option<CpuOptions>,
    /// Processors for the system, such as 0-1: pods cannot request them, and no container has them for itself.
    #[arg(long, value_name = "CPUS")]
    pub(crate) reserved_cpus: Option<CpuSet>,
    /// Whether containers have memory of certain NUMA nodes: "None"; "Static", those of Guaranteed pods, of as few as possible, which
    /// needs --reserved-memory.
    #[arg(long, value_name = "POLICY", default_value = "None")]
    pub(crate) memory_manager_policy: MemoryPolicy,
    /// Memory for the system by NUMA node, such as 0:memory=1Gi,1:memory=512Mi,1:hugepages-2Mi=64Mi: pods cannot request it.
    #[arg(long, value_name = "NODE:TYPE=SIZE,…")]
    pub(crate) reserved_memory: Option<ReservedMemory>,
    /// How processors, devices and memory are chosen on machines with several NUMA nodes: "none"; "best-effort", on as few as
    /// possible; "restricted" or "single-numa-node", which reject pods for which that fails.
    #[arg(long, value_name = "POLICY", default_value = "none")]
    pub(crate) topology_manager_policy: Alignment,
    /// For what --topology-manager-policy chooses NUMA nodes: for each "container", or for all containers of a "pod" together.
    #[arg(long, value_name = "SCOPE", default_value = "container")]
    pub(crate) topology_manager_scope: Scope,
    /// Options of the topology manager: prefer-closest-numa-nodes=true, to choose NUMA nodes with short distances;
    /// max-allowable-numa-nodes=16, for machines with more than 8.
    #[arg(long, value_name = "NAME=VALUE,…")]
    pub(crate) topology_manager_policy_options: Option<TopologyOptions>,
}

impl AssignmentFlags {
    /// What this machine has to assign.
    pub(crate) fn inventory(&self) -> Result<Inventory, String> {
        let system = Path::new(topology::SYSTEM);
        let topology_options = self.topology_manager_policy_options.unwrap_or_default();
        let reserved = self.reserved_memory.clone().unwrap_or_default();
        let assigns_memory = self.memory_manager_policy == MemoryPolicy::Static;
        let memory = if assigns_memory || self.reserved_memory.is_some() {
            Some(MemoryTable::new(numa::memory(system), &reserved)?)
        } else {
            None
        };
        let inventory = Inventory {
            topology: topology::read(system),
            cpu_policy: self.cpu_manager_policy,
            cpu_options: self.cpu_manager_policy_options.unwrap_or_default(),
            reserved: self.reserved_cpus.clone().unwrap_or_default(),
            alignment: self.topology_manager_policy,
            scope: self.topology_manager_scope,
            topology_options,
            distances: if topology_options.prefers_closest {
                numa::distances(system)
            } else {
                Distances::new()
            },
            memory: memory.filter(|_| assigns_memory),
            reserved_memory: reserved.total(),
            ..Inventory::default()
        };
        inventory.check().map(|()| inventory)
    }
}

impl Flags {
    /// The flags of this process.
    pub(crate) fn read() -> Self {
        let mut flags = Self::parse();
        if flags.role() == Role::Services {
            flags.cluster_cidr = empty_pod_ranges(flags.service_cluster_ip_range);
        }
        flags
    }

    /// The directory for local volumes, if the node has any.
    pub(crate) fn local_volumes(&self) -> std::io::Result<Option<PathBuf>> {
        let dir = Some(&self.local_volumes_dir).filter(|dir| !dir.is_empty());
        dir.map(std::path::absolute).transpose()
    }

    /// The directory for manifests of static pods, if the node has any.
    pub(crate) fn manifests(&self) -> Option<PathBuf> {
        Some(&self.pod_manifest_path).filter(|path| !path.is_empty()).map(PathBuf::from)
    }

    /// What the agent does.
    pub(crate) fn role(&self) -> Role {
        self.role.role
    }
}

/// IP addresses of the node. The IPv4 address is used wherever IPv6 is not required.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NodeIps {
    /// IPv4.
    pub(crate) v4: Ipv4Addr,
    /// IPv6, on dual-stack nodes.
    pub(crate) v6: Option<Ipv6Addr>,
}

impl NodeIps {
    /// The addresses that a Node object reports for traffic within the cluster; `None` without an IPv4 address.
    pub(crate) fn of_node(node: &Value) -> Option<Self> {
        let listed = node["status"]["addresses"].as_array().into_iter().flatten();
        let internal = listed.filter(|address| address["type"] == "InternalIP");
        let all: Vec<IpAddr> =
            internal.filter_map(|address| address["address"].as_str()?.parse().ok()).collect();
        let v4 = all.iter().find_map(|ip| if let IpAddr::V4(ip) = ip { Some(*ip) } else { None })?;
        let v6 = all.iter().find_map(|ip| if let IpAddr::V6(ip) = ip { Some(*ip) } else { None });
        Some(Self { v4, v6 })
    }

    /// All addresses, IPv4 first.
    pub(crate) fn to_strings(self) -> Vec<String> {
        std::iter::once(self.v4.to_string()).chain(self.v6.map(|ip| ip.to_string())).collect()
    }
}

impl FromStr for NodeIps {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let all: Result<Vec<IpAddr>, _> = text.split(',').map(|ip| ip.trim().parse()).collect();
        match all.as_deref() {
            Ok([IpAddr::V4(v4)]) => Ok(Self { v4: *v4, v6: None }),
            Ok([IpAddr::V4(v4), IpAddr::V6(v6)]) => Ok(Self { v4: *v4, v6: Some(*v6) }),
            _ => {
                Err(format!("invalid address {text:?}; use one such as 192.0.2.1, or 192.0.2.1,2001:db8::1"))
            }
        }
    }
}

/// CIDR ranges: IPv4, and IPv6 in dual-stack clusters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ranges {
    /// IPv4.
    pub(crate) v4: Ipv4Cidr,
    /// IPv6.
    pub(crate) v6: Option<Ipv6Cidr>,
}

impl FromStr for Ranges {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let all: Vec<&str> = text.split(',').map(str::trim).collect();
        let bad = || {
            format!(
                "invalid CIDR range {text:?}; use one such as 10.244.0.0/16, or 10.244.0.0/16,fd00:10:244::/56"
            )
        };
        // In either order: the order only matters to the API server.
        let both = |v4: &str, v6: &str| Some(Self { v4: v4.parse().ok()?, v6: Some(v6.parse().ok()?) });
        match all.as_slice() {
            [v4] => Ok(Self { v4: v4.parse().map_err(|_| bad())?, v6: None }),
            [a, b] => both(a, b).or_else(|| both(b, a)).ok_or_else(bad),
            _ => Err(bad()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn released_flags_are_there_and_documented() {
        skep_reference::check_program(&Flags::command());
    }

    #[test]
    fn credentials_are_required_only_with_role_node() {
        let parse = |more: &[&str]| {
            let least = ["skep-agent", "--node-name=a", "--data-dir=/d"];
            Flags::try_parse_from(least.iter().chain(more)).map_err(|error| error.to_string())
        };
        for role in [&[][..], &["--role=node"]] {
            let error = parse(role).unwrap_err();
            for flag in
                ["--kubeconfig", "--node-ip", "--tls-cert-file", "--tls-private-key-file", "--client-ca-file"]
            {
                assert!(error.contains(flag), "{role:?}: {error}");
            }
        }
        assert_eq!(parse(&["--role=network"]).unwrap().role(), Role::Network);
        assert_eq!(parse(&["--role=services"]).unwrap().role(), Role::Services);
        let dual = serde_json::json!({"status": {"addresses": [
            {"type": "Hostname", "address": "a"}, {"type": "InternalIP", "address": "fd00::1"},
            {"type": "InternalIP", "address": "10.0.0.1"}, {"type": "ExternalIP", "address": "192.0.2.1"}]}});
        assert_eq!(NodeIps::of_node(&dual), "10.0.0.1,fd00::1".parse().ok());
        assert_eq!(NodeIps::of_node(&Value::Null), None);
    }

    #[test]
    fn local_volumes_can_be_turned_off() {
        let parse = |more: &[&str]| {
            let least = ["skep-agent", "--node-name=a", "--data-dir=/d", "--role=network"];
            Flags::try_parse_from(least.iter().chain(more)).unwrap().local_volumes().unwrap()
        };
        assert_eq!(parse(&[]), Some("/var/lib/skep/volumes".into()));
        assert_eq!(parse(&["--local-volumes-dir", "/disk"]), Some("/disk".into()));
        assert_eq!(parse(&["--local-volumes-dir", ""]), None);
    }

    #[test]
    fn sysctls_of_the_whole_node_cannot_be_allowed() {
        let parse = |more: &[&str]| {
            let least = ["skep-agent", "--role=network", "--node-name=a", "--data-dir=/d"];
            Flags::try_parse_from(least.iter().chain(more)).map(|flags| flags.allowed_unsafe_sysctls.len())
        };
        assert_eq!(parse(&[]).unwrap(), 0);
        assert_eq!(parse(&["--allowed-unsafe-sysctls=net.*,kernel.sem"]).unwrap(), 2);
        assert!(parse(&["--allowed-unsafe-sysctls=vm.swappiness"]).is_err());
    }

    #[test]
    fn eviction_has_the_defaults_of_the_kubelet() {
        let parse = |more: &[&str]| {
            let least = ["skep-agent", "--role=network", "--node-name=a", "--data-dir=/d"];
            Flags::try_parse_from(least.iter().chain(more)).unwrap().eviction.policy()
        };
        let policy = parse(&[]).unwrap();
        assert_eq!((policy.thresholds.len(), policy.max_grace), (5, Some(0)));
        assert_eq!(policy.transition, SignedDuration::from_secs(300));
        assert_eq!(parse(&["--eviction-hard="]).unwrap().thresholds, []);
        assert_eq!(parse(&["--eviction-max-pod-grace-period", "-1"]).unwrap().max_grace, None);
        assert!(parse(&["--eviction-soft=memory.available<1Gi"]).is_err(), "the grace period is missing");
    }

    #[test]
    fn shutdown_waits_only_with_one_kind_of_period() {
        let parse = |more: &[&str]| {
            let least = ["skep-agent", "--role=network", "--node-name=a", "--data-dir=/d"];
            Flags::try_parse_from(least.iter().chain(more)).unwrap().shutdown.policy()
        };
        let (total, by_priority) =
            ("--shutdown-grace-period=30s", "--shutdown-grace-period-by-pod-priority=0=20s,100=5s");
        assert_eq!(parse(&[]).unwrap().total(), 0);
        assert_eq!(parse(&[total, "--shutdown-grace-period-critical-pods=10s"]).unwrap().total(), 30);
        assert_eq!(parse(&[by_priority]).unwrap().total(), 25);
        assert!(parse(&[total, by_priority]).unwrap_err().contains("set only one"));
    }

    #[test]
    fn exclusive_processors_need_reserved_ones() {
        let parse = |more: &[&str]| {
            let least = ["skep-agent", "--role=network", "--node-name=a", "--data-dir=/d"];
            let flags = Flags::try_parse_from(least.iter().chain(more)).map_err(|error| error.to_string())?;
            flags.assignment.inventory()
        };
        assert!(parse(&[]).is_ok_and(|inventory| inventory.assignable().is_empty()));
        assert!(parse(&["--cpu-manager-policy=static"]).unwrap_err().contains("--reserved-cpus"));
        assert!(parse(&["--cpu-manager-policy=static", "--reserved-cpus=0"]).is_ok());
        assert!(parse(&["--topology-manager-policy=strict"]).unwrap_err().contains("best-effort"));
        let options = "--cpu-manager-policy-options=full-pcpus-only=true";
        assert!(parse(&[options]).unwrap_err().contains("needs --cpu-manager-policy static"));
        assert!(parse(&["--cpu-manager-policy=static", "--reserved-cpus=0", options]).is_ok());
    }

    #[test]
    fn memory_of_numa_nodes_needs_reserved_memory() {
        let parse = |more: &[&str]| {
            let least = ["skep-agent", "--role=network", "--node-name=a", "--data-dir=/d"];
            let flags = Flags::try_parse_from(least.iter().chain(more)).map_err(|error| error.to_string())?;
            flags.assignment.inventory()
        };
        assert!(
            parse(&["--memory-manager-policy=Static"]).unwrap_err().contains("set it with --reserved-memory")
        );
        assert!(parse(&["--reserved-memory=63:memory=1Mi"]).unwrap_err().contains("has memory on"));
        let shared = parse(&["--reserved-memory=0:memory=1Mi"]).unwrap();
        assert_eq!((shared.memory, shared.reserved_memory["memory"]), (None, 1 << 20));
        let assigned = parse(&["--reserved-memory=0:memory=1Mi", "--memory-manager-policy=Static"]).unwrap();
        assert!(assigned.memory.is_some());
    }

    #[test]
    fn parses_one_value_per_address_family() {
        Flags::command().debug_assert();
        let both: Ranges = "10.244.0.0/16,fd00:10:244::/56".parse().unwrap();
        assert_eq!(Ok(both), "fd00:10:244::/56, 10.244.0.0/16".parse());
        assert_eq!((both.v4.prefix, both.v6.map(|range| range.prefix)), (16, Some(56)));
        assert_eq!("10.0.0.0/8".parse::<Ranges>().unwrap().v6, None);
        for bad in
            ["", "fd00::/56", "10.0.0.0/8,10.1.0.0/16", "10.0.0.0/8,", "10.0.0.0/8,fd00::/56,fd01::/56"]
        {
            assert!(bad.parse::<Ranges>().unwrap_err().contains("invalid CIDR range"), "{bad}");
        }
        let node: NodeIps = "10.0.0.1, fd00::1".parse().unwrap();
        assert_eq!(node.to_strings(), ["10.0.0.1", "fd00::1"]);
        assert_eq!("10.0.0.1".parse::<NodeIps>().unwrap().to_strings(), ["10.0.0.1"]);
        for bad in ["", "fd00::1", "fd00::1,10.0.0.1", "10.0.0.1,10.0.0.2", "10.0.0.1,"] {
            assert!(bad.parse::<NodeIps>().unwrap_err().contains("invalid address"), "{bad}");
        }
    }
}
