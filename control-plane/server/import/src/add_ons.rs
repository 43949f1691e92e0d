//! The parts of the old cluster that Skep has itself, as tables.

use crate::views::SourceObject;
use skep_object::json::is_deleting;
use skep_object::well_known::{ENDPOINTS_MANAGED_BY, SERVICE_NAME, SLICE_MANAGED_BY};
use skep_views::extensions::ApiServiceSpec;
use skep_views::webhooks::{ServiceReference, WebhookConfiguration};

pub(crate) const SERVICE_LB: &str = "ServiceLB is replaced by the setting `load-balancer: nodes`.";
pub(crate) const NETWORK: &str =
    "The pod network is replaced by Skep's dataplane, which enforces all NetworkPolicies.";
pub(crate) const PROXY: &str = "kube-proxy is left out.";
pub(crate) const METALLB: &str = "MetalLB is replaced by Skep's AddressPools and BGPPeers.";
const TUNNEL: &str = "Konnectivity is left out. Skep's servers must reach the nodes directly.";
pub(crate) const DNS: &str = "The DNS server is replaced by Skep's, at the same address.";
const METRICS: &str = "metrics-server is replaced by Skep's API server.";
pub(crate) const LOCAL_PATH: &str = "local-path-provisioner is replaced by Skep's local volumes.";

/// Workloads and their Services by `NAMESPACE/NAME`, with what replaces them.
const REPLACED: &[(&str, &str)] = &[
    (
        NETWORK,
        "kube-system/kube-router kube-system/kindnet kube-system/antrea* kube-system/kube-ovn-* kube-system/ovn-* kube-system/ovs-ovn \
         kube-system/weave-net kube-system/canal kube-system/rke2-canal */kube-flannel* kube-system/calico-* calico-system/* \
         calico-apiserver/* tigera-operator/* */cilium */cilium-envoy */cilium-operator */clustermesh-apiserver */hubble-relay \
         */hubble-ui",
    ),
    (
        DNS,
        "kube-system/coredns kube-system/kube-dns kube-system/node-local-dns kube-system/nodelocaldns kube-system/dns-autoscaler \
         kube-system/rke2-coredns-*",
    ),
    (PROXY, "kube-system/kube-proxy"),
    (
        METALLB,
        "metallb-system/controller metallb-system/speaker metallb-system/*webhook-service metallb-system/*frr-k8s* \
         *metallb-controller *metallb-speaker *metallb-webhook-service *metallb-frr-k8s* *metallb-operator-*",
    ),
    (TUNNEL, "kube-system/konnectivity-agent"),
    (METRICS, "kube-system/metrics-server kube-system/rke2-metrics-server"),
    (LOCAL_PATH, "*/local-path-provisioner"),
    (SERVICE_LB, "kube-system/svclb-*"),
];

/// Objects that belong to the old control plane, by kind and `NAMESPACE/NAME`. They have its keys, addresses and rights.
const OF_CONTROL_PLANE: &[(&str, &str)] = &[
    (
        "ConfigMap",
        "*/kube-root-ca.crt kube-public/cluster-info kube-system/extension-apiserver-authentication \
         kube-system/kube-apiserver-legacy-service-account-token-tracking kube-system/kubeadm-config kube-system/kubelet-config \
         kube-system/kube-proxy kube-system/skep-config kube-system/skep-manifests",
    ),
    (
        "Secret",
        "kube-system/bootstrap-token-* kube-system/kubeadm-certs kube-system/k3s-serving kube-system/*.node-password.k3s \
         kube-system/rke2-serving kube-system/*.node-password.rke2",
    ),
    ("Service Endpoints EndpointSlice", "default/kubernetes"),
    ("ServiceCIDR", "/kubernetes"),
    (
        "ClusterRoleBinding",
        "/kubeadm:* /system:k3s-* /k3s-* /kube-apiserver-kubelet-admin /skep:administrators",
    ),
    ("RoleBinding", "kube-system/kubeadm:* kube-public/kubeadm:* kube-system/kube-proxy"),
    ("ClusterTrustBundle", "/kubernetes.io:kube-apiserver-serving:*"),
    ("CustomResourceDefinition", "/*.k3s.cattle.io"),
];

/// Whether a name matches one of the patterns, which have spaces between them, and may have `*` for any text.
pub(crate) fn is_among(patterns: &str, name: &str) -> bool {
    patterns.split(' ').any(|pattern| match pattern.split_once('*') {
        Some((start, end)) if name.starts_with(start) => {
            (start.len()..=name.len()).filter_map(|at| name.get(at..)).any(|rest| is_among(end, rest))
        }
        _ => pattern == name,
    })
}

/// What replaces an object of a built-in kind, if it is part of such an add-on.
pub(crate) fn replacement(object: &SourceObject) -> Option<&'static str> {
    let key_of = |service: &ServiceReference| format!("{}/{}", service.namespace, service.name);
    let key = match &*object.kind {
        "Deployment" | "DaemonSet" | "Service" | "Endpoints" | "PodDisruptionBudget" => {
            format!("{}/{}", object.namespace(), object.name())
        }
        "EndpointSlice" => format!("{}/{}", object.namespace(), object.label(SERVICE_NAME)?),
        "APIService" => key_of(&object.spec::<ApiServiceSpec>().service?),
        "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration" => {
            key_of(object.read::<WebhookConfiguration>().webhooks.first()?.client.service.as_ref()?)
        }
        _ => return None,
    };
    REPLACED.iter().find(|(_, patterns)| is_among(patterns, &key)).map(|(text, _)| *text)
}

/// Whether the new cluster makes an object of a built-in kind anew, or has no use for it.
pub(crate) fn is_made_anew(object: &SourceObject) -> bool {
    let (kind, key) = (&*object.kind, format!("{}/{}", object.namespace(), object.name()));
    let is_listed = |(of, patterns): &(&str, &str)| is_among(of, kind) && is_among(patterns, &key);
    OF_CONTROL_PLANE.iter().any(is_listed)
        || match kind {
            // They name the old cluster's keys and resource versions.
            "PodCertificateRequest" | "StorageVersionMigration" => true,
            "APIService" => object.spec::<ApiServiceSpec>().service.is_none(),
            "FlowSchema" | "PriorityLevelConfiguration" => {
                object.annotation("apf.kubernetes.io/autoupdate-spec") == Some("true")
            }
            "Endpoints" => object.label(ENDPOINTS_MANAGED_BY).is_some(),
            "EndpointSlice" => {
                object.label(SLICE_MANAGED_BY).is_some_and(|manager| manager.ends_with("-controller.k8s.io"))
            }
            "Pod" => {
                let owner = object.controller().map(|owner| (&*owner.api_version, &*owner.kind));
                is_deleting(&object.tree)
                    || matches!(owner, Some(("apps/v1", _) | ("v1", "Node" | "ReplicationController")))
            }
            _ => false,
        }
}
