//! Demo servers on given nodes, and checks that they can be reached from pods and nodes.

use std::fs;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_images::load::Outcome;
use xtask::api::elements;
use xtask::cluster::program::on_node;
use xtask::kernel;
use xtask::run::{command, text};

use crate::{TestCluster, objects};

/// Number of requests for each protocol.
const REQUESTS: u64 = 30;

/// A demo server in a pod on a given node.
pub struct Server {
    /// The node's number.
    pub node: usize,
    /// The pod's name.
    pub name: String,
    /// The pod's addresses, the primary one first.
    pub ips: Vec<IpAddr>,
}

impl Server {
    /// Creates a pod on a node and waits until it is Ready. `change` can modify the pod's object before.
    ///
    /// # Errors
    /// When the server rejects it, it is on another node, or is not Ready in time.
    pub fn start(cluster: &TestCluster, node: usize, change: impl FnOnce(&mut Value)) -> Result<Self> {
        let mut pod = objects::pod(&format!("on-{node}"), &["serve", "--port", "8080"], "Always");
        pod["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": cluster.node(node)?.name});
        change(&mut pod);
        let name = pod["metadata"]["name"].as_str().context("a pod without a name")?.to_owned();
        cluster.create("/api/v1/namespaces/default/pods", &pod)?;
        let pod = cluster.wait_pod_ready(&name)?;
        ensure!(pod["spec"]["nodeName"] == cluster.node(node)?.name.as_str(), "{pod}");
        let ips = strings(&pod["status"]["podIPs"], "ip");
        let ips: Vec<IpAddr> = ips.iter().map(|ip| ip.parse()).collect::<Result<_, _>>()?;
        let first = ips.first().context("a pod without address")?;
        ensure!(pod["status"]["podIP"] == first.to_string(), "{pod}");
        Ok(Server { node, name, ips })
    }

    /// Its addresses with the port.
    pub fn targets(&self) -> impl Iterator<Item = SocketAddr> {
        self.ips.iter().map(|ip| SocketAddr::new(*ip, 8080))
    }

    /// Opens a connection from its pod.
    ///
    /// # Errors
    /// When the pod has no process, or the connection fails.
    pub fn connect(&self, cluster: &TestCluster, target: SocketAddr) -> Result<TcpStream> {
        Ok(kernel::in_netns(Some(&self.netns(cluster)?), || TcpStream::connect(target))??)
    }

    /// The network namespace of its pod.
    ///
    /// # Errors
    /// When the pod has no process.
    pub fn netns(&self, cluster: &TestCluster) -> Result<PathBuf> {
        let (variable, cgroup) =
            (format!("POD_NAME={}\0", self.name), format!("/skep/{}/", cluster.config.name));
        let has =
            |file, part: &str| String::from_utf8_lossy(&fs::read(file).unwrap_or_default()).contains(part);
        let mut processes = fs::read_dir("/proc")?.flatten().map(|process| process.path());
        let found =
            processes.find(|at| has(at.join("environ"), &variable) && has(at.join("cgroup"), &cgroup));
        Ok(found.with_context(|| format!("pod {} has no process", self.name))?.join("ns/net"))
    }

    /// Runs the demo program in its pod; returns the output.
    ///
    /// # Errors
    /// When it fails.
    pub fn run(&self, cluster: &TestCluster, arguments: &[&str]) -> Result<String> {
        cluster.kubectl(&[&["exec", &self.name, "--", "/skep-demo"], arguments].concat())
    }

    /// Sends requests to `target` from its pod and from its node, over TCP and over UDP with connected and unconnected sockets.
    /// Only the pods `names` may respond.
    ///
    /// # Errors
    /// When a request fails or another pod responds.
    pub fn reaches(&self, cluster: &TestCluster, target: SocketAddr, names: &[&str]) -> Result<()> {
        let pod =
            |words: &[&str]| Ok(serde_json::from_str(&self.run(cluster, &[&["load"], words].concat())?)?);
        send_all(target, names, pod).with_context(|| format!("from pod {}", self.name))?;
        node_reaches(cluster, self.node, target, names)
    }
}

/// As [`Server::reaches`], but only from a node.
///
/// # Errors
/// When a request fails or another pod responds.
pub fn node_reaches(cluster: &TestCluster, node: usize, target: SocketAddr, names: &[&str]) -> Result<()> {
    send_all(target, names, |words| cluster.load_from_node(node, words))
        .with_context(|| format!("from node {node}"))
}

fn send_all(target: SocketAddr, names: &[&str], load: impl Fn(&[&str]) -> Result<Outcome>) -> Result<()> {
    let (target, requests) = (target.to_string(), REQUESTS.to_string());
    let modes: [&[&str]; 3] = [&[], &["--udp"], &["--udp", "--unconnected"]];
    for mode in modes {
        let outcome = load(&[&[target.as_str(), "--requests", &requests], mode].concat())?;
        let answered: u64 = names.iter().filter_map(|name| outcome.answered.get(*name)).sum();
        ensure!((answered, outcome.failed) == (REQUESTS, 0), "{target} {mode:?}: {outcome:?}");
    }
    Ok(())
}

/// Runs a program on a node, outside of pods; returns the output. `words` are its arguments, separated by spaces.
///
/// # Errors
/// When it fails.
pub fn on(cluster: &TestCluster, node: usize, program: &str, words: &str) -> Result<String> {
    let mut inner = command(program);
    inner.args(words.split(' '));
    text(&mut on_node(&cluster.config, cluster.node(node)?, &inner))
}

/// Runs the demo program on a node, as [`on`].
///
/// # Errors
/// When it fails.
pub fn demo_on(cluster: &TestCluster, node: usize, words: &str) -> Result<String> {
    on(cluster, node, &cluster.demo_program().display().to_string(), words)
}

/// Changes the routes of node 1 while the agents of both nodes are stopped, starts them again, and waits until the routes are
/// repaired. The route `lost` is removed, `stale` is one to a node that no longer exists, and `foreign` belongs to another
/// program. `family` is an option of `ip`, `-4` or `-6`.
///
/// # Errors
/// When the agents do not repair the routes in time.
///
/// # Panics
/// When the route `lost` did not exist, or the agents change that of another program.
pub fn agents_repair_routes(
    cluster: &TestCluster,
    [family, range]: [&str; 2],
    lost: &str,
    [stale, foreign]: [&str; 2],
) -> Result<()> {
    let ip = |words: &str| on(cluster, 1, "ip", &format!("{family} {words}"));
    let routes = || ip(&format!("route show root {range}"));
    assert!(routes()?.contains(lost), "{}", routes()?);
    ip(&format!("route add unreachable {stale} proto 83"))?;
    ip(&format!("route add unreachable {foreign}"))?;
    ip(&format!("route flush root {range} {lost}"))?;
    assert!(!routes()?.contains(lost), "{}", routes()?);
    for number in [1, 2] {
        cluster.start_agent_on(number)?;
    }
    cluster.wait("the agents to repair the routes", || {
        routes().is_ok_and(|routes| routes.contains(lost) && !routes.contains(stale))
    })?;
    assert!(routes()?.contains(foreign), "{}", routes()?);
    Ok(())
}

/// A field of each item of a list; the items themselves if `field` is empty.
#[must_use]
pub fn strings(list: &Value, field: &str) -> Vec<String> {
    let all = elements(list);
    let one = |item: &Value| if field.is_empty() { item.clone() } else { item[field].clone() };
    all.iter().filter_map(|item| one(item).as_str().map(str::to_owned)).collect()
}
