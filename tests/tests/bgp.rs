//! BGP between two nodes on different networks and their router, which is BIRD or FRR, with a client behind it.

use std::io::Read as _;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use skep_images::load::Outcome;
use skep_routers::{AS, Neighbor, Router, Software};
use skep_tests::connectivity::{Server, on, strings};
use skep_tests::{TestCluster, another_build, objects};
use xtask::bench::egress::{lab::Event, partner::Partner};
use xtask::cluster::config::Node;
use xtask::cluster::lan;
use xtask::kernel;
use xtask::run::{captured, command, text};

use crate::egress::Scene;

const OWN_AS: u32 = 4_200_000_001;
const PEERS: &str = "/apis/network.skep.dev/v1/bgppeers";
/// The client's addresses; the router has the first ones of these networks.
const CLIENT: [&str; 2] = ["198.51.100.2", "2001:db8:c::2"];

mod slow {
    use super::*;

    #[test]
    fn bird_spreads_clients_over_nodes_and_carries_pods() -> Result<()> {
        run(Software::Bird)
    }

    #[test]
    fn frr_spreads_clients_over_nodes_and_carries_pods() -> Result<()> {
        run(Software::Frr)
    }

    #[test]
    fn the_router_follows_the_holder_of_an_egress_address() -> Result<()> {
        let cluster = TestCluster::start_nodes(2)?;
        xtask::routers::install(&cluster.layout)?;
        let neighbor = |node: &Node| Neighbor { address: node.ip.into(), asn: OWN_AS, password: None };
        let neighbors: Vec<Neighbor> = cluster.config.nodes.iter().map(neighbor).collect();
        let router = Router::start(Software::Bird, &lan::namespace(&cluster.config), &neighbors)?;
        let partner =
            Partner::start(&client_behind(&cluster, &router)?, [CLIENT[0].parse()?, CLIENT[1].parse()?])?;
        let [a, b, c, _] = cluster.node(1)?.ip.octets();
        // The route of a lost holder stays for longer than the test waits.
        let peer = json!({"address": format!("{a}.{b}.{c}.253"), "peerAS": AS, "localAS": OWN_AS, "gracefulRestartSeconds": 900});
        cluster.create(PEERS, &object("BGPPeer", "router", &peer))?;
        let pool = json!({"addresses": ["192.0.2.16/28", "2001:db8:a::10/124"], "announce": ["BGP"]});
        cluster.apply(&object("AddressPool", "routed", &pool))?;
        let addresses = ["192.0.2.17".parse()?, "2001:db8:a::11".parse()?];
        Scene::after(&cluster, partner, addresses, &[Event::Agents, Event::Link]).map(drop)
    }
}

fn run(software: Software) -> Result<()> {
    let cluster = TestCluster::start_in_namespaces(2, 2, &["--tunnel=never"])?;
    xtask::routers::install(&cluster.layout)?;
    let neighbor = |node: &Node| Neighbor { address: node.ip.into(), asn: OWN_AS, password: Some("secret") };
    let neighbors: Vec<Neighbor> = cluster.config.nodes.iter().map(neighbor).collect();
    let mut router = Router::start(software, &lan::namespace(&cluster.config), &neighbors)?;
    let client = client_behind(&cluster, &router)?;
    let label = |pod: &mut Value| pod["metadata"]["labels"] = json!({"app": "web"});
    let pods = [Server::start(&cluster, 1, label)?, Server::start(&cluster, 2, label)?];

    sessions_begin_with_the_right_password(&cluster)?;
    pods_need_neither_tunnel_nor_snat(&cluster, &router, &client, &pods)?;
    let pool = json!({"addresses": ["192.0.2.16/28", "2001:db8:a::10/124"], "announce": ["BGP"], "communities": ["1:2:3"]});
    cluster.apply(&object("AddressPool", "routed", &pool))?;
    let addresses = load_balancer(&cluster, "web")?;
    wait_for_nodes(&cluster, &router, &addresses, &[1, 2])?;
    for address in &addresses {
        let route = router.describe(&host_route(*address))?;
        ensure!(route.contains("65000:7") && route.contains("1:2:3"), "{route}");
        let own = CLIENT[usize::from(address.is_ipv6())];
        let expected = pods.each_ref().map(|pod| format!("{} {own}", pod.name));
        assert_eq!(answers(&cluster, &client, (*address, 80).into())?, expected);
    }
    restarts_change_no_route(&cluster, &mut router)?;

    // Only the label withdraws routes.
    cluster.kubectl(&["cordon", "node-1"])?;
    cluster.kubectl(&[
        "label",
        "node",
        "node-2",
        "node.kubernetes.io/exclude-from-external-load-balancers=",
    ])?;
    wait_for_nodes(&cluster, &router, &addresses, &[1])?;
    answers(&cluster, &client, (pods[1].ips[0], 8080).into()).context("a pod of the excluded node")?;
    cluster.kubectl(&[
        "label",
        "node",
        "node-2",
        "node.kubernetes.io/exclude-from-external-load-balancers-",
    ])?;
    wait_for_nodes(&cluster, &router, &addresses, &[1, 2])?;
    // The restart time is longer than the test waits.
    cluster.kubectl(&["delete", "bgppeer", "router-1"])?;
    wait_for_nodes(&cluster, &router, &addresses, &[2])?;
    // As `skep reset` does.
    cluster.process_on(2, "skep-agent")?.signal(Signal::SIGUSR1);
    wait_for_nodes(&cluster, &router, &addresses, &[])?;
    drop(router);
    assert_eq!(cluster.stop(), Vec::<String>::new());
    Ok(())
}

fn object(kind: &str, name: &str, spec: &Value) -> Value {
    json!({"apiVersion": "network.skep.dev/v1", "kind": kind, "metadata": {"name": name}, "spec": spec})
}

fn host_route(address: IpAddr) -> String {
    format!("{address}/{}", if address.is_ipv4() { 32 } else { 128 })
}

/// Connects a network namespace to the router, which then chooses among next hops by ports.
fn client_behind(cluster: &TestCluster, router: &Router) -> Result<PathBuf> {
    let own = lan::namespace(&cluster.config);
    let client = own.with_file_name("behind");
    kernel::ensure_netns(&client)?;
    router.run(&format!("ip link add behind up type veth peer eth0 netns {}", client.display()))?;
    captured(&mut lan::ip_in(&client, "link set eth0 up"))?;
    // With few ports, connections to a pod reuse those of earlier ones through the load balancer.
    kernel::in_netns(Some(&client), || kernel::set_sysctl("net/ipv4/ip_local_port_range", "40000 41023"))??;
    let families = [("ipv4", "198.51.100.1", "24"), ("ipv6", "2001:db8:c::1", "64 nodad")];
    for (address, (family, gateway, length)) in CLIENT.iter().zip(families) {
        router.run(&format!("ip addr add {gateway}/{length} dev behind"))?;
        captured(&mut lan::ip_in(&client, &format!("addr add {address}/{length} dev eth0")))?;
        captured(&mut lan::ip_in(&client, &format!("route add default via {gateway}")))?;
        let setting = format!("net/{family}/fib_multipath_hash_policy");
        kernel::in_netns(Some(&own), || kernel::set_sysctl(&setting, "1"))?
            .context("the test needs a kernel with CONFIG_IP_ROUTE_MULTIPATH")?;
    }
    Ok(client)
}

/// A path of a node's agent; empty if it does not answer.
fn ask_agent(cluster: &TestCluster, node: usize, path: &str) -> String {
    cluster.kubectl(&["get", "--raw", &format!("/api/v1/nodes/node-{node}/proxy/{path}")]).unwrap_or_default()
}

fn wait_for_session(cluster: &TestCluster, node: usize) -> Result<()> {
    let up = format!("skep_bgp_session_up{{peer=\"router-{node}\"}} 1");
    cluster.wait("the BGP session", || ask_agent(cluster, node, "metrics").contains(&up))
}

fn sessions_begin_with_the_right_password(cluster: &TestCluster) -> Result<()> {
    for number in [1, 2] {
        let ([a, b, c, _], name) = (cluster.node(number)?.ip.octets(), &cluster.node(number)?.name);
        let peer = json!({
            "address": format!("{a}.{b}.{c}.253"), "peerAS": AS, "localAS": OWN_AS, "passwordKey": "router",
            "nodeSelector": {"matchLabels": {"kubernetes.io/hostname": name}}, "communities": ["65000:7"],
            "holdTimeSeconds": 90, "gracefulRestartSeconds": 900,
            "announcePodCIDRs": true, "noSNAT": ["198.51.100.0/24", "2001:db8:c::/64"],
        });
        cluster.create(PEERS, &object("BGPPeer", &format!("router-{number}"), &peer))?;
    }
    for (problem, password) in
        [("no password: put it into the key router", "wrong"), ("wrong password", "secret")]
    {
        cluster.wait(problem, || ask_agent(cluster, 1, "skep/status").contains(problem))?;
        let metadata = json!({"namespace": "kube-system", "name": "skep-bgp-passwords"});
        cluster.apply(&json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": {"router": password}}))?;
    }
    for node in [1, 2] {
        wait_for_session(cluster, node)?;
        let status: Value = serde_json::from_str(&ask_agent(cluster, node, "skep/status"))?;
        assert_eq!(strings(&status["bgpSessions"], "name"), [format!("router-{node}")]);
        ensure!(
            !strings(&status["problems"], "subject").contains(&"bgp".to_owned()),
            "{}",
            status["problems"]
        );
    }
    Ok(())
}

/// The different responses to the client's requests, each with the pod's name and the source address that it saw.
fn answers(cluster: &TestCluster, client: &Path, target: SocketAddr) -> Result<Vec<String>> {
    let ask = |words: &[&str]| {
        let mut demo = command("nsenter");
        demo.arg(format!("--net={}", client.display())).arg(cluster.demo_program());
        text(demo.args(words))
    };
    let target = target.to_string();
    cluster.wait(&target, || ask(&["get", &target]).is_ok())?;
    let outcome: Outcome = serde_json::from_str(&ask(&["load", &target, "--path", "/whence"])?)?;
    ensure!(outcome.failed == 0, "{outcome:?}");
    Ok(outcome.answered.into_keys().collect())
}

fn pods_need_neither_tunnel_nor_snat(
    cluster: &TestCluster,
    router: &Router,
    client: &Path,
    pods: &[Server; 2],
) -> Result<()> {
    for pod in pods {
        let node = cluster.node(pod.node)?;
        let object = cluster.api.get(&format!("/api/v1/nodes/{}", node.name))?.json()?;
        for (cidr, next_hop) in strings(&object["spec"]["podCIDRs"], "").iter().zip(node.ips()) {
            router.wait_for_route(cidr, &[next_hop])?;
        }
        for (target, own) in pod.targets().zip(CLIENT) {
            assert_eq!(answers(cluster, client, target)?, [format!("{} {own}", pod.name)]);
            let listener = kernel::in_netns(Some(client), || TcpListener::bind((own, 0)))??;
            drop(pod.connect(cluster, listener.local_addr()?)?);
            let (mut stream, source) = listener.accept()?;
            assert_eq!((source.ip(), stream.read(&mut [0])?), (target.ip(), 0), "SNAT towards the client");
        }
        ensure!(on(cluster, pod.node, "ip", "link show dev skep-vxlan").is_err(), "a tunnel");
    }
    for (own, target) in pods[0].ips.iter().zip(pods[1].targets()) {
        assert_eq!(pods[0].run(cluster, &["get", &target.to_string(), "/peer"])?.trim(), own.to_string());
    }
    Ok(())
}

/// Creates a load balancer for the pods, which each node leads to its own one; returns its addresses.
fn load_balancer(cluster: &TestCluster, name: &str) -> Result<Vec<IpAddr>> {
    let mut service = objects::service(name);
    service["spec"]["selector"] = json!({"app": "web"});
    service["spec"]["type"] = "LoadBalancer".into();
    service["spec"]["externalTrafficPolicy"] = "Local".into();
    service["spec"]["ipFamilyPolicy"] = "RequireDualStack".into();
    cluster.create("/api/v1/namespaces/default/services", &service)?;
    let (path, mut addresses) = (format!("/api/v1/namespaces/default/services/{name}"), Vec::new());
    cluster.wait("addresses of the pool", || {
        let service = cluster.api.get(&path).and_then(|response| response.json()).unwrap_or_default();
        addresses = strings(&service["status"]["loadBalancer"]["ingress"], "ip");
        addresses.len() == 2
    })?;
    addresses.iter().map(|address| Ok(address.parse()?)).collect()
}

/// Waits until the router leads the addresses to exactly these nodes.
fn wait_for_nodes(
    cluster: &TestCluster,
    router: &Router,
    addresses: &[IpAddr],
    nodes: &[usize],
) -> Result<()> {
    for address in addresses {
        let ips = nodes.iter().filter_map(|number| cluster.node(*number).ok()).flat_map(|node| node.ips());
        let next_hops: Vec<IpAddr> = ips.filter(|ip| ip.is_ipv4() == address.is_ipv4()).collect();
        router.wait_for_route(&host_route(*address), &next_hops).with_context(|| cluster.logs())?;
    }
    Ok(())
}

/// The agent is killed and restarted, and then replaced by another build, as in an upgrade.
fn restarts_change_no_route(cluster: &TestCluster, router: &mut Router) -> Result<()> {
    let (other, mut later) = (another_build(cluster)?, Vec::new());
    let changes = router.changes_during(|router| {
        for (signal, build) in [(Signal::SIGKILL, &cluster.layout), (Signal::SIGTERM, &other)] {
            let agent = cluster.process("skep-agent")?;
            agent.signal(signal);
            cluster.wait("the agent to exit", || agent.wait_gone(Duration::from_secs(1)))?;
            cluster.start_agent_of(build)?;
            wait_for_session(cluster, 1)?;
            // A new route follows End-of-RIB.
            let addresses = load_balancer(cluster, &signal.as_str().to_lowercase())?;
            wait_for_nodes(cluster, router, &addresses, &[1, 2])?;
            later.extend(addresses.iter().map(ToString::to_string));
        }
        Ok(())
    })?;
    let is_new = |line: &&String| line.split(' ').any(|word| later.iter().any(|address| address == word));
    let (new, others): (Vec<_>, Vec<_>) = changes.iter().partition(is_new);
    ensure!(new.len() >= later.len() && others.is_empty(), "{changes:#?}");
    Ok(())
}
