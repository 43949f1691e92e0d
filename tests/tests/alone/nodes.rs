//! Several nodes on one machine: pods and Services are reached from other nodes, and everything is removed with the cluster.

use std::io::BufReader;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use skep_images::http;
use skep_images::load::get;
use skep_tests::connectivity::{Server, agents_repair_routes, demo_on, node_reaches, on};
use skep_tests::{Snapshot, TestCluster, objects};
use xtask::cluster::program::on_node;
use xtask::cluster::up;
use xtask::run::{command, text};

/// A demo server on a node, with a Service.
struct ServedPod {
    server: Server,
    service: SocketAddr,
}

fn serve(cluster: &TestCluster, node: usize) -> Result<ServedPod> {
    let server = Server::start(cluster, node, |_| ())?;
    let name = &server.name;
    let service = cluster.create("/api/v1/namespaces/default/services", &objects::service(name))?;
    let service = service["spec"]["clusterIP"].as_str().context("a Service without clusterIP")?;
    cluster.wait_endpoints(name, 1)?;
    let service = SocketAddr::new(service.parse()?, 80);
    Ok(ServedPod { server, service })
}

impl ServedPod {
    /// The pod's first address, and the Service.
    fn targets(&self) -> impl Iterator<Item = SocketAddr> {
        self.server.targets().take(1).chain([self.service])
    }
}

#[test]
fn pods_are_reached_from_other_nodes_and_everything_is_removed() -> Result<()> {
    let before = Snapshot::take();
    let cluster = TestCluster::start_nodes(2)?;
    let servers = [serve(&cluster, 1)?, serve(&cluster, 2)?];
    for (from, to) in [(&servers[0], &servers[1]), (&servers[1], &servers[0])] {
        pod_reaches_other_node(&cluster, from, to)?;
    }
    machine_reaches_pods(&cluster, &servers)?;
    nodes_are_isolated(&cluster)?;
    new_rules_of_a_host_apply_to_pods(&cluster, &servers[0].server, &servers[1].server)?;
    routes_work_without_agents(&cluster, &servers)?;
    deleted_node_returns_only_with_a_new_agent(&cluster)?;

    let first = cluster.processes()?;
    up::up(&cluster.config, &cluster.layout)?;
    assert_eq!(cluster.processes()?, first, "the second `up` restarted a process");
    let added = before.added(&Snapshot::take());
    let expected =
        ["process", "pin", "cgroup", "mount", "interface", "network namespace", "eBPF program", "route"];
    for kind in expected {
        assert!(
            added.iter().any(|line| line.starts_with(kind)),
            "the snapshot has no {kind} of the running nodes: {added:?}"
        );
    }
    assert!(
        !added.iter().any(|line| line.starts_with("ip_forward")),
        "forwarding was enabled on the machine: {added:?}"
    );
    pods_in_an_added_cidr_are_reached(&cluster, &servers)?;
    assert_eq!(cluster.stop(), Vec::<String>::new());
    assert_eq!(before.added_since(), Vec::<String>::new());
    Ok(())
}

fn pod_reaches_other_node(cluster: &TestCluster, from: &ServedPod, to: &ServedPod) -> Result<()> {
    let (pod, name) = (&from.server, &to.server.name);
    // The other node's agent receives the Service asynchronously.
    let services = || pod.run(cluster, &["get", &to.service.to_string()]);
    cluster.wait("the Service on the other node", || services().is_ok())?;
    for target in to.targets() {
        pod.reaches(cluster, target, &[name])?;
    }
    // There is no SNAT between pods, nor from a node to a pod.
    let target = to.server.targets().next().context("an address")?;
    let peer = pod.run(cluster, &["get", &target.to_string(), "/peer"])?;
    assert_eq!(peer.trim(), pod.ips[0].to_string(), "SNAT between pods");
    let peer = demo_on(cluster, pod.node, &format!("get {target} /peer"))?;
    assert_eq!(peer.trim(), cluster.node(pod.node)?.ip.to_string());
    Ok(())
}

/// Logs and the API server's proxy work, and the machine reaches the pods.
fn machine_reaches_pods(cluster: &TestCluster, servers: &[ServedPod]) -> Result<()> {
    for ServedPod { server, .. } in servers {
        let log = cluster.kubectl(&["logs", &server.name])?;
        assert!(log.starts_with(&format!("{} serves on ", server.name)), "{log}");
        let path = format!("/api/v1/namespaces/default/pods/{}:8080/proxy/", server.name);
        assert_eq!(cluster.kubectl(&["get", "--raw", &path])?.trim(), server.name);
        for target in server.targets() {
            let response = get(target, "/", Duration::from_secs(5))?;
            assert_eq!(response.body.trim(), server.name);
        }
    }
    // An address that no pod has. By the default route, requests would leave the machine.
    let network = cluster.config.cluster_cidr.trim_end_matches("0.0/16");
    let route = text(command("ip").args(["route", "get", &format!("{network}250.1")]));
    assert!(route.as_ref().is_err_and(|error| error.to_string().contains("No route to host")), "{route:?}");
    let nodes = cluster.api.list("/api/v1/nodes")?;
    let ready = |node: &Value| xtask::api::condition(node, "Ready") == Some("True");
    assert_eq!(nodes.iter().filter(|node| ready(node)).count(), 2, "{nodes:?}");
    let networks: Vec<_> = nodes.iter().map(|node| &node["spec"]["podCIDR"]).collect();
    assert_ne!(networks[0], networks[1]);
    Ok(())
}

#[test]
fn a_node_has_a_cgroup_that_is_removed_with_the_cluster() -> Result<()> {
    let before = Snapshot::take();
    let cluster = TestCluster::start_nodes(1)?;
    runs_in_its_cgroup(&cluster, 1)?;
    cluster.serve("web", 1)?;
    assert_eq!(cluster.stop(), Vec::<String>::new());
    assert_eq!(before.added_since(), Vec::<String>::new());
    Ok(())
}

fn runs_in_its_cgroup(cluster: &TestCluster, number: usize) -> Result<()> {
    let cgroup = format!("/skep/{}/{}/host", cluster.config.name, cluster.node(number)?.name);
    let cgroups = on(cluster, number, "cat", "/proc/self/cgroup")?;
    assert!(cgroups.lines().all(|line| line.ends_with(&cgroup)), "{cgroups}");
    Ok(())
}

/// A node has its own host name, network namespace and cgroup, and cannot reach other networks.
fn nodes_are_isolated(cluster: &TestCluster) -> Result<()> {
    let mut links = Vec::new();
    for number in [1, 2] {
        let node = cluster.node(number)?;
        let on = |program: &str, words: &str| on(cluster, number, program, words);
        assert_eq!(on("cat", "/proc/sys/kernel/hostname")?.trim(), node.name);
        runs_in_its_cgroup(cluster, number)?;
        links.push(on("readlink", "/proc/self/ns/net")?);
        let out = on("ip", "route get 198.51.100.1")?;
        assert!(out.contains("dev eth0"), "Services need a default route before DNAT: {out}");
        let mut outside = command(cluster.demo_program());
        outside.args(["get", "198.51.100.1:80", "--timeout-ms", "20000"]);
        let refused = on_node(&cluster.config, node, &outside).output()?;
        let error = String::from_utf8_lossy(&refused.stderr).into_owned();
        assert!(!refused.status.success() && error.contains("No route to host"), "{error}");
    }
    links.push(text(command("readlink").arg("/proc/self/ns/net"))?);
    links.dedup();
    assert_eq!(links.len(), 3, "{links:?}");
    Ok(())
}

/// eBPF routes until a node gets a rule for packets between pods. Open connections survive the change.
fn new_rules_of_a_host_apply_to_pods(cluster: &TestCluster, client: &Server, server: &Server) -> Result<()> {
    let status = format!("/api/v1/nodes/{}/proxy/skep/status", cluster.node(server.node)?.name);
    let await_routing = |ebpf: bool, reason: &str| {
        cluster
            .wait(reason, || cluster.read(&status)["hostRouting"] == json!({"ebpf": ebpf, "reason": reason}))
    };
    await_routing(true, "no rule of the host applies to packets of pods")?;
    let target = server.targets().next().context("an address")?;
    let open = client.connect(cluster, target)?;
    open.set_read_timeout(Some(Duration::from_secs(30)))?;
    let ask = || -> Result<String> {
        http::write_request(&mut &open, "a", "/peer", true)?;
        Ok(http::read_response(&mut BufReader::new(&open))?.body.trim().to_owned())
    };
    assert_eq!(ask()?, client.ips[0].to_string());

    let nft = |words: &str| on(cluster, server.node, "nft", words);
    nft("add table inet own { chain pods { type filter hook forward priority 0; }; }")?;
    nft("add rule inet own pods ip saddr 203.0.113.9 drop")?;
    await_routing(
        true,
        "only between pods: rule with handle 2 `drop`, chain pods of table inet own may apply to their other packets",
    )?;
    assert_eq!(ask()?, client.ips[0].to_string());
    nft("add rule inet own pods tcp dport 8080 tcp flags == syn reject")?;
    await_routing(
        false,
        "rule with handle 3 `reject`, chain pods of table inet own may apply to packets of pods",
    )?;
    let new = client.connect(cluster, target);
    assert!(new.as_ref().is_err_and(|error| error.to_string().contains("refused")), "{new:?}");
    assert_eq!(ask()?, client.ips[0].to_string());
    nft("add chain inet own pods { policy drop; }")?;
    // The second time, the firewall is reloaded without Skep's rule.
    for _ in 0..2 {
        cluster.wait("the accept rule", || {
            nft("list chain inet own pods").is_ok_and(|rules| rules.contains("managed-by-skep"))
        })?;
        let new = client.connect(cluster, target);
        assert!(new.as_ref().is_err_and(|error| error.to_string().contains("refused")), "{new:?}");
        assert_eq!(ask()?, client.ips[0].to_string());
        nft("flush chain inet own pods; add rule inet own pods tcp dport 8080 tcp flags == syn reject")?;
    }
    // An entry in a chain that several rules lead to would accept too much.
    nft("flush chain inet own pods; add chain inet own pods { policy accept; }; add chain inet own end; \
         add rule inet own end udp dport 9 drop; add rule inet own end drop; \
         add rule inet own pods udp dport 7 jump end; add rule inet own pods jump end")?;
    let has_fault = || cluster.read("/api/v1/nodes").to_string().contains("cannot add its accept rule");
    cluster.wait("a node that is not Ready without its accept rule", has_fault)?;
    nft("delete table inet own")?;
    cluster.wait("the node to be Ready again", || !has_fault())
}

/// Routes exist without an agent, and the next agent repairs them.
fn routes_work_without_agents(cluster: &TestCluster, servers: &[ServedPod]) -> Result<()> {
    for number in [1, 2] {
        cluster.kill_on(number, "skep-agent")?;
    }
    let over = |node: usize, to: &ServedPod| {
        to.targets().try_for_each(|target| node_reaches(cluster, node, target, &[&to.server.name]))
    };
    for (from, to) in [(1, &servers[1]), (2, &servers[0])] {
        over(from, to)?;
    }
    // Changes while no agent runs: a route to a node that no longer exists, a route of another program, and a removed route.
    let network = cluster.config.cluster_cidr.trim_end_matches("0.0/16");
    let (stale, foreign) = (format!("{network}200.0/24"), format!("{network}201.0/24"));
    let lost = format!("via {}", cluster.node(2)?.ip);
    agents_repair_routes(cluster, ["-4", &cluster.config.cluster_cidr], &lost, [&stale, &foreign])?;
    over(1, &servers[1])?;
    cluster.wait("the agents to serve `exec`", || {
        servers.iter().all(|served| served.server.run(cluster, &["get", "127.0.0.1:8080"]).is_ok())
    })
}

/// As with a kubelet. A node that registered again by itself would have lost its cordon.
fn deleted_node_returns_only_with_a_new_agent(cluster: &TestCluster) -> Result<()> {
    let path = format!("/api/v1/nodes/{}", cluster.node(2)?.name);
    cluster.api.delete(&path)?.success()?;
    cluster.wait("the agent to notice", || cluster.logs().contains("the Node object was deleted"))?;
    cluster.kill_on(2, "skep-agent")?;
    assert_eq!(cluster.api.get(&path)?.status, 404);
    cluster.start_agent_on(2)?;
    cluster.wait("the node to register", || cluster.api.get(&path).is_ok_and(|node| node.status == 200))
}

/// Node 2 joins again when the first pod CIDR is exhausted. The agent of node 1 and both DNS servers are not restarted.
fn pods_in_an_added_cidr_are_reached(cluster: &TestCluster, servers: &[ServedPod; 2]) -> Result<()> {
    let node = &cluster.node(2)?.name;
    let set_added = |list: &str| {
        let settings = "/api/v1/namespaces/kube-system/configmaps/skep-config";
        cluster.api.merge(settings, &json!({"data": {"added-cluster-cidrs": list}}))
    };
    let filler = json!({
        "apiVersion": "v1", "kind": "Node", "metadata": {"name": "filler"},
        "spec": {"podCIDR": cluster.config.cluster_cidr},
    });
    cluster.kubectl(&["delete", "pod", &servers[1].server.name, "--ignore-not-found"])?;
    cluster.create("/api/v1/nodes", &filler)?;
    cluster.kill_on(2, "skep-agent")?;
    cluster.api.delete(&format!("/api/v1/nodes/{node}"))?.success()?;
    cluster.start_agent_on(2)?;
    cluster.wait_event(node, "CIDRNotAvailable", "added-cluster-cidrs")?;

    assert_eq!(set_added(&cluster.config.service_cidr)?.status, 403, "it overlaps the Services");
    set_added("100.80.0.0/16")?.success()?;
    let added = ServedPod { server: Server::start(cluster, 2, |_| ())?, service: servers[1].service };
    assert!(added.server.ips[0].to_string().starts_with("100.80.0."), "{:?}", added.server.ips);
    cluster.api.delete("/api/v1/nodes/filler")?.success()?;
    pod_reaches_other_node(cluster, &servers[0], &added)?;
    pod_reaches_other_node(cluster, &added, &servers[0])?;
    let (name, address) = (&servers[0].server.name, servers[0].service.ip().to_string());
    cluster.wait("the DNS server to answer", || {
        added.server.run(cluster, &["resolve", name]).is_ok_and(|found| found.contains(&address))
    })?;
    assert_eq!(set_added("")?.status, 403, "it is in use");
    Ok(())
}
