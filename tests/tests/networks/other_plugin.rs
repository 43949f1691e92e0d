//! The settings `pod-network` and `service-proxy`, with the plugin `ptp` of the CNI project.

use std::ffi::OsStr;
use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_object::load_balancer::PORTS;
use skep_tests::connectivity::Server;
use skep_tests::{Output, TestCluster, objects};
use xtask::api::condition;
use xtask::cluster::containerd;

const SERVICES: &str = "/api/v1/namespaces/default/services";
const POOLS: &str = "/apis/network.skep.dev/v1/addresspools";

fn restart_agent(cluster: &mut TestCluster, arguments: &[&str]) -> Result<()> {
    cluster.kill("skep-agent")?;
    cluster.config.agent_args = arguments.iter().copied().map(String::from).collect();
    cluster.start_agent()
}

fn skep(cluster: &TestCluster, words: &[&str]) -> Result<Output> {
    let path = format!("{}:{}", cluster.layout.bin().display(), std::env::var("PATH")?);
    cluster.kubectl_in(&[("PATH", path.as_str())], &[&["skep"], words].concat(), "")
}

/// Waits until a command of `kubectl skep` prints a text, wherever it breaks its lines.
fn says(cluster: &TestCluster, words: &[&str], text: &str) -> Result<()> {
    cluster.wait(&format!("`kubectl skep {}` to say {text:?}", words.join(" ")), || {
        skep(cluster, words).is_ok_and(|Output { stdout, stderr, .. }| {
            Vec::from_iter(stdout.split_whitespace().chain(stderr.split_whitespace()))
                .join(" ")
                .contains(text)
        })
    })
}

fn get(cluster: &TestCluster, path: &str) -> Value {
    cluster.api.get(path).and_then(|response| response.success()).unwrap_or_default()
}

mod slow {
    use super::*;

    #[test]
    fn a_node_changes_to_another_plugin_and_back() -> Result<()> {
        let mut cluster = TestCluster::start_without_ipv6(1, 1, &[])?;
        let dir = cluster.config.node_dir(cluster.node(1)?).join("cni");
        let node = |cluster: &TestCluster| get(cluster, "/api/v1/nodes/node-1");
        Server::start(&cluster, 1, |pod| pod["metadata"]["name"] = "early".into())?;

        restart_agent(&mut cluster, &["--pod-network=external"])?;
        says(&cluster, &["status"], "1 pods are still in Skep's removed network")?;
        cluster.wait("a node without plugin to be NotReady", || {
            condition(&node(&cluster), "Ready") == Some("False")
        })?;
        let loopback = containerd::loopback_plugin().context("containernetworking-plugins is missing")?;
        for name in ["ptp", "host-local"] {
            fs::copy(loopback.with_file_name(name), dir.join("bin").join(name))?;
        }
        let ipam = json!({
            "type": "host-local", "dataDir": dir.join("addresses"), "routes": [{"dst": "0.0.0.0/0"}],
            "subnet": node(&cluster)["spec"]["podCIDR"],
        });
        // Its name sorts after Skep's, which must be gone.
        let file = dir.join("net.d/20-ptp.conflist");
        let network =
            json!({"cniVersion": "1.0.0", "name": "ptp", "plugins": [{"type": "ptp", "ipam": ipam}]});
        fs::write(&file, network.to_string())?;
        cluster.kubectl(&["delete", "pod", "early", "--now"])?;
        let web = Server::start(&cluster, 1, |pod| {
            pod["metadata"] = json!({"name": "web", "labels": {"app": "web"}})
        })?;
        ensure!(
            dir.join("addresses/ptp").join(web.ips[0].to_string()).exists(),
            "the address is not the plugin's"
        );
        let service = cluster.create(SERVICES, &objects::service("web"))?;
        let ip = service["spec"]["clusterIP"].as_str().context("a Service without clusterIP")?;
        let address = format!("{ip}:80");
        cluster.wait("the name of the Service", || {
            web.run(&cluster, &["resolve", "web.default"]).is_ok_and(|found| found.contains(ip))
        })?;
        cluster.wait("the Service", || web.run(&cluster, &["get", &address, "/"]).is_ok())?;
        web.reaches(&cluster, address.parse()?, &["web"])?;
        for words in [&["status"][..], &["flows", "--since=1m"], &["policy", "suggest"]] {
            says(&cluster, words, "Skep enforces no network policies")?;
        }
        says(&cluster, &["trace", "pod/web", "service/web:80"], "may fail, because another CNI plugin")?;

        restart_agent(&mut cluster, &["--pod-network=external", "--service-proxy=off"])?;
        for words in [&["status"][..], &["flows", "--since=1m"], &["trace", "pod/web", "service/web:80"]] {
            says(&cluster, words, "serves no Services")?;
        }
        ensure!(!cluster.config.pins().exists(), "eBPF programs are left");
        // Its deletion does not wait for Service maps.
        Server::start(&cluster, 1, |pod| {
            pod["metadata"] = json!({"name": "late", "labels": {"app": "web"}})
        })?;
        cluster.kubectl(&["delete", "pod", "late"])?;

        fs::remove_file(file)?;
        // What Calico leaves; no pod would be scheduled.
        let down = json!({"type": "NetworkUnavailable", "status": "True", "reason": "CalicoIsDown"});
        let patch = json!({"status": {"conditions": [down]}}).to_string();
        cluster.kubectl(&["patch", "node", "node-1", "--subresource=status", "--patch", &patch])?;
        restart_agent(&mut cluster, &[])?;
        says(&cluster, &["status"], "pod default/web is in the network of another CNI plugin")?;
        cluster.kubectl(&["delete", "pod", "web", "--now"])?;
        let web = Server::start(&cluster, 1, |pod| {
            pod["metadata"] = json!({"name": "own", "labels": {"app": "web"}})
        })?;
        cluster
            .wait("the Service in Skep's network", || web.run(&cluster, &["get", &address, "/"]).is_ok())?;
        assert_eq!(cluster.stop(), Vec::<String>::new());
        Ok(())
    }
}

#[test]
fn nothing_looks_served_that_other_programs_must_serve() -> Result<()> {
    let cluster = TestCluster::start_control_plane()?;
    let pool = |name: &str, range: &str| json!({"apiVersion": "network.skep.dev/v1", "kind": "AddressPool", "metadata": {"name": name}, "spec": {"addresses": [range]}});
    let policy = |name: &str| {
        let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": name}, "spec": {"podSelector": {}}});
        cluster.kubectl_with(&["create", "-f", "-"], &policy.to_string()).map(|output| output.stderr)
    };
    let has_address =
        || get(&cluster, &format!("{SERVICES}/web"))["status"]["loadBalancer"]["ingress"].is_array();
    cluster
        .create("/api/v1/nodes", &json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "a"}}))?;
    cluster.create(POOLS, &pool("first", "198.51.100.0/28"))?;
    let mut service = objects::service("web");
    service["spec"]["type"] = "LoadBalancer".into();
    cluster.create(SERVICES, &service)?;
    cluster.wait("an address of the pool", has_address)?;
    assert_eq!(policy("first")?, "");

    cluster.restart_server_with(
        &["--joining-pod-network=external", "--joining-service-proxy=off", "--load-balancer=nodes"]
            .map(OsStr::new),
    )?;
    cluster.wait("the settings for machines that join", || {
        get(&cluster, "/api/v1/namespaces/kube-system/configmaps/skep-config")["data"]["service-proxy"]
            == "off"
    })?;
    cluster.wait("the release of the address", || !has_address())?;
    assert_eq!(
        get(&cluster, "/api/v1/nodes/a")["metadata"]["annotations"][PORTS],
        Value::Null,
        "it is asked for its ports"
    );
    assert!(policy("second")?.contains("only if the CNI plugin enforces it"));
    let refused = cluster.api.create(POOLS, &pool("second", "198.51.100.16/28"))?.json()?;
    assert!(refused["message"].as_str().is_some_and(|why| why.contains("service-proxy is off")), "{refused}");
    assert_eq!(cluster.stop(), Vec::<String>::new());
    Ok(())
}

/// Cilium's operator creates its CustomResourceDefinitions in this way.
#[test]
fn protobuf_without_a_kind_has_that_of_the_path() -> Result<()> {
    let cluster = TestCluster::start_control_plane()?;
    let (path, kind) = ("/api/v1/namespaces", "application/vnd.kubernetes.protobuf");
    // An empty type, and an object with the name "a".
    let body = b"k8s\0\x0a\0\x12\x05\x0a\x03\x0a\x01a".to_vec();
    let created = cluster.api.request("POST".parse()?, path, kind, body)?.success()?;
    assert_eq!([&created["kind"], &created["metadata"]["name"]], ["Namespace", "a"]);
    assert_eq!(cluster.stop(), Vec::<String>::new());
    Ok(())
}
