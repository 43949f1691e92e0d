//! What the options of a command line say instead of a kubeconfig.

use super::proxy_variables::ProxyVariables;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// Parts of a configuration that take precedence over those of the kubeconfig, with the meaning of kubectl's options. Empty texts stand
/// for options that are not given.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Overrides {
    /// The context; by default the current one.
    pub context: Option<String>,
    /// The name of the cluster; by default that of the context.
    pub cluster: Option<String>,
    /// The name of the user; by default that of the context.
    pub user: Option<String>,
    /// The namespace; by default that of the context.
    pub namespace: Option<String>,
    /// The server's URL.
    pub server: Option<String>,
    /// The name in the server's certificate.
    pub tls_server_name: Option<String>,
    /// Whether all certificates of servers are accepted.
    pub insecure_skip_tls_verify: bool,
    /// The file with the CA certificates of the server.
    pub certificate_authority: Option<PathBuf>,
    /// The file with the client's certificate.
    pub client_certificate: Option<PathBuf>,
    /// The file with the private key for it.
    pub client_key: Option<PathBuf>,
    /// The bearer token.
    pub token: Option<String>,
    /// The user whose requests these are.
    pub as_user: Option<String>,
    /// The UID of this user.
    pub as_uid: Option<String>,
    /// The groups of this user.
    pub as_groups: Vec<String>,
    /// Further attributes of this user.
    pub as_user_extra: BTreeMap<String, Vec<String>>,
    /// How long a request may take.
    pub request_timeout: Option<Duration>,
    /// The proxy for a cluster that has no `proxy-url`.
    pub proxy_variables: ProxyVariables,
}
