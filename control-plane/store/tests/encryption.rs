//! Encryption of values on disk.

use std::{path::Path, sync::Arc};

use skep_store::{Cipher, Config, DataDir, DataFormat, Op, Store, StoreError, Txn};

use crate::common::{
    TempDir,
    cipher::{TestCipher, UNENCRYPTABLE, files, files_with},
};

const SECRET: &str = "the password is swordfish";
const PUBLIC: &str = "anybody may know this text";

/// Small segments and frequent checkpoints, so that values reach every kind of file.
fn config(dir: &Path, cipher: Option<Arc<dyn Cipher>>) -> Config {
    Config { segment_bytes: 64 << 10, checkpoint_bytes: 128 << 10, cipher, ..Config::new(dir) }
}

async fn open(dir: &Path, keys: &[u8]) -> Result<Store, StoreError> {
    Store::open(config(dir, (!keys.is_empty()).then(|| TestCipher::with_keys(keys)))).await
}

/// Writes 300 values of each kind, which is more than one checkpoint.
async fn fill(store: &Store) {
    for n in 0..300 {
        let put = |key: String, text: &str| Op::Put { key: key.into(), value: text.repeat(20).into() };
        let ops = vec![put(format!("secret/{n}"), SECRET), put(format!("public/{n}"), PUBLIC)];
        store.txn(Txn { compare: vec![], ops }).await.unwrap();
    }
}

fn check(store: &Store) {
    for n in 0..300 {
        let value = |key: String| store.get(key.as_bytes()).unwrap().value;
        assert_eq!(value(format!("secret/{n}")), SECRET.repeat(20).as_bytes());
        assert_eq!(value(format!("public/{n}")), PUBLIC.repeat(20).as_bytes());
    }
}

async fn rewrite(dir: &Path, keys: &[u8]) {
    let locked = DataDir::lock(dir).unwrap();
    let locked = Store::rewrite(locked, config(dir, Some(TestCipher::with_keys(keys)))).await.unwrap();
    assert_eq!(locked.format(), DataFormat::Encrypted);
    assert!(matches!(DataDir::lock(dir), Err(StoreError::Locked { .. })), "it is still locked");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_file_of_a_new_directory_holds_a_secret() {
    let (dir, plain) = (TempDir::new("encrypted-new"), TempDir::new("encrypted-not"));
    let store = open(&dir.0, &[7]).await.unwrap();
    fill(&store).await;
    let hash = store.state_hash();
    store.shutdown().await;
    let store = open(&dir.0, &[7]).await.unwrap();
    check(&store);
    assert_eq!(store.state_hash(), hash);
    fill(&store).await;
    store.shutdown().await;
    assert_eq!(files_with(&dir.0, SECRET), Vec::<std::path::PathBuf>::new());
    assert!(!files_with(&dir.0, PUBLIC).is_empty());

    let store = open(&plain.0, &[]).await.unwrap();
    fill(&store).await;
    assert_eq!(store.state_hash(), hash, "the digest of the state depends on the encryption");
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plain_directory_stays_plain_beside_a_cipher() {
    let dir = TempDir::new("encrypted-old");
    let store = open(&dir.0, &[]).await.unwrap();
    fill(&store).await;
    store.shutdown().await;
    let store = open(&dir.0, &[7]).await.unwrap();
    fill(&store).await;
    store.shutdown().await;
    assert_eq!(std::fs::read_to_string(dir.0.join("format")).unwrap(), "skep-store 1\n");
    for (path, content) in files(&dir.0) {
        let name = path.file_name().unwrap().to_str().unwrap();
        if name.ends_with(".log") || name == "current" {
            let version = if name == "current" { 2 } else { 1 };
            assert_eq!(content[8..16], [version, 0, 0, 0, 0, 0, 0, 0], "version and codec of {name}");
        }
    }
    let store = open(&dir.0, &[]).await.unwrap();
    check(&store);
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rewriting_leaves_no_earlier_form_of_a_value() {
    let dir = TempDir::new("encrypted-again");
    let store = open(&dir.0, &[]).await.unwrap();
    fill(&store).await;
    let hash = store.state_hash();
    store.shutdown().await;
    assert!(!files_with(&dir.0, SECRET).is_empty());

    rewrite(&dir.0, &[7]).await;
    assert_eq!(files_with(&dir.0, SECRET), Vec::<std::path::PathBuf>::new());
    // With another key, after which the first one is not needed any more.
    rewrite(&dir.0, &[8, 7]).await;
    let store = open(&dir.0, &[8]).await.unwrap();
    check(&store);
    assert_eq!(store.state_hash(), hash);
    store.shutdown().await;
    assert!(matches!(open(&dir.0, &[7]).await, Err(StoreError::Cipher { .. })));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_error_says_which_key_is_missing() {
    let dir = TempDir::new("encrypted-later-key");
    for keys in [&[7][..], &[8, 7]] {
        let store = open(&dir.0, keys).await.unwrap();
        fill(&store).await;
        store.shutdown().await;
    }
    // The first key can read the check of the directory, but not all values.
    let error = open(&dir.0, &[7]).await.unwrap_err();
    assert!(matches!(error, StoreError::Cipher { .. }), "{error}");
    assert!(error.to_string().contains("key of the test is missing"), "{error}");
    let store = open(&dir.0, &[8, 7]).await.unwrap();
    check(&store);
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_or_missing_key_changes_nothing() {
    let dir = TempDir::new("encrypted-key");
    let store = open(&dir.0, &[7]).await.unwrap();
    fill(&store).await;
    store.shutdown().await;
    // Without the files of the checkpoint's database, whose threads can write for a moment after it was closed.
    let content = || {
        let mut found = files(&dir.0);
        found.retain(|path, _| !path.to_str().unwrap().contains("/db-"));
        found
    };
    let before = content();
    for keys in [&[8][..], &[]] {
        let error = open(&dir.0, keys).await.unwrap_err();
        assert!(matches!(error, StoreError::Cipher { .. }), "{error}");
    }
    let locked = DataDir::lock(&dir.0).unwrap();
    let refused = Store::rewrite(locked, config(&dir.0, Some(TestCipher::with_keys(&[8])))).await;
    assert!(matches!(refused, Err(StoreError::Cipher { .. })));
    assert!(content() == before, "a file was changed");
    let store = open(&dir.0, &[7]).await.unwrap();
    check(&store);
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_value_that_cannot_be_encrypted_is_refused_alone() {
    let dir = TempDir::new("encrypted-refused");
    let store = open(&dir.0, &[7]).await.unwrap();
    let put = |key: &str| {
        let op = Op::Put { key: key.to_owned().into(), value: SECRET.into() };
        store.txn(Txn { compare: vec![], ops: vec![op] })
    };
    let (refused, other) = tokio::join!(put(UNENCRYPTABLE), put("secret/other"));
    assert!(matches!(refused, Err(StoreError::Cipher { .. })), "{refused:?}");
    other.unwrap();
    put("secret/later").await.unwrap();
    store.shutdown().await;
}
