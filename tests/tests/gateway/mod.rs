//! Ingresses, served by the gateway at an address of a pool to a client outside the cluster.

mod acme;
mod client;
mod ingress;
mod updates;

use std::net::IpAddr;

use serde_json::{Value, json};
use skep_tests::TestCluster;

const INGRESSES: &str = "/apis/networking.k8s.io/v1/namespaces/default/ingresses";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";

/// An Ingress of the gateway's class. Each rule has host and path, the path's type, and a Service with a port `http`.
fn ingress(name: &str, rules: &[(&str, &str, &str)]) -> Value {
    let rule = |(url, kind, service): &(&str, &str, &str)| {
        let (host, path) = url.split_at(url.find('/').unwrap_or_default());
        let backend = json!({"service": {"name": service, "port": {"name": "http"}}});
        json!({"host": host, "http": {"paths": [{"path": path, "pathType": kind, "backend": backend}]}})
    };
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": name},
        "spec": {"ingressClassName": "skep", "rules": rules.iter().map(rule).collect::<Value>()},
    })
}

/// The address in the status of an Ingress.
fn address(cluster: &TestCluster, ingress: &str) -> Option<IpAddr> {
    let ingress = cluster.api.get(&format!("{INGRESSES}/{ingress}")).ok()?.success().ok()?;
    ingress["status"]["loadBalancer"]["ingress"][0]["ip"].as_str()?.parse().ok()
}
