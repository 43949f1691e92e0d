//! Tests with real stores, key files and a key management service on a Unix socket.

mod backup;
mod kms;
mod wire;

use super::*;
use kms::Service;
use skep_store::{Config, Op, Txn};
use std::fs;
use std::path::Path;
use tempfile::TempDir;

const SECRET: &str = "the password is swordfish";
const NO_WAIT: Duration = Duration::ZERO;

fn settings(dir: &Path, configuration: Option<&str>) -> Settings {
    let path = dir.join("encryption.yaml");
    if let Some(text) = configuration {
        let head = "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\n";
        fs::write(&path, format!("{head}resources: [{{resources: [secrets], providers: [{text}]}}]"))
            .unwrap();
    }
    Settings { data_dir: dir.to_owned(), configuration: configuration.map(|_| path), reload: true }
}

/// A provider with a secret of 32 bytes, in YAML.
fn aesgcm(name: &str) -> String {
    use base64::Engine;
    let secret = base64::engine::general_purpose::STANDARD.encode(name.repeat(32));
    format!("{{aesgcm: {{keys: [{{name: {name}, secret: {secret}}}]}}}}")
}

fn config(dir: &Path) -> Config {
    Config { segment_bytes: 64 << 10, checkpoint_bytes: 128 << 10, ..Config::new(dir.join("store")) }
}

fn key(n: usize) -> Vec<u8> {
    format!("/registry/core/secrets/default/{n}").into_bytes()
}

async fn put(store: &Store, n: usize) {
    let op = Op::Put { key: key(n).into(), value: SECRET.repeat(40).into() };
    store.txn(Txn { compare: Vec::new(), ops: vec![op] }).await.unwrap();
}

/// Opens the store, checks the Secrets that are there, writes all again and closes it.
async fn use_store(settings: &Settings) -> Result<(), EncryptionError> {
    let (store, _) = open(settings, config(&settings.data_dir)).await?;
    for n in 0..200 {
        if let Some(found) = store.get(&key(n)) {
            assert_eq!(found.value, SECRET.repeat(40).as_bytes());
        }
        put(&store, n).await;
    }
    store.shutdown().await;
    Ok(())
}

/// Whether a file below `dir` holds the Secret.
fn is_readable(dir: &Path) -> bool {
    fs::read_dir(dir).unwrap().any(|item| {
        let path = item.unwrap().path();
        match path.is_dir() {
            true => is_readable(&path),
            // The database's threads can remove files for a moment after it was closed.
            false => fs::read(&path)
                .is_ok_and(|text| text.windows(SECRET.len()).any(|part| part == SECRET.as_bytes())),
        }
    })
}

fn key_file(dir: &TempDir) -> KeyFile {
    KeyFile::read(dir.path()).unwrap().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn secrets_of_a_new_server_are_encrypted_and_need_the_key_file() {
    let dir = tempfile::tempdir().unwrap();
    let settings = settings(dir.path(), None);
    use_store(&settings).await.unwrap();
    use_store(&settings).await.unwrap();
    assert!(!is_readable(dir.path()));
    let before = key_file(&dir);
    rotate(&settings).await.unwrap();
    let after = key_file(&dir);
    assert!(after.records.len() == 1 && after.records[0].id != before.records[0].id);
    use_store(&settings).await.unwrap();
    assert!(!is_readable(dir.path()));

    // The key from before the rotation, and no key.
    before.write().unwrap();
    let why = use_store(&settings).await.unwrap_err().to_string();
    assert!(why.contains("encryption-keys.json") && why.contains("from a backup"), "{why}");
    fs::remove_file(&before.path).unwrap();
    let why = use_store(&settings).await.unwrap_err().to_string();
    assert!(why.contains("encryption-keys.json is missing"), "{why}");
    assert!(!before.path.exists(), "a new key would hide that the old one is missing");
    after.write().unwrap();
    use_store(&settings).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_an_earlier_release_is_encrypted_by_command_only() {
    let dir = tempfile::tempdir().unwrap();
    let plain = settings(dir.path(), None);
    assert!(enable(&plain).await.unwrap_err().to_string().contains("holds no data"));
    let store = Store::open(config(dir.path())).await.unwrap();
    put(&store, 0).await;
    assert!(matches!(enable(&plain).await, Err(EncryptionError::Store(StoreError::Locked { .. }))));
    store.shutdown().await;
    use_store(&plain).await.unwrap();
    assert!(is_readable(dir.path()));
    assert!(status(&plain).unwrap().contains("is not encrypted"));
    assert!(rotate(&plain).await.unwrap_err().to_string().contains("encryption enable"));
    // A configuration that would have no effect.
    let configured = settings(dir.path(), Some(&aesgcm("a")));
    assert!(use_store(&configured).await.unwrap_err().to_string().contains("encryption enable"));

    enable(&plain).await.unwrap();
    assert!(!is_readable(dir.path()));
    let text = status(&plain).unwrap();
    assert!(text.contains("is encrypted") && text.contains("has 1 keys"), "{text}");
    use_store(&plain).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn providers_can_be_exchanged_one_after_the_other() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b) = (aesgcm("a"), aesgcm("b"));
    for providers in [a.clone(), format!("{b}, {a}"), b.clone(), format!("{{identity: {{}}}}, {b}")] {
        use_store(&settings(dir.path(), Some(&providers))).await.unwrap();
    }
    let missing = settings(dir.path(), Some(&a));
    let why = use_store(&missing).await.unwrap_err().to_string();
    assert!(why.contains("aesgcm \"b\"") && why.contains("add it again"), "{why}");
    // With `identity` first, new values are plain, and after a rotation all are.
    assert!(is_readable(dir.path()));
    let identity = settings(dir.path(), Some(&format!("{{identity: {{}}}}, {b}")));
    rotate(&identity).await.unwrap();
    assert!(key_file(&dir).records.is_empty());
    use_store(&settings(dir.path(), Some("{identity: {}}"))).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_files_that_decide_on_access_are_encrypted_like_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let settings = settings(dir.path(), None);
    let (store, _) = open(&settings, config(dir.path())).await.unwrap();
    let op = Op::Put { key: ACCESS_KEY.to_vec().into(), value: SECRET.repeat(40).into() };
    store.txn(Txn { compare: Vec::new(), ops: vec![op] }).await.unwrap();
    store.shutdown().await;
    assert!(!is_readable(dir.path()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_changed_configuration_applies_to_the_next_write() {
    let dir = tempfile::tempdir().unwrap();
    let settings = |providers: &str| settings(dir.path(), Some(providers));
    let encryption =
        Encryption::open(&settings(&aesgcm("a")), DataFormat::New, false, NO_WAIT).await.unwrap();
    let written_by = || {
        let mut out = Vec::new();
        let cipher: &dyn skep_store::Cipher = &*encryption.cipher;
        cipher.encrypt(&key(1), b"value", &mut out).unwrap().then(|| {
            assert_eq!(cipher.decrypt(&key(1), &out).unwrap(), b"value");
            seal::key_of(&out).unwrap()
        })
    };
    let first = written_by();
    assert!(first.is_some());
    settings(&format!("{}, {}", aesgcm("b"), aesgcm("a")));
    encryption.follow(false).await;
    assert!(written_by().is_some() && written_by() != first);
    settings("{identity: {}}, {nonsense: {}}");
    encryption.follow(false).await;
    assert!(written_by().is_some(), "an invalid configuration has no effect");
    settings("{identity: {}}");
    encryption.follow(false).await;
    assert_eq!(written_by(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_management_service_can_be_away() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("kms.sock");
    let provider =
        format!("{{kms: {{apiVersion: v2, name: test, endpoint: 'unix://{}'}}}}", socket.display());
    let settings = settings(dir.path(), Some(&provider));
    let start = |patience| Encryption::open(&settings, DataFormat::New, false, patience);
    let why = start(NO_WAIT).await.err().unwrap().to_string();
    assert!(why.contains("KMS provider test") && why.contains("kms.sock"), "{why}");
    assert!(!KeyFile::path(dir.path()).exists());

    // It comes while the server waits for it.
    let (service, encryption) = tokio::join!(
        async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            Service::start(&socket, &[1])
        },
        start(KMS_WAIT)
    );
    let encryption = encryption.unwrap();
    use_store(&settings).await.unwrap();
    let check = encryption.check().1;
    encryption.follow(true).await;
    assert_eq!(check(), None);

    // Without it, values are still encrypted and decrypted.
    service.stop();
    encryption.follow(true).await;
    assert!(check().unwrap().contains("kms.sock"));
    let cipher: &dyn skep_store::Cipher = &*encryption.cipher;
    let mut out = Vec::new();
    assert!(cipher.encrypt(&key(1), b"value", &mut out).unwrap());
    assert_eq!(cipher.decrypt(&key(1), &out).unwrap(), b"value");

    // It comes back with a new key, and later without the old one.
    let service = Service::start(&socket, &[2, 1]);
    encryption.follow(false).await;
    assert_eq!(check(), None);
    assert!(key_file(&dir).records.iter().all(|record| record.sealed.key_id == "key 2"));
    service.stop();
    let service = Service::start(&socket, &[2]);
    use_store(&settings).await.unwrap();
    assert!(!is_readable(&dir.path().join("store")));
    service.stop();
}
