//! `kubectl skep trace`: it names the reason why a connection fails, and agrees with the connection itself.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_tests::connectivity::{Server, demo_on};
use skep_tests::{TestCluster, objects};

const POLICIES: &str = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
const SERVICES: &str = "/api/v1/namespaces/default/services";

/// A client on node 1 and the server `web` on node 2 with a Service.
struct Scene<'a> {
    cluster: &'a TestCluster,
    client: Server,
    web: SocketAddr,
    /// Address of the Service, without the port.
    service: String,
}

impl<'a> Scene<'a> {
    fn start(cluster: &'a TestCluster) -> Result<Self> {
        let web = Server::start(cluster, 2, |pod| {
            pod["metadata"] = json!({"name": "web", "labels": {"app": "web"}});
            pod["spec"]["containers"][0]["readinessProbe"] = json!({"httpGet": {"path": "/readyz", "port": 8080}, "periodSeconds": 1, "failureThreshold": 1});
        })?;
        let client = Server::start(cluster, 1, |pod| pod["metadata"]["name"] = "client".into())?;
        let service = cluster.create(SERVICES, &objects::service("web"))?;
        cluster.wait_endpoints("web", 1)?;
        let service =
            service["spec"]["clusterIP"].as_str().context("a Service without clusterIP")?.to_owned();
        let web = web.targets().next().context("a server without address")?;
        Ok(Scene { cluster, client, web, service })
    }

    /// The answer for a connection, and whether the exit code reports a failure.
    fn trace(&self, client: &str, server: &str) -> Result<(Value, bool)> {
        let path = format!("{}:{}", self.cluster.layout.bin().display(), std::env::var("PATH")?);
        let words = ["skep", "trace", client, server, "-o", "json"];
        let output = self.cluster.kubectl_in(&[("PATH", path.as_str())], &words, "")?;
        let answer: Value = serde_json::from_str(&output.stdout).with_context(|| format!("{output:?}"))?;
        ensure!(answer["contradictions"] == json!([]), "programs and maps disagree: {answer:#}");
        Ok((answer, output.code == Some(3)))
    }

    /// Whether the client really gets a response.
    fn connects(&self, address: &str) -> bool {
        self.client.run(self.cluster, &["get", address, "/", "--timeout-ms", "1000"]).is_ok()
    }

    /// Waits until a connection of the client to `server` works; `address` is the same for the demo program.
    fn works(&self, server: &str, address: &str) -> Result<()> {
        self.wait(&format!("a connection to {server}"), || {
            let (answer, is_failure) = self.trace("pod/client", server)?;
            ensure!(answer["works"] == true && !is_failure, "{answer:#}");
            ensure!(answer["tested"] == true, "no program got a test packet: {answer:#}");
            ensure!(self.connects(address), "{address} does not respond, but the answer is {answer:#}");
            Ok(())
        })
    }

    /// Waits until a connection fails for a reason with this text.
    fn fails(&self, server: &str, address: &str, cause: &str) -> Result<()> {
        self.wait(&format!("the failure of a connection to {server}"), || {
            let (answer, is_failure) = self.trace("pod/client", server)?;
            let conclusion = answer["conclusion"].as_str().unwrap_or_default();
            ensure!(is_failure && conclusion.contains(cause), "{cause} is not the conclusion of {answer:#}");
            ensure!(!self.connects(address), "{address} responds, but the answer is {answer:#}");
            Ok(())
        })
    }

    /// Waits until a check succeeds; the error is its last one.
    fn wait(&self, what: &str, mut check: impl FnMut() -> Result<()>) -> Result<()> {
        let mut last = Ok(());
        let done = self.cluster.wait(what, || {
            last = check();
            last.is_ok()
        });
        last.and(done)
    }
}

#[test]
fn trace_names_the_reason_why_a_connection_fails() -> Result<()> {
    let cluster = TestCluster::start_nodes(2)?;
    let scene = Scene::start(&cluster)?;
    let (pod, service) = (scene.web.to_string(), scene.service.as_str());
    let port = |number: u16| format!("{service}:{number}");
    scene.works("service/web:80", &port(80))?;
    scene.works("web.default:80", "web.default:80")?;
    scene.works("pod/web:8080", &pod)?;
    scene.wait("a connection from a node", || {
        let (answer, _) = scene.trace("node/node-1", "service/web:80")?;
        ensure!(answer["works"] == true, "{answer:#}");
        Ok(())
    })?;

    scene.fails("service/web:81", &port(81), "Service default/web has no TCP port 81")?;
    let closed = SocketAddr::new(scene.web.ip(), 81).to_string();
    scene.fails("pod/web:81", &closed, "nothing listens on TCP port 81 in pod default/web")?;
    // An absolute name is not also queried outside the cluster, where no server responds.
    let missing = "missing.default.svc.cluster.local.:80";
    scene.fails("service/missing:80", missing, "there is no Service default/missing")?;

    let empty = cluster.create(SERVICES, &objects::service("empty"))?;
    let empty = empty["spec"]["clusterIP"].as_str().context("a Service without clusterIP")?;
    scene.fails("service/empty:80", &format!("{empty}:80"), "no pod has the labels app=empty")?;

    policies_are_named(&scene)?;
    wrong_target_ports_are_named(&scene)?;

    demo_on(&cluster, 2, &format!("get {pod} /ready/off"))?;
    cluster.wait_endpoints("web", 0)?;
    scene.fails("service/web:80", &port(80), "pod default/web is not Ready")?;
    scene.fails("web.default:80", "web.default:80", "Readiness probe failed")
}

/// A correct policy also blocks a wrong `targetPort`, but neither the policy nor the selector is the cause.
fn wrong_target_ports_are_named(scene: &Scene<'_>) -> Result<()> {
    let cluster = scene.cluster;
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "correct"},
        "spec": {"podSelector": {"matchLabels": {"app": "web"}}, "ingress": [{"ports": [{"port": 8080}]}]},
    });
    cluster.create(POLICIES, &policy)?;
    for (name, target, cause, origin) in [
        ("number", json!(81), "port 81 in pod default/web: use an open port (8080", "server"),
        ("name", json!("htpp"), "targetPort \"htpp\", but pod default/web declares", "service"),
    ] {
        let mut service = objects::service(name);
        service["spec"] = json!({"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": target}]});
        cluster.create(SERVICES, &service)?;
        scene.wait("the wrong targetPort as the only cause", || {
            let (answer, is_failure) = scene.trace("pod/client", &format!("service/{name}:80"))?;
            let conclusion = answer["conclusion"].as_str().unwrap_or_default();
            ensure!(is_failure && conclusion.contains(cause), "{answer:#}");
            let remedy = format!("correct the step \"{origin}\" first");
            let mut steps = answer["steps"].as_array().into_iter().flatten();
            ensure!(steps.any(|step| step["remedy"] == remedy), "{answer:#}");
            Ok(())
        })?;
    }
    cluster.api.delete(&format!("{POLICIES}/correct"))?.success()?;
    Ok(())
}

fn policies_are_named(scene: &Scene<'_>) -> Result<()> {
    let (cluster, address) = (scene.cluster, format!("{}:80", scene.service));
    for (name, app, kind) in [("closed-server", "web", "Ingress"), ("closed-client", "on-1", "Egress")] {
        let policy = json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": name},
            "spec": {"podSelector": {"matchLabels": {"app": app}}, "policyTypes": [kind]},
        });
        cluster.create(POLICIES, &policy)?;
        scene.fails("service/web:80", &address, &format!("NetworkPolicy default/{name} applies"))?;
        cluster.api.delete(&format!("{POLICIES}/{name}"))?.success()?;
    }
    scene.works("service/web:80", &address)
}
