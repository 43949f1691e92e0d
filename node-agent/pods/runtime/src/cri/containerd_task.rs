//! Messages of containerd's own service for running containers, for what the CRI lacks.

use super::{Result, Runtime};
use skep_pods_plugins::grpc::rpc::{Call, Empty};
use std::time::Duration;
use tonic::Code;

/// containerd keeps the containers of the CRI in this namespace.
const NAMESPACE: Option<(&str, &str)> = Some(("containerd-namespace", "k8s.io"));
/// Time limit for each call that removes a lost task.
const LIMIT: Duration = Duration::from_secs(10);

/// Sends a signal to the first process of a container.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct KillRequest {
    /// Id of the container.
    #[prost(string, tag = "1")]
    pub container_id: String,
    /// Number of the signal.
    #[prost(uint32, tag = "3")]
    pub signal: u32,
}

impl Call for KillRequest {
    const PATH: &'static str = "/containerd.services.tasks.v1.Tasks/Kill";
    const METADATA: Option<(&'static str, &'static str)> = NAMESPACE;
    type Answer = Empty;
}

/// Removes the task of a container that does not run.
#[derive(Clone, PartialEq, Eq, prost::Message)]
struct DeleteRequest {
    #[prost(string, tag = "1")]
    container_id: String,
}

impl Call for DeleteRequest {
    const PATH: &'static str = "/containerd.services.tasks.v1.Tasks/Delete";
    const METADATA: Option<(&'static str, &'static str)> = NAMESPACE;
    type Answer = Empty;
}

impl Runtime {
    /// Removes a container or a sandbox. If its start was cancelled just after the shim had created it, containerd's CRI has lost the
    /// task, and would refuse the removal until its next start.
    pub(super) async fn remove_with_task<F>(&self, id: &str, remove: impl Fn() -> F) -> Result<()>
    where
        F: Future<Output = Result<()>>,
    {
        match remove().await {
            Err(error) if error.code == Code::FailedPrecondition => {
                let kill = KillRequest { container_id: id.to_owned(), signal: 9 };
                // The second attempt reports what is still wrong.
                let _ = self.containerd.call(kill, LIMIT).await;
                let _ = self.containerd.call(DeleteRequest { container_id: id.to_owned() }, LIMIT).await;
                remove().await
            }
            done => super::ignore_missing(done),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message as _;

    #[test]
    fn messages_have_the_field_numbers_of_the_api() {
        let request = KillRequest { container_id: "c".into(), signal: 10 };
        assert_eq!(request.encode_to_vec(), b"\x0a\x01c\x18\x0a");
    }
}
