//! ResourceSlices of drivers that have ended, with an API server in memory.

use super::*;
use serde_json::json;
use skep_pods_plugins::messages::PluginInfo;
use std::os::unix::net::UnixListener;

const SLICES: &str = "resourceslices";

#[tokio::test]
async fn slices_remain_only_while_their_driver_runs() {
    let dir = tempfile::tempdir().unwrap();
    let api = skep_memory_api::Api::start();
    for driver in ["runs", "killed", "missing"] {
        api.put(SLICES, json!({"metadata": {"name": driver}, "spec": {"driver": driver, "nodeName": "n"}}));
    }
    let claims = DeviceClaims::open(dir.path(), Api::new(api.clone(), "n"));
    let mut listeners = Vec::new();
    for name in ["runs", "killed"] {
        let socket = dir.path().join(name);
        listeners.push(UnixListener::bind(&socket).unwrap());
        let supported_versions = vec!["v1.DRAPlugin".to_owned()];
        let info = PluginInfo { name: name.to_owned(), supported_versions, ..PluginInfo::default() };
        claims.register(&Plugin::new(&socket, &info)).await.unwrap();
    }
    claims.remove_unused_slices(Some("runs")).await.unwrap();
    assert_eq!(api.names(SLICES).len(), 3, "only those of one driver");
    claims.remove_unused_slices(None).await.unwrap();
    assert_eq!(api.names(SLICES), ["killed", "runs"]);
    // Its socket stays, so it is still registered.
    drop(listeners.pop());
    claims.remove_unused_slices(None).await.unwrap();
    assert_eq!(api.names(SLICES), ["runs"]);
}
