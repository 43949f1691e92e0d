//! What would not work on Skep, although it is imported.

use crate::add_ons::is_among;
use crate::report::name_of;
use crate::{Report, balancers};
use serde_json::Value;
use skep_foreign::replaced;
use skep_object::json::{annotation, at, is_deleting, list, text, texts};

/// The sources of volumes that the agent mounts, and the other fields of volumes.
const VOLUME_FIELDS: &str = "configMap csi downwardAPI emptyDir ephemeral hostPath image local nfs persistentVolumeClaim projected \
                             secret accessModes capacity claimRef mountOptions name nodeAffinity persistentVolumeReclaimPolicy \
                             storageClassName volumeAttributesClassName volumeMode";
/// The ends of paths that clients of containerd mount, and where Skep has them.
const CONTAINERD_PATHS: [(&str, &str); 2] = [
    ("/containerd.sock", "The socket of Skep's containerd is /run/skep"),
    ("/io.containerd.content.v1.content", "The layers of images are in /var/lib/skep/containerd"),
];
/// CNI plugins that only add to a pod network.
const CHAINED: &str = "*istio-cni* *linkerd-cni* *multus* *whereabouts* *kuma-cni*";
/// The kinds in which the replaced add-ons keep their state.
const STATE: &str = "AntreaAgentInfo AntreaControllerInfo BlockAffinity CiliumBGPNodeConfig CiliumEndpoint CiliumEndpointSlice CiliumIdentity \
                     CiliumNode ClusterInformation IP IPAMBlock IPAMConfig IPAMHandle Tier *State *Status";
/// The kinds that configure a pod network as a whole, and that every cluster with it has.
const CONFIGURATION: &str =
    "APIServer FelixConfiguration Goldmane IPPool Installation KubeControllersConfiguration Whisker";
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
        if !is_among(VOLUME_FIELDS, source) {
            report.problem(&format!("Skep cannot mount volumes of the type {source}. Move their data to the volumes of a CSI driver first."), name);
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
    match kind {
        "Ingress" if has_annotations(object) => {
            let text = "The annotations of these Ingresses are left to their controller. Before you replace that with Skep's gateway, run \
                        `kubectl skep check ingresses`.";
            report.change(text, name);
        }
        "PersistentVolumeClaim" if is_held_back(object) => {
            let text = "These claims were deleted, and last only as long as their pods, so they end in the new cluster. Their volumes get \
                        the policy Retain. If you need the data, bind a new claim to the volume.";
            report.problem(text, name);
        }
        "StatefulSet" | "DaemonSet" if has_earlier_pods(object) => {
            let text = "Some pods of these workloads have an earlier revision, and would start with the newest. Finish the update, or undo it.";
            report.problem(text, name);
        }
        "Service" if object["metadata"]["labels"]["svccontroller.k3s.cattle.io/lbpool"].is_string() => {
            let text = "Skep has no pools of nodes, so these Services get the addresses of all nodes that serve load balancers. Let them \
                        request an address of an AddressPool.";
            report.problem(text, name);
        }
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
        "ConfigMap" if is_replaced("", object) => report.problem(COREFILE, name),
        "ConfigMap" if corefile(object).is_some_and(is_customized) => report.problem(COREFILE, name),
        _ => {}
    }
}

const CILIUM: &str = "Cilium no longer serves Ingresses and Gateways. Run `kubectl skep check ingresses`, give `skep init` the flag \
                      --gateway, and give them the class skep.";
const COREFILE: &str =
    "Skep's DNS server reads no Corefile. Move further zones, hosts and forwarders to its settings.";

/// Whether only a program that Skep replaces would obey an object.
fn is_replaced(group: &str, object: &Value) -> bool {
    let [kind, namespace, name] =
        ["kind", "/metadata/namespace", "/metadata/name"].map(|path| text(object, path));
    replaced::reader(group, kind, namespace, name).is_some()
}

/// Whether a claim was deleted, and a pod that uses it keeps it. The claim of an ephemeral volume ends with its pod in any case.
pub(crate) fn is_held_back(claim: &Value) -> bool {
    is_deleting(claim) && list(claim, "/metadata/ownerReferences").iter().all(|owner| owner["kind"] != "Pod")
}

fn has_earlier_pods(workload: &Value) -> bool {
    let sum = |paths: [&str; 2]| paths.iter().filter_map(|path| at(workload, path)?.as_u64()).sum::<u64>();
    // The pods below a partition keep their revision.
    let staying = ["/status/updatedReplicas", "/spec/updateStrategy/rollingUpdate/partition"];
    sum(["/status/replicas", "/status/currentNumberScheduled"])
        > sum(staying) + workload["status"]["updatedNumberScheduled"].as_u64().unwrap_or(0)
}

fn has_annotations(ingress: &Value) -> bool {
    let keys = ingress["metadata"]["annotations"].as_object();
    keys.is_some_and(|all| all.keys().any(|key| !is_among("kubectl.kubernetes.io/* meta.helm.sh/*", key)))
}

/// The configuration of the cluster's CoreDNS, if a ConfigMap has it.
pub(crate) fn corefile(map: &Value) -> Option<&str> {
    map["data"]["Corefile"].as_str().filter(|_| is_among("*kube-system/*coredns", &name_of(map)))
}

/// Reports an object of any kind that needs the old pod network, which is left out.
pub(crate) fn without_network(object: &Value, name: &str, report: &mut Report) {
    let (kind, spec) = (text(object, "kind"), &object["spec"]);
    let class = spec["ingressClassName"].as_str().or(annotation(object, "kubernetes.io/ingress.class"));
    let is_of_cilium = ["controller", "controllerName"].iter().any(|at| text(spec, at).contains("cilium"));
    match kind {
        "IngressClass" | "GatewayClass" if is_of_cilium => report.problem(CILIUM, name),
        "Ingress" if class == Some("cilium") => report.problem(CILIUM, name),
        "ConfigMap" if name.ends_with("/cilium-config") && object["data"]["enable-policy"] == "always" => {
            report.problem("Cilium refused what no policy allows. Add a ClusterNetworkPolicy for that.", name)
        }
        "DaemonSet" if writes_cni(object) && is_among(CHAINED, name) => {
            report.change("These CNI plugins go on working beside Skep's pod network.", name);
        }
        "DaemonSet" if writes_cni(object) => {
            let text = "These DaemonSets are kept, and can write the configuration of CNI. If one is a pod network, use --keep-network, or \
                        delete it in the new cluster: nodes are not ready with two networks.";
            report.problem(text, name);
        }
        _ => {}
    }
}

/// The value of a variable in a container of a workload; empty if it comes from another object.
pub(crate) fn variable<'a>(workload: &'a Value, name: &str) -> Option<&'a str> {
    let mut all = list(workload, "/spec/template/spec/containers").iter().flat_map(|one| list(one, "env"));
    all.find(|one| one["name"] == name).map(|one| text(one, "value"))
}

fn mounts(workload: &Value, patterns: &str) -> bool {
    let volumes = list(workload, "/spec/template/spec/volumes");
    volumes.iter().any(|volume| is_among(patterns, text(volume, "/hostPath/path").trim_end_matches('/')))
}

/// Whether a workload mounts the folder with the configuration of CNI.
pub(crate) fn writes_cni(workload: &Value) -> bool {
    mounts(workload, "*/cni/net.d */etc/cni")
}

/// Reports a workload that stays, and expects the folders or the local proxy of the old distribution.
pub(crate) fn of_kept_plugin(workload: &Value, name: &str, report: &mut Report) {
    if mounts(workload, "/var/lib/rancher/*/cni* /var/lib/rancher/*/bin") {
        report.problem("Skep's containerd looks for CNI plugins in /etc/cni/net.d and /opt/cni/bin. Change these hostPath volumes.", name);
    }
    let server = variable(workload, "KUBERNETES_SERVICE_HOST");
    if server.is_some_and(|host| is_among("127.0.0.1 localhost", host)) {
        let text = "Nodes have no local proxy for the API. Give these the address of a server.";
        report.problem(text, name);
    }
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

/// Reports a custom resource of this group that nothing will act on, and returns whether it is one. `gone` says whether the pod
/// network and MetalLB are left out.
pub(crate) fn is_abandoned(group: &str, object: &Value, gone: [bool; 2], report: &mut Report) -> bool {
    let (kind, name, [network, metallb]) = (text(object, "kind"), &name_of(object), gone);
    let is_translated = is_among(balancers::KINDS, kind) || (group, kind) == ("metallb.io", "BGPPeer");
    let is_gone = network && replaced::is_of_pod_network(group) || metallb && group.ends_with("metallb.io");
    if group == "helm.cattle.io" {
        let text = "Skep has no controller for HelmCharts. Their releases go on running; upgrade them with helm, and keep their files out \
                    of the manifests folder.";
        report.change(text, name);
    } else if group == "upgrade.cattle.io" && is_among("*k3s* *rke2*", text(object, "/spec/upgrade/image")) {
        report.problem("These plans would go on upgrading the old distribution, and drain nodes for it. Delete them first.", name);
    } else if !is_gone || kind == "ClusterNetworkPolicy" && group.ends_with("k8s.io") {
        return false;
    } else if is_replaced(group, object) {
        let text = "Skep does not enforce these policies: what only they forbid is allowed. Write them as NetworkPolicies or as \
                    ClusterNetworkPolicies of policy.networking.k8s.io first, or use --keep-network.";
        report.problem(text, name);
    } else if is_among(CONFIGURATION, kind) {
        report.change("These objects configured the old pod network, and have no effect any more.", name);
    } else if !is_among(STATE, kind) && !is_translated {
        report.problem(&format!("Nothing acts on a {kind} any more. Replace these objects, or keep their controller with --keep-network."), name);
    }
    is_gone
}
