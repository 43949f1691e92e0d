//! A test that takes all file descriptors of its process, so it has a program of its own.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use crate::common;

use common::isolated;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::{Value, json};
use skep_macros::dyn_async;
use skep_pod_interfaces::veth::Sources;
use skep_pod_interfaces::{Attachment, Config, Dataplane, Network};
use skep_testing::wait;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

struct NoPrograms;

#[dyn_async]
impl Dataplane for NoPrograms {
    fn attach(&self, _: &Attachment) -> Result<(), String> {
        Ok(())
    }

    fn detach(&self, _: u32) -> Result<(), String> {
        Ok(())
    }

    fn queue(&self, _: u32, _: bool) -> Result<(), String> {
        Ok(())
    }
}

async fn connect(socket: &Path) -> UnixStream {
    wait::value("the CNI socket", async || UnixStream::connect(socket).await.ok()).await
}

/// Asks whether the network is ready.
async fn status(mut stream: UnixStream) -> Value {
    stream.write_all(json!({"command": "STATUS"}).to_string().as_bytes()).await.unwrap();
    stream.shutdown().await.unwrap();
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await.unwrap();
    serde_json::from_slice(&answer).unwrap()
}

#[test]
fn requests_are_answered_after_a_shortage_of_file_descriptors() {
    isolated(async |_| {
        let dir = tempfile::tempdir().unwrap();
        let config = Config {
            data_dir: dir.path().to_owned(),
            socket: dir.path().join("cni.sock"),
            conf_dir: dir.path().join("net.d"),
            bin_dir: dir.path().join("bin"),
            node: Sources::default(),
            uplink: None,
        };
        let socket = config.socket.clone();
        Network::open(config, Arc::new(NoPrograms)).unwrap().spawn();
        assert_eq!(status(connect(&socket).await).await["error"]["code"], 50, "there is no pod CIDR");
        // Meanwhile the first check of routes ends, which has a socket open.
        tokio::time::sleep(Duration::from_millis(20)).await;
        let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, most.min(256), most).unwrap();
        let mut files: Vec<File> = std::iter::from_fn(|| File::open("/dev/null").ok()).collect();
        // One is left for this end of the connection, and none for the other.
        files.pop();
        let waiting = UnixStream::connect(&socket).await.unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
        drop(files);
        assert_eq!(status(waiting).await["error"]["code"], 50);
    });
}
