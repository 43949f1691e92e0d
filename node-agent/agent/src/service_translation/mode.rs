//! The service translation of a pod, from its annotations: whether addresses of Services are replaced in its sockets or in its packets.
//! Pure: no clock or I/O.

use skep_object::Object;
use skep_reports::Mesh;
use skep_views::{PodDetails, TextMap, View as _};

/// The annotation that decides, with one of these values.
const ANNOTATION: &str = "skep.dev/service-translation";
const PACKET: &str = "packet";
const SOCKET: &str = "socket";

/// Where addresses of Services are translated for a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Mode {
    /// Whether that is in its packets, not in its sockets.
    pub(super) by_packet: bool,
    /// What is wrong with its annotation.
    pub(super) problem: Option<String>,
}

impl Mode {
    /// Reads a Pod; `None` for one in the host's network, whose sockets are the node's.
    pub(super) fn of(pod: &Object) -> Option<Self> {
        let PodDetails { metadata, spec, .. } = PodDetails::decode(pod);
        (!spec.host_network).then(|| Self::decide(&metadata.annotations))
    }

    fn decide(annotations: &TextMap) -> Self {
        let is_in_mesh = Mesh::of(|name| annotations.get(name)).is_some();
        match annotations.get(ANNOTATION) {
            None => Self { by_packet: is_in_mesh, problem: None },
            Some(PACKET) => Self { by_packet: true, problem: None },
            Some(SOCKET) => Self { by_packet: false, problem: None },
            Some(other) => {
                let default = if is_in_mesh { PACKET } else { SOCKET };
                let problem = format!(
                    "annotation {ANNOTATION} must be {PACKET} or {SOCKET}, not {other:?}; the default, {default}, applies"
                );
                Self { by_packet: is_in_mesh, problem: Some(problem) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn mode(annotations: Value, host_network: bool) -> Option<Mode> {
        let tree = json!({
            "apiVersion": "v1", "kind": "Pod", "spec": {"hostNetwork": host_network},
            "metadata": {"namespace": "d", "name": "a", "annotations": annotations},
        });
        Mode::of(&Object::from_value(tree, 1, &[]).unwrap())
    }

    fn is_by_packet(annotations: Value) -> bool {
        let mode = mode(annotations, false).unwrap();
        assert_eq!(mode.problem, None);
        mode.by_packet
    }

    #[test]
    fn packets_of_pods_in_a_mesh_are_translated() {
        assert!(!is_by_packet(json!(null)) && !is_by_packet(json!({"sidecar.istio.io/inject": "true"})));
        for (name, value, by_packet) in [
            ("sidecar.istio.io/status", "{\"revision\":\"default\"}", true),
            ("ambient.istio.io/redirection", "enabled", true),
            ("ambient.istio.io/redirection", "disabled", false),
            ("linkerd.io/proxy-version", "edge-25.8.5", true),
            ("kuma.io/sidecar-injected", "true", true),
            ("kuma.io/sidecar-injected", "false", false),
            ("consul.hashicorp.com/connect-inject-status", "injected", true),
        ] {
            assert_eq!(is_by_packet(json!({name: value})), by_packet, "{name}: {value}");
        }
    }

    #[test]
    fn annotation_comes_before_marks_of_a_mesh() {
        assert!(is_by_packet(json!({ANNOTATION: "packet"})));
        assert!(!is_by_packet(json!({ANNOTATION: "socket", "linkerd.io/proxy-version": "edge-25.8.5"})));
    }

    #[test]
    fn invalid_value_names_the_allowed_ones_and_changes_nothing() {
        for (mesh, by_packet, default) in [("true", true, "packet"), ("false", false, "socket")] {
            let found = mode(json!({ANNOTATION: "Packet", "kuma.io/sidecar-injected": mesh}), false).unwrap();
            let problem = found.problem.unwrap();
            assert!(problem.contains("must be packet or socket, not \"Packet\""), "{problem}");
            assert!(problem.contains(&format!("default, {default},")), "{problem}");
            assert_eq!(found.by_packet, by_packet);
        }
    }

    #[test]
    fn pods_in_the_network_of_the_host_are_left_out() {
        assert_eq!(mode(json!({ANNOTATION: "packet"}), true), None);
    }
}
