//! Snapshots of real servers, and of the data of the first release.

use crate::fixture::{self, Process, program};
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_apiserver::encryption::{self, Settings};
use skep_apiserver::snapshots;
use skep_client::{Client, Collection, Config, Informer, ListOptions, WriteOptions};
use skep_pki::Pki;
use skep_store::Store;
use skep_testing::wait;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Runs an offline command.
async fn run(arguments: Vec<String>) -> Output {
    tokio::task::spawn_blocking(move || program().args(arguments).output().unwrap()).await.unwrap()
}

fn rehearsal(source: &Path, scratch: &Path) -> Command {
    let mut command = program();
    command
        .args(["snapshot", "rehearse", "-o", "json"])
        .arg(source)
        .arg("--data-dir")
        .arg(scratch.join("none"));
    command.env("TMPDIR", scratch);
    command
}

fn is_empty(dir: &Path) -> bool {
    dir.read_dir().unwrap().next().is_none()
}

/// A running server, which is killed on drop.
struct Server {
    _process: Process,
    client: Arc<dyn Client>,
    port: String,
}

impl Server {
    /// Starts a server and waits until it has created the cluster's initial objects.
    async fn start(data_dir: &Path, port: &str) -> Server {
        let mut command = fixture::server(data_dir, port);
        command.args(["--snapshot-interval=1h", "--snapshot-dir"]).arg(data_dir.with_file_name("regular"));
        let _process = Process::start(&mut command);
        let default = Collection::core("namespaces").object("default");
        let client =
            fixture::administrator(data_dir, async |client| client.get(&default).await.is_ok()).await;
        let url = Config::from_file(&data_dir.join("admin.kubeconfig")).unwrap().server;
        let port = url.rsplit(':').next().unwrap().to_owned();
        Server { _process, client: Arc::new(client), port }
    }
}

fn maps() -> Collection {
    Collection::core("configmaps").within("default")
}

async fn create(client: &Arc<dyn Client>, name: &str) -> Value {
    let body = json!({"metadata": {"name": name}, "data": {"name": name}});
    let created = client.create(&maps(), body, &WriteOptions::default()).await.unwrap().value();
    assert_eq!(created["metadata"]["name"], name);
    client.get(&maps().object(name)).await.unwrap().value()
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_of_a_restored_server_see_its_objects_and_no_later_ones() {
    let dir = tempfile::tempdir().unwrap();
    let (first, second) = (dir.path().join("first"), dir.path().join("second"));
    let file = dir.path().join("file").display().to_string();
    let command = |action: &str, data_dir: &Path| {
        let data_dir = data_dir.display().to_string();
        ["snapshot", action, &file, "--data-dir", &data_dir, "-o", "json"].map(str::to_owned).to_vec()
    };
    let server = Server::start(&first, "0").await;
    let client = server.client.clone();
    let mut before = Vec::new();
    for n in 0..20 {
        before.push(create(&client, &format!("before-{n}")).await);
    }
    // Others write meanwhile.
    let stop = Arc::new(AtomicBool::new(false));
    let busy = tokio::spawn({
        let (client, stop) = (client.clone(), stop.clone());
        async move {
            let mut count = 0;
            while !stop.load(Ordering::Relaxed) {
                create(&client, &format!("busy-{count}")).await;
                count += 1;
            }
        }
    });
    let saved = run(command("save", &first)).await;
    assert!(saved.status.success(), "{}", String::from_utf8_lossy(&saved.stderr));
    stop.store(true, Ordering::Relaxed);
    busy.await.unwrap();
    let saved: Value = serde_json::from_slice(&saved.stdout).unwrap();
    assert!(saved["objects"].as_u64().unwrap() > 20 && saved["caCertHash"].is_string(), "{saved}");
    let status: Value = serde_json::from_slice(&run(command("status", &first)).await.stdout).unwrap();
    assert_eq!(status, saved);

    let (regular, scratch) = (dir.path().join("regular"), tempfile::tempdir().unwrap());
    wait::until("there is a regular snapshot", async || snapshots::newest(&regular, None).is_ok()).await;
    let rehearsed = rehearsal(&regular, scratch.path()).output().unwrap();
    assert!(rehearsed.status.success() && is_empty(scratch.path()), "{rehearsed:?}");
    let report: Value = serde_json::from_slice(&rehearsed.stdout).unwrap();
    assert!(report["objects"].as_u64() > Some(50) && report["objectsRead"] == report["objects"], "{report}");

    let later = create(&client, "later").await;
    let revision: u64 = later["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap();
    let view = Informer::all(client.clone(), maps());
    wait::until("the client sees the last object", async || view.get("default", "later").is_some()).await;
    let one = ListOptions { limit: 1, ..ListOptions::default() };
    let token = client.list(&maps(), &one).await.unwrap().continue_token;
    assert!(token.is_some());
    let port = server.port.clone();
    drop(server);

    let restored = run(command("restore", &second)).await;
    assert!(restored.status.success(), "{}", String::from_utf8_lossy(&restored.stderr));
    // At the same address, so that clients go on with what they know.
    let server = Server::start(&second, &port).await;
    for expected in before {
        let name = expected["metadata"]["name"].as_str().unwrap();
        assert_eq!(server.client.get(&maps().object(name)).await.unwrap().value(), expected);
    }
    wait::until("the client forgets the last object", async || view.get("default", "later").is_none()).await;
    let new = create(&server.client, "new").await;
    wait::until("the client sees a new object", async || view.get("default", "new").is_some()).await;
    assert!(new["metadata"]["resourceVersion"].as_str().unwrap().parse::<u64>().unwrap() > revision);
    let refused =
        server.client.list(&maps(), &ListOptions { continue_token: token, ..one }).await.unwrap_err();
    assert!(refused.is_expired(), "{refused}");

    let again = run(command("restore", &second)).await;
    assert!(!again.status.success());
    assert!(String::from_utf8_lossy(&again.stderr).contains("move it away first"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_check_of_an_upgrade_fails_for_what_this_version_cannot_read() {
    let (dir, scratch) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let data = dir.path().join("data");
    let check = |port: &str, flags: &[&str], code: i32, text: &str| {
        let mut command = program();
        command.arg(format!("--check-upgrade=https://127.0.0.1:{port}")).arg("--data-dir").arg(&data);
        let ended = command.args(flags).env("TMPDIR", scratch.path()).output().unwrap();
        assert!(ended.status.code() == Some(code) && format!("{ended:?}").contains(text), "{ended:?}");
        assert!(is_empty(scratch.path()));
    };
    let server = Server::start(&data, "0").await;
    check(&server.port, &[], 0, "has read all");
    check(&server.port, &["--former-flag"], 2, "--former-flag");
    drop(server);
    let files = || {
        Command::new("tar")
            .arg("-cC")
            .arg(&data)
            .args(["--sort=name", "pki", "store"])
            .output()
            .unwrap()
            .stdout
    };
    let before = files();
    check("1", &[], 0, "has read all");
    assert!(!before.is_empty() && files() == before, "the check has changed the files of a stopped server");

    let settings = Settings { data_dir: data.clone(), configuration: None, reload: false };
    let (store, _) = encryption::open(&settings, skep_store::Config::new(data.join("store"))).await.unwrap();
    let value = r#"{"metadata":{"name":"a","namespace":"default"},"former":true}"#.into();
    let put = skep_store::Op::Put { key: "/registry/core/configmaps/default/a".into(), value };
    store.txn(skep_store::Txn { compare: Vec::new(), ops: vec![put] }).await.unwrap();
    store.shutdown().await;
    check("1", &[], 1, "cannot read 1 of the objects: core/configmaps/default/a");
    let server = Server::start(&data, "0").await;
    check(&server.port, &[], 1, "cannot read 1 of the objects: core/configmaps/default/a");
    create(&server.client, "afterwards").await;

    std::fs::write(data.join("store/format"), "skep-store 99\n").unwrap();
    check(&server.port, &[], 1, "99");
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_the_first_release_is_saved_and_restored() {
    let dir = tempfile::tempdir().unwrap();
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released.tar.xz");
    let unpacked = Command::new("tar").arg("-xJf").arg(archive).arg("-C").arg(dir.path()).status().unwrap();
    assert!(unpacked.success());
    Pki::open_or_create(&dir.path().join("pki"), Timestamp::now()).unwrap();
    let settings =
        |data_dir: &Path| Settings { data_dir: data_dir.to_owned(), configuration: None, reload: false };
    let (file, restored) = (dir.path().join("file"), dir.path().join("restored"));
    let saved = snapshots::save(&file, &settings(dir.path())).await.unwrap();
    assert!(saved.objects > 50 && !saved.objects_encrypted, "{saved:?}");
    snapshots::restore(&file, &restored, None).await.unwrap();

    let objects = |store: &Store| store.range(b"", b"", 0, None).unwrap().kvs;
    let old = Store::open(skep_store::Config::new(dir.path().join("store"))).await.unwrap();
    let config = skep_store::Config::new(restored.join("store"));
    let (new, _) = encryption::open(&settings(&restored), config).await.unwrap();
    assert_eq!(objects(&new), objects(&old));
    assert!(new.revision() > old.revision());
    new.shutdown().await;
    old.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rehearsal_that_fails_or_is_interrupted_says_so_and_leaves_nothing() {
    let (dir, scratch) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let [file, configuration, socket] = ["file", "kms.yaml", "kms.sock"].map(|name| dir.path().join(name));
    Pki::open_or_create(&dir.path().join("pki"), Timestamp::now()).unwrap();
    let settings = Settings { data_dir: dir.path().to_owned(), configuration: None, reload: false };
    let store = Store::open(skep_store::Config::new(dir.path().join("store"))).await.unwrap();
    let put = skep_store::Op::Put { key: "/registry/core/pods/default/cut".into(), value: "{".into() };
    store.txn(skep_store::Txn { compare: Vec::new(), ops: vec![put] }).await.unwrap();
    store.shutdown().await;
    snapshots::save(&file, &settings).await.unwrap();
    // The rehearsal waits for this service.
    let kms =
        json!({"apiVersion": "v2", "name": "absent", "endpoint": format!("unix://{}", socket.display())});
    let resources = json!([{"resources": ["secrets"], "providers": [{"kms": kms}]}]);
    let text = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration", "resources": resources});
    std::fs::write(&configuration, text.to_string()).unwrap();
    for signal in ["INT", "TERM", "HUP", "KILL"] {
        let mut command = rehearsal(&file, scratch.path());
        command.arg("--encryption-provider-config").arg(&configuration).stderr(std::process::Stdio::piped());
        let process = command.spawn().unwrap();
        let has_keys = |item: std::fs::DirEntry| item.path().join("temporary-server/pki").exists();
        wait::until("the keys are restored", async || {
            scratch.path().read_dir().unwrap().flatten().any(has_keys)
        })
        .await;
        Command::new("sh").args(["-c", &format!("kill -{signal} {}", process.id())]).status().unwrap();
        let ended = process.wait_with_output().unwrap();
        let is_clean = is_empty(scratch.path()) && ended.stderr.ends_with(b"interrupted\n");
        assert!(!ended.status.success() && is_clean == (signal != "KILL"), "{signal}: {ended:?}");
    }
    for (source, code, text) in [(&file, 3, "pods/default/cut"), (&configuration, 1, "not a snapshot")] {
        let ended = rehearsal(source, scratch.path()).output().unwrap();
        assert!(ended.status.code() == Some(code) && format!("{ended:?}").contains(text), "{ended:?}");
        assert!(is_empty(scratch.path()));
    }
}
