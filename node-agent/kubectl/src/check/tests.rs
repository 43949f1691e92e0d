//! Files in; verdicts and exit codes out.

use super::verdict::Report;
use super::{NGINX, files, pair, result, table};
use crate::exit::{self, ExitCodes};
use crate::manifests::{Manifests, add_text};

const SERVICE: &str =
    "--- {apiVersion: v1, kind: Service, metadata: {name: web}, spec: {ports: [{name: http, port: 80}]}}\n";
const CERTIFICATE: &str = "gateway.skep.dev/default-certificate=n/all";
const REDIRECT: &str = "nginx.ingress.kubernetes.io/ssl-redirect=true";

fn ingress(name: &str, class: &str, annotation: &str) -> String {
    format!(
        "--- # {name}\r\napiVersion: networking.k8s.io/v1\r\nkind: Ingress\r\nmetadata: {{name: {name}, annotations: {{{annotation}}}}}\r\n\
         spec: {{ingressClassName: {class}, tls: [{{}}], rules: [{{host: {name}, http: {{paths: [{{path: /, pathType: Prefix, \
         backend: {{service: {{name: web, port: {{name: http}}}}}}}}]}}}}]}}\r\n---\r\n"
    )
}

fn check(documents: &[&str], annotations: &[&str]) -> Report {
    let mut found = Manifests::default();
    add_text(&documents.concat(), &mut found).unwrap();
    let mut objects = files::objects(found, "n");
    let plan = objects.plan(&[], &Vec::from_iter(annotations.iter().map(|text| pair(text).unwrap())));
    objects.report(&plan, None)
}

fn outcomes(report: &Report) -> Vec<&str> {
    report.verdicts.iter().map(|one| one.outcome.word()).collect()
}

fn reasons(report: &Report) -> Vec<&str> {
    report.verdicts[0].problems.iter().map(|one| one.reason).collect()
}

fn code(report: &Report) -> u8 {
    result(report, ExitCodes { are_detailed: true }).err().map_or(0, |error| exit::code(&error))
}

#[test]
fn an_annotation_of_the_class_needs_its_prefix() {
    let accepted = ["gateway.skep.dev/hsts=max-age=1", "hsts=a/b", "gateway.skep.dev/hsts"];
    assert_eq!(accepted.map(|text| pair(text).is_ok()), [true, false, false]);
}

#[test]
fn files_are_checked_as_people_save_them() {
    let text = [
        "\u{feff}# no kind\n",
        &ingress("a", "nginx", ""),
        &ingress("b", "nginx", "haproxy.org/timeout-server: 1m"),
        &ingress("c", "nginx", "haproxy.org/allow-list: 10.0.0.1"),
        &ingress("d", "nginx", "haproxy.org/ssl-redirect: true"),
    ];
    assert_eq!(outcomes(&check(&text, &[])), ["partly", "partly", "refused"]);
    let report = check(&text, &[CERTIFICATE]);
    assert_eq!(outcomes(&report), ["served", "partly", "refused"]);
    assert!(report.unchecked[0].contains("Ingress \"d\" is not checked"), "{:?}", report.unchecked);
}

#[test]
fn what_the_check_does_not_understand_is_named_and_changes_the_exit_code() {
    let site = ingress("a", "traefik", "");
    let object = |version: &str, kind: &str, spec: &str| {
        format!(
            "--- {{apiVersion: {version}, kind: {kind}, metadata: {{name: traefik}}, spec: {{{spec}}}}}\n"
        )
    };
    let traefik = |kind, spec| object("traefik.io/v1alpha1", kind, spec);
    for (more, expected, named) in [
        (object("apps/v1", "Deployment", ""), 0, "1 served"),
        (traefik("IngressRoute", "routes: [{services: [{name: api@internal}]}]"), 0, "1 served"),
        (traefik("IngressRoute", "routes: [{services: [{name: other}]}]"), 3, "IngressRoute"),
        (traefik("FutureKind", ""), 3, "FutureKind"),
        (object("traefik.containo.us/v1alpha1", "TLSOption", ""), 3, "TLSOption"),
        (object("configuration.konghq.com/v1", "KongClusterPlugin", ""), 3, "KongClusterPlugin"),
        (object("networking.k8s.io/v1", "IngressClass", "parameters: {name: a}"), 3, "spec.parameters"),
        (object("extensions/v1beta1", "Ingress", ""), 1, "extensions/v1beta1"),
        ("--- {kind: Ingress}\n".to_owned(), 1, "metadata.name"),
        (ingress("a", "traefik", "haproxy.org/allow-list: 10.0.0.1"), 1, "twice"),
    ] {
        let report = check(&[&more, &site, SERVICE], &[CERTIFICATE]);
        let text = table(&report);
        assert!(code(&report) == expected && text.contains(named), "{more}{text}");
        assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
    }
    for annotation in ["gateway.skep.dev/hts=1", "traefik.ingress.kubernetes.io/router.middlewares=a"] {
        assert_eq!(code(&check(&[&site, SERVICE], &[CERTIFICATE, annotation])), 3, "{annotation}");
    }
    let without_service = check(&[&site], &[CERTIFICATE]);
    assert_eq!((outcomes(&without_service), code(&without_service)), (vec!["unknown"], 1));
}

#[test]
fn a_site_that_would_be_more_open_is_served_partly() {
    let snippet = |text: &str| format!("{NGINX}configuration-snippet={text}");
    let cases: [(&str, &str, &[&str], &[&str]); 11] = [
        ("internal", "external", &[], &["NoRedirect", "SharedAddress"]),
        ("external", "internal", &[], &["NoRedirect"]),
        ("external", "blue", &[&format!("{NGINX}ssl-redirect=false")], &[]),
        ("internal", "internal", &[REDIRECT], &["SharedAddress"]),
        ("internal", "external", &["gateway.skep.dev/address=lan"], &["NoRedirect"]),
        ("internal", "external", &[REDIRECT, &format!("{NGINX}allowlist-source-range=10.0.0.0/8")], &[]),
        ("nginx-lan", "nginx", &[&snippet("allow 10.0.0.1; deny all;")], &[]),
        ("nginx-lan", "nginx", &[&snippet("deny 10.0.0.1;")], &["SharedAddress"]),
        ("nginx", "nginx-lan", &[], &[]),
        ("nginx", "traefik", &[], &["SharedAddress"]),
        ("skep", "nginx", &[], &[]),
    ];
    for (class, other, annotations, expected) in cases {
        let report = check(
            &[&ingress("a", class, ""), &ingress("b", other, ""), SERVICE],
            &[annotations, &[CERTIFICATE]].concat(),
        );
        assert_eq!(reasons(&report), expected, "{class} {other} {annotations:?}");
        assert_eq!(outcomes(&report)[0], if expected.is_empty() { "served" } else { "partly" });
    }
    let own = "--- {apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: lan}, spec: {controller: skep.dev/gateway}}\n";
    assert_eq!(
        reasons(&check(&[own, &ingress("a", "lan", ""), SERVICE], &[CERTIFICATE])),
        ["NoRedirect", "SharedAddress"]
    );
}

#[test]
fn a_protection_in_the_settings_of_the_controller_needs_a_replacement() {
    let nginx = "--- {kind: ConfigMap, metadata: {name: c, labels: {app.kubernetes.io/name: ingress-nginx}}, \
                 data: {global-auth-url: 'http://web.n/', enable-modsecurity: 'false', use-gzip: 'true'}}\n";
    let traefik = "--- {kind: Deployment, metadata: {name: d, labels: {app.kubernetes.io/name: traefik}}, \
                   spec: {template: {spec: {containers: [{args: ['--entryPoints.web.http.middlewares=login@file']}]}}}}\n";
    for (class, count) in [("nginx", 1), ("traefik", 1), ("blue", 2), ("skep", 0)] {
        let text = [nginx, traefik, &ingress("a", class, ""), SERVICE];
        assert_eq!(reasons(&check(&text, &[CERTIFICATE, REDIRECT])), vec!["SettingLost"; count], "{class}");
        assert_eq!(
            code(&check(&text, &[CERTIFICATE, REDIRECT, &format!("{NGINX}auth-url=http://web.n/")])),
            0
        );
    }
}
