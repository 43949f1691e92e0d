//! ClusterIP Services: reached from pods and the host, with ready backends only, without netfilter rules, and without a break while a
//! Deployment is updated. Services of type LoadBalancer at the addresses of nodes.

use std::ffi::OsStr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use skep_images::load::Outcome;
use skep_object::load_balancer;
use skep_testing::run::is_long;
use skep_testing::skip;
use skep_tests::{TestCluster, objects, sample};
use xtask::cluster::{lan, traffic};
use xtask::run::{command, text, which};

/// Number of updates of a Deployment in the gate, and with `cargo xtask test --long`.
const UPDATES: (usize, usize) = (1, 20);
/// Requests per second of each of two clients meanwhile.
const RATE: (usize, usize) = (200, 500);
/// Requests after which a client looks whether the updates have ended.
const BATCH: (usize, usize) = (100, 5000);

/// All rules of iptables, ip6tables and nftables.
fn netfilter() -> Result<String> {
    let mut rules = String::new();
    for program in ["iptables-save", "ip6tables-save", "iptables-legacy-save", "ip6tables-legacy-save"] {
        let found = which(program);
        if !skip::unless(found.is_some(), program)
            && let Some(program) = found
        {
            let saved = text(&mut command(program))?;
            // Without comments, which contain the time, and without the counters of chains.
            let lines = saved.lines().filter(|line| !line.starts_with('#'));
            rules.extend(lines.map(|line| format!("{}\n", line.split('[').next().unwrap_or(line))));
        }
    }
    let nft = which("nft").context("nft")?;
    rules.push_str(&text(command(nft).args(["list", "ruleset"]))?);
    Ok(rules)
}

fn expect_all(outcome: &Outcome, requests: u64, client: &str) {
    assert_eq!((outcome.responses(), outcome.failed), (requests, 0), "{client}: {outcome:?}");
}

mod host {
    use super::*;

    #[test]
    fn cluster_ip_leads_to_ready_pods_without_netfilter_rules() -> Result<()> {
        let before = netfilter()?;
        let cluster = TestCluster::start()?;
        let service = cluster.serve("web", 3)?;
        all_pods_are_reached(&cluster, &service)?;
        assert_eq!(netfilter()?, before);
        traffic_is_counted(&cluster)?;
        pods_that_are_not_ready_get_no_new_connections(&cluster, &service)
    }
}

fn all_pods_are_reached(cluster: &TestCluster, service: &str) -> Result<()> {
    let modes: [&[&str]; 3] = [&[], &["--udp"], &["--udp", "--unconnected"]];
    for (number, mode) in modes.into_iter().enumerate() {
        let arguments = [&[service, "--requests", "300"], mode].concat();
        let pod = format!("client-{number}");
        cluster.start_load(&pod, &arguments)?;
        let from_pod = cluster.outcome(&pod)?;
        expect_all(&from_pod, 300, "pod");
        assert_eq!(from_pod.answered.len(), 3, "a backend got no request: {from_pod:?}");
        let from_host = cluster.load_from_host(&arguments)?;
        expect_all(&from_host, 300, "host");
        assert_eq!(from_host.answered.len(), 3, "a backend got no request: {from_host:?}");
    }
    // The pods' own addresses.
    for pod in cluster.pods_of("web")? {
        let (name, ip) = (pod["metadata"]["name"].as_str(), pod["status"]["podIP"].as_str());
        let (name, ip) = (name.context("a name")?, ip.context("an address")?);
        let response = cluster.load_from_host(&[&format!("{ip}:8080"), "--requests", "3"])?;
        assert_eq!(response.answered.get(name), Some(&3), "{response:?}");
    }
    Ok(())
}

/// The traffic counters include the requests; a connection has several packets in each direction.
fn traffic_is_counted(cluster: &TestCluster) -> Result<()> {
    let traffic = traffic::pods(&cluster.config, "default")?;
    for pod in cluster.pods_of("web")? {
        let name = pod["metadata"]["name"].as_str().context("a name")?;
        let counted =
            traffic.get(name).with_context(|| format!("there are no traffic counters for {name}"))?;
        assert!(counted.in_packets > 20 && counted.out_packets > 20, "{name}: {counted:?}");
        assert!(
            counted.in_bytes > counted.in_packets * 20 && counted.out_bytes > counted.out_packets * 20,
            "{name}: {counted:?}"
        );
    }
    Ok(())
}

fn pods_that_are_not_ready_get_no_new_connections(cluster: &TestCluster, service: &str) -> Result<()> {
    let pods = cluster.pods_of("web")?;
    let (name, ip) = (pods[0]["metadata"]["name"].as_str(), pods[0]["status"]["podIP"].as_str());
    let (name, ip) = (name.context("a name")?, ip.context("an address")?);
    let switch = |path: &str| -> Result<()> {
        let target = format!("{ip}:8080").parse()?;
        let response = skep_images::load::get(target, path, Duration::from_secs(5))?;
        ensure!(response.status == 200, "{response:?}");
        Ok(())
    };
    let hits = || -> Result<u64> {
        let outcome = cluster.load_from_host(&[service, "--requests", "60"])?;
        expect_all(&outcome, 60, "host");
        Ok(outcome.answered.get(name).copied().unwrap_or(0))
    };
    assert!(hits()? > 0, "a ready pod got no request");
    switch("/ready/off")?;
    cluster.wait_endpoints("web", 2)?;
    // The eBPF maps must follow the EndpointSlice within a second.
    let known = Instant::now();
    thread::sleep(Duration::from_secs(1).saturating_sub(known.elapsed()));
    assert_eq!(hits()?, 0);
    switch("/ready/on")?;
    cluster.wait_endpoints("web", 3)?;
    cluster.wait("the pod to get connections again", || hits().is_ok_and(|hits| hits > 0))
}

#[test]
fn rolling_update_fails_no_request_on_any_node() -> Result<()> {
    let cluster = TestCluster::start_nodes(2)?;
    let mut deployment = objects::deployment("web", 4);
    deployment["spec"]["strategy"] = json!({"rollingUpdate": {"maxSurge": "100%", "maxUnavailable": 0}});
    let pod = &mut deployment["spec"]["template"]["spec"];
    pod["terminationGracePeriodSeconds"] = json!(10);
    // As servers do that complete their requests after SIGTERM.
    pod["containers"][0]["args"] = json!(["serve", "--port", "8080", "--drain-ms", "5000"]);
    // One late answer of each pod on a busy machine would leave the Service without endpoints.
    pod["containers"][0]["readinessProbe"]["failureThreshold"] = json!(3);
    cluster.create("/apis/apps/v1/namespaces/default/deployments", &deployment)?;
    let service = cluster.create("/api/v1/namespaces/default/services", &objects::service("web"))?;
    let service = format!("{}:80", service["spec"]["clusterIP"].as_str().context("a ClusterIP")?);
    cluster.wait_endpoints("web", 4)?;
    for number in [1, 2] {
        let node = &cluster.node(number)?.name;
        let agent = format!("/api/v1/nodes/{node}/proxy/healthz");
        cluster.wait("the certificate of the agent", || {
            cluster.api.get(&agent).is_ok_and(|response| response.status == 200)
        })?;
        cluster.wait("the Service on the node", || {
            let outcome = cluster.load_from_node(number, &[&service, "--requests", "1"]);
            outcome.is_ok_and(|outcome| outcome.failed == 0)
        })?;
    }

    let is_updated = AtomicBool::new(false);
    let (rate, batch) = (sample(RATE).to_string(), sample(BATCH).to_string());
    // With this concurrency, slow responses do not delay the next requests.
    let load =
        [service.as_str(), "--requests", batch.as_str(), "--rate", rate.as_str(), "--concurrency", "64"];
    let send = |node: usize| -> Result<Outcome> {
        let mut total = Outcome::default();
        while !is_updated.load(Ordering::Relaxed) {
            total.merge(cluster.load_from_node(node, &load)?);
        }
        Ok(total)
    };
    thread::scope(|scope| -> Result<()> {
        let clients = [1, 2].map(|node| scope.spawn(move || send(node)));
        let updated = (0..sample(UPDATES)).try_for_each(|_| update(&cluster));
        is_updated.store(true, Ordering::Relaxed);
        let mut total = Outcome::default();
        for client in clients {
            total.merge(client.join().map_err(|_| anyhow::anyhow!("a client panicked"))??);
        }
        updated?;
        // Without the tenths of a second in which the next clients start.
        let per_second = 10 * total.sent / total.timeline.len().max(1) as u64;
        eprintln!(
            "{} requests, {per_second} per second, the slowest took {} ms",
            total.sent, total.slowest_ms
        );
        assert_eq!(total.failed, 0, "of {} requests: {:?}", total.sent, total.errors);
        // In the gate, clients start too often to reach their rate.
        ensure!(!is_long() || per_second >= 900, "only {per_second} requests per second were sent");
        Ok(())
    })
}

/// Replaces all pods of the Deployment `web`. Meanwhile the agent of node 2 pauses again and again, so that its node goes on sending to
/// pods that were deleted.
fn update(cluster: &TestCluster) -> Result<()> {
    let former = cluster.pods_of("web")?;
    let is_former = |name: &Value| former.iter().any(|pod| pod["metadata"]["name"] == *name);
    let agent = cluster.process_on(2, "skep-agent")?;
    cluster.kubectl(&["rollout", "restart", "deployment/web"])?;
    cluster.wait("the update of the Deployment", || {
        agent.signal(Signal::SIGSTOP);
        thread::sleep(Duration::from_millis(300));
        agent.signal(Signal::SIGCONT);
        thread::sleep(Duration::from_millis(300));
        let pods = cluster.pods_of("web").unwrap_or_default();
        pods.len() == 4 && !pods.iter().any(|pod| is_former(&pod["metadata"]["name"]))
    })
}

mod slow {
    use super::*;

    #[test]
    fn load_balancers_at_node_addresses_take_no_port_of_others() -> Result<()> {
        const SERVICES: &str = "/api/v1/namespaces/default/services";
        let cluster = TestCluster::start_nodes(2)?;
        let outside = lan::external_client(&cluster.config)?;
        cluster.create("/apis/apps/v1/namespaces/default/deployments", &objects::deployment("web", 2))?;
        let create = |name: &str, port: u16| {
            let mut service = objects::service(name);
            service["spec"]["type"] = "LoadBalancer".into();
            service["spec"]["selector"] = json!({"app": "web"});
            service["spec"]["ports"] = json!([{"port": port, "targetPort": 8080}]);
            cluster.create(SERVICES, &service).map(drop)
        };
        let addresses = |name: &str| -> Vec<String> {
            let service =
                cluster.api.get(&format!("{SERVICES}/{name}")).and_then(|response| response.success());
            let service = service.unwrap_or_default();
            let ingress = service["status"]["loadBalancer"]["ingress"].as_array().map(Vec::as_slice);
            let ips = ingress.unwrap_or_default().iter().filter_map(|entry| entry["ip"].as_str());
            ips.map(str::to_owned).collect()
        };
        // Only a cluster that assigns the addresses of nodes needs to know their ports.
        let reporting = || -> Result<usize> {
            let nodes = cluster.api.list("/api/v1/nodes")?;
            Ok(nodes.iter().filter(|node| load_balancer::read_ports(node).is_some()).count())
        };
        create("web", 80)?;
        cluster.wait_endpoints("web", 2)?;
        assert_eq!(reporting()?, 0);
        cluster.restart_server_with(&[OsStr::new("--load-balancer=nodes")])?;
        cluster.wait("the addresses of both nodes", || addresses("web").len() == 2)?;
        for address in addresses("web") {
            let ask = || -> Result<Outcome> {
                let mut client = command("nsenter");
                client.arg(format!("--net={}", outside.display())).arg(cluster.demo_program());
                let output = client.args(["load", &format!("{address}:80"), "--requests", "30"]).output()?;
                Ok(serde_json::from_slice(&output.stdout)?)
            };
            cluster.wait(&format!("the Service at {address}"), || {
                ask().is_ok_and(|outcome| outcome.failed == 0 && outcome.responses() == 30)
            })?;
        }

        // One port belongs to the first Service, the other one to the DNS servers of the nodes.
        let names = cluster.config.dns_port;
        let used = format!("uses the port {names}/TCP");
        for (name, port, reason) in
            [("second", 80, "belongs to the Service default/web"), ("names", names, used.as_str())]
        {
            create(name, port)?;
            let explains =
                |event: &Value| event["message"].as_str().is_some_and(|text| text.contains(reason));
            cluster.wait(&format!("an event about {name}"), || {
                let events = cluster.api.list("/api/v1/namespaces/default/events");
                events.is_ok_and(|events| events.iter().any(explains))
            })?;
            assert_eq!(addresses(name), Vec::<String>::new());
        }
        assert_eq!(addresses("web").len(), 2);

        cluster.restart_server_with(&[])?;
        cluster.wait("the end of load balancer addresses", || {
            addresses("web").is_empty() && reporting().is_ok_and(|nodes| nodes == 0)
        })
    }
}
