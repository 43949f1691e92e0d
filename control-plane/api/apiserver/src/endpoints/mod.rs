//! Non-resource paths: discovery, OpenAPI, version and the OpenID Connect documents of service account tokens.

mod documents;
mod health;
pub mod pages;

use crate::aggregation::{Aggregator, Peers};
use crate::discovery;
use crate::endpoints::documents::{DocumentKind, Documents};
use crate::gate::{AuthorizedRequest, Handler, Handlers};
use crate::http::accept::{Accept, AcceptedFormats, Media, Offer};
use crate::http::document::{accepted, form};
use crate::http::response as http_response;
use crate::http::response::text_response;
use http::header::{ACCEPT, CACHE_CONTROL, EXPIRES, LOCATION, VARY};
use http::{HeaderMap, Response, StatusCode};
use serde_json::{Value, json};
use skep_api::openapi::gnostic;
use skep_api::{ResourceTable, protobuf};
use skep_auth::authn::jwt::Keys;
use skep_macros::dyn_async;
use skep_object::version;
use skep_object::{GroupVersion, Status};
use skep_registry::cache::Caches;
use skep_registry::hooks::Body;
use skep_registry::request::param;
use std::collections::BTreeSet;
use std::sync::Arc;

const JSON: &str = "application/json";

/// A named health check; returns the error, or none if healthy.
pub type Check = (&'static str, Arc<dyn Fn() -> Option<String> + Send + Sync>);

/// Data for the non-resource paths.
pub struct Endpoints {
    /// Provides the resource table.
    pub caches: Arc<Caches>,
    /// Provides the documents of aggregated servers.
    pub aggregator: Arc<Aggregator>,
    /// Address of the server for clients, `host:port`.
    pub address: String,
    /// The key of service account tokens.
    pub keys: Arc<Keys>,
    /// Liveness checks (`/livez`, `/healthz`, `/readyz`).
    pub live: Vec<Check>,
    /// Checks of services that the server needs (`/healthz`, `/readyz`): a restart of the server would not help them.
    pub services: Vec<Check>,
    /// Additional readiness checks (`/readyz`).
    pub ready: Vec<Check>,
}

impl Endpoints {
    /// Registers all paths. `/` lists the paths registered so far and the served groups.
    pub fn register(mut self, handlers: &mut Handlers) {
        const EXACT: [&str; 7] = [
            "/.well-known/openid-configuration",
            "/api",
            "/apis",
            "/openapi/v2",
            "/openapi/v3",
            "/openid/v1/jwks",
            "/version",
        ];
        let [live, services, ready] =
            [&mut self.live, &mut self.services, &mut self.ready].map(std::mem::take);
        let mut paths = health::register(handlers, live, services, ready);
        paths.extend(EXACT.iter().map(|path| (*path).to_owned()));
        paths.extend(handlers.paths());
        let this = Arc::new(Paths { paths, endpoints: self, documents: Documents::default() });
        for path in EXACT.iter().chain(&["/"]) {
            handlers.path(path, this.clone());
        }
        for prefix in ["/api/", "/apis/", "/openapi/v3/"] {
            handlers.prefix(prefix, this.clone());
        }
    }
}

struct Paths {
    paths: Vec<String>,
    endpoints: Endpoints,
    documents: Documents,
}

#[dyn_async]
impl Handler for Paths {
    async fn handle(&self, authorized: AuthorizedRequest) -> Result<Response<Body>, Status> {
        let peers = self.endpoints.aggregator.peers();
        if let Some(version) = peers.openapi_version(authorized.request.uri().path()) {
            return self.endpoints.aggregator.openapi(&peers, &version, authorized).await;
        }
        let request = &authorized.request;
        let (path, query) = (request.uri().path(), request.uri().query().unwrap_or_default());
        let parts: Vec<&str> = path.split('/').filter(|p| !p.is_empty()).collect();
        if authorized.info.verb != "get" && !takes_any_method(&parts, &self.endpoints.caches.table()) {
            return Err(Status::method_not_allowed());
        }
        let headers = request.headers();
        if matches!(parts.first(), None | Some(&("apis" | "openapi"))) {
            // Without a quorum, the documents describe what this server knows.
            crate::gate::catch_up::all(&self.endpoints.caches).await;
        }
        let table = &self.endpoints.caches.table();
        let found = match *parts.as_slice() {
            [] => Some(json!({"paths": self.listed(table, &peers)})),
            ["version"] => Some(version()),
            ["api"] | ["apis"] => return self.groups(parts[0] == "api", &peers, headers).await,
            ["api", version] => discovery::resource_list(table, "", version),
            ["apis", group] => peers.add_to_group(discovery::one_group(table, group), group),
            ["apis", group, version] => discovery::resource_list(table, group, version),
            ["openapi", "v2"] => {
                let Some((kind, protobuf)) = form(&accepted(headers), &gnostic::MEDIA_TYPES) else {
                    return text_response(StatusCode::NOT_ACCEPTABLE, "text/plain", "");
                };
                return self
                    .documents
                    .get(table, &peers, DocumentKind::V2 { protobuf })
                    .await?
                    .respond(kind, headers);
            }
            ["openapi", "v3"] => {
                return self
                    .documents
                    .get(table, &peers, DocumentKind::V3Index)
                    .await?
                    .respond(JSON, headers);
            }
            ["openapi", "v3", ref rest @ ..] => return self.openapi_v3(rest, &peers, query, headers).await,
            [".well-known", "openid-configuration"] => return self.issuer(),
            ["openid", "v1", "jwks"] => return openid_document(JWK_SET, &self.endpoints.keys.jwks()),
            _ => None,
        };
        let found = found.ok_or_else(Status::unknown_path)?;
        let accepted_formats = AcceptedFormats::read(headers, query);
        // Only discovery documents have a kind and therefore a protobuf form.
        let accept = if found.get("kind").is_some() {
            accepted_formats.choose(Offer::STATUS)?
        } else {
            Accept::default()
        };
        Ok(http_response::discovery(&accept, &found))
    }
}

/// Whether upstream answers every method on a path as it does GET: it has no routes there, but a plain handler.
fn takes_any_method(parts: &[&str], table: &ResourceTable) -> bool {
    match *parts {
        ["apis", "apiregistration.k8s.io"] => false,
        [] | ["apis"] | ["apis", _] | ["openapi", ..] => true,
        ["apis", group, _] => table.rows().any(|row| row.custom.is_some() && row.gvk.group == group),
        _ => false,
    }
}

impl Paths {
    /// The paths that `/` lists.
    fn listed(&self, table: &ResourceTable, peers: &Peers) -> BTreeSet<String> {
        let mut paths: BTreeSet<String> = self.paths.iter().cloned().collect();
        let announced = table.rows().filter(|row| row.announced());
        let own = announced.map(|row| row.gvk.group_version());
        for gv in own.chain(peers.versions().cloned()) {
            if gv.group.is_empty() {
                paths.insert(format!("/api/{}", gv.version));
            } else {
                paths.extend([format!("/apis/{}", gv.group), format!("/apis/{gv}")]);
            }
        }
        paths
    }

    /// The OpenID Connect discovery document for service account tokens.
    fn issuer(&self) -> Result<Response<Body>, Status> {
        let Endpoints { keys, address, .. } = &self.endpoints;
        let jwks_uri =
            keys.names.jwks_uri.clone().unwrap_or_else(|| format!("https://{address}/openid/v1/jwks"));
        let document = json!({
            "issuer": keys.names.issuer(), "jwks_uri": jwks_uri,
            "response_types_supported": ["id_token"], "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": keys.algorithms(),
        });
        openid_document(JSON, &document)
    }

    async fn groups(
        &self,
        core: bool,
        peers: &Arc<Peers>,
        headers: &HeaderMap,
    ) -> Result<Response<Body>, Status> {
        let table = &self.endpoints.caches.table();
        let Some((media, version)) = wants_aggregated(headers) else {
            let document = if core {
                discovery::api_versions(&self.endpoints.address)
            } else {
                let mut list = discovery::group_list(table);
                peers.add_to_groups(&mut list);
                list
            };
            let accept = AcceptedFormats::read(headers, "").choose(Offer::STATUS)?;
            let mut response = http_response::discovery(&accept, &document);
            response.headers_mut().insert(VARY, http::HeaderValue::from_static("Accept"));
            return Ok(response);
        };
        let kind = format!("{};g=apidiscovery.k8s.io;v={version};as=APIGroupDiscoveryList", media.name());
        let which = DocumentKind::Discovery { core, version, protobuf: media == Media::Protobuf };
        let mut response = self.documents.get(table, peers, which).await?.respond(&kind, headers)?;
        response.headers_mut().insert(CACHE_CONTROL, http::HeaderValue::from_static("public"));
        Ok(response)
    }

    async fn openapi_v3(
        &self,
        rest: &[&str],
        peers: &Arc<Peers>,
        query: &str,
        headers: &HeaderMap,
    ) -> Result<Response<Body>, Status> {
        let gv = match *rest {
            ["api", version] => GroupVersion::new("", version.to_owned()),
            ["apis", group, version] => GroupVersion::new(group.to_owned(), version.to_owned()),
            _ => return Err(Status::unknown_path()),
        };
        let table = &self.endpoints.caches.table();
        let url = self.documents.url(table, peers, &gv).ok_or_else(Status::unknown_path)?;
        let requested_hash = param(query, "hash");
        if requested_hash.is_some()
            && param(url.split_once('?').map_or("", |s| s.1), "hash") != requested_hash
        {
            // An outdated hash is redirected to the current one.
            let mut response = text_response(StatusCode::MOVED_PERMANENTLY, "text/plain", String::new())?;
            response.headers_mut().insert(LOCATION, url.parse().map_err(Status::internal)?);
            return Ok(response);
        }
        let Some((kind, protobuf)) = form(&accepted(headers), &gnostic::v3::MEDIA_TYPES) else {
            return text_response(StatusCode::NOT_ACCEPTABLE, "text/plain", "");
        };
        let document = self.documents.get(table, peers, DocumentKind::V3 { gv, protobuf }).await?;
        let mut response = document.respond(kind, headers)?;
        if requested_hash.is_some() {
            let cacheable = http::HeaderValue::from_static("public, immutable");
            response.headers_mut().insert(CACHE_CONTROL, cacheable);
            let year = jiff::Timestamp::now().saturating_add(jiff::SignedDuration::from_hours(365 * 24));
            let year = year.map_err(Status::internal)?.strftime("%a, %d %b %Y %H:%M:%S GMT").to_string();
            response.headers_mut().insert(EXPIRES, year.parse().map_err(Status::internal)?);
        }
        Ok(response)
    }
}

/// Media type of a JSON Web Key Set (RFC 7517, 8.5.1).
const JWK_SET: &str = "application/jwk-set+json";

/// An OpenID Connect document, which clients may cache for an hour.
fn openid_document(kind: &str, document: &Value) -> Result<Response<Body>, Status> {
    let mut response = text_response(StatusCode::OK, kind, document.to_string())?;
    let cacheable = http::HeaderValue::from_static("public, max-age=3600");
    response.headers_mut().insert(CACHE_CONTROL, cacheable);
    Ok(response)
}

/// Media type and version of aggregated discovery that the client prefers; none for legacy discovery. Protobuf has no `v2beta1`.
fn wants_aggregated(headers: &HeaderMap) -> Option<(Media, &'static str)> {
    let accept = headers.get_all(ACCEPT).iter().filter_map(|v| v.to_str().ok());
    for range in accept.flat_map(|v| v.split(',')) {
        let mut parts = range.split(';').map(str::trim);
        let name = parts.next().unwrap_or_default();
        let parameters: Vec<&str> = parts.collect();
        let media = match name {
            protobuf::MEDIA_TYPE => Media::Protobuf,
            JSON => Media::Json,
            "*/*" if parameters.iter().all(|p| p.starts_with("q=")) => return None,
            _ => continue,
        };
        let all =
            parameters.contains(&"g=apidiscovery.k8s.io") && parameters.contains(&"as=APIGroupDiscoveryList");
        match ["v2", "v2beta1"].into_iter().find(|v| all && parameters.contains(&format!("v={v}").as_str())) {
            Some("v2beta1") if media == Media::Protobuf => {}
            Some(version) => return Some((media, version)),
            None => return None,
        }
    }
    None
}

/// `/version`.
pub fn version() -> Value {
    json!({
        "major": "1", "minor": version::MINOR, "emulationMajor": "1", "emulationMinor": version::MINOR,
        "minCompatibilityMajor": "1", "minCompatibilityMinor": version::MINOR,
        "gitVersion": version::SERVER, "gitCommit": "", "gitTreeState": "clean",
        "buildDate": "", "goVersion": "", "compiler": "rustc",
        "platform": format!("{}/{}", std::env::consts::OS, architecture()),
    })
}

/// The architecture as Go names it.
fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aggregated_discovery_is_negotiated() {
        for (accept, want) in [
            (
                "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList,application/json",
                Some((Media::Json, "v2")),
            ),
            (
                "application/json;as=APIGroupDiscoveryList;v=v2beta1;g=apidiscovery.k8s.io",
                Some((Media::Json, "v2beta1")),
            ),
            ("application/json", None),
            ("*/*", None),
            ("application/json, application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList", None),
            (
                "application/vnd.kubernetes.protobuf;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json",
                Some((Media::Protobuf, "v2")),
            ),
            (
                "application/vnd.kubernetes.protobuf;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList,application/json",
                None,
            ),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(ACCEPT, accept.parse().unwrap());
            assert_eq!(wants_aggregated(&headers), want, "{accept}");
        }
        assert_eq!(wants_aggregated(&HeaderMap::new()), None);
    }
}
