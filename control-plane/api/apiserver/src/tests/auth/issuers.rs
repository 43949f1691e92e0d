//! Tokens of an OpenID Connect issuer that is a real HTTPS server.

use crate::tests::https::{HttpsServer, https_server};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::{Value, json};
use skep_auth::authn::external::{ExternalUsers, Settings};
use skep_auth::authn::jwt::{ISSUER, Keys};
use skep_auth::authn::oidc::configuration::OidcSettings;
use skep_cel::IdentityRules;
use skep_registry::request::UserInfo;
use std::path::Path;
use std::sync::Arc;

/// What the issuer's server answers.
#[derive(Default)]
struct Answers {
    url: String,
    keys: Value,
    key_fetches: usize,
    /// A token with the groups of a user, at `/groups`.
    groups: String,
}

pub(crate) struct TestIssuer {
    server: HttpsServer,
    answers: Arc<Mutex<Answers>>,
    keys: Keys,
}

fn new_keys() -> Keys {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    Keys::from_pkcs8(&key.serialize_der()).unwrap()
}

impl TestIssuer {
    pub(crate) async fn start() -> Self {
        let (answers, keys) = (Arc::new(Mutex::new(Answers::default())), new_keys());
        let shared = answers.clone();
        let server = https_server(move |path, _| {
            let mut answers = shared.lock();
            let url = &answers.url;
            let discovery = json!({"issuer": url, "jwks_uri": format!("{url}/keys")});
            let answer = if path == "/keys" {
                answers.key_fetches += 1;
                answers.keys.clone()
            } else if path == "/groups" {
                answers.groups.clone().into()
            } else {
                assert_eq!(path, "/.well-known/openid-configuration");
                discovery
            };
            async move { answer }
        })
        .await;
        let url = format!("https://localhost:{}", server.port);
        *answers.lock() = Answers { url, keys: keys.jwks(), ..Answers::default() };
        TestIssuer { server, answers, keys }
    }

    pub(crate) fn url(&self) -> String {
        self.answers.lock().url.clone()
    }

    /// An entry of `jwt` with these rules besides the issuer.
    pub(crate) fn authenticator(&self, mut rules: Value) -> Value {
        rules["issuer"] = json!({"url": self.url(), "certificateAuthority": self.server.certificate(),
            "audiences": ["kubectl", "web"], "audienceMatchPolicy": "MatchAny"});
        rules
    }

    /// A valid token with these claims besides.
    pub(crate) fn token(&self, changes: Value) -> String {
        let now = Timestamp::now().as_second();
        let mut claims =
            json!({"iss": self.url(), "sub": "ann", "aud": "kubectl", "exp": now + 600, "jti": "1"});
        claims.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        self.keys.sign(&claims).unwrap()
    }

    /// Signs with another key from now on, which the issuer's key set has instead of the old one.
    fn rotate_keys(&mut self) {
        self.keys = new_keys();
        self.answers.lock().keys = self.keys.jwks();
    }
}

/// Writes an AuthenticationConfiguration.
pub(crate) fn write(path: &Path, jwt: Value, anonymous: Value) {
    let configuration = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration",
        "jwt": jwt, "anonymous": anonymous});
    std::fs::write(path, configuration.to_string()).unwrap();
}

fn by_subject() -> Value {
    json!({"claimMappings": {"username": {"claim": "sub", "prefix": "oidc:"}, "groups": {"claim": "groups", "prefix": "oidc:"}}})
}

/// An authenticator for one issuer, with the directory of its configuration file.
fn external(authenticator: Value) -> (Arc<ExternalUsers>, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("authentication.yaml");
    write(&path, json!([authenticator]), Value::Null);
    let settings = Settings { configuration: Some(path), ..Settings::default() };
    (ExternalUsers::start(&settings, Arc::new(IdentityRules)).unwrap(), dir)
}

async fn user(external: &ExternalUsers, token: &str) -> Result<UserInfo, String> {
    match external.user(token, &[ISSUER.to_owned()], Ok(vec![ISSUER.to_owned()])).await {
        Ok(Some((user, audiences))) => {
            assert_eq!(audiences, [ISSUER]);
            Ok(user)
        }
        Ok(None) => Err("unknown".to_owned()),
        Err(why) => Err(why),
    }
}

#[tokio::test]
async fn valid_token_names_user_and_groups() {
    let issuer = TestIssuer::start().await;
    let (external, _dir) = external(issuer.authenticator(by_subject()));
    let found = user(&external, &issuer.token(json!({"groups": ["a", "b"]}))).await.unwrap();
    assert_eq!(found.name, "oidc:ann");
    assert_eq!(found.groups, ["oidc:a", "oidc:b", "system:authenticated"]);
    assert_eq!(found.extra["authentication.kubernetes.io/credential-id"], ["JTI=1"]);
    let found = user(&external, &issuer.token(json!({"aud": ["x", "web"], "groups": "a"}))).await.unwrap();
    assert_eq!(found.groups, ["oidc:a", "system:authenticated"]);
}

#[tokio::test]
async fn invalid_tokens_are_rejected_with_the_reason() {
    let issuer = TestIssuer::start().await;
    let (external, _dir) = external(issuer.authenticator(by_subject()));
    let now = Timestamp::now().as_second();
    for (changes, wanted) in [
        (json!({"exp": now - 5}), "oidc: token is expired"),
        (json!({"exp": null}), "oidc: token is expired"),
        (json!({"nbf": now + 3600}), "before the nbf"),
        (json!({"aud": "other"}), "expected audience in [\"kubectl\", \"web\"] got [\"other\"]"),
        (json!({"sub": 1}), "parse username claims \"sub\""),
        (json!({"groups": [1]}), "parse groups claim"),
        (json!({"_claim_names": {"groups": "x"}}), "distributed claim"),
        (json!({"iss": "https://elsewhere"}), "unknown"),
    ] {
        let why = user(&external, &issuer.token(changes)).await.unwrap_err();
        assert!(why.contains(wanted), "{why}");
    }
    let token = issuer.token(json!({}));
    let forged = format!("{}.AAAA", token.rsplit_once('.').unwrap().0);
    assert!(user(&external, &forged).await.unwrap_err().contains("failed to verify"), "forged signature");
    assert_eq!(user(&external, "opaque").await, Err("unknown".to_owned()));
}

#[tokio::test]
async fn groups_are_read_from_the_endpoint_that_a_token_names() {
    let (issuer, other) = (TestIssuer::start().await, TestIssuer::start().await);
    let mut rules = issuer.authenticator(by_subject());
    rules["issuer"]["certificateAuthority"] =
        [issuer.server.certificate(), other.server.certificate()].concat().into();
    let (external, _dir) = external(rules);
    // The groups are in a token of the same issuer or of another one.
    for (source, groups) in [(&issuer, "a"), (&other, "b")] {
        source.answers.lock().groups = source.token(json!({"groups": [groups]}));
        let sources =
            json!({"s": {"endpoint": format!("{}/groups", source.url()), "access_token": "secret"}});
        let token = issuer.token(json!({"_claim_names": {"groups": "s"}, "_claim_sources": sources}));
        let found = user(&external, &token).await.unwrap();
        assert_eq!(found.groups, [format!("oidc:{groups}"), "system:authenticated".to_owned()]);
        assert_eq!(source.server.credentials(), ["Bearer secret"]);

        source.answers.lock().groups = source.token(json!({"groups": [groups], "aud": "somebody else"}));
        let why = user(&external, &token).await.unwrap_err();
        assert!(why.contains("verify distributed claim token: oidc: expected audience"), "{why}");
    }
}

#[tokio::test]
async fn expressions_map_claims_and_check_users() {
    let issuer = TestIssuer::start().await;
    let rules = json!({
        "claimValidationRules": [
            {"claim": "hd", "requiredValue": "acme.io"},
            {"expression": "claims.email_verified == true", "message": "the address is not verified"},
            {"expression": "claims.exp - claims.iat <= 86400", "message": "lives too long"},
        ],
        "claimMappings": {
            "username": {"expression": "claims.email.split('@')[0]"},
            "groups": {"expression": "claims.roles.split(',').map(role, 'acme:' + role)"},
            "uid": {"claim": "sub"},
            "extra": [{"key": "acme.io/tenant", "valueExpression": "claims.?tenant.orValue('')"}],
        },
        "userValidationRules": [
            {"expression": "!user.username.startsWith('system:')", "message": "reserved name"},
            {"expression": "user.groups.all(group, group != 'acme:blocked')", "message": "blocked"},
        ],
    });
    let (external, _dir) = external(issuer.authenticator(rules));
    let now = Timestamp::now().as_second();
    let token = |changes: Value| {
        let mut claims = json!({"hd": "acme.io", "email": "ann@acme.io", "email_verified": true, "iat": now,
            "roles": "dev,ops", "tenant": "t1"});
        claims.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        issuer.token(claims)
    };
    let found = user(&external, &token(json!({}))).await.unwrap();
    assert_eq!((found.name.as_str(), found.uid.as_str()), ("ann", "ann"));
    assert_eq!(found.groups, ["acme:dev", "acme:ops", "system:authenticated"]);
    assert_eq!(found.extra["acme.io/tenant"], ["t1"]);
    for (changes, wanted) in [
        (json!({"hd": "other.io"}), "required claim hd value does not match. Got = other.io, want = acme.io"),
        (json!({"email_verified": false}), "failed: the address is not verified"),
        (json!({"iat": 0}), "failed: lives too long"),
        (json!({"email": "system:admin@acme.io"}), "failed: reserved name"),
        (json!({"roles": "blocked"}), "failed: blocked"),
        (json!({"roles": 5}), "error evaluating group claim expression"),
    ] {
        let why = user(&external, &token(changes)).await.unwrap_err();
        assert!(why.contains(wanted), "{why}");
    }
}

#[tokio::test]
async fn rotated_keys_are_fetched_and_known_keys_outlast_the_issuer() {
    let mut issuer = TestIssuer::start().await;
    let (external, _dir) = external(issuer.authenticator(by_subject()));
    let old = issuer.token(json!({}));
    assert!(user(&external, &old).await.is_ok());
    issuer.rotate_keys();
    let new = issuer.token(json!({}));
    assert!(user(&external, &new).await.is_ok(), "signed with the new key");
    assert!(user(&external, &old).await.is_err(), "the old key is gone");
    let unknown = {
        issuer.rotate_keys();
        issuer.token(json!({}))
    };
    issuer.server.stop().await;
    assert!(user(&external, &new).await.is_ok(), "the issuer is down");
    let why = user(&external, &unknown).await.unwrap_err();
    assert!(why.contains("failed to verify signature: fetching keys"), "{why}");
}

#[tokio::test]
async fn unknown_keys_cause_few_requests_to_the_issuer() {
    let issuer = TestIssuer::start().await;
    let (external, _dir) = external(issuer.authenticator(by_subject()));
    assert!(user(&external, &issuer.token(json!({}))).await.is_ok());
    for _ in 0..200 {
        let stranger = TestIssuerKeys(new_keys());
        let why = user(&external, &stranger.token(&issuer)).await.unwrap_err();
        assert!(why.contains("failed to verify signature"), "{why}");
    }
    let fetches = issuer.answers.lock().key_fetches;
    assert!(fetches < 50, "{fetches} fetches for 200 tokens");
    assert!(user(&external, &issuer.token(json!({}))).await.is_ok(), "known keys still work");
}

/// Keys that the issuer does not have.
struct TestIssuerKeys(Keys);

impl TestIssuerKeys {
    fn token(&self, issuer: &TestIssuer) -> String {
        let expires = Timestamp::now().as_second() + 600;
        self.0.sign(&json!({"iss": issuer.url(), "sub": "eve", "aud": "web", "exp": expires})).unwrap()
    }
}

#[tokio::test]
async fn flags_describe_one_issuer() {
    let issuer = TestIssuer::start().await;
    let oidc = OidcSettings {
        issuer_url: issuer.url(),
        client_id: "kubectl".into(),
        username_claim: "sub".into(),
        groups_claim: "groups".into(),
        required_claims: vec![("hd".into(), "acme.io".into())],
        certificate_authority: issuer.server.certificate(),
        signing_algorithms: vec!["ES256".into()],
        ..OidcSettings::default()
    };
    let start = |oidc: OidcSettings| {
        ExternalUsers::start(&Settings { oidc: Some(oidc), ..Settings::default() }, Arc::new(IdentityRules))
    };
    let external = start(oidc.clone()).unwrap();
    let found = user(&external, &issuer.token(json!({"hd": "acme.io", "groups": ["a"]}))).await.unwrap();
    assert_eq!(found.name, format!("{}#ann", issuer.url()));
    assert_eq!(found.groups, ["a", "system:authenticated"]);
    assert!(
        user(&external, &issuer.token(json!({})))
            .await
            .unwrap_err()
            .contains("required claim hd not present")
    );
    let other = start(OidcSettings { signing_algorithms: Vec::new(), ..oidc.clone() }).unwrap();
    let why = user(&other, &issuer.token(json!({"hd": "acme.io"}))).await.unwrap_err();
    assert!(why.contains("unsupported algorithm, expected [\"RS256\"] got \"ES256\""), "{why}");
    let why = start(OidcSettings { signing_algorithms: vec!["HS256".into()], ..oidc }).err().unwrap();
    assert!(why.contains("unsupported signing alg: \"HS256\""), "{why}");
}

#[tokio::test]
async fn changed_file_applies_unless_it_is_invalid() {
    let issuer = TestIssuer::start().await;
    let (external, dir) = external(issuer.authenticator(by_subject()));
    let path = dir.path().join("authentication.yaml");
    let (token, mut other) = (issuer.token(json!({})), issuer.authenticator(by_subject()));
    other["claimMappings"]["username"]["prefix"] = "new:".into();
    let mut broken = other.clone();
    broken["issuer"]["url"] = "http://localhost".into();
    for (jwt, anonymous, wanted) in [
        (json!([broken]), Value::Null, Ok("oidc:ann")),
        (json!([other]), json!({"enabled": false}), Ok("oidc:ann")),
        (json!([other]), Value::Null, Ok("new:ann")),
        (json!([]), Value::Null, Err("unknown")),
    ] {
        write(&path, jwt, anonymous);
        external.reload();
        let found = user(&external, &token).await;
        assert_eq!(found.as_ref().map(|user| user.name.as_str()).map_err(String::as_str), wanted);
    }
}

#[tokio::test]
async fn mistakes_in_the_file_name_their_field() {
    let issuer = TestIssuer::start().await;
    let why = |change: &dyn Fn(&mut Value)| {
        let mut authenticator = issuer.authenticator(by_subject());
        change(&mut authenticator);
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.yaml");
        write(&path, json!([authenticator]), Value::Null);
        let settings = Settings { configuration: Some(path), ..Settings::default() };
        ExternalUsers::start(&settings, Arc::new(IdentityRules)).err().unwrap_or_default()
    };
    let set = |pointer: &'static str, value: Value| {
        why(&move |it: &mut Value| *it.pointer_mut(pointer).unwrap() = value.clone())
    };
    for (found, wanted) in [
        (set("/issuer/url", "".into()), "jwt[0].issuer.url: Required value"),
        (
            set("/issuer/url", "http://a".into()),
            "jwt[0].issuer.url: Invalid value: \"http://a\": URL scheme must be https",
        ),
        (set("/issuer/url", "https://u:p@a".into()), "URL must not contain a username or password"),
        (set("/issuer/url", "https://a?b=c".into()), "URL must not contain a query"),
        (set("/issuer/url", "https://a#b".into()), "URL must not contain a fragment"),
        (set("/issuer/url", ISSUER.into()), "URL must not overlap with disallowed issuers"),
        (
            set("/issuer/certificateAuthority", "x".into()),
            "jwt[0].issuer.certificateAuthority: Invalid value: \"<omitted>\"",
        ),
        (set("/issuer/audiences", json!([])), "at least one jwt[0].issuer.audiences is required"),
        (
            set("/issuer/audienceMatchPolicy", "".into()),
            "audienceMatchPolicy must be MatchAny for multiple audiences",
        ),
        (
            set("/claimMappings/username/prefix", Value::Null),
            "jwt[0].claimMappings.username.prefix: Required value",
        ),
        (
            set("/claimMappings/username", json!({})),
            "jwt[0].claimMappings.username: Required value: claim or expression",
        ),
        (
            set("/claimMappings/username", json!({"expression": "claims."})),
            "jwt[0].claimMappings.username.expression: Invalid value",
        ),
        (
            set("/claimMappings/username", json!({"expression": "claims.email"})),
            "claims.email_verified must be used",
        ),
        (
            set("/claimMappings/username", json!({"claim": "a", "expression": "'a'"})),
            "claim and expression can't both be set",
        ),
        (
            set("/claimMappings/username", json!({"clam": "a"})),
            "jwt[0].claimMappings.username.clam: Forbidden: unknown field",
        ),
        (
            why(&|it: &mut Value| {
                it["claimMappings"]["extra"] = json!([{"key": "x.k8s.io/a", "valueExpression": "'a'"}])
            }),
            "jwt[0].claimMappings.extra[0].key: Invalid value: \"x.k8s.io/a\": k8s.io, kubernetes.io and their subdomains",
        ),
        (
            why(&|it: &mut Value| it["claimValidationRules"] = json!([{"expression": "claims.a"}])),
            "jwt[0].claimValidationRules[0].expression: Invalid value: \"claims.a\": must evaluate to bool",
        ),
        (
            why(&|it: &mut Value| it["userValidationRules"] = json!([{"expression": "user.nme == 'a'"}])),
            "jwt[0].userValidationRules[0].expression: Invalid value",
        ),
    ] {
        assert!(found.contains(wanted), "{wanted}\n{found}");
    }
}
