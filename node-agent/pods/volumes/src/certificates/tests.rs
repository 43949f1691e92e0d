//! Certificates of a pod, with an API server in memory, a signer in the test, and a paused clock.

use super::*;
use crate::Volumes;
use crate::atomic::{self, Payload};
use crate::pem;
use base64::{Engine, engine::general_purpose::STANDARD};
use rcgen::{CertificateParams, CertificateSigningRequestParams, Issuer, KeyPair, PublicKeyData};
use serde_json::{Value, json};
use skep_memory_api::Api as Server;
use skep_object::Object;
use skep_pods_lifecycle::pod::sandbox::Node;
use skep_testing::wait;
use tempfile::TempDir;

const REQUESTS: &str = "podcertificaterequests";
const MINUTE: Duration = Duration::from_secs(60);

/// A node with one pod, whose volume has one certificate.
struct World {
    server: Arc<Server>,
    volumes: Volumes,
    pod: Pod,
    dir: TempDir,
}

fn start_agent(server: &Arc<Server>, dir: &TempDir) -> Volumes {
    let node = Node { name: "n".into(), data_dir: dir.path().into(), ..Node::default() };
    Volumes::new(Api::new(server.clone(), "n"), Arc::new(node))
}

/// A certificate for a key, which expires in that year.
fn certificate(key: &impl PublicKeyData, year: i32) -> String {
    let mut leaf = CertificateParams::default();
    leaf.not_after = rcgen::date_time_ymd(year, 1, 1);
    let issuer = Issuer::new(CertificateParams::default(), KeyPair::generate().unwrap());
    pem::encode(&[leaf.signed_by(key, &issuer).unwrap().der().clone()])
}

fn public_key(request: &Object) -> rcgen::PublicKey {
    let der = STANDARD.decode(request.value()["spec"]["stubPKCS10Request"].as_str().unwrap()).unwrap();
    CertificateSigningRequestParams::from_der(&der.into()).unwrap().public_key
}

fn text<'a>(files: &'a Payload, path: &str) -> &'a str {
    std::str::from_utf8(&files[path].data).unwrap()
}

impl World {
    fn start() -> Self {
        Self::with(
            json!({"credentialBundlePath": "both", "keyPath": "tls/key", "certificateChainPath": "tls/chain"}),
        )
    }

    fn with(mut source: Value) -> Self {
        let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
        server.put("nodes", json!({"metadata": {"name": "n", "uid": "node-uid"}}));
        server.put(
            "serviceaccounts",
            json!({"metadata": {"namespace": "d", "name": "a", "uid": "account-uid"}}),
        );
        source["signerName"] = "x/s".into();
        source.as_object_mut().unwrap().entry("keyType").or_insert("ECDSAP256".into());
        let pod = json!({"metadata": {"namespace": "d", "name": "p", "uid": "u"}, "spec": {
            "serviceAccountName": "a",
            "containers": [{"name": "c"}],
            "volumes": [{"name": "v", "projected": {"sources": [{"podCertificate": source}]}}],
        }});
        Self { volumes: start_agent(&server, &dir), server, pod: serde_json::from_value(pod).unwrap(), dir }
    }

    fn volume(&self) -> &k8s_openapi::api::core::v1::Volume {
        &self.pod.spec.as_ref().unwrap().volumes.as_ref().unwrap()[0]
    }

    async fn files(&self) -> Result<Payload, String> {
        self.volumes.payload(&self.pod, self.volume(), &[]).await
    }

    fn unanswered(&self) -> Option<Arc<Object>> {
        self.server.all(REQUESTS).into_iter().find(|request| request.value()["status"].is_null())
    }

    async fn next_request(&self) -> Arc<Object> {
        wait::value("a request", async || self.unanswered()).await
    }

    /// Starts the pod's volume, which fails; returns the request.
    async fn first_request(&self) -> Arc<Object> {
        self.files().await.unwrap_err();
        self.next_request().await
    }

    /// The server's clock is decades behind that of the node.
    fn answer(&self, request: &Object, status: Value) {
        let mut request = request.value();
        request["metadata"]["creationTimestamp"] = "2001-01-01T00:00:00Z".into();
        request["status"] = status;
        self.server.put(REQUESTS, request);
    }

    fn issue_chain(&self, request: &Object, chain: &str, refresh_at: &str) {
        let status = json!({
            "conditions": [{"type": "Issued", "status": "True"}], "certificateChain": chain,
            "beginRefreshAt": refresh_at, "notAfter": "2001-01-01T01:00:00Z",
        });
        self.answer(request, status);
    }

    /// Issues a certificate for an hour that is to be refreshed after 30 minutes; returns the files with it.
    async fn issue(&self, request: &Object) -> Payload {
        let chain = certificate(&public_key(request), 2002);
        self.issue_chain(request, &chain, "2001-01-01T00:30:00Z");
        let has_chain = |files: &Payload| files.keys().any(|path| text(files, path).ends_with(&chain));
        wait::value("the certificate", async || self.files().await.ok().filter(has_chain)).await
    }

    fn refuse(&self, request: &Object, kind: &str) {
        let condition =
            json!({"type": kind, "status": "True", "reason": "Policy", "message": "not this pod"});
        self.answer(request, json!({"conditions": [condition]}));
    }

    fn message_of(&self, reason: &str) -> Option<String> {
        let mut events = self.server.all("events").into_iter().map(|event| event.value());
        Some(events.find(|event| event["reason"] == reason)?["message"].as_str()?.to_owned())
    }

    async fn event(&self, reason: &str) -> String {
        wait::value(reason, async || self.message_of(reason)).await
    }
}

#[tokio::test(start_paused = true)]
async fn the_volume_waits_for_the_signer_and_then_has_the_key_with_its_chain() {
    let mut world = World::with(json!({
        "credentialBundlePath": "both", "keyPath": "key", "certificateChainPath": "chain",
        "maxExpirationSeconds": 7200, "userAnnotations": {"x/name": "web"},
    }));
    let why = world.files().await.unwrap_err();
    assert!(why.contains("for the signer \"x/s\" has no answer"), "{why}");
    let request = world.next_request().await;
    let mut spec = request.value()["spec"].take();
    spec.as_object_mut().unwrap().remove("stubPKCS10Request");
    let expected = json!({
        "signerName": "x/s", "podName": "p", "podUID": "u", "serviceAccountName": "a", "serviceAccountUID": "account-uid",
        "nodeName": "n", "nodeUID": "node-uid", "maxExpirationSeconds": 7200, "unverifiedUserAnnotations": {"x/name": "web"},
    });
    assert_eq!(spec, expected);
    assert_eq!(request.value()["metadata"]["ownerReferences"][0]["uid"], "u");

    let [leaf, issuer] =
        [certificate(&public_key(&request), 2002), certificate(&KeyPair::generate().unwrap(), 2002)];
    world.issue_chain(&request, &format!("{leaf}a comment\n{issuer}"), "2001-01-01T00:30:00Z");
    let files = world.files().await.unwrap();
    assert_eq!(text(&files, "chain"), leaf + &issuer);
    assert_eq!(text(&files, "both"), [text(&files, "key"), text(&files, "chain")].concat());
    assert_eq!(KeyPair::from_pem(text(&files, "key")).unwrap().der_bytes(), public_key(&request).der_bytes());
    assert_eq!((files["key"].mode, files["key"].owner), (0o644, None));
    world.pod.spec.as_mut().unwrap().security_context =
        serde_json::from_value(json!({"runAsUser": 7})).unwrap();
    let files = world.files().await.unwrap();
    assert_eq!((files["key"].mode, files["key"].owner), (0o600, Some(7)));
    assert_eq!(world.server.names(REQUESTS).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_refresh_begins_by_the_servers_clock_and_is_reported_when_it_is_late() {
    let world = World::start();
    let first = world.issue(&*world.first_request().await).await;
    sleep(29 * MINUTE).await;
    assert!(world.unanswered().is_none());
    let request = world.next_request().await;
    assert_eq!(world.files().await.as_ref(), Ok(&first));

    sleep(9 * MINUTE).await;
    assert_eq!(world.message_of("CertificateOverdueForRefresh"), None);
    assert!(world.event("CertificateOverdueForRefresh").await.contains("\"x/s\" has no answer"));
    sleep(19 * MINUTE).await;
    assert_eq!(world.message_of("CertificateExpired"), None);
    world.event("CertificateExpired").await;
    assert_ne!(text(&world.issue(&request).await, "tls/key"), text(&first, "tls/key"));
}

#[tokio::test(start_paused = true)]
async fn a_refresh_time_in_the_past_causes_no_flood_of_requests() {
    let world = World::start();
    let request = world.first_request().await;
    world.issue_chain(&request, &certificate(&public_key(&request), 2002), "2000-01-01T00:00:00Z");
    sleep(MINUTE / 2).await;
    assert!(world.unanswered().is_none());
    world.next_request().await;
}

#[tokio::test(start_paused = true)]
async fn a_jump_of_a_clock_causes_a_refresh() {
    let world = World::start();
    world.issue(&*world.first_request().await).await;
    for seconds in [0, 7200] {
        world.volumes.api.clocks().note_server(Timestamp::from_second(seconds).unwrap());
    }
    world.issue(&*world.next_request().await).await;
    sleep(20 * MINUTE).await;
    assert!(world.unanswered().is_none());
}

#[tokio::test(start_paused = true)]
async fn refusals_are_reported_and_asked_again_after_growing_delays() {
    let world = World::start();
    let mut request = world.first_request().await;
    for (kind, words, pause) in [("Denied", "was denied", 20), ("Failed", "failed", 40)] {
        world.refuse(&request, kind);
        let expected = format!("\"x/s\" {words}, reason=\"Policy\", message=\"not this pod\"");
        sleep(Duration::from_secs(pause) - SETUP_TIMEOUT).await;
        assert!(world.files().await.unwrap_err().ends_with(&expected));
        assert!(world.unanswered().is_none(), "{kind}");
        assert!(world.event(kind).await.ends_with(&expected));
        request = world.next_request().await;
    }
    world.issue(&request).await;
}

#[tokio::test(start_paused = true)]
async fn an_unusable_certificate_does_not_replace_the_current_one() {
    let world = World::start();
    let first = world.issue(&*world.first_request().await).await;
    sleep(30 * MINUTE).await;
    let other = certificate(&KeyPair::generate().unwrap(), 2002);
    for (chain, problem) in
        [(other, "is for another key"), (pem::block("CERTIFICATE", b"text"), "is invalid")]
    {
        world.issue_chain(&*world.next_request().await, &chain, "2001-01-01T00:30:00Z");
        let is_reported = |event: &Arc<Object>| event.value()["message"].as_str().unwrap().contains(problem);
        wait::until(problem, async || world.server.all("events").iter().any(is_reported)).await;
        assert_eq!(world.files().await.as_ref(), Ok(&first));
    }
}

#[tokio::test(start_paused = true)]
async fn a_deleted_request_is_replaced() {
    let world = World::start();
    world.server.remove(REQUESTS, &*world.first_request().await);
    world.issue(&*world.next_request().await).await;
}

#[tokio::test(start_paused = true)]
async fn errors_of_the_api_server_are_named_and_retried() {
    let world = World::start();
    let account = world.server.named("serviceaccounts", "a");
    world.server.remove("serviceaccounts", &account);
    let why = world.files().await.unwrap_err();
    assert!(why.contains("cannot create a PodCertificateRequest") && why.contains("not found"), "{why}");
    world.server.put("serviceaccounts", account.value());
    world.issue(&*world.next_request().await).await;
}

#[tokio::test(start_paused = true)]
async fn the_next_agent_keeps_the_files_until_it_has_a_new_certificate() {
    for paths in [
        json!({"credentialBundlePath": "both"}),
        json!({"keyPath": "key", "certificateChainPath": "a/chain"}),
    ] {
        let mut world = World::with(paths);
        let first = world.issue(&*world.first_request().await).await;
        atomic::write(&world.volumes.dir("u", world.volume()).unwrap(), &first, None).unwrap();
        world.volumes = start_agent(&world.server, &world.dir);
        assert_eq!(world.files().await.as_ref(), Ok(&first));
        // The certificate in the files ended in 2002.
        world.event("CertificateExpired").await;
        assert_ne!(world.issue(&*world.next_request().await).await, first);
    }
}

#[tokio::test(start_paused = true)]
async fn the_next_agent_does_not_take_over_incomplete_files() {
    let mut world = World::start();
    let mut files = world.issue(&*world.first_request().await).await;
    files.remove("tls/key");
    atomic::write(&world.volumes.dir("u", world.volume()).unwrap(), &files, None).unwrap();
    world.volumes = start_agent(&world.server, &world.dir);
    world.volumes.refresh(&world.pod, &[]).await;
    assert!(world.event("FailedMount").await.contains("not issued yet"));
    assert_eq!(world.issue(&*world.next_request().await).await.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_has_ended_gets_no_more_certificates() {
    let world = World::start();
    world.issue(&*world.first_request().await).await;
    world.volumes.tear_down("u").await.unwrap();
    sleep(60 * MINUTE).await;
    assert_eq!(world.server.names(REQUESTS).len(), 1);
}

#[tokio::test]
async fn an_unknown_key_type_fails_the_mount() {
    let world = World::with(json!({"keyType": "MLDSA65", "keyPath": "key"}));
    assert!(world.files().await.unwrap_err().contains("cannot generate keys of the type \"MLDSA65\""));
}
