//! Of several Ingresses for one host, a request gets the one that Traefik would choose, with its checks.

use super::World;
use super::ingresses::ingress;
use crate::pod::{HTTP_PORT, HTTPS_PORT};
use crate::services::TRAEFIK_PREFIX;
use crate::{Key, Kind};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

const GUARD: (&str, &str) = ("middlewares", "a-login@kubernetescrd");

/// Adds an Ingress of the host `one`, with annotations of its router. Its name is that of its Service.
fn put(world: &mut World, service: &str, (path, kind): (&str, &str), router: &[(&str, &str)]) -> Key {
    let mut tree = ingress("one", &[(path, service)], &[]);
    tree["spec"]["rules"][0]["http"]["paths"][0]["pathType"] = kind.into();
    tree["metadata"]["annotations"] =
        router.iter().map(|(key, value)| (format!("{TRAEFIK_PREFIX}router.{key}"), *value)).collect();
    world.put(Kind::Ingress, &format!("a/{service}"), tree)
}

fn world() -> World {
    let mut world = World::new();
    world.put(Kind::Middleware, "a/login", json!({"spec": {"ipAllowList": {"sourceRange": ["10.0.0.0/8"]}}}));
    world.put(Kind::Middleware, "a/https", json!({"spec": {"redirectScheme": {"scheme": "https"}}}));
    world
}

#[test]
fn an_ingress_for_http_alone_takes_no_request_by_https() {
    let mut world = world();
    let plain = put(
        &mut world,
        "web",
        ("/", "Prefix"),
        &[("entrypoints", "web"), ("middlewares", "a-https@kubernetescrd")],
    );
    assert_eq!(world.answer(HTTPS_PORT, "one", "/"), "404");
    let secure = put(&mut world, "api", ("/", "Prefix"), &[("entrypoints", "websecure"), GUARD]);
    assert_eq!([HTTP_PORT, HTTPS_PORT].map(|port| world.answer(port, "one", "/")), ["308", "a/api"]);
    assert_eq!((world.reasons(&plain), world.reasons(&secure)), (vec![], vec!["NoCertificate"]));
}

#[test]
fn a_guarded_ingress_gets_the_requests_that_traefik_gives_it() {
    const OWN: &str = "ImplementationSpecific";
    for (open, guarded, router, request, expected) in [
        ("/", ("/admin", "Prefix"), ("priority", "0"), "/admin.php", "a/api"),
        ("/", ("/admin/.*", OWN), ("pathmatcher", "PathRegexp"), "/admin/x", "a/api"),
        ("/", ("/admin", OWN), ("pathmatcher", "Path"), "/admin/x", "a/web"),
        ("/open", ("/", "Prefix"), ("priority", "35"), "/open", "a/api"),
        ("/open", ("/", "Prefix"), ("priority", "33"), "/open", "a/web"),
        (
            "/.well-known/acme-challenge/a",
            ("/", "Prefix"),
            ("priority", "999"),
            "/.well-known/acme-challenge/a",
            "a/web",
        ),
    ] {
        let mut world = world();
        put(&mut world, "web", (open, "Prefix"), &[]);
        let key = put(&mut world, "api", guarded, &[router, GUARD]);
        assert_eq!(
            (&*world.answer(HTTP_PORT, "one", request), world.reasons(&key)),
            (expected, vec![]),
            "{router:?}"
        );
    }
}

#[test]
fn annotations_of_the_service_give_tls_and_a_cookie() {
    let sticky = json!({format!("{TRAEFIK_PREFIX}service.sticky.cookie"): "true"});
    let scheme = |scheme: &str| json!({format!("{TRAEFIK_PREFIX}service.serversscheme"): scheme});
    for (annotations, port, expected) in [
        (sticky, "http", (false, true)),
        (scheme("https"), "http", (true, false)),
        (Value::Null, "https", (true, false)),
        (scheme("http"), "https", (false, false)),
    ] {
        let mut world = world();
        put(&mut world, "web", ("/", "Prefix"), &[GUARD]);
        let service = json!({"metadata": {"annotations": annotations}, "spec": {"ports": [{"name": port, "port": 80}]}});
        world.put(Kind::Service, "a/web", service);
        let listener = world.plan.table().ports[&HTTP_PORT].listener("one").unwrap();
        let rule = &listener.hosts_for("one").next().unwrap()[0].rule;
        let is_tls = rule.backends[0].upstream.as_ref().unwrap().tls.is_some();
        assert_eq!((is_tls, rule.affinity.is_some()), expected, "{annotations} {port}");
    }
}

#[test]
fn a_login_that_cannot_work_has_an_event() {
    let mut world = World::new();
    let login = [("auth-type", "basic"), ("auth-secret", "users"), ("ssl-passthrough", "true")];
    let users = |hash: &str| json!({"data": {"auth": STANDARD.encode(format!("# a: b\nann:$apr1$a$b\nbob:{hash}\n"))}});
    world.put(Kind::Secret, "a/users", users("{SHA}a"));
    let open = world.put(Kind::Ingress, "a/open", ingress("one", &[("/", "web")], &[]));
    let key = world.put(Kind::Ingress, "a/site", ingress("one", &[("/", "web")], &login[..2]));
    assert_eq!((world.reasons(&open), world.reasons(&key)), (vec![], vec!["PathTaken"]));
    world.plan.remove(&open);
    assert!(world.plan.update().contains(&key) && world.reasons(&key).is_empty());
    world.put(Kind::Secret, "a/users", users("$6$a$b"));
    world.put(Kind::Ingress, "a/site", ingress("one", &[("/", "web")], &login));
    assert_eq!(world.reasons(&key), ["AnnotationIgnored", "SecretInvalid"]);
    let data = json!({"username": STANDARD.encode("ann"), "password": STANDARD.encode("a")});
    world.put(Kind::Secret, "a/users", json!({"type": "kubernetes.io/basic-auth", "data": data}));
    assert_eq!(world.reasons(&key), ["AnnotationIgnored"]);
}

#[test]
fn a_canary_does_not_bypass_the_middlewares_of_its_service() {
    let mut world = world();
    let annotations = json!({format!("{TRAEFIK_PREFIX}service.middlewares"): GUARD.1});
    world.put(
        Kind::Service,
        "a/api",
        json!({"metadata": {"annotations": annotations}, "spec": {"ports": [{"port": 80}]}}),
    );
    put(&mut world, "web", ("/", "Prefix"), &[]);
    let canary = ingress("one", &[("/", "api")], &[("canary", "true"), ("canary-weight", "100")]);
    let key = world.put(Kind::Ingress, "a/new", canary);
    assert_eq!((&*world.answer(HTTP_PORT, "one", "/"), world.reasons(&key)), ("a/web", vec!["Refused"]));
}

#[test]
fn a_tls_option_is_fulfilled_or_reported_and_closes_the_host_if_it_may_protect() {
    for (spec, answer, reason) in [
        (json!({"minVersion": "VersionTLS12", "sniStrict": false}), "a/api", None),
        (json!({"minVersion": "VersionTLS13"}), "a/api", Some("AnnotationIgnored")),
        (json!({"clientAuth": {"secretNames": ["ca"]}}), "a/api", Some("SecretNotFound")),
        (json!({"clientAuth": {"secretNames": ["ca", "next"]}}), "503", Some("Refused")),
        (json!({"clientAuth": {"clientAuthType": "RequireAnyClientCert"}}), "503", Some("Refused")),
        (json!({"clientAuth": {"caFiles": ["ca"]}}), "503", Some("Refused")),
        (json!({"new": 1}), "503", Some("Refused")),
    ] {
        let options = [("b/default", GUARD), ("b/own", ("tls.options", "b-own@kubernetescrd"))];
        for (kind, (name, router)) in
            [Kind::TlsOption, Kind::OldTlsOption].into_iter().flat_map(|kind| options.map(|one| (kind, one)))
        {
            let mut world = world();
            let key = put(&mut world, "web", ("/", "Prefix"), &[router]);
            let of_skep = put(&mut world, "api", ("/api", "Prefix"), &[]);
            world.put(kind, name, json!({"spec": spec}));
            assert_eq!(world.answer(HTTPS_PORT, "one", "/api"), answer, "{name} {spec}");
            assert_eq!(
                (world.reasons(&key), world.reasons(&of_skep)),
                (Vec::from_iter(reason), vec![]),
                "{spec}"
            );
        }
    }
}

#[test]
fn an_ingress_gets_no_request_that_an_ingress_route_has_guarded() {
    let (closed, reported, apart) =
        (("503", Some("Refused")), ("a/web", Some("RouteIgnored")), ("a/web", None));
    for (name, rule, service, middleware, (answer, reason)) in [
        ("a/r", "Host(`one`) && PathPrefix(`/admin`)", "web", "other", closed),
        ("b/r", "Host(`two`) || Host(\"ONE\")", "api", "login", closed),
        ("b/r", "HostRegexp(`^one$`)", "api", "login@file", closed),
        ("a/r", "PathPrefix(`/admin`)", "web", "other", closed),
        ("a/r", "Host(`one`) && Path(`/metrics`)", "noop@internal", "", closed),
        ("a/r", "Host(`one`)", "api", "", reported),
        ("a/r", "Host(`one`)", "noop@internal", "https", reported),
        ("a/r", "Host(`one`)", "web", "login", reported),
        ("a/r", "Host(`none`)", "web", "other", apart),
        ("b/r", "PathPrefix(`/admin`)", "web", "other", apart),
    ] {
        let mut world = world();
        world.put(Kind::Middleware, "a/other", json!({"spec": {"basicAuth": {"secret": "users"}}}));
        let key = put(&mut world, "web", ("/", "Prefix"), &[GUARD]);
        let links: Value = crate::json::list(middleware).map(|name| json!({"name": name})).collect();
        let route = json!({"match": rule, "services": [{"name": service}], "middlewares": links});
        let route = world.put(Kind::IngressRoute, name, json!({"spec": {"routes": [route]}}));
        assert_eq!(
            (&*world.answer(HTTP_PORT, "one", "/admin"), world.reasons(&key)),
            (answer, Vec::from_iter(reason)),
            "{rule} {middleware}"
        );
        world.plan.remove(&route);
        world.plan.update();
        assert_eq!(world.answer(HTTP_PORT, "one", "/admin"), "a/web");
    }
}

#[test]
fn routes_of_both_groups_close_the_hosts_that_they_guard() {
    let route = |rule: &str, port: u16, links: Value, tls: Value| {
        let services = json!([{"name": "web", "port": port}]);
        json!({"spec": {"tls": tls, "routes": [{"match": rule, "services": services, "middlewares": links}]}})
    };
    let (links, none) = (|| json!([{"name": "office"}]), || Value::Null);
    let (http, tcp) = (Kind::IngressRoute, Kind::IngressRouteTcp);
    for (kind, tree, reason) in [
        (http, route("Host(`one`)", 80, links(), none()), Some("Refused")),
        (tcp, route("HostSNI(`one`)", 443, none(), json!({"passthrough": true})), Some("Refused")),
        (tcp, route("HostSNI(`one`)", 443, none(), json!({"options": {"name": "mutual"}})), Some("Refused")),
        (tcp, route("HostSNI(`*`)", 80, links(), none()), Some("Refused")),
        (tcp, route("HostSNI(`one`)", 443, none(), json!({})), Some("RouteIgnored")),
        (tcp, route("HostSNI(`*`)", 22, links(), none()), None),
        (tcp, route("HostSNI(`two`)", 80, links(), none()), None),
    ] {
        for kind in kind.in_both_groups() {
            let mut world = world();
            let key = put(&mut world, "web", ("/", "Prefix"), &[GUARD]);
            world.put(kind, "a/route", tree.clone());
            assert_eq!(world.reasons(&key), Vec::from_iter(reason), "{kind:?} {tree}");
            assert_eq!(world.answer(HTTPS_PORT, "one", "/") == "503", reason == Some("Refused"));
        }
    }
}

#[test]
fn a_middleware_of_the_former_group_applies_until_the_present_group_has_one() {
    let mut world = World::new();
    put(&mut world, "web", ("/", "Prefix"), &[GUARD]);
    world.put(Kind::OldMiddleware, "a/login", json!({"spec": {"redirectScheme": {"scheme": "https"}}}));
    assert_eq!(world.answer(HTTP_PORT, "one", "/"), "308");
    world.put(Kind::Middleware, "a/login", json!({"spec": {"compress": {}}}));
    assert_eq!(world.answer(HTTP_PORT, "one", "/"), "a/web");
}
