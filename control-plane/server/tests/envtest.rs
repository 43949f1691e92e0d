//! The server as envtest starts it, with certificates and keys that OpenSSL has made.

use crate::fixture::{PROGRAM, Process};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use http::Method;
use serde_json::{Value, json};
use skep_client::{Config, Credentials, HttpClient};
use skep_object::Status;
use skep_testing::wait;
use std::fs;
use std::path::Path;
use std::process::Command;

const ISSUER: &str = "https://issuer.test";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn run(program: &str, dir: &Path, line: &str) {
    let output = Command::new(program).current_dir(dir).args(line.split(' ')).output().unwrap();
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Makes `NAME.crt`, which is its own CA, and `NAME.key`.
fn certify(dir: &Path, name: &str, subject: &str) {
    let line = format!(
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj {subject} -keyout {name}.key -out {name}.crt \
         -addext subjectAltName=IP:127.0.0.1,DNS:localhost -addext basicConstraints=CA:FALSE"
    );
    run("openssl", dir, &line);
}

/// A folder with the programs, the certificates `apiserver`, `admin` and `stranger`, and the key `sa.key`.
struct Folder {
    dir: tempfile::TempDir,
    port: u16,
}

impl Folder {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        run(PROGRAM, dir.path(), "envtest .");
        run("openssl", dir.path(), "genrsa -traditional -out sa.key 2048");
        certify(dir.path(), "apiserver", "/CN=server");
        certify(dir.path(), "admin", "/O=system:masters/CN=admin");
        certify(dir.path(), "stranger", "/O=system:masters/CN=stranger");
        Folder { dir, port: skep_testing::port::reserve() }
    }

    fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.dir.path().join(name)).unwrap_or_default()
    }

    fn start(&self, program: &Path, more: &str, controllers: &str) -> Process {
        let mut server = Command::new(program);
        server.current_dir(&self.dir).env("SKEP_ENVTEST_CONTROLLERS", controllers).args(more.split(' '));
        server.args(["--bind-address=127.0.0.1", "--client-ca-file=admin.crt"]);
        Process::start(server.arg(format!("--secure-port={}", self.port)))
    }

    /// Starts `kube-apiserver`, and returns it with the client `admin`.
    async fn start_for_tests(&self, more: &str, controllers: &str) -> (Process, Client) {
        let server =
            self.start(&self.dir.path().join("kube-apiserver"), &format!("--cert-dir=. {more}"), controllers);
        let admin = self.client("127.0.0.1", "apiserver.crt", self.certificate("admin"));
        let health = async || admin.0.send(Method::GET, "/healthz", "", Default::default()).await.ok();
        wait::value("the server starts", health).await;
        (server, admin)
    }

    fn certificate(&self, name: &str) -> Credentials {
        Credentials::Certificate {
            certificate: self.read(&format!("{name}.crt")),
            key: self.read(&format!("{name}.key")),
        }
    }

    fn client(&self, host: &str, ca: &str, credentials: Credentials) -> Client {
        let config = Config::new(format!("https://{host}:{}", self.port), self.read(ca), credentials);
        Client(HttpClient::new(&config, "test").unwrap())
    }

    /// The name of the user with these credentials, or the status code.
    async fn user(&self, credentials: Credentials) -> Result<Value, u16> {
        let client = self.client("127.0.0.1", "apiserver.crt", credentials);
        let review = client.create("/apis/authentication.k8s.io/v1/selfsubjectreviews", json!({})).await;
        Ok(review.map_err(|status| status.code)?["status"]["userInfo"]["username"].take())
    }
}

struct Client(HttpClient);

impl Client {
    async fn get(&self, path: &str) -> Result<Value, Status> {
        self.0.json(Method::GET, path, "", None).await
    }

    async fn create(&self, path: &str, body: Value) -> Result<Value, Status> {
        self.0.json(Method::POST, path, "application/json", Some(&body)).await
    }

    async fn apply(&self, path: &str, manager: &str, body: &Value) -> Result<Value, Status> {
        let path = format!("{path}?fieldManager={manager}");
        self.0.json(Method::PATCH, &path, "application/apply-patch+yaml", Some(body)).await
    }

    /// A token of the ServiceAccount `a`.
    async fn token(&self, audiences: &[&str]) -> String {
        const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
        let _ = self.create(ACCOUNTS, json!({"metadata": {"name": "a"}})).await;
        let request =
            self.create(&format!("{ACCOUNTS}/a/token"), json!({"spec": {"audiences": audiences}})).await;
        request.unwrap()["status"]["token"].as_str().unwrap().to_owned()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_have_the_given_issuer_and_key_and_stay_valid_with_a_former_one() {
    let folder = Folder::new();
    let signing = format!("--service-account-issuer={ISSUER} --service-account-signing-key-file=sa.key");
    let (server, admin) = folder.start_for_tests(&signing, "").await;
    assert_eq!(folder.user(folder.certificate("stranger")).await, Err(401));
    let (token, for_cloud) = (admin.token(&[]).await, admin.token(&["cloud"]).await);
    let parts: Vec<Vec<u8>> = token.split('.').map(|part| URL_SAFE_NO_PAD.decode(part).unwrap()).collect();
    let [header, claims] = [0, 1].map(|at| serde_json::from_slice::<Value>(&parts[at]).unwrap());
    assert_eq!(json!([header["alg"], claims["iss"], claims["aud"]]), json!(["RS256", ISSUER, [ISSUER]]));
    fs::write(folder.dir.path().join("signed"), token.rsplit_once('.').unwrap().0).unwrap();
    fs::write(folder.dir.path().join("signature"), &parts[2]).unwrap();
    run("openssl", folder.dir.path(), "dgst -sha256 -prverify sa.key -signature signature signed");
    let discovery = admin.get("/.well-known/openid-configuration").await.unwrap();
    assert_eq!(discovery["issuer"], ISSUER);
    assert_eq!(admin.get("/openid/v1/jwks").await.unwrap()["keys"][0]["kid"], header["kid"]);
    let account = Ok(json!("system:serviceaccount:default:a"));
    assert_eq!(folder.user(Credentials::Token(token.clone())).await, account);
    assert_eq!(folder.user(Credentials::Token(for_cloud)).await, Err(401));
    drop(server);

    let (new, old) =
        ("--service-account-issuer=https://new.test", format!("--service-account-issuer={ISSUER}"));
    for (flags, expected) in [
        (format!("{new} {old} --service-account-key-file=sa.key"), account),
        (format!("{new} {old}"), Err(401)),
        (format!("{new} --api-audiences={ISSUER} --service-account-key-file=sa.key"), Err(401)),
    ] {
        let _server = folder.start_for_tests(&flags, "").await;
        assert_eq!(folder.user(Credentials::Token(token.clone())).await, expected, "{flags}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn own_certificate_is_served_for_its_names_and_follows_its_files() {
    let folder = Folder::new();
    let flags = "--data-dir=data --tls-cert-file=apiserver.crt --tls-private-key-file=apiserver.key";
    let _server = folder.start(PROGRAM.as_ref(), flags, "");
    let version = async |host, ca| folder.client(host, ca, folder.certificate("admin")).get(MAPS).await;
    wait::value("the server starts", async || version("localhost", "apiserver.crt").await.ok()).await;
    version("127.0.0.1", "data/pki/ca.crt").await.unwrap();
    certify(folder.dir.path(), "apiserver", "/CN=renewed");
    wait::value("the new certificate", async || version("localhost", "apiserver.crt").await.ok()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn static_tokens_short_lived_events_and_an_own_proxy_client_are_honoured() {
    const EVENTS: &str = "/api/v1/namespaces/default/events";
    let folder = Folder::new();
    fs::write(folder.dir.path().join("tokens.csv"), "words,ann,1\n").unwrap();
    let flags = "--token-auth-file=tokens.csv --event-ttl=1s --proxy-client-cert-file=stranger.crt --proxy-client-key-file=stranger.key \
                 --requestheader-client-ca-file=stranger.crt --requestheader-allowed-names=stranger --requestheader-username-headers=X-Remote-User";
    let (_server, admin) = folder.start_for_tests(flags, "").await;
    assert_eq!(folder.user(Credentials::Token("words".into())).await, Ok(json!("ann")));
    assert_eq!(folder.user(Credentials::Token("word".into())).await, Err(401));
    let trust = async || {
        admin.get("/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication").await.ok()
    };
    let trust = wait::value("the ConfigMap for aggregated servers", trust).await["data"].take();
    assert_eq!(trust["requestheader-allowed-names"], r#"["stranger"]"#);
    assert_eq!(
        trust["requestheader-client-ca-file"].as_str().unwrap().trim().as_bytes(),
        folder.read("stranger.crt").trim_ascii()
    );
    admin
        .create(EVENTS, json!({"metadata": {"name": "a"}, "involvedObject": {"namespace": "default"}}))
        .await
        .unwrap();
    let gone = async || admin.get(&format!("{EVENTS}/a")).await.err().filter(|status| status.code == 404);
    wait::value("the event expires", gone).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn orphans_are_collected_with_the_variable() {
    let folder = Folder::new();
    let (_server, admin) =
        folder.start_for_tests("--v=2", "garbage-collector-controller,namespace-controller").await;
    let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "gone", "uid": "1"});
    admin.create(MAPS, json!({"metadata": {"name": "a", "ownerReferences": [owner]}})).await.unwrap();
    let is_gone = async || admin.get(&format!("{MAPS}/a")).await.err().filter(|status| status.code == 404);
    wait::value("the orphan is deleted", is_gone).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_of_charts_and_client_libraries_are_answered_as_upstream() {
    let folder = Folder::new();
    let (_server, admin) = folder.start_for_tests("--v=2", "").await;
    let stale = json!({"metadata": {"name": "a", "resourceVersion": "1"}});
    admin.create(&format!("{MAPS}?dryRun=All"), stale.clone()).await.unwrap();
    admin.create(MAPS, stale).await.unwrap_err();

    // The key of this list has a default.
    let pull_secrets = async |manager, secrets: Value| {
        let spec = json!({"imagePullSecrets": secrets, "containers": [{"name": "c", "image": "i"}]});
        let object = json!({"apiVersion": "v1", "kind": "PodTemplate", "metadata": {"name": "a"}, "template": {"spec": spec}});
        let mut applied =
            admin.apply("/api/v1/namespaces/default/podtemplates/a", manager, &object).await.unwrap();
        applied["template"]["spec"]["imagePullSecrets"].take()
    };
    pull_secrets("chart", json!([{"name": null}, {"name": "first"}])).await;
    assert_eq!(
        pull_secrets("other", json!([{"name": "second"}])).await,
        json!([{}, {"name": "first"}, {"name": "second"}])
    );
    assert_eq!(pull_secrets("chart", json!([])).await, json!([{"name": "second"}]));

    let schema =
        json!({"type": "object", "properties": {"values": {"x-kubernetes-preserve-unknown-fields": true}}});
    let definition = json!({"metadata": {"name": "releases.a.test"}, "spec": {
        "group": "a.test", "scope": "Cluster", "names": {"kind": "Release", "plural": "releases"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}],
    }});
    admin.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition).await.unwrap();
    for values in [json!({"limits": {"cpu": 1}}), json!({"limits": null}), json!({"limits": null})] {
        let object = json!({"apiVersion": "a.test/v1", "kind": "Release", "metadata": {"name": "a"}, "values": values});
        let apply = async || admin.apply("/apis/a.test/v1/releases/a", "helm", &object).await.ok();
        assert_eq!(wait::value("the kind is served", apply).await["values"], values);
    }

    // Clients merge the types of all documents.
    let mut types = std::collections::BTreeMap::new();
    for path in admin.get("/openapi/v3").await.unwrap()["paths"].as_object().unwrap().keys() {
        let document = admin.get(&format!("/openapi/v3/{path}")).await.unwrap();
        for (name, schema) in document["components"]["schemas"].as_object().into_iter().flatten() {
            assert_eq!(
                types.entry(name.clone()).or_insert_with(|| schema.clone()),
                schema,
                "{name} in {path}"
            );
        }
    }
    let policy = &types["io.k8s.api.core.v1.PodSpec"]["properties"]["restartPolicy"];
    assert_eq!(policy["enum"], json!(["Always", "Never", "OnFailure"]));
}
