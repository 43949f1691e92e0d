//! The table of all settings.

use crate::Daemon::{Agent, Dns, Server};
use crate::{HARDENING_LEVELS, Key, Kind, Scope};

const PORT: Kind = Kind::Number(1, 65535);
const PERCENT: Kind = Kind::Number(0, 100);
const SWITCH: Kind = Kind::Choice(&["true", "false"]);

/// A setting that the cluster keeps from its creation.
const fn fixed(name: &'static str, kind: Kind) -> Key {
    Key::new(name, kind, Scope::Fixed).passed_to(&[Server])
}

/// A setting of the cluster that can change.
const fn cluster(name: &'static str, kind: Kind) -> Key {
    Key::new(name, kind, Scope::Cluster).passed_to(&[Server])
}

/// A flag that decides on access, which the servers share.
const fn shared(name: &'static str, kind: Kind) -> Key {
    Key::new(name, kind, Scope::Shared).passed_to(&[Server])
}

/// A flag that all servers need alike.
const fn alike(name: &'static str, kind: Kind) -> Key {
    Key::new(name, kind, Scope::Alike).passed_to(&[Server])
}

/// A flag of the server.
const fn server(name: &'static str, kind: Kind) -> Key {
    Key::new(name, kind, Scope::Server).passed_to(&[Server])
}

/// A setting of a machine, which the installer itself uses.
const fn machine(name: &'static str, kind: Kind) -> Key {
    Key::new(name, kind, Scope::Machine)
}

/// A flag of the agent.
const fn agent(name: &'static str, kind: Kind) -> Key {
    machine(name, kind).passed_to(&[Agent])
}

/// A flag of the agent, whose default is the value of the cluster.
const fn inherited(name: &'static str, kind: Kind) -> Key {
    Key::new(name, kind, Scope::Inherited).passed_to(&[Agent])
}

/// A flag of the DNS server.
const fn dns(name: &'static str, kind: Kind) -> Key {
    machine(name, kind).passed_to(&[Dns])
}

/// All settings, in the order of `skep config`.
pub const KEYS: &[Key] = &[
    machine("node-name", Kind::Domain)
        .also_flag_of(&[Agent])
        .help("Name of the node. `skep init` and `skep join` use the host name by default"),
    machine("node-ip", Kind::Addresses).also_flag_of(&[Agent]).help(
        "IP address of the node; for dual-stack, an IPv4 and then an IPv6 address. Beside a kubelet, \
         the default is the address in the Node object",
    ),
    machine("node-interface", Kind::Text).value("INTERFACE").help(
        "Network interface whose addresses the node uses instead of node-ip, such as tailscale0. The \
         node's programs wait for it at their start",
    ),
    server("advertise-address", Kind::Address).aliases(&["apiserver-advertise-address"]).help(
        "Address at which pods and nodes reach the server; default: the bind address, or the source \
         address of the default route",
    ),
    alike("api-address", Kind::Addresses).help(
        "One address for all servers, for kubectl and other clients outside the cluster: a free address \
         on the servers' network, which the node of a ready server holds. Must be the same on all servers",
    ),
    server("bind-address", Kind::Address).default("0.0.0.0").help("Address on which the server listens"),
    server("secure-port", PORT)
        .aliases(&["apiserver-bind-port"])
        .value("PORT")
        .default("6443")
        .help("Port on which the server listens"),
    server("peer-address", Kind::AddressWithPort).help(
        "Address at which other servers reach this server; default port: 6444. Without it, the server \
         runs alone. `skep run` uses the node's address unless the setting is empty",
    ),
    alike("election-timeout", Kind::Duration).default("650ms").help(
        "Time without a message from the leader until the servers elect a new one. Slow machines and \
         networks need more, such as 5s. Must be the same on all servers",
    ),
    server("tls-san", Kind::List)
        .aliases(&["apiserver-cert-extra-sans"])
        .value("NAME")
        .help("Additional DNS name or IP address in the server's certificate (repeatable)"),
    server("tls-cert-file", Kind::File).help(
        "Certificate chain of another CA, in PEM, for clients that connect by one of its DNS names; all \
         others get the cluster's certificate. Changes apply within seconds",
    ),
    server("tls-private-key-file", Kind::File).help("Key of tls-cert-file, in PEM"),
    cluster("tls-cipher-suites", Kind::Joined).value("LIST").help(
        "The only cipher suites of the API for TLS 1.2, by their names in kube-apiserver; weak ones are \
         never offered",
    ),
    shared("client-ca-file", Kind::File)
        .help("Further CAs, in PEM, whose client certificates name any user and group; read at the start"),
    fixed("cluster-cidr", Kind::Ranges)
        .also_flag_of(&[Agent])
        .aliases(&["pod-network-cidr"])
        .default("10.244.0.0/16")
        .help("CIDR of pod addresses, or one for IPv4 and one for IPv6; each node gets a subnet of it"),
    fixed("service-cluster-ip-range", Kind::Ranges)
        .also_flag_of(&[Agent])
        .aliases(&["service-cidr"])
        .default("10.96.0.0/16")
        .help(
            "CIDR of ClusterIPs, or one for IPv4 and one for IPv6 with the default family first, such as \
             10.96.0.0/16,fd00:10:96::/112",
        ),
    cluster("service-node-port-range", Kind::Text).value("FIRST-LAST").default("30000-32767").help(
        "Ports that Services get as node ports, except those of SSH and of the cluster itself",
    ),
    fixed("node-cidr-mask-size-ipv4", Kind::Number(0, 32))
        .value("BITS")
        .default("24")
        .help("Prefix length of a node's IPv4 pod CIDR"),
    fixed("node-cidr-mask-size-ipv6", Kind::Number(0, 128))
        .value("BITS")
        .default("64")
        .help("Prefix length of a node's IPv6 pod CIDR"),
    fixed("cluster-dns", Kind::AddressOrNone).help(
        "ClusterIP of the DNS Service, which skep-dns serves on every node; default: the tenth address \
         of the Service CIDR. Empty: do not create the Service, for clusters with another DNS server",
    ),
    fixed("cluster-dns-port", PORT)
        .value("PORT")
        .default("10053")
        .help("Port on which skep-dns listens on every node"),
    fixed("cluster-domain", Kind::Domain)
        .also_flag_of(&[Agent, Dns])
        .aliases(&["service-dns-domain"])
        .value("DOMAIN")
        .default("cluster.local")
        .help("DNS domain of the cluster; must be the same for all programs"),
    inherited("pod-network", Kind::Choice(&["skep", "external"])).value("NETWORK").default("skep").help(
        "Who connects pods and enforces network policies: \"skep\", or an \"external\" CNI plugin that you \
         install. A machine that joins gets the value of the cluster",
    ),
    inherited("service-proxy", Kind::Choice(&["on", "off"])).value("MODE").default("on").help(
        "Whether Skep serves Services; \"off\" leaves them to an external pod-network or to kube-proxy. A \
         machine that joins gets the value of the cluster",
    ),
    cluster("controllers", Kind::JoinedOrNone).value("LIST").default("*").help(
        "Controllers to run, by their names in kube-controller-manager: \"*\" for all, \
         \"*,-job-controller\" for all but one, empty for none",
    ),
    cluster("horizontal-pod-autoscaler-sync-period", Kind::Duration).live()
        .default("15s")
        .help("Interval at which each HorizontalPodAutoscaler reads its metrics and scales"),
    cluster("terminated-pod-gc-threshold", Kind::Number(0, u32::MAX)).live()
        .default("12500")
        .help("Number of finished pods that the cluster keeps; 0 for no limit"),
    cluster("scheduler", SWITCH)
        .default("true")
        .help("Run the scheduler; turn it off to run kube-scheduler instead"),
    alike("scheduler-config", Kind::File).help(
        "KubeSchedulerConfiguration: profiles, plugins, weights and scoring strategies; read at the start, \
         and must be the same on all servers",
    ),
    cluster("load-balancer", Kind::Choice(&["off", "nodes"])).live().value("ADDRESSES").default("off").help(
        "Addresses of Services of type LoadBalancer: \"nodes\" assigns the addresses of the nodes; \
         with \"off\", addresses come only from AddressPools or from another controller",
    ),
    cluster("gateway", SWITCH).live().default("false").help(
        "Serve Ingresses and Gateways of the class skep by a pod on each node",
    ),
    cluster("acme-directory", Kind::Text).live()
        .value("URL")
        .default("https://acme-v02.api.letsencrypt.org/directory")
        .help("ACME server for Ingresses and Gateways that ask for certificates"),
    cluster("local-volumes", SWITCH).live().default("true").help(
        "Create the default StorageClass skep-local, whose volumes are directories on the nodes. \
         Once the StorageClass exists, delete it to turn such volumes off",
    ),
    server("request-seats", Kind::Number(100, 100_000)).value("COUNT").help(
        "Seats that the priority levels share; most requests need one while they are handled. Default: \
         75 for each CPU, from 600 to 4,800",
    ),
    server("history-mib", Kind::Number(16, 65536)).value("MIB").help(
        "Memory for old versions of objects, from which watches and paged lists continue, in MiB. \
         Default: 1/128 of the memory, from 256 to 2,048, but at most 1/8 of the memory",
    ),
    server("storage-quota-mib", Kind::Number(1, 1_048_576)).value("MIB").help(
        "Size of all objects from which writes that add data are refused, in MiB. Default: 1/16 of the \
         memory, at least 32, and at least twice the size that the objects had when this server first \
         had a quota",
    ),
    server("threads", Kind::Number(2, 256)).value("COUNT").help(
        "Threads that handle requests; scheduler and controllers have as many again. Default: one for \
         each CPU, from 2 to 8",
    ),
    server("server-args", Kind::Arguments)
        .passed_to(&[])
        .help("Additional flags of skep-server, such as --oidc-issuer-url=https://login.example.com"),
    Key::new("hardening", Kind::Choice(&HARDENING_LEVELS), Scope::Inherited).value("LEVEL").help(
        "Level of stricter defaults for other settings; \"cis\" meets the CIS Kubernetes Benchmark. \
         Default: \"basic\" in a new cluster; a machine that joins gets the level of the cluster",
    ),
    cluster("enable-admission-plugins", Kind::JoinedOrNone).value("LIST").help(
        "Admission plugins to enable besides the default ones: AlwaysPullImages, \
         DenyServiceExternalIPs, EventRateLimit, OwnerReferencesPermissionEnforcement",
    ),
    cluster("disable-admission-plugins", Kind::JoinedOrNone)
        .value("LIST")
        .help("Admission plugins to disable, by their names in kube-apiserver, such as ServiceAccount"),
    shared("admission-control-config-file", Kind::File).help(
        "File with an AdmissionConfiguration for PodSecurity and EventRateLimit; read at the start",
    ),
    cluster("external-ip-ranges", Kind::JoinedOrNone).value("LIST").help(
        "CIDRs from which Services may take new externalIPs; 0.0.0.0/0 and ::/0 for any address. \
         Default: none",
    ),
    cluster("pod-security-default", Kind::Choice(&["privileged", "baseline", "restricted"]))
        .value("LEVEL")
        .default("privileged")
        .help(
            "Pod Security level of namespaces without the label pod-security.kubernetes.io/enforce: \
             privileged, baseline or restricted",
        ),
    cluster("pod-security-exempt-namespaces", Kind::JoinedOrNone)
        .value("LIST")
        .default("kube-system")
        .help("Namespaces to which --pod-security-default does not apply"),
    shared("anonymous-paths", Kind::JoinedOrNone).value("LIST").help(
        "The only paths that anonymous requests may use, unless --authentication-config configures \
         anonymous requests; empty for none. Default: all paths that RBAC allows",
    ),
    cluster("service-account-issuer", Kind::List).value("URL").help(
        "Issuer of service account tokens; tokens of further ones are accepted (repeatable)",
    ),
    cluster("api-audiences", Kind::List)
        .value("NAME")
        .help("Audience of tokens for the API server (repeatable); default: the issuer"),
    cluster("service-account-jwks-uri", Kind::Text)
        .value("URL")
        .help("Public address of the tokens' keys, for the discovery document; default: the server's own"),
    shared("service-account-signing-key-file", Kind::File).help(
        "Private key in PEM that signs tokens instead of the cluster's own: RSA for RS256, or P-256 for ES256",
    ),
    shared("service-account-key-file", Kind::File)
        .help("Further public keys or certificates in PEM whose tokens are accepted, such as a former signing key"),
    cluster("service-account-extend-token-expiration", SWITCH).default("true").help(
        "Make the tokens of pods valid for a year instead of an hour, for programs that never reload \
         their token",
    ),
    shared("authentication-config", Kind::File).help(
        "File with an AuthenticationConfiguration: issuers of ID tokens, and paths for anonymous \
         requests. Changes apply within seconds",
    ),
    shared("authorization-config", Kind::File).help(
        "File with an AuthorizationConfiguration: the order of the authorizers Node, RBAC and Webhook. \
         Changes apply within seconds",
    ),
    server("encryption-provider-config", Kind::File).help(
        "File with an EncryptionConfiguration: which objects are encrypted on disk, and by which \
         providers. Without it, Secrets are encrypted with a key that the server generates",
    ),
    server("encryption-provider-config-automatic-reload", SWITCH)
        .default("false")
        .help("Reload the EncryptionConfiguration when it changes"),
    server("snapshot-dir", Kind::Path).value("DIR").help(
        "Directory for periodic snapshots of the cluster, of which each server writes its own. Default: \
         snapshots in the data directory",
    ),
    server("snapshot-interval", Kind::Duration)
        .default("12h")
        .help("Time between two snapshots. 0 turns them off, and also the copies of deleted namespaces"),
    server("snapshot-retention", Kind::Number(0, 100_000))
        .default("7")
        .help("Number of snapshots to keep, as far as the disk has room; 0 for all"),
    server("snapshot-url", Kind::Text).value("URL").help(
        "Folder in an S3 bucket for encrypted copies of the periodic snapshots, as s3://BUCKET/FOLDER. \
         Needs snapshot-key-file",
    ),
    server("snapshot-key-file", Kind::File).help(
        "File with at least 32 random characters, with which snapshots in S3 are encrypted. Keep a copy \
         elsewhere: they cannot be restored without it",
    ),
    server("snapshot-s3-credentials-file", Kind::File).help(
        "File with the lines AWS_ACCESS_KEY_ID=… and AWS_SECRET_ACCESS_KEY=…. Default: these variables \
         of the environment",
    ),
    server("snapshot-s3-endpoint", Kind::Text).value("URL").help("Address of the S3 server. Default: that of AWS"),
    server("snapshot-s3-region", Kind::Text).value("REGION").default("us-east-1").help("Region of the S3 bucket"),
    server("snapshot-s3-bucket-lookup", Kind::Choice(&["auto", "dns", "path"]))
        .default("auto")
        .help("Whether the bucket is named in the host name (dns) or in the path; auto is dns only for AWS"),
    server("snapshot-s3-ca-file", Kind::File)
        .help("CA of the S3 server's certificate. Default: the CAs that the machine trusts"),
    server("manifests-dir", Kind::PathOrNone).value("DIR").default("/etc/skep/manifests").help(
        "Directory with manifests that the leading server applies; need not exist. Give all servers the \
         same files. Empty: none",
    ),
    alike("manifests-prune", SWITCH)
        .default("false")
        .help("Delete objects that manifests-dir has created when they are removed from it, except namespaces, CustomResourceDefinitions, claims and volumes"),
    shared("audit-policy-file", Kind::File).help(
        "Audit policy: which requests are recorded, and in how much detail; reloaded when it changes. \
         Without it, no request is recorded",
    ),
    server("audit-log-path", Kind::Path)
        .value("FILE")
        .help("File for audit events; \"-\" for standard output"),
    server("audit-log-maxage", Kind::Number(0, 36500))
        .value("DAYS")
        .default("366")
        .help("Days to keep old audit files; 0 for no limit"),
    server("audit-log-maxbackup", Kind::Number(0, 100_000))
        .default("100")
        .help("Number of old audit files to keep; 0 for no limit"),
    server("audit-log-maxsize", Kind::Number(0, 1_000_000))
        .value("MIB")
        .default("100")
        .help("Size in MiB at which the audit file is rotated; 0 for no limit"),
    server("audit-log-mode", Kind::Choice(&["batch", "blocking", "blocking-strict"]))
        .value("MODE")
        .default("blocking")
        .help(
            "When audit events are written to the file: \"blocking\", before the response; \
             \"blocking-strict\" also fails a request whose event cannot be written; \"batch\", \
             asynchronously",
        ),
    server("audit-webhook-config-file", Kind::File)
        .help("Kubeconfig with the address of a webhook for audit events"),
    agent("node-labels", Kind::Labels).value("KEY=VALUE,…").help(
        "Labels to add when registering the node, such as disk=ssd,topology.kubernetes.io/zone=a \
         (repeatable). Well-known labels, such as the zone, are also updated on an existing node",
    ),
    agent("register-with-taints", Kind::Taints)
        .value("KEY=VALUE:EFFECT,…")
        .help("Taints to add when registering the node, such as dedicated=db:NoSchedule (repeatable)"),
    agent("provider-id", Kind::Text)
        .value("ID")
        .help("ID of the machine at its provider, such as aws:///zone/i-1; set when registering the node"),
    agent("cloud-provider", Kind::Choice(&["off", "external"])).value("MODE").default("off").help(
        "With \"external\", a new node takes no pods until a cloud controller manager has initialized \
         it, and that controller sets its addresses",
    ),
    agent("node-external-ip", Kind::Addresses).help(
        "Public address that leads to the node, as by one-to-one NAT; for dual-stack, an IPv4 and then \
         an IPv6 address. Not with a cloud-provider",
    ),
    agent("local-volumes-dir", Kind::PathOrNone).value("DIR").default("/var/lib/skep/volumes").help(
        "Directory for the volumes of the StorageClass skep-local; created if missing, and may be on a \
         separate disk. Empty: the node has no local volumes",
    ),
    agent("pod-manifest-path", Kind::PathOrNone).value("DIR").default("/etc/kubernetes/manifests").help(
        "Directory with manifests of static pods, which run without the API server; need not exist. \
         Empty: no static pods",
    ),
    agent("max-pods", Kind::Number(1, 65535))
        .value("COUNT")
        .default("110")
        .help("Maximum number of pods on the node"),
    agent("allowed-unsafe-sysctls", Kind::Joined).value("SYSCTL,…").help(
        "Sysctls that pods may set besides the safe ones, such as kernel.msg* or net.core.somaxconn \
         (repeatable)",
    ),
    agent("pod-max-pids", Kind::Number(1, 4_194_304)).value("COUNT").default("-1").help(
        "Maximum number of processes and threads of a pod; a negative value of the agent's flag means \
         no limit",
    ),
    agent("seccomp-default", SWITCH).default("false").help(
        "Apply the container runtime's default seccomp profile, which blocks dangerous system calls, \
         to containers without a profile. Otherwise they run unconfined",
    ),
    agent("allow-any-source", Kind::Choice(&["all-namespaces", "labelled-namespaces"]))
        .value("WHERE")
        .default("labelled-namespaces")
        .help(
            "Where pods with the annotation skep.dev/allow-any-source may send from any source address: \
             \"all-namespaces\", or \"labelled-namespaces\", which have the label \
             skep.dev/allow-any-source=true",
        ),
    agent("request-metrics", SWITCH).default("false").help(
        "Count the HTTP, gRPC, PostgreSQL, MySQL and Redis requests that all pods serve. The annotation \
         skep.dev/request-metrics of a pod or namespace takes precedence",
    ),
    agent("otlp-metrics-url", Kind::Text).value("URL").help(
        "Send the metrics of traffic and requests to this URL by OTLP over HTTP, such as \
         http://collector.monitoring.svc:4318/v1/metrics",
    ),
    agent("otlp-flows-url", Kind::Text).value("URL").help(
        "Send connections, drops and DNS queries to this URL as OTLP log records, such as \
         http://collector.monitoring.svc:4318/v1/logs",
    ),
    agent("otlp-headers-file", Kind::File).help(
        "File with headers for both URLs, one \"Name: value\" on each line. It is read for each request",
    ),
    agent("cpu-cfs-quota", SWITCH).default("true").help("Throttle containers that exceed their CPU limit"),
    agent("single-process-oom-kill", SWITCH).default("false").help(
        "Let the OOM killer kill single processes of a container instead of all, which restarts the \
         container. With cgroup v1 it always kills single processes",
    ),
    agent("swap-behavior", Kind::Choice(&["NoSwap", "LimitedSwap"])).value("BEHAVIOR").default("NoSwap").help(
        "Which containers may use swap: none with \"NoSwap\"; containers of Burstable pods, in \
         proportion to their memory request, with \"LimitedSwap\". Needs cgroup v2",
    ),
    agent("max-container-restart-period", Kind::Duration)
        .default("5m")
        .help("Maximum delay before a crashing container is restarted, from 1s to 5m"),
    agent("port", PORT).value("PORT").default("10250").help("Port of the agent's HTTPS server"),
    agent("healthz-port", PORT)
        .value("PORT")
        .default("10248")
        .help("Port of the agent's health check endpoint on 127.0.0.1"),
    agent("proxy-healthz-port", PORT)
        .value("PORT")
        .default("10256")
        .help("Port of the Service proxy's health check endpoint on all addresses, as in kube-proxy"),
    agent("uplink", Kind::Text).value("INTERFACE").help(
        "The only network interface for traffic that leaves the cluster; default: all interfaces with \
         a routable address or default route",
    ),
    agent("tunnel", Kind::Choice(&["auto", "always", "never"])).value("MODE").default("auto").help(
        "How to reach pods on other nodes: \"auto\" uses direct routes within a network and a VXLAN \
         tunnel otherwise; \"always\" uses only the tunnel, for networks that drop packets with pod \
         IPs; \"never\" leaves other networks to routers that know the pod CIDRs, as by BGP. Must be the \
         same on all nodes",
    ),
    agent("tunnel-port", PORT).value("PORT").default("4789").help(
        "UDP port of the VXLAN or WireGuard tunnel; must be the same on all nodes. Docker Swarm and some \
         CNI plugins also use the default port",
    ),
    agent("tunnel-senders", Kind::Choice(&["any", "nodes"])).value("WHO").help(
        "Who may send packets into the VXLAN tunnel: \"any\" machine, or only the addresses of \
         \"nodes\"; pods never may. With \"nodes\", pods also cannot send to --tunnel-port outside the \
         cluster. Default: \"nodes\"; a running tunnel is restricted once no node is lost by that",
    ),
    inherited("pod-encryption", Kind::Choice(&["off", "wireguard"])).value("MODE").default("off").help(
        "Encryption of pod traffic between nodes: \"wireguard\" replaces direct routes and VXLAN by the \
         kernel's WireGuard on --tunnel-port. Must be the same on all nodes; a machine that joins gets the \
         value of the cluster",
    ),
    agent("mtu", Kind::Number(576, 65535))
        .value("BYTES")
        .help("MTU of the network between nodes; default: the MTU of the interfaces"),
    agent("host-routing", Kind::Choice(&["auto", "ebpf", "kernel"])).value("MODE").default("auto").help(
        "Who forwards packets between pods and the node's other interfaces: \"ebpf\", past netfilter \
         and IPsec policies; \"kernel\", through them; \"auto\" uses the kernel where the host has rules \
         that may apply to these packets, except a firewall that only refuses to forward",
    ),
    agent("xdp", Kind::Choice(&["off", "auto", "always"])).value("MODE").default("off").help(
        "Forward Service traffic for other nodes in the uplink's driver (XDP): \"off\"; \"auto\", if \
         the driver supports XDP; \"always\", also on veth interfaces, whose peer then needs an XDP \
         program too. Netfilter does not see this traffic, and many drivers reset the link when the \
         mode changes",
    ),
    agent("lb-mode", Kind::Choice(&["snat", "dsr"])).value("MODE").default("snat").help(
        "Path of replies from pods on other nodes to external clients: \"snat\", back through this \
         node; \"dsr\" (direct server return), directly from the pod's node, which preserves client \
         IPs. With \"dsr\", the network must pass packets with an unknown IP option and let nodes send \
         packets with each other's source address",
    ),
    agent("nodeport-addresses", Kind::Networks).help(
        "Networks of the node's addresses at which node ports are open; \"primary\" stands for the node's \
         own addresses. An IP family without a network keeps all its addresses, as with kube-proxy",
    ),
    agent("unreachable-nodes", Kind::Choice(&["exclude", "keep"])).value("MODE").default("exclude").help(
        "Whether Services avoid the backends on nodes that this node cannot reach",
    ),
    agent("ebpf-map-scale", Kind::Number(1, 16)).value("FACTOR").default("1").help(
        "Factor for the sizes of the eBPF maps of Services, network policies and nodes. Each unit has \
         room for 229,376 endpoints (counted for each port), 131,072 pod addresses in policies and 4,096 \
         dual-stack nodes. With the default, machines with less than 1.5 GiB get smaller maps",
    ),
    agent("container-log-max-size", Kind::Size)
        .default("10Mi")
        .help("Size at which a container's log file is rotated; a negative number for no limit"),
    agent("container-log-max-files", Kind::Number(2, 65535))
        .value("COUNT")
        .default("5")
        .help("Maximum number of log files of a container"),
    agent("image-gc-high-threshold", PERCENT)
        .value("PERCENT")
        .default("85")
        .help("Disk usage, in percent, at which image garbage collection starts; 100 disables it"),
    agent("image-gc-low-threshold", PERCENT)
        .value("PERCENT")
        .default("80")
        .help("Disk usage, in percent, at which image garbage collection stops"),
    agent("minimum-image-ttl-duration", Kind::Duration)
        .default("2m")
        .help("Minimum age of images that are removed to free space"),
    agent("image-maximum-gc-age", Kind::Duration).default("0").help(
        "Time after which unused images are removed regardless of free space, such as 168h; 0 for \
         never",
    ),
    agent("serialize-image-pulls", SWITCH).default("false").help("Pull one image at a time"),
    agent("max-parallel-image-pulls", Kind::Number(1, 65535))
        .value("COUNT")
        .help("Maximum number of concurrent image pulls; default: no limit"),
    agent("image-credential-provider-config", Kind::Path).help(
        "File with a CredentialProviderConfig, or a directory with several (.yaml, .yml, .json); names \
         the programs that return registry credentials. Read at startup",
    ),
    agent("image-credential-provider-bin-dir", Kind::Path)
        .value("DIR")
        .help("Directory with the programs of the credential providers"),
    agent(
        "image-pull-credentials-verification-policy",
        Kind::Choice(&[
            "NeverVerifyPreloadedImages",
            "NeverVerifyAllowlistedImages",
            "AlwaysVerify",
            "NeverVerify",
        ]),
    )
    .value("POLICY")
    .default("NeverVerifyPreloadedImages")
    .help(
        "Images on the node for which a pod needs credentials that the registry has accepted: images \
         that the agent has pulled (NeverVerifyPreloadedImages), all except \
         --preloaded-images-verification-allowlist (NeverVerifyAllowlistedImages), all (AlwaysVerify) \
         or none (NeverVerify)",
    ),
    agent("preloaded-images-verification-allowlist", Kind::Joined).value("IMAGE,…").help(
        "Images on the node that need no credentials with NeverVerifyAllowlistedImages, with registry \
         and without tag: registry.example/app, or registry.example/team/* for all images below a path",
    ),
    agent("eviction-hard", Kind::JoinedOrNone)
        .value("SIGNAL<AMOUNT,…")
        .default(
            "memory.available<100Mi,nodefs.available<10%:10Gi,nodefs.inodesFree<5%,\
             imagefs.available<15%:10Gi,imagefs.inodesFree<5%",
        )
        .help(
            "Hard eviction thresholds, such as memory.available<500Mi: below a threshold, the node evicts \
             pods immediately. 0% disables a threshold",
        ),
    agent("eviction-soft", Kind::Joined).value("SIGNAL<AMOUNT,…").help(
        "Soft eviction thresholds, such as memory.available<1Gi: below a threshold, the node evicts \
         pods after --eviction-soft-grace-period",
    ),
    agent("eviction-soft-grace-period", Kind::Pairs).value("SIGNAL=DURATION,…").help(
        "How long each soft threshold must be crossed before pods are evicted, such as \
         memory.available=1m30s",
    ),
    agent("eviction-minimum-reclaim", Kind::Pairs)
        .value("SIGNAL=AMOUNT,…")
        .help("Amount to free beyond a crossed threshold, such as nodefs.available=1Gi"),
    agent("eviction-max-pod-grace-period", Kind::Text).value("SECONDS").default("0").help(
        "Maximum grace period, in seconds, of pods that a soft threshold evicts; with a negative \
         number, the pod's own grace period applies",
    ),
    agent("eviction-pressure-transition-period", Kind::Duration)
        .default("5m")
        .help("How long the node keeps reporting pressure after a threshold was last crossed"),
    agent("shutdown-grace-period", Kind::Duration).default("0").help(
        "How long a shutdown of the machine waits for pods to terminate, such as 30s; 0 does not wait. \
         Needs systemd-logind",
    ),
    agent("shutdown-grace-period-critical-pods", Kind::Duration)
        .default("0")
        .help("Part of --shutdown-grace-period that is reserved for critical pods, which terminate last"),
    agent("shutdown-grace-period-by-pod-priority", Kind::Pairs).value("PRIORITY=DURATION,…").help(
        "Grace periods by minimum pod priority, such as 0=20s,100000=5s, instead of \
         --shutdown-grace-period. Pods with lower priority terminate first",
    ),
    agent("cpu-manager-policy", Kind::Choice(&["none", "static"])).value("POLICY").default("none").help(
        "\"static\" gives exclusive CPUs to containers of Guaranteed pods that request whole CPUs, and \
         needs --reserved-cpus or a reserved amount of CPU; with \"none\", all CPUs are shared",
    ),
    agent("cpu-manager-policy-options", Kind::Pairs).value("NAME=VALUE,…").help(
        "Options of --cpu-manager-policy static: full-pcpus-only=true assigns whole cores; \
         distribute-cpus-across-numa=true spreads CPUs evenly if one NUMA node has too few; \
         prefer-align-cpus-by-uncorecache=true uses as few last-level caches as possible; \
         strict-cpu-reservation=true keeps all containers off --reserved-cpus",
    ),
    agent("reserved-cpus", Kind::Joined).value("CPUS").help(
        "CPUs for the system, such as 0-1: pods cannot request them, and they are never assigned \
         exclusively",
    ),
    agent(
        "topology-manager-policy",
        Kind::Choice(&["none", "best-effort", "restricted", "single-numa-node"]),
    )
    .value("POLICY")
    .default("none")
    .help(
        "NUMA alignment of CPUs, devices and memory: \"none\"; \"best-effort\" uses as few NUMA nodes \
         as possible; \"restricted\" and \"single-numa-node\" reject pods that cannot be aligned",
    ),
    agent("topology-manager-scope", Kind::Choice(&["container", "pod"]))
        .value("SCOPE")
        .default("container")
        .help(
            "Whether --topology-manager-policy aligns each \"container\", or all containers of a \"pod\" \
             together",
        ),
    agent("topology-manager-policy-options", Kind::Pairs).value("NAME=VALUE,…").help(
        "Options of the topology manager: prefer-closest-numa-nodes=true prefers NUMA nodes with short \
         distances; max-allowable-numa-nodes=16 is for machines with more than 8 NUMA nodes",
    ),
    agent("memory-manager-policy", Kind::Choice(&["None", "Static"])).value("POLICY").default("None").help(
        "\"Static\" pins the memory of Guaranteed pods to as few NUMA nodes as possible, and needs \
         --reserved-memory; \"None\" pins no memory",
    ),
    agent("reserved-memory", Kind::Joined).value("NODE:TYPE=SIZE,…").help(
        "Memory for the system by NUMA node, such as 0:memory=1Gi,1:memory=512Mi,1:hugepages-2Mi=64Mi: \
         pods cannot request it",
    ),
    agent("system-reserved", Kind::Pairs).value("RESOURCE=AMOUNT,…").help(
        "Resources for the system, such as cpu=200m,memory=512Mi,ephemeral-storage=1Gi,pid=1000: pods \
         cannot request them. --reserved-cpus overrides the amount of CPU",
    ),
    agent("kube-reserved", Kind::Pairs)
        .value("RESOURCE=AMOUNT,…")
        .help("Resources for the cluster's own programs, in addition to --system-reserved"),
    machine("resolv-conf", Kind::File).passed_to(&[Agent, Dns]).help(
        "Resolver configuration with the machine's DNS servers; default: /etc/resolv.conf. skep-dns \
         forwards to these servers and reloads the file when it changes. The agent passes the file to \
         pods that use the node's DNS, by default the file of systemd-resolved if /etc/resolv.conf \
         points to its local stub",
    ),
    dns("upstream", Kind::List).value("SERVER").help(
        "Upstream DNS server for names outside the cluster, as IP or IP:PORT (repeatable); default: \
         the servers in --resolv-conf",
    ),
    dns("stub-domains", Kind::Pairs).value("ZONE=SERVER,…").help(
        "DNS server, as IP or IP:PORT, for all names in a zone outside the cluster, such as \
         corp.example=192.0.2.53; repeat the zone to add a server",
    ),
    dns("dns-hosts", Kind::Pairs).value("NAME=TARGET,…").help(
        "IP address or other name that pods get for a name outside the cluster, such as \
         nas.example=192.0.2.7; *.example stands for all names below example",
    ),
    dns("http-address", Kind::Address)
        .default("127.0.0.1")
        .help("IP address on which skep-dns serves /healthz, /readyz and /metrics"),
    dns("http-port", PORT)
        .value("PORT")
        .default("9153")
        .help("Port on which skep-dns serves /healthz, /readyz and /metrics"),
    dns("cache-mib", Kind::Number(0, 65536))
        .value("MIB")
        .default("8")
        .help("Size of the cache for upstream DNS responses, in MiB"),
    machine("container-runtime-endpoint", Kind::Socket).also_flag_of(&[Agent]).help(
        "Socket of a container runtime (CRI) that the machine runs, such as unix:///run/crio/crio.sock. \
         Without this setting, `skep` runs a containerd of its own",
    ),
    machine("registry-mirrors", Kind::Mirrors).help("Mirrors to try before the registry itself"),
    machine("http-proxy", Kind::Text).value("URL").help("Proxy for registries without TLS"),
    machine("https-proxy", Kind::Text).value("URL").help("Proxy for registries with TLS, the ACME server, S3 and OTLP"),
    machine("no-proxy", Kind::Joined).help(
        "Hosts, domains and CIDRs to reach without the proxy; those of the cluster are added \
         automatically",
    ),
    machine("verbose", Kind::Count)
        .passed_to(&[Server, Agent, Dns])
        .help("Log verbosity: 1 (the flag -v) adds debug messages, 2 (-vv) adds more detail"),
];
