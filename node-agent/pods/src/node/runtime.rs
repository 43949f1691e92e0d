//! What the Node object says of the container runtime, which may hang.

use k8s_cri::v1::StatusResponse;
use serde_json::{Value, json};
use skep_pods_runtime::cri::Runtime;
use std::time::Duration;
use tokio::time::timeout;

/// Time limit of a call. With the pause between two checks, a runtime has about 30 seconds, as with the kubelet.
const LIMIT: Duration = Duration::from_secs(25);

/// The conditions and features of the runtime, or why they are unknown.
pub(super) async fn status(rt: &Runtime) -> Result<StatusResponse, String> {
    let late = |_| format!("it has not answered for {LIMIT:?}; restart it if it hangs");
    timeout(LIMIT, rt.status()).await.map_err(late)?.map_err(|error| error.to_string())
}

/// `status.nodeInfo.containerRuntimeVersion`, if the runtime answers.
pub(super) async fn version(rt: &Runtime) -> Option<String> {
    let found = timeout(LIMIT, rt.version()).await.ok()?.ok()?;
    Some(format!("{}://{}", found.runtime_name, found.runtime_version))
}

/// `status.images`, if the runtime answers.
pub(super) async fn images(rt: &Runtime) -> Option<Vec<Value>> {
    let mut list = timeout(LIMIT, rt.images()).await.ok()?.ok()?;
    list.sort_by_key(|i| std::cmp::Reverse(i.size));
    let named = list.into_iter().take(50).filter_map(|i| {
        let names: Vec<String> = i.repo_digests.into_iter().chain(i.repo_tags).take(5).collect();
        (!names.is_empty()).then(|| json!({"names": names, "sizeBytes": i.size}))
    });
    Some(named.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_runtime_that_hangs_is_reported_within_half_a_minute() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("containerd.sock");
        let _accepts_nothing = skep_pods_plugins::grpc::listen(&socket).unwrap();
        let rt = Runtime::new(&format!("unix://{}", socket.display())).unwrap();
        let all = async { tokio::join!(status(&rt), version(&rt), images(&rt)) };
        let (status, version, images) = timeout(Duration::from_secs(30), all).await.unwrap();
        assert_eq!(status.unwrap_err(), "it has not answered for 25s; restart it if it hangs");
        assert_eq!((version, images), (None, None));
    }
}
