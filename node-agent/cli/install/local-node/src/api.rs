//! Calls to the API server.

use anyhow::{Context, Result, bail};
use http::Method;
use serde_json::Value;
use skep_client::{Config, HttpClient, Overrides};
use skep_settings::api_address::DIRECT_CONTEXT;
use skep_views::decode::Field;
use skep_views::{FromTree, NodeDetails, PodDetails};
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

/// The ConfigMap with the settings that all machines of the cluster share.
pub const CLUSTER_SETTINGS: &str = "/api/v1/namespaces/kube-system/configmaps/skep-config";

skep_views::views! {
    /// What a server says about its own work.
    pub struct ServerStatus {
        /// A summary.
        snapshots: Option<String> = "snapshots",
        /// A summary, if there are manifests.
        manifests: Option<String> = "manifests",
        /// Whether the server leads, and has not yet tried its present manifests.
        is_applying_manifests: bool = "applyingManifests",
        problems: Box<[String]> = "problems",
        /// In stored objects.
        mistakes: Box<[String]> = "mistakes",
    }
}

/// Why a call failed.
#[derive(Debug, Clone)]
pub struct Refusal {
    /// Status code of HTTP; 503 or 504 where there was no answer.
    pub code: u16,
    /// The server's message.
    pub message: String,
}

impl std::fmt::Display for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Refusal {}

/// A blocking client.
pub struct Api {
    client: HttpClient,
    runtime: tokio::runtime::Runtime,
}

impl Api {
    /// A client with this configuration.
    pub fn new(config: &Config) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let _inside = runtime.enter();
        let client = HttpClient::new(config, "skep")?;
        drop(_inside);
        Ok(Api { client, runtime })
    }

    /// A client with the current context of a kubeconfig.
    pub fn open(kubeconfig: &Path) -> Result<Self> {
        Self::new(&Config::from_file(kubeconfig)?)
    }

    /// Uses one of these servers when that of the kubeconfig fails.
    pub fn with_servers(self, servers: &[SocketAddr]) -> Self {
        let inside = self.runtime.enter();
        self.client.set_servers("skep", servers);
        drop(inside);
        self
    }

    /// Sends a request, and reads the answer as JSON.
    pub fn call(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Value, Refusal> {
        // `skep` only sends patches of this kind.
        let kind = if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        let result = self.runtime.block_on(self.client.json(method, path, kind, body));
        result.map_err(|status| Refusal { code: status.code, message: status.message })
    }

    /// Reads an object or a list.
    pub fn get(&self, path: &str) -> Result<Value, Refusal> {
        self.call(Method::GET, path, None)
    }

    /// Creates an object.
    pub fn create(&self, path: &str, object: &Value) -> Result<Value, Refusal> {
        self.call(Method::POST, path, Some(object))
    }

    /// Deletes an object.
    pub fn delete(&self, path: &str) -> Result<(), Refusal> {
        self.send(Method::DELETE, path, Duration::from_secs(60))
    }

    /// Whether the server reports that it is ready.
    pub fn ready(&self) -> bool {
        self.send(Method::GET, "/readyz", Duration::from_secs(5)).is_ok()
    }

    /// Sends a request without a body, and ignores that of the answer.
    fn send(&self, method: Method, path: &str, limit: Duration) -> Result<(), Refusal> {
        let send = self.client.send(method, path, "", bytes::Bytes::new());
        match self.runtime.block_on(async { tokio::time::timeout(limit, send).await }) {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(status)) => Err(Refusal { code: status.code, message: status.message }),
            Err(_) => {
                Err(Refusal { code: 504, message: format!("{path}: no answer within {} s", limit.as_secs()) })
            }
        }
    }
}

/// Typed reads.
impl Api {
    /// Reads an object, or another answer in JSON.
    pub fn read<T: FromTree>(&self, path: &str) -> Result<T, Refusal> {
        Ok(T::from_tree(&self.get(path)?))
    }

    /// Reads the items of a list.
    pub fn list<T: Field>(&self, path: &str) -> Result<Box<[T]>, Refusal> {
        Ok(skep_views::items(&self.get(path)?))
    }

    /// Reads a node.
    pub fn node(&self, name: &str) -> Result<NodeDetails, Refusal> {
        self.read(&format!("/api/v1/nodes/{name}"))
    }

    /// Lists the pods of a node.
    pub fn pods_on(&self, node: &str) -> Result<Box<[PodDetails]>, Refusal> {
        self.list(&format!("/api/v1/pods?fieldSelector=spec.nodeName%3D{node}"))
    }

    /// Asks the server about its own work.
    pub fn server_status(&self) -> Result<ServerStatus, Refusal> {
        self.read("/skep/v1/status")
    }
}

/// Checks whether a node is Ready; the error is the reason if it is not.
pub fn readiness(node: &NodeDetails) -> Result<(), String> {
    match node.ready_condition() {
        _ if node.is_ready() => Ok(()),
        Some(ready) => Err(ready.message.non_empty().unwrap_or("no reason given").to_owned()),
        None => Err("its agent has not reported yet".to_owned()),
    }
}

/// Repeats `poll` until it succeeds. Its error says why it has not succeeded yet, and is printed when it changes.
///
/// # Errors
/// After `limit`, with the last reason.
pub fn wait<T>(what: &str, limit: Duration, mut poll: impl FnMut() -> Result<T, String>) -> Result<T> {
    let began = Instant::now();
    let mut printed = String::new();
    loop {
        let polled = Instant::now();
        let why = match poll() {
            Ok(value) => return Ok(value),
            Err(why) => why,
        };
        if began.elapsed() > limit {
            bail!("{what} is not ready after {} s: {why}", limit.as_secs());
        }
        if began.elapsed() > Duration::from_secs(3) && why != printed {
            eprintln!("  waiting for {what}: {why}");
            printed = why;
        }
        // Sleep longer than the call took, so that polling does not slow down a busy machine.
        std::thread::sleep((polled.elapsed() * 3).clamp(Duration::from_millis(50), Duration::from_secs(2)));
    }
}

/// The administrator's configuration for this machine's own server, also where the kubeconfig names the API address first.
pub fn own_server(paths: &skep_configuration::Paths) -> Result<Config> {
    let files = [paths.server_admin()];
    let direct = Overrides { context: Some(DIRECT_CONTEXT.to_owned()), ..Overrides::default() };
    Ok(Config::with_overrides(&files, direct).or_else(|_| Config::from_files(&files))?)
}

/// The administrator's client on the machine of a server.
pub fn administrator(paths: &skep_configuration::Paths) -> Result<Api> {
    let file = paths.server_admin();
    match file.try_exists() {
        Ok(true) => {}
        Ok(false) => {
            bail!("{} does not exist: run this command on the machine of a server", file.display())
        }
        Err(_) => bail!("only root can read {}: run the command with sudo", file.display()),
    }
    own_server(paths).and_then(|own| Api::new(&own)).context("cannot use the administrator's kubeconfig")
}
