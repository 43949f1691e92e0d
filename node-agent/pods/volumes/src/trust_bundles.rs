//! The projected source `clusterTrustBundle`. Source: kubelet `clustertrustbundle/clustertrustbundle_manager.go`, KEP-3257.

use crate::pem;
use k8s_openapi::api::core::v1::ClusterTrustBundleProjection;
use parking_lot::Mutex;
use serde_json::json;
use skep_client::{Collection, Informer};
use skep_object::LabelSelector;
use skep_pods_api_client::Api;
use skep_views::{Text, View, views};
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

/// How long the setup of a volume waits for the first list of bundles.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

views! {
    struct Bundle: View {
        name: Text = "metadata" / "name",
        spec: BundleSpec = "spec",
    }

    struct BundleSpec {
        signer: Text = "signerName",
        anchors: Text = "trustBundle",
    }
}

/// The cluster's ClusterTrustBundles, which are watched only while a pod of the node needs them. Clones share them.
#[derive(Clone, Default)]
pub(super) struct TrustBundles(Arc<Mutex<Option<Watched>>>);

struct Watched {
    bundles: Informer,
    /// The uids of the pods that need them.
    pods: HashSet<String>,
}

impl TrustBundles {
    /// The contents of a source's file in the pod with this uid.
    pub(super) async fn file(
        &self,
        api: &Api,
        uid: &str,
        source: &ClusterTrustBundleProjection,
    ) -> Result<String, String> {
        let bundles = self.watch_for(api, uid);
        tokio::time::timeout(LIST_TIMEOUT, bundles.synced()).await.map_err(|_| {
            "cannot list ClusterTrustBundles: check that the API server answers and serves certificates.k8s.io/v1 with this kind"
        })?;
        merge(&select(&bundles, source)?)
    }

    fn watch_for(&self, api: &Api, uid: &str) -> Informer {
        let mut watched = self.0.lock();
        let watched = watched.get_or_insert_with(|| {
            let collection = Collection::of("certificates.k8s.io", "v1", "clustertrustbundles");
            Watched { bundles: Informer::all(api.client().clone(), collection), pods: HashSet::new() }
        });
        watched.pods.insert(uid.to_owned());
        watched.bundles.clone()
    }

    /// Forgets a pod, and ends the watch after the last one.
    pub(super) fn forget(&self, uid: &str) {
        self.0.lock().take_if(|watched| watched.pods.remove(uid) && watched.pods.is_empty());
    }
}

/// The bundles of a source: at least one, unless the source is optional.
fn select(bundles: &Informer, source: &ClusterTrustBundleProjection) -> Result<Vec<Bundle>, String> {
    let (found, problem) = if let Some(name) = &source.name {
        (
            Vec::from_iter(bundles.get("", name).as_deref().map(Bundle::decode)),
            format!("ClusterTrustBundle {name:?} not found: create it"),
        )
    } else {
        let signer = source.signer_name.as_deref().unwrap_or_default();
        // A missing selector selects nothing, and an empty one everything.
        let selector = LabelSelector::from_structure(Some(&json!(source.label_selector)));
        let selected = selector.map(|selector| bundles.selected("", &selector)).unwrap_or_default();
        let decoded = selected.iter().map(|bundle| Bundle::decode(bundle));
        let found = decoded.filter(|bundle| bundle.spec.signer == signer).collect();
        let problem = format!(
            "combination of signerName and labelSelector matched zero ClusterTrustBundles: create one for the signer {signer:?}, \
             select all of its bundles with `labelSelector: {{}}`"
        );
        (found, problem)
    };
    if found.is_empty() && source.optional != Some(true) {
        return Err(format!("{problem}, or set `optional: true`"));
    }
    Ok(found)
}

/// Each certificate of the bundles once, in an order that does not depend on the bundles.
fn merge(bundles: &[Bundle]) -> Result<String, String> {
    let mut anchors = Vec::new();
    for bundle in bundles {
        let decoded = pem::decode(&bundle.spec.anchors);
        let name = &bundle.name;
        anchors
            .extend(decoded.map_err(|why| format!("ClusterTrustBundle {name:?} is not valid PEM: {why}"))?);
    }
    anchors.sort_unstable_by(|a, b| a[..].cmp(b));
    anchors.dedup();
    Ok(pem::encode(&anchors))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;
    use skep_memory_api::Api as Server;
    use skep_object::{Object, Reason};
    use skep_testing::wait;

    const RESOURCE: &str = "clustertrustbundles";

    /// A certificate of one byte for each number.
    fn anchors(numbers: &[u8]) -> String {
        numbers.iter().map(|number| pem::block("CERTIFICATE", &[*number])).collect()
    }

    struct World {
        server: Arc<Server>,
        api: Api,
        bundles: TrustBundles,
    }

    impl World {
        fn start() -> Self {
            let server = Server::start();
            Self { api: Api::new(server.clone(), "n"), server, bundles: TrustBundles::default() }
        }

        fn put(&self, name: &str, signer: &str, stage: &str, text: String) -> Arc<Object> {
            let metadata = json!({"name": name, "labels": {"stage": stage}});
            let spec = json!({"signerName": signer, "trustBundle": text});
            self.server.put(RESOURCE, json!({"metadata": metadata, "spec": spec}))
        }

        async fn file(&self, uid: &str, source: Value) -> Result<String, String> {
            self.bundles.file(&self.api, uid, &serde_json::from_value(source).unwrap()).await
        }
    }

    #[tokio::test]
    async fn bundles_are_selected_by_name_or_by_signer_and_labels() {
        let world = World::start();
        world.put("a", "x/s", "live", format!("a comment\n{}", anchors(&[3, 1])));
        world.put("b", "x/s", "live", anchors(&[2, 3]));
        world.put("c", "x/s", "next", anchors(&[4]));
        world.put("d", "x/other", "live", anchors(&[5]));
        let live = json!({"matchLabels": {"stage": "live"}});
        let not_live =
            json!({"matchExpressions": [{"key": "stage", "operator": "NotIn", "values": ["live"]}]});
        for (source, expected) in [
            (json!({"name": "a"}), &[1, 3][..]),
            (json!({"signerName": "x/s", "labelSelector": live}), &[1, 2, 3]),
            (json!({"signerName": "x/s", "labelSelector": not_live}), &[4]),
            (json!({"signerName": "x/s", "labelSelector": {}}), &[1, 2, 3, 4]),
        ] {
            assert_eq!(world.file("u", source.clone()).await, Ok(anchors(expected)), "{source}");
        }
        for (mut source, problem) in [
            (json!({"name": "e"}), "\"e\" not found"),
            (json!({"signerName": "x/s"}), "matched zero"),
            (json!({"signerName": "x/other", "labelSelector": not_live}), "matched zero"),
        ] {
            assert!(world.file("u", source.clone()).await.unwrap_err().contains(problem), "{source}");
            source["optional"] = true.into();
            assert_eq!(world.file("u", source).await, Ok(String::new()));
        }
    }

    #[tokio::test]
    async fn changes_arrive_by_one_watch_that_ends_with_the_last_pod() {
        let world = World::start();
        world.put("a", "", "live", anchors(&[1]));
        assert_eq!(world.server.lists(RESOURCE), 0);
        let file = async |uid| world.file(uid, json!({"name": "a"})).await;
        assert_eq!((file("u").await, file("v").await), (Ok(anchors(&[1])), Ok(anchors(&[1]))));
        world.bundles.forget("u");
        world.bundles.forget("another");
        let changed = world.put("a", "", "live", anchors(&[2]));
        wait::until("the change", async || file("v").await == Ok(anchors(&[2]))).await;
        world.server.remove(RESOURCE, &changed);
        wait::until("the deletion", async || file("v").await.is_err()).await;
        assert_eq!(world.server.lists(RESOURCE), 1);
        world.bundles.forget("v");
        assert!(world.bundles.0.lock().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn an_optional_source_is_not_empty_because_bundles_are_unreadable() {
        let world = World::start();
        world.put("a", "", "live", anchors(&[1]).replace("AQ", "A!"));
        world.server.refuse_reads(RESOURCE, Some(Reason::Forbidden));
        let file = async || world.file("u", json!({"name": "a", "optional": true})).await;
        assert!(file().await.unwrap_err().starts_with("cannot list ClusterTrustBundles"));
        world.server.refuse_reads(RESOURCE, None);
        assert!(file().await.unwrap_err().contains("\"a\" is not valid PEM"));
    }
}
