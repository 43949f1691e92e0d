//! The collection of each built-in kind, in all namespaces.

use skep_object::{Collection, GroupVersion};
use std::borrow::Cow;

const fn collection(group: &'static str, version: &'static str, resource: &'static str) -> Collection {
    Collection {
        group_version: GroupVersion { group: Cow::Borrowed(group), version: Cow::Borrowed(version) },
        resource: Cow::Borrowed(resource),
        namespace: None,
    }
}

/// ConfigMaps.
pub const CONFIG_MAPS: Collection = collection("", "v1", "configmaps");
/// Endpoints.
pub const ENDPOINTS: Collection = collection("", "v1", "endpoints");
/// Namespaces.
pub const NAMESPACES: Collection = collection("", "v1", "namespaces");
/// Nodes.
pub const NODES: Collection = collection("", "v1", "nodes");
/// PersistentVolumeClaims.
pub const PERSISTENT_VOLUME_CLAIMS: Collection = collection("", "v1", "persistentvolumeclaims");
/// PersistentVolumes.
pub const PERSISTENT_VOLUMES: Collection = collection("", "v1", "persistentvolumes");
/// Pods.
pub const PODS: Collection = collection("", "v1", "pods");
/// ReplicationControllers.
pub const REPLICATION_CONTROLLERS: Collection = collection("", "v1", "replicationcontrollers");
/// ResourceQuotas.
pub const RESOURCE_QUOTAS: Collection = collection("", "v1", "resourcequotas");
/// Secrets.
pub const SECRETS: Collection = collection("", "v1", "secrets");
/// ServiceAccounts.
pub const SERVICE_ACCOUNTS: Collection = collection("", "v1", "serviceaccounts");
/// Services.
pub const SERVICES: Collection = collection("", "v1", "services");

/// ValidatingAdmissionPolicies.
pub const VALIDATING_ADMISSION_POLICIES: Collection =
    collection("admissionregistration.k8s.io", "v1", "validatingadmissionpolicies");

/// CustomResourceDefinitions.
pub const CUSTOM_RESOURCE_DEFINITIONS: Collection =
    collection("apiextensions.k8s.io", "v1", "customresourcedefinitions");

/// ControllerRevisions.
pub const CONTROLLER_REVISIONS: Collection = collection("apps", "v1", "controllerrevisions");
/// DaemonSets.
pub const DAEMON_SETS: Collection = collection("apps", "v1", "daemonsets");
/// Deployments.
pub const DEPLOYMENTS: Collection = collection("apps", "v1", "deployments");
/// ReplicaSets.
pub const REPLICA_SETS: Collection = collection("apps", "v1", "replicasets");
/// StatefulSets.
pub const STATEFUL_SETS: Collection = collection("apps", "v1", "statefulsets");

/// SubjectAccessReviews.
pub const SUBJECT_ACCESS_REVIEWS: Collection =
    collection("authorization.k8s.io", "v1", "subjectaccessreviews");

/// HorizontalPodAutoscalers.
pub const HORIZONTAL_POD_AUTOSCALERS: Collection =
    collection("autoscaling", "v2", "horizontalpodautoscalers");

/// CronJobs.
pub const CRON_JOBS: Collection = collection("batch", "v1", "cronjobs");
/// Jobs.
pub const JOBS: Collection = collection("batch", "v1", "jobs");

/// CertificateSigningRequests.
pub const CERTIFICATE_SIGNING_REQUESTS: Collection =
    collection("certificates.k8s.io", "v1", "certificatesigningrequests");
/// ClusterTrustBundles.
pub const CLUSTER_TRUST_BUNDLES: Collection = collection("certificates.k8s.io", "v1", "clustertrustbundles");
/// PodCertificateRequests.
pub const POD_CERTIFICATE_REQUESTS: Collection =
    collection("certificates.k8s.io", "v1", "podcertificaterequests");

/// Leases.
pub const LEASES: Collection = collection("coordination.k8s.io", "v1", "leases");

/// EndpointSlices.
pub const ENDPOINT_SLICES: Collection = collection("discovery.k8s.io", "v1", "endpointslices");

/// IPAddresses.
pub const IP_ADDRESSES: Collection = collection("networking.k8s.io", "v1", "ipaddresses");
/// ServiceCIDRs.
pub const SERVICE_CIDRS: Collection = collection("networking.k8s.io", "v1", "servicecidrs");

/// PodDisruptionBudgets.
pub const POD_DISRUPTION_BUDGETS: Collection = collection("policy", "v1", "poddisruptionbudgets");

/// DeviceClasses.
pub const DEVICE_CLASSES: Collection = collection("resource.k8s.io", "v1", "deviceclasses");
/// DeviceTaintRules.
pub const DEVICE_TAINT_RULES: Collection = collection("resource.k8s.io", "v1", "devicetaintrules");
/// ResourceClaims.
pub const RESOURCE_CLAIMS: Collection = collection("resource.k8s.io", "v1", "resourceclaims");
/// ResourceClaimTemplates.
pub const RESOURCE_CLAIM_TEMPLATES: Collection =
    collection("resource.k8s.io", "v1", "resourceclaimtemplates");
/// ResourceSlices.
pub const RESOURCE_SLICES: Collection = collection("resource.k8s.io", "v1", "resourceslices");

/// CSIDrivers.
pub const CSI_DRIVERS: Collection = collection("storage.k8s.io", "v1", "csidrivers");
/// CSINodes.
pub const CSI_NODES: Collection = collection("storage.k8s.io", "v1", "csinodes");
/// CSIStorageCapacities.
pub const CSI_STORAGE_CAPACITIES: Collection = collection("storage.k8s.io", "v1", "csistoragecapacities");
/// StorageClasses.
pub const STORAGE_CLASSES: Collection = collection("storage.k8s.io", "v1", "storageclasses");
/// VolumeAttachments.
pub const VOLUME_ATTACHMENTS: Collection = collection("storage.k8s.io", "v1", "volumeattachments");
/// VolumeAttributesClasses.
pub const VOLUME_ATTRIBUTES_CLASSES: Collection =
    collection("storage.k8s.io", "v1", "volumeattributesclasses");

/// StorageVersionMigrations.
pub const STORAGE_VERSION_MIGRATIONS: Collection =
    collection("storagemigration.k8s.io", "v1", "storageversionmigrations");
