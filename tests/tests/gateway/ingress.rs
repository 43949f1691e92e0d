//! What the Ingress API specifies, and what one namespace cannot do to another. The backends are threads of the test.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use http::Method;
use serde_json::json;
use skep_tests::TestCluster;

use super::client::{Authority, Client, Message, echo};
use super::{INGRESSES, SECRETS, address, ingress};

/// Host and path, type of the path, and Service.
const RULES: &[(&str, &str, &str)] = &[
    ("shop.example.com/", "Prefix", "a"),
    ("*.example.org/", "Prefix", "b"),
    ("exact/cart", "Exact", "a"),
    ("prefix/cart", "Prefix", "a"),
    ("prefix/api", "Prefix", "c"),
    ("prefix/api/v2", "Prefix", "b"),
    ("both/cart", "Prefix", "a"),
    ("both/cart", "Exact", "b"),
    ("slash/api/v2/", "Prefix", "a"),
    ("slash/cart/", "Exact", "b"),
];

/// Requests, each with the Service that answers it, or the status.
const REQUESTS: &[(&str, &str)] = &[
    // It has TLS.
    ("shop.example.com/", "308"),
    ("other.example.com/", "404"),
    // A wildcard is exactly one label.
    ("www.example.org/", "b"),
    ("a.www.example.org/", "404"),
    ("example.org/", "404"),
    ("exact/cart", "a"),
    ("exact/cart/", "404"),
    ("exact/CART", "404"),
    ("exact/other", "404"),
    ("prefix/cart", "a"),
    ("prefix/cart/", "a"),
    ("prefix/CART", "404"),
    // The longest prefix wins, and consists of whole segments.
    ("prefix/api/v2", "b"),
    ("prefix/api/v2/items", "b"),
    ("prefix/api/v1", "c"),
    ("prefix/apis", "404"),
    ("both/cart", "b"),
    ("both/cart/items", "a"),
    // A last slash counts only in an exact path.
    ("slash/api/v2", "a"),
    ("slash/api/v2/", "a"),
    ("slash/cart/", "b"),
    ("slash/cart", "404"),
];

#[test]
fn ingresses_are_served_as_specified_and_namespaces_are_kept_apart() -> Result<()> {
    let cluster = TestCluster::start_gateway(1, "cis")?;
    for name in ["a", "b", "c"] {
        service(&cluster, "default", name, &[name])?;
    }
    let authority = Authority::new()?;
    cluster.create(SECRETS, &authority.secret("shop", "shop.example.com")?.0)?;
    let mut site = ingress("site", RULES);
    site["spec"]["tls"] = json!([{"hosts": ["shop.example.com"], "secretName": "shop"}]);
    cluster.create(INGRESSES, &site)?;
    let client = Client::of(&cluster, "site", &authority)?;
    for (url, service) in [("exact/cart", "a"), ("both/cart", "b"), ("prefix/api", "c")] {
        cluster.wait(url, || client.get(url).is_ok_and(|answer| answer == service))?;
    }
    for (url, expected) in REQUESTS {
        assert_eq!(client.get(url)?, *expected, "{url}");
    }

    cluster.wait("the certificate", || client.connect(Some("shop.example.com")).is_ok())?;
    let response = client.connect(Some("shop.example.com"))?.send("GET", "shop.example.com", "/")?;
    let received = Message::read(&mut response.body.as_bytes())?;
    let own = cluster.config.lan.context("no network")?.external_client().to_string();
    assert_eq!(received.header("host"), Some("shop.example.com"));
    assert_eq!(received.header("x-forwarded-proto"), Some("https"));
    assert_eq!(received.header("x-forwarded-for"), Some(own.as_str()));

    requests_are_traced_and_counted(&cluster, &client)?;
    why_names_a_wrong_certificate(&cluster)?;
    others_get_no_host_and_no_secret(&cluster, &client, &authority)?;
    a_class_has_its_own_address(&cluster, &client, &authority)?;
    default_backend_gets_the_rest(&cluster, &client)
}

fn a_class_has_its_own_address(cluster: &TestCluster, shared: &Client, authority: &Authority) -> Result<()> {
    let own = cluster.config.lan.context("no network")?.pool().1;
    let class = json!({
        "metadata": {"name": "lan", "annotations": {"gateway.skep.dev/address": own}},
        "spec": {"controller": "skep.dev/separate-gateway"},
    });
    cluster.create("/apis/networking.k8s.io/v1/ingressclasses", &class)?;
    cluster.create(SECRETS, &authority.secret("wiki", "wiki")?.0)?;
    let mut wiki = ingress("wiki", &[("wiki/", "Prefix", "b")]);
    wiki["spec"]["ingressClassName"] = json!("lan");
    wiki["metadata"]["annotations"] = json!({"gateway.skep.dev/https-redirect": "false"});
    wiki["spec"]["tls"] = json!([{"secretName": "wiki"}]);
    cluster.create(INGRESSES, &wiki)?;
    let client = Client::of(cluster, "wiki", authority)?;
    assert_eq!(client.gateway, own);
    cluster.wait("the internal site", || client.connect(Some("wiki")).is_ok())?;
    assert_eq!([client.get("wiki/")?, client.get("last/")?, shared.get("wiki/")?], ["b", "404", "404"]);
    assert!(shared.connect(Some("wiki")).is_err());
    let service = cluster.api.get("/api/v1/namespaces/kube-system/services/skep-ingress-lan")?.success()?;
    assert!(!service["spec"]["ports"].to_string().contains("nodePort"), "{service}");

    cluster
        .api
        .merge(&format!("{INGRESSES}/wiki"), &json!({"spec": {"ingressClassName": "other"}}))?
        .success()?;
    cluster.wait("the status to be cleared", || address(cluster, "wiki").is_none())
}

fn requests_are_traced_and_counted(cluster: &TestCluster, client: &Client) -> Result<()> {
    let spec = json!({"selector": {"app": "none"}, "ports": [{"name": "http", "port": 80}]});
    cluster.create(
        "/api/v1/namespaces/default/services",
        &json!({"metadata": {"name": "empty"}, "spec": spec}),
    )?;
    cluster.create(INGRESSES, &ingress("empty", &[("empty/", "Prefix", "empty")]))?;
    cluster
        .wait("the route without endpoints", || client.get("empty/").is_ok_and(|answer| answer == "503"))?;
    for (url, code, text) in [
        (
            "http://empty/",
            3,
            "because Service default/empty has no endpoints, since no pod has the labels app=none",
        ),
        ("https://shop.example.com/cart", 0, "Ingress default/site matches by the prefix /"),
        ("https://exact/cart", 3, "Secret default/shop has a certificate that is not for exact"),
        ("http://exact/other", 3, "no route matches"),
        ("http://other.example.com", 3, "no Ingress of the gateway's class has the host"),
    ] {
        let trace = cluster.shell(&format!("kubectl skep trace {url} --address {}", client.gateway))?;
        assert!(trace.code == Some(code) && trace.stdout.contains(text), "{url}: {}", trace.stdout);
    }
    let report = cluster.api.get("/api/v1/nodes/node-1/proxy/skep/edges")?.success()?;
    let route = report["routes"].as_array().into_iter().flatten().find(|route| route["name"] == "site");
    let route = route.with_context(|| report.to_string())?;
    assert!(route["client"]["workload"] == "skep-gateway", "{report}");
    assert!(route["requests"].as_u64() > Some(0), "{report}");
    Ok(())
}

fn why_names_a_wrong_certificate(cluster: &TestCluster) -> Result<()> {
    let why = || cluster.shell("kubectl skep why ingress/site --output json").map(|output| output.stdout);
    for (host, is_wrong) in [("exact", true), ("shop.example.com", false)] {
        let tls = json!({"spec": {"tls": [{"hosts": [host], "secretName": "shop"}]}});
        cluster.api.merge(&format!("{INGRESSES}/site"), &tls)?.success()?;
        let is_right = |answer: String| {
            answer.contains("verdict") && answer.contains("certificate that is not for") == is_wrong
        };
        cluster.wait(&format!("the answer about {host}"), || why().is_ok_and(is_right))?;
    }
    Ok(())
}

/// Creates a Service with the port `http`, 8080, and an endpoint for each name.
fn service(cluster: &TestCluster, namespace: &str, name: &str, backends: &[&str]) -> Result<()> {
    let service = json!({"metadata": {"name": name}, "spec": {"ports": [{"name": "http", "port": 8080}]}});
    cluster.create(&format!("/api/v1/namespaces/{namespace}/services"), &service)?;
    let machine = cluster.config.server_ip;
    for backend in backends {
        let slice = json!({
            "metadata": {"name": backend, "labels": {"kubernetes.io/service-name": name}}, "addressType": "IPv4",
            "ports": [{"name": "http", "port": echo(machine.into(), (*backend).to_owned())?}],
            "endpoints": [{"addresses": [machine]}],
        });
        cluster
            .create(&format!("/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices"), &slice)?;
    }
    Ok(())
}

fn others_get_no_host_and_no_secret(
    cluster: &TestCluster,
    client: &Client,
    authority: &Authority,
) -> Result<()> {
    for name in ["unused", "foreign"] {
        cluster.create(SECRETS, &authority.secret(name, "foreign")?.0)?;
    }
    let mut foreign = ingress("foreign", &[("foreign/", "Prefix", "a")]);
    foreign["spec"]["ingressClassName"] = json!("other");
    foreign["spec"]["tls"] = json!([{"hosts": ["foreign"], "secretName": "foreign"}]);
    cluster.create(INGRESSES, &foreign)?;

    // Its names precede those of the owner, in case both Ingresses are of the same second.
    cluster.create("/api/v1/namespaces", &json!({"metadata": {"name": "aaa"}}))?;
    service(cluster, "aaa", "thief", &["thief"])?;
    let theirs = INGRESSES.replace("default", "aaa");
    let thief = ingress("aaa", &[("shop.example.com/login", "Exact", "thief")]);
    cluster.create(&theirs, &thief)?;
    // When the last Ingresses are served and have their status, the earlier ones have been handled.
    cluster.create(&theirs, &ingress("own", &[("own/", "Prefix", "thief")]))?;
    cluster.create(INGRESSES, &ingress("last", &[("last/", "Prefix", "a")]))?;
    cluster.wait("the last Ingresses", || {
        client.get("own/").is_ok_and(|answer| answer == "thief") && address(cluster, "last").is_some()
    })?;

    let login = client.connect(Some("shop.example.com"))?.send("GET", "shop.example.com", "/login")?;
    assert_eq!(login.header("backend"), Some("a"));
    assert_eq!((client.get("foreign/")?.as_str(), address(cluster, "foreign")), ("404", None));
    let groups = ["system:serviceaccounts", "system:serviceaccounts:kube-system"];
    let gateway = cluster.api.impersonating("system:serviceaccount:kube-system:skep-gateway", &groups);
    for (path, status) in [("/shop", 200), ("/unused", 403), ("/foreign", 403), ("", 403)] {
        let response = gateway.request(Method::GET, &format!("{SECRETS}{path}"), "", Vec::new())?;
        assert_eq!(response.status, status, "{SECRETS}{path}");
    }
    Ok(())
}

fn default_backend_gets_the_rest(cluster: &TestCluster, client: &Client) -> Result<()> {
    let names: Vec<String> = (0..10).map(|number| format!("rest-{number}")).collect();
    service(cluster, "default", "rest", &names.iter().map(String::as_str).collect::<Vec<_>>())?;
    let mut rest = ingress("rest", &[]);
    rest["spec"]["defaultBackend"] = json!({"service": {"name": "rest", "port": {"number": 8080}}});
    cluster.create(INGRESSES, &rest)?;
    let (mut connection, mut answered) = (client.connect(None)?, BTreeSet::new());
    cluster.wait("all endpoints to get requests of one connection", || {
        let response = connection.send("GET", "any", "/").unwrap_or_default();
        answered.extend(response.header("backend").map(str::to_owned));
        answered.iter().eq(&names)
    })?;

    let address = client.gateway.to_string();
    for (method, host, path) in [
        ("GET", "any", "/"),
        ("GET", "any", "/items?page=2"),
        ("POST", "other", "/"),
        ("PUT", address.as_str(), "/items"),
        ("DELETE", "other", "/items"),
        ("PATCH", "any", "/items"),
    ] {
        let response = connection.send(method, host, path)?;
        assert_eq!(response.head[0], "HTTP/1.1 200 OK", "{method} {host}{path}");
        for name in ["content-length", "content-type", "date", "server"] {
            assert!(response.header(name).is_some(), "no {name} in {response:?}");
        }
        let received = Message::read(&mut response.body.as_bytes())?;
        assert_eq!(received.head[0], format!("{method} {path} HTTP/1.1"));
        assert_eq!((received.header("host"), received.header("user-agent")), (Some(host), Some("test")));
    }
    let own = client.connect(Some("shop.example.com"))?.send("GET", "shop.example.com", "/")?;
    assert_eq!(own.header("backend"), Some("a"));
    Ok(())
}
