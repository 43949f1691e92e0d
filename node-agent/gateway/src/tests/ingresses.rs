//! Ingresses with their annotations, from the plan to the client.

use super::tls::Authority;
use super::*;
use skep_routes::{Plan, pod};

const NGINX: &str = "nginx.ingress.kubernetes.io/";

/// A gateway whose ports of Ingresses are at an address of this process's own.
pub(super) struct Site {
    pub(super) gateway: Gateway,
    plan: Plan,
    _web: Echo,
}

fn annotations(pairs: &[(&str, &str)]) -> Value {
    let key = |key: &str| if key.contains('/') { key.to_owned() } else { format!("{NGINX}{key}") };
    pairs.iter().map(|(name, value)| (key(name), *value)).collect()
}

impl Site {
    /// The class has these annotations.
    pub(super) async fn new(class: &[(&str, &str)]) -> Self {
        let [_, high, middle, low] = std::process::id().to_be_bytes();
        let address = Ipv4Addr::new(127, high | 128, middle, low);
        let mut gateway = Gateway::with(|options| options.address = address.into(), None);
        gateway.address = (address, pod::HTTP_PORT).into();
        let mut site = Site { _web: gateway.echo("web").await, gateway, plan: Plan::default() };
        site.put(Kind::IngressClass, "/skep", annotations(class), json!({"controller": pod::CONTROLLER}));
        site.put(Kind::Service, "n/web", json!({}), json!({"ports": [{"port": 80}]}));
        site
    }

    pub(super) fn put(&mut self, kind: Kind, name: &str, annotations: Value, spec: Value) {
        let (namespace, name) = name.split_once('/').unwrap();
        let tree = json!({"metadata": {"namespace": namespace, "name": name, "uid": name, "annotations": annotations}, "spec": spec});
        self.plan.set(kind, &Object::from_value(tree, 1, &[]).unwrap());
        self.plan.update();
        self.gateway.server.set_table(self.plan.table().clone());
        self.gateway.server.listen().unwrap();
    }

    /// Creates or replaces the Ingress of a host, whose `tls` names no Secret.
    fn ingress(&mut self, host: &str, pairs: &[(&str, &str)]) {
        let path = json!({"path": "/", "pathType": "Prefix", "backend": {"service": {"name": "web", "port": {"number": 80}}}});
        let spec = json!({"ingressClassName": "skep", "tls": [{"hosts": [host]}], "rules": [{"host": host, "http": {"paths": [path]}}]});
        self.put(Kind::Ingress, &format!("n/{host}"), annotations(pairs), spec);
    }

    /// The same for the host `site`, without the redirect to HTTPS.
    fn plain(&mut self, pairs: &[(&str, &str)]) {
        self.ingress("site", &[pairs, &[("ssl-redirect", "false")]].concat());
    }

    fn use_https(&mut self) -> &Gateway {
        self.gateway.address.set_port(pod::HTTPS_PORT);
        &self.gateway
    }
}

#[tokio::test]
async fn snippets_set_headers_deny_paths_and_redirect() {
    let mut site = Site::new(&[]).await;
    let own = r#"more_set_headers "X-User: $request_method"; add_header X-Good 1; add_header X-Any $arg_a always;
        proxy_set_header X-From $remote_addr; proxy_set_header X-Gone ""; proxy_set_header Upgrade $http_upgrade;
        if ($request_uri ~* "^/private") { return 403; }  if ($http_x_say) { return 200 "said $http_x_say"; }
        rewrite ^/old/(.*) https://$host/new/$1 permanent; rewrite ^/v1/(.*) /api/$1 break;"#;
    let server = "location /metrics { deny all; } location ~* \\.bak$ { return 404; } location = /dav { return 301 $scheme://$host/d; }";
    site.plain(&[("configuration-snippet", own), ("server-snippet", server)]);
    let gateway = &site.gateway;
    let answer = gateway.ask("GET /v1/a?a=b", "X_From: forged\r\nX-Gone: 1\r\n").await;
    let (seen, names) = (answer.seen(), ["x-user", "x-good", "x-any"]);
    assert_eq!(
        (&seen["line"], names.map(|name| answer.header(name))),
        (&json!("GET /api/a?a=b"), ["GET", "1", "b"])
    );
    assert_eq!(
        ["x-from", "x_from", "x-gone"].map(|name| seen["headers"][name].as_str()),
        [Some("127.0.0.1"), None, None]
    );
    let failed = gateway.ask("GET /?a=b", "X-Status: 500\r\n").await;
    assert_eq!(names.map(|name| failed.header(name)), ["GET", "", "b"]);
    assert_eq!(gateway.ask("GET /", "X-Say: hi\r\n").await.body, "said hi");
    for (target, status, location) in [
        ("/old/a?b", 301, "https://site/new/a?b"),
        ("/dav", 301, "http://site/d"),
        ("/dav/x", 200, ""),
        ("/a.BAK", 404, ""),
        ("/metrics", 403, ""),
        ("//%6detrics", 403, ""),
        ("/;/metrics", 400, ""),
        ("/PRIVATE", 403, ""),
        ("//private", 400, ""),
        ("/%70rivate", 400, ""),
        ("/x/../private", 403, ""),
        ("/%2Fprivate", 400, ""),
    ] {
        let answer = gateway.ask(&format!("GET {target}"), "").await;
        assert_eq!((answer.status, answer.header("location")), (status, location), "{target}");
    }
}

#[tokio::test]
async fn a_request_keeps_its_id_or_gets_one() {
    let mut site = Site::new(&[]).await;
    site.plain(&[(
        "configuration-snippet",
        r#"more_set_headers "Request-Id: $req_id"; more_set_headers "Id: $request_id";"#,
    )]);
    for (sent, length) in [("", 32), ("X-Request-ID:\r\n", 32), ("X-Request-ID: own\r\n", 3)] {
        let answer = site.gateway.ask("GET /", sent).await;
        assert_eq!(answer.seen()["headers"]["x-request-id"], answer.header("request-id"), "{sent}");
        assert_eq!(answer.header("id"), answer.header("request-id"), "{sent}");
        assert_eq!(answer.header("request-id").len(), length, "{sent}");
    }
}

#[tokio::test]
async fn a_route_does_not_multiply_a_request() {
    let mut site = Site::new(&[]).await;
    let snippet = format!("add_header X {};", "$request_uri".repeat(16)).repeat(100);
    site.plain(&[("configuration-snippet", &snippet)]);
    assert_eq!(site.gateway.ask(&format!("GET /{}", "a".repeat(15_000)), "").await.status, 431);
}

#[tokio::test]
async fn servers_of_authentication_work_as_their_manuals_set_them_up() {
    let mut site = Site::new(&[]).await;
    let judge = Echo::start("ann", None).await;
    site.gateway.server.shared.endpoints.set(&Name::new("auth", "judge"), [("", vec![judge.address])].into());
    site.put(Kind::Service, "auth/judge", json!({}), json!({"ports": [{"port": 80}]}));
    let vouch = [
        ("auth-url", "http://judge.auth.svc.cluster.local/validate"),
        ("auth-signin", "https://vouch/login?url=$scheme://$http_host$request_uri&error=$auth_resp_err"),
        (
            "auth-snippet",
            "auth_request_set $auth_resp_err $upstream_http_x_user;\n# a comment\nproxy_set_header X-Asked $host;",
        ),
        (
            "configuration-snippet",
            "auth_request_set $user $upstream_http_x_user; proxy_set_header Remote-User $user;",
        ),
    ];
    site.plain(&vouch);
    assert_eq!(
        site.gateway.ask("GET /a", "Remote-User: root\r\n").await.seen()["headers"]["remote-user"],
        "ann"
    );
    assert_eq!(judge.seen.lock()[0]["headers"]["x-asked"], "site");
    let refused = site.gateway.ask("GET /a", "X-Status: 401\r\n").await;
    assert_eq!(
        refused.header("location"),
        "https://vouch/login?url=http://site/a&error=ann&rd=http://site%2Fa"
    );

    // Authelia, authentik and oauth2-proxy.
    for (path, snippet, signin, location) in [
        (
            "/api/authz/auth-request",
            "proxy_set_header X-Forwarded-Method $request_method;",
            "https://login?rm=$request_method",
            "https://login?rm=POST&rd=http://site%2Fa",
        ),
        (
            "/outpost.goauthentik.io/auth/nginx",
            "proxy_set_header X-Forwarded-Host $http_host;",
            "https://site/outpost.goauthentik.io/start?rd=$scheme://$http_host$escaped_request_uri",
            "https://site/outpost.goauthentik.io/start?rd=http://site%2Fa",
        ),
        (
            "/oauth2/auth",
            "# nothing",
            "https://login/oauth2/start?rd=$scheme://$best_http_host$request_uri",
            "https://login/oauth2/start?rd=http://site/a",
        ),
    ] {
        site.plain(&[
            ("auth-url", &format!("http://judge.auth.svc.cluster.local{path}")),
            ("auth-method", "GET"),
            ("auth-signin", signin),
            ("auth-snippet", snippet),
            ("auth-response-headers", "Set-Cookie, X-User"),
        ]);
        let passed = site.gateway.ask("GET /a", "X-User: root\r\n").await;
        assert_eq!(passed.seen()["headers"]["x-user"], "ann", "{path}");
        let refused = site.gateway.ask("POST /a", "X-Status: 401\r\n").await;
        assert_eq!((refused.status, refused.header("location")), (302, location));
        assert_eq!(judge.seen.lock().last().unwrap()["line"], format!("GET {path}"));
    }

    // Clients of the list need no login, and cannot forge one.
    let either = [("satisfy", "any"), ("auth-response-headers", "X-User"), vouch[0]];
    for (range, user) in [("127.0.0.0/8", None), ("10.0.0.0/8", Some("ann"))] {
        site.plain(&[&either[..], &[("whitelist-source-range", range)]].concat());
        assert_eq!(
            site.gateway.ask("GET /", "X-User: root\r\n").await.seen()["headers"]["x-user"].as_str(),
            user
        );
    }

    // A name can lead to any pod.
    let asked = judge.count();
    site.plain(&[("auth-url", &format!("http://localhost:{}/admin", judge.address.port()))]);
    assert!(site.gateway.ask("GET /", "").await.body.contains("auth-servers") && judge.count() == asked);
}

#[tokio::test]
async fn middlewares_set_headers_redirect_limit_and_ask_another_server() {
    let mut site = Site::new(&[]).await;
    let judge = Echo::start("ann", None).await;
    site.gateway.server.shared.endpoints.set(&Name::new("auth", "judge"), [("", vec![judge.address])].into());
    site.put(Kind::Service, "auth/judge", json!({}), json!({"ports": [{"port": 80}]}));
    site.plain(&[("traefik.ingress.kubernetes.io/router.middlewares", "n-one@kubernetescrd")]);
    let set = |site: &mut Site, spec| site.put(Kind::Middleware, "n/one", json!({}), spec);

    let custom = json!({"customRequestHeaders": {"X-From": "$a"}, "customResponseHeaders": {"X-User": ""}});
    set(&mut site, json!({"headers": custom}));
    let answer = site.gateway.ask("GET /", "X-From: forged\r\n").await;
    assert_eq!((&answer.seen()["headers"]["x-from"], answer.header("x-user")), (&json!("$a"), ""));
    set(
        &mut site,
        json!({"headers": {"frameDeny": true, "stsSeconds": 9, "stsPreload": true, "forceSTSHeader": true}}),
    );
    let answer = site.gateway.ask("GET /", "").await;
    assert_eq!(
        ["x-frame-options", "strict-transport-security"].map(|name| answer.header(name)),
        ["DENY", "max-age=9; preload"]
    );

    set(
        &mut site,
        json!({"redirectRegex": {"regex": "http://(.*)/(card|cal)dav", "replacement": "https://${1}/dav"}}),
    );
    assert_eq!(site.gateway.ask("GET /caldav/a?b", "").await.header("location"), "https://site/dav/a?b");
    assert_eq!(site.gateway.ask("GET /other", "").await.status, 200);

    set(&mut site, json!({"basicAuth": {"secret": "login"}}));
    let encoded = |text: &str| base64::Engine::encode(&base64::engine::general_purpose::STANDARD, text);
    let data = json!({"username": encoded("ann"), "password": encoded("a:b ")});
    let secret =
        Object::from_value(json!({"type": "kubernetes.io/basic-auth", "data": data}), 1, &[]).unwrap();
    site.gateway.server.shared.secrets.set(&Kind::Secret.key("n", "login"), Some(&secret));
    for (login, status) in [("ann:a:b ", 200), ("ann:a", 401), ("ann:", 401), ("bob:a:b ", 401)] {
        let header = format!("Authorization: Basic {}\r\n", encoded(login));
        assert_eq!(site.gateway.ask("GET /", &header).await.status, status, "{login}");
    }

    set(&mut site, json!({"rateLimit": {"average": 1, "period": "1h"}}));
    assert_eq!(
        [site.gateway.ask("GET /", "").await.status, site.gateway.ask("GET /", "").await.status],
        [200, 429]
    );

    let address = "http://judge.auth.svc.cluster.local/api/authz/forward-auth";
    set(&mut site, json!({"forwardAuth": {"address": address, "authResponseHeaders": ["X-User"]}}));
    let passed = site.gateway.ask("POST /a?b", "X-User: root\r\nX-Forwarded-Uri: /public\r\n").await;
    assert_eq!(passed.seen()["headers"]["x-user"], "ann");
    let asked = judge.seen.lock()[0]["headers"].clone();
    assert_eq!(
        ["method", "host", "uri"].map(|name| asked[format!("x-forwarded-{name}")].clone()),
        ["POST", "site", "/a?b"]
    );
    assert_eq!(site.gateway.ask("GET /", "X-Status: 302\r\n").await.status, 302);
}

#[tokio::test]
async fn listed_errors_of_the_backend_are_replaced() {
    let mut site = Site::new(&[]).await;
    site.plain(&[("custom-http-errors", "404, 500")]);
    for (status, is_hidden) in [(200, false), (404, true), (500, true), (503, false)] {
        let answer = site.gateway.ask("GET /secret", &format!("X-Status: {status}\r\n")).await;
        assert_eq!((answer.status, !answer.body.contains("secret")), (status, is_hidden));
    }
}

#[tokio::test]
async fn an_external_name_is_a_backend_by_a_setting() {
    for (setting, status) in [("false", 503), ("true", 200)] {
        let mut site = Site::new(&[("gateway.skep.dev/external-names", setting)]).await;
        let outside = Echo::start("outside", None).await;
        let ports = json!([{"port": 80, "targetPort": outside.address.port()}]);
        site.put(
            Kind::Service,
            "n/web",
            json!({}),
            json!({"type": "ExternalName", "externalName": "localhost", "ports": ports}),
        );
        site.plain(&[]);
        assert_eq!(
            (site.gateway.ask("GET /", "").await.status, outside.count()),
            (status, usize::from(status == 200))
        );
    }
}

#[tokio::test]
async fn trusted_proxies_name_the_client_and_its_scheme() {
    const FORWARDED: &str = "X-Forwarded-For: 192.0.2.1\r\nX-Forwarded-Proto: https\r\n";
    const PREAMBLE: &str = "PROXY TCP4 192.0.2.1 127.0.0.1 1 80\r\n";
    for (trusted, statuses) in [("10.0.0.0/8", [308, 403, 400]), ("127.0.0.0/8", [200, 200, 200])] {
        let class = [
            ("gateway.skep.dev/trusted-proxies", trusted),
            ("gateway.skep.dev/proxy-protocol", "true"),
            ("gateway.skep.dev/hsts", "max-age=1"),
            ("whitelist-source-range", "192.0.2.1"),
            ("ssl-redirect", "true"),
        ];
        let mut site = Site::new(&class).await;
        site.ingress("site", &[]);
        let secure = site.gateway.ask("GET /", FORWARDED).await;
        assert_eq!(
            secure.header("strict-transport-security"),
            if secure.status == 200 { "max-age=1" } else { "" }
        );
        site.plain(&[]);
        let by_header = site.gateway.ask("GET /", FORWARDED).await;
        let by_preamble = exchange(&mut site.gateway.connect().await, &format!("{PREAMBLE}{GET}")).await;
        assert_eq!([secure.status, by_header.status, by_preamble.status], statuses);
        if by_preamble.status == 200 {
            assert_eq!(
                (
                    &by_preamble.seen()["headers"]["x-real-ip"],
                    by_preamble.header("strict-transport-security")
                ),
                (&json!("192.0.2.1"), "")
            );
        }
    }
}

#[tokio::test]
async fn a_host_demands_client_certificates_on_any_connection() {
    let (mut site, ca) =
        (Site::new(&[("gateway.skep.dev/default-certificate", "n/default")]).await, Authority::new("ours"));
    ca.issue("*.a.test").store(&site.gateway, "default");
    site.ingress("open.a.test", &[]);
    site.ingress(
        "closed.a.test",
        &[("auth-tls-secret", "n/ca"), ("auth-tls-match-cn", "^CN=ann$"), ("ssl-redirect", "false")],
    );
    let (ann, bob, forged) = (ca.issue("ann"), ca.issue("bob"), Authority::new("ours").issue("ann"));
    site.gateway.store(Kind::Secret, "ca", &[("ca.crt", &ca.0.pem())]);
    let closed = GET.replace("site", "closed.a.test");
    assert_eq!(exchange(&mut site.gateway.connect().await, &closed).await.status, 400);
    let gateway = site.use_https();
    let seen = ca.get(gateway, "closed.a.test", Some(&ann)).await.seen();
    assert_eq!(
        ["ssl-client-verify", "ssl-client-subject-dn", "ssl-client-issuer-dn"]
            .map(|name| &seen["headers"][name]),
        ["SUCCESS", "CN=ann", "CN=ours"]
    );
    for (own, status) in [(None, 400), (Some(&forged), 400), (Some(&bob), 403)] {
        assert_eq!(ca.get(gateway, "closed.a.test", own).await.status, status);
    }
    let mut other = ca.connect(gateway, "open.a.test", Some(&ann), "http/1.1").await.unwrap();
    assert_eq!(exchange(&mut other, &closed).await.status, 421);

    let mut kept = ca.connect(gateway, "closed.a.test", Some(&ann), "http/1.1").await.unwrap();
    assert_eq!(exchange(&mut kept, &closed).await.status, 200);
    for (list, status) in [(ca.revoke(&ann), 400), ("damaged".to_owned(), 503), (ca.revoke(&bob), 200)] {
        gateway.store(Kind::Secret, "ca", &[("ca.crt", &ca.0.pem()), ("ca.crl", &list)]);
        assert_eq!(exchange(&mut kept, &closed).await.status, status);
    }
}

#[tokio::test]
async fn a_gateway_shares_the_ports_of_the_ingresses() {
    let (mut site, ca) =
        (Site::new(&[("gateway.skep.dev/default-certificate", "n/default")]).await, Authority::new("ours"));
    let _api = site.gateway.echo("api").await;
    ["default", "own"].iter().for_each(|name| ca.issue("*.a.test").store(&site.gateway, name));
    site.put(Kind::Service, "n/api", json!({}), json!({"ports": [{"port": 80}]}));
    site.put(Kind::GatewayClass, "/skep", json!({}), json!({"controllerName": pod::CONTROLLER}));
    let ports = json!([{"name": "main-80", "port": 20000}, {"name": "main-443", "port": 20001}]);
    site.put(Kind::Service, "kube-system/skep-gateway", json!({}), json!({"ports": ports}));
    let secure = json!({"name": "https", "port": 443, "protocol": "HTTPS", "tls": {"certificateRefs": [{"name": "own"}]}});
    let spec = json!({"gatewayClassName": "skep", "listeners": [{"name": "http", "port": 80, "protocol": "HTTP"}, secure]});
    site.put(Kind::Gateway, "n/main", json!({"gateway.skep.dev/share-ports": "true"}), spec);
    let rules = json!([{"backendRefs": [{"name": "api", "port": 80}]}]);
    site.put(
        Kind::HttpRoute,
        "n/new",
        json!({}),
        json!({"parentRefs": [{"name": "main"}], "hostnames": ["new.a.test", "old.a.test"], "rules": rules}),
    );
    site.ingress("old.a.test", &[(pod::HTTPS_REDIRECT, "false")]);
    let (mut plain, hosts) =
        (site.gateway.connect().await, [("old.a.test", "web"), ("new.a.test", "api"), ("none.a.test", "")]);
    let gateway = site.use_https();
    for (host, backend) in hosts {
        assert_eq!(exchange(&mut plain, &GET.replace("site", host)).await.header("x-user"), backend);
        assert_eq!(ca.get(gateway, host, None).await.header("x-user"), backend);
    }
    let mut kept = ca.connect(gateway, "old.a.test", None, "http/1.1").await.unwrap();
    assert_eq!(exchange(&mut kept, &GET.replace("site", "new.a.test")).await.status, 421);
}

#[tokio::test]
async fn the_first_allow_or_deny_that_has_the_client_decides() {
    let mut site = Site::new(&[]).await;
    let directives = [
        ("allow 127.0.0.0/8;", Some(200)),
        ("deny 126.0.0.0/7;", Some(403)),
        ("allow 10.0.0.1;", None),
        ("deny 10.0.0.0/8;", None),
    ];
    for last in [("", None), ("allow all; deny all;", Some(200)), ("deny all;", Some(403))] {
        for number in 0..64 {
            let all = [directives[number % 4], directives[number / 4 % 4], directives[number / 16], last];
            let snippet = all.map(|(text, _)| text).join(" ");
            site.plain(&[("configuration-snippet", &snippet)]);
            let expected = all.iter().find_map(|(_, status)| *status).unwrap_or(200);
            assert_eq!(site.gateway.ask("GET /", "").await.status, expected, "{snippet}");
        }
    }
    site.plain(&[(
        "configuration-snippet",
        &format!("{}deny all;", "allow 10.0.0.1; deny 10.0.0.2; ".repeat(49)),
    )]);
    assert_eq!(site.gateway.ask("GET /", "").await.status, 403);
}

/// Starts the backend `web` with TLS, and stores its CA as `ours` and another one as `theirs`. The backend demands the certificate
/// that both Secrets have.
async fn mutual_server(site: &Site) -> Echo {
    let ca = Authority::new("ours");
    let echo = Echo::start("web", Some(ca.issue("web.n.svc").acceptor_for(Some(&ca)))).await;
    site.gateway.endpoints("web", &[echo.address]);
    let own = ca.issue("gateway");
    for (name, pem) in [("ours", ca.0.pem()), ("theirs", Authority::new("theirs").0.pem())] {
        site.gateway.store(Kind::Secret, name, &[("ca.crt", &pem), ("tls.crt", &own.0), ("tls.key", &own.1)]);
    }
    echo
}

#[tokio::test]
async fn a_backend_is_verified_on_request_and_gets_a_certificate() {
    let mut site = Site::new(&[]).await;
    let _echo = mutual_server(&site).await;
    for (secret, verify, name, status) in [
        ("n/ours", "on", "", 200),
        ("ours", "on", "web.n.svc", 200),
        ("ours", "on", "other", 502),
        ("theirs", "on", "", 502),
        ("theirs", "off", "", 200),
        ("missing", "on", "", 502),
        ("", "", "", 502),
        ("ours", "yes", "", 503),
        ("other/ours", "on", "", 503),
    ] {
        site.plain(&[
            ("backend-protocol", "HTTPS"),
            ("proxy-ssl-secret", secret),
            ("proxy-ssl-verify", verify),
            ("proxy-ssl-name", name),
        ]);
        assert_eq!(site.gateway.ask("GET /", "").await.status, status, "{secret} {verify} {name}");
    }
    site.plain(&[]);
    let service = annotations(&[
        ("traefik.ingress.kubernetes.io/service.serversscheme", "https"),
        ("traefik.ingress.kubernetes.io/service.serverstransport", "n-one@kubernetescrd"),
    ]);
    site.put(Kind::Service, "n/web", service, json!({"ports": [{"port": 80}]}));
    for (mut spec, status) in [
        (json!({}), 502),
        (json!({"insecureSkipVerify": true}), 200),
        (json!({"rootCAsSecrets": ["theirs"]}), 502),
        (json!({"rootCAsSecrets": ["ours"], "serverName": "other"}), 502),
        (json!({"rootCAsSecrets": ["ours"], "peerCertURI": "spiffe://other"}), 503),
        (json!({"rootCAs": [{"secret": "theirs"}, {"secret": "ours"}]}), 200),
    ] {
        spec["certificatesSecrets"] = json!(["theirs"]);
        site.put(Kind::ServersTransport, "n/one", json!({}), spec.clone());
        assert_eq!(site.gateway.ask("GET /", "").await.status, status, "{spec}");
    }
    // A new CA applies at once, even beside a damaged certificate.
    let next = Authority::new("next").0.pem();
    site.gateway.store(Kind::Secret, "ours", &[("ca.crt", &next), ("tls.crt", "a"), ("tls.key", "b")]);
    assert_eq!(site.gateway.ask("GET /", "").await.status, 502);
}

#[tokio::test]
async fn a_login_server_is_verified_on_request() {
    const URL: &str = "https://judge.n.svc/check";
    let (mut site, ca) = (Site::new(&[]).await, Authority::new("ours"));
    let judge = Echo::start("ann", Some(ca.issue("judge.n.svc").acceptor_for(None))).await;
    site.gateway.endpoints("judge", &[judge.address]);
    site.put(Kind::Service, "n/judge", json!({}), json!({"ports": [{"port": 443}]}));
    site.gateway.store(Kind::Secret, "ours", &[("tls.ca", &ca.0.pem())]);
    site.gateway.store(Kind::Secret, "theirs", &[("ca.crt", &Authority::new("theirs").0.pem())]);
    for (url, secret, status) in [
        (URL, "", 200),
        (URL, "ours", 200),
        (URL, "theirs", 500),
        (URL, "System", 500),
        (URL, "other/ours", 503),
        ("https://judge.n/check", "ours", 500),
        ("http://web.n.svc/check", "ours", 503),
    ] {
        site.plain(&[("auth-url", url), ("gateway.skep.dev/auth-ca", secret)]);
        assert_eq!(site.gateway.ask("GET /", "").await.status, status, "{url} {secret}");
    }
    site.plain(&[("traefik.ingress.kubernetes.io/router.middlewares", "n-one@kubernetescrd")]);
    for (tls, status) in [
        (json!({"insecureSkipVerify": true}), 200),
        (json!({"caSecret": "ours"}), 200),
        (json!({"caSecret": "theirs"}), 500),
        (Value::Null, 500),
    ] {
        site.put(Kind::Middleware, "n/one", json!({}), json!({"forwardAuth": {"address": URL, "tls": tls}}));
        assert_eq!(site.gateway.ask("GET /", "").await.status, status, "{tls}");
    }
    let system = site.plan.references().find(|key| &*key.name.name == pod::SYSTEM_AUTHORITIES).unwrap();
    let bundle = Object::from_value(json!({"data": {"ca.crt": ca.0.pem()}}), 1, &[]).unwrap();
    site.gateway.server.shared.secrets.set(system, Some(&bundle));
    assert_eq!(site.gateway.ask("GET /", "").await.status, 200);
}

#[tokio::test]
async fn the_default_tls_option_and_middlewares_of_a_service_keep_clients_out() {
    let (mut site, ca) =
        (Site::new(&[("gateway.skep.dev/default-certificate", "n/site")]).await, Authority::new("ours"));
    ca.issue("site").store(&site.gateway, "site");
    site.gateway.store(Kind::Secret, "ca", &[("tls.ca", &ca.0.pem())]);
    site.plain(&[("traefik.ingress.kubernetes.io/router.entrypoints", "web,websecure")]);
    let service =
        annotations(&[("traefik.ingress.kubernetes.io/service.middlewares", "n-one@kubernetescrd")]);
    site.put(Kind::Service, "n/web", service, json!({"ports": [{"port": 80}]}));
    for (spec, status) in [
        (json!({"ipAllowList": {"sourceRange": ["10.0.0.0/8"]}}), 403),
        (json!({"ipAllowList": {"sourceRange": ["127.0.0.0/8"]}}), 200),
        (json!({"redirectScheme": {"scheme": "https"}}), 308),
    ] {
        site.put(Kind::Middleware, "n/one", json!({}), spec);
        assert_eq!(site.gateway.ask("GET /", "").await.status, status);
    }
    site.put(Kind::TlsOption, "n/default", json!({}), json!({"clientAuth": {"secretNames": ["ca"]}}));
    for (own, status) in
        [(Some(ca.issue("ann")), 200), (Some(Authority::new("theirs").issue("ann")), 400), (None, 400)]
    {
        assert_eq!(ca.get(site.use_https(), "site", own.as_ref()).await.status, status);
    }
}
