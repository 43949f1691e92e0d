//! From the records of nodes to policies, and back.

use super::check::{Report, policies};
use super::records::Records;
use super::selectors::selector;
use super::services::Service;
use super::suggest;
use crate::manifests::{self, Manifests};
use serde_json::json;
use skep_policy::Cluster;
use skep_reports::{Peer, SeenConnection, SeenPod, SeenTraffic, ServiceName};
use std::sync::Arc;

/// A pod at 10.244.0.`host`, with labels as `KEY=VALUE` between spaces.
fn pod(name: &str, host: u8, labels: &str) -> SeenPod {
    let (namespace, workload) = name.split_once('/').unwrap();
    let labels = labels
        .split(' ')
        .filter_map(|label| label.split_once('='))
        .map(|(key, value)| (key.into(), value.into()))
        .collect();
    let (name, addresses) = (format!("{workload}-{host}"), vec![[10, 244, 0, host].into()]);
    SeenPod {
        namespace: namespace.into(),
        name,
        workload: workload.into(),
        labels,
        addresses,
        ..SeenPod::default()
    }
}

fn at(address: &str) -> Peer {
    Peer { address: address.into(), ..Peer::default() }
}

fn peer(pod: &SeenPod) -> Peer {
    Peer {
        namespace: pod.namespace.clone(),
        pod: pod.name.clone(),
        workload: pod.workload.clone(),
        ..at(&pod.addresses[0].to_string())
    }
}

fn seen(client: Peer, server: Peer, port: u16) -> SeenConnection {
    let addresses = [&client, &server]
        .into_iter()
        .filter(|peer| peer.address.starts_with("192."))
        .map(|peer| peer.address.parse().unwrap())
        .collect();
    SeenConnection {
        client,
        server,
        port,
        protocol: "TCP".into(),
        addresses,
        last: 100_000,
        ..SeenConnection::default()
    }
}

/// A shop, and these further connections of its pod `web`.
fn shop(more: impl FnOnce(Peer) -> Vec<SeenConnection>) -> SeenTraffic {
    let pods = vec![
        pod("shop/web", 1, "app=web pod-template-hash=a app.kubernetes.io/version=1"),
        SeenPod { ports: vec![("sql".into(), 6, 5432)], ..pod("shop/db", 2, "app=db tier=1.10") },
        pod("shop/replica", 3, "app=db tier=no"),
        pod("monitoring/prometheus", 4, "app.kubernetes.io/name=prometheus"),
    ];
    let [web, db, _, prometheus] = [0, 1, 2, 3].map(|at| peer(&pods[at]));
    let node = Peer { node: "n1".into(), ..at("192.168.0.1") };
    let service =
        |namespace: &str, name: &str| Some(ServiceName { namespace: namespace.into(), name: name.into() });
    let mut connections = vec![
        seen(web.clone(), db, 5432),
        SeenConnection {
            service: service("kube-system", "kube-dns"),
            protocol: "UDP".into(),
            ..seen(web.clone(), node.clone(), 10053)
        },
        SeenConnection { service: service("default", "kubernetes"), ..seen(web.clone(), node, 6443) },
        seen(web.clone(), Peer { domain: "pay.example.com".into(), ..at("192.0.2.1") }, 443),
        SeenConnection { has_more: true, ..seen(at("192.0.2.9"), web.clone(), 8080) },
        // Its node knows only the address.
        seen(prometheus, at("10.244.0.1"), 8080),
    ];
    connections.extend(more(web));
    let api_servers = vec![([192, 168, 0, 1], 6443).into(), ([192, 168, 0, 2], 6443).into()];
    SeenTraffic {
        until: 100_000,
        connections,
        pods,
        api_servers,
        pod_ranges: vec!["10.244.0.0/16".into()],
        ..SeenTraffic::default()
    }
}

fn records(seen: SeenTraffic) -> Records {
    Records::new(vec![("n1".into(), Ok(seen))], None)
}

fn read(yaml: &str) -> Cluster {
    let mut found = Manifests::default();
    manifests::add_text(yaml, &mut found).unwrap();
    let labels =
        |name: &str| (name.into(), Arc::new([("kubernetes.io/metadata.name".into(), name.into())].into()));
    Cluster {
        namespaces: ["shop", "monitoring", "kube-system"].map(labels).into(),
        ..policies(found.objects, "shop").unwrap()
    }
}

/// The text and the notes with `--allow-wide-rules`.
fn suggested(records: &Records, namespace: &str) -> Option<(String, Vec<String>)> {
    suggest::policies(records, namespace, true).map(|found| (found.text, found.notes))
}

/// What would be refused, with these present policies.
fn refused(records: &Records, present: &str, new: &str) -> Vec<String> {
    let present =
        if present.is_empty() { Cluster { policies: Vec::new(), ..read(new) } } else { read(present) };
    let report = Report::of(records, &present, read(new));
    assert!(
        report.text().lines().all(|line| line.chars().count() <= crate::output::WIDTH),
        "{}",
        report.text()
    );
    report
        .refused
        .iter()
        .map(|one| format!("{} {} {} {}", one.client, one.server, one.port, one.direction))
        .collect()
}

#[test]
fn suggested_policies_allow_what_was_seen_and_nothing_else() {
    let (text, notes) = suggested(&records(shop(|_| Vec::new())), "shop").unwrap();
    let web = r#"
  name: web-seen
  namespace: shop
  annotations:
    skep.dev/egress-domains: >-
      pay.example.com:443
spec:
  podSelector:
    matchLabels: {app: web}
  policyTypes: [Ingress, Egress]
  ingress:
  - from:
    - ipBlock: {cidr: "0.0.0.0/0", except: ["10.244.0.0/16"]} # outside
    - namespaceSelector: # monitoring/prometheus
        matchLabels: {kubernetes.io/metadata.name: monitoring}
      podSelector:
        matchLabels: {app.kubernetes.io/name: prometheus}
    ports: [{port: 8080}]
  egress:
  - to:
    - namespaceSelector: # DNS
        matchLabels: {kubernetes.io/metadata.name: kube-system}
      podSelector:
        matchLabels: {k8s-app: kube-dns}
    ports: [{port: 53}, {port: 53, protocol: UDP}]
  - to:
    - podSelector: # shop/db
        matchLabels:
          app: db
          tier: "1.10"
    ports: [{port: 5432}]
  - to:
    - ipBlock: {cidr: "192.168.0.1/32"} # API server
    - ipBlock: {cidr: "192.168.0.2/32"} # API server
    ports: [{port: 6443}]
"#;
    assert!(text.ends_with(web) && text.contains("from 1970-01-01 00:00 to"), "{text}");
    assert!(notes.len() == 2 && notes[1].starts_with("shop/replica had no connections"), "{notes:?}");
    assert_eq!(refused(&records(shop(|_| Vec::new())), "", &text), [""; 0]);

    let later = shop(|web| {
        let other = Peer { domain: "other.example.com".into(), ..at("192.0.2.1") };
        vec![
            seen(web.clone(), at("10.244.0.3"), 5432),
            seen(web.clone(), at("10.244.0.2"), 22),
            seen(web, other, 443),
            seen(at("10.244.0.4"), at("10.244.0.2"), 5432),
        ]
    });
    let expected = [
        "monitoring/prometheus shop/db 5432 ingress",
        "shop/web other.example.com 443 egress",
        "shop/web shop/db 22 egress",
        "shop/web shop/replica 5432 egress",
    ];
    assert_eq!(refused(&records(later), "", &text), expected);
}

#[test]
fn policies_of_the_cluster_count_unless_a_file_replaces_them() {
    let policy = |name: &str, rules: &str| {
        format!(
            "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: {name}}}, spec: {{podSelector: {{matchLabels: {{app: db}}}}, ingress: {rules}}}}}"
        )
    };
    let (records, allow) = (records(shop(|_| Vec::new())), policy("a", "[{ports: [{port: sql}]}]"));
    assert_eq!(refused(&records, &allow, &policy("b", "[]")), [""; 0]);
    assert_eq!(refused(&records, &allow, &policy("a", "[]")), ["shop/web shop/db 5432 ingress"]);
}

#[test]
fn gaps_in_the_records_are_named() {
    let mut first = shop(|web| vec![seen(web, at("10.244.9.9"), 80)]);
    first.pods.push(pod("shop/report", 9, "batch.kubernetes.io/job-name=report-29000000"));
    let second =
        SeenTraffic { since: 90_000, until: 100_000, omitted_at: Some(95_000), ..SeenTraffic::default() };
    let answers = vec![
        ("n1".into(), Ok(first)),
        ("n2".into(), Ok(second)),
        ("n3".into(), Err("no answer\n\x1b[2J".into())),
    ];
    let records = Records::new(answers, None);
    let (text, notes) = suggested(&records, "shop").unwrap();
    for part in [
        "n3 are missing",
        "n2 begin only at 1970-01-02 01:00",
        "n2 had no room",
        "shop/web to 10.244.9.9, 80/TCP",
        "shop/report has no stable label",
    ] {
        assert!(notes.iter().any(|note| note.contains(part)), "{part} in {notes:#?}");
    }
    assert!(
        records.ensure_all_nodes().is_err() && !text.contains('\x1b') && read(&text).policies.len() == 3,
        "{text}"
    );
    let report = Report::of(&records, &Cluster::default(), read(&text));
    for part in ["n3 are missing", "had no room", "shop/web to 10.244.9.9"] {
        assert!(report.unchecked.iter().any(|one| one.contains(part)), "{part} in {report:#?}");
    }
    assert!(report.text().contains("incomplete") && report.unchecked.len() == 3, "{report:#?}");
    assert_eq!(suggested(&records, "other"), None);
}

#[test]
fn selectors_have_the_fewest_labels_that_last() {
    let pods = [
        pod("a/db", 1, "app=db role=primary statefulset.kubernetes.io/pod-name=db-0"),
        pod("a/db", 2, "app=db role=replica"),
        pod(
            "a/server",
            3,
            "app.kubernetes.io/name=argo app.kubernetes.io/component=server helm.sh/chart=argo-1",
        ),
        pod("a/worker", 4, "app.kubernetes.io/name=argo"),
        pod("a/migrate", 5, "batch.kubernetes.io/job-name=migrate job-name=migrate controller-uid=1"),
    ];
    let of = |workload| {
        let found = selector(workload, &pods.each_ref());
        format!("{:?} {:?}", found.labels, found.also)
    };
    assert_eq!(of("db"), r#"{"app": "db"} []"#);
    assert_eq!(of("server"), r#"{"app.kubernetes.io/component": "server"} []"#);
    assert_eq!(of("worker"), r#"{"app.kubernetes.io/name": "argo"} ["server"]"#);
    assert_eq!(of("migrate"), r#"{"batch.kubernetes.io/job-name": "migrate"} []"#);
}

#[test]
fn no_policy_of_a_file_is_passed_over() {
    let list = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicyList, items: [{metadata: {name: a}, spec: {podSelector: {matchLabels: {app: bd}}}}]}";
    let notes = Report::of(&records(shop(|_| Vec::new())), &Cluster::default(), read(list)).notes;
    assert!(notes[0].starts_with("The policy shop/a selects no pod"), "{notes:?}");
    for (version, kind) in [
        ("networking.k8s.io/v1", "NetworkPolciy"),
        ("extensions/v1beta1", "NetworkPolicy"),
        ("cilium.io/v2", "CiliumNetworkPolicy"),
    ] {
        let error =
            policies(vec![serde_json::json!({"apiVersion": version, "kind": kind})], "shop").unwrap_err();
        assert!(error.to_string().contains(kind), "{error}");
    }
}

#[test]
fn policies_that_only_report_are_checked_as_if_they_were_enforced() {
    let refused = |annotations: &str, label: &str| {
        let metadata = format!("{{name: a, annotations: {{{annotations}}}}}");
        let closed = format!(
            "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {metadata}, spec: {{podSelector: {{}}}}}}"
        );
        let labels = [(skep_policy::REPORT_ONLY.into(), label.into())].into();
        let present = Cluster {
            namespaces: [("shop".into(), std::sync::Arc::new(labels))].into(),
            ..Cluster::default()
        };
        Report::of(&records(shop(|_| Vec::new())), &present, read(&closed)).refused.len()
    };
    let enforced = refused("", "false");
    assert!(enforced > 0);
    assert_eq!([refused("", "true"), refused("skep.dev/report-only: 'true'", "false")], [enforced; 2]);
}

#[test]
fn clients_that_are_nodes_bring_a_note_about_load_balancers() {
    let node = Peer { node: "n2".into(), ..at("192.0.2.2") };
    let (_, notes) = suggested(&records(shop(|web| vec![seen(node, web, 8081)])), "shop").unwrap();
    assert!(notes.iter().any(|note| note.starts_with("shop/web has nodes as clients")), "{notes:?}");
}

#[test]
fn tunnels_of_istio_bring_a_note_about_probes() {
    for (port, is_noted) in [(15008, true), (8080, false)] {
        let notes = records(shop(|web| vec![seen(web, at("10.244.0.2"), port)])).notes();
        assert_eq!(notes.concat().contains("169.254.7.127/32"), is_noted, "{notes:?}");
    }
}

/// `front` has reached only `stable` of the Service `cart`, and `stable` has asked `db`.
fn cart(is_headless: bool) -> Records {
    let serving = |name, host, labels, port| SeenPod {
        ports: vec![("http".into(), 6, port)],
        ..pod(name, host, labels)
    };
    let pods = vec![
        pod("shop/front", 1, "app=front"),
        serving("shop/stable", 2, "app=cart track=stable", 8080),
        serving("shop/canary", 3, "app=cart track=canary", 9090),
        pod("shop/db", 4, "app=db"),
    ];
    let service = (!is_headless).then(|| ServiceName { namespace: "shop".into(), name: "cart".into() });
    let connections = vec![
        SeenConnection { service, ..seen(peer(&pods[0]), peer(&pods[1]), 8080) },
        seen(peer(&pods[1]), peer(&pods[3]), 5432),
    ];
    let mut records = records(SeenTraffic { until: 100_000, connections, pods, ..SeenTraffic::default() });
    let service = json!({"metadata": {"namespace": "shop", "name": "cart"}, "spec": {
        "clusterIP": if is_headless { "None" } else { "10.96.0.9" },
        "selector": {"app": "cart"}, "ports": [{"port": 80, "targetPort": "http"}],
    }});
    records.services = Ok(vec![Service::read(&skep_object::Object::from_wire(service).unwrap()).unwrap()]);
    records
}

#[test]
fn all_pods_of_a_used_service_may_do_the_same_work() {
    for is_headless in [false, true] {
        let mut records = cart(is_headless);
        let (text, notes) = suggested(&records, "shop").unwrap();
        let for_later_pods =
            "# Service shop/cart\n        matchLabels: {app: cart}\n    ports: [{port: http}]\n";
        assert!(text.contains(for_later_pods), "{text}");
        assert!(notes.len() == 1 && notes[0].contains("selects shop/canary beside shop/stable"), "{notes:?}");
        assert_eq!(refused(&records, "", &text), [""; 0]);

        let services = std::mem::replace(&mut records.services, Err("forbidden".into()));
        let (narrow, notes) = suggested(&records, "shop").unwrap();
        assert!(notes[0].contains("Services cannot be listed"), "{notes:?}");
        assert_eq!(Report::of(&records, &Cluster::default(), read(&narrow)).unchecked.len(), 1);
        records.services = services;
        let expected = ["shop/canary shop/db 5432 egress", "shop/front shop/canary 9090 egress"];
        assert_eq!(refused(&records, "", &narrow), expected);
    }
}

#[test]
fn labels_of_one_run_are_not_suggested_and_fail_the_check() {
    for (workload, key, value, is_one_time) in [
        ("migrate-x2k4z", "batch.kubernetes.io/job-name", "migrate-x2k4z", true),
        ("backup-20260101", "batch.kubernetes.io/job-name", "backup-20260101", true),
        ("report", "batch.kubernetes.io/job-name", "report-29000000", true),
        ("build-qwrtz", "workflows.argoproj.io/workflow", "build-qwrtz", true),
        ("api", "pod-template-hash", "5d4f", true),
        ("migrate", "batch.kubernetes.io/job-name", "migrate", false),
    ] {
        let pods =
            vec![pod(&format!("shop/{workload}"), 1, &format!("{key}={value}")), pod("shop/db", 2, "app=db")];
        let connections = vec![seen(peer(&pods[0]), peer(&pods[1]), 5432)];
        let records = records(SeenTraffic { until: 100_000, connections, pods, ..SeenTraffic::default() });
        let (text, notes) = suggested(&records, "shop").unwrap();
        assert_eq!(text.contains(key), !is_one_time, "{text}");
        assert!(notes.concat().contains("Add a label to its pod template"), "{notes:?}");
        assert_eq!(refused(&records, "", &text), [""; 0]);
        let by_label = format!(
            "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: a}}, spec: {{podSelector: {{matchLabels: {{app: db}}}}, ingress: [{{from: [{{podSelector: {{matchLabels: {{{key}: {value}}}}}}}]}}]}}}}"
        );
        assert_eq!(refused(&records, "", &by_label).len(), usize::from(is_one_time), "{workload}");
    }
}

#[test]
fn addresses_that_were_not_recorded_are_unknown_unless_all_are_allowed() {
    let records = records(shop(|_| Vec::new()));
    let check = |cidr: &str| {
        let new = read(&format!(
            "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: web}}, spec: {{podSelector: {{matchLabels: {{app: web}}}}, \
             ingress: [{{from: [{{namespaceSelector: {{}}}}, {{ipBlock: {{cidr: {cidr}}}}}]}}]}}}}"
        ));
        let report = Report::of(&records, &Cluster { policies: Vec::new(), ..new.clone() }, new);
        assert!(report.refused.is_empty(), "{report:?}");
        report.unchecked
    };
    assert_eq!(check("0.0.0.0/0"), [""; 0]);
    let unchecked = check("192.0.2.9/32");
    assert!(
        unchecked.len() == 1 && unchecked[0].starts_with("outside to shop/web, 8080/TCP"),
        "{unchecked:?}"
    );
}

#[test]
fn rules_for_all_addresses_or_a_whole_namespace_are_commented_out() {
    let mut traffic = shop(|_| vec![seen(at("10.244.0.9"), at("10.244.0.3"), 5432)]);
    traffic.pods.push(pod("monitoring/report", 9, ""));
    let records = records(traffic);
    let found = suggest::policies(&records, "shop", false).unwrap();
    let text = &found.text;
    // The only rule of `replica` is among them, and `web` keeps the other peer for the same port.
    let expected =
        ["192.0.2.9 (outside) shop/web 8080 ingress", "monitoring/report shop/replica 5432 ingress"];
    let mut lost = refused(&records, "", text);
    lost.sort();
    assert!(found.needs_decision() && lost == expected, "{lost:?} in {text}");
    let accepted = text.replace("\n  # - ", "\n  - ").replace("\n  #   ", "\n    ");
    assert_eq!(refused(&records, "", &accepted), [""; 0], "{accepted}");
    assert!(!suggest::policies(&records, "shop", true).unwrap().needs_decision());
    assert!(!suggest::policies(&cart(false), "shop", false).unwrap().needs_decision());
}
