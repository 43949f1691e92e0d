//! Creates containers. The generated messages lack the field `image_sub_path` of mounts, so the request is put together here: in protobuf,
//! the fields of a message can be appended to another one.

use super::{CriError, Result, Runtime, SANDBOX};
use k8s_cri::v1 as cri;
use prost::Message;
use skep_pods_plugins::grpc::rpc::Call;
use std::mem::take;
use std::time::Instant;

/// `CreateContainerRequest`.
#[derive(Clone, PartialEq, Message)]
struct Request {
    #[prost(string, tag = "1")]
    sandbox: String,
    #[prost(bytes = "vec", tag = "2")]
    config: Vec<u8>,
    #[prost(message, required, tag = "3")]
    sandbox_config: cri::PodSandboxConfig,
}

impl Call for Request {
    const PATH: &'static str = "/runtime.v1.RuntimeService/CreateContainer";
    type Answer = cri::CreateContainerResponse;
}

/// A part of `ContainerConfig`.
#[derive(Clone, PartialEq, Message)]
struct Mounts {
    #[prost(bytes = "vec", repeated, tag = "7")]
    mounts: Vec<Vec<u8>>,
}

/// A part of `Mount`.
#[derive(Clone, PartialEq, Message)]
struct SubPath {
    #[prost(string, tag = "10")]
    image_sub_path: String,
}

/// Encodes a configuration. The `host_path` of an image's mount becomes the path within that image.
fn encode(mut config: cri::ContainerConfig) -> Vec<u8> {
    let encode_mount = |mut mount: cri::Mount| {
        let image_sub_path = if mount.image.is_some() { take(&mut mount.host_path) } else { String::new() };
        [mount.encode_to_vec(), SubPath { image_sub_path }.encode_to_vec()].concat()
    };
    let mounts = take(&mut config.mounts).into_iter().map(encode_mount).collect();
    [config.encode_to_vec(), Mounts { mounts }.encode_to_vec()].concat()
}

impl Runtime {
    /// Creates a container in a sandbox; returns its id.
    pub async fn create_container(
        &self,
        sandbox: &str,
        config: cri::ContainerConfig,
        sandbox_config: cri::PodSandboxConfig,
    ) -> Result<String> {
        let request = Request { sandbox: sandbox.into(), config: encode(config), sandbox_config };
        let began = Instant::now();
        let done = self.containerd.call(request, SANDBOX.unwrap_or_default()).await;
        self.operations.count("create_container", began.elapsed(), done.is_err());
        done.map(|created| created.container_id).map_err(|error| CriError {
            call: "CreateContainer",
            message: error.to_string(),
            code: error.code,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_path_within_an_image_is_never_sent_as_one_of_the_node() {
        let of_node = cri::Mount { host_path: "/srv".into(), ..cri::Mount::default() };
        let of_image = cri::Mount {
            host_path: "etc".into(),
            image: Some(cri::ImageSpec::default()),
            ..cri::Mount::default()
        };
        let mut config =
            cri::ContainerConfig { mounts: vec![of_node, of_image], tty: true, ..Default::default() };
        let sent = encode(config.clone());
        config.mounts[1].host_path.clear();
        assert_eq!(cri::ContainerConfig::decode(&sent[..]).unwrap(), config);
        assert!(sent.ends_with(b"\x52\x03etc"));
    }
}
