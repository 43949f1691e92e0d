//! Clusters for tests.

use std::ffi::OsStr;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::sys::signal::Signal;
use serde_json::Value;
use skep_images::load::Outcome;
use skep_testing::wait;
use xtask::api::{Api, condition, elements};
use xtask::cluster::lan::Lan;
use xtask::cluster::program::{self, AGENT, CONTAINERD, DNS, on_node, process_name};
use xtask::cluster::{ClusterProcess, Config, Node, down, processes, record, up};
use xtask::layout::Layout;
use xtask::proc::{Process, daemon};
use xtask::{busy, kernel};

use crate::LoadClient;
use crate::number::{self, NUMBERS};

/// A cluster with unique names, ports and addresses, which is removed when dropped. Nodes are numbered from 1. Functions
/// without a node's number use the first one.
pub struct TestCluster {
    /// Its configuration.
    pub config: Config,
    /// The checkout with the built binaries.
    pub layout: Layout,
    /// Client of the API server, with the administrator's credentials.
    pub api: Api,
    pub(crate) kubectl: PathBuf,
}

/// Refuses a cluster that could disturb those that nextest runs beside this test.
fn of_right_class(config: Config) -> Result<Config> {
    match std::env::var("NEXTEST_TEST_GROUP").as_deref() {
        Ok("machine") | Err(_) => Ok(config),
        Ok(_) if config.lan.is_none() => {
            bail!("the machine is this test's node: move the test into a module `host`")
        }
        Ok("namespaces") => Ok(config),
        Ok(_) => bail!("this test starts nodes: move it out of the module `api`"),
    }
}

impl TestCluster {
    /// The configuration of a new cluster. Nothing is started or recorded.
    ///
    /// # Errors
    /// When no free port is found.
    pub fn plan() -> Result<(Config, Layout)> {
        let layout = Layout::find();
        let (id, number) = (std::process::id(), number::of_process()?);
        let [server, peer_port, agent, health, dns_port, dns_http, proxy_health] = free_ports(number)?;
        let dir = layout.target.join("e2e").join(format!("t{id}"));
        let mut config = Config {
            name: format!("t{id}"),
            secure_port: server,
            peer_port,
            dns_port,
            service_cidr: format!("10.{}.0.0/16", 100 + number),
            cluster_cidr: number::pod_range(number),
            ..Config::new(&dir)?
        };
        if let Some(ipv6) = &mut config.ipv6 {
            ipv6.service_cidr = format!("fd00:10:{}::/112", 100 + number);
            ipv6.cluster_cidr = format!("fd00:10:{}::/56", 160 + number);
        }
        for node in &mut config.nodes {
            (node.agent_port, node.healthz_port, node.dns_http_port) = (agent, health, dns_http);
            node.proxy_healthz_port = proxy_health;
        }
        Ok((config, layout))
    }

    /// Starts a cluster whose only node is the machine, and waits until it is Ready. The test must be in a module `host`. If the node can be
    /// in a network namespace, choose [`TestCluster::start_nodes`].
    ///
    /// # Errors
    /// When a process does not start; the message has the last lines of all logs.
    pub fn start() -> Result<Self> {
        Self::start_adjusted(Ok)
    }

    /// As [`TestCluster::start`], with additional arguments for the agent.
    ///
    /// # Errors
    /// As [`TestCluster::start`].
    pub fn start_with(agent_args: &[&str]) -> Result<Self> {
        Self::start_adjusted(|config| Ok(with_arguments(config, agent_args)))
    }

    /// As [`TestCluster::start`], with a DNS server for names outside the cluster.
    ///
    /// # Errors
    /// As [`TestCluster::start`].
    pub fn start_with_upstream(dns: SocketAddr) -> Result<Self> {
        Self::start_adjusted(|config| Ok(Config { dns_args: vec![format!("--upstream={dns}")], ..config }))
    }

    /// Starts a cluster with nodes in network namespaces, and waits until they are Ready.
    ///
    /// # Errors
    /// As [`TestCluster::start`].
    pub fn start_nodes(agents: u8) -> Result<Self> {
        Self::start_nodes_on_networks(agents, 1)
    }

    /// As [`TestCluster::start_nodes`] with one node, whose DNS server has the address of the external server for `*.example.test`.
    ///
    /// # Errors
    /// As [`TestCluster::start`].
    pub fn start_node_with_names() -> Result<Self> {
        Self::start_adjusted(|config| {
            let config = with_nodes(config, 1, 1)?;
            let address = config.lan.context("the cluster has no network")?.external_server();
            Ok(Config { dns_args: vec![format!("--dns-hosts=*.example.test={address}")], ..config })
        })
    }

    /// As [`TestCluster::start_nodes`], with additional arguments for all agents.
    ///
    /// # Errors
    /// As [`TestCluster::start`].
    pub fn start_nodes_with(agents: u8, agent_args: &[&str]) -> Result<Self> {
        Self::start_in_namespaces(agents, 1, agent_args)
    }

    /// As [`TestCluster::start_nodes`], with the nodes distributed over several networks. The router between these has no
    /// routes to pods.
    ///
    /// # Errors
    /// As [`TestCluster::start`].
    pub fn start_nodes_on_networks(agents: u8, networks: u8) -> Result<Self> {
        Self::start_in_namespaces(agents, networks, &[])
    }

    /// Starts a cluster with several servers and one node, all but the first server in network namespaces, and waits until they are
    /// ready.
    ///
    /// # Errors
    /// As [`TestCluster::start`].
    pub fn start_servers(servers: u8) -> Result<Self> {
        Self::start_adjusted(|config| with_nodes(config, 1, 1)?.with_servers(servers))
    }

    /// Starts a cluster with an API address, whose servers run on as many nodes in network namespaces.
    ///
    /// # Errors
    /// As [`TestCluster::start`].
    pub fn start_servers_on_nodes(servers: u8) -> Result<Self> {
        Self::start_adjusted(|config| {
            with_nodes(config, servers, 1)?.with_servers(servers)?.with_api_address()
        })
    }

    /// Starts a cluster with one node in a network namespace, and with this level of the setting `hardening`.
    ///
    /// # Errors
    /// As [`TestCluster::start`].
    pub fn start_hardened(level: &str) -> Result<Self> {
        Self::start_adjusted(|config| {
            with_nodes(Config { hardening: Some(level.to_owned()), ..config }, 1, 1)
        })
    }

    /// Starts a cluster with nodes in network namespaces, an address pool and the gateway, and with this level of `hardening`. Its ACME
    /// server is [`crate::acme::AcmeServer`].
    ///
    /// # Errors
    /// As [`TestCluster::start`].
    pub fn start_gateway(agents: u8, level: &str) -> Result<Self> {
        Self::start_gateway_with_servers(1, agents, level)
    }

    /// As [`TestCluster::start_gateway`], with several servers.
    ///
    /// # Errors
    /// As [`TestCluster::start`].
    pub fn start_gateway_with_servers(servers: u8, agents: u8, level: &str) -> Result<Self> {
        Self::start_adjusted(|config| {
            let config = Config { gateway: true, pebble: true, hardening: Some(level.to_owned()), ..config };
            with_nodes(config, agents, 1)?.with_servers(servers)
        })
    }

    /// As [`TestCluster::start_nodes_on_networks`], with additional arguments for all agents.
    ///
    /// # Errors
    /// As [`TestCluster::start`].
    pub fn start_in_namespaces(agents: u8, networks: u8, agent_args: &[&str]) -> Result<Self> {
        Self::start_adjusted(|config| with_nodes(with_arguments(config, agent_args), agents, networks))
    }

    /// As [`TestCluster::start_in_namespaces`], with IPv4 alone.
    ///
    /// # Errors
    /// As [`TestCluster::start`].
    pub fn start_without_ipv6(agents: u8, networks: u8, agent_args: &[&str]) -> Result<Self> {
        Self::start_adjusted(|config| {
            with_nodes(with_arguments(config.ipv4_only(), agent_args), agents, networks)
        })
    }

    fn start_adjusted(adjust: impl FnOnce(Config) -> Result<Config>) -> Result<Self> {
        Self::start_prepared(adjust, |_| Ok(()))
    }

    /// Calls `prepare` before any process is started.
    pub(crate) fn start_prepared(
        adjust: impl FnOnce(Config) -> Result<Config>,
        prepare: impl FnOnce(&Config) -> Result<()>,
    ) -> Result<Self> {
        let layout = Layout::find();
        let kubectl = xtask::kubectl::recent(&layout)?;
        let config = record::create(|_| adjust(Self::plan()?.0).and_then(of_right_class))?;
        let start = if busy::is_wanted() { busy::up } else { up::up };
        match prepare(&config).and_then(|()| start(&config, &layout)) {
            Ok(api) => Ok(TestCluster { config, layout, api, kubectl }),
            Err(error) => {
                // Removing the cluster deletes the logs.
                let logs = logs(&config, 40);
                let _ = down::down(&config, false);
                Err(error.context(logs))
            }
        }
    }

    /// Starts only the server, without nodes.
    ///
    /// # Errors
    /// As [`TestCluster::start`].
    pub fn start_control_plane() -> Result<Self> {
        let (config, layout) = Self::plan()?;
        let kubectl = xtask::kubectl::recent(&layout)?;
        for folder in ["logs", "pids"] {
            fs::create_dir_all(config.dir.join(folder))?;
        }
        config.save()?;
        match up::start_server(&config, &layout).and_then(|_| Api::open(&config.kubeconfig())) {
            Ok(api) => Ok(TestCluster { config, layout, api, kubectl }),
            Err(error) => {
                let logs = logs(&config, 40);
                let _ = down::down(&config, false);
                Err(error.context(logs))
            }
        }
    }

    /// Removes the cluster; returns what could not be removed.
    #[must_use]
    pub fn stop(self) -> Vec<String> {
        down::down(&self.config, false)
    }

    /// The node with this number.
    ///
    /// # Errors
    /// When there is none.
    pub fn node(&self, number: usize) -> Result<&Node> {
        self.config.node(&number.to_string())
    }

    /// The process of a program on the first node, or of the server.
    ///
    /// # Errors
    /// When it was never started.
    pub fn process(&self, program: &str) -> Result<Process> {
        self.process_on(1, program)
    }

    /// The process of a program on a node.
    ///
    /// # Errors
    /// When it was never started.
    pub fn process_on(&self, number: usize, program: &str) -> Result<Process> {
        let name = match program {
            up::SERVER => program.to_owned(),
            program => process_name(program, self.node(number)?),
        };
        Process::read(&self.config.pid_file(&name))?.with_context(|| format!("{name} was never started"))
    }

    /// Kills a process with SIGKILL and waits until it is gone.
    ///
    /// # Errors
    /// When it does not end.
    pub fn kill(&self, program: &str) -> Result<()> {
        self.kill_on(1, program)
    }

    /// [`TestCluster::kill`] on a node.
    ///
    /// # Errors
    /// When it does not end.
    pub fn kill_on(&self, number: usize, program: &str) -> Result<()> {
        let process = self.process_on(number, program)?;
        process.signal(Signal::SIGKILL);
        anyhow::ensure!(process.wait_gone(wait::LIMIT), "{program} survived SIGKILL");
        Ok(())
    }

    /// Starts the agent again.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn start_agent(&self) -> Result<()> {
        self.start_agent_on(1)
    }

    /// Starts the DNS server again and waits until it is ready.
    ///
    /// # Errors
    /// When it cannot be started, or is not ready in time.
    pub fn start_dns(&self) -> Result<()> {
        program::start(&DNS, &self.config, self.node(1)?, &self.layout).map(|_| ())
    }

    /// Starts containerd again and waits until it is ready.
    ///
    /// # Errors
    /// When it cannot be started, or is not ready in time.
    pub fn start_containerd(&self) -> Result<()> {
        program::start(&CONTAINERD, &self.config, self.node(1)?, &self.layout).map(|_| ())
    }

    /// Starts the agent of another build.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn start_agent_of(&self, build: &Layout) -> Result<()> {
        program::start(&AGENT, &self.config, self.node(1)?, build).map(|_| ())
    }

    /// Starts the agent of a node again.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn start_agent_on(&self, number: usize) -> Result<()> {
        program::start(&AGENT, &self.config, self.node(number)?, &self.layout).map(|_| ())
    }

    /// Starts the server again and waits until it is ready.
    ///
    /// # Errors
    /// When it cannot be started, or is not ready in time.
    pub fn start_server(&self) -> Result<()> {
        up::start_server(&self.config, &self.layout).map(|_| ())
    }

    /// Ends the (first) server and starts it again with additional arguments.
    ///
    /// # Errors
    /// When it cannot be started, or is not ready in time.
    pub fn restart_server_with(&self, arguments: &[&OsStr]) -> Result<()> {
        up::end(self.process(up::SERVER)?);
        let mut server = up::server_command(&self.config, &self.layout)?;
        server.args(arguments);
        daemon(&server, &self.config.log(up::SERVER))?.write(&self.config.pid_file(up::SERVER))?;
        self.wait("the server with other arguments", || {
            self.api.get("/readyz").is_ok_and(|response| response.status == 200)
        })
    }

    /// Lets the (first) server look after HorizontalPodAutoscalers every second, so that tests need not wait for the default period.
    ///
    /// # Errors
    /// As [`TestCluster::restart_server_with`].
    pub fn scale_every_second(&self) -> Result<()> {
        self.restart_server_with(&[OsStr::new("--horizontal-pod-autoscaler-sync-period=1s")])
    }

    /// Ends all processes, those of containers as well, and starts the cluster again with its data, as after a loss of power.
    ///
    /// # Errors
    /// When something of the running cluster cannot be removed, and as [`TestCluster::start`].
    pub fn restart(&self) -> Result<()> {
        let left = down::down(&self.config, true);
        anyhow::ensure!(left.is_empty(), "not removed: {}", left.join(", "));
        up::up(&self.config, &self.layout).map(|_| ())
    }

    /// The processes in the pid files of all daemons; `None` for those without a file.
    ///
    /// # Errors
    /// When a pid file cannot be read.
    pub fn processes(&self) -> Result<Vec<Option<Process>>> {
        let read = |process: &ClusterProcess| Process::read(&self.config.pid_file(&process.name));
        processes(&self.config).iter().map(read).collect()
    }

    /// Whether the agent reports that it is healthy.
    #[must_use]
    pub fn agent_healthy(&self) -> bool {
        self.node(1).is_ok_and(|node| {
            let target = (Ipv4Addr::LOCALHOST, node.healthz_port).into();
            let get = || skep_images::load::get(target, "/healthz", Duration::from_secs(1));
            let response = kernel::in_netns(self.config.netns(node).as_deref(), get);
            matches!(response, Ok(Ok(response)) if response.status == 200)
        })
    }

    /// The last lines of the logs of all Skep's daemons.
    #[must_use]
    pub fn logs(&self) -> String {
        logs(&self.config, 40)
    }

    /// Waits until `done` returns true.
    ///
    /// # Errors
    /// At the time limit; the message has `what` and the last lines of the logs.
    pub fn wait(&self, what: &str, done: impl FnMut() -> bool) -> Result<()> {
        if crate::poll(done) {
            return Ok(());
        }
        anyhow::bail!("timed out waiting for {what}\n{}", logs(&self.config, 15))
    }

    /// Creates an object; returns it as stored by the server.
    ///
    /// # Errors
    /// When the server rejects it.
    pub fn create(&self, collection: &str, object: &Value) -> Result<Value> {
        self.api.create(collection, object)?.success()
    }

    /// Waits until a pod in the namespace `default` is Ready.
    ///
    /// # Errors
    /// At the time limit.
    pub fn wait_pod_ready(&self, name: &str) -> Result<Value> {
        let path = format!("/api/v1/namespaces/default/pods/{name}");
        let mut pod = Value::Null;
        self.wait(&format!("pod {name} to be Ready"), || {
            pod = self.api.get(&path).and_then(|response| response.json()).unwrap_or_default();
            condition(&pod, "Ready") == Some("True")
        })?;
        Ok(pod)
    }

    /// Waits until a Service's EndpointSlices have exactly `count` ready endpoints.
    ///
    /// # Errors
    /// At the time limit.
    pub fn wait_endpoints(&self, service: &str, count: usize) -> Result<()> {
        let path = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
        let path = format!("{path}?labelSelector=kubernetes.io%2Fservice-name%3D{service}");
        self.wait(&format!("{count} ready endpoints of {service}"), || {
            let ready = |slice: &Value| {
                let all = elements(&slice["endpoints"]);
                all.iter().filter(|endpoint| endpoint["conditions"]["ready"] == true).count()
            };
            self.api.list(&path).is_ok_and(|slices| slices.iter().map(ready).sum::<usize>() == count)
        })
    }

    /// Creates a Deployment of demo servers and a Service (port 80, TCP and UDP), and waits until all endpoints are ready.
    /// Returns the Service's address with the port.
    ///
    /// # Errors
    /// When the server rejects an object, and at the time limit.
    pub fn serve(&self, name: &str, replicas: usize) -> Result<String> {
        self.create(
            "/apis/apps/v1/namespaces/default/deployments",
            &crate::objects::deployment(name, replicas),
        )?;
        let service = self.create("/api/v1/namespaces/default/services", &crate::objects::service(name))?;
        self.wait_endpoints(name, replicas)?;
        let address = service["spec"]["clusterIP"].as_str().context("a Service without clusterIP")?;
        Ok(format!("{address}:80"))
    }

    /// Pods in the namespace `default` with this label `app`.
    ///
    /// # Errors
    /// When the request fails.
    pub fn pods_of(&self, app: &str) -> Result<Vec<Value>> {
        self.api.list(&format!("/api/v1/namespaces/default/pods?labelSelector=app%3D{app}"))
    }

    /// Creates a pod that sends requests; [`TestCluster::outcome`] returns its result.
    ///
    /// # Errors
    /// When the server rejects the pod.
    pub fn start_load(&self, pod: &str, arguments: &[&str]) -> Result<()> {
        let object = crate::objects::pod(pod, &[&["load"], arguments].concat(), "Never");
        self.create("/api/v1/namespaces/default/pods", &object).map(|_| ())
    }

    /// Waits for the result of a pod created by [`TestCluster::start_load`].
    ///
    /// # Errors
    /// At the time limit.
    pub fn outcome(&self, pod: &str) -> Result<Outcome> {
        let path = format!("/api/v1/namespaces/default/pods/{pod}/log");
        let mut outcome = None;
        self.wait(&format!("the result of pod {pod}"), || {
            let log = self.api.get(&path).ok().filter(|response| response.status == 200);
            outcome = log.and_then(|log| serde_json::from_slice::<Outcome>(&log.body).ok());
            outcome.is_some()
        })?;
        outcome.context("no result")
    }

    /// Path of the demo program.
    #[must_use]
    pub fn demo_program(&self) -> PathBuf {
        self.layout.bin().join("skep-demo")
    }

    /// Sends requests from the first node, outside of pods.
    ///
    /// # Errors
    /// When the client cannot be started or has no result.
    pub fn load_from_host(&self, arguments: &[&str]) -> Result<Outcome> {
        self.load_from_node(1, arguments)
    }

    /// Sends requests from a node, outside of pods.
    ///
    /// # Errors
    /// When the client cannot be started or has no result.
    pub fn load_from_node(&self, number: usize, arguments: &[&str]) -> Result<Outcome> {
        self.start_load_from_node(number, arguments)?.outcome()
    }

    /// As [`TestCluster::load_from_node`], in the background.
    ///
    /// # Errors
    /// When the client cannot be started.
    pub fn start_load_from_node(&self, number: usize, arguments: &[&str]) -> Result<LoadClient> {
        let mut client = xtask::run::command(self.demo_program());
        client.arg("load").args(arguments);
        LoadClient::start(on_node(&self.config, self.node(number)?, &client))
    }
}

pub(crate) fn with_arguments(config: Config, agent_args: &[&str]) -> Config {
    Config { agent_args: agent_args.iter().copied().map(String::from).collect(), ..config }
}

/// The cluster with nodes in network namespaces, on the networks of this test.
pub(crate) fn with_nodes(config: Config, agents: u8, networks: u8) -> Result<Config> {
    let lan: Lan = format!("10.210.{}.0/24", number::of_process()? * 4).parse()?;
    config.with_agents(agents, lan, networks)
}

/// The last lines of the logs of Skep's daemons.
fn logs(config: &Config, lines: usize) -> String {
    let own = processes(config).into_iter().filter(|process| process.program.starts_with("skep-"));
    own.map(|process| {
        format!("--- {}\n{}\n", process.name, xtask::proc::tail(&config.log(&process.name), lines))
    })
    .collect()
}

/// Free ports for the test with this number, below the range of ephemeral ports. While a killed server is down, the kernel could otherwise
/// assign its port to a client that connects to it.
fn free_ports(number: u32) -> Result<[u16; 7]> {
    const EACH: u32 = 18_000 / NUMBERS;
    let first = 12_000 + number * EACH;
    let mut free = (first..first + EACH)
        .filter_map(|port| u16::try_from(port).ok())
        .filter(|&port| skep_testing::port::is_free(port));
    let mut next = || free.next().context("no free port");
    Ok([next()?, next()?, next()?, next()?, next()?, next()?, next()?])
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // Removing the cluster deletes the logs.
            eprintln!("{}", logs(&self.config, 40));
        }
        // A cluster without nodes, or one that the test has removed, has no maps.
        let is_busy = busy::is_wanted() && self.config.pins().exists() && !std::thread::panicking();
        let checked = if is_busy { busy::check(&self.config) } else { Ok(()) };
        let _ = down::down(&self.config, false);
        assert!(checked.is_ok(), "{checked:?}");
    }
}
