//! Tests of all archive formats with a real containerd. They require root and the package containerd.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use flate2::Compression;
use flate2::write::GzEncoder;
use k8s_cri::v1::image_service_client::ImageServiceClient;
use k8s_cri::v1::{Image, ListImagesRequest};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use skep_archives::import;
use skep_testing::wait;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

struct Containerd {
    dir: TempDir,
    process: Child,
}

impl Drop for Containerd {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Containerd {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let config = format!(
            r#"version = 2
root = {:?}
state = {:?}
oom_score = 0
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.tracing.processor.v1.otlp", "io.containerd.nri.v1.nri"]
[grpc]
  address = {:?}
[ttrpc]
  address = {:?}
[plugins."io.containerd.grpc.v1.cri"]
  disable_apparmor = true
  stream_server_address = "127.0.0.1"
  stream_server_port = "0"
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = {:?}
    conf_dir = {:?}
"#,
            at("root"),
            at("state"),
            at("socket"),
            at("ttrpc"),
            at("cni"),
            at("cni"),
        );
        std::fs::write(at("config.toml"), config).unwrap();
        let log = std::fs::File::create(at("log")).unwrap();
        let mut start = Command::new("containerd");
        start.arg("--config").arg(at("config.toml")).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        let process = start.spawn().expect("cannot run containerd; install the package containerd");
        let out = Self { dir, process };
        let answers = wait::within(wait::LIMIT, || out.ctr(&["version"]).status.success());
        assert!(answers, "containerd does not answer: {}", std::fs::read_to_string(out.path("log")).unwrap());
        out
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn endpoint(&self) -> String {
        format!("unix://{}", self.path("socket").display())
    }

    fn ctr(&self, arguments: &[&str]) -> std::process::Output {
        let mut ctr = Command::new("ctr");
        ctr.arg("--address").arg(self.path("socket")).args(["--namespace", "k8s.io"]).args(arguments);
        ctr.output().expect("cannot run ctr; install the package containerd")
    }

    /// An image in the CRI's list, which is updated asynchronously.
    async fn find_image(&self, name: &str) -> Image {
        let channel = containerd_client::connect(self.path("socket")).await.unwrap();
        let mut images = ImageServiceClient::new(channel);
        let find = async || {
            let all = images.list_images(ListImagesRequest::default()).await.unwrap().into_inner().images;
            all.into_iter().find(|image| image.repo_tags.iter().any(|tag| tag == name))
        };
        wait::value(&format!("the CRI lists {name}"), find).await
    }

    /// Runs containerd's garbage collection; returns whether an image is still complete.
    fn is_complete_after_garbage_collection(&self, name: &str) -> bool {
        assert!(self.ctr(&["leases", "create", "--id", "mine"]).status.success());
        assert!(self.ctr(&["leases", "delete", "--sync", "mine"]).status.success());
        let check = self.ctr(&["images", "check", &format!("name=={name}")]);
        let text = String::from_utf8_lossy(&check.stdout).into_owned();
        text.contains(name) && text.contains("complete (") && !text.contains("incomplete")
    }
}

fn sum(bytes: &[u8]) -> String {
    digest(&SHA256, bytes).as_ref().iter().map(|b| format!("{b:02x}")).collect()
}

fn pack(files: &[(String, Vec<u8>)]) -> Vec<u8> {
    let mut out = tar::Builder::new(Vec::new());
    for (path, bytes) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        header.set_mode(0o644);
        out.append_data(&mut header, path, bytes.as_slice()).unwrap();
    }
    out.into_inner().unwrap()
}

fn zip(bytes: &[u8]) -> Vec<u8> {
    let mut out = GzEncoder::new(Vec::new(), Compression::fast());
    out.write_all(bytes).unwrap();
    out.finish().unwrap()
}

/// A layer with one file, large enough for several chunks, and the configuration of its image.
fn image(text: &str) -> (Vec<u8>, Vec<u8>) {
    let layer = pack(&[("greeting".to_owned(), text.repeat(500_000).into_bytes())]);
    let config = json!({
        "architecture": if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" }, "os": "linux",
        "config": {}, "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{}", sum(&layer))]},
    });
    (layer, config.to_string().into_bytes())
}

fn descriptor(kind: &str, bytes: &[u8]) -> Value {
    json!({"mediaType": kind, "digest": format!("sha256:{}", sum(bytes)), "size": bytes.len()})
}

/// An archive in the OCI layout, as written by `skopeo`, `podman` and `docker buildx`.
fn oci(name: &str, text: &str) -> Vec<(String, Vec<u8>)> {
    let (layer, config) = image(text);
    let layer = zip(&layer);
    let manifest = json!({
        "schemaVersion": 2, "config": descriptor("application/vnd.oci.image.config.v1+json", &config),
        "layers": [descriptor("application/vnd.oci.image.layer.v1.tar+gzip", &layer)],
    });
    let manifest = manifest.to_string().into_bytes();
    let mut entry = descriptor("application/vnd.oci.image.manifest.v1+json", &manifest);
    entry["annotations"] = json!({"org.opencontainers.image.ref.name": name});
    let index = json!({"schemaVersion": 2, "manifests": [entry]}).to_string().into_bytes();
    let blob = |bytes: Vec<u8>| (format!("blobs/sha256/{}", sum(&bytes)), bytes);
    let layout = (String::from("oci-layout"), br#"{"imageLayoutVersion": "1.0.0"}"#.to_vec());
    vec![blob(layer), blob(config), blob(manifest), ("index.json".to_owned(), index), layout]
}

/// An archive as written by `docker save` before version 25.
fn docker(names: &[&str], text: &str) -> Vec<(String, Vec<u8>)> {
    let (layer, config) = image(text);
    let list = json!([{"Config": "c.json", "RepoTags": names, "Layers": ["l/layer.tar"]}]);
    let list = list.to_string().into_bytes();
    vec![("l/layer.tar".to_owned(), layer), ("c.json".to_owned(), config), ("manifest.json".to_owned(), list)]
}

fn write(at: &Path, bytes: &[u8]) -> PathBuf {
    std::fs::write(at, bytes).unwrap();
    at.to_owned()
}

#[tokio::test]
async fn imports_all_archive_formats() {
    let containerd = Containerd::start();
    let endpoint = containerd.endpoint();
    let plain = write(&containerd.path("a.tar"), &pack(&oci("example.com/team/app:1", "hello ")));
    assert_eq!(import(&endpoint, &plain).await.unwrap(), ["example.com/team/app:1"]);
    let zipped = pack(&docker(&["busybox:1", "localhost/box:2"], "other "));
    let zipped = write(&containerd.path("b.tar.gz"), &zip(&zipped));
    let names = ["docker.io/library/busybox:1", "localhost/box:2"];
    assert_eq!(import(&endpoint, &zipped).await.unwrap(), names);
    for name in names.into_iter().chain(["example.com/team/app:1"]) {
        let image = containerd.find_image(name).await;
        assert!(image.size > 0 && image.id.starts_with("sha256:"), "{image:?}");
        assert!(containerd.is_complete_after_garbage_collection(name), "{name}");
        let line =
            String::from_utf8(containerd.ctr(&["images", "ls", &format!("name=={name}")]).stdout).unwrap();
        assert!(line.contains("io.cri-containerd.pinned=pinned"), "{line}");
    }
    // A changed archive replaces the image; an unchanged one is not read.
    let before = containerd.find_image("example.com/team/app:1").await.id;
    write(&plain, &pack(&oci("example.com/team/app:1", "hello again ")));
    import(&endpoint, &plain).await.unwrap();
    let deadline = Instant::now() + Duration::from_secs(30);
    while containerd.find_image("example.com/team/app:1").await.id == before {
        assert!(Instant::now() < deadline, "the image was not replaced");
    }
    let file = std::fs::File::options().write(true).open(&plain).unwrap();
    let (length, changed) = (file.metadata().unwrap().len(), file.metadata().unwrap().modified().unwrap());
    file.set_len(0).unwrap();
    file.set_len(length).unwrap();
    file.set_modified(changed).unwrap();
    assert_eq!(import(&endpoint, &plain).await.unwrap(), ["example.com/team/app:1"]);
}

#[tokio::test]
async fn invalid_archive_changes_nothing() {
    let containerd = Containerd::start();
    let endpoint = containerd.endpoint();
    let complete = oci("example.com/a:1", "hello ");
    let mut damaged = complete.clone();
    damaged[0].1[100] ^= 1;
    let incomplete: Vec<_> = complete[1..].to_vec();
    let nameless = oci("1", "hello ");
    let packed = pack(&complete);
    let rows: [(&str, Vec<u8>, &str); 6] = [
        ("damaged", pack(&damaged), "is damaged"),
        ("lacking", pack(&incomplete), "a part of example.com/a:1 is missing"),
        ("nameless", pack(&nameless), "no image names"),
        ("cut", packed[..packed.len() / 3].to_vec(), "cannot read the archive"),
        ("other", pack(&[("a.txt".to_owned(), b"a".to_vec())]), "not an image archive"),
        ("zstd", vec![0x28, 0xb5, 0x2f, 0xfd, 0, 0], "decompress the archive first"),
    ];
    for (name, bytes, why) in rows {
        let archive = write(&containerd.path(&format!("{name}.tar")), &bytes);
        let error = import(&endpoint, &archive).await.unwrap_err();
        assert!(error.is_final() && error.to_string().contains(why), "{name}: {error}");
    }
    assert_eq!(String::from_utf8(containerd.ctr(&["images", "ls", "-q"]).stdout).unwrap(), "");
    let leases = String::from_utf8(containerd.ctr(&["leases", "ls", "-q"]).stdout).unwrap();
    assert_eq!(leases, "", "the lease is deleted");
}

#[tokio::test]
async fn unreachable_containerd_is_not_final() {
    let error = import("unix:///nonexistent/socket", Path::new("/dev/null")).await.unwrap_err();
    assert!(!error.is_final() && error.to_string().contains("/nonexistent/socket"), "{error}");
}
