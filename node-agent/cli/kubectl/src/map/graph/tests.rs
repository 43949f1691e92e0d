//! From reports to the page's data.

use super::Graph;
use crate::map::traffic::Traffic;
use crate::map::vertex::Known;
use crate::pods::{Pod, Pods};
use serde_json::{Value, json};
use skep_base::cidr::IpNet;
use skep_reports::{
    DnsReport, EdgeReport, HttpReport, OperationReport, Peer, RefusalReport, ServiceName, TrafficReport,
    TurnReport,
};

/// A cluster whose clock and reports are those of the test.
#[derive(Default)]
struct Cluster {
    traffic: Traffic,
    pods: Pods,
}

impl Cluster {
    fn add(&mut self, node: &str, report: Result<&TrafficReport, String>, now: f64) {
        let ranges: [IpNet; 1] = ["10.0.0.0/8".parse().unwrap()];
        self.traffic.add(node, report, Known { pods: &self.pods, ranges: &ranges }, now);
    }

    /// A node reports these edges at this second.
    fn report(&mut self, node: &str, second: u32, edges: &[EdgeReport]) {
        self.add(node, Ok(&report(second, edges)), second.into());
    }

    fn graph(&self, now: f64) -> Value {
        self.graph_with("", now)
    }

    fn graph_with(&self, selected: &str, now: f64) -> Value {
        serde_json::to_value(Graph::of(&self.traffic, selected, now)).unwrap()
    }
}

fn report(second: u32, edges: &[EdgeReport]) -> TrafficReport {
    let at = format!("2026-01-01T00:{:02}:{:02}.5Z", second / 60, second % 60);
    TrafficReport { at, edges: edges.to_vec(), ..TrafficReport::default() }
}

fn pod(workload: &str, name: &str, address: &str) -> Peer {
    Peer {
        address: address.into(),
        namespace: "shop".into(),
        pod: name.into(),
        workload: workload.into(),
        ..Peer::default()
    }
}

/// Connections from `web-1` to `api-1`, through the Service `api`.
fn edge(opened: u64) -> EdgeReport {
    EdgeReport {
        client: pod("web", "web-1", "10.0.0.1"),
        server: pod("api", "api-1", "10.0.0.2"),
        service: Some(ServiceName { namespace: "shop".into(), name: "api".into() }),
        service_id: 7,
        port: 8080,
        protocol: "TCP".into(),
        opened,
        closed: opened,
        connect_seconds: opened as f64 / 1000.0,
        ..EdgeReport::default()
    }
}

fn link<'a>(graph: &'a Value, from: &str, to: &str) -> &'a Value {
    static NONE: Value = Value::Null;
    let links = graph["links"].as_array().unwrap();
    links.iter().find(|link| link["from"] == from && link["to"] == to).unwrap_or(&NONE)
}

fn near(value: &Value, expected: f64) -> bool {
    value.as_f64().is_some_and(|value| (value - expected).abs() < 1e-5)
}

const WEB: &str = "workload/shop/web";
const SERVICE: &str = "service/shop/api";
const API: &str = "workload/shop/api";

#[test]
fn pods_are_added_up_to_workloads_on_both_sides_of_a_service() {
    let mut cluster = Cluster::default();
    let other = |opened| EdgeReport { client: pod("web", "web-2", "10.0.0.3"), ..edge(opened) };
    cluster.report("a", 0, &[edge(100)]);
    cluster.report("b", 0, &[other(7)]);
    cluster.report("a", 2, &[edge(120)]);
    cluster.report("b", 2, &[EdgeReport { failed: 2, ..other(17) }]);
    let graph = cluster.graph(2.0);
    for (from, to) in [(WEB, SERVICE), (SERVICE, API)] {
        let link = link(&graph, from, to);
        assert!(near(&link["opened"], 15.0) && near(&link["failed"], 1.0), "{link}");
        assert!(near(&link["connectSeconds"], 0.001), "{link}");
        assert_eq!((&link["idle"], &link["ports"]), (&json!(0.0), &json!(["8080/TCP"])));
    }
    let web = graph["vertices"].as_array().unwrap().iter().find(|vertex| vertex["id"] == WEB).unwrap();
    assert_eq!((&web["members"], &web["name"]), (&json!(2), &json!("web")));
    assert_eq!(graph["nodes"], 2);
}

#[test]
fn pods_on_excluded_nodes_are_marked_while_a_node_that_answers_excludes_them() {
    let mut cluster = Cluster::default();
    let lost = json!([{"node": "c", "ranges": ["fd00:3::/64", "10.0.3.0/24"], "excludedSince": "2026-01-01T00:00:01Z"}]);
    let edges = [edge(1), EdgeReport { server: pod("api", "api-2", "10.0.3.2"), ..edge(1) }];
    let excluding =
        |edges| TrafficReport { excluded: serde_json::from_value(lost.clone()).unwrap(), ..report(0, edges) };
    cluster.add("a", Ok(&excluding(&edges)), 0.0);
    cluster.add("b", Ok(&excluding(&[])), 0.0);
    let marks = |graph: &Value| {
        let vertex =
            |id| graph["vertices"].as_array().unwrap().iter().find(|vertex| vertex["id"] == id).unwrap();
        json!([WEB, SERVICE, API].map(|id| &vertex(id)["excluded"]))
    };
    let graph = cluster.graph_with(SERVICE, 0.0);
    assert_eq!(graph["exclusions"], json!([{"node": "c", "by": "a and b", "since": "2026-01-01T00:00:01Z"}]));
    assert_eq!(marks(&graph), json!([[], ["c"], ["c"]]));
    assert_eq!([0, 1].map(|at| graph["selected"]["members"][at]["excluded"] == true), [false, true]);

    cluster.report("a", 0, &edges);
    cluster.add("b", Err("refused".into()), 0.0);
    let graph = cluster.graph(0.0);
    assert_eq!((marks(&graph), &graph["exclusions"]), (json!([[], [], []]), &json!([])));
}

#[test]
fn round_trip_times_are_those_of_open_and_ended_connections() {
    let ended = |count: u64| EdgeReport { rtt_seconds: count as f64 / 100.0, ..edge(count) };
    let with_open = EdgeReport { open_rtt_seconds: 0.15, open_rtts: 5, ..ended(10) };
    for (report, expected) in [(ended(10), 0.01), (with_open, 0.25 / 15.0)] {
        let mut cluster = Cluster::default();
        cluster.report("a", 0, &[edge(0)]);
        cluster.report("a", 2, &[report]);
        let graph = cluster.graph(2.0);
        assert!(near(&link(&graph, WEB, SERVICE)["rttSeconds"], expected), "{graph}");
    }
}

#[test]
fn the_first_report_shows_who_talked_but_no_rates() {
    let mut cluster = Cluster::default();
    let old = EdgeReport { client: pod("job", "job-1", "10.0.0.9"), idle_seconds: 500.0, ..edge(5) };
    cluster.report("a", 0, &[EdgeReport { idle_seconds: 40.0, ..edge(100) }, old]);
    let graph = cluster.graph(1.0);
    assert!(near(&link(&graph, WEB, SERVICE)["opened"], 0.0));
    assert!(near(&link(&graph, WEB, SERVICE)["idle"], 41.0));
    assert_eq!(graph["links"].as_array().unwrap().len(), 2, "what ended long ago is not shown: {graph}");
}

#[test]
fn a_restarted_agent_causes_neither_negative_rates_nor_peaks() {
    let mut cluster = Cluster::default();
    cluster.report("a", 0, &[edge(1_000_000)]);
    cluster.report("a", 2, &[edge(1_000_020)]);
    cluster.report("a", 4, &[edge(20)]);
    assert!(near(&link(&cluster.graph(4.0), WEB, SERVICE)["opened"], 10.0));
    // Its agent does not know the names of Services yet.
    cluster.report("a", 6, &[EdgeReport { service: None, ..edge(40) }]);
    assert!(near(&link(&cluster.graph(6.0), WEB, SERVICE)["opened"], 10.0));
    assert!(link(&cluster.graph(6.0), WEB, API).is_null());
    cluster.report("a", 8, &[edge(60)]);
    assert!(near(&link(&cluster.graph(8.0), WEB, SERVICE)["opened"], 10.0));
    // The node has removed the idle edge, and counts from zero again.
    cluster.report("a", 10, &[]);
    cluster.report("a", 12, &[edge(20)]);
    let rate = link(&cluster.graph(12.0), WEB, SERVICE)["opened"].as_f64().unwrap();
    assert!(rate > 0.0 && rate < 10.0, "{rate}");
}

#[test]
fn connections_that_find_no_endpoint_fail_at_the_service() {
    let mut cluster = Cluster::default();
    let itself = Peer { address: "10.96.0.7".into(), service: "api".into(), ..Peer::default() };
    let refused = |failed, server: &Peer| EdgeReport { failed, server: server.clone(), ..edge(0) };
    for (second, failed) in [(0, 0), (2, 8)] {
        let silent = EdgeReport { service_id: 0, ..refused(failed, &itself) };
        cluster.report("a", second, &[refused(failed, &Peer::default()), silent]);
    }
    let graph = cluster.graph_with(SERVICE, 2.0);
    assert_eq!(graph["links"].as_array().unwrap().len(), 1, "{graph}");
    assert!(near(&link(&graph, WEB, SERVICE)["failed"], 8.0), "{graph}");
    let service =
        graph["vertices"].as_array().unwrap().iter().find(|vertex| vertex["id"] == SERVICE).unwrap();
    assert_eq!((&service["members"], &graph["selected"]["members"]), (&json!(0), &json!([])));
}

#[test]
fn a_report_that_was_read_before_changes_nothing() {
    let mut cluster = Cluster::default();
    cluster.report("a", 0, &[edge(100)]);
    cluster.report("a", 2, &[edge(120)]);
    cluster.add("a", Ok(&report(2, &[edge(120)])), 3.0);
    assert!(near(&link(&cluster.graph(3.0), WEB, SERVICE)["opened"], 10.0));
    let invalid = TrafficReport { at: "noon".into(), ..TrafficReport::default() };
    cluster.add("a", Ok(&invalid), 4.0);
    let graph = cluster.graph(4.0);
    assert!(graph["problems"][0]["message"].as_str().unwrap().contains("noon"), "{graph}");
}

#[test]
fn a_node_that_does_not_answer_is_named_and_its_links_go_after_a_while() {
    let mut cluster = Cluster::default();
    let open = |opened| EdgeReport { closed: 0, ..edge(opened) };
    cluster.report("a", 0, &[open(10)]);
    cluster.report("a", 2, &[open(30)]);
    assert!(near(&link(&cluster.graph(200.0), WEB, SERVICE)["open"], 30.0), "open connections stay");
    cluster.add("a", Err("connection refused".into()), 4.0);
    let graph = cluster.graph(12.0);
    assert_eq!(graph["problems"], json!([{"node": "a", "message": "connection refused"}]));
    let link = link(&graph, WEB, SERVICE);
    assert!(near(&link["opened"], 0.0) && near(&link["open"], 0.0) && near(&link["idle"], 10.0), "{link}");
    assert_eq!(cluster.graph(200.0)["vertices"], json!([]));
    cluster.report("a", 22, &[open(230)]);
    let graph = cluster.graph(22.0);
    assert_eq!(graph["problems"], json!([]));
    assert!(graph["links"][0]["opened"].as_f64() > Some(5.0), "{graph}");
    cluster.traffic.retain(|node| node != "a");
    assert_eq!(cluster.graph(22.0)["nodes"], 0);
}

#[test]
fn a_pod_does_not_inherit_the_traffic_of_the_one_that_had_its_address() {
    let mut cluster = Cluster::default();
    cluster.report("a", 0, &[edge(100)]);
    cluster.report("a", 2, &[edge(2100)]);
    // The address has another pod, which has not done anything yet.
    let job = |opened| EdgeReport { client: pod("job", "job-1", "10.0.0.1"), ..edge(opened) };
    cluster.report("a", 4, &[job(2100)]);
    let graph = cluster.graph(4.0);
    assert!(link(&graph, "workload/shop/job", SERVICE).is_null(), "{graph}");
    assert!(link(&graph, WEB, SERVICE)["opened"].as_f64() > Some(100.0), "{graph}");
    cluster.report("a", 6, &[job(2102)]);
    let graph = cluster.graph(6.0);
    assert!(link(&graph, WEB, SERVICE).is_null(), "{graph}");
    assert!(link(&graph, "workload/shop/job", SERVICE)["opened"].as_f64() < Some(1.0), "{graph}");
}

#[test]
fn the_pods_behind_a_vertex_have_their_own_figures() {
    let mut cluster = Cluster::default();
    cluster.pods.put(Pod {
        namespace: "shop".into(),
        name: "web-1".into(),
        workload: "web".into(),
        kind: "Deployment".into(),
        addresses: vec!["10.0.0.1".into()],
        ..Pod::default()
    });
    let outside = |opened| EdgeReport {
        client: Peer { address: "192.0.2.1".into(), ..Peer::default() },
        server: pod("web", "web-1", "10.0.0.1"),
        service: None,
        ..edge(opened)
    };
    let with_dns = |second, edges: &[EdgeReport], answers: u64| {
        let responses = [("NXDOMAIN".to_owned(), answers)].into();
        let dns =
            DnsReport { client: pod("", "web-1", "10.0.0.1"), responses, seconds: answers as f64 / 100.0 };
        TrafficReport { dns: vec![dns], ..report(second, edges) }
    };
    cluster.add("a", Ok(&with_dns(0, &[edge(0), outside(0)], 0)), 0.0);
    cluster.add("a", Ok(&with_dns(2, &[edge(4), outside(8)], 6)), 2.0);
    let graph = cluster.graph_with(WEB, 2.0);
    let selected = &graph["selected"];
    let member = &selected["members"][0];
    assert_eq!((&selected["id"], &member["name"]), (&json!(WEB), &json!("web-1")));
    assert!(near(&member["client"]["opened"], 2.0) && near(&member["server"]["opened"], 4.0), "{member}");
    assert!(near(&selected["dns"]["NXDOMAIN"], 3.0) && near(&selected["dnsSeconds"], 0.01), "{selected}");
    assert_eq!(
        graph["vertices"].as_array().unwrap().iter().find(|v| v["id"] == WEB).unwrap()["kind"],
        "Deployment"
    );
    // Behind a Service are its backends.
    let graph = cluster.graph_with(SERVICE, 2.0);
    assert_eq!(graph["selected"]["members"][0]["name"], "api-1");
    assert_eq!(graph["selected"]["members"][0]["client"], Value::Null);
    assert_eq!(cluster.graph_with("outside/client", 2.0)["selected"]["members"][0]["name"], "192.0.2.1");
    assert_eq!(cluster.graph_with("nonsense", 2.0)["selected"], Value::Null);
}

const JOB: &str = "workload/shop/job";

/// Connections of `job-1` to `api-1` that have all failed.
fn failing(failed: u64) -> EdgeReport {
    EdgeReport { client: pod("job", "job-1", "10.0.0.9"), failed, ..edge(0) }
}

/// The report of the server's node, which knows only the address of the client.
fn refusing(second: u32, idle_seconds: f64) -> TrafficReport {
    let EdgeReport { client, server, port, protocol, .. } = failing(0);
    let client = Peer { address: client.address, ..Peer::default() };
    let policies = vec!["shop/only-web".to_owned()];
    let refusal =
        RefusalReport { client, server, port, protocol, policies, idle_seconds, is_reported: false };
    TrafficReport { refusals: vec![refusal], ..report(second, &[]) }
}

#[test]
fn a_reporting_policy_is_no_refusal() {
    let (mut cluster, mut report) = (Cluster::default(), refusing(0, 0.0));
    report.refusals[0].is_reported = true;
    cluster.add("b", Ok(&report), 0.0);
    let graph = cluster.graph(0.0);
    let link = link(&graph, "pods/client", API);
    assert_eq!((&link["policies"], &link["reporting"]), (&json!([]), &json!(["shop/only-web"])));
}

#[test]
fn a_refusal_names_its_policy_on_the_link_of_the_client_alone() {
    let mut cluster = Cluster::default();
    cluster.add("b", Ok(&refusing(0, 0.0)), 0.0);
    // The client has not given up yet.
    assert_eq!(link(&cluster.graph(0.0), "pods/client", API)["policies"], json!(["shop/only-web"]));
    cluster.report("a", 0, &[failing(0)]);
    cluster.report("a", 2, &[failing(4)]);
    let graph = cluster.graph(2.0);
    let (refused, behind) = (link(&graph, JOB, SERVICE), link(&graph, SERVICE, API));
    assert_eq!((&refused["policies"], &behind["policies"]), (&json!(["shop/only-web"]), &json!([])));
    assert!(near(&refused["failed"], 2.0) && near(&behind["failed"], 0.0), "{graph}");
    assert_eq!(graph["links"].as_array().unwrap().len(), 2, "{graph}");
    // Failures long after the last dropped packet have another cause.
    cluster.add("b", Ok(&refusing(2, 200.0)), 2.0);
    let graph = cluster.graph(2.0);
    assert_eq!(link(&graph, JOB, SERVICE)["policies"], json!([]));
    assert!(near(&link(&graph, SERVICE, API)["failed"], 2.0), "{graph}");
}

#[test]
fn without_reported_refusals_a_server_that_accepts_others_is_not_blamed() {
    let mut cluster = Cluster::default();
    cluster.report("a", 0, &[edge(0), failing(0)]);
    cluster.report("a", 2, &[edge(2), failing(30)]);
    let graph = cluster.graph(2.0);
    assert!(near(&link(&graph, JOB, SERVICE)["failed"], 15.0), "{graph}");
    assert!(near(&link(&graph, SERVICE, API)["failed"], 0.0), "{graph}");
}

#[test]
fn requests_that_the_node_of_the_server_counts_are_on_the_links_once() {
    let mut cluster = Cluster::default();
    for (second, count) in [(0, 1000), (2, 1140)] {
        let open = EdgeReport { closed: 0, received_bytes: 100 * count, ..edge(1) };
        let EdgeReport { client, server, port, .. } = edge(0);
        let (errors, timed, seconds) = (count / 10, count / 2, count as f64 / 100.0);
        let http = vec![HttpReport {
            client,
            server,
            port,
            requests: count,
            errors,
            timed,
            seconds,
            ..HttpReport::default()
        }];
        cluster.report("a", second, &[open, EdgeReport { service: None, service_id: 0, ..edge(1) }]);
        cluster.add("b", Ok(&TrafficReport { http, ..report(second, &[]) }), second.into());
    }
    let graph = cluster.graph(2.0);
    for link in [link(&graph, WEB, SERVICE), link(&graph, SERVICE, API)] {
        assert!(near(&link["requests"], 70.0) && near(&link["errors"], 7.0), "{link}");
        assert!(near(&link["requestSeconds"], 0.02) && near(&link["opened"], 0.0), "{link}");
    }
    assert!(near(&link(&graph, WEB, API)["requests"], 0.0), "{graph}");
}

#[test]
fn an_api_server_without_an_agent_is_not_outside() {
    let machine = Peer { address: "192.0.2.1".into(), ..Peer::default() };
    let direct = |port| EdgeReport { server: machine.clone(), port, service: None, service_id: 0, ..edge(1) };
    let service = Some(ServiceName { namespace: "default".into(), name: "kubernetes".into() });
    let webhook = EdgeReport { client: machine.clone(), ..edge(1) };
    let edges = [EdgeReport { service, service_id: 1, ..direct(6443) }, direct(6443), direct(22), webhook];
    let mut cluster = Cluster::default();
    // This agent does not know the servers.
    cluster.report("a", 0, &edges);
    assert!(link(&cluster.graph(0.0), "service/default/kubernetes", "apiserver/server").is_object());

    let mut cluster = Cluster::default();
    let api_servers = vec!["192.0.2.1:6443".parse().unwrap()];
    cluster.add("a", Ok(&TrafficReport { api_servers, ..report(0, &edges) }), 0.0);
    let graph = cluster.graph(0.0);
    assert_eq!(link(&graph, WEB, "apiserver/server")["ports"], json!(["6443/TCP"]));
    assert_eq!(link(&graph, WEB, "outside/server")["ports"], json!(["22/TCP"]));
    assert!(link(&graph, "apiserver/client", SERVICE).is_object(), "{graph}");
}

#[test]
fn routes_lie_between_the_gateway_and_their_pods() {
    let mut cluster = Cluster::default();
    for (second, count) in [(0, 0), (2, 1)] {
        let route = |name: &str, server: Peer, requests: u64, errors: u64| {
            let (client, port) = (edge(0).client, if server == Peer::default() { 0 } else { 8080 });
            let (requests, errors) = (requests * count, errors * count);
            let http = HttpReport {
                client,
                server,
                port,
                requests,
                errors,
                timed: requests,
                seconds: requests as f64 / 100.0,
                ..HttpReport::default()
            };
            skep_reports::RouteReport {
                kind: "Ingress".into(),
                namespace: "shop".into(),
                name: name.into(),
                http,
            }
        };
        let routes = [
            route("busy", edge(0).server, 20, 2),
            route("quiet", edge(0).server, 2, 0),
            route("busy", Peer::default(), 4, 4),
        ];
        let direct = EdgeReport { service: None, ..edge(6 * count) };
        cluster.add(
            "n1",
            Ok(&TrafficReport { routes: routes.into(), ..report(second, &[direct]) }),
            second.into(),
        );
    }
    let (graph, [gateway, api]) = (cluster.graph(2.0), ["workload/shop/web", "workload/shop/api"]);
    let (busy, quiet) = ("route/shop/Ingress/busy", "route/shop/Ingress/quiet");
    for (from, to, [requests, errors, opened]) in
        [(gateway, busy, [12.0, 3.0, 3.0]), (busy, api, [10.0, 1.0, 3.0]), (quiet, api, [1.0, 0.0, 0.0])]
    {
        let link = link(&graph, from, to);
        assert!(
            near(&link["requests"], requests)
                && near(&link["errors"], errors)
                && near(&link["opened"], opened),
            "{link}"
        );
        assert!(near(&link["requestSeconds"], 0.01) && link["ports"] == json!(["8080/TCP"]), "{link}");
    }
    assert!(link(&graph, gateway, api).is_null());
}

#[test]
fn calls_of_all_protocols_are_added_and_named() {
    let mut cluster = Cluster::default();
    for (second, requests) in [(0, 0), (2, 20)] {
        let EdgeReport { client, server, port, .. } = edge(0);
        let sums = HttpReport { client, server, port, requests, ..HttpReport::default() };
        let calls = vec![skep_reports::CallReport { protocol: "grpc".into(), sums: sums.clone() }];
        let edges = [EdgeReport { closed: 0, ..edge(1) }];
        cluster.add(
            "a",
            Ok(&TrafficReport { http: vec![sums], calls, ..report(second, &edges) }),
            second.into(),
        );
    }
    let graph = cluster.graph(2.0);
    let link = link(&graph, WEB, SERVICE);
    assert!(
        near(&link["requests"], 20.0) && link["protocols"] == serde_json::json!(["grpc", "http"]),
        "{link}"
    );
}

#[test]
fn only_the_busiest_names_outside_have_vertices() {
    let to = |number: u64| {
        let server = Peer {
            address: format!("192.0.2.{number}"),
            domain: format!("n{number}.example"),
            ..Peer::default()
        };
        EdgeReport { server, service: None, ..edge(number) }
    };
    let mut cluster = Cluster::default();
    cluster.report("a", 0, &(1..=120).map(to).collect::<Vec<_>>());
    let graph = cluster.graph(0.0);
    assert_eq!(graph["links"].as_array().unwrap().len(), super::MAX_DOMAINS + 1);
    link(&graph, WEB, "domain/n120.example");
    link(&graph, WEB, "outside/server");
}

/// Requests of `web-1` to a pod of `api`.
fn requests_to(server: Peer, requests: u64, errors: u64) -> HttpReport {
    HttpReport { client: edge(0).client, server, port: 8080, requests, errors, ..HttpReport::default() }
}

#[test]
fn the_pod_and_the_route_that_fail_are_told_from_the_others() {
    let mut cluster = Cluster::default();
    for (second, count) in [(0, 0), (2, 20)] {
        let bad = pod("api", "api-2", "10.0.0.4");
        let http = vec![requests_to(edge(0).server, count, 0), requests_to(bad.clone(), count, count)];
        let operations = http.iter().zip(["GET /", "POST /pay"]).map(|(sums, name)| OperationReport {
            protocol: "http".into(),
            operation: name.into(),
            sums: HttpReport { client: Peer::default(), ..sums.clone() },
        });
        let (operations, edges) = (operations.collect(), [edge(1), EdgeReport { server: bad, ..edge(1) }]);
        cluster.add("a", Ok(&TrafficReport { http, operations, ..report(second, &edges) }), second.into());
    }
    let graph = cluster.graph_with(SERVICE, 2.0);
    let failing: Vec<_> = graph["vertices"].as_array().unwrap().iter().map(|one| &one["failing"]).collect();
    assert_eq!(failing, [1, 0, 1], "{graph}");
    let (member, routes) = (&graph["selected"]["members"][0], &graph["selected"]["routes"]);
    assert!(member["name"] == "api-2" && near(&member["server"]["errors"], 10.0), "{member}");
    assert!(routes[0]["name"] == "POST /pay" && near(&routes[0]["errors"], 10.0), "{routes}");
    assert!(
        near(&routes[1]["errors"], 0.0) && near(&link(&graph, WEB, SERVICE)["requests"], 20.0),
        "{graph}"
    );
}

#[test]
fn waiting_calls_are_shown_from_the_first_report_until_they_end() {
    let mut cluster = Cluster::default();
    for (second, waiting, ended) in [(0, 30, 0), (2, 30, 0), (4, 0, 30)] {
        let sums = requests_to(edge(0).server, ended, ended);
        let http = vec![HttpReport { waiting, waited_seconds: waiting as f64, unanswered: ended, ..sums }];
        cluster.add("a", Ok(&TrafficReport { http, ..report(second, &[edge(1)]) }), second.into());
        let graph = cluster.graph(second.into());
        let link = link(&graph, WEB, SERVICE);
        assert!(
            link["waiting"] == waiting && (link["unanswered"].as_f64() > Some(0.0)) == (ended > 0),
            "{link}"
        );
    }
}

#[test]
fn turns_and_retransmissions_of_both_nodes_are_on_one_link() {
    let mut cluster = Cluster::default();
    for (second, count) in [(0, 0), (2, 20)] {
        let turns = |at_client, micros: u32| {
            let seconds = count as f64 * f64::from(micros) / 1e6;
            let sums = HttpReport { timed: count, seconds, ..requests_to(edge(0).server, count, 0) };
            vec![TurnReport { at_client, sums, irregular: 0, durations: vec![(micros, count)].into() }]
        };
        let of_client = report(second, &[EdgeReport { segments: 10 * count, ..edge(1) }]);
        let of_server = EdgeReport { service: None, service_id: 0, retransmitted: 2 * count, ..edge(0) };
        cluster.add("a", Ok(&TrafficReport { turns: turns(true, 250_000), ..of_client }), second.into());
        cluster.add(
            "b",
            Ok(&TrafficReport { turns: turns(false, 3000), ..report(second, &[of_server]) }),
            2.0,
        );
    }
    let graph = cluster.graph(2.0);
    let through = link(&graph, WEB, SERVICE);
    let expected = [
        ("turns", 10.0),
        ("requests", 0.0),
        ("turnSeconds", 0.003),
        ("clientSeconds", 0.25),
        ("retransmittedShare", 0.2),
    ];
    assert!(expected.iter().all(|(field, value)| near(&through[field], *value)), "{through}");
    assert!(link(&graph, WEB, API).is_null(), "{graph}");
}
