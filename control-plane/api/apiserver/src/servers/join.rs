//! The side of a machine that joins a cluster as a server.
//!
//! It first reads the cluster's CA from `cluster-info` without credentials, and compares it with the hash that it was given. Only then
//! it sends its token, and gets the keys ([`fetch`]). They are written into the data directory, with a file that says that the server is
//! to join ([`PendingJoin`]). The next start has the cluster add the server, and removes the file when it has all data; so a start that
//! is interrupted can be repeated.

use super::{ClusterKeys, PATH, Record, id_text};
use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use http::header::HOST;
use http::{Method, Request, Uri};
use http_body_util::{BodyExt, Limited};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use skep_client::{Config, ConfigError, Credentials, HttpClient};
use skep_dial::{DialError, Dialer, Security, Target};
use skep_object::Status;
use skep_object::decode::{Format, decode};
use skep_pki::{Pki, PkiError, files};
use skep_registry::hooks::full;
use skep_store::{Store, StoreError};
pub use skep_streams::pin::Pin;
use skep_streams::pin::{self, PinError};
use skep_views::{ConfigMap, FromTree as _};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

const INFO: &str = "/api/v1/namespaces/kube-public/configmaps/cluster-info";
pub(super) const JSON: &str = "application/json";
pub(super) const AGENT: &str = "skep-server";
/// Time limit for `cluster-info`, and maximum size of the response in bytes.
const INFO_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_INFO: usize = 1 << 20;
/// Delay before the cluster is asked again to add this server.
const RETRY: Duration = Duration::from_secs(1);
/// The file that says that a server is to join.
pub const FILE: &str = "join.json";

/// Why a machine cannot become a server.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// Not a URL of a server.
    #[error("{0:?} is not the URL of a server: write it as https://192.0.2.1:6443")]
    Url(String),
    /// The server cannot be reached.
    #[error("{0} does not answer: {1}; check the address, and that skep-server runs there")]
    Unreachable(String, String),
    /// It is not the server of a cluster.
    #[error(
        "{0} has no usable cluster-info ({1}): check that it is the server of a Skep cluster, and try again if it has just been started"
    )]
    Info(String, String),
    /// Its CA is another.
    #[error(
        "the CA of {server} has the hash {found}, which is not that of --ca-cert-hash: the command is for another cluster, or someone \
         intercepts the connection"
    )]
    OtherAuthority {
        /// The server.
        server: String,
        /// The hashes of its CA.
        found: String,
    },
    /// The server refuses the request.
    #[error("{server} refuses the request: {why}{}", remedy(code))]
    Refused {
        /// The server.
        server: String,
        /// HTTP status code.
        code: u16,
        /// Its message.
        why: String,
    },
    /// The response has an unknown form. It may contain keys, so it is not quoted.
    #[error("{0} sent an answer of an unknown form: install the same release on both machines")]
    Answer(String),
    /// The other servers cannot change their members.
    #[error("the other servers have no quorum")]
    NoQuorum,
    /// The others have removed this server.
    #[error("the other servers have no member at {0}")]
    NoMember(SocketAddr),
    /// A file cannot be used.
    #[error(transparent)]
    File(#[from] PkiError),
    /// The file that says that a server is to join is damaged.
    #[error("{0} is damaged: run `skep-server join` again")]
    Damaged(PathBuf),
    /// The CA of the cluster is damaged.
    #[error(transparent)]
    Pin(#[from] PinError),
    /// TLS cannot be used.
    #[error(transparent)]
    Tls(#[from] rustls::Error),
    /// The keys of the cluster cannot be used.
    #[error(transparent)]
    Client(#[from] ConfigError),
    /// The store has stopped.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// What to do after a refusal.
fn remedy(code: &u16) -> &'static str {
    match code {
        401 => "; the token is unknown or has expired: create a new one with `skep token create --server`",
        403 => "; the token is not for servers: create a token with `skep token create --server`",
        _ => "",
    }
}

/// Reads host and port of a server's URL.
fn target(url: &str) -> Result<Target, JoinError> {
    let invalid = || JoinError::Url(url.to_owned());
    let uri: Uri = url.trim_end_matches('/').parse().map_err(|_| invalid())?;
    let is_plain =
        uri.scheme_str() == Some("https") && matches!(uri.path(), "" | "/") && uri.query().is_none();
    let host = uri.host().filter(|_| is_plain).ok_or_else(invalid)?;
    let host = host.trim_matches(['[', ']']).to_owned();
    Ok(Target { host, port: uri.port_u16().unwrap_or(443), security: Security::Unverified, relay: None })
}

/// Reads `cluster-info` over a connection that is not verified.
async fn read_info(target: &Target) -> Result<Value, JoinError> {
    let server = target.authority();
    let info = |why: &dyn std::fmt::Display| JoinError::Info(server.clone(), why.to_string());
    let dialer = Dialer::new(skep_tls::unverified()?)?;
    let request = Request::get(INFO)
        .header(HOST, server.as_str())
        .body(full(Bytes::new()))
        .map_err(|why| info(&why))?;
    let exchange = async {
        let answer = dialer.send(target, request).await?;
        let code = answer.status();
        Ok::<_, DialError>((code, Limited::new(answer.into_body(), MAX_INFO).collect().await))
    };
    let unreachable = |why: &dyn std::fmt::Display| JoinError::Unreachable(server.clone(), why.to_string());
    let answered = tokio::time::timeout(INFO_TIMEOUT, exchange).await.map_err(|why| unreachable(&why))?;
    let (code, body) = answered.map_err(|why| unreachable(&why))?;
    if !code.is_success() {
        return Err(info(&code));
    }
    let body = body.map_err(|why| info(&why))?.to_bytes();
    serde_json::from_slice(&body).map_err(|why| info(&why))
}

/// The CA of the cluster in PEM, from its `cluster-info`.
fn authority(info: &Value) -> Option<Vec<u8>> {
    let data = ConfigMap::from_tree(info).data;
    let kubeconfig = decode(data.get("kubeconfig")?.as_bytes(), Format::Yaml).ok()?.value;
    let data = kubeconfig.pointer("/clusters/0/cluster/certificate-authority-data")?.as_str()?;
    STANDARD.decode(data.trim()).ok()
}

/// Gets the keys and settings of a cluster from the server at `url`. Each certificate of the cluster's CA must have one of the hashes
/// `pins`.
///
/// # Errors
/// If the server does not answer, has another CA, or does not accept the token.
pub async fn fetch(url: &str, token: &str, pins: &[Pin]) -> Result<ClusterKeys, JoinError> {
    let target = target(url)?;
    let server = target.authority();
    let ca = authority(&read_info(&target).await?);
    let ca = ca.ok_or_else(|| JoinError::Info(server.clone(), "it names no CA".to_owned()))?;
    let found = pin::of_pem(&ca)?;
    if found.is_empty() || !found.iter().all(|pin| pins.contains(pin)) {
        let found: Vec<String> = found.iter().map(ToString::to_string).collect();
        return Err(JoinError::OtherAuthority { server, found: found.join(" and ") });
    }
    let config = Config::new(format!("https://{server}"), ca, Credentials::Token(token.to_owned()));
    let path = format!("{PATH}/keys");
    let answer = HttpClient::new(&config, AGENT)?.json(Method::POST, &path, JSON, Some(&json!({}))).await;
    let answer = answer.map_err(|status| refused(&server, status))?;
    serde_json::from_value(answer).map_err(|_| JoinError::Answer(server))
}

pub(super) fn refused(server: &str, status: Status) -> JoinError {
    JoinError::Refused { server: server.to_owned(), code: status.code, why: status.message }
}

/// A server that has the keys of its cluster, but not its data yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingJoin {
    /// URLs of the cluster's servers.
    pub servers: Vec<String>,
    /// Settings of the cluster by the names of their flags.
    pub settings: BTreeMap<String, String>,
}

impl PendingJoin {
    /// For the server at `url`, which has sent `keys`, and all others.
    pub fn new(url: &str, keys: &ClusterKeys) -> Self {
        let mut servers = vec![url.trim_end_matches('/').to_owned()];
        for server in &keys.servers {
            if !server.api.is_empty() && !servers.contains(&server.api) {
                servers.push(server.api.clone());
            }
        }
        PendingJoin { servers, settings: keys.settings.clone() }
    }

    /// Reads the file of a data directory; none if its server is not to join.
    pub fn read(data_dir: &Path) -> Result<Option<Self>, JoinError> {
        let path = data_dir.join(FILE);
        let Some(text) = files::read(&path)? else { return Ok(None) };
        serde_json::from_str(&text).map(Some).map_err(|_| JoinError::Damaged(path))
    }

    /// Writes the file into a data directory, which must exist.
    pub fn write(&self, data_dir: &Path) -> Result<(), JoinError> {
        let text = json!(self).to_string();
        Ok(files::write_file(&data_dir.join(FILE), text.as_bytes(), 0o600)?)
    }

    /// Removes the file when the server has joined.
    pub fn remove(data_dir: &Path) -> std::io::Result<()> {
        std::fs::remove_file(data_dir.join(FILE))
    }

    /// Has the cluster add this server, and returns when it votes and has all data. Others reach its store at `address` and its API at
    /// `api`. This can be repeated at any time.
    ///
    /// # Errors
    /// If the cluster refuses this server.
    pub async fn complete(
        &self,
        pki: &Pki,
        store: &Store,
        address: SocketAddr,
        api: SocketAddr,
    ) -> Result<(), JoinError> {
        let credentials = Credentials::from(pki.superuser(Timestamp::now())?);
        let path = format!("{PATH}/{}", id_text(store.member_id()));
        let Record { api, version, .. } = Record::new(api);
        let body = json!({"address": address, "api": api, "version": version});
        let ask = async {
            let mut reported = String::new();
            loop {
                for server in &self.servers {
                    let config = Config::new(server.as_str(), pki.ca_pem(), credentials.clone());
                    let client = HttpClient::new(&config, AGENT)?;
                    match client.json(Method::PUT, &path, JSON, Some(&body)).await {
                        // The store knows when it has all data.
                        Ok(_) => std::future::pending::<()>().await,
                        Err(status) if matches!(status.code, 400 | 401 | 403 | 404) => {
                            return Err::<(), JoinError>(refused(server, status));
                        }
                        // It takes longer to get the data.
                        Err(status) if status.code == 504 => {}
                        Err(status) if status.message != reported => {
                            tracing::warn!(server, %status, "the cluster has not added this server yet; asking again");
                            reported = status.message;
                        }
                        Err(_) => {}
                    }
                }
                tokio::time::sleep(RETRY).await;
            }
        };
        tokio::select! {
            joined = store.joined() => Ok(joined?),
            refusal = ask => refusal,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_of_servers_are_read() {
        let authority =
            |url: &str| target(url).map(|target| target.authority()).map_err(|why| why.to_string());
        assert_eq!(authority("https://192.0.2.1:6443/"), Ok("192.0.2.1:6443".to_owned()));
        assert_eq!(authority("https://[fd00::1]:6443"), Ok("[fd00::1]:6443".to_owned()));
        assert_eq!(authority("https://example.com"), Ok("example.com:443".to_owned()));
        for wrong in ["192.0.2.1:6443", "http://192.0.2.1:6443", "https://192.0.2.1/api", "", "https://a b"] {
            assert!(authority(wrong).unwrap_err().contains("https://192.0.2.1:6443"), "{wrong}");
        }
    }

    #[test]
    fn only_the_owner_can_read_that_a_server_is_to_join() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(PendingJoin::read(dir.path()).unwrap(), None);
        let settings = [("cluster-domain".to_owned(), "example.com".to_owned())].into();
        let pending = PendingJoin { servers: vec!["https://192.0.2.1:6443".to_owned()], settings };
        pending.write(dir.path()).unwrap();
        let path = dir.path().join(FILE);
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(PendingJoin::read(dir.path()).unwrap(), Some(pending));
        std::fs::write(&path, "{").unwrap();
        assert!(
            PendingJoin::read(dir.path()).unwrap_err().to_string().contains("run `skep-server join` again")
        );
        PendingJoin::remove(dir.path()).unwrap();
        assert_eq!(PendingJoin::read(dir.path()).unwrap(), None);
    }
}
