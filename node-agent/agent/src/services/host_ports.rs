//! The host ports of this node's pods. Only a pod that changed is read again: a start causes several changes. Pure: no clock or I/O.

use skep_client::Change;
use skep_dataplane::HostPort;
use skep_dataplane::hostports::host_ports;
use skep_views::{PodDetails, View as _};
use std::collections::BTreeMap;

/// Host ports by namespace and name of their pod.
#[derive(Default)]
pub(super) struct PodPorts(BTreeMap<(Box<str>, Box<str>), Vec<HostPort>>);

impl PodPorts {
    /// Applies a change of a pod.
    pub(super) fn changed(&mut self, change: &Change) {
        let Some(latest) = change.latest() else { return };
        let key = (latest.meta().namespace.clone(), latest.meta().name.clone());
        let pod = change.new.as_deref().map(PodDetails::decode);
        match pod.map(|pod| host_ports(&pod)).filter(|ports| !ports.is_empty()) {
            Some(ports) => drop(self.0.insert(key, ports)),
            None => drop(self.0.remove(&key)),
        }
    }

    /// All of them, sorted.
    pub(super) fn list(&self) -> Vec<HostPort> {
        let mut all: Vec<HostPort> = self.0.values().flatten().cloned().collect();
        all.sort();
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_object::Object;
    use std::sync::Arc;

    #[test]
    fn ports_end_with_their_pod() {
        let pod = |name: &str, port: u16, phase: &str| {
            let container = json!({"name": "c", "ports": [{"containerPort": 80, "hostPort": port}]});
            let pod = json!({
                "apiVersion": "v1", "kind": "Pod", "metadata": {"namespace": "n", "name": name},
                "spec": {"containers": [container]}, "status": {"phase": phase, "podIP": "10.244.0.5"},
            });
            Some(Arc::new(Object::from_value(pod, 1, &[]).unwrap()))
        };
        let mut ports = PodPorts::default();
        ports.changed(&Change { old: None, new: pod("b", 8080, "Running") });
        ports.changed(&Change { old: None, new: pod("a", 9090, "Running") });
        let known = |ports: &PodPorts| ports.list().iter().map(|port| port.host_port).collect::<Vec<_>>();
        assert_eq!(known(&ports), [9090, 8080], "by name of the pod");
        ports.changed(&Change { old: pod("a", 9090, "Running"), new: pod("a", 9090, "Succeeded") });
        assert_eq!(known(&ports), [8080]);
        ports.changed(&Change { old: pod("b", 8080, "Running"), new: None });
        assert!(known(&ports).is_empty());
    }
}
