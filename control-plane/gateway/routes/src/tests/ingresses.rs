use super::World;
use crate::control::Task;
use crate::inputs::{ACME, NGINX_PREFIX};
use crate::pod::{HTTP_PORT, HTTPS_PORT};
use crate::{Kind, Name};
use serde_json::{Value, json};

/// An Ingress with prefixes and their Services, and with annotations of ingress-nginx.
pub(super) fn ingress(host: &str, paths: &[(&str, &str)], annotations: &[(&str, &str)]) -> Value {
    let path = |(path, service): &(&str, &str)| json!({"path": path, "pathType": "Prefix", "backend": {"service": {"name": service, "port": {"number": 80}}}});
    let annotations: Value =
        annotations.iter().map(|(key, value)| (format!("{NGINX_PREFIX}{key}"), *value)).collect();
    let rule = json!({"host": host, "http": {"paths": paths.iter().map(path).collect::<Vec<_>>()}});
    json!({"metadata": {"annotations": annotations}, "spec": {"ingressClassName": "skep", "rules": [rule]}})
}

fn with_address(mut ingress: Value) -> Value {
    ingress["status"] = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
    ingress
}

#[test]
fn the_longest_prefix_wins_and_a_wildcard_is_one_label() {
    let mut world = World::new();
    world.put(Kind::Ingress, "a/site", ingress("*.example.com", &[("/", "web"), ("/api/", "api")], &[]));
    for (host, path, answer) in [
        ("x.example.com", "/api", "a/api"),
        ("x.example.com", "/apis", "a/web"),
        ("x.y.example.com", "/", "404"),
        ("example.com", "/", "404"),
    ] {
        assert_eq!(world.answer(HTTP_PORT, host, path), answer, "{host}{path}");
    }
}

#[test]
fn a_refused_path_does_not_fall_through() {
    for annotation in [
        ("configuration-snippet", "auth_basic on;"),
        ("configuration-snippet", "rewrite ^/a/(.*) /$1 last;"),
        ("configuration-snippet", "proxy_set_header Content-Length 0;"),
        ("server-snippet", "location / { proxy_pass http://b; }"),
        ("whitelist-source-range", "10.0.0.0/33"),
        ("auth-tls-secret", "b/ca"),
        ("auth-type", "digest"),
    ] {
        let mut world = World::new();
        world.put(Kind::Ingress, "a/site", ingress("example.com", &[("/", "web")], &[]));
        let key =
            world.put(Kind::Ingress, "a/admin", ingress("example.com", &[("/admin", "api")], &[annotation]));
        assert_eq!(world.answer(HTTP_PORT, "example.com", "/admin/users"), "503", "{annotation:?}");
        assert_eq!(world.plan.warnings(&key, &world)[0].reason, "Refused");
    }
}

#[test]
fn an_edit_of_an_older_ingress_takes_no_host_even_after_a_restart() {
    for owned in ["shop.example.com", "*.example.com"] {
        let mut world = World::new();
        world.put(Kind::Ingress, "b/old", with_address(ingress("other.test", &[("/", "web")], &[])));
        world.put(Kind::Ingress, "a/shop", with_address(ingress(owned, &[("/", "web")], &[])));
        let edited = ingress("shop.example.com", &[("/pay", "web")], &[]);
        let key = world.put(Kind::Ingress, "b/old", with_address(edited.clone()));
        assert_eq!(world.answer(HTTP_PORT, "shop.example.com", "/pay"), "a/web", "{owned}");
        assert_eq!(world.plan.warnings(&key, &world)[0].reason, "HostTaken");
        // The controller has removed its address.
        world.put(Kind::Ingress, "b/old", edited);
        world.restart();
        assert_eq!(world.answer(HTTP_PORT, "shop.example.com", "/pay"), "a/web", "{owned}");
    }
}

#[test]
fn challenges_are_neither_redirected_nor_authenticated_and_roles_name_their_secrets() {
    let mut world = World::new();
    let paths = [("/", "web"), ("/.well-known/acme-challenge/token", "api")];
    let mut site = ingress("example.com", &paths, &[("auth-type", "basic"), ("auth-secret", "users")]);
    site["spec"]["tls"] = json!([{"hosts": ["example.com"], "secretName": "tls"}]);
    world.put(Kind::Ingress, "a/site", site.clone());
    world.put(Kind::Ingress, "b/late", site);
    assert_eq!(world.answer(HTTP_PORT, "example.com", "/"), "308");
    assert_eq!(world.answer(HTTPS_PORT, "example.com", "/"), "401");
    assert_eq!(world.answer(HTTP_PORT, "example.com", paths[1].0), "a/api");
    assert_eq!(world.references(), ["Secret a/tls", "Secret a/users"]);

    let wanted = |namespace: &str| world.plan.objects(&Task::Rights(namespace.into()), &world).wanted;
    let rule = json!({
        "apiGroups": [""], "resources": ["secrets"], "resourceNames": ["tls", "users"], "verbs": ["get", "list", "watch"],
    });
    assert_eq!(wanted("a")[0].1["rules"], json!([rule]));
    assert!(wanted("b").is_empty());
}

#[test]
fn the_solver_of_cert_manager_gets_its_challenge_whatever_the_site_asks_for() {
    const PATH: &str = "/.well-known/acme-challenge/a-b_c";
    let sites = [
        ("force-ssl-redirect", "true"),
        ("rewrite-target", "/$1"),
        ("permanent-redirect", "https://example.org"),
        ("configuration-snippet", "deny all;"),
    ];
    for (annotation, kind) in
        sites.into_iter().flat_map(|one| ["Exact", "ImplementationSpecific"].map(|kind| (one, kind)))
    {
        let mut world = World::new();
        let mut site = ingress("example.com", &[("/(.*)", "web")], &[annotation]);
        site["spec"]["tls"] = json!([{"hosts": ["example.com"], "secretName": "not-yet"}]);
        world.put(Kind::Ingress, "a/site", site);
        let mut solver =
            ingress("example.com", &[(PATH, "api")], &[("whitelist-source-range", "0.0.0.0/0,::/0")]);
        solver["spec"]["rules"][0]["http"]["paths"][0]["pathType"] = kind.into();
        solver["metadata"]["annotations"]["kubernetes.io/ingress.class"] =
            solver["spec"]["ingressClassName"].take();
        world.put(Kind::Ingress, "a/solver", solver);
        assert_eq!(world.answer(HTTP_PORT, "example.com", PATH), "a/api", "{annotation:?}, {kind}");
    }
}

#[test]
fn only_a_solver_is_exempt_from_the_annotations_of_its_ingress() {
    const PATH: &str = "/.well-known/acme-challenge/a";
    const SOLVER: &str = "cm-acme-http-solver-b2c4d";
    let rule = |path, annotations: &[_]| {
        let mut world = World::new();
        world.put(Kind::Service, &format!("a/{SOLVER}"), json!({"spec": {"ports": [{"port": 80}]}}));
        world.put(Kind::Ingress, "a/site", ingress("one", &[path], annotations));
        let table = world.plan.table();
        let hosts: Vec<_> = table.ports[&HTTP_PORT].listener("one").unwrap().hosts_for("one").collect();
        hosts[0][0].rule.clone()
    };
    for annotation in [
        ("permanent-redirect", "https://example.org"),
        ("rewrite-target", "/"),
        ("upstream-vhost", "two"),
        ("backend-protocol", "GRPCS"),
    ] {
        let is_exempt = |path| rule(path, &[annotation]) == rule(path, &[("ssl-redirect", "false")]);
        let paths = [(PATH, SOLVER), (PATH, "web"), ("/other", SOLVER)];
        assert_eq!(paths.map(is_exempt), [true, false, false], "{annotation:?}");
    }
}

#[test]
fn a_secret_of_another_namespace_is_refused() {
    let mut world = World::new();
    let annotations = [("auth-type", "basic"), ("auth-secret", "b/users")];
    world.put(Kind::Ingress, "a/site", ingress("example.com", &[("/", "web")], &annotations));
    assert_eq!(world.answer(HTTP_PORT, "example.com", "/"), "503");
    assert!(world.references().is_empty());
}

#[test]
fn a_canary_gets_its_share_under_the_checks_of_the_main_ingress() {
    let (auth, canary) =
        ([("auth-type", "basic"), ("auth-secret", "users")], [("canary", "true"), ("canary-weight", "100")]);
    let mut world = World::new();
    world.put(Kind::Ingress, "a/site", ingress("example.com", &[("/", "web")], &[]));
    let key =
        world.put(Kind::Ingress, "a/new", ingress("example.com", &[("/", "api")], &[auth, canary].concat()));
    assert_eq!(world.answer(HTTP_PORT, "example.com", "/"), "a/api");
    assert!(world.plan.warnings(&key, &world)[0].message.contains("of its main Ingress"));
    world.put(Kind::Ingress, "a/site", ingress("example.com", &[("/", "web")], &auth));
    world.put(Kind::Ingress, "a/new", ingress("example.com", &[("/", "api")], &canary));
    assert_eq!(world.answer(HTTP_PORT, "example.com", "/"), "401");
    assert!(world.plan.warnings(&key, &world).is_empty());
}

#[test]
fn annotations_that_restrict_nothing_are_reported_or_have_no_effect() {
    for (annotation, is_reported) in [
        (("configuration-snippet", ""), false),
        (("proxy-body-size", "100Mi"), true),
        (("affinity", "none"), true),
        (("force-ssl-redirect", "yes"), true),
        (("auth-cache-duration", "200 1m"), false),
        (("proxy-buffer-size", "16k"), false),
        (("configuration-snippet", "sub_filter a b;"), true),
        (("auth-snippet", "proxy_set_header X-Forwarded-Host $http_host;\n"), true),
        (("auth-tls-verify-depth", "1"), true),
        (("proxy-ssl-verify", "off"), false),
        (("proxy-ssl-verify", "on"), true),
        (("cors-allow-origins", "https://example.com"), true),
    ] {
        let mut world = World::new();
        let key = world.put(Kind::Ingress, "a/site", ingress("example.com", &[("/", "web")], &[annotation]));
        assert_eq!(world.answer(HTTP_PORT, "example.com", "/"), "a/web", "{annotation:?}");
        let reasons: Vec<_> =
            world.plan.warnings(&key, &world).iter().map(|warning| warning.reason).collect();
        assert_eq!(reasons, Vec::from_iter(is_reported.then_some("AnnotationIgnored")), "{annotation:?}");
    }
}

#[test]
fn redirects_and_expressions_are_those_of_ingress_nginx() {
    let mut world = World::new();
    world.put(Kind::Ingress, "a/all", ingress("one", &[("/(.*)", "web")], &[("rewrite-target", "/$1")]));
    world.put(Kind::Ingress, "a/api", ingress("one", &[("/apis", "api")], &[]));
    world.put(
        Kind::Ingress,
        "a/url",
        ingress("two", &[("/(.*)", "web")], &[("rewrite-target", "https://one/$1")]),
    );
    let mut moved = ingress("three", &[], &[("permanent-redirect", "https://one$request_uri")]);
    moved["spec"]["rules"][0]["http"].take();
    world.put(Kind::Ingress, "a/moved", moved);
    let answers = [("one", "/apis/x"), ("one", "/x"), ("two", "/x"), ("three", "/x")];
    assert_eq!(
        answers.map(|(host, path)| world.answer(HTTP_PORT, host, path)),
        ["a/api", "a/web", "302", "301"]
    );
}

#[test]
fn clients_cannot_choose_the_server_of_authentication() {
    for (host, answer) in [("x.example.com", "a/web"), ("*.example.com", "503"), ("", "503")] {
        let mut world = World::new();
        world.put(
            Kind::Ingress,
            "a/site",
            ingress(host, &[("/", "web")], &[("auth-url", "https://$host/auth")]),
        );
        assert_eq!(world.answer(HTTP_PORT, "x.example.com", "/"), answer, "{host}");
    }
}

#[test]
fn certificates_are_ordered_only_for_hosts_that_the_ingress_holds() {
    let mut world = World::new();
    world.put(Kind::Ingress, "b/shop", with_address(ingress("shop.test", &[("/", "web")], &[])));
    let mut site = ingress("site.test", &[("/", "web")], &[]);
    site["metadata"]["annotations"] = json!({ACME: "true"});
    site["spec"]["rules"]
        .as_array_mut()
        .unwrap()
        .extend(["shop.test", "*.site.test"].map(|host| json!({"host": host})));
    let key = world.put(Kind::Ingress, "a/site", site);
    let secret = Name::new("a", "site-tls");
    assert_eq!(world.plan.ordered_by(&key), [&secret].into());
    let order = world.plan.order(&secret, &world).unwrap();
    assert_eq!((order.hosts, order.requesters), (vec!["site.test".to_owned()], [key.clone()].into()));
    assert!(order.obstacle.unwrap().contains("no address"));
    let reasons: Vec<_> = world.plan.warnings(&key, &world).iter().map(|warning| warning.reason).collect();
    assert_eq!(reasons, ["HostTaken", "CertificateImpossible"]);
    assert_eq!(world.answer(HTTP_PORT, "site.test", "/"), "308");
}

#[test]
fn the_owner_of_a_host_stays_without_its_address_and_against_its_guests() {
    for is_guest in [false, true] {
        let mut world = World::new();
        let sharing = |mut ingress: Value| {
            ingress["metadata"]["annotations"] =
                json!({"gateway.skep.dev/share-hosts-with": if is_guest { "b" } else { "" }});
            ingress
        };
        world.put(Kind::Ingress, "b/old", with_address(ingress("other.test", &[("/", "web")], &[])));
        world.put(Kind::Ingress, "a/shop", sharing(ingress("shop.test", &[("/", "web")], &[])));
        world.put(
            Kind::Ingress,
            "b/old",
            sharing(with_address(ingress("shop.test", &[("/pay", "web")], &[]))),
        );
        let answers = |world: &World| ["/", "/pay"].map(|path| world.answer(HTTP_PORT, "shop.test", path));
        let expected = ["a/web", if is_guest { "b/web" } else { "a/web" }];
        assert_eq!(answers(&world), expected);
        world.record();
        world.restart();
        assert_eq!(answers(&world), expected);
    }
}

#[test]
fn paths_of_rules_have_the_form_of_requests_and_large_values_are_refused() {
    let mut world = World::new();
    world.put(Kind::Ingress, "a/site", ingress("one", &[("/", "web"), ("/%7ecaf\u{e9}", "api")], &[]));
    assert_eq!(world.answer(HTTP_PORT, "one", "/~caf%C3%A9/x"), "a/api");
    for target in ["/$1".repeat(10), "/x".repeat(600)] {
        world.put(
            Kind::Ingress,
            "a/site",
            ingress("one", &[("/(.*)", "web")], &[("rewrite-target", &target)]),
        );
        assert_eq!(world.answer(HTTP_PORT, "one", "/x"), "503");
    }
    let annotations = [("auth-type", "basic"), ("auth-secret", "users,type=Opaque")];
    world.put(Kind::Ingress, "a/site", ingress("one", &[("/", "web")], &annotations));
    assert!(world.references().is_empty());
}
