//! Names in Secrets with a token of a service account, on which the API server and the controllers agree.

/// Type of such a Secret.
pub const TYPE: &str = "kubernetes.io/service-account-token";
/// Annotation with the name of the account.
pub const ACCOUNT: &str = "kubernetes.io/service-account.name";
/// Label with the day on which the token was last used.
pub const LAST_USED: &str = "kubernetes.io/legacy-token-last-used";
/// Label with the day since which the token is invalid.
pub const INVALID_SINCE: &str = "kubernetes.io/legacy-token-invalid-since";
/// ConfigMap in `kube-system` with the day since which the API server records the use of tokens.
pub const TRACKING: &str = "kube-apiserver-legacy-service-account-token-tracking";
