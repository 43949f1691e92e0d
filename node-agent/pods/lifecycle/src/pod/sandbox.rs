//! Configuration of pod sandboxes: names, namespaces, sysctls and the hosts file.
//! Source: kubelet `generatePodSandboxConfig`, `ensureHostsFile`.

use super::cgroups::{self, Driver};
use super::dns::{Resolver, resolver};
use super::reserved::Reserved;
use super::resources::{CgroupSettings, Qos, containers_kernel, overhead, qos};
use super::rules::host_network;
use super::settings::PodSettings;
use super::sysctl;
use super::user_namespace::Mapping;
use k8s_cri::v1 as cri;
use k8s_openapi::api::core::v1::{Pod, PodSecurityContext, PodSpec, SELinuxOptions, SeccompProfile};
use parking_lot::RwLock;
use skep_object::scheduling::Quantities;
use skep_shim_names::NO_PAUSE;
use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

/// Static configuration of the node.
#[derive(Debug, Clone, Default)]
pub struct Node {
    /// Name.
    pub name: String,
    /// IP addresses, the primary first.
    pub ips: Vec<String>,
    /// The agent's data directory.
    pub data_dir: PathBuf,
    /// Directory of pod logs.
    pub log_dir: PathBuf,
    /// Directory for links to container logs, if configured.
    pub log_links: Option<PathBuf>,
    /// Memory in bytes.
    pub memory: i64,
    /// Swap space in bytes.
    pub swap: i64,
    /// CPU in millicores.
    pub cpu_milli: i64,
    /// Resources that are reserved for the system.
    pub reserved: Reserved,
    /// What pods can use of the resources; set before the first pod is handled.
    pub allocatable: OnceLock<Quantities>,
    /// Sizes in KiB of the huge pages that the kernel has.
    pub huge_pages: Vec<u64>,
    /// Directories of this machine that containers cannot read, beside those that every machine has.
    pub masked_paths: Vec<String>,
    /// Maximum number of pods.
    pub max_pods: u32,
    /// Settings for all pods.
    pub settings: PodSettings,
    /// Root cgroup of the node, relative to the hierarchy's mount point, such as `/` or `/node-1`.
    pub cgroup: String,
    /// The runtime's cgroup driver; set before the first pod is handled.
    pub cgroup_driver: OnceLock<Driver>,
    /// Whether all controllers are in the cgroup2 hierarchy.
    pub cgroup_v2: bool,
    /// Cluster IPs of the DNS Service.
    pub cluster_dns: Vec<String>,
    /// DNS domain of the cluster, such as `cluster.local`.
    pub cluster_domain: String,
    /// Resolver configuration and hosts file of the machine.
    pub host: Arc<RwLock<HostFiles>>,
}

/// Resolver configuration and hosts file of the machine, as last read.
#[derive(Debug, Clone, Default)]
pub struct HostFiles {
    /// Contents of its `resolv.conf`.
    pub resolver: Resolver,
    /// Contents of its `/etc/hosts`.
    pub hosts: String,
}

impl Node {
    /// The cgroup driver.
    pub fn driver(&self) -> Driver {
        self.cgroup_driver.get().copied().unwrap_or_default()
    }

    /// Directory of a pod's files.
    pub fn pod_dir(&self, uid: &str) -> PathBuf {
        self.data_dir.join("pods").join(uid)
    }

    /// Directory of a pod's logs.
    pub fn pod_logs(&self, namespace: &str, name: &str, uid: &str) -> PathBuf {
        self.log_dir.join(format!("{namespace}_{name}_{uid}"))
    }

    /// File on the host that is mounted as a container's termination message.
    pub fn termination_file(&self, uid: &str, container: &str, attempt: u32) -> PathBuf {
        self.pod_dir(uid).join("containers").join(container).join(attempt.to_string())
    }
}

/// Labels that identify the pod of a sandbox or container.
pub fn labels(pod: &Pod) -> HashMap<String, String> {
    let PodId { namespace: ns, name, uid } = id(pod);
    HashMap::from([
        ("io.kubernetes.pod.namespace".to_owned(), ns.to_owned()),
        ("io.kubernetes.pod.name".to_owned(), name.to_owned()),
        ("io.kubernetes.pod.uid".to_owned(), uid.to_owned()),
    ])
}

/// Hostname of the pod, at most 63 characters.
pub fn hostname(pod: &Pod) -> String {
    let spec = pod.spec.as_ref();
    let own =
        spec.and_then(|s| s.hostname_override.as_ref().or(s.hostname.as_ref())).filter(|h| !h.is_empty());
    let mut name = own.cloned().unwrap_or_else(|| pod.metadata.name.clone().unwrap_or_default());
    name.truncate(name.char_indices().nth(63).map_or(name.len(), |(i, _)| i));
    name.truncate(name.trim_end_matches(['-', '.']).len());
    name
}

/// DNS domain of the pod (`subdomain.namespace.svc.domain`), if it has a subdomain.
pub fn domain(pod: &Pod, node: &Node) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    if spec.hostname_override.is_some() {
        return None;
    }
    let sub = spec.subdomain.as_ref().filter(|s| !s.is_empty())?;
    let ns = pod.metadata.namespace.as_deref().unwrap_or_default();
    Some(format!("{sub}.{ns}.svc.{}", node.cluster_domain))
}

/// Length of the longest hostname that the kernel keeps.
const MAX_HOSTNAME: usize = 64;

/// Hostname that the pod's processes see: with the domain if the pod asks for it. Empty if it is the host's.
fn hostname_in_sandbox(pod: &Pod, node: &Node) -> String {
    let spec = pod.spec.as_ref();
    if spec.is_some_and(host_network) {
        return String::new();
    }
    let full = spec.is_some_and(|spec| spec.set_hostname_as_fqdn == Some(true));
    match domain(pod, node).filter(|_| full) {
        Some(domain) => format!("{}.{domain}", hostname(pod)),
        None => hostname(pod),
    }
}

/// Fails if the pod's hostname with its domain is too long for the kernel.
pub fn check_hostname(pod: &Pod, node: &Node) -> Result<(), String> {
    let name = hostname_in_sandbox(pod, node);
    if name.len() <= MAX_HOSTNAME {
        return Ok(());
    }
    Err(format!(
        "failed to construct FQDN from pod hostname and cluster domain, FQDN {name} is too long: it has {} characters, at most \
         {MAX_HOSTNAME} are possible",
        name.len()
    ))
}

/// Contents of the pod's `/etc/hosts`.
pub fn hosts_file(pod: &Pod, node: &Node, ips: &[String]) -> String {
    let spec = pod.spec.as_ref();
    let mut out = if spec.is_some_and(host_network) {
        format!("# Kubernetes-managed hosts file (host network).\n{}", node.host.read().hosts)
    } else {
        let mut s = String::from(
            "# Kubernetes-managed hosts file.\n127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\nfe00::0\tip6-localnet\nfe00::0\tip6-mcastprefix\nfe00::1\tip6-allnodes\nfe00::2\tip6-allrouters\n",
        );
        let host = hostname(pod);
        for ip in ips {
            match domain(pod, node) {
                Some(d) => s.push_str(&format!("{ip}\t{host}.{d}\t{host}\n")),
                None => s.push_str(&format!("{ip}\t{host}\n")),
            }
        }
        s
    };
    let aliases = spec.and_then(|s| s.host_aliases.as_ref()).filter(|a| !a.is_empty());
    if let Some(aliases) = aliases {
        out.push_str("\n# Entries added by HostAliases.\n");
        for a in aliases {
            out.push_str(&format!("{}\t{}\n", a.ip, a.hostnames.as_deref().unwrap_or_default().join("\t")));
        }
    }
    out
}

/// Linux namespaces of the sandbox; `users` has the IDs of a pod with a user namespace.
pub fn namespaces(spec: &PodSpec, users: Option<Mapping>) -> cri::NamespaceOption {
    let mode = |m: cri::NamespaceMode| i32::from(m);
    cri::NamespaceOption {
        network: mode(if host_network(spec) { cri::NamespaceMode::Node } else { cri::NamespaceMode::Pod }),
        ipc: mode(if spec.host_ipc == Some(true) {
            cri::NamespaceMode::Node
        } else {
            cri::NamespaceMode::Pod
        }),
        pid: mode(if spec.host_pid == Some(true) {
            cri::NamespaceMode::Node
        } else if spec.share_process_namespace == Some(true) {
            cri::NamespaceMode::Pod
        } else {
            cri::NamespaceMode::Container
        }),
        target_id: String::new(),
        userns_options: users.map(Mapping::namespace),
    }
}

/// Seccomp profile for the runtime. Without one, the node's settings decide.
pub fn seccomp(p: Option<&SeccompProfile>, node: &Node) -> cri::SecurityProfile {
    use cri::security_profile::ProfileType;
    let (kind, file) = match p.map(|p| (p.type_.as_str(), p.localhost_profile.as_deref())) {
        None if node.settings.has_default_seccomp => (ProfileType::RuntimeDefault, String::new()),
        Some(("RuntimeDefault", _)) => (ProfileType::RuntimeDefault, String::new()),
        // Without a file the runtime reports an error, instead of running the container unconfined.
        Some(("Localhost", file)) => {
            let path = node.data_dir.join("seccomp").join(Path::new(file.unwrap_or_default()));
            (ProfileType::Localhost, path.to_string_lossy().into_owned())
        }
        _ => (ProfileType::Unconfined, String::new()),
    };
    cri::SecurityProfile { profile_type: i32::from(kind), localhost_ref: file }
}

/// SELinux label for the runtime.
pub fn selinux(options: Option<&SELinuxOptions>) -> Option<cri::SeLinuxOption> {
    let text = |field: &Option<String>| field.clone().unwrap_or_default();
    options.map(|o| cri::SeLinuxOption {
        user: text(&o.user),
        role: text(&o.role),
        r#type: text(&o.type_),
        level: text(&o.level),
    })
}

/// How the pod's supplemental groups combine with those in the image.
pub fn groups_policy(of_pod: Option<&PodSecurityContext>) -> i32 {
    i32::from(match of_pod.and_then(|s| s.supplemental_groups_policy.as_deref()) {
        Some("Strict") => cri::SupplementalGroupsPolicy::Strict,
        _ => cri::SupplementalGroupsPolicy::Merge,
    })
}

/// Cgroup of a pod, relative to the hierarchy's mount point.
pub fn cgroup(pod: &Pod, node: &Node) -> String {
    let class = pod.spec.as_ref().map_or(Qos::BestEffort, qos);
    cgroups::of_pod(node.driver(), &node.cgroup, class, id(pod).uid)
}

/// Cgroup of a QoS class, relative to the hierarchy's mount point.
pub fn qos_cgroup(node: &Node, class: Qos) -> String {
    cgroups::of_class(node.driver(), &node.cgroup, class)
}

/// Cgroup settings in the runtime's format.
pub fn linux_resources(k: &CgroupSettings, oom: i64) -> cri::LinuxContainerResources {
    cri::LinuxContainerResources {
        cpu_period: k.period,
        cpu_quota: k.quota,
        cpu_shares: k.shares,
        memory_limit_in_bytes: k.memory,
        oom_score_adj: oom,
        ..cri::LinuxContainerResources::default()
    }
}

/// Whether containers use more of a pause container than its network, IPC and hostname: its processes or its users.
pub fn needs_pause(spec: &PodSpec) -> bool {
    namespaces(spec, None).pid() != cri::NamespaceMode::Container || super::user_namespace::is_required(spec)
}

fn annotations(pod: &Pod, spec: &PodSpec) -> HashMap<String, String> {
    let mut all = to_hash(pod.metadata.annotations.as_ref());
    all.insert(NO_PAUSE.to_owned(), (!needs_pause(spec)).to_string());
    all
}

/// CRI configuration of a pod's sandbox; `users` has the IDs of a pod with a user namespace.
pub fn config(pod: &Pod, attempt: u32, node: &Node, users: Option<Mapping>) -> cri::PodSandboxConfig {
    let PodId { namespace: ns, name, uid } = id(pod);
    let empty = PodSpec::default();
    let spec = pod.spec.as_ref().unwrap_or(&empty);
    let sc = spec.security_context.as_ref();
    let privileged = spec
        .containers
        .iter()
        .chain(spec.init_containers.iter().flatten())
        .any(|c| c.security_context.as_ref().and_then(|s| s.privileged) == Some(true));
    let sysctls: HashMap<String, String> = sc
        .and_then(|s| s.sysctls.as_ref())
        .into_iter()
        .flatten()
        .map(|s| (sysctl::dotted(&s.name), s.value.clone()))
        .collect();
    let mut groups = sc.and_then(|s| s.supplemental_groups.clone()).unwrap_or_default();
    groups.extend(sc.and_then(|s| s.fs_group));
    // The agent's labels have precedence, since it finds the pod by them.
    let mut all = to_hash(pod.metadata.labels.as_ref());
    all.extend(labels(pod));
    let (r, _) = resolver(pod, node);
    let port_mappings = spec
        .containers
        .iter()
        .chain(spec.init_containers.iter().flatten().filter(|c| super::rules::is_sidecar(c)))
        .flat_map(|c| c.ports.iter().flatten())
        .filter(|p| p.host_port.is_some_and(|h| h > 0) && !host_network(spec))
        .map(|p| cri::PortMapping {
            protocol: i32::from(match p.protocol.as_deref() {
                Some("UDP") => cri::Protocol::Udp,
                Some("SCTP") => cri::Protocol::Sctp,
                _ => cri::Protocol::Tcp,
            }),
            container_port: p.container_port,
            host_port: p.host_port.unwrap_or(0),
            host_ip: p.host_ip.clone().unwrap_or_default(),
        })
        .collect();
    cri::PodSandboxConfig {
        metadata: Some(cri::PodSandboxMetadata {
            name: name.into(),
            uid: uid.into(),
            namespace: ns.into(),
            attempt,
        }),
        hostname: hostname_in_sandbox(pod, node),
        log_directory: node.pod_logs(ns, name, uid).to_string_lossy().into_owned(),
        dns_config: Some(cri::DnsConfig { servers: r.servers, searches: r.searches, options: r.options }),
        port_mappings,
        labels: all,
        annotations: annotations(pod, spec),
        linux: Some(cri::LinuxPodSandboxConfig {
            cgroup_parent: cgroup(pod, node),
            security_context: Some(cri::LinuxSandboxSecurityContext {
                namespace_options: Some(namespaces(spec, users)),
                selinux_options: selinux(sc.and_then(|s| s.se_linux_options.as_ref())),
                run_as_user: sc.and_then(|s| s.run_as_user).map(|value| cri::Int64Value { value }),
                run_as_group: sc
                    .filter(|s| s.run_as_user.is_some())
                    .and_then(|s| s.run_as_group)
                    .map(|value| cri::Int64Value { value }),
                supplemental_groups: groups,
                supplemental_groups_policy: groups_policy(sc),
                privileged,
                seccomp: Some(cri::SecurityProfile {
                    profile_type: i32::from(cri::security_profile::ProfileType::RuntimeDefault),
                    localhost_ref: String::new(),
                }),
                ..cri::LinuxSandboxSecurityContext::default()
            }),
            sysctls,
            overhead: overhead(spec).map(|overhead| linux_resources(&overhead, 0)),
            resources: Some(linux_resources(&containers_kernel(spec), 0)),
        }),
        windows: None,
    }
}

fn to_hash(m: Option<&BTreeMap<String, String>>) -> HashMap<String, String> {
    m.into_iter().flatten().map(|(k, v)| (k.clone(), v.clone())).collect()
}

/// What identifies a pod.
#[derive(Debug, Clone, Copy)]
pub struct PodId<'a> {
    /// Its namespace.
    pub namespace: &'a str,
    /// Its name.
    pub name: &'a str,
    /// Its uid.
    pub uid: &'a str,
}

/// Namespace, name and uid of a pod.
pub fn id(pod: &Pod) -> PodId<'_> {
    let metadata = &pod.metadata;
    PodId {
        namespace: metadata.namespace.as_deref().unwrap_or_default(),
        name: metadata.name.as_deref().unwrap_or_default(),
        uid: metadata.uid.as_deref().unwrap_or_default(),
    }
}
