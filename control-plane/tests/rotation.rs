//! `skep-server rotate` with real servers on the loopback interface, without agents.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use skep_client::{Client, Collection, Config, Credentials, DeleteOptions, HttpClient, WriteOptions};
use skep_object::Status;
use skep_pki::Pki;
use skep_testing::wait::until;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const PAUSE: Duration = Duration::from_millis(50);
const SERVER_TOKEN: &str = "abcdef.0123456789abcdef";

/// A process of skep-server, which is killed on drop.
struct Process {
    child: Child,
    output: tempfile::NamedTempFile,
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("{}", self.output());
        }
    }
}

impl Process {
    fn start(data_dir: &Path, arguments: &[&str]) -> Process {
        let output = tempfile::NamedTempFile::new().unwrap();
        let file = || output.as_file().try_clone().unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_skep-server"));
        command.args(arguments).arg("--data-dir").arg(data_dir).stdout(file()).stderr(file());
        Process { child: command.spawn().unwrap(), output }
    }

    fn output(&self) -> String {
        fs::read_to_string(self.output.path()).unwrap()
    }

    async fn says(&self, words: &str) {
        until(&format!("the command says {words:?}"), async || self.output().contains(words)).await;
    }

    /// Waits for its end, and returns its output.
    async fn ends(mut self, succeeds: bool) -> String {
        until("the command ends", async || self.child.try_wait().unwrap().is_some()).await;
        assert_eq!(self.child.wait().unwrap().success(), succeeds);
        self.output()
    }
}

struct Server {
    dir: PathBuf,
    /// For clients and for peers.
    ports: [u16; 2],
    process: Option<Process>,
}

impl Server {
    fn new(dir: PathBuf) -> Server {
        Server { dir, ports: [(); 2].map(|()| skep_testing::port::reserve()), process: None }
    }

    async fn start(&mut self) {
        let (port, peer) = (self.ports[0].to_string(), format!("127.0.0.1:{}", self.ports[1]));
        let mut arguments =
            vec!["--bind-address", "127.0.0.1", "--secure-port", &port, "--peer-address", &peer];
        // A busy machine must not cause elections.
        arguments.extend(["--election-timeout", "5s", "--scheduler=false"]);
        arguments.extend([
            "--controllers",
            "serviceaccount-token-controller,root-ca-certificate-publisher-controller",
        ]);
        self.process = Some(Process::start(&self.dir, &arguments));
        let settings = maps("kube-system").object("skep-config");
        until("the server answers", async || match Config::from_file(&self.dir.join("admin.kubeconfig")) {
            Ok(config) => client(&config).get(&settings).await.is_ok(),
            Err(_) => false,
        })
        .await;
    }

    fn config(&self) -> Config {
        let config = Config::from_file(&self.dir.join("admin.kubeconfig")).unwrap();
        // A copy, which does not follow the file.
        Config::new(config.server, config.certificate_authority, config.credentials)
    }

    fn admin(&self) -> HttpClient {
        client(&self.config())
    }

    fn command(&self, arguments: &[&str]) -> Process {
        Process::start(&self.dir, arguments)
    }

    fn file(&self, name: &str) -> String {
        fs::read_to_string(self.dir.join("pki").join(name)).unwrap()
    }

    /// Joins the cluster of another server.
    async fn join(&mut self, other: &Server) {
        let secret = json!({
            "metadata": {"name": "bootstrap-token-abcdef"}, "type": "bootstrap.kubernetes.io/token",
            "stringData": {
                "token-id": "abcdef", "token-secret": "0123456789abcdef", "usage-bootstrap-authentication": "true",
                "auth-extra-groups": skep_client::node_keys::SERVER_TOKENS,
            },
        });
        let created = other.admin().create(&secrets("kube-system"), secret, &WriteOptions::default()).await;
        assert!(created.is_ok() || created.is_err_and(|status| status.is_already_exists()));
        let file = other.dir.with_extension("snapshot").display().to_string();
        other.command(&["snapshot", "save", &file]).ends(true).await;
        let hash = skep_apiserver::snapshots::check(Path::new(&file)).unwrap().ca_cert_hash;
        let url = other.config().server;
        self.command(&["join", &url, "--token", SERVER_TOKEN, "--ca-cert-hash", &hash]).ends(true).await;
        self.start().await;
    }
}

fn client(config: &Config) -> HttpClient {
    HttpClient::new(config, "test").unwrap()
}

fn maps(namespace: &str) -> Collection {
    Collection::core("configmaps").within(namespace)
}

fn secrets(namespace: &str) -> Collection {
    Collection::core("secrets").within(namespace)
}

async fn create(client: &HttpClient, collection: &Collection, body: Value) {
    client.create(collection, body, &WriteOptions::default()).await.unwrap();
}

/// The status code of a request that needs a quorum, and rights.
async fn code(client: &HttpClient) -> u16 {
    let read = client.get(&Collection::core("namespaces").object("default")).await;
    read.map_or_else(|status| status.code, |_| 200)
}

/// The token in the Secret `bot`, once there is one.
async fn stored_token(admin: &HttpClient) -> String {
    let mut token = Vec::new();
    until("the Secret has a token", async || {
        let secret = admin.get(&secrets("default").object("bot")).await.unwrap().value();
        token = STANDARD.decode(secret["data"]["token"].as_str().unwrap_or_default()).unwrap();
        !token.is_empty()
    })
    .await;
    String::from_utf8(token).unwrap()
}

/// Creates the account `bot`, which may do everything, with a token in a Secret.
async fn create_bot(admin: &HttpClient) {
    create(
        admin,
        &Collection::core("serviceaccounts").within("default"),
        json!({"metadata": {"name": "bot"}}),
    )
    .await;
    let binding = json!({
        "metadata": {"name": "bot"}, "subjects": [{"kind": "ServiceAccount", "name": "bot", "namespace": "default"}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
    });
    create(admin, &bindings(), binding).await;
    let metadata = json!({"name": "bot", "annotations": {"kubernetes.io/service-account.name": "bot"}});
    let secret = json!({"metadata": metadata, "type": "kubernetes.io/service-account-token"});
    create(admin, &secrets("default"), secret).await;
}

fn bindings() -> Collection {
    Collection::of("rbac.authorization.k8s.io", "v1", "clusterrolebindings")
}

async fn requested_token(admin: &HttpClient) -> String {
    let target = Collection::core("serviceaccounts").item("default", "bot").sub("token");
    let body = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}});
    let answer = admin.create_subresource(&target, body, &WriteOptions::default()).await.unwrap().value();
    answer["status"]["token"].as_str().unwrap().to_owned()
}

fn with_token(config: &Config, token: &str) -> Config {
    Config::new(&config.server, config.certificate_authority.clone(), Credentials::Token(token.to_owned()))
}

/// Writes through each configuration, on new connections, until `stop` is set.
async fn write(configs: Vec<Config>, stop: Arc<AtomicBool>) -> Result<(), Status> {
    for config in configs.iter().cycle() {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let body = json!({"metadata": {"generateName": "load-"}});
        client(config).create(&maps("default"), body, &WriteOptions::default()).await?;
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

/// The key of tokens, with a node that never answers.
async fn rotate_token_key(servers: &[Server; 3]) {
    let admin = servers[0].admin();
    let old = [stored_token(&admin).await, requested_token(&admin).await];
    let codes = async |tokens: &[String; 2], expected: u16| {
        for (server, token) in
            servers.iter().flat_map(|server| tokens.iter().map(move |token| (server, token)))
        {
            assert_eq!(code(&client(&with_token(&server.config(), token))).await, expected);
        }
    };
    create(&admin, &Collection::core("nodes"), json!({"metadata": {"name": "silent"}})).await;
    let command = servers[1].command(&["rotate", "token-key", "--grace-period", "0s"]);
    command.says("waiting for the nodes silent").await;
    assert!(command.output().contains("Deleted the token abcdef"));
    drop(command);

    let new = [stored_token(&admin).await, requested_token(&admin).await];
    codes(&old, 200).await;
    codes(&new, 200).await;
    let other = servers[0].command(&["rotate", "ca"]).ends(false).await;
    assert!(other.contains("run `skep-server rotate token-key` first"), "{other}");

    let arguments = ["rotate", "token-key", "--grace-period", "0s", "--skip-node", "silent"];
    assert!(!servers[2].command(&arguments).ends(true).await.contains("Step 1"));
    codes(&old, 401).await;
    codes(&new, 200).await;
    let node = Collection::core("nodes").object("silent");
    assert_eq!(admin.get(&node).await.unwrap().value()["metadata"]["annotations"], Value::Null);
    admin.delete(&node, &DeleteOptions::default()).await.unwrap();
}

/// The CAs, while the last server is down at first, and a client that never learns the new CA writes through the others.
async fn rotate_cas(servers: &mut [Server; 3]) {
    let token = stored_token(&servers[0].admin()).await;
    let stop = Arc::new(AtomicBool::new(false));
    let configs = servers[..2].iter().map(|server| with_token(&server.config(), &token)).collect();
    let writer = tokio::spawn(write(configs, stop.clone()));
    let connected = servers[0].admin();
    assert_eq!(code(&connected).await, 200);
    let old = servers.each_ref().map(Server::config);

    servers[2].process = None;
    let command = servers[1].command(&["rotate", "ca", "--grace-period", "0s"]);
    command.says(&format!("waiting for the servers 127.0.0.1:{}", servers[2].ports[1])).await;
    servers[2].start().await;
    command.ends(true).await;
    stop.store(true, Ordering::Relaxed);
    writer.await.unwrap().unwrap();

    assert_eq!(code(&connected).await, 401, "on a connection that was open");
    for (server, old) in servers.iter().zip(&old) {
        assert_eq!((code(&client(old)).await, code(&server.admin()).await), (401, 200));
    }
    let admin = servers[0].admin();
    let (ca, proxy_ca) = (servers[0].file("ca.crt"), servers[0].file("front-proxy-ca.crt"));
    for (namespace, name, key, expected) in [
        ("default", "kube-root-ca.crt", "ca.crt", ca.clone()),
        ("kube-system", "extension-apiserver-authentication", "client-ca-file", ca.clone()),
        ("kube-system", "extension-apiserver-authentication", "requestheader-client-ca-file", proxy_ca),
        ("kube-public", "cluster-info", "kubeconfig", STANDARD.encode(&ca)),
    ] {
        until(&format!("{key} of {name} has the new CA alone"), async || {
            let map = admin.get(&maps(namespace).object(name)).await.unwrap().value();
            let text = map["data"][key].as_str().unwrap();
            text == expected || text.contains(&format!(" {expected}\n"))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_servers_replace_all_keys_and_refuse_the_old_ones() {
    const KEYS: [&str; 4] = ["sa.key", "ca.key", "front-proxy-ca.key", "peer-ca.key"];
    let dir = tempfile::tempdir().unwrap();
    let server = |name: &str| Server::new(dir.path().join(name));
    let mut first = server("first");
    first.start().await;
    create_bot(&first.admin()).await;
    let mut second = server("second");
    second.join(&first).await;
    let mut third = server("third");
    third.join(&first).await;
    let mut servers = [first, second, third];
    let before = KEYS.map(|name| servers[0].file(name));

    rotate_token_key(&servers).await;
    rotate_cas(&mut servers).await;

    // A server that starts again, and a new one, have the same keys as the others.
    servers[1].process = None;
    servers[1].start().await;
    let mut fourth = server("fourth");
    fourth.join(&servers[1]).await;
    for (name, before) in KEYS.into_iter().zip(before) {
        let now = fourth.file(name);
        assert!(now != before && servers.iter().all(|server| server.file(name) == now), "{name}");
        assert!(!fourth.file("rotation.json").contains(before.lines().nth(2).unwrap()), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_kubeconfig_of_the_administrator_is_revoked_and_a_snapshot_has_rotated_keys() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::new(dir.path().join("first"));
    server.start().await;
    let pki = Pki::open(&server.dir.join("pki")).unwrap();
    let identity =
        pki.client("kubernetes-admin", &["system:masters".to_owned()], jiff::Timestamp::now()).unwrap();
    let released = client(&Config::new(server.config().server, pki.ca_pem(), identity.into()));

    let first = server.admin();
    server.command(&["rotate", "admin-kubeconfig"]).ends(true).await;
    let second = server.admin();
    assert_eq!([code(&first).await, code(&second).await, code(&released).await], [403, 200, 200]);

    second.delete(&bindings().object("skep:administrators"), &DeleteOptions::default()).await.unwrap();
    until("the administrator is locked out", async || code(&second).await == 403).await;
    server.command(&["rotate", "admin-kubeconfig"]).ends(true).await;
    assert_eq!([code(&second).await, code(&server.admin()).await], [403, 200]);

    // In the middle of a rotation.
    let command = server.command(&["rotate", "ca", "--grace-period", "1h"]);
    command.says("waiting 3600 s").await;
    drop(command);
    let file = dir.path().join("snapshot").display().to_string();
    server.command(&["snapshot", "save", &file]).ends(true).await;
    server.process = None;
    server.dir = dir.path().join("restored");
    server.command(&["snapshot", "restore", &file]).ends(true).await;
    server.start().await;
    assert_eq!(code(&released).await, 200);
    server.command(&["rotate", "ca", "--grace-period", "0s"]).ends(true).await;
    assert_eq!([code(&released).await, code(&server.admin()).await], [401, 200]);
}
