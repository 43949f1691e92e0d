//! What would not work on Skep, although it is imported.

use crate::add_ons::is_among;
use crate::report::name_of;
use crate::views::{CiliumConfig, SourceObject, Workload, host_paths, variable};
use crate::{Report, balancers, policies};
use serde_json::Value;
use skep_foreign_flags::replaced;
use skep_object::json::{is_deleting, list};
use skep_views::ingress::{ClassSpec, IngressSpec};
use skep_views::pod_details::Spec;
use skep_views::webhooks::{Rule, WebhookConfiguration, WebhookSpec};
use skep_views::{ConfigMap, PersistentVolume, Text, views};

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
/// What the new cluster writes before it can run any pod.
const WRITTEN_AT_START: [&str; 8] =
    ["*", "*/*", "configmaps", "endpointslices", "leases", "nodes", "secrets", "services"];

views! {
    struct CronJob {
        job: Workload = "spec" / "jobTemplate",
    }

    /// A StatefulSet or a DaemonSet.
    struct Rollout {
        partition: u64 = "spec" / "updateStrategy" / "rollingUpdate" / "partition",
        status: RolloutStatus = "status",
    }

    struct RolloutStatus {
        replicas: u64 = "replicas",
        updated_replicas: u64 = "updatedReplicas",
        scheduled: u64 = "currentNumberScheduled",
        updated_scheduled: u64 = "updatedNumberScheduled",
    }

    /// A Plan of Rancher's system-upgrade-controller.
    struct UpgradePlan {
        image: Text = "spec" / "upgrade" / "image",
    }
}

/// Reports the problems of an object of a built-in kind. `name` is how the report calls it.
pub(crate) fn of_built_in(object: &SourceObject, name: &str, report: &mut Report) {
    let kind = &*object.kind;
    // Those with an owner repeat what is said about the owner.
    let is_first = object.owners().all(|owner| !matches!(&*owner.api_version, "apps/v1" | "batch/v1"));
    let pods =
        is_first.then(|| [object.spec(), object.read::<Workload>().pod, object.read::<CronJob>().job.pod]);
    let volume = (kind == "PersistentVolume").then(|| &object.tree["spec"]);
    let volumes = pods.iter().flatten().flat_map(|pod| list(&pod.tree, "volumes")).chain(volume);
    for (source, _) in volumes.filter_map(Value::as_object).flatten() {
        if !is_among(VOLUME_FIELDS, source) {
            report.problem(&format!("Skep cannot mount volumes of the type {source}. Move their data to the volumes of a CSI driver first."), name);
        }
    }
    for pod in pods.iter().flatten() {
        for (end, message) in CONTAINERD_PATHS {
            if host_paths(pod).any(|path| path.ends_with(end)) {
                report.problem(&format!("{message}{end}. Change these hostPath volumes."), name);
            }
        }
        if pod.runtime_class_name.is_some() {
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
        "StatefulSet" | "DaemonSet" if has_earlier_pods(&object.read()) => {
            let text = "Some pods of these workloads have an earlier revision, and would start with the newest. Finish the update, or undo it.";
            report.problem(text, name);
        }
        "Service" if object.label("svccontroller.k3s.cattle.io/lbpool").is_some() => {
            let text = "Skep has no pools of nodes, so these Services get the addresses of all nodes that serve load balancers. Let them \
                        request an address of an AddressPool.";
            report.problem(text, name);
        }
        "PersistentVolume" if object.read::<PersistentVolume>().spec.reclaim_policy == "Recycle" => {
            report
                .problem("Skep does not empty volumes with the policy Recycle. Use Retain or Delete.", name);
        }
        "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration"
            if object.read::<WebhookConfiguration>().webhooks.iter().any(blocks_start) =>
        {
            let text = "No pod runs when the new cluster starts, so these webhooks would refuse what it needs to start theirs. Set \
                        their failurePolicy to Ignore before the import, and back when their pods run.";
            report.problem(text, name);
        }
        "ConfigMap" if is_replaced("", object) => report.problem(COREFILE, name),
        "ConfigMap" if corefile(object).as_deref().is_some_and(is_customized) => {
            report.problem(COREFILE, name)
        }
        _ => {}
    }
}

const CILIUM: &str = "Cilium no longer serves Ingresses and Gateways. Run `kubectl skep check ingresses`, give `skep init` the flag \
                      --gateway, and give them the class skep.";
const COREFILE: &str =
    "Skep's DNS server reads no Corefile. Move further zones, hosts and forwarders to its settings.";

/// Whether only a program that Skep replaces would obey an object.
fn is_replaced(group: &str, object: &SourceObject) -> bool {
    replaced::reader(group, &object.kind, object.namespace(), object.name()).is_some()
}

/// Whether a claim was deleted, and a pod that uses it keeps it. The claim of an ephemeral volume ends with its pod in any case.
pub(crate) fn is_held_back(claim: &SourceObject) -> bool {
    is_deleting(&claim.tree) && claim.owners().all(|owner| owner.kind != "Pod")
}

fn has_earlier_pods(Rollout { partition, status }: &Rollout) -> bool {
    // The pods below a partition keep their revision.
    status.replicas + status.scheduled > status.updated_replicas + partition + status.updated_scheduled
}

fn has_annotations(ingress: &SourceObject) -> bool {
    ingress
        .metadata
        .annotations
        .iter()
        .any(|(key, _)| !is_among("kubectl.kubernetes.io/* meta.helm.sh/*", key))
}

/// The configuration of the cluster's CoreDNS, if a ConfigMap has it.
pub(crate) fn corefile(map: &SourceObject) -> Option<String> {
    let map = is_among("*kube-system/*coredns", &name_of(map)).then(|| map.read::<ConfigMap>())?;
    map.data.get("Corefile").map(str::to_owned)
}

/// Reports an object of any kind that needs the old pod network, which is left out.
pub(crate) fn without_network(object: &SourceObject, name: &str, report: &mut Report) {
    let is_of_cilium = |class: ClassSpec| {
        class.ingress_controller.contains("cilium") || class.gateway_controller.contains("cilium")
    };
    let has_cilium = |spec: IngressSpec| {
        spec.class_name.as_deref().or(object.annotation("kubernetes.io/ingress.class")) == Some("cilium")
    };
    match &*object.kind {
        "IngressClass" | "GatewayClass" if is_of_cilium(object.spec()) => report.problem(CILIUM, name),
        "Ingress" if has_cilium(object.spec()) => report.problem(CILIUM, name),
        "ConfigMap"
            if name.ends_with("/cilium-config") && object.read::<CiliumConfig>().data.policy == "always" =>
        {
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

fn mounts(pod: &Spec, patterns: &str) -> bool {
    host_paths(pod).any(|path| is_among(patterns, path))
}

/// Whether a workload mounts the folder with the configuration of CNI.
pub(crate) fn writes_cni(workload: &SourceObject) -> bool {
    mounts(&workload.read::<Workload>().pod, "*/cni/net.d */etc/cni")
}

/// Reports a workload that stays, and expects the folders or the local proxy of the old distribution.
pub(crate) fn of_kept_plugin(workload: &SourceObject, name: &str, report: &mut Report) {
    let pod = workload.read::<Workload>().pod;
    if mounts(&pod, "/var/lib/rancher/*/cni* /var/lib/rancher/*/bin") {
        report.problem("Skep's containerd looks for CNI plugins in /etc/cni/net.d and /opt/cni/bin. Change these hostPath volumes.", name);
    }
    if variable(&pod, "KUBERNETES_SERVICE_HOST").is_some_and(|host| is_among("127.0.0.1 localhost", host)) {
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

fn blocks_start(webhook: &WebhookSpec) -> bool {
    let is_selective = |selector: &Value| selector.as_object().is_some_and(|fields| !fields.is_empty());
    // A selector usually exempts the webhook's own pods.
    let exempts_pods = is_selective(&webhook.namespaces) || !webhook.conditions.is_empty();
    let blocks = |rule: &Rule| {
        let is_built_in = |group: &String| matches!(&**group, "" | "*") || group.ends_with(".k8s.io");
        let is_needed = |resource: &String| {
            WRITTEN_AT_START.contains(&&**resource) || resource == "pods" && !exempts_pods
        };
        rule.operations.iter().any(|operation| matches!(&**operation, "*" | "CREATE" | "UPDATE"))
            && rule.groups.iter().any(is_built_in)
            && rule.resources.iter().any(is_needed)
    };
    webhook.failure_policy != "Ignore"
        && webhook.client.service.is_some()
        && !is_selective(&webhook.objects)
        && webhook.rules.iter().any(blocks)
}

/// Reports a custom resource of this group that nothing will act on, and returns whether it is one. `gone` says whether the pod
/// network and MetalLB are left out.
pub(crate) fn is_abandoned(group: &str, object: &SourceObject, gone: [bool; 2], report: &mut Report) -> bool {
    let (kind, name, [network, metallb]) = (&*object.kind, &name_of(object), gone);
    let is_translated = is_among(balancers::KINDS, kind) || (group, kind) == ("metallb.io", "BGPPeer");
    let is_gone = network && replaced::is_of_pod_network(group) || metallb && group.ends_with("metallb.io");
    if group == "helm.cattle.io" {
        let text = "Skep has no controller for HelmCharts. Their releases go on running; upgrade them with helm, and keep their files out \
                    of the manifests folder.";
        report.change(text, name);
    } else if group == "upgrade.cattle.io" && is_among("*k3s* *rke2*", &object.read::<UpgradePlan>().image) {
        report.problem("These plans would go on upgrading the old distribution, and drain nodes for it. Delete them first.", name);
    } else if !is_gone || kind == "ClusterNetworkPolicy" && group.ends_with("k8s.io") {
        return false;
    } else if policies::is_attempted(object) {
        // The translation reports the result.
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
