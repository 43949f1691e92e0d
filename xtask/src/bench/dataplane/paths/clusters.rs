//! The clusters, with the same nodes and links: nodes 1 and 3 share a network, and node 2 is behind a router without routes to pods.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::load::{IMAGE, PORTS, SERVERS};
use super::peers::Peer;
use super::routes::Target;
use crate::api::{Api, condition};
use crate::at_end::AtEnd;
use crate::bench::container::Container;
use crate::cluster::lan;
use crate::cluster::{self, Config, down, new, up};
use crate::kernel;
use crate::layout::Layout;
use crate::proc::until;

const PODS: &str = "/api/v1/namespaces/default/pods";
const SERVICES: &str = "/api/v1/namespaces/default/services";
const POLICIES: &str = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
/// Time limit for a pod to run. Cilium compiles a program for its first pod.
const POD_TIMEOUT: Duration = Duration::from_secs(300);

/// A cluster, which is removed when this is dropped unless it is kept.
pub(super) struct Cluster {
    pub(super) config: Config,
    /// Whether it is Skep's.
    pub(super) is_skep: bool,
    api: Api,
    _removal: Option<AtEnd>,
}

/// A running pod with its Service.
pub(super) struct Pod {
    /// Its first container.
    pub(super) container: Container,
    pub(super) cluster_ip: Target,
    /// On the first node.
    pub(super) node_port: Target,
}

impl Cluster {
    /// Starts Skep. In a cluster that was kept, it starts the processes that do not run or whose program was rebuilt.
    pub(super) fn skep(layout: &Layout, dir: &Path, keep: bool) -> Result<Self> {
        let config = cluster::find(dir)?.map_or_else(|| configure(dir, "bench"), Ok)?;
        let removal = removal(&config, keep)?;
        let api = up::up(&config, layout)?;
        Self::with(config, true, api, removal)
    }

    /// Starts a peer in a folder below `parent`, unless that cluster was kept.
    pub(super) fn of_peer(
        layout: &Layout,
        peer: Peer,
        programs: &Path,
        parent: &Path,
        keep: bool,
    ) -> Result<Self> {
        let dir = &parent.join(peer.folder());
        let kept = cluster::find(dir)?;
        let config = kept.clone().map_or_else(|| configure(dir, "kube"), Ok)?;
        let removal = removal(&config, keep)?;
        if kept.is_none() {
            peer.start(layout, programs, &config)?;
        }
        let api = Api::open(&config.kubeconfig()).and_then(|api| api.list(PODS).map(|_| api));
        let api =
            api.with_context(|| format!("remove the cluster: cargo xtask down --dir {}", dir.display()))?;
        Self::with(config, false, api, removal)
    }

    fn with(config: Config, is_skep: bool, api: Api, removal: Option<AtEnd>) -> Result<Self> {
        // Otherwise closed connections fill the table of conntrack, for two minutes each. Skep's nodes use it beside a stateful firewall.
        for node in &config.nodes {
            set_sysctl(config.netns(node), "net/netfilter/nf_conntrack_tcp_timeout_time_wait", "1")?;
        }
        // The bridges stand for switches, which take no CPU time of the nodes for netfilter.
        if kernel::sysctl("net/bridge/bridge-nf-call-iptables").is_ok() {
            set_sysctl(Some(lan::namespace(&config)), "net/bridge/bridge-nf-call-iptables", "0")?;
        }
        Ok(Cluster { config, is_skep, api, _removal: removal })
    }

    /// Runs pods with both servers, each behind a Service. `pods` has their names and the numbers of their nodes.
    pub(super) fn run<const N: usize>(&self, pods: [(&str, &str); N]) -> Result<[Pod; N]> {
        let containers = SERVERS.map(|(name, words)| json!({"name": name, "image": IMAGE, "command": words}));
        for (name, node) in pods {
            let spec = json!({
                "nodeName": self.config.node(node)?.name, "containers": containers,
                "automountServiceAccountToken": false, "enableServiceLinks": false,
            });
            self.create(PODS, name, spec)?;
            let ports = PORTS.map(|port| json!({"name": format!("port-{port}"), "port": port}));
            self.create(
                SERVICES,
                name,
                json!({"type": "NodePort", "selector": {"app": name}, "ports": ports}),
            )?;
        }
        let all = pods.iter().map(|(name, _)| self.await_pod(name).with_context(|| format!("pod {name}")));
        all.collect::<Result<Vec<_>>>()?.try_into().ok().context("a pod is missing")
    }

    /// Isolates pods in both directions, and lets only `client` connect to `servers`.
    pub(super) fn isolate(&self, client: &str, servers: &[&str]) -> Result<()> {
        let selector =
            |apps: &[&str]| json!({"matchExpressions": [{"key": "app", "operator": "In", "values": apps}]});
        let (clients, ports) = (&[client][..], PORTS.map(|port| json!({"port": port})));
        for (pods, rules, side, peers) in
            [(clients, "egress", "to", servers), (servers, "ingress", "from", clients)]
        {
            let spec = json!({
                "podSelector": selector(pods), "policyTypes": ["Ingress", "Egress"],
                rules: [{side: [{"podSelector": selector(peers)}], "ports": ports}],
            });
            self.create(POLICIES, rules, spec)?;
        }
        Ok(())
    }

    /// Why an agent has chosen its host routing; empty if it does not answer.
    pub(super) fn routing_reason(&self, node: &str) -> String {
        let status =
            self.api.get(&format!("/api/v1/nodes/{node}/proxy/skep/status")).and_then(|r| r.success());
        status.unwrap_or_default()["hostRouting"]["reason"].as_str().unwrap_or_default().to_owned()
    }

    /// Creates an object unless it exists.
    fn create(&self, collection: &str, name: &str, spec: Value) -> Result<()> {
        if self.api.get(&format!("{collection}/{name}"))?.status == 404 {
            let object = json!({"metadata": {"name": name, "labels": {"app": name}}, "spec": spec});
            self.api.create(collection, &object)?.success()?;
        }
        Ok(())
    }

    fn await_pod(&self, name: &str) -> Result<Pod> {
        let get = |collection: &str| self.api.get(&format!("{collection}/{name}"))?.success();
        let mut pod = Value::Null;
        let is_ready = until(POD_TIMEOUT, || {
            pod = get(PODS).unwrap_or_default();
            condition(&pod, "Ready") == Some("True")
        });
        ensure!(is_ready, "not Ready within {} s: {}", POD_TIMEOUT.as_secs(), pod["status"]);
        let container = Container::of_pod(&self.config, &pod)?;
        container.set_up_tcp()?;
        let spec = &get(SERVICES)?["spec"];
        let address = spec["clusterIP"].as_str().context("its Service has no ClusterIP")?.to_owned();
        let ports =
            serde_json::from_value(json!([spec["ports"][0]["nodePort"], spec["ports"][1]["nodePort"]]))?;
        let node_port = Target { address: self.config.node("1")?.ip.to_string(), ports };
        Ok(Pod { container, cluster_ip: Target { address, ports: PORTS }, node_port })
    }
}

/// A new cluster. It has no IPv6, which that of Kubernetes lacks.
fn configure(dir: &Path, name: &str) -> Result<Config> {
    new::cluster(dir, name, Some((3, 2)), None, |config| Ok(config.ipv4_only()))
}

fn removal(config: &Config, keep: bool) -> Result<Option<AtEnd>> {
    if !keep {
        return down::at_end(config).map(Some);
    }
    eprintln!("This cluster is kept, and the next run uses it. To remove it:");
    eprintln!("  cargo xtask down --dir {}", config.dir.display());
    Ok(None)
}

fn set_sysctl(netns: Option<PathBuf>, name: &str, value: &str) -> Result<()> {
    kernel::in_netns(netns.as_deref(), || kernel::set_sysctl(name, value))?
}
