//! Client configuration: the server's address and the client's credentials.

use super::connect::{Connection, Trust};
use super::kubeconfig;
use super::overrides::Overrides;
use super::plugin::Plugin;
use base64::{Engine, engine::general_purpose::STANDARD};
use http::HeaderMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Time limit of requests other than watches.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Where a pod has the token of its ServiceAccount and the cluster's CA certificate.
pub const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// Why a kubeconfig cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A file cannot be read.
    #[error("cannot read {0}: {1}")]
    Read(PathBuf, std::io::Error),
    /// Not YAML, or not a kubeconfig.
    #[error("{0} is not a kubeconfig: {1}")]
    Parse(PathBuf, String),
    /// A part is missing or malformed.
    #[error("invalid kubeconfig: {0}")]
    Part(String),
    /// Certificates or keys are invalid.
    #[error("invalid certificates in the kubeconfig: {0}")]
    Tls(String),
    /// The credential plugin has failed.
    #[error("cannot log in: {0}")]
    Login(String),
}

/// Credentials of the client.
#[derive(Clone, PartialEq, Eq)]
pub enum Credentials {
    /// No credentials.
    Anonymous,
    /// A client certificate and its key, both in PEM.
    Certificate {
        /// The certificate chain.
        certificate: Vec<u8>,
        /// The private key.
        key: Vec<u8>,
    },
    /// A bearer token.
    Token(String),
    /// A user name and a password, for webhooks: API servers have neither.
    Password {
        /// The user name.
        user: String,
        /// The password.
        password: String,
    },
    /// Credentials that a program prints (`exec`).
    Plugin(Arc<Plugin>),
}

/// Without secrets, so that none gets into a log.
impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Credentials::Anonymous => f.write_str("Anonymous"),
            Credentials::Certificate { .. } => f.write_str("Certificate"),
            Credentials::Token(_) => f.write_str("Token"),
            Credentials::Password { user, .. } => write!(f, "Password({user:?})"),
            Credentials::Plugin(plugin) => write!(f, "{plugin:?}"),
        }
    }
}

impl Credentials {
    /// What the client presents; nothing before a plugin has run.
    pub(super) fn login(&self) -> Login {
        match self {
            Credentials::Anonymous | Credentials::Plugin(_) => Login::default(),
            Credentials::Certificate { certificate, key } => {
                Login { certificate: Some((certificate.clone(), key.clone())), authorization: None }
            }
            Credentials::Token(token) => {
                Login { certificate: None, authorization: Some(format!("Bearer {token}")) }
            }
            Credentials::Password { user, password } => {
                let login = STANDARD.encode(format!("{user}:{password}"));
                Login { certificate: None, authorization: Some(format!("Basic {login}")) }
            }
        }
    }
}

/// What a client presents to its server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Login {
    /// A certificate chain and its private key, in PEM.
    pub(super) certificate: Option<(Vec<u8>, Vec<u8>)>,
    /// The value of the header `Authorization`.
    pub(super) authorization: Option<String>,
}

/// A server and the credentials for it. A machine that joins a cluster has no kubeconfig yet: it uses [`Config::new`] with the
/// cluster's CA certificate and its bootstrap token.
#[derive(Clone, PartialEq, Eq)]
pub struct Config {
    /// `https://host:port`.
    pub server: String,
    /// CA certificates that the server's certificate is verified with, in PEM.
    pub certificate_authority: Vec<u8>,
    /// Credentials of the client.
    pub credentials: Credentials,
    /// The namespace in which commands look for objects.
    pub namespace: String,
    /// The kubeconfig files or the directory of a ServiceAccount, if any; clients read them again when they change.
    pub files: Vec<PathBuf>,
    /// What applies instead of the files.
    pub(super) overrides: Overrides,
    /// How long a request may take, except for the events of a watch.
    pub(super) timeout: Duration,
    /// The header `Authorization` that is sent beside a client certificate.
    pub(super) authorization: Option<String>,
    /// The `Impersonate-*` headers of all requests.
    pub(super) impersonation: HeaderMap,
    pub(super) connection: Connection,
}

/// Without secrets, as that of [`Credentials`].
impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Config")
            .field("server", &self.server)
            .field("credentials", &self.credentials)
            .field("files", &self.files)
            .finish_non_exhaustive()
    }
}

impl Config {
    /// A configuration without a kubeconfig file.
    pub fn new(
        server: impl Into<String>,
        certificate_authority: impl Into<Vec<u8>>,
        credentials: Credentials,
    ) -> Self {
        Config {
            server: server.into(),
            certificate_authority: certificate_authority.into(),
            credentials,
            namespace: "default".to_owned(),
            files: Vec::new(),
            overrides: Overrides::default(),
            timeout: REQUEST_TIMEOUT,
            authorization: None,
            impersonation: HeaderMap::new(),
            connection: Connection::default(),
        }
    }

    /// Reads the current context of a kubeconfig file. A directory, such as [`SERVICE_ACCOUNT`], is that of a pod's ServiceAccount; the
    /// server's address is then in the variables that every container has.
    pub fn from_file(path: &Path) -> Result<Self, ConfigError> {
        Config::from_files(&[path.to_owned()])
    }

    /// Reads the current context of several kubeconfig files as kubectl does: the first one that defines something decides, and missing
    /// files do not matter if there are others.
    pub fn from_files(files: &[PathBuf]) -> Result<Self, ConfigError> {
        Config::read(files, Overrides::default())
    }

    /// Like [`Config::from_files`], for a command with options of its own. It keeps its context when the user chooses another one.
    pub fn with_overrides(files: &[PathBuf], overrides: Overrides) -> Result<Self, ConfigError> {
        let current = kubeconfig::File::open(files)?.current_context;
        let context = overrides.context.filter(|name| !name.is_empty()).or(current);
        Config::read(files, Overrides { context, ..overrides })
    }

    /// Reads the files again.
    pub(super) fn reread(&self) -> Result<Self, ConfigError> {
        Config::read(&self.files, self.overrides.clone())
    }

    fn read(files: &[PathBuf], overrides: Overrides) -> Result<Self, ConfigError> {
        let mut config = kubeconfig::File::open(files)?.configuration(&overrides)?;
        if config.connection.proxy.is_none() {
            config.connection.proxy = overrides.proxy_variables.proxy(&config.server).unwrap_or_default();
        }
        Ok(Config { files: files.to_vec(), overrides, ..config })
    }

    /// The variable whose proxy would apply to the server, if that kind of proxy is not supported.
    pub fn ignored_proxy_variable(&self) -> Option<&'static str> {
        self.overrides.proxy_variables.proxy(&self.server).err().filter(|_| self.connection.proxy.is_none())
    }

    /// The same credentials for another server of the cluster.
    #[must_use]
    pub fn at(&self, server: impl Into<String>) -> Self {
        Config { server: server.into(), files: Vec::new(), ..self.clone() }
    }

    /// Whether the certificates of servers are verified. If not, anyone who impersonates a server receives the credentials.
    pub(crate) fn verifies_servers(&self) -> bool {
        self.connection.trust != Trust::Anything
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotated_service_account_token_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let read_at = |host: Option<String>| {
            let file = kubeconfig::File::of_service_account(dir.path(), host, None);
            file.and_then(|file| file.configuration(&Overrides::default()))
        };
        let read = |host: &str| read_at(Some(host.to_owned()));
        let token = |token: &str| Credentials::Token(token.to_owned());
        assert!(read("10.96.0.1").unwrap_err().to_string().contains("token"));
        std::fs::write(dir.path().join("token"), "first").unwrap();
        std::fs::write(dir.path().join("ca.crt"), "hi").unwrap();
        let first = read("10.96.0.1").unwrap();
        assert_eq!((first.server.as_str(), first.credentials), ("https://10.96.0.1:443", token("first")));
        assert_eq!(read("fd00::1").unwrap().server, "https://[fd00::1]:443");
        std::fs::write(dir.path().join("token"), "second\n").unwrap();
        assert_eq!(read("10.96.0.1").unwrap().credentials, token("second"), "kubelets rotate the token");
        assert_eq!(first.namespace, "default");
        std::fs::write(dir.path().join("namespace"), "web\n").unwrap();
        assert_eq!(read("10.96.0.1").unwrap().namespace, "web");
        let error = read_at(None).unwrap_err();
        assert!(error.to_string().contains("KUBERNETES_SERVICE_HOST"), "{error}");
    }

    #[test]
    fn passwords_are_sent_as_basic_authentication() {
        let credentials = Credentials::Password { user: "a".to_owned(), password: "b:c".to_owned() };
        assert_eq!(credentials.login().authorization.as_deref(), Some("Basic YTpiOmM="));
    }

    #[test]
    fn proxy_url_takes_precedence_over_the_variables() {
        use crate::net::{Proxy, ProxyVariables};
        let dir = tempfile::tempdir().unwrap();
        let files = [dir.path().join("config")];
        for (url, variable, expected, is_ignored) in [
            ("", "http://b", "http://b", false),
            ("http://a", "http://b", "http://a", false),
            ("http://a", "https://b", "http://a", false),
            ("", "https://b", "", true),
        ] {
            let cluster = format!("{{server: 'https://api.test', proxy-url: '{url}'}}");
            std::fs::write(&files[0], format!("clusters: [{{name: k, cluster: {cluster}}}]")).unwrap();
            let proxy_variables =
                ProxyVariables::read(|name| (name == "HTTPS_PROXY").then(|| variable.to_owned()));
            let overrides = Overrides { cluster: Some("k".into()), proxy_variables, ..Overrides::default() };
            let config = Config::with_overrides(&files, overrides).unwrap();
            assert_eq!(config.ignored_proxy_variable().is_some(), is_ignored, "{url} {variable}");
            for config in [config.reread().unwrap(), config.at("https://other.test"), config] {
                assert_eq!(config.connection.proxy, Proxy::parse(expected).ok(), "{url} {variable}");
            }
        }
    }
}
