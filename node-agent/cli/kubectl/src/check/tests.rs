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
    objects.former.ignore(&["--judged".to_owned()]);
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
        (object("traefik.containo.us/v1alpha1", "TLSStore", ""), 3, "TLSStore"),
        (
            object("traefik.containo.us/v1alpha1", "TLSOption", "new: 1")
                .replace("name: traefik", "name: default"),
            3,
            "1 refused",
        ),
        (
            traefik("IngressRouteTCP", "tls: {passthrough: true}, routes: [{match: 'HostSNI(`a`)'}]"),
            3,
            "1 refused",
        ),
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
    let cases: [(&str, &str, &[&str], &[&str]); 12] = [
        ("internal", "external", &[], &["SharedAddress"]),
        ("external", "internal", &[], &[]),
        ("external", "blue", &[&format!("{NGINX}ssl-redirect=false")], &[]),
        ("internal", "internal", &[REDIRECT], &["SharedAddress"]),
        ("internal", "external", &["gateway.skep.dev/address=lan"], &[]),
        ("internal", "external", &["gateway.skep.dev/shared-address=true"], &[]),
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
    assert_eq!(reasons(&check(&[own, &ingress("a", "lan", ""), SERVICE], &[CERTIFICATE])), ["NoAddress"]);
    let former = own.replace("lan", "public").replace("skep.dev/gateway", "k8s.io/ingress-nginx");
    let of = |annotation| check(&[&former, &ingress("a", "public", annotation), SERVICE], &[CERTIFICATE]);
    assert_eq!(reasons(&of("")), ["SettingLost"]);
    let marked = of(&format!("{NGINX}use-regex: 'false'"));
    let text = table(&marked);
    assert!(
        code(&marked) == 0 && text.contains("proxy-body-size=0") && text.contains("shared-address=true"),
        "{text}"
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
        // A login does not replace a Middleware, which may do anything.
        let report = check(&text, &[CERTIFICATE, REDIRECT, &format!("{NGINX}auth-url=http://web.n/")]);
        assert_eq!(code(&report), if matches!(class, "nginx" | "skep") { 0 } else { 3 }, "{class}");
    }
}

fn object(kind: &str, name: &str, rest: &str) -> String {
    format!("--- {{apiVersion: v1, kind: {kind}, metadata: {{name: {name}}}, {rest}}}\n")
}

fn workload(image: &str, rest: &str) -> String {
    let pod = format!("metadata: {{labels: {{a: b}}}}, spec: {{containers: [{{image: '{image}', {rest}}}]}}");
    object("Deployment", "d", &format!("spec: {{template: {{{pod}}}}}"))
}

fn nginx(data: &str) -> String {
    object("ConfigMap", "c", &format!("data: {{{data}}}"))
        + &workload("ingress-nginx/controller:v1", "args: ['--configmap=$(POD_NAMESPACE)/c']")
}

#[test]
fn a_replacement_must_restrict_as_much_as_the_setting() {
    let list = nginx("whitelist-source-range: 10.0.0.0/8");
    let balancer = nginx("")
        + &object("Service", "s", "spec: {selector: {a: b}, loadBalancerSourceRanges: [10.0.0.0/8]}");
    let login = workload("traefik:v3", "args: [--entrypoints.web.http.middlewares, login]");
    let open = format!("{NGINX}whitelist-source-range: 0.0.0.0/0");
    for (controller, own, of_class, expected) in [
        (&login, "", "allowlist-source-range=0.0.0.0/0,::/0", 3),
        (&list, "", "allowlist-source-range=0.0.0.0/0,::/0", 3),
        (&list, "", "allowlist-source-range=10.0.0.0/7", 3),
        (&list, "", "whitelist-source-range=10.1.0.0/16, 10.2.0.1", 0),
        (&list, &open, "allowlist-source-range=10.0.0.0/8", 0),
        (&balancer, &open, "allowlist-source-range=10.0.0.0/8", 3),
        (&balancer, "", "allowlist-source-range=10.0.0.0/8", 0),
        (&nginx("block-cidrs: '10.0.0.1,10.0.0.2'"), "", "denylist-source-range=10.0.0.1", 3),
        (&nginx("force-ssl-redirect: 'true'"), "", "force-ssl-redirect=false", 3),
        (&nginx("proxy-body-size: 50m"), "", "ssl-redirect=true", 3),
        (&nginx("proxy-body-size: 50m"), "", "proxy-body-size=50m", 0),
        (&nginx("hsts: 'false'"), "", "ssl-redirect=true", 3),
        (
            &workload("traefik:v3", "args: [--serversTransport.insecureSkipVerify=true]"),
            "",
            "ssl-redirect=true",
            3,
        ),
        (&nginx("server-snippet: deny all;"), "", "server-snippet=allow all;", 3),
    ] {
        let report = check(
            &[controller, &ingress("a", "blue", own), SERVICE],
            &[CERTIFICATE, REDIRECT, &format!("{NGINX}{of_class}")],
        );
        assert_eq!(
            (code(&report), reasons(&report).contains(&"SettingLost")),
            (expected, expected == 3),
            "{controller}{own} {of_class}"
        );
    }
}

#[test]
fn only_a_setting_that_is_known_to_be_harmless_is_not_named() {
    let traefik = |rest| workload("traefik:v3", rest);
    let chart = |kind, spec| object(kind, "traefik", &format!("spec: {{{spec}}}"));
    for (controller, expected, named) in [
        (traefik("args: ['--entryPoints.web.address=:80', --ping, --judged]"), 0, "1 served"),
        (workload("traefik/whoami", "args: [--port=80]"), 0, "No ingress-nginx"),
        (nginx("use-gzip: 'true'"), 0, "1 served"),
        (chart("HelmChart", "valuesContent: 'image: {tag: v3}'"), 0, "1 served"),
        (traefik("env: [{name: TRAEFIK_ENTRYPOINTS_A_HTTP_MIDDLEWARES, value: a}]"), 3, "TRAEFIK_"),
        (chart("HelmChartConfig", "valuesContent: 'ports: {a: {middlewares: [a]}}'"), 3, "ports.a"),
        (traefik("args: [--configFile=/a]"), 1, "--configFile"),
        (traefik("envFrom: [{secretRef: {name: a}}]"), 1, "envFrom"),
        (traefik("volumeMounts: [{mountPath: /etc/traefik}]"), 1, "/etc/traefik"),
        (nginx("plugins: a"), 1, "plugins"),
        (workload("a", "args: [/nginx-ingress-controller, --configmap=n/absent]"), 1, "n/absent"),
        (chart("HelmChartConfig", "valuesContent: '{'"), 1, "valuesContent"),
        (chart("HelmRelease", "valuesFrom: [{name: a}]"), 1, "valuesFrom"),
        (chart("Application", "source: {helm: {values: 'future: 1'}}"), 1, "future"),
    ] {
        let of = |class| check(&[&controller, &ingress("a", class, ""), SERVICE], &[CERTIFICATE, REDIRECT]);
        let report = of("blue");
        let text = table(&report);
        assert!(code(&report) == expected && text.contains(named), "{controller}{text}");
        assert_eq!(outcomes(&report) == ["unknown"], expected == 1, "{text}");
        assert_eq!(code(&of("skep")), 0, "{controller}");
    }
}
