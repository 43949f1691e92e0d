//! Well-known labels and annotations.

/// Annotation by which a ReplicaSet chooses the pods that it deletes first.
pub const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
/// Label and its value on the addresses of Services.
pub const OF_SERVICES: (&str, &str) = ("ipaddress.kubernetes.io/managed-by", "ipallocator.k8s.io");
