//! Requests that arrive before the resource table has followed a change of a definition.

use super::*;
use crate::aggregation::Aggregator;
use crate::custom::{CustomResources, Definitions};
use crate::endpoints::Endpoints;
use crate::tests::dial::dialer;
use crate::tests::test_server_with_caches;
use crate::{Handlers, Limits};
use skep_auth::authn::jwt::Keys;
use skep_dial::Services;
use skep_dial::webhook::Webhooks;

const GROUP: &str = "late.example.com";

/// A server whose table is updated only when the test says so.
struct SlowServer {
    server: TestServer,
    definitions: Definitions,
}

impl SlowServer {
    /// With a definition that is established, of which the table does not know that yet.
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (pki, certificates) = crate::aggregation::tests::certificates(dir.path());
        let keys = Arc::new(Keys::from_pkcs8(&pki.service_account_key().unwrap()).unwrap());
        let server = test_server_with_caches(Limits::default(), |caches| {
            let aggregator = Aggregator::new(caches.clone(), dialer(), &certificates);
            let mut handlers = Handlers::default();
            let (address, live, services, ready) = Default::default();
            Endpoints { caches, aggregator, address, keys, live, services, ready }.register(&mut handlers);
            handlers
        })
        .await;
        let caches = server.server.registry().caches().clone();
        let webhooks = Arc::new(Webhooks::new(Services::new(caches.clone()), dialer()));
        let resources = CustomResources {
            caches,
            compilation: crate::custom::compilation(Arc::new(NoRules)),
            webhooks,
            known: Default::default(),
        };
        let definitions =
            Definitions { resources: Arc::new(resources), server: Arc::downgrade(&server.server) };
        let this = SlowServer { server, definitions };

        let definition = crontabs(GROUP, json!([version("v1", true, json!({}))]));
        assert_eq!(this.server.json("POST", DEFINITIONS, definition).await.code, 201);
        let client = this.server.server.local_client(UserInfo::new("system:apiserver", &["system:masters"]));
        let controller = this.definitions.clone().controller(client, None);
        // The first round accepts the names.
        for _ in 0..2 {
            this.update_table().await;
            assert!(!controller.settle().await);
        }
        assert_eq!(condition(&this.server.get(&definition_path()).await.body, "Established"), "True");
        this
    }

    async fn update_table(&self) {
        let resources = &self.definitions.resources;
        resources.caches.settled().await.unwrap();
        assert!(resources.clone().serve().await.unwrap());
    }

    /// The answer to a request that comes first, and has time to be answered from the old table.
    async fn before_update(&self, request: impl Future<Output = Answer>) -> Answer {
        let update = async {
            tokio::time::sleep(Duration::from_millis(50)).await;
            self.update_table().await;
        };
        tokio::join!(request, update).0
    }
}

fn definition_path() -> String {
    format!("{DEFINITIONS}/crontabs.{GROUP}")
}

#[tokio::test(flavor = "multi_thread")]
async fn established_definition_is_in_every_document_at_once() {
    for path in ["/", "/apis", &format!("/apis/{GROUP}"), &format!("/apis/{GROUP}/v1"), "/openapi/v3"] {
        let slow = SlowServer::start().await;
        let answer = slow.before_update(slow.server.get(path)).await;
        assert!(answer.code == 200 && answer.body.to_string().contains(GROUP), "{path}: {}", answer.body);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_follow_a_change_of_their_definition_at_once() {
    let slow = SlowServer::start().await;
    let change = async |versions: Value| {
        let patch = json!({"spec": {"versions": versions}}).to_string();
        let changed = slow.server.send("PATCH", &definition_path(), MERGE, patch).await;
        assert_eq!(changed.code, 200, "{}", changed.body);
    };
    let create = async |version: &str, name: &str| {
        let object = crontab(GROUP, version, name, json!({"cron": "x"}));
        slow.before_update(slow.server.json("POST", &path(GROUP, version, ""), object)).await
    };
    let with_field = |name, storage| version(name, storage, json!({"cron": {"type": "string"}}));

    change(json!([with_field("v1", true)])).await;
    assert_eq!(create("v1", "new-field").await.body["spec"], json!({"cron": "x"}));
    change(json!([with_field("v1", true), with_field("v2", false)])).await;
    assert_eq!(create("v2", "new-version").await.code, 201);
    change(json!([with_field("v1", true)])).await;
    assert_eq!(create("v2", "removed-version").await.code, 404);
    assert_eq!(slow.server.json("DELETE", &definition_path(), json!({})).await.code, 200);
    assert_eq!(create("v1", "terminating").await.code, 403);
}

#[tokio::test]
async fn documents_take_the_methods_that_upstream_takes() {
    let slow = SlowServer::start().await;
    slow.update_table().await;
    for (code, paths) in [
        (200, &["/", "/apis", "/apis/apps", "/apis/late.example.com/v1", "/openapi/v3"][..]),
        (405, &["/api", "/api/v1", "/apis/apps/v1", "/apis/apiregistration.k8s.io", "/version"]),
    ] {
        for (path, method) in
            paths.iter().flat_map(|path| ["POST", "PUT", "DELETE"].map(|method| (path, method)))
        {
            assert_eq!(slow.server.send(method, path, "", "").await.code, code, "{method} {path}");
        }
    }
}
