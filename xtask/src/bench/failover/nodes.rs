//! Skep's nodes, with a pool, a pod on each node, and two Services of type LoadBalancer.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::round::{Event, Group, Machine};
use crate::api::{Api, condition, elements};
use crate::at_end::AtEnd;
use crate::bench::scratch::kill_at_end;
use crate::cluster::containerd::DEMO_IMAGE;
use crate::cluster::program::{self, AGENT, START_TIMEOUT, on_node, process_name};
use crate::cluster::{Config, Node, servers, up};
use crate::kernel;
use crate::layout::Layout;
use crate::proc::{Process, daemon, until};
use crate::run::command;

/// Port of both Services.
pub const PORT: u16 = 443;
/// Port of the pods.
pub(super) const POD_PORT: u16 = 8080;
pub(in crate::bench) const PODS: &str = "/api/v1/namespaces/default/pods";
pub(super) const SERVICES: &str = "/api/v1/namespaces/default/services";

/// The nodes of a cluster with one network. Each pod has the name of its node.
pub struct Nodes<'a> {
    config: &'a Config,
    layout: &'a Layout,
    api: &'a Api,
    machines: Vec<Machine>,
    /// Addresses of the Service `local`, which has that `externalTrafficPolicy`; IPv4 first.
    pub local: Vec<IpAddr>,
    /// The same for the Service `cluster`.
    pub cluster: Vec<IpAddr>,
}

impl<'a> Nodes<'a> {
    /// Creates pool, pods and Services, and waits until all nodes know them.
    ///
    /// # Errors
    /// When the server rejects an object, and at the time limit.
    pub fn deploy(config: &'a Config, layout: &'a Layout, api: &'a Api) -> Result<Self> {
        up::create_pool(config, api)?;
        let mut machines = Vec::new();
        for node in &config.nodes {
            machines.push(Machine::new(&node.name, config.netns(node).context("the node is the machine")?)?);
            let container = json!({"name": "web", "image": DEMO_IMAGE});
            let spec = json!({"nodeName": node.name, "containers": [container], "automountServiceAccountToken": false});
            api.create(
                PODS,
                &json!({"metadata": {"name": node.name, "labels": {"app": "web"}}, "spec": spec}),
            )?
            .success()?;
        }
        let (local, cluster) = (create_service(api, "Local")?, create_service(api, "Cluster")?);
        let nodes = Nodes { config, layout, api, machines, local, cluster };
        config.nodes.iter().try_for_each(|node| nodes.await_node(node))?;
        Ok(nodes)
    }

    /// Does `work` in the circumstances that an event has in all its rounds: under load, or without servers.
    ///
    /// # Errors
    /// Those of `work`, and when a process does not start.
    pub fn amid<T>(&self, event: Event, work: impl FnOnce() -> Result<T>) -> Result<T> {
        match event {
            Event::Load => {
                let _loops = saturate(self.config)?;
                work()
            }
            Event::NoServers => {
                self.kill_servers()?;
                let outcome = work()?;
                servers::start_all(self.config, self.layout)?;
                Ok(outcome)
            }
            _ => work(),
        }
    }

    fn kill(&self, name: &str) -> Result<()> {
        end_process(self.config, name, Signal::SIGKILL)
    }

    fn kill_servers(&self) -> Result<()> {
        self.config.all_servers().try_for_each(|server| self.kill(&server.name))
    }

    fn start_agent(&self, node: &Node) -> Result<()> {
        program::start(&AGENT, self.config, node, self.layout)?;
        self.await_node(node)
    }

    /// Waits until a node's agent knows all addresses, and its pod answers.
    fn await_node(&self, node: &Node) -> Result<()> {
        let (name, count) = (&node.name, self.local.len() + self.cluster.len());
        let status = format!("/api/v1/nodes/{name}/proxy/skep/status");
        await_object(self.api, &status, |status| elements(&status["addresses"]).len() == count)?;
        let answers = |pod: &Value| {
            let ip = pod["status"]["podIP"].as_str().and_then(|ip| ip.parse().ok());
            let get =
                |ip| skep_images::load::get(SocketAddr::new(ip, POD_PORT), "/", Duration::from_millis(200));
            condition(pod, "Ready") == Some("True") && ip.is_some_and(|ip| get(ip).is_ok())
        };
        await_object(self.api, &format!("{PODS}/{name}"), answers).map(drop)
    }

    fn cordon(&self, node: &Node, is_cordoned: bool) -> Result<()> {
        let patch = json!({"spec": {"unschedulable": is_cordoned}});
        self.api.merge(&format!("/api/v1/nodes/{}", node.name), &patch)?.success().map(drop)
    }

    /// Sets the label of a node's pod by which the Services select it.
    fn label(&self, node: &Node, app: &str) -> Result<()> {
        let patch = json!({"metadata": {"labels": {"app": app}}});
        self.api.merge(&format!("{PODS}/{}", node.name), &patch)?.success().map(drop)
    }
}

impl Group for Nodes<'_> {
    fn config(&self) -> &Config {
        self.config
    }

    fn machines(&self) -> &[Machine] {
        &self.machines
    }

    /// The addresses take turns, so that two rounds have both families and both Services. During a gap, the holder of `cluster` would
    /// send requests to the node that is cut off.
    fn target(&self, event: Event, number: usize) -> SocketAddr {
        let is_local = matches!(event, Event::Endpoint | Event::Gap) || matches!(number % 4, 0 | 3);
        let addresses = if is_local { &self.local } else { &self.cluster };
        SocketAddr::new(addresses[number % addresses.len()], PORT)
    }

    fn period(&self) -> Duration {
        Duration::from_millis(100)
    }

    fn strike(&self, event: Event, holder: usize) -> Result<()> {
        let node = &self.config.nodes[holder];
        match event {
            Event::Power => {
                self.kill(&process_name(AGENT.name, node))?;
                let forget =
                    || skep_dataplane::remove_all(Path::new("/sys/fs/bpf"), &self.config.name, &node.name);
                kernel::in_netns(Some(&self.machines[holder].netns), forget)??;
                Ok(())
            }
            Event::Agent => self.kill(&process_name(AGENT.name, node)),
            Event::Cordon => self.cordon(node, true),
            Event::Endpoint => self.label(node, "none"),
            Event::Servers => self.kill_servers(),
            Event::Link | Event::Partition | Event::Load | Event::NoServers | Event::Gap => Ok(()),
        }
    }

    fn restore(&self, event: Event, holder: usize) -> Result<()> {
        let node = &self.config.nodes[holder];
        match event {
            Event::Power | Event::Agent => self.start_agent(node),
            Event::Cordon => self.cordon(node, false),
            Event::Endpoint => self.label(node, "web"),
            Event::Servers => servers::start_all(self.config, self.layout).map(drop),
            Event::Link | Event::Partition | Event::Load | Event::NoServers | Event::Gap => Ok(()),
        }
    }
}

/// Starts busy loops on all CPUs, which end when the result is dropped.
pub(super) fn saturate(config: &Config) -> Result<Vec<AtEnd>> {
    // The loops also end with this process.
    let mut busy = command("sh");
    busy.args(["-c", &format!("while kill -0 {}; do :; done", std::process::id())]);
    // In the cgroups of the agents and in that of this process, since the kernel divides the CPUs among cgroups first.
    let mut places: Vec<_> = config.nodes.iter().map(|node| on_node(config, node, &busy)).collect();
    places.push(busy);
    let all = places.iter().cycle().take(places.len() * 2 * thread::available_parallelism()?.get());
    all.map(|busy| kill_at_end(daemon(busy, &config.log("load"))?)).collect()
}

/// Sends a signal to the cluster's process with this name, and waits until it is gone.
pub(in crate::bench) fn end_process(config: &Config, name: &str, signal: Signal) -> Result<()> {
    let process =
        Process::read(&config.pid_file(name))?.with_context(|| format!("{name} was never started"))?;
    process.signal(signal);
    ensure!(process.wait_gone(START_TIMEOUT), "{name} survived {signal}");
    Ok(())
}

/// Creates a Service that is named after its `externalTrafficPolicy`; returns its addresses.
fn create_service(api: &Api, policy: &str) -> Result<Vec<IpAddr>> {
    let name = policy.to_lowercase();
    let spec = json!({
        "type": "LoadBalancer", "externalTrafficPolicy": policy, "ipFamilyPolicy": "PreferDualStack",
        "selector": {"app": "web"}, "ports": [{"port": PORT, "targetPort": POD_PORT}],
    });
    api.create(SERVICES, &json!({"metadata": {"name": name}, "spec": spec}))?.success()?;
    let is_complete =
        |service: &Value| addresses(service).len() == elements(&service["spec"]["ipFamilies"]).len();
    Ok(addresses(&await_object(api, &format!("{SERVICES}/{name}"), is_complete)?))
}

/// The addresses in the status of a Service, IPv4 first.
#[must_use]
pub fn addresses(service: &Value) -> Vec<IpAddr> {
    let ingress = elements(&service["status"]["loadBalancer"]["ingress"]).iter();
    let mut addresses: Vec<IpAddr> = ingress.filter_map(|one| one["ip"].as_str()?.parse().ok()).collect();
    addresses.sort();
    addresses
}

/// Reads an object until it is as expected.
pub(in crate::bench) fn await_object(
    api: &Api,
    path: &str,
    is_expected: impl Fn(&Value) -> bool,
) -> Result<Value> {
    let mut object = Ok(Value::Null);
    let in_time = until(START_TIMEOUT, || {
        object = api.get(path).and_then(|response| response.success());
        object.as_ref().is_ok_and(&is_expected)
    });
    let object = object.with_context(|| path.to_owned())?;
    ensure!(in_time, "{path} was not as expected within {} s: {object}", START_TIMEOUT.as_secs());
    Ok(object)
}
