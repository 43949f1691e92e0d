//! Who sends to whom on each path, and what Skep is compared with.

use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Context, Result};

use super::Part;
use super::clusters::{Cluster, Pod};
use super::load::{PORTS, SERVERS};
use super::peers::Peer;
use crate::bench::container::Container;
use crate::cluster::{Config, containerd, lan};
use crate::proc::{self, Process};
use crate::ui::Step;

/// The pods of both clusters, with the numbers of their nodes.
const PODS: [(&str, &str); 4] = [("client", "1"), ("local", "1"), ("routed", "3"), ("tunnel", "2")];
/// Further pods of the clusters that enforce network policies.
const ISOLATED: [(&str, &str); 3] = [("isolated-client", "1"), ("isolated", "1"), ("isolated-routed", "3")];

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
    pub(super) links: Vec<&'static str>,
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

/// Runs the pods with the image in the archive `image`, and returns all comparisons with a peer, whose cluster is `other`.
pub(super) fn deploy(skep: &Cluster, other: &Cluster, peer: Peer, image: &Path) -> Result<Vec<Comparison>> {
    let step = Step::begin(format!("starting pods with nginx, wrk and iperf3 beside {}", peer.name()));
    for cluster in [skep, other] {
        containerd::import(&cluster.config, &[image.to_owned()])?;
    }
    let (our_pods, their_pods) = (skep.run(PODS)?, other.run(PODS)?);
    // Programs outside the clusters run in containers of the peer, whose cgroups are like those of Skep's pods, but without its programs.
    let [client, local, routed, _] = &their_pods;
    let neutral = match peer {
        // It has such programs too.
        Peer::CiliumTuned => {
            client.container.with_cgroup(&Path::new("skep").join(&other.config.name).join("outside"))?
        }
        _ => client.container.clone(),
    };
    let ours = routes(skep, &our_pods, &neutral, false)?;
    let theirs = routes(other, &their_pods, &neutral, peer.always_tunnels())?;
    let compare = |part, name, ours: &Route, theirs: &Route| {
        let others = vec![Other { name: peer.name(), route: theirs.clone() }];
        Comparison { part, name, ours: ours.clone(), others, closed: Vec::new() }
    };
    let paths = [
        (Part::SameNode, "same node"),
        (Part::Routed, "routed"),
        (Part::Tunnel, "tunnel"),
        (Part::NodePort, "NodePort"),
        (Part::NodePort, "NodePort, hop"),
    ];
    let pairs = paths.into_iter().zip(ours.iter().zip(&theirs));
    let mut all: Vec<_> =
        pairs.map(|((part, name), (ours, theirs))| compare(part, name, ours, theirs)).collect();
    let (our_isolated, mut closed) = isolated(skep, &our_pods, false)?;
    if peer == Peer::KubeProxy {
        let loopback = Target { address: Ipv4Addr::LOCALHOST.to_string(), ports: PORTS };
        let loopback = route(other, &neutral.with_network(local.container.netns()), &loopback, &[], false);
        all[0].others.push(Other { name: "loopback", route: loopback });
        let server = start_host(&other.config, &routed.container)?;
        let hosts = route(other, &outside(other, &neutral)?, &server, &["to-server"], false);
        all[1].others.push(Other { name: "two hosts", route: hosts });
        let ([isolated, _], others) =
            (our_isolated, vec![Other { name: "no policy", route: ours[0].clone() }]);
        all.push(Comparison { part: Part::Isolated, name: "isolated pods", ours: isolated, others, closed });
        all.push(compare(Part::OtherRules, "rules for others", &ours[1], &theirs[1]));
        all.push(compare(Part::PodRules, "rules for pods", &ours[1], &theirs[1]));
    } else {
        let (their_isolated, their_closed) = isolated(other, &their_pods, peer.always_tunnels())?;
        closed.extend(their_closed);
        all.push(Comparison {
            closed,
            ..compare(Part::Isolated, "isolated pods", &our_isolated[0], &their_isolated[0])
        });
        all.push(compare(Part::Isolated, "isolated, routed", &our_isolated[1], &their_isolated[1]));
    }
    // Without a tunnel, it does not reach the node behind the router.
    all.retain(|comparison| peer != Peer::CiliumTuned || comparison.part != Part::Tunnel);
    step.done("");
    Ok(all)
}

/// The routes that all clusters have: to the same node, routed, by tunnel, and through a node port to a pod on that node and on another.
/// `neutral` is the container of the client outside. With `tunnels`, the cluster also has a tunnel within a network.
fn routes(
    cluster: &Cluster,
    [client, local, routed, tunnel]: &[Pod; 4],
    neutral: &Container,
    tunnels: bool,
) -> Result<[Route; 5]> {
    let outside = outside(cluster, neutral)?;
    Ok([
        route(cluster, &client.container, &local.cluster_ip, &[], false),
        route(cluster, &client.container, &routed.cluster_ip, &["to-node-3"], tunnels),
        route(cluster, &client.container, &tunnel.cluster_ip, &["lan-1", "to-node-2"], true),
        route(cluster, &outside, &local.node_port, &["to-node-1"], false),
        route(cluster, &outside, &routed.node_port, &["to-node-1", "to-node-3"], tunnels),
    ])
}

/// Runs isolated pods. Returns the routes between them, on one node and between two, and the routes that their policies must close.
fn isolated(
    cluster: &Cluster,
    [client, local, ..]: &[Pod; 4],
    tunnels: bool,
) -> Result<([Route; 2], Vec<Route>)> {
    cluster.isolate(ISOLATED[0].0, &[ISOLATED[1].0, ISOLATED[2].0])?;
    let [from, near, far] = cluster.run(ISOLATED)?;
    let direct = |from: &Pod, to: &Pod| route(cluster, &from.container, &to.cluster_ip, &[], false);
    let routed = route(cluster, &from.container, &far.cluster_ip, &["to-node-3"], tunnels);
    Ok((
        [direct(&from, &near), routed],
        vec![direct(client, &near), direct(client, &far), direct(&from, local)],
    ))
}

fn route(
    cluster: &Cluster,
    from: &Container,
    to: &Target,
    links: &[&'static str],
    has_tunnel: bool,
) -> Route {
    Route {
        from: from.clone(),
        to: to.clone(),
        config: cluster.config.clone(),
        links: links.iter().copied().chain(has_tunnel.then_some("vxlan")).collect(),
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
