//! The role `node`: the agent registers its node and runs the node's pods, as a kubelet does.

use crate::agent::{Agent, Base, Ending, api_client};
use crate::capacity;
use crate::certificates::Certificates;
use crate::endpoint_removal::EndpointRemoval;
use crate::flags::Flags;
use crate::node_report::NodeReporter;
use crate::unobserved::Unobserved;
use crate::{
    bgp, dns_feed, host, image_settings, images, load_balancer_ports, other_plugin, plain_http, services,
    tasks,
};
use anyhow::Context as _;
use futures::TryFutureExt as _;
use skep_base::Backoff;
use skep_pod_interfaces::Network;
use skep_pods::eviction::Evictor;
use skep_pods::eviction::core::Signal;
use skep_pods::eviction::images::ImageCollector;
use skep_pods::node::{Facts, NodeObject};
use skep_pods::pressure::NodePressure;
use skep_pods::server::{AgentEndpoints, Server, pod_resources};
use skep_pods::shutdown::ShutdownWatcher;
use skep_pods::workers::checkpoints::Allocations;
use skep_pods::workers::context::Context;
use skep_pods::workers::static_pods::Manifests;
use skep_pods::workers::user_namespaces::UserNamespaces;
use skep_pods::workers::{Pods, host_files, log_rotation};
use skep_pods_api_client::Api;
use skep_pods_devices::claims::DeviceClaims;
use skep_pods_devices::manager::Assignments;
use skep_pods_images::Images;
use skep_pods_lifecycle::pod::admit::{self, Machine, NodeView};
use skep_pods_lifecycle::pod::cgroups::{self, Driver};
use skep_pods_lifecycle::pod::reserved::Reserved;
use skep_pods_lifecycle::pod::sandbox::Node;
use skep_pods_plugins::{self as plugins, PluginHandler};
use skep_pods_runtime::cri::Runtime;
use skep_pods_volumes::drivers::DriverRegistration;
use skep_pods_volumes::local::{Ledger, LocalVolumeWorker};
use skep_pods_volumes::{Volumes, create_pods_directory, make_shared};
use skep_settings::pod_network::NetworkMode;
use std::collections::HashSet;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::sync::{oneshot, watch};

/// Runs until the watch of the node's pods ends. Sets `ending` once the node has its network.
pub(crate) async fn run(flags: Flags, ending: &OnceLock<Ending>, exit: &bgp::Exit) -> anyhow::Result<()> {
    let began = Instant::now();
    let registration = flags.registration()?;
    let eviction = flags.eviction.policy().map_err(anyhow::Error::msg)?;
    let shutdown_policy = flags.shutdown.policy().map_err(anyhow::Error::msg)?;
    let garbage_collection = image_settings::garbage_collection(&flags)?;
    let pulls = image_settings::pulls(&flags.images)?;
    let reserved = flags
        .pods
        .reserved(skep_pods_host::machine::capacity(), skep_pods_host::machine::pid_capacity())
        .map_err(anyhow::Error::msg)?;
    let inventory = flags.assignment.inventory(reserved.cpu_milli).map_err(anyhow::Error::msg)?;
    let pressure = NodePressure::default();
    let (shutdown, is_shutting_down) = watch::channel(false);
    let (shortfall, shutdown_shortfall) = watch::channel(None);
    flags.skep_program.clone().map(crate::runtime_upgrade::follow).transpose()?;
    let (client, servers) = api_client(&flags)?;
    let base = Base::start(flags, client, servers).await?;
    let (agent, network) = open_network(&base).await?;
    if let Some(agent) = &agent {
        ending.get_or_init(|| Ending::of(agent));
        agent.addresses.follow_shutdowns(is_shutting_down.clone());
    }

    let flags = &base.flags;
    create_pods_directory(&flags.data_dir)
        .context("cannot create the directory of the pods in --data-dir")?;
    if let Err(error) = make_shared(&flags.data_dir) {
        tracing::warn!(%error, "cannot make --data-dir a shared mount: CSI drivers will not start on this node");
    }
    let node = Arc::new(node_config(&base, reserved));
    let rt = Runtime::new(&flags.container_runtime_endpoint)?;
    let api = Api::new(base.client.clone(), &flags.node_name);
    let address = (host::unspecified_address(), flags.port);
    let listener = TcpListener::bind(address).await.context("cannot listen on --port")?;
    let certificates = Arc::new(Certificates::new(flags, api.clocks().clone())?);
    let tls = certificates.tls()?;
    let health = TcpListener::bind(("127.0.0.1", flags.healthz_port))
        .await
        .context("cannot listen on --healthz-port")?;
    tasks::spawn(plain_http::serve(health, plain_http::liveness));
    if let Some(agent) = &agent {
        agent.spawn_proxy();
        bgp::spawn(agent, exit);
    }
    if let Some(at) = flags.dns_http_address {
        dns_feed::spawn(at, &base.informers);
    }

    let facts = Facts::gather(&rt, &flags.data_dir).await;
    let assignments = Assignments::open(&flags.data_dir, inventory);
    if let Err(error) = assignments.serve_plugins(&flags.data_dir.join("device-plugins")) {
        tracing::error!(%error, "cannot listen for device plugins: this node offers no devices");
    }
    let devices = assignments.clone();
    let object =
        NodeObject::new(api.clone(), rt.clone(), node.clone(), facts, flags.port, registration, devices)
            .with_network(network.clone())
            .with_eviction(eviction.clone(), pressure.clone())
            .with_shutdown(is_shutting_down.clone(), shutdown_shortfall);
    certificates.spawn_renewal(Arc::new(base.client.clone()), &base.informers.node, &tls);
    let archives = images::follow(flags, rt.clone(), api.clone());
    let local_view = object.local_view();
    let _ = node.allocatable.set(local_view.allocatable.clone());

    let services = base.informers.services.clone();
    let (nodes, name) = (base.informers.node.clone(), flags.node_name.clone());
    let directory = flags.local_volumes().context("invalid --local-volumes-dir")?;
    let policy = eviction.clone();
    let threshold =
        move |size| policy.reserved(Signal::NodeDisk, size).max(policy.reserved(Signal::ImageDisk, size));
    let ledger = Ledger::open(directory, &node.data_dir, Box::new(threshold));
    tasks::spawn(capacity::watch_storage(base.status.clone(), ledger.clone(), pressure.clone()));
    let volumes = Volumes::new(api.clone(), node.clone()).with_local(ledger);
    certificates.spawn_rotation(base.client.clone(), &nodes, &tls, volumes.clone());
    LocalVolumeWorker::new(api.clone(), volumes.clone()).spawn(nodes.clone());
    tasks::spawn(load_balancer_ports::follow(
        base.client.clone(),
        flags.node_name.clone(),
        base.informers.clone(),
    ));
    let node_images = Images::new(rt.clone(), api.clone(), &node.data_dir, pulls);
    volumes.spawn_in_use_report(nodes.clone());
    let csi = Arc::new(DriverRegistration { api: api.clone(), drivers: volumes.drivers().clone() });
    csi.spawn_updates(nodes.clone());
    let device_claims = DeviceClaims::open(&flags.data_dir, api.clone());
    device_claims.spawn_slice_removal();
    let handlers: [Arc<dyn PluginHandler>; 3] =
        [csi, Arc::new(assignments.clone()), Arc::new(device_claims.clone())];
    plugins::spawn(flags.data_dir.clone(), Arc::new(handlers));
    let kubeconfig = flags.kubeconfig.clone().context("--kubeconfig is required with --role node")?;
    // Other Service proxies do not tell when they have removed an endpoint.
    let removal = agent.as_ref().map(|agent| {
        EndpointRemoval::new(
            base.connection.clone(),
            &base.informers,
            agent.applied(),
            &flags.node_name,
            kubeconfig,
        )
    });
    let pods = Pods::new(Context {
        rt: rt.clone(),
        api,
        images: node_images.clone(),
        volumes,
        allocations: Allocations::open(&node.data_dir.join("pods")),
        assignments,
        device_claims,
        host_files: host_files::Paths::new(flags.resolv_conf.clone()),
        node: node.clone(),
        network: network.clone(),
        cgroups: base.cgroups.clone(),
        services: Arc::new(move |namespace| {
            services.is_synced().then(|| services::environment(&services, namespace))
        }),
        endpoint_removal: Arc::new(move |namespace, uid| match removal.clone() {
            Some(removal) => Box::pin(removal.wait(namespace.to_owned(), uid.to_owned())),
            None => Box::pin(async {}),
        }),
        node_view: Arc::new(move || {
            nodes.get("", &name).map_or_else(|| local_view.clone(), |o| NodeView::read(&o.value()))
        }),
        machine: Arc::new(machine(flags)),
        user_namespaces: UserNamespaces::new(&node),
        probes: Arc::default(),
        counters: Arc::default(),
        pressure,
        running_changed: Arc::default(),
        log_writes: Default::default(),
        shutdown: is_shutting_down,
        began,
    });
    let socket = flags.data_dir.join("pod-resources").join("kubelet.sock");
    if let Err(error) = pod_resources::serve(pods.clone(), &socket) {
        tracing::error!(%error, socket = %socket.display(), "cannot serve the pod resources API");
    }
    let endpoints: Arc<dyn AgentEndpoints> = match &agent {
        Some(agent) => {
            let reporter = NodeReporter::new(agent, Some(certificates.clone()), network.clone());
            reporter.export(agent);
            Arc::new(reporter)
        }
        None => Arc::new(Unobserved::start(&base, certificates.clone())),
    };
    Server::new(pods.clone(), endpoints).spawn(listener, tls);
    if let Some(network) = &network {
        tasks::spawn(reconcile_network(network.clone(), rt.clone()));
    }
    let collector = ImageCollector::new(pods.clone(), garbage_collection);
    collector.spawn();
    let log_files = usize::from(flags.container_log_max_files);
    log_rotation::spawn(pods.clone(), flags.container_log_max_size, log_files);

    let (registered, is_registered) = oneshot::channel();
    let registration = async {
        register(&object).await;
        if let (Some(agent), Some(network)) = (&agent, &network) {
            agent.spawn_routes(network);
        }
        object.spawn_updates(base.informers.node.clone());
        let _ = registered.send(());
        anyhow::Ok(())
    };
    // Containers get environment variables for Services, and admission needs the Node object.
    let informers = &base.informers;
    let connected = async {
        let _ = is_registered.await;
        informers.services.synced().await;
        informers.node.synced().await;
        informers.pods.synced().await;
    };
    let work = async {
        learn_cgroup_driver(&rt, &node, flags.cgroup_driver).await?;
        if let Err(error) = node_images.complete_records().await {
            tracing::warn!(%error, "cannot complete the records of image pulls that were interrupted");
        }
        archives.existing_imported().await;
        Evictor::new(pods.clone(), eviction, collector).spawn();
        ShutdownWatcher { pods: pods.clone(), policy: shutdown_policy, state: shutdown, shortfall }.spawn();
        let manifests = Manifests::new(flags.manifests(), &flags.node_name, skep_kinds::pod::admit_static);
        pods.run(informers.pods.clone(), manifests, Box::pin(connected)).await;
        Err::<(), _>(anyhow::anyhow!("the watch of this node's pods has ended"))
    };
    // Pods do not wait for the registration: without the API server, it takes as long as that is away.
    let credentials = async { Err::<(), _>(certificates.lost().await) };
    tokio::try_join!(registration, work, credentials).map(drop)
}

/// Starts the dataplane and the pod network, unless the settings leave them to other programs.
async fn open_network(base: &Base) -> anyhow::Result<(Option<Agent>, Option<Network>)> {
    if base.flags.has_pod_network() {
        let agent = Agent::start(base.clone()).await?;
        let network = agent.open_network().await?;
        tasks::spawn(other_plugin::clear_former_condition(base.clone()));
        tasks::spawn(other_plugin::report_former_pods(base.clone(), network.clone()));
        return Ok((Some(agent), Some(network)));
    }
    other_plugin::make_way(base).await.context("cannot remove Skep's pod network: restart the machine")?;
    if base.flags.network_mode == NetworkMode::External {
        return Ok((None, None));
    }
    let agent = Agent::start(base.clone()).await?;
    agent.leave_network().await?;
    agent.follow_pod_sockets().await;
    Ok((Some(agent), None))
}

/// Waits for the container runtime to report its name and its cgroup driver, which determine the cgroups of pods.
async fn learn_cgroup_driver(rt: &Runtime, node: &Node, flag: Option<Driver>) -> anyhow::Result<()> {
    let reported = loop {
        match rt.identify().and_then(|_| rt.cgroup_driver()).await {
            Ok(driver) => break driver,
            Err(error) => tracing::warn!(%error, "container runtime is not responding; retrying"),
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    };
    let driver = reported.or(flag).unwrap_or_default();
    if flag.is_some_and(|flag| flag != driver) {
        tracing::warn!(%driver, "ignoring --cgroup-driver: the container runtime uses another driver");
    }
    if let Some(why) = cgroups::root_problem(driver, &node.cgroup) {
        anyhow::bail!(why);
    }
    tracing::info!(%driver, "using cgroup driver");
    let _ = node.cgroup_driver.set(driver);
    Ok(())
}

/// Configuration of the node for its pods.
fn node_config(base: &Base, reserved: Reserved) -> Node {
    let flags = &base.flags;
    let (memory, cores) = skep_pods_host::machine::capacity();
    let mut settings = flags.pods.settings();
    let own_cgroup = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let swap = skep_pods_host::machine::swap_space();
    if !base.cgroups.can_limit_swap(&own_cgroup) {
        if swap > 0 {
            tracing::warn!(
                "--swap-behavior has no effect: the kernel does not limit the swap space of containers; use cgroup v2, and boot \
                 without swapaccount=0"
            );
        }
        settings.swap = None;
    }
    let huge_pages = skep_pods_host::machine::available_huge_pages().into_iter();
    Node {
        name: flags.node_name.clone(),
        ips: base.node_ip.to_strings(),
        log_dir: flags.pod_log_dir.clone().unwrap_or_else(|| flags.data_dir.join("logs")),
        log_links: flags.container_log_link_dir.clone().filter(|dir| !dir.as_os_str().is_empty()),
        data_dir: flags.data_dir.clone(),
        memory,
        swap,
        cpu_milli: cores * 1000,
        reserved,
        allocatable: OnceLock::new(),
        huge_pages: huge_pages.filter(|(_, count)| *count > 0).map(|(kib, _)| kib).collect(),
        masked_paths: skep_pods_host::machine::thermal_directories(),
        max_pods: flags.max_pods,
        settings,
        cgroup: base.cgroup.clone(),
        cgroup_driver: OnceLock::new(),
        cgroup_v2: base.cgroups.pure_v2(),
        cluster_dns: flags.cluster_dns.clone(),
        cluster_domain: flags.cluster_domain.clone(),
        host: Arc::default(),
    }
}

/// What this machine allows to pods.
fn machine(flags: &Flags) -> Machine {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let apparmor = std::fs::read_to_string("/sys/module/apparmor/parameters/enabled").unwrap_or_default();
    Machine {
        kernel: admit::kernel_version(&release),
        // Without its files, as in some containers, the container runtime cannot load profiles.
        has_apparmor: apparmor.starts_with('Y') && Path::new("/sys/kernel/security/apparmor").exists(),
        sysctls: flags.allowed_unsafe_sysctls.clone(),
    }
}

/// Registers the node, with retries.
async fn register(object: &NodeObject) {
    let mut delays = Backoff::new(Duration::from_millis(100), Duration::from_secs(5)).delays();
    loop {
        match object.register().await {
            Ok(_) => return,
            Err(e) => tracing::warn!(error = %e.message, "cannot register node; retrying"),
        }
        tokio::time::sleep(delays.failed()).await;
    }
}

/// Releases IP addresses of sandboxes that no longer exist, at start and every minute.
async fn reconcile_network(network: Network, rt: Runtime) {
    loop {
        if let Ok(all) = rt.list().await {
            let alive: HashSet<String> =
                all.values().flat_map(|(s, _)| s.iter().map(|s| s.id.clone())).collect();
            network.reconcile(&alive).await;
            // The worker of each pod then starts a new one.
            for sandbox in network.take_disconnected() {
                if let Err(error) = rt.stop_sandbox(&sandbox).await {
                    tracing::warn!(%sandbox, %error, "cannot stop a sandbox without a network: delete its pod");
                }
            }
        }
        tokio::time::sleep(Duration::from_secs(60)).await;
    }
}
