//! An agent that starts with a damaged record.

use super::checkpoints::Allocations;
use super::saved_pods::SavedPods;
use k8s_openapi::api::core::v1::{Pod, PodSpec};
use serde_json::json;
use skep_pods_api_client::Api;
use skep_pods_devices::claims::DeviceClaims;
use skep_pods_devices::core::assignment::{AssignmentRecord, Inventory};
use skep_pods_devices::core::device_claims::ClaimsRecord;
use skep_pods_devices::manager::Assignments;
use skep_pods_lifecycle::pod::allocation::PodRecord;
use skep_pods_lifecycle::pod::sandbox::Node;
use skep_pods_volumes::Volumes;
use skep_pods_volumes::core::persistent::ClaimRecord;
use skep_testing::damage::{Damage, files};
use std::path::Path;
use std::sync::Arc;

/// Writes what an agent writes for a pod.
fn admit(dir: &Path, uid: &str) {
    let pod: Pod = serde_json::from_value(json!({"metadata": {"uid": uid}})).unwrap();
    Allocations::open(&dir.join("pods")).put(uid, PodRecord::new(&PodSpec::default()));
    let saved = SavedPods::new(dir.join("pods"));
    saved.put(&pod);
    saved.put_services(uid, &[]);
}

/// Whether a new agent knows all of that.
fn is_known(dir: &Path, uid: &str) -> bool {
    let saved = SavedPods::new(dir.join("pods"));
    Allocations::open(&dir.join("pods")).get(uid).is_some()
        && saved.get(uid).is_some()
        && saved.services(uid).is_some()
}

#[tokio::test]
async fn no_record_stops_the_agent_or_affects_another_pod() {
    let prepare = || {
        let dir = tempfile::tempdir().unwrap();
        admit(dir.path(), "a");
        skep_pods_host::record::write(&dir.path().join("pods/a/claims.json"), &ClaimRecord::default())
            .unwrap();
        skep_pods_host::record::write(&dir.path().join("device-claims.json"), &ClaimsRecord::default())
            .unwrap();
        Assignments::open(dir.path(), Inventory::default()).save(&AssignmentRecord::default());
        dir
    };
    let all = files(prepare().path()).unwrap();
    assert_eq!(all.len(), 7, "{all:?}");
    for (file, damage) in all.iter().flat_map(|file| Damage::ALL.map(|damage| (file, damage))) {
        let temporary = prepare();
        let dir = temporary.path();
        admit(dir, "b");
        damage.apply(&dir.join(file)).unwrap();
        let api = Api::new(skep_memory_api::Api::start(), "n");
        assert!(Assignments::open(dir, Inventory::default()).pods().is_empty());
        assert!(DeviceClaims::open(dir, api.clone()).pods().is_empty());
        let volumes = Volumes::new(api, Arc::new(Node { data_dir: dir.into(), ..Node::default() }));
        assert!(is_known(dir, "b"), "{file:?} {damage:?}");
        admit(dir, "a");
        assert!(is_known(dir, "a"), "{file:?} {damage:?} is written again");
        volumes.remove_dir("a").await.unwrap();
        assert!(!dir.join("pods/a").exists(), "{file:?} {damage:?}");
    }
}
