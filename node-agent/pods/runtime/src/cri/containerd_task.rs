//! Messages of containerd's own service for running containers, for what the CRI lacks.

use skep_pods_plugins::grpc::rpc::{Call, Empty};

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
    // containerd keeps the containers of the CRI in this namespace.
    const METADATA: Option<(&'static str, &'static str)> = Some(("containerd-namespace", "k8s.io"));
    type Answer = Empty;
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
