//! Network policies: who reaches an isolated pod, whom it reaches, and that this holds for open connections, restarts of the agent
//! and new pods.

#[path = "network_policy/domains.rs"]
mod domains;
#[path = "network_policy/large.rs"]
mod large;
#[path = "network_policy/nodes.rs"]
mod nodes;
#[path = "network_policy/reports.rs"]
mod reports;

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader};
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Stdio;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use skep_testing::skip;
use skep_tests::connectivity::{Server, demo_on};
use skep_tests::reach::{Client, never_reached};
use skep_tests::traffic::plugin;
use skep_tests::{TestCluster, objects, sample};
use xtask::api::condition;

const POLICIES: &str = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
const CLUSTER_POLICIES: &str = "/apis/policy.networking.k8s.io/v1alpha2/clusternetworkpolicies";
const PODS: &str = "/api/v1/namespaces/default/pods";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
/// Another namespace than that of the server.
const OTHER: &str = "other";
/// Number of new pods at a time in the gate, and with `cargo xtask test --long`. A node runs at most 110.
const STARTS: (usize, usize) = (12, 50);
/// How many times: with `--long`, 1,000 pods are started.
const ROUNDS: (usize, usize) = (1, 20);

/// Ports of the server.
const ALL: &[&str] = &["http", "echo", "admin"];
const NONE: &[&str] = &[];

/// Options of clients that open a connection for each request.
const NEW: &[&str] = &["--timeout-ms", "500"];
/// Options of clients that keep their TCP connections. TCP repeats lost packets, so a request may take longer.
const KEPT: &[&str] = &["--keep", "--timeout-ms", "3000"];

/// The server `web` on node 1, and clients that send requests to all its ports.
struct Scene<'a> {
    cluster: &'a TestCluster,
    web: Server,
    /// Names of the server's ports, with each address that leads to them.
    ports: Vec<(&'static str, String)>,
    clients: Vec<Client>,
}

/// A server with two containers, three named ports and a readiness probe.
fn web(pod: &mut Value) {
    pod["metadata"] = json!({"name": "web", "labels": {"app": "web"}});
    let mut demo = pod["spec"]["containers"][0].take();
    let mut admin = demo.clone();
    demo["ports"] = json!([
        {"name": "http", "containerPort": 8080},
        {"name": "echo", "containerPort": 8080, "protocol": "UDP"},
    ]);
    demo["readinessProbe"] =
        json!({"httpGet": {"path": "/readyz", "port": "http"}, "periodSeconds": 1, "failureThreshold": 1});
    admin["name"] = "admin".into();
    admin["args"] = json!(["serve", "--port", "8090"]);
    admin["ports"] = json!([{"name": "admin", "containerPort": 8090}]);
    pod["spec"]["containers"] = json!([demo, admin]);
}

/// A selector of pods and namespaces by one label.
fn labelled(key: &str, value: &str) -> Value {
    json!({"matchLabels": {key: value}})
}

/// A rule that allows queries to the cluster's DNS servers.
fn allow_dns() -> Value {
    let servers = json!({
        "namespaceSelector": labelled("kubernetes.io/metadata.name", "kube-system"),
        "podSelector": labelled("k8s-app", "kube-dns"),
    });
    json!({"to": [servers], "ports": [{"protocol": "UDP", "port": 53}, {"port": 53}]})
}

impl<'a> Scene<'a> {
    fn start(cluster: &'a TestCluster) -> Result<Self> {
        let web = Server::start(cluster, 1, web)?;
        let service = cluster.create("/api/v1/namespaces/default/services", &objects::service("web"))?;
        let service = service["spec"]["clusterIP"].as_str().context("a Service without clusterIP")?;
        let mut ports = vec![("http", format!("{service}:80")), ("echo", format!("{service}:80/udp"))];
        for &ip in &web.ips {
            ports.push(("http", SocketAddr::new(ip, 8080).to_string()));
            ports.push(("echo", format!("{}/udp", SocketAddr::new(ip, 8080))));
            ports.push(("admin", SocketAddr::new(ip, 8090).to_string()));
        }
        let labels = json!({"team": "blue"});
        let namespace =
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": OTHER, "labels": labels}});
        cluster.create("/api/v1/namespaces", &namespace)?;
        let account = format!("/api/v1/namespaces/{OTHER}/serviceaccounts/default");
        cluster.wait("the namespace's ServiceAccount", || {
            cluster.api.get(&account).is_ok_and(|response| response.status == 200)
        })?;
        Ok(Scene { cluster, web, ports, clients: Vec::new() })
    }

    /// Starts a client with a label `role`.
    fn add_client(&mut self, node: usize, at: [&str; 2], role: &str, options: &[&str]) -> Result<()> {
        let targets = self.ports.iter().map(|(_, address)| address.as_str());
        let words: Vec<&str> = targets.chain(options.iter().copied()).collect();
        let client = Client::start(self.cluster, node, at, &words, |pod| {
            pod["metadata"]["labels"]["role"] = role.into();
            // A lookup without an answer fails after a second.
            pod["spec"]["dnsConfig"] =
                json!({"options": [{"name": "timeout", "value": "1"}, {"name": "attempts", "value": "1"}]});
        })?;
        self.clients.push(client);
        Ok(())
    }

    /// Creates or changes a policy.
    fn apply(&self, name: &str, spec: &Value) -> Result<()> {
        let policy = json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": name}, "spec": spec,
        });
        self.cluster.api.apply(POLICIES, &policy).map(drop)
    }

    /// Sets the rules for connections to the server.
    fn ingress(&self, rules: &Value) -> Result<()> {
        self.apply("web", &json!({"podSelector": labelled("app", "web"), "ingress": rules}))
    }

    fn delete(&self, policy: &str) -> Result<()> {
        self.cluster.api.delete(&format!("{POLICIES}/{policy}"))?.success().map(drop)
    }

    /// Sets labels of an object; null removes one.
    fn label(&self, path: &str, labels: Value) -> Result<()> {
        self.cluster.api.merge(path, &json!({"metadata": {"labels": labels}}))?.success().map(drop)
    }

    /// Waits until each client reaches these ports, at all their addresses, and no others.
    fn expect(&self, what: &str, ports: &[&[&str]]) -> Result<()> {
        let mut expected: Vec<Option<BTreeSet<String>>> = Vec::new();
        for names in ports {
            let named = self.ports.iter().filter(|(port, _)| names.contains(port));
            expected.push(Some(named.map(|(_, address)| address.clone()).collect()));
        }
        let mut reached: Vec<Option<BTreeSet<String>>> = Vec::new();
        let done = self.cluster.wait(what, || {
            reached = self.clients.iter().map(|client| client.reached(self.cluster).ok()).collect();
            reached == expected
        });
        done.with_context(|| format!("the clients reach {reached:?}, and should reach {expected:?}"))
    }

    /// Sends a request to the server from a node, outside of pods.
    fn get_from_node(&self, node: usize, path: &str) -> Result<String> {
        let target = self.web.targets().next().context("a server without address")?;
        demo_on(self.cluster, node, &format!("get {target} {path} --timeout-ms 2000"))
    }
}

#[test]
fn policies_select_who_reaches_a_pod_and_whom_it_reaches() -> Result<()> {
    let cluster = TestCluster::start_nodes(2)?;
    define_cluster_policies(&cluster)?;
    let mut scene = Scene::start(&cluster)?;
    scene.add_client(1, ["default", "near"], "client", NEW)?;
    scene.add_client(2, ["default", "far"], "none", NEW)?;
    scene.add_client(2, [OTHER, "guest"], "client", NEW)?;
    scene.expect("everything to be open without a policy", &[ALL, ALL, ALL])?;
    scene.ingress(&json!([]))?;
    scene.expect("a policy without rules to isolate the pod", &[NONE, NONE, NONE])?;
    own_node_reaches_an_isolated_pod(&scene)?;
    refused_packets_were_kept(&scene)?;
    refused_packets_are_shown(&scene)?;
    clients_are_selected_by_labels(&scene)?;
    ports_and_addresses_are_selected(&scene)?;
    scene.delete("web")?;
    scene.expect("everything to be open after the policy", &[ALL, ALL, ALL])?;
    scene.get_from_node(2, "/")?;
    isolated_client_resolves_names(&scene)?;
    cluster_policies_come_first(&scene)
}

/// Requests and probes from the pod's own node pass, those from another node do not. Refused packets are counted.
fn own_node_reaches_an_isolated_pod(scene: &Scene<'_>) -> Result<()> {
    for (path, ready) in [("/ready/off", "False"), ("/ready/on", "True")] {
        scene.get_from_node(1, path)?;
        scene.cluster.wait("the result of a probe", || {
            let pod = scene.cluster.api.get(&format!("{PODS}/web")).and_then(|response| response.json());
            pod.is_ok_and(|pod| condition(&pod, "Ready") == Some(ready))
        })?;
    }
    ensure!(scene.get_from_node(2, "/").is_err(), "another node reaches the isolated pod");
    let metrics = scene.cluster.api.get("/api/v1/nodes/node-1/proxy/metrics")?;
    let metrics = String::from_utf8_lossy(&metrics.body);
    let counted = |line: &str| {
        let labels = [r#"pod="web""#, r#"reason="policy""#, r#"direction="receive""#];
        line.starts_with("skep_pod_drop_packets_total{") && labels.iter().all(|label| line.contains(label))
    };
    ensure!(metrics.lines().any(counted), "no refused packet was counted:\n{metrics}");
    Ok(())
}

/// The nodes have kept what happened while nobody watched, for those who may see traffic.
fn refused_packets_were_kept(scene: &Scene<'_>) -> Result<()> {
    let since = ["flows", "--since", "10m"];
    let flows = |more: &[&str]| plugin(&scene.cluster.config.kubeconfig()).args(since).args(more).output();
    let kept = flows(&["--drops", "--pod", "far"])?;
    ensure!(kept.status.success(), "{}", String::from_utf8_lossy(&kept.stderr));
    let kept = String::from_utf8(kept.stdout)?;
    ensure!(kept.contains("default/far → default/web:") && kept.contains("policy default/web"), "{kept}");
    let refused = flows(&["--as", "nobody", "--node", &scene.cluster.node(1)?.name])?;
    let why = String::from_utf8(refused.stderr)?;
    ensure!(refused.stdout.is_empty() && why.contains("skep:traffic-viewer"), "{why}");
    Ok(())
}

/// `kubectl skep flows` names the client on the other node, and the policy.
fn refused_packets_are_shown(scene: &Scene<'_>) -> Result<()> {
    let mut flows = plugin(&scene.cluster.config.kubeconfig());
    flows.args(["flows", "--drops", "--json", "--pod", "default/web"]);
    let mut flows = flows.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
    let lines = BufReader::new(flows.stdout.take().context("a program without output")?).lines();
    let mut last = String::new();
    // The clients cause many events a second.
    let is_shown = lines.map_while(Result::ok).take(1_000).any(|line| {
        let event: Value = serde_json::from_str(&line).unwrap_or_default();
        last = line;
        event["client"]["pod"] == "far"
            && event["reason"] == "policy"
            && event["policies"] == json!(["default/web"])
            && event["direction"] == "ingress"
    });
    flows.kill()?;
    flows.wait()?;
    ensure!(is_shown, "no event shows a refused packet; the last one is {last}");
    Ok(())
}

fn clients_are_selected_by_labels(scene: &Scene<'_>) -> Result<()> {
    scene.ingress(&json!([{"from": [{"podSelector": labelled("role", "client")}]}]))?;
    scene.expect("a podSelector to select pods of the policy's namespace", &[ALL, NONE, NONE])?;
    scene.label(&format!("{PODS}/near"), json!({"role": null}))?;
    scene.label(&format!("{PODS}/far"), json!({"role": "client"}))?;
    scene.expect("changed labels of pods to apply", &[NONE, ALL, NONE])?;

    scene.ingress(&json!([{"from": [{"namespaceSelector": labelled("team", "blue")}]}]))?;
    scene.expect("a namespaceSelector to select the pods of a namespace", &[NONE, NONE, ALL])?;
    scene.label(&format!("/api/v1/namespaces/{OTHER}"), json!({"team": "red"}))?;
    scene.expect("changed labels of a namespace to apply", &[NONE, NONE, NONE])
}

/// The labels are those that [`clients_are_selected_by_labels`] left.
fn ports_and_addresses_are_selected(scene: &Scene<'_>) -> Result<()> {
    let namespace = labelled("kubernetes.io/metadata.name", OTHER);
    let clients = labelled("role", "client");
    scene.ingress(&json!([
        {"from": [{"namespaceSelector": namespace, "podSelector": clients}], "ports": [{"port": "http"}]},
        {"from": [{"podSelector": clients}], "ports": [{"protocol": "UDP", "port": 8080}]},
    ]))?;
    scene.expect("a named port, and one of UDP, to be selected", &[NONE, &["echo"], &["http"]])?;
    scene.ingress(&json!([{"ports": [{"port": 8085, "endPort": 8095}]}]))?;
    scene.expect("a range of ports to be open to everyone", &[&["admin"], &["admin"], &["admin"]])?;

    let config = &scene.cluster.config;
    let _ = skip::unless(config.ipv6.is_some(), "IPv6 in the kernel");
    let ranges = [Some(&config.cluster_cidr), config.ipv6.as_ref().map(|ipv6| &ipv6.cluster_cidr)];
    let far = scene.clients.get(1).context("a client")?.ips(scene.cluster)?;
    let blocks = ranges.into_iter().flatten().zip(far).map(|(range, ip)| {
        let except = format!("{ip}/{}", if ip.is_ipv4() { 32 } else { 128 });
        json!({"ipBlock": {"cidr": range, "except": [except]}})
    });
    scene.ingress(&json!([{"from": blocks.collect::<Vec<_>>()}]))?;
    scene.expect("a range of addresses with an exception to be selected", &[ALL, NONE, ALL])
}

/// A client that may only use DNS still resolves names.
fn isolated_client_resolves_names(scene: &Scene<'_>) -> Result<()> {
    let egress = |rules: Value| {
        let policy =
            json!({"podSelector": labelled("app", "far"), "policyTypes": ["Egress"], "egress": rules});
        scene.apply("far", &policy)
    };
    let resolves = || {
        let words = ["exec", "far", "--", "/skep-demo", "resolve", "web.default.svc.cluster.local."];
        scene.cluster.kubectl(&words).map(|found| !found.contains(" ! "))
    };
    egress(json!([allow_dns()]))?;
    scene.expect("a client to be restricted to DNS", &[ALL, NONE, ALL])?;
    scene.cluster.wait("the isolated client to resolve a name", || resolves().unwrap_or(false))?;
    egress(json!([{"to": [{"podSelector": labelled("app", "web")}], "ports": [{"port": "http"}]}]))?;
    scene.expect("a client to be restricted to one port of the server", &[ALL, &["http"], ALL])?;
    ensure!(!resolves()?, "a client that may not use DNS resolves names");
    egress(json!([{"to": [{"ipBlock": {"cidr": scene.cluster.config.cluster_cidr}}]}]))?;
    scene.cluster.wait("a rule for the pod CIDR to allow DNS", || resolves().unwrap_or(false))?;
    scene.delete("far")?;
    scene.expect("everything to be open again", &[ALL, ALL, ALL])
}

/// Installs the kind ClusterNetworkPolicy, as users do. The agents notice that within half a minute.
fn define_cluster_policies(cluster: &TestCluster) -> Result<()> {
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let definition = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {
            "name": "clusternetworkpolicies.policy.networking.k8s.io",
            "annotations": {"api-approved.kubernetes.io": "unapproved, for tests"},
        },
        "spec": {
            "group": "policy.networking.k8s.io", "scope": "Cluster",
            "names": {
                "plural": "clusternetworkpolicies", "singular": "clusternetworkpolicy",
                "kind": "ClusterNetworkPolicy", "listKind": "ClusterNetworkPolicyList",
            },
            "versions": [{"name": "v1alpha2", "served": true, "storage": true, "schema": schema}],
        },
    });
    cluster.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", &definition).map(drop)
}

/// A ClusterNetworkPolicy of the tier Admin denies what a NetworkPolicy allows.
fn cluster_policies_come_first(scene: &Scene<'_>) -> Result<()> {
    scene.ingress(&json!([{}]))?;
    let web = json!({"namespaceSelector": {}, "podSelector": labelled("app", "web")});
    let guests = json!({"namespaces": labelled("kubernetes.io/metadata.name", OTHER)});
    let policy = json!({
        "apiVersion": "policy.networking.k8s.io/v1alpha2", "kind": "ClusterNetworkPolicy",
        "metadata": {"name": "no-guests"},
        "spec": {
            "tier": "Admin", "priority": 1, "subject": {"pods": web},
            "ingress": [{"action": "Deny", "from": [guests]}],
        },
    });
    scene.cluster.create(CLUSTER_POLICIES, &policy)?;
    scene.expect("a policy for the whole cluster to come first", &[ALL, ALL, NONE])?;
    scene.cluster.api.delete(&format!("{CLUSTER_POLICIES}/no-guests"))?.success()?;
    scene.delete("web")?;
    scene.expect("everything to be open without policies", &[ALL, ALL, ALL])
}

mod slow {
    use super::*;

    mod alone {
        use super::*;

        #[test]
        fn policies_hold_for_open_connections_restarts_and_new_pods() -> Result<()> {
            let cluster = TestCluster::start_nodes(2)?;
            let mut scene = Scene::start(&cluster)?;
            scene.add_client(1, ["default", "near"], "client", KEPT)?;
            scene.add_client(2, ["default", "far"], "client", KEPT)?;
            scene.add_client(1, ["default", "stranger"], "none", NEW)?;
            scene.add_client(2, [OTHER, "guest"], "client", NEW)?;
            scene.expect("everything to be open without a policy", &[ALL, ALL, ALL, ALL])?;
            let clients = json!({"from": [{"podSelector": labelled("role", "client")}]});
            scene.ingress(&json!([clients]))?;
            scene.expect("other clients to be refused", &[ALL, ALL, NONE, NONE])?;
            restart_of_the_agent_interrupts_and_opens_nothing(&scene, &clients)?;
            scene.ingress(&json!([]))?;
            scene.expect("open connections to be cut", &[NONE, NONE, NONE, NONE])?;
            scene.delete("web")?;
            scene.expect("everything to be open after the policy", &[ALL, ALL, ALL, ALL])?;
            new_pods_are_isolated_from_the_first_packet(&scene)?;
            drop(scene);
            assert_eq!(cluster.stop(), Vec::<String>::new());
            Ok(())
        }
    }
}

/// Without an agent, the policy stays in force. The next agent applies the change that it missed, which adds the other namespace.
fn restart_of_the_agent_interrupts_and_opens_nothing(scene: &Scene<'_>, clients: &Value) -> Result<()> {
    let cluster = scene.cluster;
    let [near, far, stranger, _] = &scene.clients[..] else { bail!("four clients are expected") };
    let answered = || -> Result<usize> {
        let results = stranger.results(cluster)?;
        Ok(results.values().flatten().filter(|result| result.is_ok()).count())
    };
    let requests = || -> Result<u64> {
        let counts: Value = serde_json::from_str(&scene.get_from_node(1, "/counts")?)?;
        counts["tcp"].as_u64().with_context(|| format!("{counts}"))
    };
    let before = answered()?;
    cluster.kill("skep-agent")?;
    scene.ingress(&json!([clients, {"from": [{"namespaceSelector": labelled("team", "blue")}]}]))?;
    let first = requests()?;
    cluster.wait("many requests without an agent", || requests().is_ok_and(|now| now > first + 50))?;
    cluster.start_agent()?;
    scene.expect("the next agent to apply the missed change", &[ALL, ALL, NONE, ALL])?;
    ensure!(answered()? == before, "a client was not refused for a moment: {:?}", stranger.results(cluster)?);
    for client in [near, far] {
        for (target, results) in client.results(cluster)? {
            // The Service may have been unknown at first.
            let since_open = results.iter().skip_while(|result| result.is_err());
            ensure!(since_open.count() == 1, "a connection to {target} was interrupted: {results:?}");
        }
    }
    Ok(())
}

/// The newest pod's address on a node.
fn newest_address(cluster: &TestCluster, node: usize) -> Result<Ipv4Addr> {
    let node = cluster.node(node)?.name.as_str();
    let pods = cluster.api.list("/api/v1/pods")?;
    let own = pods.iter().filter(|pod| pod["spec"]["nodeName"] == node);
    let addresses = own.filter_map(|pod| pod["status"]["podIP"].as_str()?.parse::<Ipv4Addr>().ok());
    addresses.max().context("a node without pods")
}

/// The addresses that the next pods of a node get: the agent assigns them in order, and begins again after the last one of its range.
fn next_addresses(newest: Ipv4Addr) -> impl Iterator<Item = Ipv4Addr> {
    let next = |ip: &Ipv4Addr| {
        let [a, b, c, last] = ip.octets();
        Some(Ipv4Addr::new(a, b, c, if last < 254 { last + 1 } else { 2 }))
    };
    std::iter::successors(next(&newest), next)
}

/// The port of the new pods at an address.
fn at_port(ip: Ipv4Addr) -> String {
    format!("{ip}:8080")
}

/// The targets that have answered a client at any time.
fn answered(cluster: &TestCluster, client: &Client) -> BTreeSet<String> {
    let mut results = client.results(cluster).unwrap_or_default();
    results.retain(|_, results| results.iter().any(Result::is_ok));
    results.into_keys().collect()
}

fn new_pods_are_isolated_from_the_first_packet(scene: &Scene<'_>) -> Result<()> {
    let cluster = scene.cluster;
    let mut newest = [newest_address(cluster, 1)?, newest_address(cluster, 2)?];
    for round in 0..sample(ROUNDS) {
        if round > 0 {
            end_new_pods(cluster)?;
        }
        start_isolated_pods(scene, &mut newest).with_context(|| format!("round {round}"))?;
    }
    Ok(())
}

/// New pods send requests from their start, while a client tries the addresses that they get. The policy forbids both. `newest` has the
/// newest address on each node.
fn start_isolated_pods(scene: &Scene<'_>, newest: &mut [Ipv4Addr; 2]) -> Result<()> {
    let (cluster, starts) = (scene.cluster, sample(STARTS));
    let isolated = json!({"podSelector": labelled("app", "new"), "policyTypes": ["Ingress", "Egress"]});
    scene.apply("new", &isolated)?;
    // The scheduler may put all pods on one node, a failed start uses up an address, and other pods keep theirs.
    let next = newest.map(|newest| next_addresses(newest).take(starts + 8).collect::<Vec<_>>());
    let targets: Vec<String> = next.iter().flatten().map(|ip| at_port(*ip)).collect();
    // Most requests to an address without a pod get no answer, because the kernel limits the rate of ICMP errors. With a short time limit
    // the next request follows soon, so that one of them is among the pod's first packets.
    let options = ["--every-ms", "20", "--timeout-ms", "20"];
    let words: Vec<&str> = targets.iter().map(String::as_str).chain(options).collect();
    let scanner = Client::start(cluster, 2, ["default", "scanner"], &words, |_| ())?;
    cluster.wait("all addresses to be tried", || {
        scanner.results(cluster).is_ok_and(|results| results.len() == targets.len())
    })?;

    let web = scene.web.targets().next().context("a server without address")?.to_string();
    let client =
        objects::pod("client", &["reach", &web, "--every-ms", "50", "--timeout-ms", "200"], "Always");
    let mut client = client["spec"]["containers"][0].clone();
    client["name"] = "client".into();
    let mut deployment = objects::deployment("new", starts);
    let containers = &mut deployment["spec"]["template"]["spec"]["containers"];
    // The client comes first, because containers start in this order.
    *containers = json!([client, containers[0]]);
    cluster.create(DEPLOYMENTS, &deployment)?;
    cluster.wait("the new pods to be Ready", || {
        cluster.read(&format!("{DEPLOYMENTS}/new"))["status"]["readyReplicas"] == starts
    })?;

    let (mut addresses, mut clients) = (BTreeSet::new(), Vec::new());
    for pod in cluster.pods_of("new")? {
        let text = |value: &Value| value.as_str().map(str::to_owned).with_context(|| format!("{pod}"));
        addresses.insert(at_port(text(&pod["status"]["podIP"])?.parse()?));
        let (namespace, pod) = ("default".to_owned(), text(&pod["metadata"]["name"])?);
        clients.push(Client { namespace, pod, container: "client".to_owned() });
    }
    ensure!(addresses.len() == starts, "{starts} pods have the addresses {addresses:?}");
    let found = scanner.results(cluster)?;
    for address in &addresses {
        let results = found.get(address).with_context(|| format!("{address} was not tried: {targets:?}"))?;
        ensure!(never_reached(results), "the new pod at {address} was reached: {results:?}");
    }
    for client in &clients {
        let mut sent = Vec::new();
        cluster.wait("each new pod to send a request", || {
            sent = client.results(cluster).unwrap_or_default().into_values().flatten().collect();
            !sent.is_empty()
        })?;
        ensure!(never_reached(&sent), "the new pod {} reached the server: {sent:?}", client.pod);
    }
    // Without the policy, the same clients succeed.
    scene.delete("new")?;
    cluster.wait("the new pods to be open without the policy", || {
        answered(cluster, &scanner).is_superset(&addresses)
            && clients.iter().all(|client| !answered(cluster, client).is_empty())
    })?;
    for (newest, next) in newest.iter_mut().zip(&next) {
        let last = next.iter().rfind(|ip| addresses.contains(&at_port(**ip)));
        *newest = last.copied().unwrap_or(*newest);
    }
    Ok(())
}

/// Ends the new pods, and the client that tried their addresses.
fn end_new_pods(cluster: &TestCluster) -> Result<()> {
    cluster.api.delete(&format!("{DEPLOYMENTS}/new"))?.success()?;
    cluster.end_pod("scanner")?;
    cluster.wait("the end of the new pods", || cluster.pods_of("new").is_ok_and(|pods| pods.is_empty()))
}
