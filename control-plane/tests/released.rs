//! Users keep their cluster when they upgrade: this version reads the store of the first released version.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use jiff::Timestamp;
use serde_json::Value;
use skep_admission::BuiltIn;
use skep_apiserver::{ApiServer, Handlers, Limits, Parts, custom};
use skep_auth::authn::Authn;
use skep_auth::authn::jwt::Keys;
use skep_auth::authz::Rbac;
use skep_client::{Client, Collection};
use skep_dial::Dialer;
use skep_object::GroupVersionKind;
use skep_pki::{Pki, ServerCertificates, ServingNames, tls};
use skep_registry::cache::Caches;
use skep_registry::request::UserInfo;
use skep_store::Store;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

/// `store/`: a store with a checkpoint and a log. `expected.json`: the objects of a namespace as that version's server returned them,
/// without `managedFields`.
const ARCHIVE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released.tar.xz");

async fn api_server(dir: &Path) -> Arc<ApiServer> {
    let store = Store::open(skep_store::Config::new(dir.join("store"))).await.unwrap();
    let caches = Caches::start(store, skep_kinds::table()).await.unwrap();
    let now = Timestamp::now();
    let pki = Arc::new(Pki::open_or_create(&dir.join("pki"), now).unwrap());
    let admin = skep_pki::AdminKubeconfig::new(dir.join("admin.kubeconfig"), "https://127.0.0.1:6443");
    let certificates = ServerCertificates::open(pki.clone(), ServingNames::default(), admin, now).unwrap();
    let keys = Arc::new(Keys::from_pkcs8(&pki.service_account_key().unwrap()).unwrap());
    let rbac = Arc::new(Rbac::new(caches.clone()));
    let server = ApiServer::new(Parts {
        caches: caches.clone(),
        authenticator: Arc::new(Authn::new(keys, caches.clone(), rbac.clone())),
        authorizer: rbac.clone(),
        admission: Arc::new(BuiltIn::new(caches, rbac)),
        handlers: Handlers::default(),
        limits: Limits::default(),
    });
    let dialer =
        Dialer::new(tls::agent_client(certificates.kubelet_client(), pki.ca_pem()).unwrap()).unwrap();
    custom::start(&server, Arc::new(skep_cel::Rules), dialer).await.unwrap();
    server
}

/// The collection of an object, by its API version and kind.
fn collection(server: &ApiServer, object: &Value) -> Collection {
    let text = |field: &str| object[field].as_str().unwrap().to_owned();
    let api_version = text("apiVersion");
    let (group, version) = api_version.rsplit_once('/').unwrap_or(("", &api_version));
    let gvk = GroupVersionKind::new(group.to_owned(), version.to_owned(), text("kind"));
    let table = server.registry().caches().table();
    let row = table.by_kind(&gvk).unwrap_or_else(|| panic!("{gvk} is not served"));
    Collection { group_version: gvk.group_version(), resource: row.plural.clone(), namespace: None }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_of_the_released_version_are_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let unpacked = Command::new("tar").arg("-xJf").arg(ARCHIVE).arg("-C").arg(dir.path()).status().unwrap();
    assert!(unpacked.success());
    let server = api_server(dir.path()).await;
    let client: Arc<dyn Client> = server.local_client(UserInfo::new("root", &["system:masters"]));

    let expected: Vec<Value> =
        serde_json::from_slice(&std::fs::read(dir.path().join("expected.json")).unwrap()).unwrap();
    assert_eq!(expected.len(), 51);
    for object in expected {
        let text = |field: &str| object["metadata"][field].as_str().unwrap_or_default();
        let target = collection(&server, &object).item(text("namespace"), text("name"));
        let mut found =
            client.get(&target).await.unwrap_or_else(|e| panic!("{}: {e}", target.path())).value();
        found["metadata"].as_object_mut().unwrap().remove("managedFields");
        assert_eq!(found, object, "{}", target.path());
    }
}
