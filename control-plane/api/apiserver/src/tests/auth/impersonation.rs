//! Impersonation with the permissions of roles.

use super::keys;
use crate::tests::secure::{SecureServer, secure};
use http::{HeaderMap, HeaderName};
use serde_json::{Value, json};
use skep_auth::authn::Authn;
use skep_auth::authz::Rbac;
use skep_registry::hooks::{Authenticator, ImpersonatedUser};
use skep_registry::request::{RequestInfo, UserInfo};
use std::sync::Arc;

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";

/// Gives a user permissions in all namespaces.
async fn allow(server: &SecureServer, user: &str, rules: Value) {
    let (metadata, group) = (json!({"name": user}), "rbac.authorization.k8s.io");
    server.make(&format!("{RBAC}/clusterroles"), json!({"metadata": metadata, "rules": rules})).await;
    let binding = json!({"metadata": metadata, "roleRef": {"apiGroup": group, "kind": "ClusterRole", "name": user},
                         "subjects": [{"apiGroup": group, "kind": "User", "name": user}]});
    server.make(&format!("{RBAC}/clusterrolebindings"), binding).await;
    server.server.registry().caches().fresh().await.unwrap();
}

/// The user that `by` impersonates in a request with these headers (`user`, `group`), or the error.
async fn impersonate(
    authn: &Authn,
    by: &UserInfo,
    headers: &[(&str, &str)],
    (method, path): (&str, &str),
) -> Result<ImpersonatedUser, String> {
    let header = |(name, value): &(&str, &str)| {
        let name = format!("impersonate-{name}").parse::<HeaderName>().unwrap();
        (name, value.parse::<http::HeaderValue>().unwrap())
    };
    let headers: HeaderMap = headers.iter().map(header).collect();
    let found = authn.impersonate(by, &headers, &RequestInfo::parse(method, path, "")).await;
    found.map(Option::unwrap).map_err(|status| status.message)
}

#[tokio::test]
async fn impersonation_can_be_limited_to_some_requests() {
    let server = secure().await;
    let caches = server.server.registry().caches().clone();
    let authn = Authn::new(Arc::new(keys()), caches.clone(), Arc::new(Rbac::new(caches)));
    let (group, account) = ("authentication.k8s.io", "system:serviceaccount:d:agent");
    let all_modes = json!(["impersonate-on:arbitrary-node:list", "impersonate-on:user-info:list"]);
    let rules = json!([
        {"apiGroups": [""], "resources": ["pods"], "verbs": all_modes},
        {"apiGroups": [group], "resources": ["nodes"], "resourceNames": ["n1"], "verbs": ["impersonate:arbitrary-node"]},
        {"apiGroups": [group], "resources": ["users", "groups"], "verbs": ["impersonate:user-info"]},
    ]);
    allow(&server, "ann", rules).await;
    let rules = json!([
        {"apiGroups": [""], "resources": ["pods"], "verbs": ["impersonate-on:associated-node:list"]},
        {"apiGroups": [group], "resources": ["nodes"], "verbs": ["impersonate:associated-node"]},
    ]);
    allow(&server, account, rules).await;
    let ann = UserInfo::new("ann", &[]);
    let mut agent = UserInfo::new(account, &[]);
    agent.extra.insert("authentication.kubernetes.io/node-name".to_owned(), vec!["n2".to_owned()]);

    let (list, get) = (("GET", "/api/v1/pods"), ("GET", "/api/v1/namespaces/d/pods/p"));
    let (n1, n2) = ([("user", "system:node:n1")], [("user", "system:node:n2")]);
    let (dev, masters) =
        ([("user", "bob"), ("group", "dev")], [("user", "bob"), ("group", "system:masters")]);
    for (by, headers, request, expected) in [
        (&ann, &n1[..], list, Ok(("impersonate:arbitrary-node", "system:nodes"))),
        (&ann, &n1, get, Err("cannot impersonate-on:arbitrary-node:get resource \"pods\"")),
        (&ann, &n2, list, Err("cannot impersonate:arbitrary-node resource \"nodes\"")),
        (&agent, &n2, list, Ok(("impersonate:associated-node", "system:nodes"))),
        (&agent, &n1, list, Err("cannot impersonate-on:arbitrary-node:list")),
        (&ann, &dev, list, Ok(("impersonate:user-info", "dev"))),
        (&ann, &dev, get, Err("cannot impersonate-on:user-info:get")),
        (&ann, &masters, list, Err("cannot impersonate resource \"users\"")),
    ] {
        let found = impersonate(&authn, by, headers, request).await;
        match (&found, expected) {
            (Ok(ImpersonatedUser { user, constraint }), Ok((verb, group))) => {
                assert_eq!((user.name.as_str(), constraint.as_str()), (headers[0].1, verb));
                assert_eq!(user.groups, [group, "system:authenticated"]);
            }
            (Err(message), Err(why)) => assert!(message.contains(why), "{headers:?}: {message}"),
            _ => panic!("{headers:?}: {found:?}"),
        }
    }
}

#[tokio::test]
async fn the_verb_impersonate_suffices_for_all_requests() {
    let server = secure().await;
    let caches = server.server.registry().caches().clone();
    let authn = Authn::new(Arc::new(keys()), caches.clone(), Arc::new(Rbac::new(caches)));
    let rule = json!({"apiGroups": [""], "resources": ["users"], "resourceNames": ["bob"], "verbs": ["impersonate"]});
    allow(&server, "ann", json!([rule])).await;
    let (ann, request) = (UserInfo::new("ann", &[]), ("DELETE", "/api/v1/namespaces/d"));
    let refusal = async || impersonate(&authn, &ann, &[("user", "carl")], request).await.unwrap_err();
    assert!(refusal().await.contains("cannot impersonate-on:user-info:delete resource \"namespaces\""));
    let bob = impersonate(&authn, &ann, &[("user", "bob")], request).await.unwrap();
    assert_eq!((bob.user, bob.constraint), (UserInfo::new("bob", &[]), String::new()));
    assert!(refusal().await.contains("cannot impersonate resource \"users\""), "the verb that ann uses");
    let mut out = skep_metrics::Exposition::default();
    authn.expose(&mut out);
    let text = out.into_text();
    for sample in [r#"{decision="allowed",mode="legacy"} 1"#, r#"{decision="denied",mode=""} 2"#] {
        assert!(text.contains(&format!("apiserver_impersonation_attempts_total{sample}")), "{text}");
    }
    let checks =
        r#"apiserver_impersonation_authorization_attempts_total{decision="allowed",mode="legacy"} 1"#;
    assert!(text.contains(checks), "{text}");
}
