//! The agent beside a kubelet: as network of the pods with Services, and with Services alone beside another CNI plugin.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use skep_images::load::Outcome;
use skep_tests::connectivity::{Server, demo_on, node_reaches, on};
use skep_tests::kube_proxy::{KubeProxy, Mode};
use skep_tests::kubelet::{KubeletNode, RELEASE, chart};
use skep_tests::{LoadClient, TestCluster, objects};
use xtask::calls::{ANNOTATION, Metrics};
use xtask::gate::databases::REDIS;

/// Number of times that the agent is killed under load.
const KILLS: (usize, usize) = (4, 40);

/// Creates a Service for the pod of the same name; returns its cluster IP and its node port.
fn expose(cluster: &TestCluster, name: &str) -> Result<(SocketAddr, u16)> {
    let mut service = objects::service(name);
    service["spec"]["type"] = json!("NodePort");
    let service = cluster.create("/api/v1/namespaces/default/services", &service)?;
    cluster.wait_endpoints(name, 1)?;
    let ip = service["spec"]["clusterIP"].as_str().context("a Service without clusterIP")?;
    let port = service["spec"]["ports"][0]["nodePort"].as_u64().context("a Service without node port")?;
    Ok((SocketAddr::new(ip.parse()?, 80), port.try_into()?))
}

/// Creates the chart's DaemonSet. No node has the label that it asks for, so only the test's agent belongs to it.
fn create_daemonset(cluster: &TestCluster) -> Result<()> {
    let daemonset = chart(&cluster.layout, "agent", ",nodeSelector.none=none")?;
    cluster.kubectl_input(&["apply", "-f", "-"], &daemonset).map(drop)
}

/// Asks a Service's address in a network namespace of another cluster on node 2, which has a server of its own there.
fn ask_in_another_cluster(cluster: &TestCluster, service: SocketAddr) -> Result<Outcome> {
    let (ip, port, demo) = (service.ip(), service.port(), cluster.demo_program());
    let demo = demo.display();
    let script = cluster.config.dir.join("another-cluster.sh");
    let text = format!(
        "ip link set lo up && ip addr add {ip}/32 dev lo || exit 1\n\
         POD_NAME=another {demo} serve --port {port} > /dev/null 2>&1 &\n\
         trap \"kill $!\" EXIT\n\
         for _ in $(seq 100); do {demo} get 127.0.0.1:{port} > /dev/null 2>&1 && break; sleep 0.1; done\n\
         {demo} load {service} --requests 30\n"
    );
    fs::write(&script, text)?;
    let printed = on(cluster, 2, "unshare", &format!("--net sh {}", script.display()))?;
    serde_json::from_str(&printed).with_context(|| printed.clone())
}

/// Starts the chart's DNS server on the node, and looks up the name of a Service from the pod `web`.
fn find_by_name(
    cluster: &TestCluster,
    node: &KubeletNode<'_>,
    name: &str,
    service: SocketAddr,
) -> Result<()> {
    node.start_dns()?;
    let look_up = |count| node.start_lookups_from_pod("web", &[name, "--requests", count])?.outcome();
    cluster.wait("the agent to notice the server", || {
        look_up("1").is_ok_and(|first| !first.answered.is_empty())
    })?;
    let outcome = look_up("30")?;
    assert_eq!(outcome.answered.get(&service.ip().to_string()), Some(&30), "{outcome:?}");
    Ok(())
}

/// Starts three clients: in the pod `web`, one sends requests to a Service and one looks up its name; on the other node, one sends requests to
/// a node port.
fn start_clients(
    cluster: &TestCluster,
    node: &KubeletNode<'_>,
    (name, service): (&str, SocketAddr),
    port: u16,
    plan: &[&str],
) -> Result<[LoadClient; 3]> {
    let (service, outside) = (service.to_string(), format!("{}:{port}", cluster.node(2)?.ip));
    Ok([
        node.start_load_from_pod("web", &[&[&*service], plan].concat())?,
        node.start_lookups_from_pod("web", &[&[name], plan].concat())?,
        cluster.start_load_from_node(1, &[&[&*outside], plan].concat())?,
    ])
}

#[test]
fn pods_of_a_kubelet_have_network_and_services_until_the_daemonset_is_deleted() -> Result<()> {
    let cluster = TestCluster::start_nodes(2)?;
    let mut node = KubeletNode::take_over(&cluster, 2)?;
    assert_eq!(node.leftovers()?, Vec::<String>::new());
    create_daemonset(&cluster)?;
    node.start_agent("network")?;
    let network = node.network_config()?;
    let ip = node.start_pod("web", &network)?;
    let (service, port) = expose(&cluster, "web")?;
    let other = Server::start(&cluster, 1, |_| ())?;
    let (other_service, _) = expose(&cluster, &other.name)?;

    // In both directions, by address, by Service and by node port.
    for target in [SocketAddr::new(ip, 8080), service, SocketAddr::new(cluster.node(2)?.ip.into(), port)] {
        other.reaches(&cluster, target, &["web"])?;
    }
    for target in [other.targets().next().context("an address")?, other_service, service] {
        let outcome = node.load_from_pod("web", &[&target.to_string(), "--requests", "30"])?;
        assert_eq!((outcome.failed, outcome.responses()), (0, 30), "{target}: {outcome:?}");
    }
    find_by_name(&cluster, &node, &other.name, other_service)?;

    let outcome = ask_in_another_cluster(&cluster, service)?;
    assert_eq!(outcome.answered.get("another"), Some(&30), "{outcome:?}");

    // Requests go on while no agent runs.
    let kills = skep_tests::sample(KILLS);
    let requests = (100 * kills).to_string();
    let client = ["--requests", &requests, "--rate", "50", "--concurrency", "4"];
    cluster.start_load("client", &[&[&*service.to_string()], &client[..]].concat())?;
    cluster.wait_pod_ready("client")?;
    let clients = start_clients(&cluster, &node, (other.name.as_str(), other_service), port, &client)?;
    for _ in 0..kills {
        thread::sleep(Duration::from_millis(600));
        node.stop_agent(Signal::SIGKILL)?;
        thread::sleep(Duration::from_millis(600));
        node.start_agent("network")?;
    }
    let outcome = cluster.outcome("client")?;
    assert_eq!((outcome.failed, outcome.responses()), (0, 100 * kills as u64), "{outcome:?}");
    for client in clients {
        let outcome = client.outcome()?;
        assert_eq!((outcome.failed, outcome.responses()), (0, 100 * kills as u64), "{outcome:?}");
    }

    // A new agent answers, so it has seen the DaemonSet.
    node.start_pod("later", &network)?;
    cluster.kubectl(&["delete", "daemonset", "-n", "kube-system", RELEASE])?;
    thread::sleep(Duration::from_secs(2));
    node.stop_agent(Signal::SIGTERM)?;
    let left = node.leftovers()?;
    assert!(
        left.len() == 1 && left[0].ends_with("/beside"),
        "only the addresses of running pods stay: {left:?}"
    );
    Ok(())
}

/// Starts an agent with the role `services` and waits until it is ready.
fn start_services(cluster: &TestCluster, node: &mut KubeletNode<'_>) -> Result<()> {
    node.start_agent("services")?;
    cluster.wait("the agent to be ready", || {
        demo_on(cluster, 2, "get 127.0.0.1:10246 /readyz").is_ok_and(|answer| answer.trim() == "ok")
    })
}

/// The configuration of another CNI plugin on node 2, with a route to the pods of node 1.
fn other_plugin(cluster: &TestCluster) -> Result<Value> {
    let range = |number: usize| -> Result<String> {
        let node = cluster.api.get(&format!("/api/v1/nodes/{}", cluster.node(number)?.name))?.success()?;
        node["spec"]["podCIDR"].as_str().map(str::to_owned).context("a node without podCIDR")
    };
    on(cluster, 2, "ip", &format!("route add {} via {}", range(1)?, cluster.node(1)?.ip))?;
    Ok(json!({
        "cniVersion": "1.0.0", "name": "other", "type": "ptp", "ipMasq": false,
        "ipam": {
            "type": "host-local", "dataDir": cluster.config.node_run(cluster.node(2)?).join("ipam"),
            "ranges": [[{"subnet": range(2)?}]], "routes": [{"dst": "0.0.0.0/0"}],
        },
    }))
}

/// Turns counting on for the pod `web` at this address, and calls Redis there from the node.
fn calls_are_counted(cluster: &TestCluster, node: &mut KubeletNode<'_>, ip: IpAddr) -> Result<()> {
    node.start_redis("web")?;
    cluster.kubectl(&["annotate", "pod", "web", &format!("{ANNOTATION}=true")])?;
    let client = format!("{} /usr/bin/redis-cli -h {ip}", REDIS.files(&cluster.layout)?.display());
    let count = |labels| {
        Metrics(demo_on(cluster, 2, "get 127.0.0.1:10246 /metrics").unwrap_or_default())
            .sum("skep_calls_total", labels)
    };
    cluster.wait("the first call", || {
        on(cluster, 2, "chroot", &format!("{client} ping")).is_ok() && count("method=PING") > 0
    })?;
    on(cluster, 2, "chroot", &format!("{client} -r 20 get a"))?;
    assert_eq!(count("workload=web method=GET"), 20);
    Ok(())
}

/// Requests that each client sends while kube-proxy is replaced. One of 10,000 may fail.
const REQUESTS: u64 = 10_000;

mod slow {
    use super::*;

    #[test]
    fn services_work_beside_another_cni_plugin() -> Result<()> {
        let cluster = TestCluster::start_nodes(2)?;
        let mut node = KubeletNode::take_over(&cluster, 2)?;
        start_services(&cluster, &mut node)?;
        let network = other_plugin(&cluster)?;
        let ip = node.start_pod("web", &network)?;
        let (service, port) = expose(&cluster, "web")?;
        let other = Server::start(&cluster, 1, |_| ())?;
        let (other_service, _) = expose(&cluster, &other.name)?;

        for target in [SocketAddr::new(ip, 8080), service, SocketAddr::new(cluster.node(2)?.ip.into(), port)]
        {
            other.reaches(&cluster, target, &["web"])?;
            node_reaches(&cluster, 2, target, &["web"])?;
        }
        let outcome = node.load_from_pod("web", &[&other_service.to_string(), "--requests", "30"])?;
        assert_eq!((outcome.failed, outcome.responses()), (0, 30), "{outcome:?}");
        find_by_name(&cluster, &node, &other.name, other_service)?;
        calls_are_counted(&cluster, &mut node, ip)?;

        // Requests go on while another agent replaces a killed one.
        let plan = ["--requests", "50", "--rate", "50"];
        let clients = start_clients(&cluster, &node, (other.name.as_str(), other_service), port, &plan)?;
        node.stop_agent(Signal::SIGKILL)?;
        start_services(&cluster, &mut node)?;
        for client in clients {
            let outcome = client.outcome()?;
            assert_eq!((outcome.failed, outcome.responses()), (0, 50), "{outcome:?}");
        }

        // Without the agent Services still work, until it is removed.
        node.stop_agent(Signal::SIGTERM)?;
        node_reaches(&cluster, 2, other_service, &[&other.name])?;
        node.remove("services")?;
        assert_eq!(node.leftovers()?, Vec::<String>::new());
        // A single request: without an answer, each takes as long as its time limit.
        let last = ["--requests", "1", "--timeout-ms", "2000"];
        let outcome = cluster.load_from_node(2, &[&[&*other_service.to_string()], &last[..]].concat())?;
        assert_eq!(
            (outcome.failed, outcome.responses()),
            (1, 0),
            "a Service works without agent: {outcome:?}"
        );
        node_reaches(&cluster, 2, SocketAddr::new(ip, 8080), &["web"])
    }

    #[test]
    fn requests_succeed_while_kube_proxy_is_replaced_and_brought_back() -> Result<()> {
        let cluster = TestCluster::start_nodes(2)?;
        let mut node = KubeletNode::take_over(&cluster, 2)?;
        let mut network = other_plugin(&cluster)?;
        // Like other nodes, this one uses netfilter's connection table also without kube-proxy.
        network["ipMasq"] = json!(true);
        let ip = node.start_pod("web", &network)?;
        let (service, port) = expose(&cluster, "web")?;
        let outside = SocketAddr::new(cluster.node(2)?.ip.into(), port);
        for (mode, client) in [(Mode::Iptables, "client-1"), (Mode::Nftables, "client-2")] {
            // With an address of its own, it does not use the ports of the former one again.
            node.start_pod(client, &network)?;
            let proxy = KubeProxy::new(&cluster, 2, mode, (service, port), ip)?;
            proxy.start()?;
            let requests = REQUESTS.to_string();
            let plan =
                ["--requests", &requests, "--rate", "1000", "--concurrency", "20", "--timeout-ms", "10000"];
            let from_pod =
                node.start_load_from_pod(client, &[&[&*service.to_string()], &plan[..]].concat())?;
            let from_outside =
                cluster.start_load_from_node(1, &[&[&*outside.to_string()], &plan[..]].concat())?;
            let plan =
                ["--requests", "1000", "--rate", "100", "--concurrency", "10", "--timeout-ms", "10000"];
            let kept =
                node.start_load_from_pod(client, &[&[&*service.to_string(), "--keep"], &plan[..]].concat())?;

            let pause = || thread::sleep(Duration::from_secs(1));
            pause();
            start_services(&cluster, &mut node)?;
            proxy.remove()?;
            pause();
            proxy.start()?;
            pause();
            node.stop_agent(Signal::SIGTERM)?;
            node.remove("services")?;
            for (place, load) in [("pod", from_pod), ("outside", from_outside)] {
                let outcome = load.outcome()?;
                assert!(
                    outcome.failed <= REQUESTS / 10_000 && outcome.sent == REQUESTS,
                    "{mode:?}, {place}: {outcome:?}"
                );
            }
            let outcome = kept.outcome()?;
            assert_eq!(
                (outcome.failed, outcome.responses()),
                (0, 1000),
                "{mode:?}, open connections: {outcome:?}"
            );
            proxy.remove()?;
        }
        Ok(())
    }
}
