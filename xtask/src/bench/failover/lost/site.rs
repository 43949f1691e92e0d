//! A cluster of three nodes on one network. Each node has a backend of one Service, and a pod in which clients run.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use super::super::nodes::{POD_PORT, PODS, SERVICES, await_object};
use super::traffic::{BATCHES, Client};
use crate::api::{Api, condition, elements};
use crate::at_end::AtEnd;
use crate::bench::container::Container;
use crate::cluster::containerd::DEMO_IMAGE;
use crate::cluster::{Config, Node, down, new, up};
use crate::kubernetes;
use crate::layout::Layout;
use crate::run::command;
use crate::ui::Step;

/// Number of nodes, and so of backends.
pub(super) const NODES: usize = 3;
/// Index of the node that is lost. The first one has Kubernetes' control plane.
const VICTIM: usize = 2;
/// Index of the node whose gateway gets requests. It has to notice a loss without the traffic of the first node's client.
const GATEWAY: usize = 1;
const PORT: u16 = 80;
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices?labelSelector=kubernetes.io/service-name%3Dweb";

/// The cluster, which is removed when this is dropped. Each backend has the name of its node.
pub(super) struct Site<'a> {
    pub(super) layout: &'a Layout,
    pub(super) config: Config,
    pub(super) api: Api,
    pub(super) is_skep: bool,
    /// The ClusterIP with its port.
    pub(super) service: SocketAddr,
    /// The pods for clients, in the order of the nodes.
    pub(super) pods: Vec<Container>,
    /// The node port of the gateway, if the cluster has one.
    gateway: Option<SocketAddr>,
    _removal: AtEnd,
}

impl<'a> Site<'a> {
    pub(super) fn skep(layout: &'a Layout, dir: &Path, gateway: bool) -> Result<Self> {
        let config = Config { gateway, ..configure(dir, "lost")? };
        let removal = down::at_end(&config)?;
        let api = up::up(&config, layout)?;
        Self::deploy(layout, config, api, true, removal)
    }

    /// Kubernetes with kube-proxy, from the folder `programs`.
    pub(super) fn kubernetes(layout: &'a Layout, programs: &Path, dir: &Path) -> Result<Self> {
        let config = configure(dir, "kube")?;
        let removal = down::at_end(&config)?;
        let cluster = kubernetes::Cluster::start(layout, programs, config.clone(), true)?;
        cluster.install_plugin()?;
        cluster.start_proxies()?;
        cluster.await_nodes()?;
        Self::deploy(layout, config, cluster.api.clone(), false, removal)
    }

    fn deploy(layout: &'a Layout, config: Config, api: Api, is_skep: bool, removal: AtEnd) -> Result<Self> {
        let step = Step::begin("starting pods and their Service");
        let client = |node: &Node| format!("client-{}", node.name);
        for node in &config.nodes {
            api.create(PODS, &pod(&node.name, node, "serve"))?.success()?;
            api.create(PODS, &pod(&client(node), node, "sleep"))?.success()?;
        }
        let spec = json!({"selector": {"app": "serve"}, "ports": [{"port": PORT, "targetPort": POD_PORT}]});
        let service = api.create(SERVICES, &json!({"metadata": {"name": "web"}, "spec": spec}))?.success()?;
        let ip: IpAddr = serde_json::from_value(service["spec"]["clusterIP"].clone())?;
        let gateway = config.gateway.then(|| expose(&config, &api)).transpose()?;
        let container = |node: &Node| {
            let is_ready = |pod: &Value| condition(pod, "Ready") == Some("True");
            Container::of_pod(&config, &await_object(&api, &format!("{PODS}/{}", client(node)), is_ready)?)
        };
        let pods = config.nodes.iter().map(container).collect::<Result<_>>()?;
        step.done("");
        Ok(Site {
            layout,
            config,
            api,
            is_skep,
            service: (ip, PORT).into(),
            pods,
            gateway,
            _removal: removal,
        })
    }

    /// The node that is lost.
    pub(super) fn victim(&self) -> &Node {
        &self.config.nodes[VICTIM]
    }

    /// A client of the ClusterIP in a pod, with a time limit of a second.
    pub(super) fn client(&self, pod: &Container, rate: u64) -> Client {
        let mut demo = pod.enter();
        demo.arg("sh").args(BATCHES).arg(self.layout.bin().join("skep-demo"));
        Client { demo, target: self.service, rate, timeout_ms: 1000 }
    }

    /// A client of the gateway outside the cluster. It waits long enough for the gateway to try another backend.
    pub(super) fn gateway_client(&self, rate: u64) -> Option<Client> {
        let mut demo = command("sh");
        demo.args(BATCHES).arg(self.layout.bin().join("skep-demo"));
        Some(Client { demo, target: self.gateway?, rate, timeout_ms: 5000 })
    }

    /// Waits until the controllers have seen the victim as Ready. Before that, Kubernetes would not notice another loss.
    pub(super) fn await_recovery(&self) -> Result<()> {
        let is_well = |node: &Value| {
            condition(node, "Ready") == Some("True") && elements(&node["spec"]["taints"]).is_empty()
        };
        await_object(&self.api, &format!("/api/v1/nodes/{}", self.victim().name), is_well).map(drop)
    }

    /// Whether the API has stopped listing the victim's backend as ready.
    pub(super) fn has_noticed(&self) -> Result<bool> {
        let slices = self.api.list(SLICES)?;
        let mut endpoints = slices.iter().flat_map(|slice| elements(&slice["endpoints"]));
        Ok(!endpoints
            .any(|one| one["nodeName"] == *self.victim().name && one["conditions"]["ready"] != false))
    }
}

/// A new cluster. It has no IPv6, which that of Kubernetes lacks.
fn configure(dir: &Path, name: &str) -> Result<Config> {
    new::cluster(dir, name, Some((NODES.try_into()?, 1)), None, |config| Ok(config.ipv4_only()))
}

/// A pod that runs this mode of the demo image. Without a request, it would get hardly any time on busy CPUs.
fn pod(name: &str, node: &Node, mode: &str) -> Value {
    let resources = json!({"requests": {"cpu": "250m"}});
    let container = json!({"name": mode, "image": DEMO_IMAGE, "args": [mode], "resources": resources});
    json!({
        "metadata": {"name": name, "labels": {"app": mode, "pod": name}},
        "spec": {"nodeName": node.name, "containers": [container], "automountServiceAccountToken": false},
    })
}

/// Creates an Ingress for the Service. Returns the node port at which one node's own gateway pod serves it.
fn expose(config: &Config, api: &Api) -> Result<SocketAddr> {
    let backend = json!({"service": {"name": "web", "port": {"number": PORT}}});
    let spec = json!({"ingressClassName": "skep", "defaultBackend": backend});
    let ingresses = "/apis/networking.k8s.io/v1/namespaces/default/ingresses";
    api.create(ingresses, &json!({"metadata": {"name": "web"}, "spec": spec}))?.success()?;
    let service = await_object(api, "/api/v1/namespaces/kube-system/services/skep-ingress", |_| true)?;
    let port = service["spec"]["ports"][0]["nodePort"].as_u64().context("the gateway has no node port")?;
    Ok((config.nodes[GATEWAY].ip, u16::try_from(port)?).into())
}
