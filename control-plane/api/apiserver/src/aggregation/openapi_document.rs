//! Serves the OpenAPI 3 documents of group versions that aggregated servers serve.

use super::peers::OpenApi3;
use super::{Aggregator, Peers};
use crate::gate::{AuthorizedRequest, Handler};
use crate::http::document::{Document, accepted, form};
use crate::http::response::text_response;
use bytes::Bytes;
use http::{HeaderMap, Response, StatusCode};
use serde_json::Value;
use skep_api::openapi::gnostic::v3;
use skep_object::{GroupVersion, Status};
use skep_registry::hooks::Body;
use std::sync::Arc;

impl Aggregator {
    /// The document of a version: the server's own, or the converted one.
    pub(crate) async fn openapi(
        self: &Arc<Self>,
        peers: &Peers,
        version: &GroupVersion,
        mut authorized: AuthorizedRequest,
    ) -> Result<Response<Body>, Status> {
        let AuthorizedRequest { info, request, .. } = &mut authorized;
        if !matches!(info.verb.as_str(), "get" | "head") {
            return Err(Status::method_not_allowed());
        }
        match peers.versions.get(version).map(|documents| &documents.openapi) {
            Some(OpenApi3::Remote(_)) => {
                let route = self.route_to(&version.group, &version.version);
                // Without the hash: if it is outdated, the server would redirect, which is not permitted.
                *request.uri_mut() = info.path.parse().map_err(Status::internal)?;
                route.ok_or_else(Status::unknown_path)?.handle(authorized).await
            }
            Some(OpenApi3::Converted(_, json)) => respond(json, request.headers()),
            _ => Err(Status::unknown_path()),
        }
    }
}

/// A converted document in the requested form.
fn respond(json: &Bytes, headers: &HeaderMap) -> Result<Response<Body>, Status> {
    let Some((kind, protobuf)) = form(&accepted(headers), &v3::MEDIA_TYPES) else {
        return text_response(StatusCode::NOT_ACCEPTABLE, "text/plain", "");
    };
    let text = if protobuf {
        let tree: Value = serde_json::from_slice(json).map_err(Status::internal)?;
        Bytes::from(v3::document(&tree))
    } else {
        json.clone()
    };
    Document::new(text).ok_or_else(Status::unknown_path)?.respond(kind, headers)
}
