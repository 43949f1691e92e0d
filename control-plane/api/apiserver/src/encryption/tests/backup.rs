//! Snapshots of a server whose keys are encrypted by a key management service.

use super::*;
use crate::snapshots::{of_server, restore, write};
use skep_pki::Pki;

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_is_readable_only_with_the_service_that_encrypted_its_keys() {
    let (dir, target) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let socket = dir.path().join("kms.sock");
    let service = Service::start(&socket, &[1]);
    let provider =
        format!("{{kms: {{apiVersion: v2, name: vault, endpoint: 'unix://{}'}}}}", socket.display());
    let former = settings(dir.path(), Some(&provider));
    Pki::open_or_create(&dir.path().join("pki"), Timestamp::now()).unwrap();
    let (store, _) = open(&former, config(dir.path())).await.unwrap();
    put(&store, 0).await;
    let file = target.path().join("file");
    let snapshot = write(&file, of_server(&store, &former).await.unwrap()).await.unwrap();
    assert!(snapshot.keys_encrypted && snapshot.key_services.contains("vault"), "{snapshot:?}");
    store.shutdown().await;

    let data_dir = target.path().join("data");
    let restored = restore(&file, &data_dir, None).await.unwrap();
    let settings = Settings { data_dir, configuration: restored.configuration, reload: false };
    let (store, _) = open(&settings, config(&settings.data_dir)).await.unwrap();
    assert_eq!(store.get(&key(0)).unwrap().value, SECRET.repeat(40).as_bytes());
    store.shutdown().await;
    service.stop();
    let alone = Encryption::open(&settings, DataFormat::Encrypted, false, NO_WAIT).await.map(drop);
    assert!(alone.unwrap_err().to_string().contains("vault"), "the file has no key that is readable alone");
}
