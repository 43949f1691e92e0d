//! Snapshots of real stores with their keys.

use super::*;
use crate::Handlers;
use crate::encryption::{self, Settings};
use crate::server::Limits;
use crate::tests::test_server_with;
use http::Request;
use http_body_util::BodyExt;
use jiff::Timestamp;
use skep_pki::Pki;
use skep_registry::hooks::full;
use skep_store::{Config, KeyValue, Op, Store, Txn};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use tempfile::TempDir;

pub(super) const SECRET: &str = "the password is swordfish";

/// A store with objects, and the keys of its cluster.
pub(super) struct Cluster {
    pub(super) store: Store,
    pub(super) settings: Settings,
    _dir: TempDir,
}

/// Reads the objects of a store.
fn objects(store: &Store) -> Vec<KeyValue> {
    store.range(b"", b"", 0, None).unwrap().kvs
}

pub(super) async fn put(store: &Store, key: String, value: &str) {
    let op = Op::Put { key: key.into(), value: value.to_owned().into() };
    store.txn(Txn { compare: Vec::new(), ops: vec![op] }).await.unwrap();
}

impl Cluster {
    /// With an EncryptionConfiguration, if one is given.
    pub(super) async fn start(configuration: Option<&str>) -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("encryption.yaml");
        if let Some(text) = configuration {
            fs::write(&path, text).unwrap();
        }
        let configuration = configuration.map(|_| path);
        let settings = Settings { data_dir: dir.path().join("data"), configuration, reload: false };
        Pki::open_or_create(&settings.data_dir.join("pki"), Timestamp::now()).unwrap();
        let store = open(&settings).await;
        for n in 0..40 {
            put(&store, format!("/registry/core/secrets/default/{n}"), &SECRET.repeat(100)).await;
            put(&store, format!("/registry/core/configmaps/default/{n}"), &n.to_string()).await;
        }
        put(&store, "/skep/other".to_owned(), "not an object").await;
        Cluster { store, settings, _dir: dir }
    }

    pub(super) fn objects(&self) -> u64 {
        objects(&self.store).len() as u64 - 1
    }

    pub(super) async fn stop(self) {
        self.store.shutdown().await;
    }

    async fn save(&self, path: &Path) -> SnapshotInfo {
        write(path, of_server(&self.store, &self.settings).await.unwrap()).await.unwrap()
    }
}

pub(super) async fn open(settings: &Settings) -> Store {
    encryption::open(settings, Config::new(settings.data_dir.join("store"))).await.unwrap().0
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_alone_restores_data_and_keys() {
    let aesgcm = "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\n\
        resources: [{resources: [secrets], providers: [{aesgcm: {keys: [{name: a, secret: c2VjcmV0IGlzIHNlY3VyZQ==}]}}]}]";
    for configuration in [None, Some(aesgcm)] {
        let (cluster, target) = (Cluster::start(configuration).await, tempfile::tempdir().unwrap());
        let file = target.path().join("file");
        fs::write(&file, "a key").unwrap();
        let refused = write(&file, of_server(&cluster.store, &cluster.settings).await.unwrap()).await;
        assert!(refused.is_err() && fs::read(&file).unwrap() == b"a key");
        fs::write(&file, "SKEPBKUP, an older snapshot").unwrap();
        let info = cluster.save(&file).await;
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!((info.objects, info.revision), (80, cluster.store.revision()));
        assert!(info.objects_encrypted && !info.keys_encrypted && info.ca_cert_hash.starts_with("sha256:"));
        let content = fs::read(&file).unwrap();
        assert!(info.size == content.len() as u64 && check(&file).unwrap() == info);
        assert!(!content.windows(SECRET.len()).any(|part| part == SECRET.as_bytes()));
        let expected = objects(&cluster.store);
        let pki = |settings: &Settings| Pki::open(&settings.data_dir.join("pki")).unwrap();
        let keys = pki(&cluster.settings).export(Timestamp::now()).unwrap();

        // A stopped server gives the same.
        let settings = cluster.settings.clone();
        cluster.store.shutdown().await;
        let offline = save(&target.path().join("offline"), &settings).await.unwrap();
        assert_eq!((offline.objects, offline.revision), (info.objects, info.revision));

        for file in ["file", "offline"] {
            let data_dir = target.path().join(format!("{file}-restored"));
            let restored = restore(&target.path().join(file), &data_dir, None).await.unwrap();
            assert_eq!(restored.configuration.is_some(), configuration.is_some());
            let settings = Settings { data_dir, configuration: restored.configuration, reload: false };
            assert!(pki(&settings).export(Timestamp::now()).unwrap() == keys);
            let store = open(&settings).await;
            assert_eq!(objects(&store), expected);
            assert!(store.revision() > info.revision + 1_000_000_000);
            store.shutdown().await;
            let again = restore(&target.path().join(file), &settings.data_dir, None).await.unwrap_err();
            assert!(matches!(again, SnapshotError::Occupied(_)), "{again}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_and_foreign_files_are_refused_before_anything_is_changed() {
    let (cluster, target) = (Cluster::start(None).await, tempfile::tempdir().unwrap());
    let (file, data_dir) = (target.path().join("file"), target.path().join("data"));
    cluster.save(&file).await;
    cluster.stop().await;
    let good = fs::read(&file).unwrap();
    let restored = async |content: &[u8]| {
        fs::write(&file, content).unwrap();
        let error = restore(&file, &data_dir, None).await.unwrap_err();
        assert!(!data_dir.exists(), "{error}");
        error
    };
    for at in [12, 16, 200, good.len() / 2, good.len() - 33, good.len() - 1] {
        let mut damaged = good.clone();
        damaged[at] ^= 1;
        let error = restored(&damaged).await;
        assert!(matches!(error, SnapshotError::Damaged { .. }), "byte {at}: {error}");
    }
    for len in [10, 16, 300, good.len() / 2, good.len() - 1] {
        let error = restored(&good[..len]).await;
        assert!(matches!(error, SnapshotError::Damaged { .. }), "{len} bytes: {error}");
    }
    let longer = restored(&[&good[..], b"x"].concat()).await;
    assert!(matches!(longer, SnapshotError::Damaged { .. }), "{longer}");
    let mut newer = good.clone();
    newer[8] = 2;
    let error = restored(&newer).await;
    assert!(matches!(error, SnapshotError::Newer { found: 2, supported: 1, .. }), "{error}");
    for other in [&b""[..], b"SKEP", b"something else that is longer"] {
        let error = restored(other).await;
        assert!(matches!(error, SnapshotError::Foreign(_)), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_restore_leaves_no_server_and_can_be_repeated() {
    let (cluster, target) = (Cluster::start(None).await, tempfile::tempdir().unwrap());
    let (file, data_dir) = (target.path().join("file"), target.path().join("data"));
    cluster.save(&file).await;
    let expected = objects(&cluster.store);
    cluster.stop().await;
    // The store is complete except for its last step, and somebody has tried to start the server.
    restore(&file, &data_dir, None).await.unwrap();
    let store = data_dir.join("store");
    fs::rename(store.join("format"), store.join("restore")).unwrap();
    fs::remove_dir_all(data_dir.join("pki")).unwrap();
    Pki::open_or_create(&data_dir.join("pki"), Timestamp::now()).unwrap();
    let settings = Settings { data_dir: data_dir.clone(), configuration: None, reload: false };
    let refused = encryption::open(&settings, Config::new(&store)).await.map(drop).unwrap_err();
    assert!(refused.to_string().contains("run the restore again"), "{refused}");

    restore(&file, &data_dir, None).await.unwrap();
    let store = open(&settings).await;
    assert_eq!(objects(&store), expected);
    store.shutdown().await;
    assert!(matches!(recover(&settings).await, Err(SnapshotError::Impossible(_))), "it never had others");
    let empty = Settings { data_dir: target.path().join("missing"), ..settings };
    assert!(matches!(recover(&empty).await, Err(SnapshotError::Empty(_))));
    assert!(!empty.data_dir.exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_api_sends_snapshots_to_those_who_may_read_them() {
    let (cluster, target) = (Cluster::start(None).await, tempfile::tempdir().unwrap());
    let mut handlers = Handlers::default();
    let handler = SnapshotHandler { store: cluster.store.clone(), settings: cluster.settings.clone() };
    handlers.prefix(PATH, Arc::new(handler));
    let site = test_server_with(Limits::default(), handlers).await;
    let send = |method: &str, path: &str, user: &str| {
        let request = Request::builder().method(method).uri(path).header("user", user);
        site.raw(request.body(full("")).unwrap())
    };
    let answer = send("GET", PATH, "admin").await;
    assert_eq!(answer.status(), 200);
    let content = answer.into_body().collect().await.unwrap().to_bytes();
    let file = target.path().join("file");
    fs::write(&file, content).unwrap();
    assert_eq!(check(&file).unwrap().objects, cluster.objects());
    assert_eq!(send("GET", PATH, "nobody").await.status(), 403);
    assert_eq!(send("POST", PATH, "admin").await.status(), 405);
    assert_eq!(send("GET", "/skep/v1/snapshots", "admin").await.status(), 404);
    cluster.stop().await;
}
