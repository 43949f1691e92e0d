//! Generated NodePolicies: a port scan from outside and from pods agrees with a model, and so do the reports before they are enforced.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_testing::Random;
use skep_tests::connectivity::{Server, on};
use skep_tests::traffic::plugin;
use skep_tests::{TestCluster, objects, sample};
use xtask::api::elements;
use xtask::bench::egress::lab::holder;
use xtask::bench::failover::nodes::addresses;
use xtask::cluster::{lan, up};
use xtask::kernel::in_netns;

use super::labelled;

const POLICIES: &str = "/apis/network.skep.dev/v1/nodepolicies";
/// Sets of policies in the gate, and with `cargo xtask test --long`.
const SETS: (usize, usize) = (8, 100);
/// The ports of the nodes' own servers, and those of a pod's host port, a node port and a load balancer.
const OWN_PORTS: [u16; 2] = [2001, 2002];
const HOST_PORT: u16 = 2003;
const NODE_PORT: u16 = 30_080;
const BALANCER: u16 = 80;
/// Host numbers of the scanners, and of a further address of the first node.
const SCANNERS: [u8; 2] = [100, 101];
const FURTHER: u8 = 102;
/// How long a probe waits for an answer or a report at first.
const SILENCE: Duration = Duration::from_millis(500);
/// Each repeated scan waits twice as long, up to this limit.
const LONGEST_SILENCE: Duration = Duration::from_secs(16);

/// A client's port for UDP. With that of a recent probe, which the kernel may choose, a datagram would continue an open connection.
fn next_port() -> u16 {
    static PROBES: AtomicU16 = AtomicU16::new(0);
    10_000 + PROBES.fetch_add(1, Ordering::Relaxed) % 0x4000
}

/// A connection of the scan.
#[derive(Clone, Debug)]
struct Probe {
    netns: PathBuf,
    /// The address of a client outside the cluster, or the name of a pod.
    client: String,
    /// The node that gets it.
    node: String,
    target: SocketAddr,
    protocol: &'static str,
}

impl Probe {
    /// The client's port, if the server has answered.
    fn send(&self, patience: Duration) -> Option<u16> {
        let send = || {
            if self.protocol == "tcp" {
                return TcpStream::connect_timeout(&self.target, patience)?.local_addr();
            }
            let socket =
                UdpSocket::bind((if self.target.is_ipv4() { "0.0.0.0" } else { "::" }, next_port()))?;
            socket.set_read_timeout(Some(patience))?;
            socket.send_to(b"/", self.target)?;
            socket.recv(&mut [0; 100]).and_then(|_| socket.local_addr())
        };
        Some(in_netns(Some(&self.netns), send).ok()?.ok()?.port())
    }

    /// The model: whether these policies, in the order in which they decide, accept it.
    fn is_accepted(&self, policies: &[Value]) -> bool {
        let any = |list: &Value, matches: &dyn Fn(&Value) -> bool| {
            list.is_null() || elements(list).iter().any(matches)
        };
        let (everybody, bits) = if self.target.is_ipv4() { ("0.0.0.0/0", 32) } else { ("::/0", 128) };
        let is_client = |peer: &Value| {
            let networks = elements(&peer["networks"]);
            let is_pod = self.client.parse::<IpAddr>().is_err();
            networks.iter().any(|one| *one == everybody || *one == format!("{}/{bits}", self.client))
                || is_pod
                    && (peer["namespaces"].is_object()
                        || peer["pods"]["podSelector"] == labelled("app", &self.client))
        };
        let port = u64::from(self.target.port());
        let is_port = |protocol: &Value| {
            let ports = &protocol[self.protocol]["destinationPort"];
            let range = ports["range"]["start"].as_u64()..=ports["range"]["end"].as_u64();
            protocol[self.protocol].is_object()
                && (ports.is_null() || ports["number"] == port || range.contains(&Some(port)))
        };
        let place = if OWN_PORTS.contains(&self.target.port()) { "Host" } else { "Services" };
        let selects = |spec: &&Value| {
            spec["nodeSelector"].is_null()
                || spec["nodeSelector"] == labelled("kubernetes.io/hostname", &self.node)
        };
        let mut rules = policies.iter().filter(selects).flat_map(|spec| elements(&spec["ingress"]));
        let matches = |rule: &&Value| {
            (rule["at"].is_null() || rule["at"] == place)
                && any(&rule["from"], &is_client)
                && any(&rule["protocols"], &is_port)
        };
        rules.find(matches).is_none_or(|rule| rule["action"] == "Accept")
    }
}

/// The `spec` of a policy. `networks` has those of the scanners.
fn generate(random: &mut Random, networks: &[String]) -> Value {
    let rule = |random: &mut Random| {
        let mut rule = json!({"action": random.pick(&["Accept", "Deny"])});
        let at = random.pick(&["", "Host", "Services"]);
        if !at.is_empty() {
            rule["at"] = at.into();
        }
        let peer = |random: &mut Random| match random.below(if at == "Services" { 2 } else { 4 }) {
            0 | 1 => json!({"networks": random.sample(networks.to_vec(), 2)}),
            2 => json!({"namespaces": {}}),
            _ => {
                json!({"pods": {"namespaceSelector": {}, "podSelector": labelled("app", random.pick(&["on-1", "on-2"]))}})
            }
        };
        let protocol = |random: &mut Random| {
            let number = random.pick(&[OWN_PORTS[0], OWN_PORTS[1], HOST_PORT, NODE_PORT, BALANCER]);
            let range = json!({"range": {"start": number, "end": number + random.pick(&[1, 30_000])}});
            let ports = [
                json!({}),
                json!({"destinationPort": {"number": number}}),
                json!({"destinationPort": range}),
            ];
            json!({random.pick(&["tcp", "udp"]): random.pick(&ports)})
        };
        let fields = random.below(3);
        if fields != 0 {
            rule["from"] = json!([peer(random), peer(random)]);
        }
        if fields != 1 {
            rule["protocols"] = json!([protocol(random), protocol(random)]);
        }
        rule
    };
    let mut rules = Vec::from_iter((0..=random.below(3)).map(|_| rule(random)));
    rules.extend(random.one_in(3).then(|| json!({"action": "Deny"})));
    let mut spec = json!({"priority": random.below(2), "ingress": rules, "nodeSelector": null});
    if random.one_in(3) {
        spec["nodeSelector"] = labelled("kubernetes.io/hostname", random.pick(&["node-1", "node-2"]));
    }
    spec
}

/// Answers at an address by TCP and UDP, until the test ends.
fn serve(netns: &Path, at: SocketAddr) -> Result<()> {
    let (listener, socket) =
        in_netns(Some(netns), || io::Result::Ok((TcpListener::bind(at)?, UdpSocket::bind(at)?)))??;
    thread::spawn(move || listener.incoming().for_each(drop));
    thread::spawn(move || {
        while let Ok((_, client)) = socket.recv_from(&mut [0; 100]) {
            let _ = socket.send_to(b"x", client);
        }
    });
    Ok(())
}

/// Starts the servers, and returns the connections to them.
fn probes(cluster: &TestCluster) -> Result<Vec<Probe>> {
    let TestCluster { config, api, .. } = cluster;
    let with_host_port = |pod: &mut Value| {
        pod["spec"]["containers"][0]["ports"] = json!([{"containerPort": 8080, "hostPort": HOST_PORT}]);
    };
    let pods = [Server::start(cluster, 1, with_host_port)?, Server::start(cluster, 2, with_host_port)?];
    up::create_pool(config, api)?;
    let mut service = objects::service("on-1");
    service["spec"]["type"] = "LoadBalancer".into();
    service["spec"]["ipFamilyPolicy"] = "RequireDualStack".into();
    (0..2).for_each(|at| service["spec"]["ports"][at]["nodePort"] = NODE_PORT.into());
    cluster.create("/api/v1/namespaces/default/services", &service)?;
    let mut balancers = Vec::new();
    cluster.wait("the addresses of the load balancer", || {
        balancers = addresses(
            &api.get("/api/v1/namespaces/default/services/on-1")
                .and_then(|one| one.json())
                .unwrap_or_default(),
        );
        balancers.len() == 2
    })?;
    let mut targets = Vec::new();
    for address in balancers {
        let node = holder(config, api, address)?;
        targets.extend(["tcp", "udp"].map(|protocol| (node, SocketAddr::new(address, BALANCER), protocol)));
    }
    for (node, address) in config.nodes.iter().flat_map(|node| node.ips().map(move |address| (node, address)))
    {
        let netns = config.netns(node).context("no namespace")?;
        OWN_PORTS.into_iter().try_for_each(|port| serve(&netns, (address, port).into()))?;
        targets.push((node, (address, HOST_PORT).into(), "tcp"));
        for port in OWN_PORTS.into_iter().chain([NODE_PORT]) {
            targets.extend(["tcp", "udp"].map(|protocol| (node, (address, port).into(), protocol)));
        }
    }
    let mut clients = Vec::new();
    for host in SCANNERS {
        let own = config.lan.context("no network")?.host_pair(host).map(|address| address.to_string());
        clients.push((lan::external_host(config, &format!("scanner-{host}"), host)?, own, true));
    }
    for pod in pods {
        clients.push((pod.netns(cluster)?, [pod.name.clone(), pod.name], false));
    }
    let mut probes = Vec::new();
    for (netns, names, is_outside) in clients {
        for &(node, target, protocol) in
            targets.iter().filter(|one| is_outside || OWN_PORTS.contains(&one.1.port()))
        {
            let client = names[usize::from(target.is_ipv6())].clone();
            probes.push(Probe { netns: netns.clone(), client, node: node.name.clone(), target, protocol });
        }
    }
    Ok(probes)
}

fn scan(probes: &[Probe], patience: Duration) -> Vec<Option<u16>> {
    thread::scope(|scope| {
        let threads = Vec::from_iter(probes.iter().map(|probe| scope.spawn(move || probe.send(patience))));
        threads.into_iter().map(|thread| thread.join().ok().flatten()).collect()
    })
}

/// Repeats a scan until it accepts exactly the connections that the model does.
fn await_scan(
    cluster: &TestCluster,
    probes: &[Probe],
    policies: &[Value],
    accepted: impl Fn(Duration) -> Vec<Option<bool>>,
) -> Result<()> {
    let (mut wrong, mut patience) = (Vec::new(), SILENCE);
    let agreement = cluster.wait("the scan to agree with the model", || {
        let results = probes.iter().zip(accepted(patience));
        patience = LONGEST_SILENCE.min(2 * patience);
        wrong = results.filter(|(probe, found)| *found != Some(probe.is_accepted(policies))).collect();
        wrong.is_empty()
    });
    agreement.with_context(|| format!("{}\n{wrong:?}", json!(policies)))
}

fn await_drops(cluster: &TestCluster, probes: &[Probe], policies: &[Value]) -> Result<()> {
    await_scan(cluster, probes, policies, |patience| {
        scan(probes, patience).iter().map(|port| Some(port.is_some())).collect()
    })
}

/// The connections that a file of flows reports after some lines: the client's port, the server's address and port, and the protocol.
fn reported(file: &Path, earlier: usize) -> BTreeSet<String> {
    let lines = fs::read_to_string(file).unwrap_or_default();
    let events = lines.lines().skip(earlier).filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let key = |event: Value| {
        json!([event["clientPort"], event["server"]["address"], event["serverPort"], event["protocol"]])
    };
    events
        .filter(|event| !elements(&event["policies"]).is_empty())
        .map(|event| key(event).to_string())
        .collect()
}

/// The same for policies that only report into a file. No connection may fail.
fn await_reports(cluster: &TestCluster, probes: &[Probe], policies: &[Value], file: &Path) -> Result<()> {
    await_scan(cluster, probes, policies, |patience| {
        let earlier = fs::read_to_string(file).unwrap_or_default().lines().count();
        let ports = scan(probes, patience);
        thread::sleep(patience);
        let reported = reported(file, earlier);
        let is_silent = |probe: &Probe, port: u16| {
            let key = json!([port, probe.target.ip(), probe.target.port(), probe.protocol.to_uppercase()]);
            !reported.contains(&key.to_string())
        };
        probes.iter().zip(ports).map(|(probe, port)| Some(is_silent(probe, port?))).collect()
    })
}

fn apply(cluster: &TestCluster, policies: &[Value], report_only: bool) -> Result<()> {
    for (number, spec) in policies.iter().enumerate() {
        let metadata = json!({"name": format!("p{number}"), "annotations": {"skep.dev/report-only": report_only.to_string()}});
        let policy = json!({"apiVersion": "network.skep.dev/v1", "kind": "NodePolicy", "metadata": metadata, "spec": spec});
        cluster.api.apply(POLICIES, &policy)?;
    }
    Ok(())
}

/// With `nodeport-addresses: primary`, a further address has the host ports, but no node ports.
fn node_ports_are_only_at_the_primary_addresses(cluster: &TestCluster, outside: &Probe) -> Result<()> {
    for address in cluster.config.lan.context("no network")?.host_pair(FURTHER) {
        let length = if address.is_ipv4() { "24" } else { "64 nodad preferred_lft 0" };
        on(cluster, 1, "ip", &format!("addr add {address}/{length} dev eth0"))?;
        let send =
            |port| Probe { target: (address, port).into(), protocol: "tcp", ..outside.clone() }.send(SILENCE);
        cluster.wait("the host port", || send(HOST_PORT).is_some())?;
        ensure!(send(NODE_PORT).is_none(), "{address} has the node port");
    }
    Ok(())
}

/// Nodes probe each other between these addresses, and would exclude one that does not answer.
fn only_nodes_reach_the_address_in_a_pod_cidr(
    cluster: &TestCluster,
    pod: &Server,
    sample: &Probe,
) -> Result<()> {
    let of_node = |number| {
        let node = cluster.api.get(&format!("/api/v1/nodes/node-{number}"))?.json()?;
        let cidr =
            node["spec"]["podCIDR"].as_str().and_then(|cidr| cidr.split_once('/')).context("no pod CIDR")?;
        let netns = cluster.config.netns(cluster.node(number)?).context("no namespace")?;
        anyhow::Ok((netns, SocketAddr::new(cidr.0.parse()?, OWN_PORTS[0])))
    };
    let ((server, target), (client, source)) = (of_node(1)?, of_node(2)?);
    serve(&server, target)?;
    let socket = in_netns(Some(&client), || UdpSocket::bind(source))??;
    socket.set_read_timeout(Some(SILENCE))?;
    cluster.wait("the other node's answer", || {
        socket.send_to(b"/", target).and_then(|_| socket.recv(&mut [0])).is_ok()
    })?;
    let of_pod = Probe { netns: pod.netns(cluster)?, target, protocol: "udp", ..sample.clone() };
    ensure!(of_pod.send(SILENCE).is_none(), "{of_pod:?} is answered");
    Ok(())
}

/// Policies that deny everything leave the cluster working, and stay in force without agents.
fn closed_nodes_keep_working(cluster: &TestCluster, probes: &[Probe]) -> Result<()> {
    let closed = [json!({"ingress": [{"action": "Deny"}], "nodeSelector": null})];
    apply(cluster, &closed, false)?;
    cluster.kubectl(&["delete", "nodepolicy", "p1"])?;
    await_drops(cluster, probes, &closed)?;
    let pod = Server::start(cluster, 2, |pod| pod["metadata"]["name"] = "new".into())?;
    pod.run(cluster, &["get", "on-1:80"])?;
    let (outside, address) =
        (&probes[0].netns, cluster.config.lan.context("no network")?.host_pair(SCANNERS[0]));
    let node = cluster.config.netns(cluster.node(1)?).context("no namespace")?;
    for (netns, address) in
        [node, pod.netns(cluster)?].into_iter().flat_map(|netns| address.map(|one| (netns.clone(), one)))
    {
        let target = SocketAddr::new(address, 3000 + u16::from(netns.starts_with("/proc")));
        serve(outside, target)?;
        for protocol in ["tcp", "udp"] {
            let probe = Probe { netns: netns.clone(), target, protocol, ..probes[0].clone() };
            cluster.wait(&format!("the answer to {probe:?}"), || probe.send(SILENCE).is_some())?;
        }
    }
    only_nodes_reach_the_address_in_a_pod_cidr(cluster, &pod, &probes[0])?;
    [1, 2].into_iter().try_for_each(|node| cluster.kill_on(node, "skep-agent"))?;
    ensure!(scan(probes, SILENCE).iter().all(Option::is_none), "ports are open without agents");
    [1, 2].into_iter().try_for_each(|node| cluster.start_agent_on(node))?;
    ensure!(scan(probes, SILENCE).iter().all(Option::is_none), "ports are open while agents start");
    cluster.kubectl(&["delete", "nodepolicy", "p0"])?;
    await_drops(cluster, probes, &[])
}

mod slow {
    use super::*;

    #[test]
    fn a_port_scan_agrees_with_the_model_and_with_the_reports() -> Result<()> {
        let cluster = TestCluster::start_nodes_with(2, &["--nodeport-addresses=primary"])?;
        let probes = probes(&cluster)?;
        await_drops(&cluster, &probes, &[])?;
        let scanners =
            SCANNERS.into_iter().flat_map(|host| cluster.config.lan.map(|lan| lan.host_pair(host))).flatten();
        let single =
            scanners.map(|address| format!("{address}/{}", if address.is_ipv4() { 32 } else { 128 }));
        let networks = Vec::from_iter(single.chain(["0.0.0.0/0".into(), "::/0".into()]));
        let file = cluster.config.dir.join("reports");
        let mut flows = plugin(&cluster.config.kubeconfig());
        let mut flows =
            flows.args(["flows", "--reported", "--json"]).stdout(fs::File::create(&file)?).spawn()?;
        let compared = (0..sample(SETS) as u64).try_for_each(|seed| {
            let mut random = Random::new(seed);
            let mut policies = [generate(&mut random, &networks), generate(&mut random, &networks)];
            let written = policies.clone();
            policies.sort_by_key(|spec| spec["priority"].as_u64());
            apply(&cluster, &written, true)?;
            await_reports(&cluster, &probes, &policies, &file)
                .with_context(|| format!("the reports of seed {seed}"))?;
            apply(&cluster, &written, false)?;
            await_drops(&cluster, &probes, &policies).with_context(|| format!("the drops of seed {seed}"))
        });
        flows.kill()?;
        flows.wait()?;
        compared?;
        closed_nodes_keep_working(&cluster, &probes)?;
        node_ports_are_only_at_the_primary_addresses(&cluster, &probes[0])
    }
}
