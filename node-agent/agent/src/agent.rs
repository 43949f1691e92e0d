//! What all roles of the agent share: the API client and informers, the eBPF dataplane, the Service proxy, and the pod network.

use crate::addresses::NodeIps;
use crate::addresses::subnet;
use crate::announce::{Addresses, Cluster};
use crate::capacity::{self, NodeEvents};
use crate::dataplane::DataplaneHandle;
use crate::exclusion::Exclusion;
use crate::firewall::{Firewall, RequiredTraffic};
use crate::flags::Flags;
use crate::gateway;
use crate::pod_interfaces::PodInterfaces;
use crate::policies::{self, DOMAIN_FILE, DomainSettings, Policies};
use crate::proxy_health::ProxyHealth;
use crate::role::{Role, empty_pod_ranges};
use crate::service_translation::ServiceTranslation;
use crate::services::{self, Informers};
use crate::socket_scope::{self, PodSockets};
use crate::status::{AgentStatus, Subject};
use crate::uplink::{self, Uplinks};
use crate::{api_address, connections, egress, endpoint_removal, host, pod_cidrs, programs, routes, tasks};
use anyhow::Context as _;
use skep_base::cidr::IpNet;
use skep_client::{Client, Config, HttpClient, Informer, KnownServers, PodCidrs, Recorder, SERVICE_ACCOUNT};
use skep_dataplane::{
    Config as DataplaneConfig, Dataplane, Forwarding, SocketScope, TcMode, uplinks_from_pins,
};
use skep_pod_interfaces::ipam::Ranges;
use skep_pod_interfaces::veth::Sources;
use skep_pod_interfaces::{Config as NetworkConfig, Network};
use skep_pods::cgroup::Cgroups;
use skep_traffic::connections::{self as traffic, Traffic};
use skep_traffic::requests::{self, RequestMetrics};
use skep_traffic::throttling::Throttling;
use skep_views::{NodeDetails, View as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// The parts of the agent that need no dataplane.
#[derive(Clone)]
pub(crate) struct Base {
    pub(crate) flags: Flags,
    /// Addresses of the node.
    pub(crate) node_ip: NodeIps,
    pub(crate) client: Arc<dyn Client>,
    /// The same client, for paths without objects.
    pub(crate) connection: HttpClient,
    pub(crate) informers: Informers,
    pub(crate) status: AgentStatus,
    pub(crate) cgroups: Arc<Cgroups>,
    /// The node's root cgroup, relative to the cgroup2 mount.
    pub(crate) cgroup: String,
    /// The directory of that cgroup.
    cgroup_root: PathBuf,
}

impl Base {
    /// Starts the informers. `connection` and `servers` are those of [`api_client`].
    pub(crate) async fn start(
        flags: Flags,
        connection: HttpClient,
        servers: KnownServers,
    ) -> anyhow::Result<Self> {
        std::fs::create_dir_all(&flags.data_dir)?;
        let cgroups = Arc::new(Cgroups::discover());
        let (cgroup_root, cgroup) = cgroup_of(&flags, &cgroups)?;
        if cgroup != "/" {
            cgroups.ensure(&cgroup, None).context("cannot create the node's cgroup")?;
        }
        // The informers sync while the kernel verifies the eBPF programs.
        let informers = Informers::start(&connection, &flags.node_name);
        tasks::spawn(servers.follow(informers.slices.clone()));
        let node_ip = match flags.node_ip {
            Some(ip) => ip,
            None => node_addresses(&informers.node, &flags.node_name).await?,
        };
        let (client, status) = (Arc::new(connection.clone()), AgentStatus::default());
        Ok(Self { flags, node_ip, client, connection, informers, status, cgroups, cgroup, cgroup_root })
    }
}

/// The agent's shared parts, with the dataplane.
pub(crate) struct Agent {
    pub(crate) flags: Flags,
    /// Addresses of the node.
    pub(crate) node_ip: NodeIps,
    /// The pod CIDRs of the cluster.
    pub(crate) pod_cidrs: PodCidrs,
    pub(crate) client: Arc<dyn Client>,
    /// The same client, for paths without objects.
    connection: HttpClient,
    pub(crate) informers: Informers,
    /// The revision up to which the Service maps contain all EndpointSlices.
    pub(crate) applied: watch::Sender<u64>,
    /// The pod CIDRs of other nodes, once the routes to them are planned.
    routed: watch::Sender<Option<routes::PodRanges>>,
    /// Where the nodes receive the packets for egress addresses, once that is planned.
    endpoints: watch::Sender<Option<routes::Endpoints>>,
    pub(crate) dataplane: DataplaneHandle,
    pub(crate) uplinks: watch::Receiver<Uplinks>,
    /// The addresses of load balancers and of the API servers.
    pub(crate) addresses: Addresses,
    /// Enforced once the pod network is open.
    pub(crate) policies: Policies,
    pub(crate) status: AgentStatus,
    pub(crate) events: NodeEvents,
    pub(crate) traffic: Traffic,
    pub(crate) requests: RequestMetrics,
    cgroups: Arc<Cgroups>,
}

/// The parts that have work before the agent exits.
pub(crate) struct Ending {
    addresses: Addresses,
    traffic: Traffic,
}

impl Ending {
    pub(crate) fn of(agent: &Agent) -> Self {
        Ending { addresses: agent.addresses.clone(), traffic: agent.traffic.clone() }
    }

    pub(crate) async fn before_exit(&self) {
        self.addresses.before_exit().await;
        self.traffic.before_exit().await;
    }
}

impl Agent {
    /// Opens the dataplane. From then on it follows the host's interfaces.
    pub(crate) async fn start(base: Base) -> anyhow::Result<Self> {
        let Base { mut flags, node_ip, client, connection, informers, status, cgroups, cgroup_root, .. } =
            base;
        let other_pods = if flags.has_pod_network() { Vec::new() } else { pod_networks(&flags) };
        let pod_cidrs = if flags.has_pod_network() {
            PodCidrs::follow(client.clone(), pod_networks(&flags), &flags.data_dir)
        } else {
            flags.cluster_cidr = empty_pod_ranges(flags.service_cluster_ip_range);
            pod_networks(&flags).into()
        };
        let settings = uplink::Settings {
            only: flags.uplink.clone(),
            node: node_ip,
            pods: pod_cidrs.clone(),
            other_pods,
        };
        let former =
            uplinks_from_pins(&flags.bpffs, &flags.cluster_name, &flags.node_name).unwrap_or_default();
        let former = Uplinks { all: former, ..Uplinks::default() };
        let found = uplink::find(&settings, &former).await.context("cannot read network interfaces")?;
        let has_ipv6 = flags.cluster_cidr.v6.is_some();
        host::enable_forwarding(has_ipv6, &found)?;
        let dataplane = open_dataplane(&flags, node_ip, &found, cgroup_root).await?;

        let (publish_uplinks, uplinks) = watch::channel(found);
        tasks::spawn(pod_cidrs::follow(
            pod_cidrs.clone(),
            pod_networks(&flags),
            dataplane.clone(),
            status.clone(),
        ));
        tasks::spawn(uplink::follow(settings, dataplane.clone(), status.clone(), publish_uplinks));
        tasks::spawn(host::keep_forwarding(has_ipv6, uplinks.clone(), status.clone()));
        let Informers { services, nodes, node, .. } = informers.clone();
        let (name, has_pods) = (flags.node_name.clone(), flags.has_pod_network());
        let cluster = Cluster { client: client.clone(), services, nodes, node, name, has_pods };
        let addresses = Addresses::start(cluster, &dataplane, uplinks.clone(), status.clone())
            .context("cannot read the addresses of load balancers")?;
        let api_address = api_address::Follower {
            node: node_ip,
            dataplane: dataplane.clone(),
            addresses: addresses.clone(),
            status: status.clone(),
        };
        api_address.start(flags.api_address_socket.clone()).await;
        let events = NodeEvents::new(client.clone(), &flags.node_name);
        let recorder = Recorder::start(client.clone(), "skep-agent", &flags.node_name);
        let policies = Policies::new(flags.allow_any_source, &pod_networks(&flags), recorder);
        let of_pods = policies.clone();
        let object = flags.bpf_object.clone();
        let settings = requests::Settings {
            is_everywhere: flags.request_metrics,
            load: Box::new(move |dataplane| {
                Ok(dataplane.segments(&programs::ebpf_object(object.as_deref())?.path)?)
            }),
        };
        let requests =
            RequestMetrics::start(settings, &dataplane.0, &client, informers.pods.clone(), status.clone());
        let settings = traffic::Settings {
            node: flags.node_name.clone(),
            pods: pod_cidrs.clone(),
            dns: flags.dns_http_address,
            policies: Box::new(move |interface, direction, connection, is_reported| {
                of_pods.refusal(interface, direction, connection, is_reported)
            }),
            requests: Arc::new(requests.clone()),
            data_dir: flags.data_dir.clone(),
            gateways: gateway::among(informers.pods.clone()),
            throttling: cgroups.unified().zip(cgroups.root("cpu")).map(|(unified, cpu)| {
                Throttling::new(informers.pods.clone(), &dataplane.0.config().cgroup_root, unified, cpu)
            }),
        };
        let Informers { pods, nodes, slices, services, .. } = informers.clone();
        let named = traffic::Informers { pods, nodes, slices, services };
        let traffic = Traffic::start(settings, &dataplane.0, named, status.clone());
        Ok(Self {
            flags,
            node_ip,
            pod_cidrs,
            client,
            connection,
            informers,
            applied: watch::Sender::default(),
            routed: watch::Sender::default(),
            endpoints: watch::Sender::default(),
            dataplane,
            uplinks,
            addresses,
            policies,
            status,
            events,
            traffic,
            requests,
            cgroups,
        })
    }

    /// Spawns the Service proxy: it applies Services to the dataplane, excludes unreachable nodes and removes old connections.
    pub(crate) fn spawn_proxy(&self) {
        let (dataplane, status, name) = (&self.dataplane, &self.status, &self.flags.node_name);
        status.set_problems(Subject::Xdp, dataplane.0.opened().xdp_unavailable.iter().cloned().collect());
        let synced = Arc::new(Notify::new());
        tasks::spawn(services::follow(
            dataplane.clone(),
            self.informers.clone(),
            services::Scope { node: name.clone(), host_ports: self.flags.has_pod_network() },
            status.clone(),
            services::Outputs {
                synced: synced.clone(),
                applied: self.applied.clone(),
                addresses: self.addresses.clone(),
            },
            self.events.clone(),
        ));
        let exclusion = Exclusion {
            setting: self.flags.unreachable_nodes,
            node: name.clone(),
            port: self.flags.port,
            informers: self.informers.clone(),
            pods: self.flags.has_pod_network().then(|| self.routed.subscribe()),
            dataplane: dataplane.clone(),
            status: status.clone(),
            events: self.events.clone(),
            changed: synced.clone(),
        };
        tasks::spawn(exclusion.run());
        tasks::spawn(connections::remove_expired(dataplane.clone(), status.clone()));
        tasks::spawn(connections::abort_orphaned_sockets(dataplane.clone(), status.clone(), synced));
        tasks::spawn(capacity::watch(dataplane.clone(), status.clone(), self.events.clone()));
        let (asked, applied) = (self.informers.slice_mirror.asked(), self.applied());
        tasks::spawn(endpoint_removal::report(self.connection.clone(), asked, applied));
        let nodes = self.informers.node.clone();
        let health = ProxyHealth { status: status.clone(), nodes, node: name.clone() };
        tasks::spawn(health.serve(self.flags.proxy_healthz_port));
    }

    /// Up to which revision the node has applied the EndpointSlices.
    pub(crate) fn applied(&self) -> endpoint_removal::Applied {
        endpoint_removal::Applied {
            maps: self.applied.subscribe(),
            gateways: gateway::among(self.informers.pods.clone()),
        }
    }

    /// How the agent knows the sockets of pods.
    fn pod_sockets(&self) -> PodSockets {
        let role = if self.flags.has_pod_network() { self.flags.role() } else { Role::Services };
        socket_scope::pod_sockets(role, self.flags.cgroup_root.is_some(), &self.cgroups)
    }

    /// Translates Services for the sockets of pods that another CNI plugin connects.
    pub(crate) async fn follow_pod_sockets(&self) {
        let (dataplane, status) = (&self.dataplane, &self.status);
        match self.pod_sockets() {
            PodSockets::Attached => {}
            PodSockets::Kubelet(mount) => {
                tasks::spawn(socket_scope::follow_kubelet(dataplane.clone(), mount, None, status.clone()));
            }
            // An agent with another role may have limited the translation to its own pods.
            PodSockets::Unknown => socket_scope::apply(dataplane, SocketScope::All, status).await,
        }
    }

    /// Leaves the packets of pods and their policies to another CNI plugin.
    pub(crate) async fn leave_network(&self) -> anyhow::Result<()> {
        // The rules of that plugin must apply, also after an agent with another role.
        self.dataplane.0.set_forwarding(Forwarding::Kernel)?;
        routes::set_encryption(false, &self.dataplane).await?;
        self.dataplane.0.sync_egress_rules(&skep_dataplane::EgressRules::default())?;
        egress::remove(&self.dataplane).await?;
        tasks::spawn(policies::count(self.client.clone(), Some(self.dataplane.clone()), self.status.clone()));
        Ok(())
    }

    /// Opens the pod network, repairs existing pods, serves the CNI plugin, and spawns the enforcement of network policies and the checks
    /// of what the host has for the network.
    pub(crate) async fn open_network(&self) -> anyhow::Result<Network> {
        let flags = &self.flags;
        let restricted = routes::restrict_tunnel(&self.dataplane, flags.tunnel_port, flags.tunnel_senders);
        restricted.context("cannot keep pods from sending into the VXLAN tunnel")?;
        let switched = routes::set_encryption(flags.encrypts_pods(), &self.dataplane).await;
        switched.context("cannot apply --pod-encryption")?;
        let node = Sources { v4: Some(self.node_ip.v4), v6: self.node_ip.v6 };
        let config = network_config(flags, node, self.uplinks.borrow().main_name());
        let policies = self.policies.clone();
        let domains =
            DomainSettings { server: flags.dns_http_address, file: flags.data_dir.join(DOMAIN_FILE) };
        let (client, informers, status) = (&self.client, &self.informers, self.status.clone());
        policies.spawn(client, informers, self.node_ip, domains, &self.dataplane, status);
        let translation = ServiceTranslation::new(self.dataplane.clone(), informers.pods.clone());
        let interfaces =
            PodInterfaces { dataplane: self.dataplane.0.clone(), policies, translation: translation.clone() };
        let network = Network::open(config, Arc::new(interfaces))
            .context("cannot read the allocated pod IPs")?
            .with_mtu(flags.mtu)
            .with_cluster_routes(
                [flags.cluster_cidr, flags.service_cluster_ip_range].into_iter().flat_map(networks),
            );
        let all_attached = network.adopt().await;
        if let PodSockets::Kubelet(mount) = self.pod_sockets() {
            let own = all_attached.then(|| socket_scope::OwnNetwork {
                network: network.clone(),
                config: flags.cni_conf_dir.join(skep_pod_interfaces::precedence::OWN),
                pods: informers.pods.clone(),
            });
            tasks::spawn(socket_scope::follow_kubelet(
                self.dataplane.clone(),
                mount,
                own,
                self.status.clone(),
            ));
        } else {
            socket_scope::limit_to_attached(&self.dataplane, all_attached, &self.status).await;
        }
        tasks::spawn(translation.follow(Recorder::start(client.clone(), "kubelet", &flags.node_name)));
        network.spawn();
        tasks::spawn(host::check_network_plugin(network.clone(), self.status.clone()));
        let traffic = RequiredTraffic {
            node: self.node_ip.v4,
            pods: flags.cluster_cidr.v4,
            port: flags.port,
            tunnel_port: flags.tunnel_port,
        };
        let firewall = Firewall {
            setting: flags.host_routing,
            traffic,
            cidrs: self.pod_cidrs.clone(),
            services: self.informers.services.clone(),
            slices: self.informers.slices.clone(),
            uplinks: self.uplinks.clone(),
            dataplane: self.dataplane.clone(),
            network: network.clone(),
            status: self.status.clone(),
        };
        tasks::spawn(firewall.watch());
        Ok(network)
    }

    /// Spawns the tasks that need the registered node: its pod CIDR and the routes to other nodes.
    pub(crate) fn spawn_routes(&self, network: &Network) {
        let (flags, nodes) = (&self.flags, &self.informers.nodes);
        tasks::spawn(follow_range(network.clone(), self.informers.node.clone(), flags.node_name.clone()));
        tasks::spawn(capacity::watch_neighbors(self.status.clone(), self.events.clone()));
        let egress = egress::Egress {
            port: skep_abi::egress::port(flags.tunnel_port),
            mtu: flags.mtu,
            addresses: self.addresses.clone(),
            dataplane: self.dataplane.clone(),
            status: self.status.clone(),
        };
        tasks::spawn(egress.run(self.endpoints.subscribe()));
        let settings = routes::Settings {
            cluster: self.pod_cidrs.all(),
            tunnel: flags.tunnel,
            is_encrypted: flags.encrypts_pods(),
            tunnel_port: flags.tunnel_port,
            senders: flags.tunnel_senders,
            mtu: flags.mtu,
            vpn: None,
        };
        tasks::spawn(routes::follow(
            (self.client.clone(), nodes.clone()),
            flags.node_name.clone(),
            (settings, self.pod_cidrs.clone()),
            self.uplinks.clone(),
            (self.dataplane.clone(), self.routed.clone(), self.endpoints.clone()),
            self.status.clone(),
            self.events.clone(),
        ));
    }
}

/// The client for the API server, and the servers that it knows from an earlier process.
pub(crate) fn api_client(flags: &Flags) -> anyhow::Result<(HttpClient, KnownServers)> {
    let config = match &flags.kubeconfig {
        Some(path) => Config::from_file(path).context(
            "invalid --kubeconfig; on a node of a Skep cluster, `skep join` replaces a damaged one",
        )?,
        None => Config::from_file(Path::new(SERVICE_ACCOUNT))
            .context("no credentials for the API server: set --kubeconfig, or run the agent in a pod")?,
    };
    let client = HttpClient::new(&config, "skep-agent").context("cannot create API client")?;
    let servers = KnownServers::open(client.clone(), &flags.node_name, &flags.data_dir);
    Ok((client, servers))
}

/// The node's root cgroup, as a directory and relative to the cgroup2 mount.
fn cgroup_of(flags: &Flags, cgroups: &Cgroups) -> anyhow::Result<(PathBuf, String)> {
    let mount = cgroups
        .unified()
        .context("no cgroup2 file system is mounted; mount it on /sys/fs/cgroup")?
        .to_path_buf();
    let root = flags.cgroup_root.clone().unwrap_or_else(|| mount.clone());
    let below = root
        .strip_prefix(&mount)
        .with_context(|| format!("--cgroup-root {} is not inside {}", root.display(), mount.display()))?;
    let path = format!("/{}", below.display());
    Ok((root, path))
}

/// The addresses in the Node object, which a kubelet registers.
async fn node_addresses(nodes: &Informer, name: &str) -> anyhow::Result<NodeIps> {
    let mut changes = nodes.subscribe();
    nodes.synced().await;
    let mut has_warned = false;
    loop {
        if let Some(node) = nodes.get("", name)
            && let Some(found) = NodeIps::of_node(&NodeDetails::decode(&node))
        {
            return Ok(found);
        }
        if !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(
                node = name,
                "waiting for a Node object with an IPv4 address (InternalIP); set --node-ip to skip the wait"
            );
        }
        changes.recv().await.context("the watch of nodes has ended")?;
    }
}

/// Files of the pod network, with the node's addresses and main uplink.
pub(crate) fn network_config(flags: &Flags, node: Sources, uplink: Option<String>) -> NetworkConfig {
    NetworkConfig {
        data_dir: flags.data_dir.clone(),
        socket: flags.cni_socket.clone(),
        conf_dir: flags.cni_conf_dir.clone(),
        bin_dir: flags.cni_bin_dir.clone(),
        node,
        uplink,
    }
}

/// The pod CIDRs of `--cluster-cidr`.
pub(crate) fn pod_networks(flags: &Flags) -> Vec<IpNet> {
    networks(flags.cluster_cidr)
}

fn networks(range: crate::addresses::Ranges) -> Vec<IpNet> {
    let v4 = subnet(range.v4.addr.into(), range.v4.prefix);
    let v6 = range.v6.and_then(|range| subnet(range.addr.into(), range.prefix));
    v4.into_iter().chain(v6).collect()
}

/// Loads the eBPF programs and attaches them to the uplinks.
async fn open_dataplane(
    flags: &Flags,
    node_ip: NodeIps,
    uplinks: &Uplinks,
    cgroup_root: PathBuf,
) -> anyhow::Result<DataplaneHandle> {
    let object = programs::ebpf_object(flags.bpf_object.as_deref())?;
    let config = DataplaneConfig {
        cluster: flags.cluster_name.clone(),
        node: flags.node_name.clone(),
        bpffs: flags.bpffs.clone(),
        cgroup_root,
        object: object.path.clone(),
        cluster_cidr: flags.cluster_cidr.v4,
        service_cidr: flags.service_cluster_ip_range.v4,
        cluster_cidr6: flags.cluster_cidr.v6,
        service_cidr6: flags.service_cluster_ip_range.v6,
        uplinks: uplinks.into(),
        node_addr: Some(node_ip.v4),
        node_addr6: node_ip.v6,
        node_port_networks: flags.nodeport_addresses.iter().flat_map(|item| item.networks(node_ip)).collect(),
        tc: TcMode::Probe,
        xdp: flags.xdp,
        lb: flags.lb_mode,
        map_scale: flags.ebpf_map_scale,
        memory: skep_pods_host::machine::capacity().0.unsigned_abs(),
    };
    tracing::info!("starting the dataplane; the kernel may take a while to verify its programs");
    let dataplane = tokio::task::spawn_blocking(move || Dataplane::open(config)).await?;
    let dataplane = DataplaneHandle(Arc::new(dataplane.context("cannot start the dataplane")?));
    tracing::info!(report = ?dataplane.0.opened(), "dataplane started");
    Ok(dataplane)
}

/// Waits for the node's pod CIDR, then installs the CNI plugin and its configuration.
async fn follow_range(network: Network, nodes: Informer, name: String) {
    let mut changes = nodes.subscribe();
    nodes.synced().await;
    let mut has_warned = false;
    loop {
        if let Some(ranges) = nodes.get("", &name).and_then(|node| own_ranges(&NodeDetails::decode(&node))) {
            network.set_ranges(ranges).await;
            let installed = programs::companion("skep-cni")
                .and_then(|plugin| network.install(&plugin).map_err(anyhow::Error::from));
            match installed {
                Ok(()) => {
                    tracing::info!(?ranges, "pod network ready");
                    return;
                }
                Err(error) => {
                    tracing::error!(error = format!("{error:#}"), "cannot install the CNI plugin; retrying");
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    continue;
                }
            }
        }
        if !std::mem::replace(&mut has_warned, true) {
            tracing::info!(
                "waiting for the pod CIDR of the Node object, which the controller manager assigns"
            );
        }
        if changes.recv().await.is_none() {
            return;
        }
    }
}

/// The pod CIDRs of a Node object.
fn own_ranges(NodeDetails { spec, .. }: &NodeDetails) -> Option<Ranges> {
    Ranges::of(spec.pod_cidrs.iter().map(|range| &**range)).or_else(|| Ranges::of([&*spec.pod_cidr]))
}
