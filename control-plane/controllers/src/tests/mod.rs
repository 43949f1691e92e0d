//! Tests of running controllers, with their informers, handlers and queues, against the in-memory API.

mod device_quotas;
mod later_kinds;
mod random;
mod scale_to_zero;
mod unlisted;
mod unused_claims;
mod versions;
mod work;

use crate::testing::Api;
use crate::{
    AccountToken, Authority, ClusterDns, Config, Controllers, LoadBalancer, ManagedResource, PolicyChecker,
};
use serde_json::{Value, json};
use skep_client::Client;
use skep_object::GroupVersionKind;
use skep_object::certificates::Request;
use skep_object::well_known::ZONE;
use skep_views::collections::{NODES, PODS};
use std::sync::Arc;
use std::time::Duration;

#[derive(Debug)]
struct NoKeys;

impl Authority for NoKeys {
    fn token(&self, _: &AccountToken<'_>) -> Result<String, String> {
        Err("no keys".to_owned())
    }

    fn certificate(&self, _: &Request, _: &[&str], _: Option<i64>) -> Result<String, String> {
        Err("no keys".to_owned())
    }

    fn server_names(&self) -> Vec<String> {
        Vec::new()
    }
}

/// Starts the selected controllers, which run until the end of the runtime.
async fn start(api: &Arc<Api>, selection: &str) {
    run(api, config(selection)).await;
}

fn config(selection: &str) -> Config {
    let resources = [(PODS, "Pod", true), (NODES, "Node", false)].map(|(collection, kind, namespaced)| {
        ManagedResource { collection, kind: GroupVersionKind::new("", "v1", kind), namespaced }
    });
    Config {
        selection: selection.parse().unwrap(),
        cluster_cidr: "10.244.0.0/16".to_owned(),
        node_cidr_masks: (24, 64),
        root_ca: String::new(),
        cluster_dns: Some(ClusterDns { address: "10.96.0.10".parse().unwrap(), port: 10053 }),
        autoscaler_period: Duration::from_secs(15),
        max_finished_pods: 12_500,
        load_balancer: LoadBalancer::Off,
        uses_pools: true,
        server_addresses: Vec::new(),
        local_volumes: false,
        authority: Arc::new(NoKeys),
        policy_checker: PolicyChecker::new(|_| Vec::new()),
        resources: tokio::sync::watch::channel(resources.into()).1,
        undiscovered: tokio::sync::watch::channel(Vec::new()).1,
        served_definitions: tokio::sync::watch::channel(0).1,
    }
}

async fn run(api: &Arc<Api>, config: Config) {
    let client: Arc<dyn Client> = api.clone();
    let controllers = Controllers::prepare(Arc::new(move |_| client.clone()), config).await;
    controllers.start_own();
    controllers.start().await;
    settle().await;
}

/// Returns when the controllers have nothing left to do: the paused clock advances only while all tasks wait.
async fn settle() {
    tokio::time::sleep(Duration::from_millis(1100)).await;
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap()
}

fn node(number: usize, pool: &str, zone: &str) -> Value {
    let address =
        json!({"type": "InternalIP", "address": format!("192.168.{}.{}", number / 250, number % 250)});
    json!({
        "metadata": {"name": format!("n{number}"), "labels": {"pool": pool, ZONE: zone}},
        "status": {"addresses": [address]},
    })
}

fn readiness(is_ready: bool) -> Value {
    json!([{"type": "Ready", "status": if is_ready { "True" } else { "False" }}])
}

/// A running pod on the node `n0`, whose port `http` is 8080.
fn pod(number: usize, app: &str, is_ready: bool) -> Value {
    let port = json!({"name": "http", "protocol": "TCP", "containerPort": 8080});
    let ip = format!("10.244.{}.{}", number / 250, number % 250);
    json!({
        "metadata": {"name": format!("p{number}"), "namespace": "d", "labels": {"app": app}},
        "spec": {"nodeName": "n0", "containers": [{"ports": [port]}]},
        "status": {"phase": "Running", "podIPs": [{"ip": ip}], "conditions": readiness(is_ready)},
    })
}

fn service(name: &str, app: &str) -> Value {
    let port = json!({"protocol": "TCP", "port": 80, "targetPort": "http"});
    let spec =
        json!({"selector": {"app": app}, "clusterIP": "10.96.0.9", "ipFamilies": ["IPv4"], "ports": [port]});
    json!({"metadata": {"name": name, "namespace": "d"}, "spec": spec})
}

/// A DaemonSet for the nodes of the pool `a`.
fn daemon_set(generation: usize) -> Value {
    let labels = json!({"app": "daemon"});
    let spec = json!({"nodeSelector": {"pool": "a"}, "containers": [{"image": generation.to_string()}]});
    json!({
        "metadata": {"name": "daemon", "namespace": "d", "generation": generation},
        "spec": {
            "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": spec},
            "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 1}},
        },
    })
}
