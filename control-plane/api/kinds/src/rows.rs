//! The built-in kinds, one row each. Singular and schema names are derived.

use super::{
    Plain, addresses, admission, apiservice, autoscaler, batch, certificates, component, custom, data,
    device, endpoints, event, flow, limits, metrics, migration, namespace, networking, node, node_policy,
    peer, pod, policy, pools, quota, rbac, review, runtime, service, small, storage, template, volume,
    workload,
};
use skep_api::Flag::{
    Compiles, ConditionalUpdate, CreateOnUpdate, Generation, NoDependents, NoInitialGeneration,
    OrphansDependents, ReturnsDeleted,
};
use skep_api::{Flag, Resource, SchemaRef, Scope, Stored, Strategy, Subresource};
use skep_object::GroupVersionKind;
use std::sync::Arc;

/// Verbs of stored resources.
const STORED: &[&str] = &["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"];
/// Like [`STORED`] without `deletecollection`, for Namespaces.
const STORED_ONE_BY_ONE: &[&str] = &["create", "delete", "get", "list", "patch", "update", "watch"];
/// Verbs of resources that are computed on request.
const READ_ONLY: &[&str] = &["get", "list"];
/// Verbs of projections.
const READ_AND_WATCH: &[&str] = &["get", "list", "watch"];
/// Verbs of reviews that are answered but not stored.
const CREATE_ONLY: &[&str] = &["create"];

/// Verbs of subresources.
const CHANGE: &[&str] = &["get", "patch", "update"];
const CONNECT: &[&str] = &["create", "get"];
const PROXY: &[&str] = &["create", "delete", "get", "patch", "update"];

/// A subresource: path, kind of its body (`group/version.Kind`; empty for the object's own), verbs.
type SubresourceRow = (&'static str, &'static str, &'static [&'static str]);

const STATUS: SubresourceRow = ("status", "", CHANGE);
const SCALE: SubresourceRow = ("scale", "autoscaling/v1.Scale", CHANGE);

struct Row {
    /// `group/version.Kind`; `version.Kind` in the core group.
    kind: &'static str,
    plural: &'static str,
    short: &'static [&'static str],
    categories: &'static [&'static str],
    scope: Scope,
    verbs: &'static [&'static str],
    subresources: &'static [SubresourceRow],
    selectable: &'static [&'static str],
    flags: &'static [Flag],
    strategy: fn() -> Arc<dyn Strategy>,
    /// The stored form, if it differs.
    stored: Option<fn() -> Stored>,
    /// A deprecation warning, or empty.
    warning: &'static str,
}

/// A stored kind without subresources.
const fn row(
    kind: &'static str,
    plural: &'static str,
    scope: Scope,
    strategy: fn() -> Arc<dyn Strategy>,
) -> Row {
    Row {
        kind,
        plural,
        short: &[],
        categories: &[],
        scope,
        verbs: STORED,
        subresources: &[],
        selectable: &[],
        flags: &[],
        strategy,
        stored: None,
        warning: "",
    }
}

/// A review, which is answered but not stored.
const fn review(
    kind: &'static str,
    plural: &'static str,
    scope: Scope,
    strategy: fn() -> Arc<dyn Strategy>,
) -> Row {
    Row { verbs: CREATE_ONLY, ..row(kind, plural, scope, strategy) }
}

/// Creates a strategy; the rows contain it as a function pointer.
fn of<S: Strategy + Default>() -> Arc<dyn Strategy> {
    Arc::new(<S as Default>::default())
}

use Scope::{Cluster, Namespaced};

const ROWS: &[Row] = &[
    Row { verbs: CREATE_ONLY, ..row("v1.Binding", "bindings", Namespaced, of::<small::Binding>) },
    Row {
        short: &["cs"],
        verbs: READ_ONLY,
        warning: "v1 ComponentStatus is deprecated in v1.19+",
        ..row("v1.ComponentStatus", "componentstatuses", Cluster, of::<component::ComponentStatus>)
    },
    Row { short: &["cm"], ..row("v1.ConfigMap", "configmaps", Namespaced, of::<data::ConfigMap>) },
    Row {
        short: &["ep"],
        warning: "v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice",
        flags: &[CreateOnUpdate],
        ..row("v1.Endpoints", "endpoints", Namespaced, of::<endpoints::Endpoints>)
    },
    Row {
        short: &["ev"],
        selectable: &[
            "involvedObject.kind",
            "involvedObject.namespace",
            "involvedObject.name",
            "involvedObject.uid",
            "involvedObject.apiVersion",
            "involvedObject.resourceVersion",
            "involvedObject.fieldPath",
            "reason",
            "reportingComponent",
            "source",
            "type",
        ],
        flags: &[CreateOnUpdate, NoDependents],
        ..row("v1.Event", "events", Namespaced, of::<small::Event>)
    },
    Row {
        short: &["ev"],
        selectable: &[
            "reason",
            "regarding.kind",
            "regarding.namespace",
            "regarding.name",
            "regarding.uid",
            "regarding.apiVersion",
            "regarding.resourceVersion",
            "regarding.fieldPath",
            "reportingController",
            "type",
        ],
        stored: Some(event::stored),
        flags: &[CreateOnUpdate, NoDependents],
        ..row("events.k8s.io/v1.Event", "events", Namespaced, of::<event::Event>)
    },
    Row {
        short: &["hpa"],
        categories: &["all"],
        subresources: &[STATUS],
        stored: Some(autoscaler::stored),
        flags: &[Generation],
        ..row(
            "autoscaling/v1.HorizontalPodAutoscaler",
            "horizontalpodautoscalers",
            Namespaced,
            of::<autoscaler::AutoscalerV1>,
        )
    },
    Row {
        short: &["hpa"],
        categories: &["all"],
        subresources: &[STATUS],
        flags: &[Generation],
        ..row(
            "autoscaling/v2.HorizontalPodAutoscaler",
            "horizontalpodautoscalers",
            Namespaced,
            of::<autoscaler::Autoscaler>,
        )
    },
    Row {
        short: &["limits"],
        flags: &[CreateOnUpdate],
        ..row("v1.LimitRange", "limitranges", Namespaced, of::<limits::LimitRange>)
    },
    Row {
        short: &["ns"],
        verbs: STORED_ONE_BY_ONE,
        subresources: &[STATUS, ("finalize", "", &["update"])],
        selectable: &["status.phase"],
        flags: &[ReturnsDeleted],
        ..row("v1.Namespace", "namespaces", Cluster, of::<namespace::Namespace>)
    },
    Row {
        short: &["no"],
        subresources: &[STATUS, ("proxy", "v1.NodeProxyOptions", PROXY)],
        selectable: &["spec.unschedulable"],
        ..row("v1.Node", "nodes", Cluster, of::<node::Node>)
    },
    Row {
        short: &["pv"],
        subresources: &[STATUS],
        flags: &[ReturnsDeleted],
        ..row("v1.PersistentVolume", "persistentvolumes", Cluster, of::<volume::PersistentVolume>)
    },
    Row {
        short: &["pvc"],
        subresources: &[STATUS],
        flags: &[ReturnsDeleted],
        ..row(
            "v1.PersistentVolumeClaim",
            "persistentvolumeclaims",
            Namespaced,
            of::<volume::PersistentVolumeClaim>,
        )
    },
    Row {
        short: &["po"],
        categories: &["all"],
        subresources: &[
            STATUS,
            ("attach", "v1.PodAttachOptions", CONNECT),
            ("binding", "v1.Binding", &["create"]),
            ("ephemeralcontainers", "", CHANGE),
            ("eviction", "policy/v1.Eviction", &["create"]),
            ("exec", "v1.PodExecOptions", CONNECT),
            ("log", "", &["get"]),
            ("portforward", "v1.PodPortForwardOptions", CONNECT),
            ("proxy", "v1.PodProxyOptions", PROXY),
            ("resize", "", CHANGE),
        ],
        selectable: &[
            "spec.nodeName",
            "spec.restartPolicy",
            "spec.schedulerName",
            "spec.serviceAccountName",
            "spec.hostNetwork",
            "status.phase",
            "status.podIP",
            "status.nominatedNodeName",
        ],
        flags: &[Generation, ReturnsDeleted],
        ..row("v1.Pod", "pods", Namespaced, of::<pod::Pod>)
    },
    Row {
        flags: &[Generation, ReturnsDeleted],
        ..row("v1.PodTemplate", "podtemplates", Namespaced, of::<template::PodTemplate>)
    },
    Row {
        short: &["rc"],
        categories: &["all"],
        subresources: &[STATUS, SCALE],
        selectable: &["status.replicas"],
        flags: &[Generation, OrphansDependents],
        ..row(
            "v1.ReplicationController",
            "replicationcontrollers",
            Namespaced,
            of::<template::ReplicationController>,
        )
    },
    Row {
        short: &["quota"],
        subresources: &[STATUS],
        flags: &[ReturnsDeleted],
        ..row("v1.ResourceQuota", "resourcequotas", Namespaced, of::<quota::ResourceQuota>)
    },
    Row { selectable: &["type"], ..row("v1.Secret", "secrets", Namespaced, of::<data::Secret>) },
    Row {
        short: &["sa"],
        subresources: &[("token", "authentication.k8s.io/v1.TokenRequest", &["create"])],
        flags: &[ReturnsDeleted],
        ..row("v1.ServiceAccount", "serviceaccounts", Namespaced, of::<small::ServiceAccount>)
    },
    Row {
        short: &["svc"],
        categories: &["all"],
        subresources: &[STATUS, ("proxy", "v1.ServiceProxyOptions", PROXY)],
        selectable: &["spec.clusterIP", "spec.type"],
        flags: &[CreateOnUpdate, ReturnsDeleted],
        ..row("v1.Service", "services", Namespaced, of::<service::Service>)
    },
    Row {
        categories: &["api-extensions"],
        flags: &[Generation, ConditionalUpdate],
        ..row(
            "admissionregistration.k8s.io/v1.MutatingAdmissionPolicy",
            "mutatingadmissionpolicies",
            Cluster,
            of::<admission::MutatingAdmissionPolicy>,
        )
    },
    Row {
        categories: &["api-extensions"],
        flags: &[Generation, ConditionalUpdate],
        ..row(
            "admissionregistration.k8s.io/v1.MutatingAdmissionPolicyBinding",
            "mutatingadmissionpolicybindings",
            Cluster,
            of::<admission::MutatingAdmissionPolicyBinding>,
        )
    },
    Row {
        categories: &["api-extensions"],
        flags: &[Generation, ConditionalUpdate],
        ..row(
            "admissionregistration.k8s.io/v1.MutatingWebhookConfiguration",
            "mutatingwebhookconfigurations",
            Cluster,
            of::<admission::MutatingWebhookConfiguration>,
        )
    },
    Row {
        categories: &["api-extensions"],
        subresources: &[STATUS],
        flags: &[Generation, ConditionalUpdate],
        ..row(
            "admissionregistration.k8s.io/v1.ValidatingAdmissionPolicy",
            "validatingadmissionpolicies",
            Cluster,
            of::<admission::ValidatingAdmissionPolicy>,
        )
    },
    Row {
        categories: &["api-extensions"],
        flags: &[Generation, ConditionalUpdate],
        ..row(
            "admissionregistration.k8s.io/v1.ValidatingAdmissionPolicyBinding",
            "validatingadmissionpolicybindings",
            Cluster,
            of::<admission::ValidatingAdmissionPolicyBinding>,
        )
    },
    Row {
        categories: &["api-extensions"],
        flags: &[Generation, ConditionalUpdate],
        ..row(
            "admissionregistration.k8s.io/v1.ValidatingWebhookConfiguration",
            "validatingwebhookconfigurations",
            Cluster,
            of::<admission::ValidatingWebhookConfiguration>,
        )
    },
    Row {
        short: &["crd", "crds"],
        categories: &["api-extensions"],
        subresources: &[STATUS],
        flags: &[Generation, ConditionalUpdate, Compiles],
        ..row(
            "apiextensions.k8s.io/v1.CustomResourceDefinition",
            "customresourcedefinitions",
            Cluster,
            of::<custom::CustomResourceDefinition>,
        )
    },
    Row {
        categories: &["api-extensions"],
        subresources: &[STATUS],
        flags: &[ConditionalUpdate],
        ..row("apiregistration.k8s.io/v1.APIService", "apiservices", Cluster, of::<apiservice::ApiService>)
    },
    row("apps/v1.ControllerRevision", "controllerrevisions", Namespaced, of::<workload::ControllerRevision>),
    Row {
        short: &["ds"],
        categories: &["all"],
        subresources: &[STATUS],
        flags: &[Generation],
        ..row("apps/v1.DaemonSet", "daemonsets", Namespaced, of::<workload::DaemonSet>)
    },
    Row {
        short: &["deploy"],
        categories: &["all"],
        subresources: &[STATUS, SCALE],
        flags: &[Generation],
        ..row("apps/v1.Deployment", "deployments", Namespaced, of::<workload::Deployment>)
    },
    Row {
        short: &["rs"],
        categories: &["all"],
        subresources: &[STATUS, SCALE],
        selectable: &["status.replicas"],
        flags: &[Generation],
        ..row("apps/v1.ReplicaSet", "replicasets", Namespaced, of::<workload::ReplicaSet>)
    },
    Row {
        short: &["sts"],
        categories: &["all"],
        subresources: &[STATUS, SCALE],
        flags: &[Generation],
        ..row("apps/v1.StatefulSet", "statefulsets", Namespaced, of::<workload::StatefulSet>)
    },
    Row {
        short: &["cj"],
        categories: &["all"],
        subresources: &[STATUS],
        flags: &[Generation],
        ..row("batch/v1.CronJob", "cronjobs", Namespaced, of::<batch::CronJob>)
    },
    Row {
        categories: &["all"],
        subresources: &[STATUS],
        selectable: &["status.successful"],
        flags: &[Generation, OrphansDependents],
        ..row("batch/v1.Job", "jobs", Namespaced, of::<batch::Job>)
    },
    Row {
        short: &["csr"],
        subresources: &[STATUS, ("approval", "", CHANGE)],
        selectable: &["spec.signerName"],
        ..row(
            "certificates.k8s.io/v1.CertificateSigningRequest",
            "certificatesigningrequests",
            Cluster,
            of::<certificates::CertificateSigningRequest>,
        )
    },
    Row {
        selectable: &["spec.signerName"],
        flags: &[ConditionalUpdate],
        ..row(
            "certificates.k8s.io/v1.ClusterTrustBundle",
            "clustertrustbundles",
            Cluster,
            of::<certificates::ClusterTrustBundle>,
        )
    },
    Row {
        subresources: &[STATUS],
        selectable: &["spec.nodeName", "spec.podName", "spec.signerName"],
        flags: &[ConditionalUpdate],
        ..row(
            "certificates.k8s.io/v1.PodCertificateRequest",
            "podcertificaterequests",
            Namespaced,
            of::<certificates::PodCertificateRequest>,
        )
    },
    Row {
        flags: &[CreateOnUpdate, ConditionalUpdate],
        ..row("coordination.k8s.io/v1.Lease", "leases", Namespaced, of::<small::Lease>)
    },
    Row {
        flags: &[Generation],
        ..row(
            "discovery.k8s.io/v1.EndpointSlice",
            "endpointslices",
            Namespaced,
            of::<endpoints::EndpointSlice>,
        )
    },
    Row {
        subresources: &[STATUS],
        flags: &[Generation],
        ..row("flowcontrol.apiserver.k8s.io/v1.FlowSchema", "flowschemas", Cluster, of::<flow::FlowSchema>)
    },
    Row {
        subresources: &[STATUS],
        flags: &[Generation],
        ..row(
            "flowcontrol.apiserver.k8s.io/v1.PriorityLevelConfiguration",
            "prioritylevelconfigurations",
            Cluster,
            of::<flow::PriorityLevelConfiguration>,
        )
    },
    Row {
        short: &["ip"],
        ..row("networking.k8s.io/v1.IPAddress", "ipaddresses", Cluster, of::<addresses::IpAddress>)
    },
    Row {
        short: &["ing"],
        subresources: &[STATUS],
        flags: &[Generation],
        ..row("networking.k8s.io/v1.Ingress", "ingresses", Namespaced, of::<networking::Ingress>)
    },
    Row {
        flags: &[Generation],
        ..row("networking.k8s.io/v1.IngressClass", "ingressclasses", Cluster, of::<networking::IngressClass>)
    },
    Row {
        short: &["netpol"],
        flags: &[Generation],
        ..row(
            "networking.k8s.io/v1.NetworkPolicy",
            "networkpolicies",
            Namespaced,
            of::<networking::NetworkPolicy>,
        )
    },
    Row {
        subresources: &[STATUS],
        ..row("networking.k8s.io/v1.ServiceCIDR", "servicecidrs", Cluster, of::<addresses::ServiceCidr>)
    },
    Row {
        flags: &[CreateOnUpdate, ConditionalUpdate],
        ..row("node.k8s.io/v1.RuntimeClass", "runtimeclasses", Cluster, of::<runtime::RuntimeClass>)
    },
    Row {
        short: &["pdb"],
        subresources: &[STATUS],
        flags: &[Generation, ConditionalUpdate],
        ..row(
            "policy/v1.PodDisruptionBudget",
            "poddisruptionbudgets",
            Namespaced,
            of::<policy::PodDisruptionBudget>,
        )
    },
    Row {
        flags: &[CreateOnUpdate],
        ..row("rbac.authorization.k8s.io/v1.ClusterRole", "clusterroles", Cluster, of::<rbac::ClusterRole>)
    },
    Row {
        flags: &[CreateOnUpdate],
        ..row(
            "rbac.authorization.k8s.io/v1.ClusterRoleBinding",
            "clusterrolebindings",
            Cluster,
            of::<rbac::ClusterRoleBinding>,
        )
    },
    Row {
        flags: &[CreateOnUpdate],
        ..row("rbac.authorization.k8s.io/v1.Role", "roles", Namespaced, of::<rbac::Role>)
    },
    Row {
        flags: &[CreateOnUpdate],
        ..row("rbac.authorization.k8s.io/v1.RoleBinding", "rolebindings", Namespaced, of::<rbac::RoleBinding>)
    },
    Row {
        flags: &[Generation, ReturnsDeleted],
        ..row("resource.k8s.io/v1.DeviceClass", "deviceclasses", Cluster, of::<device::DeviceClass>)
    },
    Row {
        subresources: &[STATUS],
        flags: &[Generation, ReturnsDeleted],
        ..row(
            "resource.k8s.io/v1.DeviceTaintRule",
            "devicetaintrules",
            Cluster,
            of::<device::DeviceTaintRule>,
        )
    },
    Row {
        subresources: &[STATUS],
        flags: &[ReturnsDeleted],
        ..row("resource.k8s.io/v1.ResourceClaim", "resourceclaims", Namespaced, of::<device::ResourceClaim>)
    },
    Row {
        flags: &[ReturnsDeleted],
        ..row(
            "resource.k8s.io/v1.ResourceClaimTemplate",
            "resourceclaimtemplates",
            Namespaced,
            of::<device::ResourceClaimTemplate>,
        )
    },
    Row {
        selectable: &["spec.driver", "spec.nodeName", "spec.pool.name"],
        flags: &[Generation, ReturnsDeleted],
        ..row("resource.k8s.io/v1.ResourceSlice", "resourceslices", Cluster, of::<device::ResourceSlice>)
    },
    Row {
        short: &["pc"],
        flags: &[Generation],
        ..row("scheduling.k8s.io/v1.PriorityClass", "priorityclasses", Cluster, of::<small::PriorityClass>)
    },
    Row {
        flags: &[Generation, NoInitialGeneration, ConditionalUpdate, ReturnsDeleted],
        ..row("storage.k8s.io/v1.CSIDriver", "csidrivers", Cluster, of::<storage::CsiDriver>)
    },
    Row {
        flags: &[ConditionalUpdate, ReturnsDeleted],
        ..row("storage.k8s.io/v1.CSINode", "csinodes", Cluster, of::<storage::CsiNode>)
    },
    Row {
        flags: &[ConditionalUpdate],
        ..row(
            "storage.k8s.io/v1.CSIStorageCapacity",
            "csistoragecapacities",
            Namespaced,
            of::<storage::CsiStorageCapacity>,
        )
    },
    Row {
        short: &["sc"],
        flags: &[ReturnsDeleted],
        ..row("storage.k8s.io/v1.StorageClass", "storageclasses", Cluster, of::<storage::StorageClass>)
    },
    Row {
        subresources: &[STATUS],
        flags: &[ConditionalUpdate, ReturnsDeleted],
        ..row(
            "storage.k8s.io/v1.VolumeAttachment",
            "volumeattachments",
            Cluster,
            of::<storage::VolumeAttachment>,
        )
    },
    Row {
        short: &["vac"],
        flags: &[ReturnsDeleted],
        ..row(
            "storage.k8s.io/v1.VolumeAttributesClass",
            "volumeattributesclasses",
            Cluster,
            of::<storage::VolumeAttributesClass>,
        )
    },
    Row {
        subresources: &[STATUS],
        flags: &[ConditionalUpdate],
        ..row(
            "storagemigration.k8s.io/v1.StorageVersionMigration",
            "storageversionmigrations",
            Cluster,
            of::<migration::StorageVersionMigration>,
        )
    },
    review("authentication.k8s.io/v1.SelfSubjectReview", "selfsubjectreviews", Cluster, of::<Plain>),
    review("authentication.k8s.io/v1.TokenReview", "tokenreviews", Cluster, of::<Plain>),
    review(
        "authorization.k8s.io/v1.LocalSubjectAccessReview",
        "localsubjectaccessreviews",
        Namespaced,
        of::<review::LocalSubjectAccess>,
    ),
    review(
        "authorization.k8s.io/v1.SelfSubjectAccessReview",
        "selfsubjectaccessreviews",
        Cluster,
        of::<review::SelfSubjectAccess>,
    ),
    review("authorization.k8s.io/v1.SelfSubjectRulesReview", "selfsubjectrulesreviews", Cluster, of::<Plain>),
    review(
        "authorization.k8s.io/v1.SubjectAccessReview",
        "subjectaccessreviews",
        Cluster,
        of::<review::SubjectAccess>,
    ),
    Row {
        verbs: READ_ONLY,
        ..row("metrics.k8s.io/v1.NodeMetrics", "nodes", Cluster, of::<metrics::NodeMetrics>)
    },
    Row {
        verbs: READ_ONLY,
        ..row("metrics.k8s.io/v1.PodMetrics", "pods", Namespaced, of::<metrics::PodMetrics>)
    },
    Row {
        verbs: READ_ONLY,
        ..row("metrics.k8s.io/v1beta1.NodeMetrics", "nodes", Cluster, of::<metrics::NodeMetrics>)
    },
    Row {
        verbs: READ_ONLY,
        ..row("metrics.k8s.io/v1beta1.PodMetrics", "pods", Namespaced, of::<metrics::PodMetrics>)
    },
    Row {
        subresources: &[STATUS],
        flags: &[Generation],
        ..row("network.skep.dev/v1.AddressPool", "addresspools", Cluster, of::<pools::AddressPool>)
    },
    Row {
        flags: &[Generation],
        ..row("network.skep.dev/v1.BGPPeer", "bgppeers", Cluster, of::<pools::BgpPeer>)
    },
    Row {
        flags: &[Generation],
        ..row("network.skep.dev/v1.EgressPolicy", "egresspolicies", Cluster, of::<pools::EgressPolicy>)
    },
    Row {
        flags: &[Generation],
        ..row("network.skep.dev/v1.NodePolicy", "nodepolicies", Cluster, of::<node_policy::NodePolicy>)
    },
    Row {
        verbs: READ_AND_WATCH,
        selectable: &["spec.hostNetwork", "status.phase"],
        stored: Some(peer::stored),
        ..row("network.skep.dev/v1.PodPeer", "podpeers", Namespaced, of::<peer::PodPeer>)
    },
];

/// The rows of the built-in kinds.
pub fn builtin() -> Vec<Resource> {
    ROWS.iter().map(Row::resource).collect()
}

/// Parses `group/version.Kind`; the group may be absent.
fn gvk(text: &'static str) -> GroupVersionKind {
    let (group, rest) = text.split_once('/').unwrap_or(("", text));
    let (version, kind) = rest.split_once('.').unwrap_or(("", rest));
    GroupVersionKind::new(group, version, kind)
}

/// The name of the kind's definition. Packages in Kubernetes' schema have the first part of the group's name.
fn schema_name(gvk: &GroupVersionKind) -> String {
    let package = match gvk.group.split('.').next() {
        None | Some("") => "api.core",
        Some("apiextensions") => "apiextensions-apiserver.pkg.apis.apiextensions",
        Some("apiregistration") => "kube-aggregator.pkg.apis.apiregistration",
        Some("metrics") => "metrics.pkg.apis.metrics",
        Some("network") => return format!("dev.skep.network.{}.{}", gvk.version, gvk.kind),
        Some(word) => return format!("io.k8s.api.{word}.{}.{}", gvk.version, gvk.kind),
    };
    format!("io.k8s.{package}.{}.{}", gvk.version, gvk.kind)
}

impl Row {
    fn resource(&self) -> Resource {
        let own = gvk(self.kind);
        let subresource = |&(name, kind, verbs): &SubresourceRow| Subresource {
            name: name.into(),
            kind: if kind.is_empty() { own.clone() } else { gvk(kind) },
            verbs,
        };
        let texts = |list: &'static [&'static str]| list.iter().map(|&text| text.into()).collect();
        Resource {
            plural: self.plural.into(),
            singular: own.kind.to_lowercase().into(),
            short_names: texts(self.short),
            categories: texts(self.categories),
            scope: self.scope,
            subresources: self.subresources.iter().map(subresource).collect(),
            verbs: self.verbs,
            selectable_fields: texts(self.selectable),
            schema: SchemaRef::BuiltIn(schema_name(&own).into()),
            stored: self.stored.map(|stored| stored()),
            custom: None,
            warnings: Some(self.warning)
                .filter(|text| !text.is_empty())
                .map(str::to_owned)
                .into_iter()
                .collect(),
            flags: self.flags,
            strategy: (self.strategy)(),
            gvk: own,
        }
    }
}
