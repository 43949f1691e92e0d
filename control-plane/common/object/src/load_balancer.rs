//! Which ports a load balancer address may serve if it is that of a node. Each node says in an annotation of its Node object which
//! ports are free there, so that no Service takes over the traffic of the node's own servers. It does so only while the controller that
//! assigns such addresses asks: otherwise nobody needs the answer, and every write of a Node object can conflict with another client's.

use std::collections::BTreeMap;

use serde_json::Value;

/// The annotation with the [`NodePorts`] of a node. The controller adds it without ports, as a question, and removes it when it is turned
/// off. The node changes it only while it exists.
pub const PORTS: &str = "skep.dev/load-balancer-ports";

/// Ports that no Service gets at a node's address, even while nobody listens there: SSH, the API server, other servers, the agent
/// with its health check, and the tunnel. Who repairs a node must reach it.
pub const RESERVED: &[&str] = &["22/TCP", "6443/TCP", "6444/TCP", "10250/TCP", "10256/TCP", "4789/UDP"];

/// The label of Services that another program than the nodes' dataplane serves.
const OTHER_PROXY: &str = "service.kubernetes.io/service-proxy-name";
const FREE: &str = "free";
const USED: &str = "used";

/// Ports such as `80/TCP`, and whether they are free. Those that no Service of type LoadBalancer has are missing.
pub type NodePorts = BTreeMap<String, bool>;

/// What a Node object says; `None` if nobody asks the node. Malformed content counts as no ports.
pub fn read_ports(node: &Value) -> Option<NodePorts> {
    let text = node.get("metadata")?.get("annotations")?.get(PORTS)?.as_str()?;
    let entries: BTreeMap<String, String> = serde_json::from_str(text).unwrap_or_default();
    Some(entries.into_iter().map(|(port, state)| (port, state == FREE)).collect())
}

/// The annotation's text.
pub fn render_ports(ports: &NodePorts) -> String {
    let state = |is_free: bool| Value::from(if is_free { FREE } else { USED });
    Value::Object(ports.iter().map(|(port, is_free)| (port.clone(), state(*is_free))).collect()).to_string()
}

/// The name of a port in [`NodePorts`].
pub fn port_name(number: u64, protocol: &str) -> String {
    format!("{number}/{protocol}")
}

/// Whether a Service is of type LoadBalancer and leaves the choice of the load balancer to the cluster.
pub fn uses_default(service: &Value) -> bool {
    let Some(spec) = service.get("spec") else { return false };
    let class = spec.get("loadBalancerClass").and_then(Value::as_str).unwrap_or_default();
    let labels = service.get("metadata").and_then(|metadata| metadata.get("labels"));
    spec.get("type").is_some_and(|kind| kind == "LoadBalancer")
        && class.is_empty()
        && labels.and_then(|labels| labels.get(OTHER_PROXY)).is_none()
}

/// The ports of a Service by name.
pub fn ports_of(service: &Value) -> Vec<String> {
    let ports = service.pointer("/spec/ports").and_then(Value::as_array);
    let name = |port: &Value| {
        let protocol = port.get("protocol").and_then(Value::as_str).unwrap_or("TCP");
        Some(port_name(port.get("port")?.as_u64()?, protocol))
    };
    ports.into_iter().flatten().filter_map(name).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_ports_of_a_node_survive_their_annotation() {
        let ports = NodePorts::from([("80/TCP".to_owned(), true), ("53/UDP".to_owned(), false)]);
        let text = render_ports(&ports);
        assert_eq!(text, r#"{"53/UDP":"used","80/TCP":"free"}"#);
        assert_eq!(read_ports(&json!({"metadata": {"annotations": {PORTS: text}}})), Some(ports));
    }

    #[test]
    fn a_question_without_an_answer_differs_from_none() {
        let question = json!({"metadata": {"annotations": {PORTS: render_ports(&NodePorts::new())}}});
        assert_eq!(read_ports(&question), Some(NodePorts::new()));
        for node in [json!({"metadata": {"name": "a"}}), json!({"metadata": {"annotations": {"a": "b"}}})] {
            assert_eq!(read_ports(&node), None);
        }
    }

    #[test]
    fn ports_with_a_malformed_report_are_not_free() {
        for text in ["", "free", "[]", r#"{"80/TCP":true}"#, r#"{"80/TCP":"maybe"}"#] {
            let ports = read_ports(&json!({"metadata": {"annotations": {PORTS: text}}})).unwrap();
            assert!(!ports.values().any(|is_free| *is_free), "{text}");
        }
    }

    #[test]
    fn services_with_a_load_balancer_of_their_own_are_left_out() {
        let of = |spec: Value| uses_default(&json!({"metadata": {"labels": {"a": "b"}}, "spec": spec}));
        assert!(of(json!({"type": "LoadBalancer"})));
        assert!(of(json!({"type": "LoadBalancer", "loadBalancerClass": null})));
        assert!(!of(json!({"type": "LoadBalancer", "loadBalancerClass": "example.com/lb"})));
        assert!(!of(json!({"type": "NodePort"})) && !of(json!({})));
        let labels = json!({OTHER_PROXY: "other"});
        assert!(!uses_default(&json!({"metadata": {"labels": labels}, "spec": {"type": "LoadBalancer"}})));
    }

    #[test]
    fn ports_without_a_protocol_are_of_tcp() {
        let ports = json!([{"port": 80}, {"port": 53, "protocol": "UDP"}, {"name": "broken"}]);
        assert_eq!(ports_of(&json!({"spec": {"ports": ports}})), ["80/TCP", "53/UDP"]);
    }
}
