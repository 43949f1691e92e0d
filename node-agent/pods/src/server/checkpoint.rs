//! Writes the state of running containers to files, for an analysis on another machine. Source: kubelet `server.go`, `CheckpointContainer`.

use super::query::Query;
use super::{Body, Server, json, text};
use http::{Response, StatusCode};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use skep_pods_lifecycle::pod::sandbox::{PodId, id};
use skep_pods_lifecycle::pod::spec::find;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// Path of a new file for a container. Creates its directory, which only root may read: the files contain the memory of processes.
fn new_file(data_dir: &Path, pod: &Pod, container: &str, now: Timestamp) -> io::Result<PathBuf> {
    let directory = data_dir.join("checkpoints");
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
    let PodId { namespace, name, .. } = id(pod);
    let time = now.strftime("%Y-%m-%dT%H:%M:%SZ");
    Ok(directory.join(format!("checkpoint-{name}_{namespace}-{container}-{time}.tar")))
}

impl Server {
    /// Response of `/checkpoint/NAMESPACE/POD/CONTAINER`: the path of the file on this node.
    pub(super) async fn checkpoint(
        &self,
        namespace: &str,
        name: &str,
        container: &str,
        q: &Query,
    ) -> Response<Body> {
        let s = match self.pod(namespace, name, q) {
            Ok(s) => s,
            Err(response) => return *response,
        };
        if s.pod.spec.as_ref().is_none_or(|spec| find(spec, container).is_none()) {
            return text(StatusCode::NOT_FOUND, &format!("container {container} does not exist\n"));
        }
        let Ok(seconds) = q.all("timeout").last().map_or(Ok(0), |text| text.parse::<u32>()) else {
            return text(StatusCode::NOT_FOUND, "cannot parse value of timeout parameter\n");
        };
        let c = match self.running(&s, container) {
            Ok(c) => c,
            Err(response) => return *response,
        };
        let cx = self.pods.context();
        let written = match new_file(&cx.node.data_dir, &s.pod, container, Timestamp::now()) {
            Ok(file) => cx.rt.checkpoint(&c.id, &file, seconds).await.map(|()| file).map_err(|e| e.message),
            Err(error) => Err(error.to_string()),
        };
        match written {
            Ok(file) => json(&serde_json::json!({"items": [file.display().to_string()]})),
            Err(why) => {
                let message = format!("checkpointing of {namespace}/{name}/{container} failed ({why})\n");
                text(StatusCode::INTERNAL_SERVER_ERROR, &message)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn checkpoints_of_containers_are_private_files() {
        let dir = tempfile::tempdir().unwrap();
        let metadata = serde_json::json!({"namespace": "d", "name": "p"});
        let pod: Pod = serde_json::from_value(serde_json::json!({"metadata": metadata})).unwrap();
        let now = "2026-01-02T03:04:05.6Z".parse().unwrap();
        let file = new_file(dir.path(), &pod, "c", now).unwrap();
        assert_eq!(file, dir.path().join("checkpoints/checkpoint-p_d-c-2026-01-02T03:04:05Z.tar"));
        let directory = std::fs::metadata(file.parent().unwrap()).unwrap();
        assert_eq!(directory.permissions().mode() & 0o777, 0o700);
    }
}
