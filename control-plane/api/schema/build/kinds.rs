//! The kinds whose schemas are included: the stable ones of k8s-openapi, the resource metrics, and this project's own.

use k8s_openapi::schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Map, Value, json};

macro_rules! kinds {
    ($generator:ident, $lists:ident; $($module:path: [$($listed:ident),*] [$($single:ident),*];)*) => {$({
        use $module as module;
        $(
            $generator.subschema_for::<module::$listed>();
            $lists.push(module::$listed::schema_name().into_owned());
        )*
        $($generator.subschema_for::<module::$single>();)*
    })*};
}

/// All types that these kinds refer to, by name.
pub(crate) fn definitions() -> serde_json::Result<Map<String, Value>> {
    let mut generator = SchemaGenerator::default();
    let mut lists = Vec::new();
    kinds! { generator, lists;
        k8s_openapi::api::admissionregistration::v1: [MutatingAdmissionPolicy, MutatingAdmissionPolicyBinding, MutatingWebhookConfiguration, ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding, ValidatingWebhookConfiguration] [];
        k8s_openapi::api::apps::v1: [ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet] [];
        k8s_openapi::api::authentication::v1: [] [SelfSubjectReview, TokenRequest, TokenReview];
        k8s_openapi::api::authorization::v1: [] [LocalSubjectAccessReview, SelfSubjectAccessReview, SelfSubjectRulesReview, SubjectAccessReview];
        k8s_openapi::api::autoscaling::v1: [HorizontalPodAutoscaler] [Scale];
        k8s_openapi::api::autoscaling::v2: [HorizontalPodAutoscaler] [];
        k8s_openapi::api::batch::v1: [CronJob, Job] [];
        k8s_openapi::api::certificates::v1: [CertificateSigningRequest, ClusterTrustBundle, PodCertificateRequest] [];
        k8s_openapi::api::coordination::v1: [Lease] [];
        k8s_openapi::api::core::v1: [ComponentStatus, ConfigMap, Endpoints, Event, LimitRange, Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, PodTemplate, ReplicationController, ResourceQuota, Secret, Service, ServiceAccount] [Binding];
        k8s_openapi::api::discovery::v1: [EndpointSlice] [];
        k8s_openapi::api::events::v1: [Event] [];
        k8s_openapi::api::flowcontrol::v1: [FlowSchema, PriorityLevelConfiguration] [];
        k8s_openapi::api::networking::v1: [IPAddress, Ingress, IngressClass, NetworkPolicy, ServiceCIDR] [];
        k8s_openapi::api::node::v1: [RuntimeClass] [];
        k8s_openapi::api::policy::v1: [PodDisruptionBudget] [Eviction];
        k8s_openapi::api::rbac::v1: [ClusterRole, ClusterRoleBinding, Role, RoleBinding] [];
        k8s_openapi::api::resource::v1: [DeviceClass, DeviceTaintRule, ResourceClaim, ResourceClaimTemplate, ResourceSlice] [];
        k8s_openapi::api::scheduling::v1: [PriorityClass] [];
        k8s_openapi::api::storage::v1: [CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment, VolumeAttributesClass] [];
        k8s_openapi::api::storagemigration::v1: [StorageVersionMigration] [];
        k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1: [CustomResourceDefinition] [];
        k8s_openapi::apimachinery::pkg::apis::meta::v1: [] [DeleteOptions, Patch, Status, APIGroup, APIGroupList, APIResourceList, APIVersions];
        k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1: [APIService] [];
    }
    let mut definitions = generator.take_definitions(false);
    for package in ["v1", "v1beta1"].map(|version| format!("{METRICS}.{version}")) {
        lists.extend(["NodeMetrics", "PodMetrics"].map(|kind| format!("{package}.{kind}")));
        definitions.extend(resource_metrics(&package));
    }
    lists.push(format!("{NETWORK}.PodPeer"));
    definitions.extend(pod_peers());
    for (kind, schema) in CHART_KINDS {
        lists.push(format!("{NETWORK}.{kind}"));
        definitions.extend(chart_kind(kind, serde_json::from_str(schema)?));
    }
    for name in lists {
        let kind = name.rsplit('.').next().unwrap_or_default();
        definitions.insert(format!("{name}List"), list(&name, kind));
    }
    Ok(definitions)
}

/// Package of the resource metrics without its version, which k8s-openapi does not have.
const METRICS: &str = "io.k8s.metrics.pkg.apis.metrics";

fn text(description: &str) -> Value {
    json!({"type": "string", "description": description})
}

fn resource_metrics(package: &str) -> [(String, Value); 3] {
    let refer = |name: &str, description: &str| {
        let name = format!("#/$defs/io.k8s.apimachinery.pkg.{name}");
        json!({"$ref": name, "description": description})
    };
    let usage = json!({
        "type": "object", "description": "Usage by resource; that of memory is the working set.",
        "additionalProperties": {"$ref": "#/$defs/io.k8s.apimachinery.pkg.api.resource.Quantity"},
    });
    let kind = |about: &str, field: &str, value: &Value| {
        let mut properties = Map::new();
        properties.insert("apiVersion".into(), text("Group and version of this object."));
        properties.insert("kind".into(), text("Kind of this object."));
        properties.insert("metadata".into(), refer("apis.meta.v1.ObjectMeta", "Metadata of the object."));
        properties.insert("timestamp".into(), refer("apis.meta.v1.Time", "End of the measurement."));
        properties.insert("window".into(), text("Duration of the measurement."));
        properties.insert(field.into(), value.clone());
        json!({
            "type": "object", "description": about, "required": ["timestamp", "window", field], "properties": properties,
        })
    };
    let containers = json!({
        "type": "array", "description": "Usage of each container, measured over the same time.",
        "items": {"$ref": format!("#/$defs/{package}.ContainerMetrics")},
    });
    let container = json!({
        "type": "object", "description": "Resource usage of a container.", "required": ["name", "usage"],
        "properties": {"name": text("Name of the container in its pod."), "usage": usage},
    });
    [
        (format!("{package}.ContainerMetrics"), container),
        (format!("{package}.NodeMetrics"), kind("Resource usage of a node.", "usage", &usage)),
        (format!("{package}.PodMetrics"), kind("Resource usage of a pod.", "containers", &containers)),
    ]
}

/// Package of this project's kinds for the networks of nodes.
const NETWORK: &str = "dev.skep.network.v1";

fn pod_peers() -> [(String, Value); 4] {
    let object = |name: &str, about: &str, properties: Value| {
        let definition = json!({"type": "object", "description": about, "properties": properties});
        (format!("{NETWORK}.{name}"), definition)
    };
    let refer = |name: &str, about: &str| json!({"$ref": format!("#/$defs/{name}"), "description": about});
    let list = |name: &str, about: &str| {
        let items = json!({"$ref": format!("#/$defs/{name}")});
        json!({"type": "array", "description": about, "items": items})
    };
    let container = format!("{NETWORK}.PodPeerContainer");
    let peer = json!({
        "apiVersion": text("Group and version of this object."),
        "kind": text("Kind of this object."),
        "metadata": refer(
            "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta",
            "Name, namespace, UID, labels and deletion time of the pod.",
        ),
        "spec": refer(&format!("{NETWORK}.PodPeerSpec"), "Network and ports of the pod."),
        "status": refer(&format!("{NETWORK}.PodPeerStatus"), "Phase and addresses of the pod."),
    });
    let spec = json!({
        "hostNetwork": {"type": "boolean", "description": "Whether the pod uses the network of its node."},
        "containers": list(&container, "Containers of the pod."),
        "initContainers": list(&container, "Init containers of the pod."),
    });
    let status = json!({
        "phase": text("Phase of the pod."),
        "podIPs": list("io.k8s.api.core.v1.PodIP", "Addresses of the pod."),
    });
    let fields = json!({
        "name": text("Name of the container."),
        "restartPolicy": text("Restart policy of the container, if it differs from that of the pod."),
        "ports": list("io.k8s.api.core.v1.ContainerPort", "Ports of the container, without those of the node."),
    });
    [
        object("PodPeer", "What nodes need to know of a Pod to control its connections. Read-only.", peer),
        object("PodPeerSpec", "Network and ports of a pod.", spec),
        object("PodPeerStatus", "Phase and addresses of a pod.", status),
        object("PodPeerContainer", "Ports of a container.", fields),
    ]
}

/// The kinds that the chart defines in other clusters, with the schemas of its CustomResourceDefinitions.
const CHART_KINDS: [(&str, &str); 4] = [
    ("AddressPool", include_str!("../../../../charts/skep/kinds/AddressPool.json")),
    ("BGPPeer", include_str!("../../../../charts/skep/kinds/BGPPeer.json")),
    ("EgressPolicy", include_str!("../../../../charts/skep/kinds/EgressPolicy.json")),
    ("NodePolicy", include_str!("../../../../charts/skep/kinds/NodePolicy.json")),
];

const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1";

/// Splits the schema of a CustomResourceDefinition into types.
fn chart_kind(kind: &str, mut schema: Value) -> Vec<(String, Value)> {
    let (name, mut types) = (format!("{NETWORK}.{kind}"), Vec::new());
    extract_fields(&mut schema, &name, &mut types);
    let fields = &mut schema["properties"];
    fields["apiVersion"] = text("Group and version of this object.");
    fields["kind"] = text("Kind of this object.");
    fields["metadata"] = text("Metadata of the object.");
    replace_by_reference(&mut fields["metadata"], &format!("{META}.ObjectMeta"));
    types.push((name, schema));
    types
}

/// Makes a type of each object in the fields of a type. Its name is that of the type and the field.
fn extract_fields(schema: &mut Value, name: &str, types: &mut Vec<(String, Value)>) {
    for (field, schema) in schema["properties"].as_object_mut().into_iter().flatten() {
        let schema = if schema["type"] == "array" { &mut schema["items"] } else { schema };
        if schema["properties"].get("matchLabels").is_some() {
            replace_by_reference(schema, &format!("{META}.LabelSelector"));
        } else if schema.get("properties").is_some() {
            let name = format!("{name}{}{}", field[..1].to_uppercase(), &field[1..]);
            let mut own = replace_by_reference(schema, &name);
            extract_fields(&mut own, &name, types);
            types.push((name, own));
        }
    }
}

/// Returns the former schema.
fn replace_by_reference(schema: &mut Value, name: &str) -> Value {
    let reference = json!({"$ref": format!("#/$defs/{name}"), "description": schema["description"]});
    std::mem::replace(schema, reference)
}

/// The list type of a kind; k8s-openapi has only a generic one without a schema.
fn list(name: &str, kind: &str) -> Value {
    json!({
        "type": "object",
        "description": format!("{kind}List is a list of {kind}."),
        "required": ["items"],
        "properties": {
            "apiVersion": {"type": "string", "description": "APIVersion defines the versioned schema of this representation of an object."},
            "items": {"type": "array", "items": {"$ref": format!("#/$defs/{name}")}, "description": format!("List of {kind}.")},
            "kind": {"type": "string", "description": "Kind is a string value representing the REST resource this object represents."},
            "metadata": {
                "$ref": "#/$defs/io.k8s.apimachinery.pkg.apis.meta.v1.ListMeta",
                "description": "Standard list metadata.",
            },
        },
    })
}
