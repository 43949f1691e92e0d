//! What a service mesh changes about a TCP connection. Pure: no clock or I/O.

use super::pod::PodView;
use skep_reports::TraceStep;

/// The port that network policies see in place of the server's.
pub(super) fn tunnel_port(client: Option<&PodView>, server: Option<&PodView>) -> Option<u16> {
    let (from, to) = (client?.mesh?, server?.mesh?);
    from.tunnel_port.filter(|_| from == to)
}

/// The step for the mesh's own rules, which no node knows; `None` if neither side is in a mesh.
pub(super) fn step(client: Option<&PodView>, server: Option<&PodView>) -> Option<TraceStep> {
    let (pod, mesh) = [server, client].into_iter().flatten().find_map(|pod| Some((pod, pod.mesh?)))?;
    let (pod, name) = (pod.key(), mesh.name);
    let finding = match tunnel_port(client, server) {
        Some(port) => format!("{name} tunnels it to port {port} of pod {pod}, and may refuse or redirect it"),
        None if client.is_some_and(|client| client.mesh.is_some()) => {
            format!("{name}'s proxy for pod {pod} may refuse or redirect it")
        }
        None => format!("{name}'s proxy for pod {pod} may refuse clients outside the mesh"),
    };
    Some(TraceStep::unknown("mesh", finding, "read the mesh's policies and the log of its proxy"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_reports::TraceOutcome;
    use skep_views::{FromTree as _, PodDetails};

    #[test]
    fn a_mesh_on_either_side_makes_the_result_uncertain() {
        let pod = |name: &str, annotations| {
            let metadata = json!({"namespace": "a", "name": name, "annotations": annotations});
            PodView::read(&PodDetails::from_tree(&json!({"metadata": metadata})))
        };
        let ambient = pod("ambient", json!({"ambient.istio.io/redirection": "enabled"}));
        let sidecar = pod("sidecar", json!({"linkerd.io/proxy-version": "1"}));
        let plain = pod("plain", json!(null));
        let [ambient, sidecar, plain] = [&ambient, &sidecar, &plain].map(Some);
        for (client, server, port, finding) in [
            (ambient, ambient, Some(15008), "Istio tunnels it to port 15008"),
            (ambient, plain, None, "a/ambient may refuse or redirect"),
            (ambient, None, None, "a/ambient may refuse or redirect"),
            (ambient, sidecar, None, "Linkerd's proxy for pod a/sidecar"),
            (sidecar, sidecar, None, "a/sidecar may refuse or redirect"),
            (plain, ambient, None, "clients outside the mesh"),
            (None, sidecar, None, "clients outside the mesh"),
        ] {
            let step = step(client, server).unwrap();
            assert!(step.finding.contains(finding), "{step:?}");
            assert_eq!((step.outcome, tunnel_port(client, server)), (TraceOutcome::Unknown, port));
        }
        assert_eq!(step(plain, plain), None);
    }
}
