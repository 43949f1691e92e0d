//! What would not work on Skep, although it is imported.

use crate::Report;
use serde_json::Value;
use skep_object::json::{at, list, text, texts};

/// The sources of volumes that the agent mounts, and the other fields of volumes.
const VOLUME_FIELDS: [&str; 22] = [
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "hostPath",
    "image",
    "local",
    "nfs",
    "persistentVolumeClaim",
    "projected",
    "secret",
    "accessModes",
    "capacity",
    "claimRef",
    "mountOptions",
    "name",
    "nodeAffinity",
    "persistentVolumeReclaimPolicy",
    "storageClassName",
    "volumeAttributesClassName",
    "volumeMode",
];
/// The ends of paths that clients of containerd mount, and where Skep has them.
const CONTAINERD_PATHS: [(&str, &str); 2] = [
    ("/containerd.sock", "The socket of Skep's containerd is /run/skep"),
    ("/io.containerd.content.v1.content", "The layers of images are in /var/lib/skep/containerd"),
];
/// Where workloads have the spec of their pods.
const POD_SPECS: [&str; 3] = ["/spec", "/spec/template/spec", "/spec/jobTemplate/spec/template/spec"];
/// What the new cluster writes before it can run any pod.
const WRITTEN_AT_START: [&str; 8] =
    ["*", "*/*", "configmaps", "endpointslices", "leases", "nodes", "secrets", "services"];

/// Reports the problems of an object of a built-in kind. `name` is how the report calls it.
pub(crate) fn of_built_in(object: &Value, name: &str, report: &mut Report) {
    let (kind, spec) = (text(object, "kind"), &object["spec"]);
    // Those with an owner repeat what is said about the owner.
    let is_first = list(object, "/metadata/ownerReferences")
        .iter()
        .all(|owner| !matches!(text(owner, "apiVersion"), "apps/v1" | "batch/v1"));
    let pods = POD_SPECS.iter().filter_map(|path| at(object, path)).filter(|_| is_first);
    let volumes =
        pods.flat_map(|pod| list(pod, "volumes")).chain((kind == "PersistentVolume").then_some(spec));
    for source in volumes.filter_map(Value::as_object).flat_map(|fields| fields.keys()) {
        if !VOLUME_FIELDS.contains(&source.as_str()) {
            report.problem(
                &format!(
                    "Skep cannot mount volumes of the type {source}. Move their data to a CSI driver first."
                ),
                name,
            );
        }
    }
    for pod in POD_SPECS.iter().filter_map(|path| at(object, path)).filter(|_| is_first) {
        for (end, message) in CONTAINERD_PATHS {
            let mut paths = list(pod, "volumes").iter().map(|volume| text(volume, "/hostPath/path"));
            if paths.any(|path| path.trim_end_matches('/').ends_with(end)) {
                report.problem(&format!("{message}{end}. Change these hostPath volumes."), name);
            }
        }
        if pod["runtimeClassName"].is_string() {
            report.change("These pods need a runtime handler, which Skep's containerd must be given in /etc/skep/containerd.d.", name);
        }
    }
    let is_unusual =
        |port: &Value| port["nodePort"].as_u64().is_some_and(|port| !(30_000..=32_767).contains(&port));
    match kind {
        "Service" if list(spec, "ports").iter().any(is_unusual) => {
            let text = "These Services keep node ports outside 30000-32767. For new ones, run `skep init` with --service-node-port-range.";
            report.change(text, name);
        }
        "IngressClass" | "GatewayClass" if is_of_cilium(spec) => report.problem(CILIUM, name),
        "Ingress" if spec["ingressClassName"] == "cilium" => report.problem(CILIUM, name),
        "PersistentVolume" if spec["persistentVolumeReclaimPolicy"] == "Recycle" => {
            report
                .problem("Skep does not empty volumes with the policy Recycle. Use Retain or Delete.", name);
        }
        "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration"
            if list(object, "webhooks").iter().any(blocks_start) =>
        {
            let text = "No pod runs when the new cluster starts, so these webhooks would refuse what it needs to start theirs. Set \
                        their failurePolicy to Ignore before the import, and back when their pods run.";
            report.problem(text, name);
        }
        "ConfigMap" if name.ends_with(" kube-system/coredns-custom") => report.problem(COREFILE, name),
        "ConfigMap"
            if name.ends_with(" kube-system/coredns") && is_customized(text(object, "/data/Corefile")) =>
        {
            report.problem(COREFILE, name);
        }
        _ => {}
    }
}

const CILIUM: &str = "Cilium no longer serves Ingresses and Gateways. Run `skep init` with --gateway, and give them the class skep.";
const COREFILE: &str =
    "Skep's DNS server reads no Corefile. Move further zones, hosts and forwarders to its settings.";

fn is_of_cilium(spec: &Value) -> bool {
    ["controller", "controllerName"].iter().any(|field| text(spec, field).contains("cilium"))
}

/// Whether a Corefile has more than the distributions put there.
fn is_customized(corefile: &str) -> bool {
    let mut lines = corefile.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    lines.any(|words| match words[..] {
        ["forward", ".", "/etc/resolv.conf", ..] | ["hosts", "/etc/coredns/NodeHosts", ..] => false,
        ["forward" | "hosts" | "rewrite" | "template" | "file", ..] => true,
        _ => false,
    })
}

fn blocks_start(webhook: &Value) -> bool {
    let has_selector = |field: &&str| webhook[field].as_object().is_some_and(|selector| !selector.is_empty());
    // A selector usually exempts the webhook's own pods.
    let exempts_pods = ["namespaceSelector", "objectSelector"].iter().any(has_selector)
        || webhook["matchConditions"].is_array();
    let blocks = |rule: &Value| {
        let is_built_in = |group: &&str| matches!(*group, "" | "*") || group.ends_with(".k8s.io");
        let is_needed =
            |resource: &&str| WRITTEN_AT_START.contains(resource) || *resource == "pods" && !exempts_pods;
        texts(rule, "operations").iter().any(|operation| matches!(*operation, "*" | "CREATE" | "UPDATE"))
            && texts(rule, "apiGroups").iter().any(is_built_in)
            && texts(rule, "resources").iter().any(is_needed)
    };
    webhook["failurePolicy"] != "Ignore"
        && webhook["clientConfig"]["service"].is_object()
        && !has_selector(&"objectSelector")
        && list(webhook, "rules").iter().any(blocks)
}

/// Reports the problems of a custom resource of this group.
pub(crate) fn of_custom(group: &str, object: &Value, name: &str, report: &mut Report) {
    let (kind, is_of_network) =
        (text(object, "kind"), group == "cilium.io" || group.ends_with("projectcalico.org"));
    if is_of_network && kind.ends_with("NetworkPolicy") {
        let text = "Skep does not enforce the policies of Cilium and Calico: what only these forbid is allowed. Write them as \
                    NetworkPolicies or ClusterNetworkPolicies first.";
        report.problem(text, name);
    } else if is_of_network && ["BGP", "LoadBalancer", "L2", "Egress"].iter().any(|part| kind.contains(part))
    {
        report.problem("Nothing acts on these objects any more. Skep has AddressPools and BGPPeers.", name);
    } else if kind == "GatewayClass" && is_of_cilium(&object["spec"]) {
        report.problem(CILIUM, name);
    } else if group == "helm.cattle.io" {
        report.change(
            "Skep has no controller for HelmCharts. Their releases go on running; upgrade them with helm.",
            name,
        );
    }
}
