//! Cache of OpenAPI and aggregated discovery documents, which are generated on first request after a change of the resource
//! table or of the documents of aggregated servers, and kept compressed. OpenAPI documents are dropped after a while.

use crate::aggregation::{Peers, openapi_urls};
use crate::discovery;
use crate::http::document::Document;
use bytes::Bytes;
use parking_lot::Mutex;
use serde_json::json;
use skep_api::openapi::{self, gnostic};
use skep_api::schema::Schemas;
use skep_api::{Resource, ResourceTable, protobuf};
use skep_object::{GroupVersion, Status};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OnceCell;

/// Identifies a document.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum DocumentKind {
    /// OpenAPI 2, as JSON or in protobuf.
    V2 { protobuf: bool },
    /// The index of the OpenAPI 3 documents.
    V3Index,
    /// OpenAPI 3 of one group version, as JSON or in protobuf.
    V3 { gv: GroupVersion, protobuf: bool },
    /// Aggregated discovery: of the core group or of the others, in which version, as JSON or in protobuf.
    Discovery { core: bool, version: &'static str, protobuf: bool },
}

/// How long an OpenAPI document is kept. Clients read one in bursts, and those of large definitions take megabytes.
const KEPT: Duration = Duration::from_secs(600);

type Slot = Arc<OnceCell<Option<Arc<Document>>>>;

/// All requested documents. OpenAPI 3 documents survive changes of the table that do not affect them.
#[derive(Default)]
pub(crate) struct Documents {
    cache: Arc<Mutex<DocumentCache>>,
}

#[derive(Default)]
struct DocumentCache {
    table: ResourceTable,
    peers: Arc<Peers>,
    /// URLs of the OpenAPI 3 documents, from the index.
    urls: Option<Arc<Urls>>,
    /// Documents with the URL that they were generated for.
    slots: HashMap<DocumentKind, (String, Slot)>,
}

type Urls = HashMap<String, String>;

/// The rows that this server documents itself.
fn rows<'a>(table: &'a ResourceTable, peers: &Peers) -> Vec<&'a Resource> {
    let own = table.rows().filter(|row| row.announced() && !peers.contains(&row.gvk.group_version()));
    own.map(|row| &**row).collect()
}

fn urls(table: &ResourceTable, peers: &Peers) -> Urls {
    openapi_urls(&openapi::v3_index(&rows(table, peers))).collect()
}

/// Generates a document; none if the group version is not served.
fn write(which: &DocumentKind, table: &ResourceTable, peers: &Peers) -> Option<Bytes> {
    let rows = || rows(table, peers);
    let v2 = || peers.add_to_swagger(openapi::v2(&rows(), Schemas::builtin()));
    match which {
        DocumentKind::V2 { protobuf: false } => Some(v2()),
        DocumentKind::V2 { protobuf: true } => gnostic::document(&v2()).map(Bytes::from),
        DocumentKind::V3Index => {
            let mut tree = openapi::v3_index(&rows());
            for (path, url) in peers.openapi_urls() {
                tree["paths"][path] = json!({"serverRelativeURL": url});
            }
            Some(tree.to_string().into())
        }
        DocumentKind::V3 { gv, protobuf } => {
            let json = openapi::v3(&rows(), Schemas::builtin(), gv)?;
            if !protobuf {
                return Some(json);
            }
            let tree = serde_json::from_slice(&json).ok()?;
            Some(gnostic::v3::document(&tree).into())
        }
        DocumentKind::Discovery { core, version, protobuf } => {
            let mut tree = discovery::aggregated(table, *core, version);
            if !core {
                peers.add_to_discovery(&mut tree);
            }
            if *protobuf {
                protobuf::tree(&tree).ok().map(Bytes::from)
            } else {
                serde_json::to_vec(&crate::http::order::Ordered::new(&tree)).ok().map(Bytes::from)
            }
        }
    }
}

impl Documents {
    /// URL of a group version's document, including its hash; none if it is not served.
    pub(crate) fn url(&self, table: &ResourceTable, peers: &Arc<Peers>, gv: &GroupVersion) -> Option<String> {
        self.cache.lock().of(table, peers).urls().get(&openapi::v3_path(gv)).cloned()
    }

    /// The document for a resource table; 404 if the group version is not served.
    pub(crate) async fn get(
        &self,
        table: &ResourceTable,
        peers: &Arc<Peers>,
        which: DocumentKind,
    ) -> Result<Arc<Document>, Status> {
        let slot = self.cache.lock().of(table, peers).slot(&which).ok_or_else(Status::unknown_path)?;
        let document = slot
            .get_or_try_init(|| async {
                self.drop_later(which.clone(), &slot);
                let (table, peers) = (table.clone(), peers.clone());
                let work = move || write(&which, &table, &peers).and_then(Document::new).map(Arc::new);
                tokio::task::spawn_blocking(work).await.map_err(Status::internal)
            })
            .await?;
        document.clone().ok_or_else(Status::unknown_path)
    }

    fn drop_later(&self, which: DocumentKind, slot: &Slot) {
        if matches!(which, DocumentKind::V2 { .. } | DocumentKind::V3 { .. }) {
            let (cache, slot) = (Arc::downgrade(&self.cache), Arc::downgrade(slot));
            tokio::spawn(async move {
                tokio::time::sleep(KEPT).await;
                // Unless a change of the table has replaced the slot.
                if let Some(cache) = cache.upgrade().filter(|_| slot.strong_count() > 0) {
                    cache.lock().slots.remove(&which);
                }
            });
        }
    }
}

impl DocumentCache {
    /// Drops documents that are outdated for this table and these aggregated servers.
    fn of(&mut self, table: &ResourceTable, peers: &Arc<Peers>) -> &mut Self {
        if !self.table.is_same(table) || !Arc::ptr_eq(&self.peers, peers) {
            self.table = table.clone();
            self.peers = peers.clone();
            self.urls = None;
            let urls = self.urls();
            self.slots.retain(|which, (url, _)| match which {
                DocumentKind::V3 { gv, .. } => urls.get(&openapi::v3_path(gv)) == Some(url),
                _ => false,
            });
        }
        self
    }

    fn urls(&mut self) -> Arc<Urls> {
        let (table, peers) = (&self.table, &self.peers);
        self.urls.get_or_insert_with(|| Arc::new(urls(table, peers))).clone()
    }

    /// The cache slot of a document; none if it does not exist.
    fn slot(&mut self, which: &DocumentKind) -> Option<Slot> {
        let url = match which {
            DocumentKind::V3 { gv, .. } => self.urls().get(&openapi::v3_path(gv))?.clone(),
            _ => String::new(),
        };
        Some(self.slots.entry(which.clone()).or_insert_with(|| (url, Slot::default())).1.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::{HeaderMap, Response};
    use http_body_util::BodyExt;
    use skep_registry::hooks::Body;

    async fn body(response: Response<Body>) -> Bytes {
        response.into_body().collect().await.unwrap().to_bytes()
    }

    #[tokio::test(start_paused = true)]
    async fn documents_are_generated_once_per_table() {
        let documents = Documents::default();
        let table = skep_kinds::table();
        let apps = || DocumentKind::V3 { gv: GroupVersion::new("apps", "v1"), protobuf: false };
        let json = DocumentKind::V2 { protobuf: false };
        let peers = Arc::default();
        let v2 = documents.get(&table, &peers, json.clone()).await.unwrap();
        let v3 = documents.get(&table, &peers, apps()).await.unwrap();
        assert!(Arc::ptr_eq(&v2, &documents.get(&table, &peers, json.clone()).await.unwrap()));
        assert!(Arc::ptr_eq(&v3, &documents.get(&table, &peers, apps()).await.unwrap()));
        let url = documents.url(&table, &peers, &GroupVersion::new("apps", "v1")).unwrap();
        assert!(url.starts_with("/openapi/v3/apis/apps/v1?hash="));

        let less = table.retain(|row| row.gvk.group != "batch");
        let fewer = documents.get(&less, &peers, json).await.unwrap();
        let text = body(fewer.respond("text/plain", &HeaderMap::new()).unwrap()).await;
        assert!(!String::from_utf8(text.to_vec()).unwrap().contains("/apis/batch/v1/"));
        let batch = DocumentKind::V3 { gv: GroupVersion::new("batch", "v1"), protobuf: true };
        assert_eq!(documents.get(&less, &peers, batch).await.unwrap_err().code, 404);
        // Changes of other groups do not replace a group's document.
        assert!(Arc::ptr_eq(&v3, &documents.get(&less, &peers, apps()).await.unwrap()));
        tokio::time::sleep(KEPT * 2).await;
        assert_eq!([Arc::strong_count(&v3), Arc::strong_count(&fewer)], [1, 1]);
    }
}
