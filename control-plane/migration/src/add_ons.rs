//! The parts of the old cluster that Skep has itself, as tables.

use serde_json::Value;
use skep_object::json::{annotation, list, text};
use skep_object::well_known::{ENDPOINTS_MANAGED_BY, SLICE_MANAGED_BY};

pub(crate) const SERVICE_LB: &str = "ServiceLB is replaced by the setting `load-balancer: nodes`.";
const NETWORK: &str = "The pod network and kube-proxy are replaced by Skep's dataplane. Encryption and BGP need its own settings.";
const DNS: &str = "The DNS server is replaced by Skep's, at the same address.";
const METRICS: &str = "metrics-server is replaced by Skep's API server.";
const LOCAL_PATH: &str = "local-path-provisioner is replaced by Skep's local volumes.";

/// Workloads and their Services by `NAMESPACE/NAME`, with what replaces them. A pattern may have one `*`.
const REPLACED: &[(&str, &[&str])] = &[
    (
        NETWORK,
        &[
            "kube-system/kube-proxy",
            "kube-system/kube-router",
            "kube-system/weave-net",
            "kube-system/canal",
            "kube-system/rke2-canal",
            "*/kube-flannel-ds",
            "kube-system/calico-*",
            "calico-system/*",
            "calico-apiserver/*",
            "tigera-operator/*",
            "*/cilium",
            "*/cilium-envoy",
            "*/cilium-operator",
            "*/hubble-relay",
            "*/hubble-ui",
        ],
    ),
    (
        DNS,
        &[
            "kube-system/coredns",
            "kube-system/kube-dns",
            "kube-system/node-local-dns",
            "kube-system/dns-autoscaler",
            "kube-system/rke2-coredns-*",
        ],
    ),
    (METRICS, &["kube-system/metrics-server", "kube-system/rke2-metrics-server"]),
    (LOCAL_PATH, &["*/local-path-provisioner"]),
    (SERVICE_LB, &["kube-system/svclb-*"]),
];

/// Objects that belong to the old control plane, by kind and `NAMESPACE/NAME`. They have its keys, addresses and rights.
const OF_CONTROL_PLANE: &[(&str, &[&str])] = &[
    (
        "ConfigMap",
        &[
            "*/kube-root-ca.crt",
            "kube-public/cluster-info",
            "kube-system/extension-apiserver-authentication",
            "kube-system/kube-apiserver-legacy-service-account-token-tracking",
            "kube-system/kubeadm-config",
            "kube-system/kubelet-config",
            "kube-system/kube-proxy",
            "kube-system/skep-config",
            "kube-system/skep-manifests",
        ],
    ),
    (
        "Secret",
        &[
            "kube-system/bootstrap-token-*",
            "kube-system/kubeadm-certs",
            "kube-system/k3s-serving",
            "kube-system/*.node-password.k3s",
        ],
    ),
    ("Service", &["default/kubernetes"]),
    ("Endpoints", &["default/kubernetes"]),
    ("EndpointSlice", &["default/kubernetes"]),
    ("ServiceCIDR", &["/kubernetes"]),
    (
        "ClusterRoleBinding",
        &["/kubeadm:*", "/system:k3s-*", "/k3s-*", "/kube-apiserver-kubelet-admin", "/skep:administrators"],
    ),
    ("RoleBinding", &["kube-system/kubeadm:*", "kube-public/kubeadm:*", "kube-system/kube-proxy"]),
    ("ClusterTrustBundle", &["/kubernetes.io:kube-apiserver-serving:*"]),
    ("CustomResourceDefinition", &["/*.k3s.cattle.io"]),
];

fn matches(pattern: &str, name: &str) -> bool {
    match pattern.split_once('*') {
        Some((start, end)) => name.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => pattern == name,
    }
}

fn key(object: &Value, at: &str) -> String {
    format!("{}/{}", text(object, &format!("{at}/namespace")), text(object, &format!("{at}/name")))
}

/// What replaces an object of a built-in kind, if it is part of such an add-on.
pub(crate) fn replacement(object: &Value) -> Option<&'static str> {
    let key = match text(object, "kind") {
        "Deployment" | "DaemonSet" | "Service" | "Endpoints" | "PodDisruptionBudget" => {
            key(object, "/metadata")
        }
        "EndpointSlice" => {
            let service = object["metadata"]["labels"][skep_object::well_known::SERVICE_NAME].as_str()?;
            format!("{}/{service}", text(object, "/metadata/namespace"))
        }
        "APIService" => key(object, "/spec/service"),
        _ => return None,
    };
    REPLACED
        .iter()
        .find(|(_, patterns)| patterns.iter().any(|pattern| matches(pattern, &key)))
        .map(|(text, _)| *text)
}

/// Whether the new cluster makes an object of a built-in kind anew, or has no use for it.
pub(crate) fn is_made_anew(object: &Value) -> bool {
    let (kind, key, labels) = (text(object, "kind"), key(object, "/metadata"), &object["metadata"]["labels"]);
    let is_listed = |(of, patterns): &(&str, &[&str])| {
        *of == kind && patterns.iter().any(|pattern| matches(pattern, &key))
    };
    OF_CONTROL_PLANE.iter().any(is_listed)
        || match kind {
            // They name the old cluster's keys and resource versions.
            "PodCertificateRequest" | "StorageVersionMigration" => true,
            "APIService" => !object["spec"]["service"].is_object(),
            "FlowSchema" | "PriorityLevelConfiguration" => {
                annotation(object, "apf.kubernetes.io/autoupdate-spec") == Some("true")
            }
            "Endpoints" => labels[ENDPOINTS_MANAGED_BY].is_string(),
            "EndpointSlice" => labels[SLICE_MANAGED_BY]
                .as_str()
                .is_some_and(|manager| manager.ends_with("-controller.k8s.io")),
            "Pod" => {
                let owner = list(object, "/metadata/ownerReferences")
                    .iter()
                    .find(|owner| owner["controller"] == true);
                let owner = owner.map(|owner| (text(owner, "apiVersion"), text(owner, "kind")));
                object["metadata"]["deletionTimestamp"].is_string()
                    || matches!(owner, Some(("apps/v1", _) | ("v1", "Node" | "ReplicationController")))
            }
            _ => false,
        }
}
