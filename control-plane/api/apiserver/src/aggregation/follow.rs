//! Reads the documents of aggregated servers: when their APIService changes, and then periodically. Each group version has a task of
//! its own, so a server that does not answer delays no other.

use super::connection::{Connections, OwnRequest, decode};
use super::discovery::{is_aggregated, legacy_resources, openapi_urls, resources};
use super::peers::{OpenApi3, VersionDocuments};
use super::registration::{Backend, Registration};
use super::{Aggregator, openapi, swagger};
use crate::aggregation::apiservices::{GROUP, RESOURCE};
use bytes::Bytes;
use http::header::{ETAG, HeaderValue};
use serde_json::Value;
use skep_api::openapi::v3_path;
use skep_base::{Backoff, jitter};
use skep_client::{Client, Collection, Informer};
use skep_object::GroupVersion;
use skep_registry::request::UserInfo;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinSet};

/// Media types of aggregated discovery; servers without it return the older `APIGroupList`.
const DISCOVERY: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,\
                         application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList";
const JSON: &str = "application/json";
/// Time limits for a discovery document and for an OpenAPI document.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(5);
const OPENAPI_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between two readings.
const INTERVAL: Duration = Duration::from_secs(60);
/// Delays of retries.
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), INTERVAL);

/// The user of requests for documents.
fn reader(name: &str, groups: &[&str]) -> UserInfo {
    let groups = groups.iter().map(|group| (*group).to_owned()).collect();
    UserInfo { name: name.to_owned(), groups, ..UserInfo::default() }
}

/// Runs work that may block the runtime: large documents take long to parse.
async fn parse<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    tokio::task::spawn_blocking(work).await.map_err(|why| why.to_string())?
}

/// Updates the resources of a version.
async fn read_discovery(
    connections: &Connections,
    backend: &Backend,
    version: &GroupVersion,
    known: &mut VersionDocuments,
) -> Result<(), String> {
    let user = reader("system:kube-aggregator", &["system:masters"]);
    let tag = known.discovery_tag.clone();
    let own = OwnRequest {
        path: "/apis",
        accept: DISCOVERY,
        tag: tag.as_ref(),
        user: &user,
        timeout: DISCOVERY_TIMEOUT,
    };
    let reply = connections.read(backend, &own, true).await?;
    match reply.code {
        304 => return Ok(()),
        503 => return Err("GET /apis returned status code 503".into()),
        200 => {
            let (wanted, body) = (version.clone(), reply.body);
            let read = move || {
                let document = decode(&body)?;
                Ok::<_, String>(is_aggregated(&document).then(|| resources(&document, &wanted)))
            };
            if let Some(found) = parse(read).await? {
                known.resources = found;
                known.discovery_tag = reply.headers.get(ETAG).cloned();
                return Ok(());
            }
        }
        _ => {}
    }
    let path = format!("/{}", v3_path(version));
    let own = OwnRequest { path: &path, accept: JSON, tag: None, user: &user, timeout: DISCOVERY_TIMEOUT };
    let reply = connections.read(backend, &own, true).await?;
    if reply.code != 200 {
        return Err(format!("GET {path} returned status code {}", reply.code));
    }
    let wanted = version.clone();
    known.resources = parse(move || Ok(legacy_resources(&decode(&reply.body)?, &wanted))).await?;
    known.discovery_tag = None;
    Ok(())
}

/// The URL of a version's document in an index of OpenAPI 3 documents.
fn document_url(index: &Value, path: &str) -> OpenApi3 {
    let (_, url) = openapi_urls(index).find(|(known, _)| known == path).unwrap_or_default();
    let is_own = url.strip_prefix("/openapi/v3/").and_then(|rest| rest.strip_prefix(path));
    match is_own {
        Some(rest) if rest.is_empty() || rest.starts_with('?') => OpenApi3::Remote(url),
        _ => OpenApi3::Missing,
    }
}

/// The part of an OpenAPI 2 document below a path, and its form in version 3 if it is needed.
fn split_off(body: &[u8], prefix: &str, convert: bool) -> Result<(Bytes, Option<OpenApi3>), String> {
    let mut document = decode(body)?;
    swagger::retain_paths(&mut document, |path| path.starts_with(prefix));
    let converted = convert.then(|| {
        let text = openapi::converted(&document).to_string();
        let digest = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
        let hash: String = digest.as_ref().iter().take(16).map(|byte| format!("{byte:02X}")).collect();
        OpenApi3::Converted(hash, text.into())
    });
    Ok((document.to_string().into(), converted))
}

fn openapi_request<'a>(path: &'a str, tag: Option<&'a HeaderValue>, user: &'a UserInfo) -> OwnRequest<'a> {
    OwnRequest { path, accept: JSON, tag, user, timeout: OPENAPI_TIMEOUT }
}

/// Updates the OpenAPI documents of a version.
async fn read_openapi(
    connections: &Connections,
    backend: &Backend,
    version: &GroupVersion,
    known: &mut VersionDocuments,
) -> Result<(), String> {
    let user = reader("system:aggregator", &[]);
    let path = v3_path(version);
    let reply = connections.read(backend, &openapi_request("/openapi/v3", None, &user), true).await?;
    let is_old = match reply.code {
        200 => {
            let body = reply.body;
            let own = path.clone();
            known.openapi = parse(move || Ok(document_url(&decode(&body)?, &own))).await?;
            false
        }
        404 => true,
        code => return Err(format!("GET /openapi/v3 returned status code {code}")),
    };
    let tag = known.swagger_tag.clone();
    let own = openapi_request("/openapi/v2", tag.as_ref(), &user);
    let reply = connections.read(backend, &own, true).await?;
    match reply.code {
        200 => {
            let new_tag = reply.headers.get(ETAG).cloned();
            let (body, prefix) = (reply.body, format!("/{path}/"));
            let (part, converted) = parse(move || split_off(&body, &prefix, is_old)).await?;
            (known.swagger, known.swagger_tag) = (Some(part), new_tag);
            if let Some(converted) = converted {
                known.openapi = converted;
            }
            Ok(())
        }
        304 => Ok(()),
        404 => {
            (known.swagger, known.swagger_tag) = (None, None);
            Ok(())
        }
        code => Err(format!("GET /openapi/v2 returned status code {code}")),
    }
}

impl Aggregator {
    /// Reads the documents of all aggregated servers until the future is dropped.
    pub async fn follow_all(self: Arc<Self>, client: Arc<dyn Client>) {
        let informer = Informer::all(client, Collection::of(GROUP, "v1", RESOURCE));
        informer.synced().await;
        let changed = Arc::new(Notify::new());
        let notify = changed.clone();
        informer.add_event_handler(move |_| notify.notify_one());
        let mut tasks = JoinSet::new();
        let mut running: BTreeMap<GroupVersion, (Arc<Registration>, AbortHandle)> = BTreeMap::new();
        loop {
            let now = self.aggregated();
            running.retain(|version, (followed, task)| {
                let same = |new: &Arc<Registration>| {
                    new.backend == followed.backend && new.is_available == followed.is_available
                };
                let stays = now.get(version).is_some_and(same);
                if !stays {
                    task.abort();
                }
                stays
            });
            for (version, registration) in now {
                running.entry(version).or_insert_with(|| {
                    let task = tasks.spawn(self.clone().follow(registration.clone()));
                    (registration, task)
                });
            }
            self.update(None);
            while tasks.try_join_next().is_some() {}
            changed.notified().await;
        }
    }

    /// Reads the documents of one version. As upstream, it also tries the discovery of a server that is not available: the check for that
    /// asks for another path.
    async fn follow(self: Arc<Self>, registration: Arc<Registration>) {
        let (Some(backend), version) = (&registration.backend, &registration.version) else { return };
        // The tags may be of another server.
        let known = self.peers().versions.get(version).cloned().unwrap_or_default();
        let mut known =
            VersionDocuments { discovery_tag: None, swagger_tag: None, ..VersionDocuments::clone(&known) };
        if !registration.is_available {
            known.is_current = false;
            self.update(Some((version, Arc::new(known.clone()))));
        }
        let mut failures = 0;
        loop {
            let discovery = read_discovery(&self.connections, backend, version, &mut known).await;
            known.is_current = discovery.is_ok();
            self.update(Some((version, Arc::new(known.clone()))));
            let read = match discovery {
                Ok(()) if registration.is_available => {
                    read_openapi(&self.connections, backend, version, &mut known).await
                }
                other => other,
            };
            match read {
                Ok(()) => {
                    failures = 0;
                    self.update(Some((version, Arc::new(known.clone()))));
                    tokio::time::sleep(INTERVAL).await;
                }
                Err(why) => {
                    tracing::debug!(%version, error = why, "cannot read the documents of an aggregated API server; retrying");
                    tokio::time::sleep(jitter(RETRY.delay(failures))).await;
                    failures += 1;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn retries_become_as_rare_as_regular_readings() {
        let delays: Vec<u64> = [0, 1, 7, 1000].map(|n| RETRY.delay(n).as_millis() as u64).into();
        assert_eq!(delays, [500, 1000, 60_000, 60_000]);
    }

    #[test]
    fn only_the_versions_own_document_is_linked() {
        let path = "apis/g/v1";
        let index = |url: &str| json!({"paths": {path: {"serverRelativeURL": url}}});
        let own = "/openapi/v3/apis/g/v1?hash=A";
        assert_eq!(document_url(&index(own), path), OpenApi3::Remote(own.to_owned()));
        for other in
            ["https://example.com/openapi/v3/apis/g/v1", "/openapi/v3/apis/g/v11", "/api/v1/secrets", ""]
        {
            assert_eq!(document_url(&index(other), path), OpenApi3::Missing, "{other}");
        }
        assert_eq!(document_url(&json!([]), path), OpenApi3::Missing);
    }

    #[test]
    fn document_is_split_by_version() {
        let body = json!({"swagger": "2.0", "paths": {"/apis/g/v1/a": {}, "/apis/g/v10/a": {}}}).to_string();
        let (part, converted) = split_off(body.as_bytes(), "/apis/g/v1/", true).unwrap();
        let part: Value = serde_json::from_slice(&part).unwrap();
        assert_eq!(part["paths"], json!({"/apis/g/v1/a": {}}));
        let Some(OpenApi3::Converted(_, text)) = converted else { panic!("not converted") };
        assert!(text.starts_with(b"{"));
        assert!(split_off(b"<html>", "/", false).unwrap_err().starts_with("the response is not valid JSON"));
    }
}
