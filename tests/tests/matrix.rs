//! All kinds of Services with all traffic policies, from clients in and outside a cluster with three nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_images::load::Outcome;
use skep_testing::skip;
use skep_tests::matrix::{
    self, Case, FAR, Family, From, HOLDER, Kind, NEAR, Policy, Protocol, SourceAddress,
};
use skep_tests::{TestCluster, objects};
use xtask::api::elements;
use xtask::cluster::lan;
use xtask::run::{captured, command};

const SERVICES: &str = "/api/v1/namespaces/default/services";
/// Requests per case. The probability that one of three backends gets none is below 10^-10.
const REQUESTS: u64 = 60;
/// Requests per case that must fail.
const FAILING_REQUESTS: u64 = 2;
/// Host port of a pod.
const HOST_PORT: u16 = 8081;

/// Properties of a Service. Cases with the same ones share it.
type Key = (Kind, Family, Policy, bool);

fn key(case: &Case) -> Key {
    (case.kind, case.family, case.policy, case.affinity)
}

/// The cluster with its pods, nodes and Services.
struct Matrix {
    cluster: TestCluster,
    /// Network namespace of the client outside the cluster.
    outside: PathBuf,
    pods: BTreeMap<&'static str, Value>,
    nodes: Vec<Value>,
    services: BTreeMap<Key, Value>,
    /// Whether the nodes use direct server return.
    dsr: bool,
}

fn is_of(family: Family, address: &str) -> bool {
    (family == Family::V6) == address.contains(':')
}

/// The first address of a family in a list of objects.
fn address(list: &Value, field: &str, family: Family) -> Result<String> {
    let all = elements(list);
    let found = all.iter().filter_map(|one| one[field].as_str()).find(|address| is_of(family, address));
    found.map(str::to_owned).with_context(|| format!("no {family:?} address in {list}"))
}

fn start_pod_on(cluster: &TestCluster, name: &str, node: usize, mut pod: Value) -> Result<Value> {
    pod["spec"]["nodeName"] = cluster.node(node)?.name.as_str().into();
    cluster.create("/api/v1/namespaces/default/pods", &pod)?;
    cluster.wait_pod_ready(name)
}

/// External address of the Service with this number, from ranges for documentation.
fn external_address(kind: Kind, family: Family, number: usize) -> String {
    match (kind, family) {
        (Kind::LoadBalancer, Family::V4) => format!("198.51.100.{number}"),
        (_, Family::V4) => format!("203.0.113.{number}"),
        (Kind::LoadBalancer, Family::V6) => format!("2001:db8:1::{number:x}"),
        (_, Family::V6) => format!("2001:db8:2::{number:x}"),
    }
}

fn service(key: Key, number: usize) -> Value {
    let (kind, family, policy, affinity) = key;
    let mut service = objects::service(&format!("service-{number}"));
    service["spec"]["selector"] = json!({"app": "web"});
    service["spec"]["ipFamilies"] = json!([if family == Family::V6 { "IPv6" } else { "IPv4" }]);
    service["spec"]["sessionAffinity"] = if affinity { "ClientIP" } else { "None" }.into();
    let policy = if policy == Policy::Local { "Local" } else { "Cluster" };
    let (name, value) = match kind {
        Kind::ClusterIp => ("internalTrafficPolicy", policy),
        _ => ("externalTrafficPolicy", policy),
    };
    service["spec"][name] = value.into();
    match kind {
        Kind::NodePort => service["spec"]["type"] = "NodePort".into(),
        Kind::LoadBalancer => service["spec"]["type"] = "LoadBalancer".into(),
        Kind::ExternalIp => service["spec"]["externalIPs"] = json!([external_address(kind, family, number)]),
        Kind::ClusterIp | Kind::HostPort => {}
    }
    service
}

impl Matrix {
    fn start(cases: &[Case], dsr: bool) -> Result<Self> {
        let mode = if dsr { "--lb-mode=dsr" } else { "--lb-mode=snat" };
        let cluster = TestCluster::start_nodes_with(3, &[mode])?;
        let outside = lan::external_client(&cluster.config)?;
        let mut pods = BTreeMap::new();
        for (name, node) in [(NEAR[0], 1), (NEAR[1], 1), (FAR, 2)] {
            let mut pod = objects::pod(name, &["serve", "--port", "8080"], "Always");
            pod["metadata"]["labels"]["app"] = "web".into();
            pods.insert(name, start_pod_on(&cluster, name, node, pod)?);
        }
        let mut holder = objects::pod(HOLDER, &["serve", "--port", "8080"], "Always");
        let port =
            |protocol: &str| json!({"containerPort": 8080, "hostPort": HOST_PORT, "protocol": protocol});
        holder["spec"]["containers"][0]["ports"] = json!([port("TCP"), port("UDP")]);
        pods.insert(HOLDER, start_pod_on(&cluster, HOLDER, 1, holder)?);
        for (name, node) in [("client-1", 1), ("client-3", 3)] {
            let pod = objects::pod(name, &["serve", "--port", "8080"], "Always");
            pods.insert(name, start_pod_on(&cluster, name, node, pod)?);
        }
        let nodes = (1..=3).map(|number| {
            let path = format!("/api/v1/nodes/{}", cluster.node(number)?.name);
            cluster.api.get(&path)?.success()
        });
        let nodes = nodes.collect::<Result<_>>()?;
        let mut matrix = Matrix { cluster, outside, pods, nodes, services: BTreeMap::new(), dsr };
        matrix.make_services(cases)?;
        Ok(matrix)
    }

    fn make_services(&mut self, cases: &[Case]) -> Result<()> {
        let keys: BTreeSet<Key> = cases.iter().filter(|case| case.kind != Kind::HostPort).map(key).collect();
        for (number, key) in keys.into_iter().enumerate() {
            let mut created = self.cluster.create(SERVICES, &service(key, number + 1))?;
            if key.0 == Kind::LoadBalancer {
                let ingress = json!([{"ip": external_address(key.0, key.1, number + 1)}]);
                let path = format!("{SERVICES}/service-{}/status", number + 1);
                let status = json!({"status": {"loadBalancer": {"ingress": ingress}}});
                created = self.cluster.api.merge(&path, &status)?.success()?;
            }
            self.services.insert(key, created);
        }
        for number in 1..=self.services.len() {
            self.cluster.wait_endpoints(&format!("service-{number}"), 3)?;
        }
        // A node that has a Service created after all others has these, too.
        let mut last = objects::service("last");
        last["spec"]["selector"] = json!({"app": "web"});
        let last = self.cluster.create(SERVICES, &last)?;
        let last = format!("{}:80", last["spec"]["clusterIP"].as_str().context("a Service without address")?);
        self.cluster.wait_endpoints("last", 3)?;
        for node in 1..=3 {
            let ask = || self.cluster.load_from_node(node, &[&last, "--requests", "1"]);
            self.cluster.wait("all Services on all nodes", || ask().is_ok_and(|o| o.failed == 0))?;
        }
        // The client outside the cluster gets routes to these addresses through the first node.
        for (key, service) in &self.services {
            if matches!(key.0, Kind::ClusterIp | Kind::LoadBalancer | Kind::ExternalIp) {
                let to = Self::frontend(*key, service)?;
                let words = format!("route replace {to} via {}", self.node_address(1, key.1)?);
                self.outside("ip", &words.split(' ').collect::<Vec<_>>(), |ip| captured(ip).map(drop))?;
            }
        }
        Ok(())
    }

    /// The address of a Service.
    fn frontend(key: Key, service: &Value) -> Result<String> {
        match key.0 {
            Kind::LoadBalancer => address(&service["status"]["loadBalancer"]["ingress"], "ip", key.1),
            kind => {
                let field = if kind == Kind::ExternalIp { "externalIPs" } else { "clusterIPs" };
                let first = service["spec"][field][0].as_str();
                first.map(str::to_owned).with_context(|| format!("no {field} in {service}"))
            }
        }
    }

    fn node_address(&self, number: usize, family: Family) -> Result<String> {
        address(&self.nodes[number - 1]["status"]["addresses"], "address", family)
    }

    fn pod_address(&self, name: &str, family: Family) -> Result<String> {
        address(&self.pods[name]["status"]["podIPs"], "ip", family)
    }

    /// Address and port for the requests of a case.
    fn target(&self, case: &Case) -> Result<String> {
        let (ip, port) = match case.kind {
            Kind::HostPort => (self.node_address(1, case.family)?, u64::from(HOST_PORT)),
            kind => {
                let service = self.services.get(&key(case)).context("a Service that was not made")?;
                let name = if case.protocol == Protocol::Udp { "UDP" } else { "TCP" };
                let ports = elements(&service["spec"]["ports"]);
                let port = ports.iter().find(|port| port["protocol"] == name).context("a Service's port")?;
                match kind {
                    Kind::NodePort => (
                        self.node_address(1, case.family)?,
                        port["nodePort"].as_u64().context("a node port")?,
                    ),
                    _ => (Self::frontend(key(case), service)?, 80),
                }
            }
        };
        Ok(if case.family == Family::V6 { format!("[{ip}]:{port}") } else { format!("{ip}:{port}") })
    }

    /// Runs a program outside the cluster.
    fn outside<T>(
        &self,
        program: impl AsRef<Path>,
        arguments: &[&str],
        run: impl FnOnce(&mut std::process::Command) -> Result<T>,
    ) -> Result<T> {
        let mut outer = command("nsenter");
        outer.arg(format!("--net={}", self.outside.display())).arg(program.as_ref()).args(arguments);
        run(&mut outer)
    }

    fn ask(&self, case: &Case, requests: u64) -> Result<Outcome> {
        let (target, requests) = (self.target(case)?, requests.to_string());
        let timeout = if requests == FAILING_REQUESTS.to_string() { "800" } else { "5000" };
        let mut words = vec![target.as_str(), "--path", "/whence", "--requests", &requests];
        words.extend(["--timeout-ms", timeout]);
        if case.protocol == Protocol::Udp {
            words.push("--udp");
            // Half of the cases use unconnected sockets.
            words.extend(case.affinity.then_some("--unconnected"));
        }
        let parse = |output: &[u8], errors: &[u8]| {
            serde_json::from_slice(output).with_context(|| String::from_utf8_lossy(errors).into_owned())
        };
        match case.from {
            From::Host => self.cluster.load_from_node(1, &words),
            From::Outside => {
                let words = [&["load"], &words[..]].concat();
                self.outside(self.cluster.demo_program(), &words, |client| {
                    let output = client.output()?;
                    parse(&output.stdout, &output.stderr)
                })
            }
            From::SameNode | From::OtherNode => {
                let pod = if case.from == From::SameNode { "client-1" } else { "client-3" };
                let words = [&["exec", pod, "--", "/skep-demo", "load"], &words[..]].concat();
                let output = self.cluster.kubectl_with(&words, "")?;
                parse(output.stdout.as_bytes(), output.stderr.as_bytes())
            }
        }
    }

    fn client_address(&self, case: &Case) -> Result<String> {
        match case.from {
            From::SameNode => self.pod_address("client-1", case.family),
            From::OtherNode => self.pod_address("client-3", case.family),
            From::Host => self.node_address(1, case.family),
            From::Outside => {
                let lan = self.cluster.config.lan.context("a network")?;
                Ok(match case.family {
                    Family::V4 => lan.external_client().to_string(),
                    Family::V6 => lan.external_client6().to_string(),
                })
            }
        }
    }

    /// The source address that a backend sees.
    fn source_address(&self, case: &Case, backend: &str) -> Result<String> {
        match case.source_at(backend, self.dsr) {
            SourceAddress::Client => self.client_address(case),
            SourceAddress::Node(number) => self.node_address(number, case.family),
        }
    }

    fn check_all(&self, cases: &[Case]) -> Result<()> {
        let mut faults = Vec::new();
        for case in cases {
            if let Err(error) = self.check(case) {
                faults.push(format!("{case}: {error:#}"));
            }
        }
        ensure!(faults.is_empty(), "{} of {} cases:\n{}", faults.len(), cases.len(), faults.join("\n"));
        Ok(())
    }

    /// Runs a case: exactly the eligible backends must respond, and see the expected source address.
    fn check(&self, case: &Case) -> Result<()> {
        let eligible = case.eligible();
        if eligible.is_empty() {
            let outcome = self.ask(case, FAILING_REQUESTS)?;
            ensure!(
                (outcome.failed, outcome.responses()) == (FAILING_REQUESTS, 0),
                "there are responses: {outcome:?}"
            );
            return Ok(());
        }
        let outcome = self.ask(case, REQUESTS)?;
        ensure!((outcome.failed, outcome.responses()) == (0, REQUESTS), "requests failed: {outcome:?}");
        let mut allowed = BTreeSet::new();
        for backend in eligible {
            allowed.insert(format!("{backend} {}", self.source_address(case, backend)?));
        }
        let mut answered: BTreeSet<String> = outcome.answered.into_keys().collect();
        if self.dsr && answered.contains(&format!("{FAR} {}", self.source_address(case, FAR)?)) {
            // If the client reuses a port that is still in the connection table with the same pod and another Service, the node
            // uses SNAT.
            answered.remove(&format!("{FAR} {}", self.node_address(1, case.family)?));
        }
        if case.affinity {
            ensure!(answered.len() == 1 && answered.is_subset(&allowed), "{answered:?}, one of {allowed:?}");
        } else {
            ensure!(answered == allowed, "{answered:?}, not {allowed:?}");
        }
        Ok(())
    }
}

#[test]
fn services_of_all_kinds_reach_the_eligible_backends() -> Result<()> {
    // Without IPv6 in the kernel, clusters have IPv4 only.
    let all = possible_cases()?;
    let cases = if skep_tests::sample((0, 1)) == 1 { all } else { matrix::pairwise(&all) };
    Matrix::start(&cases, false)?.check_all(&cases)
}

mod slow {
    use super::*;

    #[test]
    fn direct_server_return_preserves_the_client_address() -> Result<()> {
        let mut cases = possible_cases()?;
        cases.retain(|case| case.by_uplink() && case.policy == Policy::Cluster);
        Matrix::start(&cases, true)?.check_all(&cases)
    }
}

/// The cases that this machine can run.
fn possible_cases() -> Result<Vec<Case>> {
    Ok(matrix::all(!skip::unless(TestCluster::plan()?.0.ipv6.is_some(), "IPv6 in the kernel")))
}
