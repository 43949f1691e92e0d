//! `skep-server rotate`.

use super::*;
use base64::{Engine, engine::general_purpose::STANDARD};
use skep_client::{Credentials, DeleteOptions};
use skep_object::Status;
use skep_pki::Pki;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const PAUSE: Duration = Duration::from_millis(50);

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

mod slow {
    use super::*;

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
