//! Sends a snapshot of the running server: `GET /skep/v1/snapshot`, for administrators.

use super::{SnapshotError, of_server};
use crate::encryption::Settings;
use crate::gate::{AuthorizedRequest, Handler};
use futures::StreamExt;
use http::header::{CACHE_CONTROL, CONTENT_TYPE};
use http::{HeaderValue, Method, Response};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use skep_macros::dyn_async;
use skep_object::Status;
use skep_registry::cache::store_status;
use skep_registry::hooks::{Body, BodyError};
use skep_store::Store;

/// The path of the request. A role that permits it permits everything, since a snapshot has the keys of the cluster.
pub const PATH: &str = "/skep/v1/snapshot";

/// Sends snapshots.
pub struct SnapshotHandler {
    /// The store of the server.
    pub store: Store,
    /// Where the server's other files are.
    pub settings: Settings,
}

fn status(error: SnapshotError) -> Status {
    match error {
        SnapshotError::Store(error) => store_status(error),
        // An administrator may know the cause.
        other => Status::internal(other),
    }
}

#[dyn_async]
impl Handler for SnapshotHandler {
    async fn handle(&self, authorized: AuthorizedRequest) -> Result<Response<Body>, Status> {
        let AuthorizedRequest { user, info, request, .. } = authorized;
        if info.path.trim_end_matches('/') != PATH {
            return Err(Status::unknown_path());
        }
        if request.method() != Method::GET {
            return Err(Status::method_not_allowed());
        }
        drop(request);
        let content = of_server(&self.store, &self.settings).await.map_err(status)?;
        tracing::info!(user = %user.name, "sending a snapshot, with the keys of the cluster");
        let frames = content.map(|piece| piece.map(Frame::data).map_err(BodyError::new));
        let mut response = Response::new(StreamBody::new(frames).boxed_unsync());
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        Ok(response)
    }
}
