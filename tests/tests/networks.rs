//! The tunnel between nodes on two networks, whose router has no routes to pods.

mod lost_node;
mod other_plugin;

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use skep_images::load::Outcome;
use skep_tests::connectivity::{Server, demo_on, node_reaches, on};
use skep_tests::{TestCluster, objects};
use xtask::cluster::lan;
use xtask::run::{command, text};

/// Size of a request that is larger than the MTU of all networks.
const LONG: usize = 6_000;

/// Creates a Service for a demo server; returns its address with the port.
fn service(cluster: &TestCluster, server: &Server) -> Result<SocketAddr> {
    let service = cluster.create("/api/v1/namespaces/default/services", &objects::service(&server.name))?;
    let service = service["spec"]["clusterIP"].as_str().context("a Service without clusterIP")?;
    Ok(SocketAddr::new(service.parse()?, 80))
}

mod smoke {
    use super::*;

    #[test]
    fn pods_on_different_networks_are_reached_through_the_tunnel() -> Result<()> {
        let cluster = TestCluster::start_nodes_on_networks(2, 2)?;
        let (a, b) = (cluster.node(1)?.ip.octets(), cluster.node(2)?.ip.octets());
        assert_ne!(a[..3], b[..3], "the nodes are on one network");
        let servers = [Server::start(&cluster, 1, |_| ())?, Server::start(&cluster, 2, |_| ())?];
        for (from, to) in [(&servers[0], &servers[1]), (&servers[1], &servers[0])] {
            pod_reaches_other_network(&cluster, from, to)
                .with_context(|| format!("from node {} to node {}", from.node, to.node))?;
        }
        external_client_uses_node_port(&cluster, &servers[1])?;
        api_server_reaches_pod(&cluster, &servers[1])?;
        tunnel_works_without_agents(&cluster, &servers)?;
        assert_eq!(cluster.stop_and_find_leaks(), Vec::<String>::new());
        Ok(())
    }
}

fn pod_reaches_other_network(cluster: &TestCluster, from: &Server, to: &Server) -> Result<()> {
    let service = service(cluster, to)?;
    // The other node's agent receives the Service asynchronously.
    let get = || from.run(cluster, &["get", &service.to_string()]);
    cluster.wait("the Service on the other node", || get().is_ok())?;
    for target in to.targets().chain([service]) {
        from.reaches(cluster, target, &[&to.name])?;
    }
    for (own, target) in from.ips.iter().zip(to.targets()) {
        // There is no SNAT between pods, also for requests that are larger than the tunnel's MTU.
        let long = format!("/peer?{}", "x".repeat(LONG));
        let peer = from.run(cluster, &["get", &target.to_string(), &long])?;
        assert_eq!(peer.trim(), own.to_string(), "SNAT between pods");
        let peer = demo_on(cluster, from.node, &format!("get {target} {long}"))?;
        assert_tunnel_address(cluster, from.node, peer.trim())?;
    }
    let link = on(cluster, from.node, "ip", "link show dev skep-vxlan")?;
    let uplink = on(cluster, from.node, "ip", "link show dev eth0")?;
    let mtu = |output: &str| -> Option<u32> { output.split("mtu ").nth(1)?.split(' ').next()?.parse().ok() };
    assert_eq!(mtu(&link).map(|mtu| mtu + 50), mtu(&uplink), "{link}\n{uplink}");
    Ok(())
}

/// Checks that a source address is that of a node's tunnel interface. Packets from the node, and those with SNAT, must have it,
/// so that replies return through the tunnel.
fn assert_tunnel_address(cluster: &TestCluster, node: usize, peer: &str) -> Result<()> {
    let peer: IpAddr = peer.parse().with_context(|| peer.to_owned())?;
    let end = on(cluster, node, "ip", "addr show dev skep-vxlan")?;
    ensure!(end.contains(&format!(" {peer}/")), "{peer} is not an address of {end}");
    Ok(())
}

/// A client on the first node's network uses a NodePort of that node, with the only endpoint on the other network.
fn external_client_uses_node_port(cluster: &TestCluster, server: &Server) -> Result<()> {
    let mut service = objects::service("exposed");
    service["spec"]["selector"] = json!({"app": server.name});
    service["spec"]["type"] = "NodePort".into();
    service["spec"]["ipFamilyPolicy"] = "PreferDualStack".into();
    let service = cluster.create("/api/v1/namespaces/default/services", &service)?;
    let port = |at: usize| {
        let port = service["spec"]["ports"][at]["nodePort"].as_u64();
        port.and_then(|port| u16::try_from(port).ok()).context("no node port")
    };
    let outside = lan::external_client(&cluster.config)?;
    let ask = |words: &[&str]| {
        let mut client = command("nsenter");
        client.arg(format!("--net={}", outside.display())).arg(cluster.demo_program());
        text(client.args(words))
    };
    let node = cluster.node(1)?;
    for ip in node.ips() {
        let (tcp, udp) =
            (SocketAddr::new(ip, port(0)?).to_string(), SocketAddr::new(ip, port(1)?).to_string());
        cluster.wait("the node port", || ask(&["get", &tcp]).is_ok())?;
        assert_tunnel_address(
            cluster,
            1,
            ask(&["get", &tcp, &format!("/peer?{}", "x".repeat(LONG))])?.trim(),
        )?;
        for words in [&["load", &tcp][..], &["load", &udp, "--udp"]] {
            let answered = ask(&[words, &["--path", "/whence"]].concat())?;
            let answered: Outcome = serde_json::from_str(&answered)?;
            ensure!((answered.responses(), answered.answered.len()) == (100, 1), "{answered:?}");
            let (name, peer) =
                answered.answered.keys().next().and_then(|key| key.split_once(' ')).context("a response")?;
            ensure!(name == server.name, "{answered:?}");
            assert_tunnel_address(cluster, 1, peer)?;
        }
    }
    Ok(())
}

/// The API server is on the first network and has no route to the pod, so it connects through the agent of the pod's node.
fn api_server_reaches_pod(cluster: &TestCluster, server: &Server) -> Result<()> {
    let node = cluster.node(server.node)?.ip.to_string();
    for through in [format!("pods/{}:8080", server.name), "services/exposed:http".to_owned()] {
        let path = format!("/api/v1/namespaces/default/{through}/proxy/whence");
        assert_eq!(cluster.kubectl(&["get", "--raw", &path])?, format!("{} {node}", server.name));
    }
    let path = format!("/api/v1/namespaces/default/pods/{}:9/proxy/", server.name);
    let refused = cluster.kubectl_with(&["get", "--raw", &path], "")?;
    assert!(refused.stderr.contains("connect: connection refused"), "{}", refused.stderr);
    Ok(())
}

/// The tunnel works without an agent, and the next agent repairs it.
fn tunnel_works_without_agents(cluster: &TestCluster, servers: &[Server; 2]) -> Result<()> {
    for number in [1, 2] {
        cluster.kill_on(number, "skep-agent")?;
    }
    let over =
        || servers[1].targets().try_for_each(|target| node_reaches(cluster, 1, target, &[&servers[1].name]));
    over()?;
    on(cluster, 1, "ip", "link del skep-vxlan")?;
    assert!(over().is_err(), "the pods are reached without the tunnel");
    for number in [1, 2] {
        cluster.start_agent_on(number)?;
    }
    cluster.wait("the agents to repair the tunnel", || over().is_ok())
}
