//! Who sends to whom on each path, and what Skep is compared with.

use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Context, Result};

use super::Part;
use super::clusters::{Cluster, Pod};
use super::container::Container;
use super::load::{PORTS, SERVERS};
use crate::cluster::{Config, containerd, lan};
use crate::proc::{self, Process};
use crate::ui::Step;

/// The pods of both clusters, with the numbers of their nodes.
const PODS: [(&str, &str); 4] = [("client", "1"), ("local", "1"), ("routed", "3"), ("tunnel", "2")];
/// Further pods of Skep.
const ISOLATED: [(&str, &str); 2] = [("isolated-client", "1"), ("isolated", "1")];

/// Where a client finds the [`SERVERS`].
#[derive(Clone)]
pub(super) struct Target {
    pub(super) address: String,
    pub(super) ports: [u16; 2],
}

/// A client and its server.
#[derive(Clone)]
pub(super) struct Route {
    pub(super) from: Container,
    pub(super) to: Target,
    /// The cluster on whose links the packets travel.
    pub(super) config: Config,
    /// The interfaces that send what the client sends, sorted: those of the networks between the nodes, and `vxlan` for the tunnel of node 1.
    pub(super) links: &'static [&'static str],
    /// Whether Skep's programs run for it.
    pub(super) is_skep: bool,
}

/// A path in Skep, and the routes beside it.
pub(super) struct Comparison {
    pub(super) part: Part,
    pub(super) name: &'static str,
    pub(super) ours: Route,
    pub(super) others: Vec<Other>,
    /// Routes that network policies must close.
    pub(super) closed: Vec<Route>,
}

/// What Skep is compared with.
pub(super) struct Other {
    pub(super) name: &'static str,
    pub(super) route: Route,
}

impl Comparison {
    /// The measured routes with their names, Skep's first.
    pub(super) fn routes(&self) -> impl Iterator<Item = (&'static str, &Route)> {
        [("Skep", &self.ours)].into_iter().chain(self.others.iter().map(|other| (other.name, &other.route)))
    }
}

/// Runs the pods with the image in the archive `image`, and returns all comparisons.
pub(super) fn deploy(skep: &Cluster, kubernetes: &Cluster, image: &Path) -> Result<Vec<Comparison>> {
    let step = Step::begin("starting pods with nginx, wrk and iperf3");
    for cluster in [skep, kubernetes] {
        containerd::import(&cluster.config, &[image.to_owned()])?;
    }
    skep.isolate(ISOLATED[0].0, ISOLATED[1].0)?;
    let (our_pods, their_pods) = (skep.run(PODS)?, kubernetes.run(PODS)?);
    let [isolated_client, isolated_server] = skep.run(ISOLATED)?;
    // Programs outside the clusters run in containers of Kubernetes, whose cgroups are like those of Skep's pods, but without its programs.
    let [client, local, routed, _] = &their_pods;
    let loopback = Target { address: Ipv4Addr::LOCALHOST.to_string(), ports: PORTS };
    let loopback = route(kubernetes, &client.container.with_network(local.container.netns()), &loopback, &[]);
    let server = start_host(&kubernetes.config, &routed.container)?;
    let hosts = route(kubernetes, &outside(kubernetes, &client.container)?, &server, &["to-server"]);
    let ours = routes(skep, &our_pods, &client.container)?;
    let theirs = routes(kubernetes, &their_pods, &client.container)?;
    step.done("");

    let paths = [
        (Part::SameNode, "same node", Some(Other { name: "loopback", route: loopback })),
        (Part::Routed, "routed", Some(Other { name: "two hosts", route: hosts })),
        (Part::Tunnel, "tunnel", None),
        (Part::NodePort, "NodePort", None),
        (Part::NodePort, "NodePort, hop", None),
    ];
    let within_node = |from: &Pod, to: &Pod| route(skep, &from.container, &to.cluster_ip, &[]);
    let [client, local, ..] = &our_pods;
    let isolated = Comparison {
        part: Part::Isolated,
        name: "isolated pods",
        ours: within_node(&isolated_client, &isolated_server),
        others: vec![Other { name: "no policy", route: within_node(client, local) }],
        closed: vec![within_node(client, &isolated_server), within_node(&isolated_client, local)],
    };
    let with_rules = [(Part::OtherRules, "rules for others"), (Part::PodRules, "rules for pods")];
    let with_rules = with_rules.map(|(part, name)| {
        let others = vec![Other { name: "kube-proxy", route: theirs[1].clone() }];
        Comparison { part, name, ours: ours[1].clone(), others, closed: Vec::new() }
    });
    let all = paths.into_iter().zip(ours).zip(theirs).map(|(((part, name, limit), ours), route)| {
        let others = [Other { name: "kube-proxy", route }].into_iter().chain(limit).collect();
        Comparison { part, name, ours, others, closed: Vec::new() }
    });
    Ok(all.chain([isolated]).chain(with_rules).collect())
}

/// The routes that both clusters have: to the same node, routed, by tunnel, and through a node port to a pod on that node and on another.
/// `neutral` is the container of the client outside.
fn routes(
    cluster: &Cluster,
    [client, local, routed, tunnel]: &[Pod; 4],
    neutral: &Container,
) -> Result<[Route; 5]> {
    let outside = outside(cluster, neutral)?;
    Ok([
        route(cluster, &client.container, &local.cluster_ip, &[]),
        route(cluster, &client.container, &routed.cluster_ip, &["to-node-3"]),
        route(cluster, &client.container, &tunnel.cluster_ip, &["lan-1", "to-node-2", "vxlan"]),
        route(cluster, &outside, &local.node_port, &["to-node-1"]),
        route(cluster, &outside, &routed.node_port, &["to-node-1", "to-node-3"]),
    ])
}

fn route(cluster: &Cluster, from: &Container, to: &Target, links: &'static [&'static str]) -> Route {
    Route {
        from: from.clone(),
        to: to.clone(),
        config: cluster.config.clone(),
        links,
        is_skep: cluster.is_skep,
    }
}

/// A client on the network of node 1, in `container`.
fn outside(cluster: &Cluster, container: &Container) -> Result<Container> {
    let client = container.with_network(lan::external_client(&cluster.config)?);
    client.set_up_tcp()?;
    Ok(client)
}

/// Starts the servers on a host beside node 1, in `container`, unless they run.
fn start_host(config: &Config, container: &Container) -> Result<Target> {
    let server = container.with_network(lan::external_server(config)?);
    server.set_up_tcp()?;
    for (name, words) in SERVERS {
        let file = config.pid_file(name);
        if !Process::read(&file)?.is_some_and(|process| process.alive()) {
            proc::daemon(&server.command(words), &config.log(name))?.write(&file)?;
        }
    }
    let address = config.lan.context("the cluster has no network")?.external_server();
    Ok(Target { address: address.to_string(), ports: PORTS })
}
