//! Users keep their cluster when they upgrade: this version opens the data of every release.
//!
//! Each archive in `released/` is named after the commit that wrote it, and is never changed. Its keys protect nothing.
//!
//! | file | content |
//! |---|---|
//! | `server/` | the data directory of a stopped server; only its keys in an archive that is only restored |
//! | `cluster.snapshot` | a snapshot of that server, in some archives |
//! | `encrypted.snapshot`, `backup.key` | an encrypted snapshot and its key, in one archive of each release since 0.3.0 |
//! | `manifests/` | the manifests folder of that server, since 0.3.0 |
//! | `objects.yaml` | the manifests that were applied |
//! | `expected.json` | a list of objects as that server returned them, without `managedFields` |
//!
//! The certificates may expire: the server renews its own when it starts, and rustls does not check the dates of a trusted CA.

use crate::fixture::{self, Process};
use http::Method;
use serde_json::{Value, json};
use skep_apiserver::rotation;
use skep_client::{Client, Collection, Config, HttpClient, WriteOptions};
use skep_pki::Pki;
use skep_testing::wait;
use std::fs;
use std::path::Path;
use std::process::Command;

/// How the data of an archive is opened.
#[derive(Clone, Copy)]
enum Opening {
    Start,
    Recover,
    Restore,
    Decrypt,
}

/// One test for each row: the archive, how it is opened, and the number of expected objects.
macro_rules! cases {
    ($($name:ident: $archive:literal, $opening:ident, $objects:literal;)*) => {$(
        #[tokio::test]
        async fn $name() {
            check($archive, Opening::$opening, $objects).await;
        }
    )*};
}

cases! {
    plain_data_of_the_first_release_opens: "4c1c026", Start, 51;
    encrypted_data_of_the_second_release_opens: "2f58f2da", Start, 18;
    a_snapshot_of_the_second_release_is_restored: "2f58f2da", Restore, 18;
    one_of_three_servers_of_the_second_release_is_recovered: "2f58f2da-servers", Recover, 20;
    data_of_0_2_0_opens_during_a_rotation: "c648a923", Start, 22;
    a_snapshot_of_0_2_0_is_restored_during_a_rotation: "c648a923", Restore, 22;
    data_of_0_3_0_opens: "19c35eac", Start, 24;
    a_snapshot_of_0_3_0_is_restored: "19c35eac", Restore, 24;
    an_encrypted_snapshot_of_0_3_0_is_restored: "19c35eac", Decrypt, 24;
    data_of_0_4_0_opens: "40428a6c", Start, 24;
    a_snapshot_of_0_4_0_is_restored: "40428a6c", Restore, 24;
    an_encrypted_snapshot_of_0_4_0_is_restored: "40428a6c-encrypted", Decrypt, 24;
}

fn program(arguments: &[&str], data_dir: &Path) -> Command {
    let mut command = fixture::program();
    command.args(arguments).arg("--data-dir").arg(data_dir);
    command
}

fn run(command: &mut Command) {
    assert!(command.status().unwrap().success(), "{command:?}");
}

/// Starts a server and waits until it is ready.
async fn start(data_dir: &Path) -> (Process, HttpClient) {
    let kubeconfig = data_dir.join("admin.kubeconfig");
    // The client must not connect to the address of the released server.
    let released = fs::read(&kubeconfig).ok();
    // Controllers would change the objects, and connect to the nodes in the data for their metrics.
    let flags = ["--controllers=", "--scheduler=false"];
    // Without a folder, the server leaves the record of the manifests as it is.
    let mut server = Process::start(fixture::server(data_dir, "0").args(flags).arg("--manifests-dir="));
    let client = wait::value("the server is ready", async || {
        assert_eq!(server.child.try_wait().unwrap(), None, "the server has ended");
        if fs::read(&kubeconfig).ok() == released {
            return None;
        }
        let config = Config::from_file(&kubeconfig).ok()?;
        assert!(config.server.starts_with("https://127.0.0.1:"), "{}", config.server);
        let client = HttpClient::new(&config, "test").unwrap();
        client.send(Method::GET, "/readyz", "", Default::default()).await.ok()?;
        Some(client)
    })
    .await;
    (server, client)
}

/// The path of an object in the API.
fn path_of(object: &Value) -> String {
    let (version, metadata) = (object["apiVersion"].as_str().unwrap(), &object["metadata"]);
    let root = if version.contains('/') { "apis" } else { "api" };
    let scope = metadata["namespace"].as_str().map(|name| format!("/namespaces/{name}")).unwrap_or_default();
    let resource = match object["kind"].as_str().unwrap() {
        "Ingress" => "ingresses".to_owned(),
        "NetworkPolicy" => "networkpolicies".to_owned(),
        kind => kind.to_lowercase() + "s",
    };
    format!("/{root}/{version}{scope}/{resource}/{}", metadata["name"].as_str().unwrap())
}

async fn assert_unchanged(client: &HttpClient, objects: &[Value]) {
    for object in objects {
        let path = path_of(object);
        let mut found = client.json(Method::GET, &path, "", None).await.expect(&path);
        found["metadata"].as_object_mut().unwrap().remove("managedFields");
        assert_eq!(&found, object, "{path}");
    }
}

fn read_json(file: &Path) -> Option<Value> {
    Some(serde_json::from_slice(&fs::read(file).ok()?).unwrap())
}

/// The trusted CAs, and the keys of service account tokens.
fn keys(data_dir: &Path) -> (String, Vec<Vec<u8>>) {
    let pki = Pki::open(&data_dir.join("pki")).unwrap();
    (pki.ca_pem().to_owned(), pki.service_account_keys().unwrap())
}

async fn check(archive: &str, opening: Opening, count: usize) {
    let dir = tempfile::tempdir().unwrap();
    let archive = format!("{}/tests/released/{archive}.tar.xz", env!("CARGO_MANIFEST_DIR"));
    run(Command::new("tar").arg("-xJf").arg(archive).arg("-C").arg(dir.path()));
    let expected = read_json(&dir.path().join("expected.json")).unwrap();
    let objects = expected["items"].as_array().unwrap();
    assert_eq!(objects.len(), count);
    let data_dir = dir.path().join("server");
    let key_files = || {
        ["ca.crt", "ca.key", "sa.key"]
            .map(|name| fs::read_to_string(data_dir.join("pki").join(name)).unwrap())
    };
    let released_keys = (key_files(), keys(&data_dir));
    let rotated = read_json(&data_dir.join("pki/rotation.json")).unwrap_or_else(|| json!({"version": 0}));

    match opening {
        Opening::Start => {}
        Opening::Recover => run(&mut program(&["recover"], &data_dir)),
        Opening::Restore => {
            fs::remove_dir_all(&data_dir).unwrap();
            run(program(&["snapshot", "restore"], &data_dir).arg(dir.path().join("cluster.snapshot")));
        }
        Opening::Decrypt => {
            fs::remove_dir_all(&data_dir).unwrap();
            let mut restore = program(&["snapshot", "restore"], &data_dir);
            let without_key = restore.arg(dir.path().join("encrypted.snapshot")).output().unwrap();
            let error = String::from_utf8_lossy(&without_key.stderr);
            assert!(!without_key.status.success() && error.contains("snapshot-key-file"), "{error}");
            run(restore.arg("--snapshot-key-file").arg(dir.path().join("backup.key")));
        }
    }
    // Otherwise packages would not start this version, whether the server is stopped or runs.
    run(program(&["--check-upgrade", "https://127.0.0.1:1"], &data_dir).env("TMPDIR", dir.path()));
    let (server, client) = start(&data_dir).await;
    assert_unchanged(&client, objects).await;
    let kubeconfig = data_dir.join("admin.kubeconfig");
    let url = Config::from_file(&kubeconfig).unwrap().server;
    run(program(&["--check-upgrade", &url], &data_dir).env("TMPDIR", dir.path()));
    let manifests = dir.path().join("manifests");
    if manifests.exists() {
        let (namespace, name) = skep_manifests::RECORD;
        let map = client.get(&Collection::core("configmaps").within(namespace).object(name)).await.unwrap();
        let status = skep_manifests::status(&manifests, skep_manifests::Record::read(&map), false);
        let summary = Some(format!("1 applied from {}", manifests.display()));
        assert_eq!(status, skep_manifests::FolderStatus { summary, ..Default::default() });
    }
    let secrets = Collection::core("secrets").within("kept");
    let new = json!({"metadata": {"name": "new"}, "data": {"a": "Yg=="}});
    client.create(&secrets, new.clone(), &WriteOptions::default()).await.unwrap();
    drop((client, server));
    // The next server may get the same port, and would then not change the file.
    fs::remove_file(kubeconfig).unwrap();

    let (_server, client) = start(&data_dir).await;
    assert_unchanged(&client, objects).await;
    assert_eq!(client.get(&secrets.object("new")).await.unwrap().value()["data"], new["data"]);
    assert_eq!((key_files(), keys(&data_dir)), released_keys);
    let progress = client.json(Method::GET, rotation::PATH, "", None).await.unwrap();
    assert_eq!((&progress["version"], &progress["step"]), (&rotated["version"], &rotated["step"]));
}
