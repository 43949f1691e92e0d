//! What decides on access is the same on a server that joins or is restored, and a client without credentials has a limit.

use super::*;
use http::Method;
use http_body_util::BodyExt;
use skep_client::Credentials;
use skep_settings::shared::group_of;
use skep_settings::{KEYS, PATH};
use std::collections::BTreeSet;

const TOKENS: &str = "open-sesame,ann,1,\"system:masters\"\n";
const ADMISSION: &str = "apiVersion: apiserver.config.k8s.io/v1\nkind: AdmissionConfiguration\nplugins: [{name: PodSecurity, path: pods}]\n";
const PODS: &str = "apiVersion: pod-security.admission.config.k8s.io/v1\nkind: PodSecurityConfiguration\ndefaults: {enforce: baseline}\n";
const AUTHENTICATION: &str =
    "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthenticationConfiguration\njwt: []\n";
const AUTHORIZATION: &str = "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthorizationConfiguration\n\
                             authorizers: [{type: Node, name: node}, {type: RBAC, name: rbac}]\n";
const WEBHOOK: &str = "clusters: [{name: a, cluster: {server: 'http://127.0.0.1:1'}}]\nusers: [{name: a, user: {}}]\n\
                       contexts: [{name: a, context: {cluster: a, user: a}}]\ncurrent-context: a\n";

fn policy(level: &str) -> String {
    format!("apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{{level: {level}, users: [ann]}}]\n")
}

impl Server {
    fn with(&self, credentials: Credentials) -> HttpClient {
        let Config { server, certificate_authority, .. } = self.config();
        client(&Config::new(server, certificate_authority, credentials))
    }

    async fn flags_in_effect(&self) -> String {
        let page = self.admin().send(Method::GET, "/flagz", "", Default::default()).await.unwrap();
        String::from_utf8(page.into_body().collect().await.unwrap().to_bytes().into()).unwrap()
    }

    async fn problems(&self) -> Value {
        self.admin().json(Method::GET, PATH, "", None).await.unwrap()["problems"].clone()
    }
}

/// A value for each group of flags: the content of a file, or else a text.
fn samples(log: &Path) -> Vec<(&'static str, String)> {
    let key = rcgen::KeyPair::generate().unwrap();
    let ca = rcgen::CertificateParams::new(Vec::new()).unwrap().self_signed(&key).unwrap().pem();
    vec![
        ("admission-control-config-file", ADMISSION.into()),
        ("anonymous-paths", "/api/v1/namespaces/kube-public/configmaps/cluster-info".into()),
        ("audit-log-path", log.display().to_string()),
        ("audit-policy-file", policy("Metadata")),
        ("authentication-config", AUTHENTICATION.into()),
        ("authentication-token-webhook-config-file", WEBHOOK.into()),
        ("authorization-config", AUTHORIZATION.into()),
        ("client-ca-file", ca.clone()),
        ("requestheader-allowed-names", "proxy".into()),
        ("requestheader-client-ca-file", ca),
        ("requestheader-username-headers", "X-Remote-User".into()),
        ("service-account-key-file", rcgen::KeyPair::generate().unwrap().serialize_pem()),
        ("service-account-signing-key-file", rcgen::KeyPair::generate().unwrap().serialize_pem()),
        ("token-auth-file", TOKENS.into()),
    ]
}

async fn decides_alike(server: &Server, samples: &[(&str, String)]) {
    let flags = server.flags_in_effect().await;
    for (flag, sample) in samples {
        let value = flags.lines().find_map(|line| line.strip_prefix(&format!("{flag}="))).unwrap();
        let found =
            if sample.ends_with('\n') { fs::read_to_string(value).unwrap() } else { value.to_owned() };
        // The copy of that one names the copy of its part.
        assert!(found == *sample || sample == ADMISSION, "{flag}: {found}");
    }
    let ann = server.with(Credentials::Token("open-sesame".into()));
    let container = json!({"name": "a", "image": "a", "securityContext": {"privileged": true}});
    let pod = json!({"metadata": {"name": "a"}, "spec": {"containers": [container]}});
    let refusal = ann
        .create(&Collection::core("pods").within("default"), pod, &WriteOptions::default())
        .await
        .unwrap_err();
    assert!(refusal.message.contains("violates PodSecurity"), "{refusal}");
    let anonymous = server.with(Credentials::Anonymous);
    assert_eq!(anonymous.json(Method::GET, "/version", "", None).await.unwrap_err().code, 401);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_shared_flag_has_its_effect_after_a_join_and_a_restore() {
    let dir = tempfile::tempdir().unwrap();
    let [mut one, mut two, mut copy] = ["one", "two", "copy"].map(|name| Server::new(dir.path().join(name)));
    let (own, log) = (tempfile::tempdir().unwrap(), dir.path().join("audit.log"));
    let samples = samples(&log);
    let all = KEYS.iter().map(|key| key.name).chain(skep_foreign_flags::passed_flags());
    let covered: BTreeSet<_> = samples.iter().filter_map(|(flag, _)| group_of(flag)).collect();
    assert_eq!(covered, all.filter_map(group_of).collect());
    fs::write(own.path().join("pods"), PODS).unwrap();
    for (flag, sample) in &samples {
        let file = own.path().join(flag);
        fs::write(&file, sample).unwrap();
        one.flags.push(format!(
            "--{flag}={}",
            if sample.ends_with('\n') { file.to_str().unwrap() } else { sample }
        ));
    }
    one.flags.push("--disable-admission-plugins=ServiceAccount".to_owned());
    one.start().await;

    let rotate = |more: &[&str]| one.command(&[&["rotate", "token-key", "--grace-period=0s"], more].concat());
    assert!(rotate(&[]).ends(false).await.contains("Nothing was changed"));
    assert!(rotate(&["--keep-key-files"]).ends(true).await.contains("in your files stay valid"));

    two.join(&one).await;
    own.close().unwrap();
    decides_alike(&two, &samples).await;
    assert_eq!(two.problems().await, json!([]));
    let report = two.change(json!({"token-auth-file": null})).await.unwrap();
    assert_eq!(report["problems"].as_array().unwrap().len(), 2, "{report}");
    (one.process, two.process) = (None, None);

    fs::remove_file(&log).unwrap();
    copy.command(&["snapshot", "restore", &one.dir.with_extension("snapshot").display().to_string()])
        .ends(true)
        .await;
    copy.start().await;
    decides_alike(&copy, &samples).await;
    until("the audit log has the request", async || fs::read_to_string(&log).unwrap().contains("\"ann\""))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_connections_of_one_client_leave_room_for_others() {
    use tokio::io::AsyncReadExt;
    skep_base::raise_open_files().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::new(dir.path().join("one"));
    server.start().await;
    let mut open = Vec::new();
    for _ in 0..2100 {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 2], 0).into()).unwrap();
        open.push(socket.connect(([127, 0, 0, 1], server.ports[0]).into()).await.unwrap());
    }
    server.process.as_ref().unwrap().says("too many without credentials").await;
    assert!(open.pop().unwrap().read_u8().await.is_err());
    server.admin().json(Method::GET, "/version", "", None).await.unwrap();
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn only_a_valid_edit_of_a_file_reaches_the_other_servers() {
        let dir = tempfile::tempdir().unwrap();
        let [mut one, mut two] = ["one", "two"].map(|name| Server::new(dir.path().join(name)));
        let file = dir.path().join("policy");
        fs::write(&file, policy("None")).unwrap();
        one.flags = vec![format!("--audit-policy-file={}", file.display()), "--audit-log-path=-".to_owned()];
        one.start().await;
        two.join(&one).await;
        let of_two = || fs::read_to_string(two.dir.join("access/audit-policy-file")).unwrap();
        fs::write(&file, "rules: [").unwrap();
        one.process.as_ref().unwrap().says("the previous one stays in force").await;
        assert_eq!(of_two(), policy("None"));
        fs::write(&file, policy("Request")).unwrap();
        two.process.as_ref().unwrap().says("configuration reloaded").await;
        assert_eq!(of_two(), policy("Request"));
        until("both have it in force", async || two.problems().await == json!([])).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_edit_of_a_file_without_effect_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let [mut one, mut two] = ["one", "two"].map(|name| Server::new(dir.path().join(name)));
        let file = |server: &Server| server.dir.with_extension("policy");
        for (server, level) in [(&mut one, "Request"), (&mut two, "None")] {
            fs::write(file(server), policy(level)).unwrap();
            server.flags = vec![
                format!("--audit-policy-file={}", file(server).display()),
                "--audit-log-path=-".to_owned(),
            ];
        }
        one.start().await;
        two.join(&one).await;
        let in_use =
            |server: &Server| fs::read_to_string(server.dir.join("access/audit-policy-file")).unwrap();
        fs::write(file(&two), policy("None") + "# a comment\n").unwrap();
        two.process.as_ref().unwrap().says("has no effect").await;
        assert_eq!([in_use(&one), in_use(&two)], [policy("Request"), policy("Request")]);
        assert_ne!(two.problems().await, json!([]));
        fs::write(file(&two), policy("Request")).unwrap();
        until("the files are alike", async || two.problems().await == json!([])).await;
        fs::write(file(&two), policy("Metadata")).unwrap();
        until("the next edit counts", async || in_use(&one) == policy("Metadata")).await;
    }
}
