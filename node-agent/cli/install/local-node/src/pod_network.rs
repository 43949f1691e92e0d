//! A node with `pod-network: external`, which is not Ready until the user has installed a CNI plugin.

use crate::api;
use skep_configuration::{Cluster, Settings};
use skep_settings::pod_network::NetworkMode;
use skep_views::NodeDetails;

/// Whether the reason why a node is not Ready is the lack of a CNI plugin that the user has to install.
pub fn lacks_plugin(why: &str, settings: &Settings) -> bool {
    settings.has_external_network() && why.starts_with("container runtime network not ready")
}

/// As [`api::readiness`], but a node that only [lacks its plugin](lacks_plugin) passes.
pub fn has_started(node: &NodeDetails, settings: &Settings) -> Result<(), String> {
    api::readiness(node).or_else(|why| if lacks_plugin(&why, settings) { Ok(()) } else { Err(why) })
}

/// What the user has to install.
pub fn advice(cluster: &Cluster, settings: &Settings) -> String {
    let services = match settings.network_mode() {
        Ok(NetworkMode::External) => {
            "that also serves Services, such as Cilium with kubeProxyReplacement=true and the server's address as k8sServiceHost"
        }
        _ => "such as Flannel, Calico or Cilium",
    };
    format!("install a CNI plugin {services}, and give it the pod range {}", cluster.cluster_cidr)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_views::FromTree as _;

    #[test]
    fn only_an_external_plugin_may_be_missing() {
        let node = |why| {
            let ready = json!({"type": "Ready", "status": "False", "message": why});
            NodeDetails::from_tree(&json!({"status": {"conditions": [ready]}}))
        };
        let without_plugin = node("container runtime network not ready: NetworkReady=false");
        let mut settings = Settings::default();
        assert!(has_started(&without_plugin, &settings).is_err());
        settings.set("pod-network", ["external"]).unwrap();
        assert_eq!(has_started(&without_plugin, &settings), Ok(()));
        assert!(has_started(&node("container runtime is down: refused"), &settings).is_err());
        assert!(has_started(&NodeDetails::default(), &settings).is_err());
    }
}
