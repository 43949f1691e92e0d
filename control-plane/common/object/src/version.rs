//! The version of Kubernetes that Skep implements. It matches the feature of k8s-openapi in the workspace's `Cargo.toml`.

/// The major and minor version of Kubernetes, as a literal for `concat!`.
#[macro_export]
macro_rules! kubernetes_version {
    () => {
        "1.37"
    };
}

/// The version as a kubelet reports it.
pub const KUBELET: &str = concat!("v", kubernetes_version!(), ".0");

/// The version as the API server reports it, with Skep's own.
pub const SERVER: &str = concat!("v", kubernetes_version!(), ".0+skep-", env!("CARGO_PKG_VERSION"));

/// The minor version of Kubernetes.
pub const MINOR: &str = kubernetes_version!().split_at("1.".len()).1;
