//! Routes and identities, generated from the resource table.

use super::routes;
use crate::gate::{AuthorizedRequest, Handler};
use crate::tests::secure::{NODE, ROOT, SecureServer, secure_with};
use http::{Method, Response};
use serde_json::{Value, json};
use skep_admission::BuiltIn;
use skep_api::Resource;
use skep_macros::dyn_async;
use skep_object::Status;
use skep_registry::hooks::{Body, full};
use skep_registry::request::RequestInfo;
use skep_testing::wait;
use std::collections::BTreeSet;
use std::sync::Arc;

const METHODS: [&str; 8] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE"];
/// The code with which [`Reached`] answers.
const REACHED: u16 = 299;
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";

/// Stands for the handlers that lead to agents, and for those with the cluster's keys.
struct Reached;

#[dyn_async]
impl Handler for Reached {
    async fn handle(&self, _: AuthorizedRequest) -> Result<Response<Body>, Status> {
        Ok(Response::builder().status(REACHED).body(full("")).unwrap())
    }
}

async fn server() -> SecureServer {
    secure_with(|handlers, caches, rbac| {
        for subresource in ["attach", "exec", "log", "portforward", "proxy"] {
            handlers.connect("", "pods", subresource, Arc::new(Reached));
        }
        for resource in ["nodes", "services"] {
            handlers.connect("", resource, "proxy", Arc::new(Reached));
        }
        handlers.prefix("/skep/v1/snapshot", Arc::new(Reached)).prefix("/skep/v1/servers", Arc::new(Reached));
        Arc::new(BuiltIn::new(caches, rbac))
    })
    .await
}

impl SecureServer {
    /// Binds a ClusterRole to a user, in a namespace or everywhere.
    async fn bind(&self, user: &str, role: &str, namespace: Option<&str>) {
        let binding = json!({"metadata": {"name": user}, "subjects": [{"kind": "User", "name": user}],
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role}});
        let path = namespace.map_or(format!("{RBAC}/clusterrolebindings"), |namespace| {
            format!("{RBAC}/namespaces/{namespace}/rolebindings")
        });
        self.make(&path, binding).await;
    }

    /// Gives a user these rules everywhere.
    async fn grant(&self, user: &str, rules: Value) {
        self.make(&format!("{RBAC}/clusterroles"), json!({"metadata": {"name": user}, "rules": rules})).await;
        self.bind(user, user, None).await;
    }

    async fn code(&self, user: &str, method: &str, path: &str) -> u16 {
        self.send(user, method, path, &Value::Null).await.code
    }
}

fn prefix(row: &Resource) -> String {
    let root = if row.gvk.group.is_empty() { "api" } else { "apis" };
    format!("/{root}/{}", row.gvk.api_version())
}

/// The paths of a row below the scope: its collection, the object `d` and the subresources of that.
fn targets(row: &Resource) -> Vec<String> {
    let plural = &row.plural;
    let subresources = row.subresources.iter().map(|subresource| format!("{plural}/d/{}", subresource.name));
    [plural.to_string(), format!("{plural}/d")].into_iter().chain(subresources).collect()
}

/// The routes of a row, each as `METHOD PATH`, written out from its verbs as kube-apiserver installs them.
fn installed(row: &Resource) -> BTreeSet<String> {
    let (prefix, plural) = (prefix(row), &row.plural);
    let scope = if row.namespaced() { "namespaces/d/" } else { "" };
    let (all, one) = (format!("{prefix}/{scope}{plural}"), format!("{prefix}/{scope}{plural}/d"));
    let of_verb = |verb: &str, path: &str| match verb {
        "create" => format!("POST {path}"),
        "update" => format!("PUT {path}"),
        _ => format!("{} {path}", verb.to_uppercase()),
    };
    let mut routes = BTreeSet::new();
    for verb in row.verbs {
        match *verb {
            "list" => routes.extend([format!("GET {all}"), format!("GET {prefix}/{plural}")]),
            "watch" => routes.extend(
                [format!("{scope}{plural}"), format!("{scope}{plural}/d"), plural.to_string()]
                    .map(|path| format!("GET {prefix}/watch/{path}")),
            ),
            "create" => routes.extend([of_verb(verb, &all)]),
            "deletecollection" => routes.extend([format!("DELETE {all}")]),
            _ => routes.extend([of_verb(verb, &one)]),
        }
    }
    for subresource in &row.subresources {
        let path = format!("{one}/{}", subresource.name);
        routes.extend(subresource.verbs.iter().map(|verb| of_verb(verb, &path)));
        if subresource.name == "proxy" {
            let methods = METHODS.iter().filter(|method| **method != "TRACE");
            routes.extend(
                methods.flat_map(|method| [format!("{method} {path}"), format!("{method} {path}/x")]),
            );
        }
    }
    routes
}

#[test]
fn resources_have_the_routes_of_their_verbs_and_no_others() {
    let table = skep_kinds::table();
    for row in table.rows() {
        let prefix = prefix(row);
        let beginnings = ["/", "/watch/", "/proxy/", "//"].map(|verb| format!("{prefix}{verb}"));
        let respelled = [format!("/{prefix}/"), format!("{}/", prefix.replacen("/api/", "/apis//", 1))];
        let mut served = BTreeSet::new();
        for begin in beginnings.iter().chain(&respelled) {
            for target in targets(row) {
                for (scope, end) in [("", ""), ("namespaces/d/", ""), ("", "/x"), ("namespaces/d/", "/x")] {
                    // `pods/x` is another object.
                    let end = if target == *row.plural && !end.is_empty() { "//x" } else { end };
                    let path = format!("{begin}{scope}{target}{end}");
                    for method in METHODS {
                        let info = RequestInfo::parse(method, &path, "");
                        let method: Method = method.parse().unwrap();
                        let is_of_row = info.resource == *row.plural && info.version == *row.gvk.version;
                        if is_of_row && !info.spelling.has_gap && routes::check(row, &method, &info).is_ok() {
                            served.insert(format!("{method} {path}"));
                        }
                    }
                }
            }
        }
        assert_eq!(served, installed(row), "{}", row.plural);
    }
}

#[test]
fn kinds_that_can_only_be_created_have_no_paths_with_names() {
    let table = skep_kinds::table();
    let row = table.get("", "v1", "bindings").unwrap();
    for (end, code) in [("", 405), ("/x", 404)] {
        let info = RequestInfo::parse("GET", &format!("/api/v1/namespaces/d/bindings{end}"), "");
        assert_eq!(routes::check(row, &Method::GET, &info).unwrap_err().code, code, "{end}");
    }
}

#[tokio::test]
async fn rights_in_a_namespace_reach_nothing_outside_of_it() {
    let server = server().await;
    server.bind("tenant", "cluster-admin", Some("d")).await;
    server.make("/api/v1/nodes", json!({"metadata": {"name": "d"}})).await;
    assert_eq!(server.code("tenant", "GET", "/api/v1/namespaces/d").await, 200);
    assert_eq!(server.code("tenant", "GET", "/api/v1/namespaces/d/pods/d/proxy").await, REACHED);
    let table = skep_kinds::table();
    for row in table.rows().filter(|row| !row.namespaced()) {
        for target in targets(row) {
            for method in &METHODS[..6] {
                let path = format!("{}/namespaces/d/{target}", prefix(row));
                let answer = server.send("tenant", method, &path, &Value::Null).await;
                let unknown = (404, Status::unknown_path().message);
                assert_eq!(
                    (answer.code, answer.body["message"].as_str().unwrap().to_owned()),
                    unknown,
                    "{method} {path}"
                );
            }
        }
    }
    for path in [
        "/api/v1/nodes/d",
        "/api/v1/nodes/d/proxy/pods",
        "/api/v1/namespaces//pods",
        "/api/v1/namespaces/e/pods/d/exec",
    ] {
        assert_eq!(server.code("tenant", "GET", path).await, 403, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_right_to_create_one_name_creates_no_other() {
    let server = server().await;
    crate::custom::tests::serve(&server.server, Arc::new(skep_api::custom::rules::NoRules)).await;
    let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    let spec = json!({"group": "a.b", "scope": "Cluster", "names": {"plural": "things", "kind": "Thing"}, "versions": [version]});
    let definition = json!({"metadata": {"name": "things.a.b"}, "spec": spec});
    server.make("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition).await;
    let rule =
        json!({"apiGroups": ["a.b"], "resources": ["things"], "verbs": ["create"], "resourceNames": ["own"]});
    server.grant("named", json!([rule])).await;
    wait::until("things are served", async || server.code(ROOT, "GET", "/apis/a.b/v1/things").await == 200)
        .await;
    let thing = json!({"apiVersion": "a.b/v1", "kind": "Thing", "metadata": {"name": "other"}});
    assert_eq!(server.send("named", "POST", "/apis/a.b/v1/things/own", &thing).await.code, 403);
    let created = server.send(ROOT, "POST", "/apis/a.b/v1/things/own", &thing).await;
    assert_eq!((created.code, &created.body["metadata"]["name"]), (201, &json!("other")));
}

#[tokio::test]
async fn the_right_to_watch_opens_no_connection() {
    let server = server().await;
    server
        .grant("watcher", json!([{"apiGroups": ["*"], "resources": ["*"], "verbs": ["watch", "proxy"]}]))
        .await;
    for target in
        ["nodes/d/proxy", "nodes/d/proxy/exec", "namespaces/d/pods/d/exec", "namespaces/d/pods/d/log"]
    {
        for (verb, method) in
            ["watch", "proxy"].into_iter().flat_map(|verb| METHODS.map(|method| (verb, method)))
        {
            let path = format!("/api/v1/{verb}/{target}");
            assert!(matches!(server.code("watcher", method, &path).await, 404 | 405), "{method} {path}");
        }
    }
}

#[tokio::test]
async fn no_wildcard_for_paths_opens_those_with_the_keys_of_the_cluster() {
    let server = server().await;
    let paths = |urls: &[&str]| json!({"nonResourceURLs": urls, "verbs": ["*"]});
    let resources = |verbs: &[&str]| json!({"apiGroups": ["*"], "resources": ["*"], "verbs": verbs});
    server.grant("reader", json!([paths(&["*"]), resources(&["get", "list", "watch"])])).await;
    server.grant("prefix", json!([paths(&["/s*", "/skep/*", "/skep/v1/*"])])).await;
    server.grant("pathless", json!([resources(&["administer"])])).await;
    server.grant("both", json!([paths(&["*"]), resources(&["administer"])])).await;
    server
        .grant("named", json!([paths(&["/skep/v1/snapshot*", "/skep/v1/servers", "/skep/v1/servers/*"])]))
        .await;
    server.bind("owner", "cluster-admin", None).await;
    server.bind("tenant", "cluster-admin", Some("d")).await;
    for path in ["snapshot", "snapshot/", "servers", "servers/keys", "servers/00000000000000ff"] {
        let path = format!("/skep/v1/{path}");
        for method in METHODS {
            for user in ["reader", "prefix", "pathless", "tenant", "nobody", NODE] {
                assert_eq!(server.code(user, method, &path).await, 403, "{user} {method} {path}");
            }
            for user in ["both", "named", "owner", ROOT] {
                assert_eq!(server.code(user, method, &path).await, REACHED, "{user} {method} {path}");
            }
        }
    }
    for path in [
        "//skep/v1/snapshot",
        "/skep//v1/snapshot",
        "/skep/v1//snapshot",
        "/%73kep/v1/snapshot",
        "/skep/v1%2Fsnapshot",
    ] {
        assert!(matches!(server.code("reader", "GET", path).await, 403 | 404), "{path}");
    }
    let refused = server.write("reader", "GET", "/skep/v1/snapshot", Value::Null).await.1;
    assert!(refused.contains("the verb administer on snapshot in the API group skep.dev"), "{refused}");

    let joining = "system:bootstrap:abcdef+system:bootstrappers:skep:servers";
    assert_eq!(server.code(joining, "POST", "/skep/v1/servers/keys").await, REACHED);
    assert_eq!(server.code(joining, "GET", "/skep/v1/snapshot").await, 403);
    // The rule that names one path does not lend that to a wildcard for the others.
    server
        .grant(
            "lister",
            json!([paths(&["*"]), {"nonResourceURLs": ["*", "/skep/v1/servers"], "verbs": ["*"]}]),
        )
        .await;
    assert_eq!(server.code("lister", "GET", "/skep/v1/servers").await, REACHED);
    assert_eq!(server.code("lister", "POST", "/skep/v1/servers/keys").await, 403);
}

#[tokio::test]
async fn the_right_to_see_traffic_allows_nothing_else() {
    let server = server().await;
    server.bind("viewer", "skep:traffic-viewer", None).await;
    for path in ["edges", "flows", "flows?since=600", "status", "trace?to=x"] {
        let path = format!("/api/v1/nodes/n/proxy/skep/{path}");
        assert_eq!(server.code("viewer", "GET", &path).await, REACHED, "{path}");
        assert_eq!(server.code("viewer", "POST", &path).await, 403, "{path}");
        let refused = server.write("nobody", "GET", &path, Value::Null).await;
        assert!(refused.0 == 403 && refused.1.contains("skep:traffic-viewer"), "{refused:?}");
    }
    for path in [
        "nodes/n/proxy",
        "nodes/n/proxy/exec/d/p/c",
        "nodes/n/proxy/skep/dial/10.0.0.1/80",
        "nodes/n/proxy/skep/flows/../../pods",
        "nodes/n/proxy/skep/flows%2F..%2F..%2Fpods",
        "nodes/n:22/proxy/skep/flows",
        "nodes/n%3A22/proxy/skep/flows",
        "namespaces/d/pods/p/proxy/skep/flows",
    ] {
        assert_eq!(server.code("viewer", "GET", &format!("/api/v1/{path}")).await, 403, "{path}");
    }
}

#[tokio::test]
async fn rights_in_a_namespace_allow_only_its_traffic_or_its_packets() {
    let server = server().await;
    server.bind("team", "skep:traffic-viewer", Some("d")).await;
    server.bind("capturer", "skep:packet-capturer", Some("d")).await;
    server.bind("viewer", "skep:traffic-viewer", None).await;
    server.bind("admin", "admin", Some("d")).await;
    for (path, allowed) in [
        ("n/proxy/skep/namespaces/d/edges", &["team", "viewer"][..]),
        ("n/proxy/skep/namespaces/d/flows?since=60", &["team", "viewer"]),
        ("n/proxy/skep/namespaces/e/flows", &["viewer"]),
        ("n/proxy/skep/flows?namespace=d", &["viewer"]),
        ("n/proxy/skep/capture/d/p?seconds=1", &["capturer"]),
        ("n/proxy/skep/capture/e/p", &[]),
        ("n/proxy/skep/namespaces/d/status", &[]),
        ("n/proxy/skep/namespaces/d/flows/../../../flows", &[]),
        ("n/proxy/skep/namespaces/../flows", &[]),
        ("n/proxy/skep/capture/d/..", &[]),
        ("n/proxy/skep/capture/d/..%2Fe%2Fp", &[]),
        ("n/proxy/skep/capture/d/..%252Fe%252Fp", &[]),
        ("n:22/proxy/skep/capture/d/p", &[]),
    ] {
        for user in ["team", "viewer", "capturer", "admin"] {
            let expected = if allowed.contains(&user) { REACHED } else { 403 };
            assert_eq!(
                server.code(user, "GET", &format!("/api/v1/nodes/{path}")).await,
                expected,
                "{user}: {path}"
            );
        }
    }
}
