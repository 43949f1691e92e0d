//! The built-in kinds, one row each. Singular and schema names are derived.

use skep_api::{Resource, SchemaRef, Scope, Stored, Strategy, Subresource};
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
    Row { verbs: CREATE_ONLY, ..row("v1.Binding", "bindings", Namespaced, of::<super::small::Binding>) },
    Row {
        short: &["cs"],
        verbs: READ_ONLY,
        warning: "v1 ComponentStatus is deprecated in v1.19+",
        ..row("v1.ComponentStatus", "componentstatuses", Cluster, of::<super::component::ComponentStatus>)
    },
    Row { short: &["cm"], ..row("v1.ConfigMap", "configmaps", Namespaced, of::<super::data::ConfigMap>) },
    Row {
        short: &["ep"],
        warning: "v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice",
        ..row("v1.Endpoints", "endpoints", Namespaced, of::<super::endpoints::Endpoints>)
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
        ..row("v1.Event", "events", Namespaced, of::<super::small::Event>)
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
        stored: Some(super::event::stored),
        ..row("events.k8s.io/v1.Event", "events", Namespaced, of::<super::event::Event>)
    },
    Row {
        short: &["hpa"],
        categories: &["all"],
        subresources: &[STATUS],
        stored: Some(super::autoscaler::stored),
        ..row(
            "autoscaling/v1.HorizontalPodAutoscaler",
            "horizontalpodautoscalers",
            Namespaced,
            of::<super::autoscaler::AutoscalerV1>,
        )
    },
    Row {
        short: &["hpa"],
        categories: &["all"],
        subresources: &[STATUS],
        ..row(
            "autoscaling/v2.HorizontalPodAutoscaler",
            "horizontalpodautoscalers",
            Namespaced,
            of::<super::autoscaler::Autoscaler>,
        )
    },
    Row {
        short: &["limits"],
        ..row("v1.LimitRange", "limitranges", Namespaced, of::<super::limits::LimitRange>)
    },
    Row {
        short: &["ns"],
        verbs: STORED_ONE_BY_ONE,
        subresources: &[STATUS, ("finalize", "", &["update"])],
        selectable: &["status.phase"],
        ..row("v1.Namespace", "namespaces", Cluster, of::<super::namespace::Namespace>)
    },
    Row {
        short: &["no"],
        subresources: &[STATUS, ("proxy", "v1.NodeProxyOptions", PROXY)],
        selectable: &["spec.unschedulable"],
        ..row("v1.Node", "nodes", Cluster, of::<super::node::Node>)
    },
    Row {
        short: &["pv"],
        subresources: &[STATUS],
        ..row("v1.PersistentVolume", "persistentvolumes", Cluster, of::<super::volume::PersistentVolume>)
    },
    Row {
        short: &["pvc"],
        subresources: &[STATUS],
        ..row(
            "v1.PersistentVolumeClaim",
            "persistentvolumeclaims",
            Namespaced,
            of::<super::volume::PersistentVolumeClaim>,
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
        ..row("v1.Pod", "pods", Namespaced, of::<super::pod::Pod>)
    },
    row("v1.PodTemplate", "podtemplates", Namespaced, of::<super::template::PodTemplate>),
    Row {
        short: &["rc"],
        categories: &["all"],
        subresources: &[STATUS, SCALE],
        selectable: &["status.replicas"],
        ..row(
            "v1.ReplicationController",
            "replicationcontrollers",
            Namespaced,
            of::<super::template::ReplicationController>,
        )
    },
    Row {
        short: &["quota"],
        subresources: &[STATUS],
        ..row("v1.ResourceQuota", "resourcequotas", Namespaced, of::<super::quota::ResourceQuota>)
    },
    Row { selectable: &["type"], ..row("v1.Secret", "secrets", Namespaced, of::<super::data::Secret>) },
    Row {
        short: &["sa"],
        subresources: &[("token", "authentication.k8s.io/v1.TokenRequest", &["create"])],
        ..row("v1.ServiceAccount", "serviceaccounts", Namespaced, of::<super::small::ServiceAccount>)
    },
    Row {
        short: &["svc"],
        categories: &["all"],
        subresources: &[STATUS, ("proxy", "v1.ServiceProxyOptions", PROXY)],
        selectable: &["spec.clusterIP", "spec.type"],
        ..row("v1.Service", "services", Namespaced, of::<super::service::Service>)
    },
    Row {
        categories: &["api-extensions"],
        ..row(
            "admissionregistration.k8s.io/v1.MutatingAdmissionPolicy",
            "mutatingadmissionpolicies",
            Cluster,
            of::<super::admission::MutatingAdmissionPolicy>,
        )
    },
    Row {
        categories: &["api-extensions"],
        ..row(
            "admissionregistration.k8s.io/v1.MutatingAdmissionPolicyBinding",
            "mutatingadmissionpolicybindings",
            Cluster,
            of::<super::admission::MutatingAdmissionPolicyBinding>,
        )
    },
    Row {
        categories: &["api-extensions"],
        ..row(
            "admissionregistration.k8s.io/v1.MutatingWebhookConfiguration",
            "mutatingwebhookconfigurations",
            Cluster,
            of::<super::admission::MutatingWebhookConfiguration>,
        )
    },
    Row {
        categories: &["api-extensions"],
        subresources: &[STATUS],
        ..row(
            "admissionregistration.k8s.io/v1.ValidatingAdmissionPolicy",
            "validatingadmissionpolicies",
            Cluster,
            of::<super::admission::ValidatingAdmissionPolicy>,
        )
    },
    Row {
        categories: &["api-extensions"],
        ..row(
            "admissionregistration.k8s.io/v1.ValidatingAdmissionPolicyBinding",
            "validatingadmissionpolicybindings",
            Cluster,
            of::<super::admission::ValidatingAdmissionPolicyBinding>,
        )
    },
    Row {
        categories: &["api-extensions"],
        ..row(
            "admissionregistration.k8s.io/v1.ValidatingWebhookConfiguration",
            "validatingwebhookconfigurations",
            Cluster,
            of::<super::admission::ValidatingWebhookConfiguration>,
        )
    },
    Row {
        short: &["crd", "crds"],
        categories: &["api-extensions"],
        subresources: &[STATUS],
        ..row(
            "apiextensions.k8s.io/v1.CustomResourceDefinition",
            "customresourcedefinitions",
            Cluster,
            of::<super::custom::CustomResourceDefinition>,
        )
    },
    Row {
        categories: &["api-extensions"],
        subresources: &[STATUS],
        ..row(
            "apiregistration.k8s.io/v1.APIService",
            "apiservices",
            Cluster,
            of::<super::apiservice::ApiService>,
        )
    },
    row(
        "apps/v1.ControllerRevision",
        "controllerrevisions",
        Namespaced,
        of::<super::workload::ControllerRevision>,
    ),
    Row {
        short: &["ds"],
        categories: &["all"],
        subresources: &[STATUS],
        ..row("apps/v1.DaemonSet", "daemonsets", Namespaced, of::<super::workload::DaemonSet>)
    },
    Row {
        short: &["deploy"],
        categories: &["all"],
        subresources: &[STATUS, SCALE],
        ..row("apps/v1.Deployment", "deployments", Namespaced, of::<super::workload::Deployment>)
    },
    Row {
        short: &["rs"],
        categories: &["all"],
        subresources: &[STATUS, SCALE],
        selectable: &["status.replicas"],
        ..row("apps/v1.ReplicaSet", "replicasets", Namespaced, of::<super::workload::ReplicaSet>)
    },
    Row {
        short: &["sts"],
        categories: &["all"],
        subresources: &[STATUS, SCALE],
        ..row("apps/v1.StatefulSet", "statefulsets", Namespaced, of::<super::workload::StatefulSet>)
    },
    Row {
        short: &["cj"],
        categories: &["all"],
        subresources: &[STATUS],
        ..row("batch/v1.CronJob", "cronjobs", Namespaced, of::<super::batch::CronJob>)
    },
    Row {
        categories: &["all"],
        subresources: &[STATUS],
        selectable: &["status.successful"],
        ..row("batch/v1.Job", "jobs", Namespaced, of::<super::batch::Job>)
    },
    Row {
        short: &["csr"],
        subresources: &[STATUS, ("approval", "", CHANGE)],
        selectable: &["spec.signerName"],
        ..row(
            "certificates.k8s.io/v1.CertificateSigningRequest",
            "certificatesigningrequests",
            Cluster,
            of::<super::certificates::CertificateSigningRequest>,
        )
    },
    Row {
        selectable: &["spec.signerName"],
        ..row(
            "certificates.k8s.io/v1.ClusterTrustBundle",
            "clustertrustbundles",
            Cluster,
            of::<super::certificates::ClusterTrustBundle>,
        )
    },
    Row {
        subresources: &[STATUS],
        selectable: &["spec.nodeName", "spec.podName", "spec.signerName"],
        ..row(
            "certificates.k8s.io/v1.PodCertificateRequest",
            "podcertificaterequests",
            Namespaced,
            of::<super::certificates::PodCertificateRequest>,
        )
    },
    row("coordination.k8s.io/v1.Lease", "leases", Namespaced, of::<super::small::Lease>),
    row(
        "discovery.k8s.io/v1.EndpointSlice",
        "endpointslices",
        Namespaced,
        of::<super::endpoints::EndpointSlice>,
    ),
    Row {
        subresources: &[STATUS],
        ..row(
            "flowcontrol.apiserver.k8s.io/v1.FlowSchema",
            "flowschemas",
            Cluster,
            of::<super::flow::FlowSchema>,
        )
    },
    Row {
        subresources: &[STATUS],
        ..row(
            "flowcontrol.apiserver.k8s.io/v1.PriorityLevelConfiguration",
            "prioritylevelconfigurations",
            Cluster,
            of::<super::flow::PriorityLevelConfiguration>,
        )
    },
    Row {
        short: &["ip"],
        ..row("networking.k8s.io/v1.IPAddress", "ipaddresses", Cluster, of::<super::addresses::IpAddress>)
    },
    Row {
        short: &["ing"],
        subresources: &[STATUS],
        ..row("networking.k8s.io/v1.Ingress", "ingresses", Namespaced, of::<super::networking::Ingress>)
    },
    row(
        "networking.k8s.io/v1.IngressClass",
        "ingressclasses",
        Cluster,
        of::<super::networking::IngressClass>,
    ),
    Row {
        short: &["netpol"],
        ..row(
            "networking.k8s.io/v1.NetworkPolicy",
            "networkpolicies",
            Namespaced,
            of::<super::networking::NetworkPolicy>,
        )
    },
    Row {
        subresources: &[STATUS],
        ..row(
            "networking.k8s.io/v1.ServiceCIDR",
            "servicecidrs",
            Cluster,
            of::<super::addresses::ServiceCidr>,
        )
    },
    row("node.k8s.io/v1.RuntimeClass", "runtimeclasses", Cluster, of::<super::runtime::RuntimeClass>),
    Row {
        short: &["pdb"],
        subresources: &[STATUS],
        ..row(
            "policy/v1.PodDisruptionBudget",
            "poddisruptionbudgets",
            Namespaced,
            of::<super::policy::PodDisruptionBudget>,
        )
    },
    row("rbac.authorization.k8s.io/v1.ClusterRole", "clusterroles", Cluster, of::<super::rbac::ClusterRole>),
    row(
        "rbac.authorization.k8s.io/v1.ClusterRoleBinding",
        "clusterrolebindings",
        Cluster,
        of::<super::rbac::ClusterRoleBinding>,
    ),
    row("rbac.authorization.k8s.io/v1.Role", "roles", Namespaced, of::<super::rbac::Role>),
    row(
        "rbac.authorization.k8s.io/v1.RoleBinding",
        "rolebindings",
        Namespaced,
        of::<super::rbac::RoleBinding>,
    ),
    row("resource.k8s.io/v1.DeviceClass", "deviceclasses", Cluster, of::<super::device::DeviceClass>),
    Row {
        subresources: &[STATUS],
        ..row(
            "resource.k8s.io/v1.DeviceTaintRule",
            "devicetaintrules",
            Cluster,
            of::<super::device::DeviceTaintRule>,
        )
    },
    Row {
        subresources: &[STATUS],
        ..row(
            "resource.k8s.io/v1.ResourceClaim",
            "resourceclaims",
            Namespaced,
            of::<super::device::ResourceClaim>,
        )
    },
    row(
        "resource.k8s.io/v1.ResourceClaimTemplate",
        "resourceclaimtemplates",
        Namespaced,
        of::<super::device::ResourceClaimTemplate>,
    ),
    Row {
        selectable: &["spec.driver", "spec.nodeName", "spec.pool.name"],
        ..row(
            "resource.k8s.io/v1.ResourceSlice",
            "resourceslices",
            Cluster,
            of::<super::device::ResourceSlice>,
        )
    },
    Row {
        short: &["pc"],
        ..row(
            "scheduling.k8s.io/v1.PriorityClass",
            "priorityclasses",
            Cluster,
            of::<super::small::PriorityClass>,
        )
    },
    row("storage.k8s.io/v1.CSIDriver", "csidrivers", Cluster, of::<super::storage::CsiDriver>),
    row("storage.k8s.io/v1.CSINode", "csinodes", Cluster, of::<super::storage::CsiNode>),
    row(
        "storage.k8s.io/v1.CSIStorageCapacity",
        "csistoragecapacities",
        Namespaced,
        of::<super::storage::CsiStorageCapacity>,
    ),
    Row {
        short: &["sc"],
        ..row("storage.k8s.io/v1.StorageClass", "storageclasses", Cluster, of::<super::storage::StorageClass>)
    },
    Row {
        subresources: &[STATUS],
        ..row(
            "storage.k8s.io/v1.VolumeAttachment",
            "volumeattachments",
            Cluster,
            of::<super::storage::VolumeAttachment>,
        )
    },
    Row {
        short: &["vac"],
        ..row(
            "storage.k8s.io/v1.VolumeAttributesClass",
            "volumeattributesclasses",
            Cluster,
            of::<super::storage::VolumeAttributesClass>,
        )
    },
    Row {
        subresources: &[STATUS],
        ..row(
            "storagemigration.k8s.io/v1.StorageVersionMigration",
            "storageversionmigrations",
            Cluster,
            of::<super::migration::StorageVersionMigration>,
        )
    },
    review("authentication.k8s.io/v1.SelfSubjectReview", "selfsubjectreviews", Cluster, of::<super::Plain>),
    review("authentication.k8s.io/v1.TokenReview", "tokenreviews", Cluster, of::<super::Plain>),
    review(
        "authorization.k8s.io/v1.LocalSubjectAccessReview",
        "localsubjectaccessreviews",
        Namespaced,
        of::<super::review::LocalSubjectAccess>,
    ),
    review(
        "authorization.k8s.io/v1.SelfSubjectAccessReview",
        "selfsubjectaccessreviews",
        Cluster,
        of::<super::review::SelfSubjectAccess>,
    ),
    review(
        "authorization.k8s.io/v1.SelfSubjectRulesReview",
        "selfsubjectrulesreviews",
        Cluster,
        of::<super::Plain>,
    ),
    review(
        "authorization.k8s.io/v1.SubjectAccessReview",
        "subjectaccessreviews",
        Cluster,
        of::<super::review::SubjectAccess>,
    ),
    Row {
        verbs: READ_ONLY,
        ..row("metrics.k8s.io/v1.NodeMetrics", "nodes", Cluster, of::<super::metrics::NodeMetrics>)
    },
    Row {
        verbs: READ_ONLY,
        ..row("metrics.k8s.io/v1.PodMetrics", "pods", Namespaced, of::<super::metrics::PodMetrics>)
    },
    Row {
        verbs: READ_ONLY,
        ..row("metrics.k8s.io/v1beta1.NodeMetrics", "nodes", Cluster, of::<super::metrics::NodeMetrics>)
    },
    Row {
        verbs: READ_ONLY,
        ..row("metrics.k8s.io/v1beta1.PodMetrics", "pods", Namespaced, of::<super::metrics::PodMetrics>)
    },
    Row {
        subresources: &[STATUS],
        ..row("network.skep.dev/v1.AddressPool", "addresspools", Cluster, of::<super::pools::AddressPool>)
    },
    row("network.skep.dev/v1.BGPPeer", "bgppeers", Cluster, of::<super::pools::BgpPeer>),
    Row {
        verbs: READ_AND_WATCH,
        selectable: &["spec.hostNetwork", "status.phase"],
        stored: Some(super::peer::stored),
        ..row("network.skep.dev/v1.PodPeer", "podpeers", Namespaced, of::<super::peer::PodPeer>)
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
            strategy: (self.strategy)(),
            gvk: own,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn rows_have_the_data_for_discovery() {
        let rows = builtin();
        let find = |plural: &str| rows.iter().find(|r| r.plural == plural).unwrap();
        let pods = find("pods");
        assert_eq!(pods.singular, "pod");
        assert_eq!(pods.built_in_schema().unwrap(), "io.k8s.api.core.v1.Pod");
        assert_eq!(pods.subresource("eviction").unwrap().kind.to_string(), "policy/v1, Kind=Eviction");
        assert_eq!(pods.subresource("status").unwrap().kind, pods.gvk);
        assert!(pods.has_status() && pods.namespaced());
        assert_eq!(find("roles").built_in_schema().unwrap(), "io.k8s.api.rbac.v1.Role");
        assert_eq!(find("leases").gvk.api_version(), "coordination.k8s.io/v1");
        assert!(!find("namespaces").verbs.contains(&"deletecollection"));
        assert_eq!(find("tokenreviews").verbs, ["create"]);
    }

    #[test]
    fn names_are_unique_within_a_group() {
        let mut seen = BTreeSet::new();
        for row in builtin() {
            let group = row.gvk.group_version().to_string();
            assert!(row.plural.chars().all(|c| c.is_ascii_lowercase()), "{}", row.plural);
            assert!(!row.gvk.version.is_empty(), "{}", row.plural);
            let names = row.short_names.iter().chain([&row.plural]);
            for name in names {
                assert!(seen.insert((group.clone(), name.to_string())), "{name} is not unique in {group}");
            }
        }
    }

    #[test]
    fn every_row_has_a_schema_and_a_full_table() {
        use crate::testing::{context, now};
        use serde_json::{Value, json};
        let null = json!({"metadata": null, "spec": null, "status": null, "data": null, "subsets": null});
        let bare = json!({"metadata": {"name": "a"}, "spec": {}, "status": {}});
        for row in builtin() {
            assert!(row.schema().is_ok(), "{row:?}");
            let columns = row.strategy.columns();
            assert_eq!(columns.iter().filter(|c| c.format == "name").count(), 1, "{}", row.plural);
            for object in [&json!({}), &null, &bare] {
                let mut new: Value = object.clone();
                row.strategy.default(&mut new);
                row.strategy.prepare_create(&mut new, &context());
                row.strategy.prepare_update(&mut new, object);
                row.strategy.prepare_status_update(&mut new, object);
                row.strategy.date_status(&mut new, object, now());
                row.strategy.prepare_delete(&mut new);
                for subresource in &row.subresources {
                    row.strategy.prepare_subresource_update(&subresource.name, &mut new, object);
                    row.strategy.validate_subresource_update(&subresource.name, &new, object);
                }
                row.strategy.validate(&new);
                row.strategy.validate_create(&new);
                row.strategy.validate_update(&new, object);
                row.strategy.validate_status_update(&new, object);
                row.strategy.graceful_deletion(&new, None);
                assert_eq!(row.strategy.cells(object, now()).len(), columns.len(), "{}", row.plural);
            }
        }
    }
}
