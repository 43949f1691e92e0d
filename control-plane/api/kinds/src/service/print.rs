//! The table of `kubectl get services`.

use crate::columns::{AGE, Field, NAME, Text, Whole, label_text, string, text_or};
use serde_json::Value;
use skep_api::Column;
use skep_object::validation::At;
use std::collections::BTreeSet;

pub(super) const COLUMNS: &[Column] = &[
    NAME,
    string("Type", "Type of the Service.", Text("/spec/type")),
    string("Cluster-IP", "Cluster IP.", Field("/spec/clusterIPs", cluster_ip)),
    string("External-IP", "External IPs.", Whole(|service| external_ip(service).into())),
    string(
        "Port(s)",
        "Ports with node ports and protocols.",
        Field("spec", |spec| text_or(&ports(spec), "<none>")),
    ),
    AGE,
    string("Selector", "Label selector of the pods.", Field("/spec/selector", label_text)).wide(),
];

fn cluster_ip(list: &At<'_, '_>) -> Value {
    text_or(list.texts().next().unwrap_or_default(), "<none>")
}

fn external_ip(service: &Value) -> String {
    let root = At::root(service);
    let spec = root.get("spec");
    let own: Vec<&str> = spec.get("externalIPs").texts().collect();
    let or = |list: Vec<String>, other: &str| if list.is_empty() { other.to_owned() } else { list.join(",") };
    let own = own.into_iter().map(str::to_owned);
    match spec.get("type").text() {
        "ClusterIP" | "NodePort" => or(own.collect(), "<none>"),
        "LoadBalancer" => {
            let status = root.get("status");
            let balancer = status.get("loadBalancer");
            let ingress = balancer.get("ingress");
            let given: BTreeSet<String> = ingress
                .items()
                .map(|e| [e.get("ip").text(), e.get("hostname").text()].map(str::to_owned))
                .filter_map(|names| names.into_iter().find(|name| !name.is_empty()))
                .collect();
            or(given.into_iter().chain(own).collect(), "<pending>")
        }
        "ExternalName" => spec.get("externalName").text().to_owned(),
        _ => "<unknown>".into(),
    }
}

fn ports(spec: &At<'_, '_>) -> String {
    let text = |port: At<'_, '_>| {
        let number = |field: &'static str| port.get(field).int().unwrap_or(0);
        let protocol = port.get("protocol").text().to_owned();
        match number("nodePort") {
            0 => format!("{}/{protocol}", number("port")),
            node => format!("{}:{node}/{protocol}", number("port")),
        }
    };
    spec.get("ports").items().map(text).collect::<Vec<_>>().join(",")
}
