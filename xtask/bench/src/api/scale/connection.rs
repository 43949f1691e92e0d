//! Requests and watches that decode only the few fields which the simulation needs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use bytes::Bytes;
use futures::StreamExt;
use http::Method;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use skep_client::follow::BACKOFF;
use skep_client::net::{self, LineStream, MAX_RESPONSE};
use skep_client::{Collection, Config, HttpClient, ListOptions, WatchOptions};
use skep_object::Status;
use tokio::time::{sleep, timeout};

use super::tally::Shared;

pub(super) const JSON: &str = "application/json";
pub(super) const MERGE: &str = "application/merge-patch+json";
pub(super) const STRATEGIC: &str = "application/strategic-merge-patch+json";
/// How long a request is repeated; long enough for a slow restart of the server.
const PATIENCE: Duration = Duration::from_secs(300);

/// An object of any kind, or the Status in a watch's error event.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Item {
    pub(super) metadata: Metadata,
    pub(super) spec: Spec,
    pub(super) code: u16,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Metadata {
    pub(super) name: String,
    pub(super) namespace: String,
    pub(super) uid: String,
    pub(super) resource_version: String,
    pub(super) generation: u64,
    pub(super) deletion_timestamp: Option<IgnoredAny>,
    pub(super) labels: Labels,
}

impl Metadata {
    /// The path of the pod that has this metadata.
    pub(super) fn path(&self) -> String {
        format!("/api/v1/namespaces/{}/pods/{}", self.namespace, self.name)
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Labels {
    pub(super) app: String,
    pub(super) version: String,
    #[serde(rename = "kubernetes.io/service-name")]
    pub(super) service: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Spec {
    #[serde(rename = "podCIDR")]
    pub(super) pod_cidr: String,
    pub(super) taints: Vec<Taint>,
    pub(super) replicas: usize,
}

#[derive(Deserialize)]
pub(super) struct Taint {
    pub(super) effect: String,
}

#[derive(Deserialize)]
pub(super) struct List<T> {
    pub(super) metadata: Metadata,
    pub(super) items: Vec<T>,
}

#[derive(Deserialize)]
pub(super) struct Event<'a> {
    r#type: &'a str,
    pub(super) object: Item,
}

/// One connection to the server, with one identity.
#[derive(Clone)]
pub(super) struct Connection {
    pub(super) client: HttpClient,
    pub(super) tally: Arc<Shared>,
}

impl Connection {
    pub(super) fn new(config: &Config, tally: &Arc<Shared>) -> Result<Self> {
        Ok(Connection { client: HttpClient::new(config, "skep-bench")?, tally: tally.clone() })
    }

    /// Sends a request once, and reads the response.
    pub(super) async fn attempt(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: Bytes,
    ) -> Result<Bytes, Status> {
        let exchange = async {
            net::collect(self.client.send(method, path, content_type, body).await?, MAX_RESPONSE).await
        };
        let late = |_| Status::timeout("no response");
        let response = timeout(self.client.timeout(), exchange).await.map_err(late)??;
        self.tally.lock().received += response.len();
        Ok(response)
    }

    /// Sends a request without a body, which may fail. Counts failures other than a missing object.
    pub(super) async fn try_once(&self, method: Method, path: &str) -> Option<Bytes> {
        let response = self.attempt(method, path, JSON, Bytes::new()).await;
        if let Err(status) = &response
            && !status.is_not_found()
        {
            self.tally.lock().failed(path, status);
        }
        response.ok()
    }

    /// Sends a request until the server answers it. `None` if the object is missing, or in conflict with the request.
    pub(super) async fn send(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: Bytes,
    ) -> Result<Option<Bytes>> {
        let (begun, mut delays) = (Instant::now(), BACKOFF.delays());
        loop {
            match self.attempt(method.clone(), path, content_type, body.clone()).await {
                Ok(response) => return Ok(Some(response)),
                Err(status) if matches!(status.code, 404 | 409) => return Ok(None),
                Err(status) if matches!(status.code, 400 | 422) || begun.elapsed() > PATIENCE => {
                    return Err(anyhow!("{method} {path}: {status}"));
                }
                Err(status) => self.tally.lock().failed(path, &status),
            }
            sleep(delays.failed()).await;
        }
    }

    /// As [`Connection::send`], and records the duration with all attempts.
    pub(super) async fn write(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: String,
    ) -> Result<Option<Bytes>> {
        let begun = Instant::now();
        let response = self.send(method, path, content_type, body.into()).await?;
        self.tally.lock().writes.push(begun.elapsed());
        Ok(response)
    }

    /// Creates an object, unless an earlier attempt has.
    pub(super) async fn create(&self, path: &str, object: &Value) -> Result<()> {
        self.write(Method::POST, path, JSON, object.to_string()).await.map(drop)
    }

    /// Reads an object or a list.
    pub(super) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        let response = self.send(Method::GET, path, JSON, Bytes::new()).await?;
        serde_json::from_slice(&response.with_context(|| format!("{path} does not exist"))?)
            .with_context(|| path.to_owned())
    }
}

/// What a [`Watch`] receives.
pub(super) enum Update {
    Listed(Vec<Item>),
    Changed(Item),
    Deleted(Item),
}

/// Lists a collection and then watches it, by the rules of [`skep_client::Follower`].
pub(super) struct Watch {
    connection: Connection,
    collection: Collection,
    selectors: ListOptions,
    /// None if the next request is a list.
    revision: Option<u64>,
    lines: Option<LineStream>,
}

impl Watch {
    pub(super) fn new(connection: &Connection, collection: Collection, selectors: ListOptions) -> Self {
        Watch { connection: connection.clone(), collection, selectors, revision: None, lines: None }
    }

    /// Waits for the next update.
    pub(super) async fn next(&mut self) -> Result<Update> {
        let mut delays = BACKOFF.delays();
        loop {
            let Some(revision) = self.revision else {
                let path = net::list_path(&self.collection, &self.selectors);
                let list: List<Item> = self.connection.get(&path).await?;
                self.revision = Some(list.metadata.resource_version.parse()?);
                self.connection.tally.lock().lists += 1;
                return Ok(Update::Listed(list.items));
            };
            let Some(lines) = &mut self.lines else {
                if let Err(status) = self.open(revision).await {
                    self.revision = self.revision.filter(|_| !status.is_expired());
                    sleep(delays.failed()).await;
                }
                continue;
            };
            if let Some(Ok(line)) = lines.next().await {
                self.connection.tally.lock().received += line.len() + 1;
                let Event { r#type, object } = serde_json::from_slice(&line).context("a watch event")?;
                if r#type != "ERROR" {
                    self.revision = Some(object.metadata.resource_version.parse()?);
                    match r#type {
                        "BOOKMARK" => continue,
                        "DELETED" => return Ok(Update::Deleted(object)),
                        _ => return Ok(Update::Changed(object)),
                    }
                }
                self.revision = self.revision.filter(|_| object.code != 410);
            }
            self.close();
            sleep(delays.failed()).await;
        }
    }

    async fn open(&mut self, revision: u64) -> Result<(), Status> {
        let path = watch_path(&self.collection, &self.selectors, revision);
        let response = self.connection.client.send(Method::GET, &path, JSON, Bytes::new()).await?;
        self.lines = Some(net::lines(response.into_body()));
        self.connection.tally.lock().watches += 1;
        Ok(())
    }

    fn close(&mut self) {
        if self.lines.take().is_some() {
            self.connection.tally.lock().watches -= 1;
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.close();
    }
}

/// The watch that continues a list.
pub(super) fn watch_path(collection: &Collection, selectors: &ListOptions, revision: u64) -> String {
    let options = WatchOptions {
        label_selector: selectors.label_selector.clone(),
        field_selector: selectors.field_selector.clone(),
        revision: Some(revision),
        bookmarks: true,
        ..WatchOptions::default()
    };
    net::watch_path(collection, &options)
}
