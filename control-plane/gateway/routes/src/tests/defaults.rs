//! The protections that an Ingress gets without asking, and the annotations that turn them off.

use super::World;
use super::ingresses::ingress;
use crate::inputs::NGINX_PREFIX;
use crate::pod::{self, HTTP_PORT, HTTPS_PORT, HTTPS_REDIRECT, VERIFY_SERVERS};
use crate::table::{Filter, Trust};
use crate::{Implied, Kind};
use serde_json::{Value, json};

/// What the table has for a host with TLS. The Service `outside` is an ExternalName, and `secure` has a port for HTTPS.
fn protections(class: &str, service: &str, annotations: &[(&str, &str)]) -> (Vec<Implied>, Vec<Implied>) {
    let mut world = World::new();
    let settings = json!({pod::SHARED_ADDRESS: "true", "gateway.skep.dev/external-names": "true"});
    let tree = json!({"metadata": {"annotations": settings}, "spec": {"controller": pod::CONTROLLER}});
    world.put(Kind::IngressClass, &format!("/{class}"), tree);
    world.put(
        Kind::Service,
        "a/outside",
        json!({"spec": {"type": "ExternalName", "externalName": "www.example.org"}}),
    );
    world.put(Kind::Service, "a/secure", json!({"spec": {"ports": [{"name": "https", "port": 80}]}}));
    let mut tree = ingress("one", &[("/", service)], &[]);
    let key = |key: &str| if key.contains('/') { key.to_owned() } else { format!("{NGINX_PREFIX}{key}") };
    tree["metadata"]["annotations"] =
        annotations.iter().map(|(name, value)| (key(name), *value)).collect::<Value>();
    tree["spec"]["ingressClassName"] = class.into();
    tree["spec"]["tls"] = json!([{"secretName": "tls"}]);
    let key = world.put(Kind::Ingress, "a/site", tree);
    assert_eq!(world.reasons(&key), ["SecretNotFound"], "{annotations:?}");

    let listener = world.plan.table().ports[&HTTPS_PORT].listener("one").unwrap();
    let rule = &listener.hosts_for("one").next().unwrap()[0].rule;
    let has = |is: &dyn Fn(&Filter) -> bool| rule.filters.iter().any(|filter| filter.any(&is));
    let tls = rule.backends[0].upstream.as_ref().unwrap().tls.as_ref();
    let verifies = tls.is_some_and(|tls| tls.trust == Trust::system())
        || has(&|one| matches!(one, Filter::ExternalAuth(auth) if auth.tls.trust == Trust::system()));
    assert_eq!(world.references().concat().contains(pod::SYSTEM_AUTHORITIES), verifies);
    let found = [
        (Implied::Redirect, world.answer(HTTP_PORT, "one", "/") == "308"),
        (Implied::Hsts, has(&|one| format!("{one:?}").contains("max-age=31536000; includeSubDomains"))),
        (Implied::BodyLimit, has(&|one| *one == Filter::BodyLimit(1 << 20))),
        (Implied::Verification, verifies),
    ];
    (found.into_iter().filter_map(|(one, is)| is.then_some(one)).collect(), world.plan.implied(&key))
}

#[test]
fn an_ingress_is_no_more_open_than_with_its_former_controller() {
    use Implied::{BodyLimit, Hsts, Redirect, Verification};
    const HTTPS: (&str, &str) = ("backend-protocol", "HTTPS");
    const LOGIN: (&str, &str) = ("auth-url", "https://login.example.org/verify");
    const UNVERIFIED: (&str, &str) = (VERIFY_SERVERS, "false");
    type Case<'a> = (&'a str, &'a str, &'a [(&'a str, &'a str)], &'a [Implied]);
    let cases: &[Case] = &[
        ("skep", "web", &[], &[Redirect]),
        ("skep", "web", &[(HTTPS_REDIRECT, "false")], &[]),
        ("traefik", "web", &[], &[Redirect]),
        ("traefik", "web", &[("traefik.ingress.kubernetes.io/router.entrypoints", "web,websecure")], &[]),
        ("nginx", "web", &[], &[Redirect, Hsts, BodyLimit]),
        ("public", "web", &[("use-regex", "false")], &[Redirect, Hsts, BodyLimit]),
        ("nginx", "web", &[(pod::HSTS, "max-age=0"), ("proxy-body-size", "0")], &[Redirect]),
        ("traefik", "secure", &[], &[Redirect, Verification]),
        ("traefik", "secure", &[UNVERIFIED], &[Redirect]),
        ("skep", "secure", &[HTTPS], &[Redirect]),
        ("skep", "outside", &[HTTPS], &[Redirect, Verification]),
        ("skep", "outside", &[HTTPS, UNVERIFIED], &[Redirect]),
        ("skep", "web", &[LOGIN], &[Redirect, Verification]),
        ("skep", "web", &[LOGIN, UNVERIFIED], &[Redirect]),
        ("skep", "web", &[("auth-url", "https://api.a.svc:80/verify")], &[Redirect]),
    ];
    for (class, service, annotations, expected) in cases {
        let (found, reported) = protections(class, service, annotations);
        assert_eq!(found, *expected, "{class} {service} {annotations:?}");
        // Ingresses for ingress-nginx have always been redirected.
        let is_for_nginx = *class == "nginx" || annotations.iter().any(|(key, _)| !key.contains('/'));
        let new = found.into_iter().filter(|one| *one != Redirect || !is_for_nginx);
        assert_eq!(reported, Vec::from_iter(new), "{class} {service} {annotations:?}");
    }
}
