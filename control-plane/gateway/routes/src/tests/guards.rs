//! Nothing fails open, nothing is lost without an event, and an Ingress reaches no further than its namespace.

use super::World;
use super::ingresses::ingress;
use crate::pod::{CONTROLLER, HTTP_PORT, HTTPS_PORT};
use crate::table::Filter;
use crate::{Key, Kind};
use base64::Engine as _;
use serde_json::{Value, json};

fn site(world: &mut World, annotations: Value) -> Key {
    let mut site = ingress("example.com", &[("/", "web")], &[]);
    site["metadata"]["annotations"] = annotations;
    world.put(Kind::Ingress, "a/site", site)
}

fn class(world: &mut World, annotations: Value) -> Key {
    world.put(
        Kind::IngressClass,
        "/skep",
        json!({"metadata": {"annotations": annotations}, "spec": {"controller": CONTROLLER}}),
    )
}

#[test]
fn an_annotation_of_another_controller_is_fulfilled_or_reported_and_closes_if_it_may_protect() {
    let (closed, reported, harmless) =
        (("503", Some("Refused")), ("a/web", Some("AnnotationIgnored")), ("a/web", None));
    for (key, value, (answer, reason)) in [
        ("traefik.ingress.kubernetes.io/router.middlewares", "auth-login@kubernetescrd", closed),
        ("traefik.ingress.kubernetes.io/router.middlewares", "login@file", closed),
        ("traefik.ingress.kubernetes.io/router.entrypoints", "lan", closed),
        ("traefik.ingress.kubernetes.io/router.tls.options", "a-mtls@kubernetescrd", closed),
        ("ingress.kubernetes.io/auth-type", "basic", closed),
        ("ingress.kubernetes.io/whitelist-source-range", "10.0.0.0/8", closed),
        ("haproxy.org/allow-list", "10.0.0.0/8", closed),
        ("haproxy.org/client-ca", "a/ca", closed),
        ("haproxy-ingress.github.io/config-backend", "http-request deny", closed),
        ("haproxy-ingress.github.io/oauth", "oauth2_proxy", closed),
        ("haproxy.router.openshift.io/ip_whitelist", "10.0.0.1", closed),
        ("nginx.org/basic-auth-secret", "users", closed),
        ("nginx.org/location-snippets", "deny all;", closed),
        ("nginx.com/jwt-key", "key", closed),
        ("konghq.com/plugins", "key-auth", closed),
        ("alb.ingress.kubernetes.io/scheme", "internal", closed),
        ("alb.ingress.kubernetes.io/inbound-cidrs", "10.0.0.0/8", closed),
        ("alb.ingress.kubernetes.io/security-groups", "sg-1", closed),
        ("appgw.ingress.kubernetes.io/use-private-ip", "true", closed),
        ("zalando.org/skipper-filter", "oauthGrant()", closed),
        ("ingress.pomerium.io/policy", "[]", closed),
        ("traefik.ingress.kubernetes.io/router.priority", "high", closed),
        ("traefik.ingress.kubernetes.io/router.pathmatcher", "ClientIP", closed),
        ("haproxy.org/timeout-server", "1m", reported),
        ("nginx.org/websocket-services", "web", harmless),
        ("traefik.ingress.kubernetes.io/router.entrypoints", "web,websecure", harmless),
        ("cert-manager.io/cluster-issuer", "private", harmless),
        ("traefik.ingress.kubernetes.io/router.entrypoints", "websecure", ("308", Some("NoCertificate"))),
    ] {
        let mut world = World::new();
        let name = site(&mut world, json!({key: value}));
        assert_eq!(
            (&*world.answer(HTTP_PORT, "example.com", "/"), world.reasons(&name)),
            (answer, Vec::from_iter(reason)),
            "{key}"
        );
    }
}

#[test]
fn an_annotation_of_a_service_is_fulfilled_or_reported_and_closes_if_it_may_protect() {
    let (closed, reported, harmless) =
        (("503", Some("Refused")), ("a/web", Some("AnnotationIgnored")), ("a/web", None));
    for (key, value, (answer, reason)) in [
        (
            "traefik.ingress.kubernetes.io/service.middlewares",
            "a-login@kubernetescrd",
            ("a/web", Some("SecretNotFound")),
        ),
        ("traefik.ingress.kubernetes.io/service.middlewares", "login@file", closed),
        ("traefik.ingress.kubernetes.io/service.serverstransport", "pinned@file", closed),
        ("traefik.ingress.kubernetes.io/service.serverstransport", "b-key@kubernetescrd", closed),
        ("konghq.com/plugins", "key-auth", closed),
        ("haproxy.org/allow-list", "10.0.0.0/8", closed),
        ("alb.ingress.kubernetes.io/auth-type", "oidc", closed),
        ("cloud.google.com/backend-config", "{}", closed),
        ("traefik.ingress.kubernetes.io/service.passhostheader", "false", reported),
        ("traefik.ingress.kubernetes.io/service.new", "true", reported),
        ("nginx.ingress.kubernetes.io/auth-type", "basic", reported),
        ("traefik.ingress.kubernetes.io/service.nativelb", "true", harmless),
        ("networking.gke.io/internal-load-balancer-subnet", "a", harmless),
        ("prometheus.io/scrape", "true", harmless),
    ] {
        // An ExternalName hides neither its own annotations nor those of its target.
        for (backend, annotated) in [("web", "a/web"), ("alias", "a/web"), ("alias", "a/alias")] {
            let mut world = World::new();
            world.put(Kind::Middleware, "a/login", json!({"spec": {"basicAuth": {"secret": "users"}}}));
            world.put(Kind::ServersTransport, "b/key", json!({"spec": {"certificatesSecrets": ["key"]}}));
            world.put(
                Kind::Service,
                "a/alias",
                json!({"spec": {"type": "ExternalName", "externalName": "web.a.svc"}}),
            );
            let site =
                world.put(Kind::Ingress, "a/site", ingress("one", &[("/", backend), ("/api", "api")], &[]));
            let mut service = world.objects[&Kind::Service.key("a", &annotated[2..])].value();
            service["metadata"]["annotations"] = json!({key: value});
            world.put(Kind::Service, annotated, service);
            assert_eq!(
                ["/", "/api"].map(|path| world.answer(HTTP_PORT, "one", path)),
                [answer, "a/api"],
                "{key}"
            );
            assert_eq!(world.reasons(&site), Vec::from_iter(reason), "{key}");
        }
    }
}

#[test]
fn a_middleware_is_fulfilled_in_full_or_closes_the_route() {
    let mut world = World::new();
    site(
        &mut world,
        json!({"traefik.ingress.kubernetes.io/router.middlewares": "b-the-chain@kubernetescrd"}),
    );
    world.put(
        Kind::Middleware,
        "b/the-chain",
        json!({"spec": {"chain": {"middlewares": [{"name": "inner"}]}}}),
    );
    for (spec, answer) in [
        (json!({"ipAllowList": {"sourceRange": ["10.0.0.0/8"]}}), "a/web"),
        (json!({"basicAuth": {"secret": "users"}}), "a/web"),
        (json!({"ipAllowList": {"sourceRange": ["10.0.0.0/8"], "ipStrategy": {"depth": 1}}}), "503"),
        (json!({"ipAllowList": {"sourceRange": []}}), "503"),
        (json!({"plugin": {"login": {}}}), "503"),
        (json!({"forwardAuth": {"address": "http://api.b.svc/admin"}}), "a/web"),
        (json!({"forwardAuth": {"address": "http://web.a.svc/admin"}}), "503"),
        (json!({"forwardAuth": {"address": "https://login.example.com/api/verify"}}), "a/web"),
        (json!({"forwardAuth": {"address": "https://api.b.svc/", "tls": {"pin": "a"}}}), "503"),
        (json!({"forwardAuth": {"address": "http://api.b.svc/", "authRequestHeaders": ["a"]}}), "503"),
        (json!({"headers": {"allowedHosts": ["example.com"]}}), "503"),
        (json!({"headers": {"customRequestHeaders": {"Content-Length": "1"}}}), "503"),
        (json!({"headers": {"referrerPolicy": "a\r\nb: c"}}), "503"),
        (json!({"rateLimit": {"average": 1, "period": "100ms"}}), "503"),
        (json!({"redirectRegex": {"regex": "/old", "replacement": "/new"}}), "503"),
        (json!({"chain": {"middlewares": [{"name": "the-chain"}]}}), "503"),
    ] {
        world.put(Kind::Middleware, "b/inner", json!({"spec": spec}));
        assert_eq!(world.answer(HTTP_PORT, "example.com", "/"), answer, "{spec}");
        let listener = world.plan.table().ports[&HTTP_PORT].listener("example.com").unwrap();
        assert!(listener.hosts_for("").next().unwrap()[0].rule.filters.iter().any(Filter::is_guard));
    }
}

#[test]
fn a_server_of_authentication_in_another_namespace_needs_consent_or_a_known_path() {
    let mut world = World::new();
    let shared = json!({"metadata": {"annotations": {"gateway.skep.dev/share-with": "c, a"}}, "spec": {"ports": [{"port": 80}]}});
    world.put(Kind::Service, "b/api", shared);
    world.put(
        Kind::Service,
        "a/alias",
        json!({"spec": {"type": "ExternalName", "externalName": "web.b.svc"}}),
    );
    class(&mut world, json!({"gateway.skep.dev/auth-servers": "10.0.0.2"}));
    for (url, method, answer) in [
        ("http://web.b.svc.cluster.local/admin", "GET", "503"),
        ("http://web.b/oauth2/auth", "DELETE", "503"),
        ("http://web.b.svc/oauth2/auth$request_uri", "GET", "503"),
        ("http://alias.a.svc/admin", "GET", "503"),
        ("http://10.0.0.1/admin", "GET", "503"),
        ("http://[fd00::1]/admin", "GET", "503"),
        ("http://web.b.svc.cluster.local./oauth2/auth?a=$host", "GET", "a/web"),
        ("http://web.a.svc/admin", "DELETE", "a/web"),
        ("http://api.b.svc/admin", "DELETE", "a/web"),
        ("http://10.0.0.2/admin", "GET", "a/web"),
    ] {
        world.put(
            Kind::Ingress,
            "a/site",
            ingress("one", &[("/", "web")], &[("auth-url", url), ("auth-method", method)]),
        );
        assert_eq!(world.answer(HTTP_PORT, "one", "/"), answer, "{method} {url}");
    }
    let sign_in = format!("https://login/?{}", "$request_uri".repeat(17));
    world.put(
        Kind::Ingress,
        "a/site",
        ingress("one", &[("/", "web")], &[("auth-url", "http://web.a/"), ("auth-signin", &sign_in)]),
    );
    assert_eq!(world.answer(HTTP_PORT, "one", "/"), "503");
}

#[test]
fn an_outpost_of_authentik_joins_only_the_hosts_that_it_guards() {
    const PATH: &str = "/outpost.goauthentik.io";
    let mut world = World::new();
    let outpost = world.put(Kind::Ingress, "b/outpost", ingress("one", &[(PATH, "api")], &[]));
    world.put(Kind::Ingress, "a/site", ingress("one", &[("/", "web")], &[]));
    assert_eq!(
        (&*world.answer(HTTP_PORT, "one", PATH), world.reasons(&outpost)),
        ("a/web", vec!["HostTaken"])
    );
    let url = format!("http://api.b.svc.cluster.local{PATH}/auth/nginx");
    world.put(Kind::Ingress, "a/site", ingress("one", &[("/", "web")], &[("auth-url", &url)]));
    world.put(Kind::Ingress, "b/more", ingress("one", &[("/pay", "api")], &[]));
    assert_eq!([PATH, "/pay"].map(|path| world.answer(HTTP_PORT, "one", path)), ["b/api", "a/web"]);

    // The other way in its manual.
    world.put(Kind::Service, "b/outpost", json!({"spec": {"ports": [{"port": 80}]}}));
    world.put(
        Kind::Service,
        "a/alias",
        json!({"spec": {"type": "ExternalName", "externalName": "outpost.b.svc.cluster.local"}}),
    );
    world.put(Kind::Ingress, "a/two", ingress("two", &[(PATH, "alias"), ("/", "alias")], &[]));
    assert_eq!([PATH, "/"].map(|path| world.answer(HTTP_PORT, "two", path)), ["b/outpost", "503"]);
}

fn secret(world: &mut World, name: &str, host: &str, edit: fn(String, String) -> [String; 2]) {
    let issued = rcgen::generate_simple_self_signed([host.to_owned()]).unwrap();
    let [chain, key] = edit(issued.cert.pem(), issued.signing_key.serialize_pem())
        .map(|pem| base64::engine::general_purpose::STANDARD.encode(pem));
    world.put(Kind::Secret, name, json!({"data": {"tls.crt": chain, "tls.key": key}}));
}

#[test]
fn a_host_without_a_usable_certificate_has_an_event() {
    fn other() -> String {
        rcgen::generate_simple_self_signed([]).unwrap().cert.pem()
    }
    let mut world = World::new();
    let mut tree = ingress("a.example.com", &[("/", "web")], &[]);
    tree["spec"]["tls"] = json!([{"hosts": ["a.example.com"], "secretName": "own"}]);
    let key = world.put(Kind::Ingress, "a/site", tree.clone());
    assert_eq!(world.reasons(&key), ["SecretNotFound"]);
    type Edit = fn(String, String) -> [String; 2];
    let cases: [(&str, Edit, _); 5] = [
        ("a.example.com", |chain, key| [format!("\u{feff}{chain}"), key], None),
        ("*.example.com", |chain, key| [other() + &chain, key], None),
        ("a.example.com", |_, key| [other(), key], Some("SecretInvalid")),
        ("a.example.com", |chain, _| [chain, String::new()], Some("SecretInvalid")),
        ("b.example.com", |chain, key| [chain, key], Some("NoCertificate")),
    ];
    for (host, edit, reason) in cases {
        secret(&mut world, "a/own", host, edit);
        assert_eq!(world.reasons(&key), Vec::from_iter(reason), "{host}");
    }
    tree["spec"]["tls"][0]["secretName"].take();
    world.put(Kind::Ingress, "a/site", tree);
    assert_eq!(world.reasons(&key), ["NoCertificate"]);
    let own = class(
        &mut world,
        json!({"gateway.skep.dev/default-certificate": "b/all", "gateway.skep.dev/trusted-proxies": "a"}),
    );
    assert_eq!(
        (world.reasons(&own), world.references()),
        (vec!["AnnotationIgnored", "SecretNotFound"], vec!["Secret b/all".to_owned()])
    );
    secret(&mut world, "b/all", "*.example.com", |chain, key| [chain, key]);
    assert!(world.reasons(&key).is_empty());
}

#[test]
fn a_check_for_a_host_covers_its_other_ingresses_and_its_aliases() {
    let mut world = World::new();
    class(&mut world, json!({"gateway.skep.dev/shared-secrets": "b/ca"}));
    world.put(
        Kind::Ingress,
        "a/one",
        ingress("one", &[("/one", "web")], &[("auth-tls-secret", "b/ca"), ("server-alias", "two")]),
    );
    world.put(Kind::Ingress, "a/other", ingress("one", &[("/", "api")], &[]));
    for (port, host) in [(HTTP_PORT, "one"), (HTTPS_PORT, "one"), (HTTPS_PORT, "two")] {
        let listener = world.plan.table().ports[&port].listener(host).unwrap();
        assert!(
            listener.hosts_for(host).next().unwrap().iter().all(|entry| entry.rule.filters[0].is_guard())
        );
    }
    world.put(Kind::Ingress, "a/other", ingress("one", &[("/", "api")], &[("ssl-passthrough", "true")]));
    assert_eq!(world.answer(HTTPS_PORT, "one", "/"), "503");
}

#[test]
fn only_the_secret_that_serves_a_host_orders_its_certificate() {
    let mut world = World::new();
    let keys = [("a/one", "/"), ("a/two", "/api")].map(|(name, path)| {
        let mut tree = ingress("one", &[(path, "web")], &[]);
        tree["metadata"]["annotations"] = json!({crate::inputs::ACME: "true"});
        world.put(Kind::Ingress, name, tree)
    });
    assert_eq!(
        keys.each_ref().map(|key| (world.plan.ordered_by(key).len(), world.reasons(key).len())),
        [(1, 0), (0, 0)]
    );
    world.plan.remove(&keys[0]);
    assert!(world.plan.update().contains(&keys[1]) && world.plan.ordered_by(&keys[1]).len() == 1);
}
