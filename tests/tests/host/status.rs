//! Status of a node's dataplane: `kubectl skep status`, the health check of the Service proxy, and metrics.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use skep_tests::traffic::plugin;
use skep_tests::{Output, TestCluster, objects};
use xtask::api::Kubeconfig;

/// kubectl with its plugin in the `PATH`.
fn skep(cluster: &TestCluster, kubeconfig: &Path, arguments: &[&str]) -> Result<Output> {
    let path = format!("{}:{}", cluster.layout.bin().display(), std::env::var("PATH")?);
    let kubeconfig = kubeconfig.to_str().context("a path")?;
    cluster.kubectl_in(
        &[("PATH", path.as_str()), ("KUBECONFIG", kubeconfig)],
        &[&["skep"], arguments].concat(),
        "",
    )
}

/// A kubeconfig for the account `default`.
fn account(cluster: &TestCluster) -> Result<PathBuf> {
    let admin = Kubeconfig::parse(&fs::read_to_string(cluster.config.kubeconfig())?)?;
    let token = cluster.kubectl(&["create", "token", "default"])?;
    let config = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "it",
        "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it"}}],
        "clusters": [{"name": "it", "cluster": {
            "server": admin.server, "certificate-authority-data": STANDARD.encode(&admin.authority)}}],
        "users": [{"name": "it", "user": {"token": token.trim()}}],
    });
    let path = cluster.config.dir.join("account.kubeconfig");
    fs::write(&path, config.to_string())?;
    Ok(path)
}

fn report(cluster: &TestCluster) -> Result<Value> {
    let output = skep(cluster, &cluster.config.kubeconfig(), &["status", "-o", "json"])?;
    let list: Value = serde_json::from_str(&output.stdout).with_context(|| format!("{output:?}"))?;
    let is_healthy = list["items"][0]["problems"] == json!([]);
    let is_right =
        if is_healthy { output.code == Some(0) && output.stderr.is_empty() } else { output.code == Some(3) };
    anyhow::ensure!(is_right, "{output:?}");
    assert_eq!(list["items"].as_array().map(Vec::len), Some(1), "{list}");
    Ok(list["items"][0].clone())
}

fn find<'a>(list: &'a Value, name: &str) -> Result<&'a Value> {
    list.as_array().into_iter().flatten().find(|one| one["name"] == name).with_context(|| name.to_owned())
}

#[test]
fn status_is_reported_to_users_and_load_balancers() -> Result<()> {
    let cluster = TestCluster::start()?;
    cluster.serve("web", 2)?;
    kubectl_skep_status_reports_problems_to_authorized_users(&cluster)?;
    a_list_or_file_that_a_check_cannot_read_changes_its_verdict(&cluster)?;
    plugin_uses_the_proxy_of_the_environment(&cluster)?;
    refused_ingress_and_missing_file_have_different_exit_codes(&cluster)?;
    health_check_says_whether_a_node_is_eligible(&cluster)
}

fn plugin_uses_the_proxy_of_the_environment(cluster: &TestCluster) -> Result<()> {
    let proxy = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = proxy.local_addr()?;
    let (sender, requests) = std::sync::mpsc::channel();
    std::thread::spawn(move || -> Result<()> {
        let (mut client, mut line) = (BufReader::new(proxy.accept()?.0), String::new());
        client.read_line(&mut line)?;
        Ok(sender.send(line)?)
    });
    let server = format!("api.localhost:{}", address.port());
    let mut status = plugin(&cluster.config.kubeconfig());
    status.env_clear().env("HTTPS_PROXY", address.to_string());
    let output = status.args(["status", "--server", &server]).output()?;
    assert_eq!(requests.try_recv(), Ok(format!("CONNECT {server} HTTP/1.1\r\n")), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("the proxy"), "{output:?}");
    Ok(())
}

fn refused_ingress_and_missing_file_have_different_exit_codes(cluster: &TestCluster) -> Result<()> {
    let ingress = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "metadata": {"name": "a", "annotations": {"nginx.ingress.kubernetes.io/server-snippet": "return 403; lua x;"}},
        "spec": {"ingressClassName": "skep", "defaultBackend": {"service": {"name": "a", "port": {"number": 80}}}},
    });
    fs::write(cluster.config.dir.join("ingress.json"), ingress.to_string())?;
    let (detailed, plain) = (Some("--detailed-exit-code"), Some("--detailed-exit-code=false"));
    for (file, flag, code) in [
        ("ingress.json", None, 3),
        ("ingress.json", detailed, 3),
        ("ingress.json", plain, 1),
        ("missing", None, 1),
    ] {
        let mut check = plugin(&cluster.config.kubeconfig());
        let output = check
            .args(["check", "ingresses", "-f"])
            .arg(cluster.config.dir.join(file))
            .args(flag)
            .output()?;
        assert_eq!(output.status.code(), Some(code), "{output:?}");
    }
    Ok(())
}

fn a_list_or_file_that_a_check_cannot_read_changes_its_verdict(cluster: &TestCluster) -> Result<()> {
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    let definition = json!({"metadata": {"name": "tlsstores.traefik.io"}, "spec": {
        "group": "traefik.io", "scope": "Namespaced", "names": {"kind": "TLSStore", "plural": "tlsstores"},
        "versions": [{"name": "v1alpha1", "served": true, "storage": true, "schema": schema}],
    }});
    cluster.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", &definition)?;
    for command in [
        "create ingress site --class=traefik --rule=site/*=kubernetes:443",
        "create clusterrole lists --verb=list --resource=ingresses,ingressclasses,services",
        "create clusterrolebinding lists --clusterrole=lists --user=ann",
    ] {
        cluster.kubectl(&Vec::from_iter(command.split(' ')))?;
    }
    let ends = |arguments: &[&str], code, parts: &[&str]| {
        cluster.wait(&format!("{arguments:?} to end with {code} and {parts:?}"), || {
            skep(cluster, &cluster.config.kubeconfig(), arguments)
                .is_ok_and(|o| o.code == Some(code) && parts.iter().all(|part| o.stdout.contains(part)))
        })
    };
    ends(&["check", "ingresses", "--as=ann"], 1, &["unknown  default/site", "tlsstores", "configmaps"])?;
    ends(&["check", "ingresses"], 0, &["served   default/site"])?;
    let store = json!({"apiVersion": "traefik.io/v1alpha1", "kind": "TLSStore", "metadata": {"name": "all"}});
    cluster.create("/apis/traefik.io/v1alpha1/namespaces/default/tlsstores", &store)?;
    ends(&["check", "ingresses"], 3, &["TLSStore", "default/all"])?;

    let folder = cluster.config.dir.join("policies");
    let policy = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: a}, spec: {podSelector: {matchLabels: {a: b}}}}";
    fs::create_dir(&folder)?;
    for (name, text, code, part) in
        [("a.yaml", policy, 0, "refuse 0"), ("b.yaml", &policy[..60], 1, "b.yaml")]
    {
        fs::write(folder.join(name), text)?;
        ends(&["policy", "check", "-f", &folder.to_string_lossy()], code, &[part])?;
    }
    Ok(())
}

fn kubectl_skep_status_reports_problems_to_authorized_users(cluster: &TestCluster) -> Result<()> {
    let status = report(cluster)?;
    assert_eq!((&status["node"], &status["problems"]), (&json!("node-1"), &json!([])), "{status}");
    assert_eq!(find(&status["programs"], "skep_connect4")?["attachedTo"], json!(["cgroup connect4"]));
    assert_eq!(find(&status["programs"], "skep_from_pod")?["attachedTo"].as_array().map(Vec::len), Some(2));
    let backends = find(&status["maps"], "BACKENDS")?;
    assert!(
        backends["entries"].as_u64() >= Some(4) && backends["maxEntries"].as_u64() > Some(1000),
        "{backends}"
    );
    assert_eq!(status["attachedPods"], 2);
    assert!(status["lastSync"]["backends"].as_u64() >= Some(4), "{status}");
    assert_eq!(status["endsSockets"], true, "this kernel lacks CONFIG_INET_DIAG_DESTROY");

    // Two Services have the same address. The second one does not get it, and the conflict is reported.
    for name in ["one", "two"] {
        let mut service = objects::service(name);
        service["spec"]["externalIPs"] = json!(["192.0.2.77"]);
        cluster.create("/api/v1/namespaces/default/services", &service)?;
    }
    cluster.wait("the conflict to be reported", || {
        report(cluster).is_ok_and(|status| status["problems"].as_array().is_some_and(|list| list.len() == 2))
    })?;
    let table = skep(cluster, &cluster.config.kubeconfig(), &["status", "node-1", "--details"])?.stdout;
    let line = table.lines().find(|line| line.contains("conflicts")).context(table.clone())?;
    assert!(line.contains("default/two 192.0.2.77:80"), "{line}");
    assert!(table.lines().any(|line| line.starts_with("node-1") && line.contains("CONNTRACK")), "{table}");
    let brief = skep(cluster, &cluster.config.kubeconfig(), &["status"])?;
    assert!(brief.stdout.lines().next().is_some_and(|head| head.contains("SUBJECT")), "{brief:?}");
    assert!(brief.code == Some(3) && !brief.stdout.contains("CONNTRACK"), "{brief:?}");
    cluster.kubectl(&["delete", "service", "one"])?;
    cluster.wait("the conflict to be resolved", || {
        report(cluster).is_ok_and(|status| status["problems"] == json!([]))
    })?;

    // Users without permission get an error.
    let account = account(cluster)?;
    let refused = skep(cluster, &account, &["status"])?;
    assert!(refused.code != Some(0) && refused.stderr.contains("forbidden"), "{refused:?}");
    let refused = skep(cluster, &account, &["status", "node-1"])?;
    assert!(refused.code != Some(0) && refused.stdout.contains("forbidden"), "{refused:?}");
    let binding = [
        "create",
        "clusterrolebinding",
        "looks",
        "--clusterrole=skep:traffic-viewer",
        "--serviceaccount=default:default",
    ];
    cluster.kubectl(&binding)?;
    cluster.wait("the new role to be effective", || {
        skep(cluster, &account, &["status", "node-1", "--details"])
            .is_ok_and(|o| o.code == Some(0) && o.stdout.contains("skep_connect4"))
    })?;
    let partial = skep(cluster, &account, &["status"])?;
    assert!(partial.code == Some(1) && partial.stderr.contains("not checked"), "{partial:?}");

    let metrics = cluster.api.get("/api/v1/nodes/node-1/proxy/metrics")?;
    let metrics = String::from_utf8(metrics.body)?;
    for name in [
        "skep_dataplane_map_entries{map=\"CONNTRACK\"} ",
        "skep_dataplane_problems 0",
        "kubeproxy_sync_proxy_rules_last_timestamp_seconds ",
        "kubeproxy_sync_proxy_rules_duration_seconds_count ",
    ] {
        assert!(metrics.lines().any(|line| line.starts_with(name)), "{name} is not in\n{metrics}");
    }
    Ok(())
}

/// Status code and body of the Service proxy's health check.
fn health(port: u16, path: &str) -> Result<(u16, Value)> {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    let (head, body) = text.split_once("\r\n\r\n").context("a response")?;
    let status = head.split(' ').nth(1).context("a status")?.parse()?;
    Ok((status, serde_json::from_str(body)?))
}

fn health_check_says_whether_a_node_is_eligible(cluster: &TestCluster) -> Result<()> {
    let port = cluster.config.nodes.first().context("a node")?.proxy_healthz_port;
    cluster.wait("the first synchronization", || {
        health(port, "/healthz")
            .is_ok_and(|(status, body)| status == 200 && body["status"]["IPv4"]["healthy"] == true)
    })?;
    assert_eq!(health(port, "/healthz")?.1["nodeEligible"], true);
    cluster.kubectl(&["taint", "node", "node-1", "ToBeDeletedByClusterAutoscaler=:PreferNoSchedule"])?;
    cluster.wait("the node to be ineligible", || {
        health(port, "/healthz").is_ok_and(|(status, body)| status == 503 && body["nodeEligible"] == false)
    })?;
    let (status, body) = health(port, "/livez")?;
    assert_eq!((status, body.get("nodeEligible"), &body["healthy"]), (200, None, &json!(true)));
    Ok(())
}
