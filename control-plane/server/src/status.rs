//! `GET /skep/v1/status`: the state of what this server does without a request, for `skep status`.

use crate::snapshot::Snapshots;
use http::header::CONTENT_TYPE;
use http::{Method, Response};
use serde_json::json;
use skep_apiserver::{AuthorizedRequest, Handler};
use skep_macros::dyn_async;
use skep_manifests::{FolderStatus, RECORD, Record};
use skep_object::{GroupResource, Status};
use skep_registry::cache::Caches;
use skep_registry::hooks::{Body, full};
use std::path::PathBuf;
use std::sync::Arc;

pub(crate) const PATH: &str = "/skep/v1/status";

/// Answers with summaries of `snapshots` and of `manifests`, which is null if there are none, and with lists of `problems` and of
/// `mistakes` in objects. `applyingManifests` is true while this server leads and has not yet tried its present manifests.
pub(crate) struct StatusHandler {
    pub(crate) caches: Arc<Caches>,
    pub(crate) snapshots: Option<Snapshots>,
    pub(crate) manifests_dir: Option<PathBuf>,
}

impl StatusHandler {
    async fn manifests(&self) -> Result<FolderStatus, Status> {
        let Some(dir) = self.manifests_dir.clone() else { return Ok(Default::default()) };
        let map = self.caches.peek(&GroupResource::new("", "configmaps"), RECORD.0, RECORD.1);
        let record = map.map(|map| Record::read(&map)).unwrap_or_default();
        let leads = self.caches.store().leadership().borrow().term.is_some();
        tokio::task::spawn_blocking(move || skep_manifests::status(&dir, record, leads))
            .await
            .map_err(Status::internal)
    }
}

#[dyn_async]
impl Handler for StatusHandler {
    async fn handle(&self, authorized: AuthorizedRequest) -> Result<Response<Body>, Status> {
        let AuthorizedRequest { info, request, .. } = authorized;
        if info.path != PATH {
            return Err(Status::unknown_path());
        }
        if request.method() != Method::GET {
            return Err(Status::method_not_allowed());
        }
        drop(request);
        let FolderStatus { summary: manifests, mut problems, is_applying } = self.manifests().await?;
        problems.extend(self.snapshots.iter().flat_map(Snapshots::problems));
        let snapshots = self
            .snapshots
            .as_ref()
            .map_or("none, since snapshot-interval is 0".to_owned(), Snapshots::summary);
        let caches = self.caches.clone();
        let mistakes = tokio::task::spawn_blocking(move || skep_admission::stored_mistakes(&caches));
        let mistakes = mistakes.await.map_err(Status::internal)?;
        let body = json!({
            "snapshots": snapshots, "manifests": manifests, "applyingManifests": is_applying,
            "problems": problems, "mistakes": mistakes,
        });
        Response::builder()
            .header(CONTENT_TYPE, "application/json")
            .body(full(body.to_string()))
            .map_err(Status::internal)
    }
}
