//! The settings of the cluster through a join, an election and a restore.

use super::*;
use http::Method;
use skep_settings::PATH;

const ISSUER: &str = "https://issuer.example";

impl Server {
    async fn get(&self, path: &str) -> Value {
        self.admin().json(Method::GET, path, "", None).await.unwrap_or_default()
    }

    pub(super) async fn change(&self, changes: Value) -> Result<Value, skep_object::Status> {
        self.admin().json(Method::PATCH, PATH, "application/json", Some(&changes)).await
    }

    pub(super) async fn setting(&self, name: &str) -> Value {
        self.get(PATH).await["settings"][name]["value"].clone()
    }

    /// Waits until a leader acts on a value.
    async fn publishes(&self, name: &str, value: &str) {
        let map = "/api/v1/namespaces/kube-system/configmaps/skep-config";
        until(&format!("{name} is {value}"), async || self.get(map).await["data"][name] == value).await;
    }

    /// Checks that it leads and serves with the settings of the first server.
    async fn continues_the_cluster(&self, name: &str) {
        // A new value shows that this server has published its settings.
        let url = format!("https://{name}.example");
        until("it accepts a change", async || self.change(json!({"acme-directory": url})).await.is_ok())
            .await;
        self.publishes("acme-directory", &url).await;
        self.publishes("gateway", "true").await;
        assert_eq!(self.get("/.well-known/openid-configuration").await["issuer"], ISSUER);
        let service =
            json!({"metadata": {"name": name}, "spec": {"type": "NodePort", "ports": [{"port": 80}]}});
        create(&self.admin(), &Collection::core("services").within("default"), service).await;
        let spec = &self.get(&format!("/api/v1/namespaces/default/services/{name}")).await["spec"];
        assert!(spec["ports"][0]["nodePort"].as_u64().unwrap() < 20100, "{spec}");
        assert!(spec["clusterIP"].as_str().unwrap().starts_with("10.97."), "{spec}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_survive_join_election_and_restore_and_change_only_on_request() {
    let dir = tempfile::tempdir().unwrap();
    let [mut one, mut two, mut copy] = ["one", "two", "copy"].map(|name| Server::new(dir.path().join(name)));
    let flags = format!(
        "--gateway=true --service-node-port-range=20000-20099 --service-cluster-ip-range=10.97.0.0/16 \
         --service-account-issuer={ISSUER} --load-balancer=nodes"
    );
    one.flags = flags.split(' ').map(str::to_owned).collect();
    one.start().await;
    assert_eq!(one.setting("load-balancer").await, "nodes");
    one.process = None;
    one.flags.pop();
    one.start().await;
    one.publishes("load-balancer", "off").await;

    two.flags = vec!["--gateway=false".to_owned()];
    two.join(&one).await;
    assert!(
        two.get(PATH).await["warnings"][0].as_str().unwrap().starts_with("gateway is true in the cluster")
    );
    for (name, value, cause) in [
        ("scheduler", "maybe", "one of true, false"),
        ("service-node-port-range", "9-1", "invalid value '9-1'"),
        ("cluster-cidr", "10.1.0.0/16", "skep init"),
        ("snapshot-url", "s3://a/b", "config.yaml"),
        ("nonsense", "1", "no setting"),
    ] {
        let refusal = two.change(json!({"gateway": null, name: value})).await.unwrap_err();
        assert!(refusal.code == 400 && refusal.message.contains(cause), "{refusal}");
    }
    let Config { server, certificate_authority, .. } = two.config();
    let joining = client(&Config::new(
        server,
        certificate_authority,
        skep_client::Credentials::Token(SERVER_TOKEN.into()),
    ));
    for method in [Method::GET, Method::PATCH] {
        assert_eq!(joining.json(method, PATH, "application/json", None).await.unwrap_err().code, 403);
    }
    for (value, restarts) in [(json!("baseline"), 2), (Value::Null, 0)] {
        let report = two.change(json!({"pod-security-default": value})).await.unwrap();
        assert_eq!(report["problems"].as_array().unwrap().len(), restarts, "{report}");
    }

    // The first server may end before it answers.
    let _ = two.admin().json(Method::DELETE, "/skep/v1/servers/0000000000000001", "", None).await;
    one.process.take().unwrap().ends(false).await;
    two.continues_the_cluster("elected").await;

    let snapshot = one.dir.with_extension("snapshot").display().to_string();
    let restored = copy.command(&["snapshot", "restore", "--output=json", &snapshot]).ends(true).await;
    assert!(restored.contains("20000-20099"), "{restored}");
    copy.start().await;
    copy.continues_the_cluster("restored").await;
}
