//! Command-line flags of the agent. Flags without a comment are settings, which [`skep_settings::KEYS`] describes.

use crate::addresses::{NodeIps, NodePortAddresses, Ranges};
use crate::exclusion::UnreachableNodes;
use crate::firewall::HostRouting;
use crate::pod_flags::PodFlags;
use crate::policies::AnySource;
use crate::role::{Role, RoleFlags};
use crate::routes::{Encryption, TunnelMode};
use clap::error::ErrorKind;
use clap::{CommandFactory, FromArgMatches as _, Parser};
use jiff::SignedDuration;
use skep_dataplane::{LbMode, TunnelSenders, XdpMode};
use skep_object::duration;
use skep_pods::eviction::core::thresholds::{GracePeriods, Limits, Policy, Reclaims};
use skep_pods::node::core::registration::{Label, Registration, Taint};
use skep_pods::shutdown::plan;
use skep_pods::workers::log_rotation::LogSize;
use skep_pods_devices::core::alignment::{Alignment, Distances, Scope};
use skep_pods_devices::core::assignment::Inventory;
use skep_pods_devices::core::cpus::CpuPolicy;
use skep_pods_devices::core::memory::{MemoryPolicy, MemoryTable, ReservedMemory};
use skep_pods_devices::core::policy_options::{CpuOptions, TopologyOptions};
use skep_pods_devices::{numa, topology};
use skep_pods_host::machine::cpu_set::CpuSet;
use skep_pods_lifecycle::pod::cgroups::Driver;
use skep_pods_lifecycle::pod::sysctl::SysctlPattern;
use skep_settings::pod_network::NetworkMode;
use skep_settings::{Daemon, describe};
use skep_traffic::otlp::OtlpFlags;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// Node agent of a Skep cluster: runs the pods of its node and the eBPF dataplane.
#[derive(Debug, Clone, Parser)]
#[command(name = "skep-agent", bin_name = "skep-agent", version, mut_args = describe(Daemon::Agent))]
pub(crate) struct Flags {
    #[command(flatten)]
    pub(crate) role: RoleFlags,
    /// Kubeconfig with the API server's address and the agent's credentials. Beside a kubelet, the default is the ServiceAccount of the
    /// agent's pod.
    #[arg(long, required_unless_present = "role", required_if_eq("role", "node"))]
    pub(crate) kubeconfig: Option<PathBuf>,
    #[arg(long)]
    pub(crate) node_name: String,
    #[arg(long, value_delimiter = ',')]
    pub(crate) node_labels: Vec<Label>,
    #[arg(long, value_delimiter = ',')]
    pub(crate) register_with_taints: Vec<Taint>,
    #[arg(long)]
    pub(crate) provider_id: Option<String>,
    #[arg(long)]
    cloud_provider: CloudProvider,
    #[arg(long)]
    node_external_ip: Option<NodeIps>,
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) max_pods: u32,
    #[arg(long, value_delimiter = ',')]
    pub(crate) allowed_unsafe_sysctls: Vec<SysctlPattern>,
    #[arg(long, required_unless_present = "role", required_if_eq("role", "node"))]
    pub(crate) node_ip: Option<NodeIps>,
    /// Directory for the agent's state and pod volumes.
    #[arg(long)]
    pub(crate) data_dir: PathBuf,
    #[arg(long)]
    pub(crate) local_volumes_dir: String,
    #[arg(long)]
    pub(crate) pod_manifest_path: String,
    /// Directory for pod logs, used by this node only; default: "logs" in --data-dir.
    #[arg(long, value_name = "DIR")]
    pub(crate) pod_log_dir: Option<PathBuf>,
    /// Directory for links to container logs, for log collectors (usually /var/log/containers); default: no links.
    #[arg(long, value_name = "DIR")]
    pub(crate) container_log_link_dir: Option<PathBuf>,
    #[arg(long, allow_negative_numbers = true)]
    pub(crate) container_log_max_size: LogSize,
    #[arg(long, value_parser = clap::value_parser!(u16).range(2..))]
    pub(crate) container_log_max_files: u16,
    #[arg(long, default_value = "unix:///run/containerd/containerd.sock")]
    pub(crate) container_runtime_endpoint: String,
    /// Directory with image archives (.tar, .tar.gz, .tgz) to import into the container runtime, at startup and when they are added
    /// or changed. Imported images are never garbage-collected. May be repeated.
    #[arg(long, value_name = "DIR")]
    pub(crate) image_dir: Vec<PathBuf>,
    /// The program `skep`, which takes over a newly installed containerd.
    #[arg(long, hide = true)]
    pub(crate) skep_program: Option<PathBuf>,
    /// Root cgroup of this node; default: the whole cgroup2 hierarchy.
    #[arg(long)]
    pub(crate) cgroup_root: Option<PathBuf>,
    /// Cgroup driver, "cgroupfs" or "systemd", for container runtimes that do not report their driver; default: cgroupfs.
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
    #[arg(long)]
    pub(crate) cluster_cidr: Ranges,
    #[arg(long)]
    pub(crate) service_cluster_ip_range: Ranges,
    #[arg(long, value_parser = ["skep", "external"])]
    pod_network: String,
    #[arg(long, value_parser = ["on", "off"])]
    service_proxy: String,
    /// What those two mean.
    #[arg(skip)]
    pub(crate) network_mode: NetworkMode,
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
    /// Unix socket on which the API server of this machine offers its --api-address: api-address.sock in its data directory.
    #[arg(long, value_name = "FILE")]
    pub(crate) api_address_socket: Option<PathBuf>,
    /// Unix socket on which the CNI plugin skep-cni calls the agent.
    #[arg(long, default_value = "/run/skep/cni.sock")]
    pub(crate) cni_socket: PathBuf,
    /// Directory with the container runtime's CNI configuration.
    #[arg(long, default_value = "/etc/cni/net.d")]
    pub(crate) cni_conf_dir: PathBuf,
    /// Directory with the container runtime's CNI plugins.
    #[arg(long, default_value = "/opt/cni/bin")]
    pub(crate) cni_bin_dir: PathBuf,
    /// ClusterIP of the cluster's DNS Service (repeatable).
    #[arg(long)]
    pub(crate) cluster_dns: Vec<String>,
    #[arg(long)]
    pub(crate) resolv_conf: Option<PathBuf>,
    #[arg(long)]
    pub(crate) cluster_domain: String,
    /// Address where the node's DNS server, skep-dns, serves health and metrics: its --http-address and --http-port. With it, the agent
    /// reports DNS queries together with the other traffic of pods, and knows the addresses of DNS names in network policies.
    #[arg(long, value_name = "IP:PORT")]
    pub(crate) dns_http_address: Option<SocketAddr>,
    #[arg(long)]
    pub(crate) port: u16,
    #[arg(long)]
    pub(crate) healthz_port: u16,
    #[arg(long)]
    pub(crate) proxy_healthz_port: u16,
    #[arg(long)]
    pub(crate) uplink: Option<String>,
    #[arg(long, value_enum)]
    pub(crate) host_routing: HostRouting,
    #[arg(long)]
    pub(crate) xdp: XdpMode,
    #[arg(long)]
    pub(crate) lb_mode: LbMode,
    #[arg(long, value_delimiter = ',')]
    pub(crate) nodeport_addresses: Vec<NodePortAddresses>,
    #[arg(long, value_enum)]
    pub(crate) unreachable_nodes: UnreachableNodes,
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=16))]
    pub(crate) ebpf_map_scale: u32,
    #[arg(long, value_enum)]
    pub(crate) tunnel: TunnelMode,
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) tunnel_port: u16,
    #[arg(long)]
    pub(crate) tunnel_senders: Option<TunnelSenders>,
    #[arg(long, value_enum)]
    pub(crate) pod_encryption: Encryption,
    #[arg(long, value_enum)]
    pub(crate) allow_any_source: AnySource,
    #[arg(long, action = clap::ArgAction::Set)]
    pub(crate) request_metrics: bool,
    #[command(flatten)]
    pub(crate) otlp: OtlpFlags,
    #[arg(long, value_parser = clap::value_parser!(u32).range(576..=65535))]
    pub(crate) mtu: Option<u32>,
    #[arg(long, value_parser = clap::value_parser!(u8).range(0..=100))]
    pub(crate) image_gc_high_threshold: u8,
    #[arg(long, value_parser = clap::value_parser!(u8).range(0..=100))]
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
    #[arg(short = 'v', action = clap::ArgAction::Count)]
    pub(crate) verbose: u8,
}

/// Flags about images; names are those of the kubelet's flags and settings.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct ImageFlags {
    #[arg(long, value_parser = duration::parse_signed)]
    pub(crate) minimum_image_ttl_duration: SignedDuration,
    #[arg(long, value_parser = duration::parse_signed)]
    pub(crate) image_maximum_gc_age: SignedDuration,
    #[arg(long, action = clap::ArgAction::Set)]
    pub(crate) serialize_image_pulls: bool,
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) max_parallel_image_pulls: Option<u16>,
    #[arg(long, requires = "image_credential_provider_bin_dir")]
    pub(crate) image_credential_provider_config: Option<PathBuf>,
    #[arg(long, requires = "image_credential_provider_config")]
    pub(crate) image_credential_provider_bin_dir: Option<PathBuf>,
    #[arg(long)]
    pub(crate) image_pull_credentials_verification_policy: String,
    #[arg(long, value_delimiter = ',')]
    pub(crate) preloaded_images_verification_allowlist: Vec<String>,
    /// The file in which `skep run containerd` leaves the logins of `registries.yaml`.
    #[arg(long, hide = true)]
    pub(crate) host_logins: Option<PathBuf>,
}

/// Flags about evictions from a node that runs short of a resource; names and syntax are the kubelet's.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct EvictionFlags {
    #[arg(long)]
    pub(crate) eviction_hard: Limits,
    #[arg(long)]
    pub(crate) eviction_soft: Option<Limits>,
    #[arg(long)]
    pub(crate) eviction_soft_grace_period: Option<GracePeriods>,
    #[arg(long)]
    pub(crate) eviction_minimum_reclaim: Option<Reclaims>,
    #[arg(long, allow_negative_numbers = true)]
    pub(crate) eviction_max_pod_grace_period: i32,
    #[arg(long, value_parser = duration::parse_signed)]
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
    #[arg(long, value_parser = duration::parse_signed)]
    pub(crate) shutdown_grace_period: SignedDuration,
    #[arg(long, value_parser = duration::parse_signed)]
    pub(crate) shutdown_grace_period_critical_pods: SignedDuration,
    #[arg(long)]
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

/// Flags about exclusive CPUs, devices and memory of containers; names and values are the kubelet's.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct AssignmentFlags {
    #[arg(long)]
    pub(crate) cpu_manager_policy: CpuPolicy,
    #[arg(long)]
    pub(crate) cpu_manager_policy_options: Option<CpuOptions>,
    #[arg(long)]
    pub(crate) reserved_cpus: Option<CpuSet>,
    #[arg(long)]
    pub(crate) memory_manager_policy: MemoryPolicy,
    #[arg(long)]
    pub(crate) reserved_memory: Option<ReservedMemory>,
    #[arg(long)]
    pub(crate) topology_manager_policy: Alignment,
    #[arg(long)]
    pub(crate) topology_manager_scope: Scope,
    #[arg(long)]
    pub(crate) topology_manager_policy_options: Option<TopologyOptions>,
}

impl AssignmentFlags {
    /// What this machine has to assign, if the system reserves so many millicores.
    pub(crate) fn inventory(&self, reserved_milli: i64) -> Result<Inventory, String> {
        let system = Path::new(topology::SYSTEM);
        let topology_options = self.topology_manager_policy_options.unwrap_or_default();
        let reserved = self.reserved_memory.clone().unwrap_or_default();
        let assigns_memory = self.memory_manager_policy == MemoryPolicy::Static;
        let memory = if assigns_memory || self.reserved_memory.is_some() {
            Some(MemoryTable::new(numa::memory(system), &reserved)?)
        } else {
            None
        };
        let mut inventory = Inventory {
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
        inventory.reserve(reserved_milli);
        inventory.check().map(|()| inventory)
    }
}

/// Who sets the addresses of the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum CloudProvider {
    Off,
    External,
}

impl Flags {
    /// What the node registers with.
    pub(crate) fn registration(&self) -> anyhow::Result<Registration> {
        let has_cloud = self.cloud_provider == CloudProvider::External;
        anyhow::ensure!(
            !has_cloud || self.node_external_ip.is_none(),
            "with --cloud-provider=external, the cloud sets the node's addresses: remove --node-external-ip"
        );
        Ok(Registration {
            labels: self.node_labels.clone(),
            taints: self.register_with_taints.clone(),
            provider_id: self.provider_id.clone().filter(|id| !id.is_empty()),
            has_cloud,
            external_ips: self.node_external_ip.map(NodeIps::to_strings).unwrap_or_default(),
        })
    }

    /// Whether pod traffic between nodes is encrypted.
    pub(crate) fn encrypts_pods(&self) -> bool {
        self.pod_encryption == Encryption::Wireguard
    }

    /// The flags of this process.
    pub(crate) fn read() -> Self {
        Self::of_line(std::env::args_os()).unwrap_or_else(|error| error.exit())
    }

    fn of_line(line: impl IntoIterator<Item = OsString>) -> Result<Self, clap::Error> {
        let matches = Self::command().try_get_matches_from(line)?;
        let text = |name: &str| {
            Some(matches.try_get_raw(&name.replace('-', "_")).ok()??.next()?.to_str()?.to_owned())
        };
        let refuse = |why: &str| Self::command().error(ErrorKind::ArgumentConflict, why);
        let network_mode = NetworkMode::read(text).map_err(|why| refuse(&why))?;
        let flags = Self { network_mode, ..Self::from_arg_matches(&matches)? };
        if flags.role() != Role::Node && network_mode != NetworkMode::Skep {
            return Err(refuse("--pod-network needs --role=node: beside a kubelet, use --role=services"));
        }
        Ok(flags)
    }

    /// Whether the agent connects the pods, and no other CNI plugin.
    pub(crate) fn has_pod_network(&self) -> bool {
        self.role() != Role::Services && self.network_mode == NetworkMode::Skep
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

#[cfg(test)]
mod tests {
    use super::*;
    use skep_views::FromTree as _;
    use skep_views::NodeDetails;

    #[test]
    fn released_flags_are_there_and_documented() {
        skep_reference::check_program(Daemon::Agent, &Flags::command());
    }

    #[test]
    fn every_flag_is_a_setting_or_on_the_command_line_of_the_installer() {
        let settings = skep_configuration::Settings::default();
        let cluster = skep_configuration::Cluster::from_settings(&settings).unwrap();
        let node = skep_configuration::Node { name: "a".into(), ips: vec!["192.0.2.1".parse().unwrap()] };
        let files = skep_configuration::Paths::below(Path::new("/")).node();
        let (bpf_object, cgroup_root) = (Some("/o".into()), Some("/c".into()));
        let files = skep_configuration::NodeFiles { bpf_object, cgroup_root, systemd_cgroup: true, ..files };
        let arguments = skep_configuration::commands::agent(&cluster, &node, &files, &settings);
        // The first has the right default, `skep run agent` adds the next two, and the others are for an agent beside a kubelet.
        let exempt =
            ["dns-kubeconfig", "host-logins", "skep-program", "role", "metrics-", "daemonset", "remove"];
        skep_reference::settings::check_command_line(Daemon::Agent, &Flags::command(), &arguments, &exempt);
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
        assert_eq!(NodeIps::of_node(&NodeDetails::from_tree(&dual)), "10.0.0.1,fd00::1".parse().ok());
        assert_eq!(NodeIps::of_node(&NodeDetails::default()), None);
    }

    #[test]
    fn flags_that_cannot_work_beside_another_plugin_are_refused() {
        let read = |more: &str| {
            let line = format!(
                "skep-agent --node-name=a --data-dir=/d --kubeconfig=k --node-ip=192.0.2.1 --tls-cert-file=c --tls-private-key-file=k \
                 --client-ca-file=c --pod-network=external {more}"
            );
            let flags = Flags::of_line(line.split_whitespace().map(OsString::from));
            flags
                .map(|flags| (flags.network_mode, flags.has_pod_network()))
                .map_err(|error| error.to_string())
        };
        assert_eq!(read("--lb-mode=dsr"), Ok((NetworkMode::ServicesOnly, false)));
        assert_eq!(read("--service-proxy=off"), Ok((NetworkMode::External, false)));
        assert!(read("--service-proxy=off --lb-mode=dsr").unwrap_err().contains("lb-mode needs"));
        assert!(read("--role=network").unwrap_err().contains("--role=services"));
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
            flags.assignment.inventory(flags.pods.reserved((1 << 40, 64), 1 << 20)?.cpu_milli)
        };
        assert!(parse(&[]).is_ok_and(|inventory| inventory.assignable().is_empty()));
        assert!(parse(&["--cpu-manager-policy=static"]).unwrap_err().contains("--reserved-cpus"));
        assert!(parse(&["--cpu-manager-policy=static", "--reserved-cpus=0"]).is_ok());
        let chosen = parse(&["--cpu-manager-policy=static", "--kube-reserved=cpu=500m"]).unwrap();
        assert_eq!((chosen.reserved.len(), chosen.is_chosen), (1, true));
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
            flags.assignment.inventory(0)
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
