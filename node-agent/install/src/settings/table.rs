//! The table of all settings: their values, and the daemons that have them as flags.

use super::Kind;

/// A program that `skep run` starts and that reads settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Daemon {
    /// `skep-server`.
    Server,
    /// `skep-agent`.
    Agent,
    /// `skep-dns`.
    Dns,
}

/// What a setting applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// The cluster: set at `skep init`, and read from the cluster by machines that join.
    Cluster,
    /// The server.
    Server,
    /// A single machine.
    Machine,
}

/// One setting.
#[derive(Debug)]
pub struct Key {
    /// Its name in files, and as a flag with `--` before it.
    pub name: &'static str,
    /// Other names, which are kubeadm's.
    pub aliases: &'static [&'static str],
    /// The type of its value.
    pub kind: Kind,
    /// What it applies to.
    pub scope: Scope,
    /// The daemons that have a flag of this name. [`crate::commands`] uses the other settings.
    pub to: &'static [Daemon],
    /// Description in one line.
    pub help: &'static str,
}

const fn key(name: &'static str, kind: Kind, scope: Scope, to: &'static [Daemon], help: &'static str) -> Key {
    Key { name, aliases: &[], kind, scope, to, help }
}

/// A setting of the cluster, which its servers have as a flag.
const fn cluster(name: &'static str, kind: Kind, help: &'static str) -> Key {
    key(name, kind, Scope::Cluster, &[Server], help)
}

/// A flag of the server.
const fn server(name: &'static str, kind: Kind, help: &'static str) -> Key {
    key(name, kind, Scope::Server, &[Server], help)
}

/// A flag of the agent.
const fn agent(name: &'static str, kind: Kind, help: &'static str) -> Key {
    key(name, kind, Scope::Machine, &[Agent], help)
}

/// A flag of the DNS server.
const fn dns(name: &'static str, kind: Kind, help: &'static str) -> Key {
    key(name, kind, Scope::Machine, &[Dns], help)
}

const fn with_aliases(aliases: &'static [&'static str], key: Key) -> Key {
    Key { aliases, ..key }
}

use Daemon::{Agent, Dns, Server};

const PORT: Kind = Kind::Number(1, 65535);
const PERCENT: Kind = Kind::Number(0, 100);
const SWITCH: Kind = Kind::Choice(&["true", "false"]);

/// All settings, in the order of `skep config`.
pub const KEYS: &[Key] = &[
    key("node-name", Kind::Domain, Scope::Machine, &[], "Name of the node (default: the host name)"),
    key(
        "node-ip",
        Kind::Addresses,
        Scope::Machine,
        &[],
        "Address of the node, or one of each family, the IPv4 one first",
    ),
    with_aliases(
        &["apiserver-advertise-address"],
        server("advertise-address", Kind::Address, "Address under which nodes and pods reach the server"),
    ),
    server("bind-address", Kind::Address, "Address that the server listens on (default: all)"),
    with_aliases(&["apiserver-bind-port"], server("secure-port", PORT, "Port of the server (default: 6443)")),
    server(
        "peer-address",
        Kind::AddressWithPort,
        "Address at which other servers reach this one (default: the node's, with port 6444); empty for none",
    ),
    server(
        "election-timeout",
        Kind::Duration,
        "Time without a leader until the servers elect another one, such as 5s for slow machines and networks (default: 650ms); the same on all servers",
    ),
    with_aliases(
        &["apiserver-cert-extra-sans"],
        server("tls-san", Kind::List, "Additional name or address in the server's certificate"),
    ),
    with_aliases(
        &["pod-network-cidr"],
        cluster("cluster-cidr", Kind::Ranges, "Addresses of pods (default: 10.244.0.0/16)"),
    ),
    with_aliases(
        &["service-cidr"],
        cluster("service-cluster-ip-range", Kind::Ranges, "Addresses of Services (default: 10.96.0.0/16)"),
    ),
    server(
        "node-cidr-mask-size-ipv4",
        Kind::Number(0, 32),
        "Prefix length of a node's IPv4 pod CIDR (default: 24)",
    ),
    server(
        "node-cidr-mask-size-ipv6",
        Kind::Number(0, 128),
        "Prefix length of a node's IPv6 pod CIDR (default: 64)",
    ),
    cluster(
        "cluster-dns",
        Kind::AddressOrNone,
        "Address of the cluster's DNS (default: the tenth Service address); empty for none",
    ),
    cluster("cluster-dns-port", PORT, "Port on which every node's DNS server answers (default: 10053)"),
    with_aliases(
        &["service-dns-domain"],
        cluster("cluster-domain", Kind::Domain, "Domain of the cluster (default: cluster.local)"),
    ),
    server(
        "controllers",
        Kind::JoinedOrNone,
        "Controllers to run, by their names in kube-controller-manager (default: \"*\", all)",
    ),
    server(
        "horizontal-pod-autoscaler-sync-period",
        Kind::Duration,
        "How often each HorizontalPodAutoscaler reads its metrics and may scale (default: 15s)",
    ),
    server("scheduler", SWITCH, "Whether to run the scheduler (default: true)"),
    server(
        "load-balancer",
        Kind::Choice(&["off", "nodes"]),
        "Which addresses Services of type LoadBalancer get: those of the nodes, or none (default: off)",
    ),
    server("local-volumes", SWITCH, "Whether to create the StorageClass skep-local (default: true)"),
    key(
        "server-args",
        Kind::Arguments,
        Scope::Server,
        &[],
        "Further flags of skep-server, such as --oidc-issuer-url=https://login.example.com",
    ),
    key(
        "hardening",
        Kind::Choice(&crate::hardening::LEVELS),
        Scope::Machine,
        &[],
        "Stricter defaults of other settings; cis meets the CIS Kubernetes Benchmark (default: that of the cluster when the machine joined; basic in a new one)",
    ),
    server(
        "enable-admission-plugins",
        Kind::JoinedOrNone,
        "Admission plugins besides the default ones, such as AlwaysPullImages",
    ),
    server(
        "disable-admission-plugins",
        Kind::JoinedOrNone,
        "Admission plugins that are off, such as ServiceAccount",
    ),
    server(
        "external-ip-ranges",
        Kind::JoinedOrNone,
        "CIDRs from which Services may take new externalIPs (default: none; with hardening off, any address)",
    ),
    server(
        "pod-security-default",
        Kind::Choice(&["privileged", "baseline", "restricted"]),
        "Pod Security level of namespaces without a label for it (default: privileged)",
    ),
    server(
        "pod-security-exempt-namespaces",
        Kind::JoinedOrNone,
        "Namespaces to which pod-security-default does not apply (default: kube-system)",
    ),
    server(
        "anonymous-paths",
        Kind::JoinedOrNone,
        "The only paths for requests without credentials (default: all that roles allow)",
    ),
    server(
        "service-account-extend-token-expiration",
        SWITCH,
        "Whether the tokens of pods are valid for a year, for programs that do not read them again (default: true)",
    ),
    server("authentication-config", Kind::File, "File with an AuthenticationConfiguration"),
    server("authorization-config", Kind::File, "File with an AuthorizationConfiguration"),
    server("encryption-provider-config", Kind::File, "File with an EncryptionConfiguration"),
    server(
        "encryption-provider-config-automatic-reload",
        SWITCH,
        "Whether to read the EncryptionConfiguration again when it changes (default: false)",
    ),
    server(
        "snapshot-dir",
        Kind::Path,
        "Directory in which the server regularly writes snapshots of the cluster",
    ),
    server("snapshot-interval", Kind::Duration, "Time between two snapshots, such as 6h"),
    server("snapshot-retention", Kind::Number(0, 100_000), "Number of snapshots to keep (default: 7)"),
    server("audit-policy-file", Kind::File, "Audit policy: which requests are recorded (default: none)"),
    server("audit-log-path", Kind::Path, "File for audit events"),
    server(
        "audit-log-maxage",
        Kind::Number(0, 36500),
        "Days for which old audit files are kept (default: 366)",
    ),
    server(
        "audit-log-maxbackup",
        Kind::Number(0, 100_000),
        "Number of old audit files to keep (default: 100)",
    ),
    server(
        "audit-log-maxsize",
        Kind::Number(0, 1_000_000),
        "Size in MiB at which a new audit file begins (default: 100)",
    ),
    server(
        "audit-log-mode",
        Kind::Choice(&["batch", "blocking", "blocking-strict"]),
        "When audit events are written (default: blocking, before the response)",
    ),
    server(
        "audit-webhook-config-file",
        Kind::File,
        "Kubeconfig with the address of a webhook for audit events",
    ),
    agent("node-labels", Kind::Labels, "Labels that the node gets when it registers"),
    agent("register-with-taints", Kind::Taints, "Taints that the node gets when it registers"),
    agent(
        "provider-id",
        Kind::Text,
        "Identifier of the machine at its provider, which the node gets when it registers",
    ),
    agent(
        "local-volumes-dir",
        Kind::PathOrNone,
        "Directory for the data of local volumes (default: /var/lib/skep/volumes); empty for none",
    ),
    agent(
        "pod-manifest-path",
        Kind::PathOrNone,
        "Directory with manifests of static pods (default: /etc/kubernetes/manifests); empty for none",
    ),
    agent("max-pods", Kind::Number(1, 65535), "Maximum number of pods on the node (default: 110)"),
    agent(
        "allowed-unsafe-sysctls",
        Kind::Joined,
        "Sysctls that pods may set besides the safe ones, such as kernel.msg*",
    ),
    agent(
        "pod-max-pids",
        Kind::Number(1, 4_194_304),
        "Maximum number of processes and threads of a pod (default: no limit)",
    ),
    agent(
        "seccomp-default",
        SWITCH,
        "Whether containers without a seccomp profile get that of the container runtime (default: false)",
    ),
    agent(
        "allow-any-source",
        Kind::Choice(&["all-namespaces", "labelled-namespaces"]),
        "Where the annotation skep.dev/allow-any-source of pods counts (default: labelled-namespaces; with hardening off, all-namespaces)",
    ),
    agent("cpu-cfs-quota", SWITCH, "Whether CPU limits throttle containers (default: true)"),
    agent(
        "single-process-oom-kill",
        SWITCH,
        "Whether the OOM killer ends single processes of a container, and not all of them (default: false)",
    ),
    agent(
        "swap-behavior",
        Kind::Choice(&["NoSwap", "LimitedSwap"]),
        "Which containers may use swap space (default: those without a memory limit)",
    ),
    agent(
        "max-container-restart-period",
        Kind::Duration,
        "Longest delay before a crashing container is restarted, from 1s to 5m (default: 5m)",
    ),
    agent("port", PORT, "Port of the agent's server (default: 10250)"),
    agent("healthz-port", PORT, "Port of the agent's health endpoint on 127.0.0.1 (default: 10248)"),
    agent("proxy-healthz-port", PORT, "Port of the health check for Service traffic (default: 10256)"),
    agent(
        "uplink",
        Kind::Text,
        "The only interface for traffic that leaves the cluster (default: all with a routable address or default route)",
    ),
    agent(
        "tunnel",
        Kind::Choice(&["auto", "always"]),
        "Whether all packets to pods on other nodes are tunnelled, or only those to other networks (default: auto); the same on all nodes",
    ),
    agent("tunnel-port", PORT, "UDP port of the tunnel (default: 4789); the same on all nodes"),
    agent(
        "tunnel-senders",
        Kind::Choice(&["any", "nodes"]),
        "Who may send packets into the tunnel: any machine, or only the addresses in Node objects (default: any)",
    ),
    agent(
        "mtu",
        Kind::Number(576, 65535),
        "Longest packet that the network between nodes carries (default: that of the interfaces)",
    ),
    agent(
        "xdp",
        Kind::Choice(&["off", "auto", "always"]),
        "Whether the uplink's driver forwards packets for Services (default: off)",
    ),
    agent(
        "lb-mode",
        Kind::Choice(&["snat", "dsr"]),
        "How replies of pods on other nodes reach external clients: through this node, or with dsr directly (default: snat)",
    ),
    agent(
        "container-log-max-size",
        Kind::Size,
        "Size at which a new log file of a container begins (default: 10Mi)",
    ),
    agent(
        "container-log-max-files",
        Kind::Number(2, 65535),
        "Maximum number of log files of a container (default: 5)",
    ),
    agent(
        "image-gc-high-threshold",
        PERCENT,
        "Disk usage, in percent, that starts the removal of unused images (default: 85)",
    ),
    agent(
        "image-gc-low-threshold",
        PERCENT,
        "Disk usage, in percent, at which the removal of unused images stops (default: 80)",
    ),
    agent(
        "minimum-image-ttl-duration",
        Kind::Duration,
        "Minimum age of images that are removed to free space (default: 2m)",
    ),
    agent(
        "image-maximum-gc-age",
        Kind::Duration,
        "Time after which unused images are removed however much space is free, such as 168h (default: never)",
    ),
    agent("serialize-image-pulls", SWITCH, "Whether to pull one image after the other (default: false)"),
    agent(
        "max-parallel-image-pulls",
        Kind::Number(1, 65535),
        "Maximum number of images that are pulled at once (default: no limit)",
    ),
    agent(
        "image-credential-provider-config",
        Kind::Path,
        "File or directory with a CredentialProviderConfig: programs that return logins for registries",
    ),
    agent(
        "image-credential-provider-bin-dir",
        Kind::Path,
        "Directory with the programs of a CredentialProviderConfig",
    ),
    agent(
        "image-pull-credentials-verification-policy",
        Kind::Choice(&[
            "NeverVerifyPreloadedImages",
            "NeverVerifyAllowlistedImages",
            "AlwaysVerify",
            "NeverVerify",
        ]),
        "For which images on the node pods need credentials (default: those that the node has pulled)",
    ),
    agent(
        "preloaded-images-verification-allowlist",
        Kind::Joined,
        "Images that need no credentials with NeverVerifyAllowlistedImages, such as registry.example/team/*",
    ),
    agent(
        "eviction-hard",
        Kind::JoinedOrNone,
        "Thresholds below which the node evicts pods at once, such as memory.available<500Mi",
    ),
    agent("eviction-soft", Kind::Joined, "Thresholds below which the node evicts pods after a grace period"),
    agent(
        "eviction-soft-grace-period",
        Kind::Pairs,
        "Grace periods of the soft thresholds, such as memory.available=1m30s",
    ),
    agent(
        "eviction-minimum-reclaim",
        Kind::Pairs,
        "How much more than a threshold to free, such as nodefs.available=1Gi",
    ),
    agent(
        "eviction-max-pod-grace-period",
        Kind::Text,
        "Longest grace period, in seconds, of pods that a soft threshold evicts",
    ),
    agent(
        "eviction-pressure-transition-period",
        Kind::Duration,
        "How long the node reports pressure after the last shortage (default: 5m)",
    ),
    agent(
        "shutdown-grace-period",
        Kind::Duration,
        "How long a shutdown of the machine waits for pods to end, such as 30s (default: 0)",
    ),
    agent(
        "shutdown-grace-period-critical-pods",
        Kind::Duration,
        "The part of shutdown-grace-period that is kept for critical pods, which end last",
    ),
    agent(
        "shutdown-grace-period-by-pod-priority",
        Kind::Pairs,
        "Instead of shutdown-grace-period: a time for the pods from each priority on, such as 0=20s",
    ),
    agent(
        "cpu-manager-policy",
        Kind::Choice(&["none", "static"]),
        "Whether containers can have processors for themselves (default: none); static needs reserved-cpus",
    ),
    agent(
        "cpu-manager-policy-options",
        Kind::Pairs,
        "How the policy static chooses processors, such as full-pcpus-only=true",
    ),
    agent("reserved-cpus", Kind::Joined, "Processors for the system, which pods cannot request, such as 0-1"),
    agent(
        "topology-manager-policy",
        Kind::Choice(&["none", "best-effort", "restricted", "single-numa-node"]),
        "How processors, devices and memory are chosen on machines with several NUMA nodes (default: none)",
    ),
    agent(
        "topology-manager-scope",
        Kind::Choice(&["container", "pod"]),
        "Whether NUMA nodes are chosen for each container, or for a pod as a whole (default: container)",
    ),
    agent(
        "topology-manager-policy-options",
        Kind::Pairs,
        "Options of the topology manager, such as prefer-closest-numa-nodes=true",
    ),
    agent(
        "memory-manager-policy",
        Kind::Choice(&["None", "Static"]),
        "Whether Guaranteed pods have memory of certain NUMA nodes (default: None); Static needs reserved-memory",
    ),
    agent(
        "reserved-memory",
        Kind::Joined,
        "Memory for the system by NUMA node, which pods cannot request, such as 0:memory=1Gi",
    ),
    agent(
        "system-reserved",
        Kind::Pairs,
        "Resources for the system, which pods cannot request, such as memory=512Mi",
    ),
    agent(
        "kube-reserved",
        Kind::Pairs,
        "Resources for the programs of the cluster, in addition to system-reserved",
    ),
    key(
        "resolv-conf",
        Kind::File,
        Scope::Machine,
        &[Agent, Dns],
        "File that names the machine's own DNS servers",
    ),
    dns(
        "upstream",
        Kind::List,
        "DNS server for names outside the cluster, as IP or IP:PORT (default: those in resolv-conf)",
    ),
    dns(
        "stub-domains",
        Kind::Pairs,
        "DNS servers for single zones outside the cluster, such as corp.example=192.0.2.53",
    ),
    dns("http-address", Kind::Address, "Address of the DNS server's health and metrics (default: 127.0.0.1)"),
    dns("http-port", PORT, "Port of the DNS server's health and metrics (default: 9153)"),
    dns(
        "cache-mib",
        Kind::Number(0, 65536),
        "Size of the cache for answers of upstream DNS servers, in MiB (default: 8)",
    ),
    key("registry-mirrors", Kind::Mirrors, Scope::Machine, &[], "Mirrors to try before the registry itself"),
    key("http-proxy", Kind::Text, Scope::Machine, &[], "Proxy for registries without TLS"),
    key("https-proxy", Kind::Text, Scope::Machine, &[], "Proxy for registries"),
    key(
        "no-proxy",
        Kind::Joined,
        Scope::Machine,
        &[],
        "Hosts, domains and ranges without proxy; the cluster's own are added",
    ),
    key("verbose", Kind::Count, Scope::Machine, &[Server, Agent, Dns], "Log verbosity: 1 or 2"),
];

/// The setting with this name or alias.
#[must_use]
pub fn find(name: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| key.name == name || key.aliases.contains(&name))
}

/// The most similar name.
#[must_use]
pub fn nearest(name: &str) -> Option<&'static str> {
    let plain = name.trim_start_matches('-').replace('_', "-").to_lowercase();
    if let Some(key) = find(&plain) {
        return Some(key.name);
    }
    let names = KEYS.iter().flat_map(|key| std::iter::once(key.name).chain(key.aliases.iter().copied()));
    names
        .map(|known| (strsim::jaro_winkler(&plain, known), known))
        .filter(|(likeness, _)| *likeness > 0.8)
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .map(|(_, known)| known)
}
