//! The filters of rules.

use super::*;
use http::{HeaderValue, StatusCode};

#[tokio::test]
async fn requests_and_responses_are_edited_and_mirrored() {
    let mut gateway = Gateway::new();
    let (_echo, copy) = (gateway.echo("web").await, gateway.echo("copy").await);
    let pair = |name: &str, value| vec![(name.parse().unwrap(), HeaderValue::from_static(value))];
    let edit = || {
        Box::new(HeaderEdit {
            set: pair("x-user", "set"),
            add: pair("x-list", "added"),
            remove: vec!["x-gone".parse().unwrap()],
        })
    };
    let mirror =
        |service, per_million| Filter::Mirror(Box::new(Mirror { upstream: upstream(service), per_million }));
    let filters = [
        Filter::RequestHeaders(edit()),
        Filter::ResponseHeaders(edit()),
        Filter::RewriteHost(HeaderValue::from_static("inner")),
        Filter::RewritePath(PathEdit::Prefix("/new".into())),
        mirror("copy", 0),
        mirror("missing", 1_000_000),
        mirror("copy", 1_000_000),
    ];
    gateway.route([("/old", to(upstream("web"), filters))]);
    let answer = gateway
        .ask(
            "POST /old/a?b",
            "X_User: own\r\nX-User: own\r\nX-List: own\r\nX-Gone: 1\r\nContent-Length: 2\r\n\r\nab",
        )
        .await;
    let seen = answer.seen();
    assert_eq!((&seen["line"], answer.header("x-user")), (&json!("POST /new/a?b"), "set"));
    let headers = ["host", "x-user", "x_user", "x-list", "x-gone"].map(|name| seen["headers"][name].as_str());
    assert_eq!(headers, [Some("inner"), Some("set"), None, Some("own|added"), None]);
    wait::until("the copy arrives", async || copy.count() == 1).await;
    assert_eq!((&copy.seen.lock()[0]["body"], &seen["body"]), (&json!("ab"), &json!("ab")));
}

#[tokio::test]
async fn filters_answer_instead_of_the_backend() {
    let mut gateway = Gateway::new();
    let echo = gateway.echo("web").await;
    let with = |filter| to(upstream("web"), [filter]);
    let redirect = |is_https, port| {
        let location = Location::Edited { is_https, host: None, port, path: None };
        with(Filter::Redirect(Box::new(Redirect { status: StatusCode::FOUND, location })))
    };
    let sources = |allowed: &str, denied: &str| {
        with(Filter::Sources(Arc::new(Sources {
            allowed: allowed.parse().into_iter().collect(),
            denied: denied.parse().into_iter().collect(),
        })))
    };
    let limit = RateLimit {
        requests: 1,
        seconds: 3600,
        burst: 1,
        is_per_client: true,
        status: StatusCode::TOO_MANY_REQUESTS,
    };
    gateway.route([
        ("/https", redirect(Some(true), None)),
        ("/port", redirect(None, Some(81))),
        ("/outside", sources("10.0.0.0/8", "")),
        ("/denied", sources("127.0.0.0/8", "127.0.0.1/32")),
        ("/inside", sources("127.0.0.0/8", "10.0.0.0/8")),
        ("/rate", with(Filter::RateLimit(limit))),
        ("/size", with(Filter::BodyLimit(3))),
        ("/invalid", Rule { backends: [backend(0, upstream("web"))].into(), ..rule("web") }),
    ]);
    assert_eq!(gateway.ask("GET /https/a?b", "").await.header("location"), "https://site/https/a?b");
    assert_eq!(gateway.ask("GET /port", "").await.header("location"), "http://site:81/port");
    for (start, rest, status) in [
        ("GET /outside", "X-Forwarded-For: 10.0.0.1\r\n", 403),
        ("GET /denied", "", 403),
        ("GET /inside", "", 200),
        ("GET /rate", "", 200),
        ("GET /rate", "", 429),
        ("PUT /size", "Content-Length: 3\r\n\r\na", 200),
        ("PUT /size", "Content-Length: 4\r\nExpect: 100-continue\r\n", 413),
        ("PUT /size", "Transfer-Encoding: chunked\r\n\r\n2\r\nab\r\n2\r\ncd\r\n0\r\n", 413),
        ("GET /invalid", "", 500),
    ] {
        assert_eq!(gateway.ask(start, rest).await.status, status, "{start} {rest}");
    }
    assert_eq!(echo.count(), 3);
}

#[tokio::test]
async fn only_allowed_origins_get_the_headers_of_cors() {
    let mut gateway = Gateway::new();
    let echo = gateway.echo("web").await;
    let (methods, headers) = (Some(HeaderValue::from_static("GET")), Some(HeaderValue::from_static("*")));
    let cors = Cors {
        origins: vec!["https://*.a".to_owned()],
        methods,
        headers,
        exposed: None,
        credentials: true,
        max_age: 5,
    };
    gateway.route([("", to(upstream("web"), [Filter::Cors(Arc::new(cors))]))]);
    let asked = "Access-Control-Request-Method: PUT\r\nAccess-Control-Request-Headers: x-y\r\n";
    for (start, origin, status, expected) in [
        ("OPTIONS /", "https://b.a", 204, ["https://b.a", "true", "GET", "x-y"]),
        ("OPTIONS /", "https://b.c", 204, [""; 4]),
        ("GET /", "https://b.a", 200, ["https://b.a", "true", "", ""]),
        ("GET /", "null", 200, [""; 4]),
    ] {
        let answer = gateway.ask(start, &format!("Origin: {origin}\r\n{asked}")).await;
        let allowed = ["origin", "credentials", "methods", "headers"]
            .map(|name| answer.header(&format!("access-control-allow-{name}")));
        assert_eq!((answer.status, allowed, answer.header("vary")), (status, expected, "Origin"));
    }
    assert_eq!(echo.count(), 2);
}

#[tokio::test]
async fn basic_authentication_follows_its_secret() {
    let mut gateway = Gateway::new();
    let _echo = gateway.echo("web").await;
    let auth = BasicAuth {
        secret: Name::new("n", "users"),
        is_map: false,
        challenge: HeaderValue::from_static("Basic"),
        is_passed: false,
    };
    let guarded = |auth| to(upstream("web"), [Filter::BasicAuth(Arc::new(auth))]);
    gateway.route([("/passed", guarded(BasicAuth { is_passed: true, ..auth.clone() })), ("", guarded(auth))]);
    // ann:password, ann:wrong, bob:password.
    let (valid, others) = ("YW5uOnBhc3N3b3Jk", ["YW5uOndyb25n", "Ym9iOnBhc3N3b3Jk", "", "?"]);
    let with = async |credentials: &str| {
        gateway.ask("GET /", &format!("Authorization: Basic {credentials}\r\n")).await
    };
    assert_eq!(with(valid).await.status, 503);
    gateway.store(Kind::Secret, "users", &[("auth", "ann:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=\n")]);
    for _ in 0..2 {
        assert!(with(valid).await.seen()["headers"]["authorization"].is_null());
        let passed = gateway.ask("GET /passed", &format!("Authorization: Basic {valid}\r\n")).await;
        assert!(passed.seen()["headers"]["authorization"].to_string().contains(valid));
        for credentials in others {
            let answer = with(credentials).await;
            assert_eq!((answer.status, answer.header("www-authenticate")), (401, "Basic"));
        }
    }
    gateway.store(Kind::Secret, "users", &[("auth", "ann:{SHA}AAAA\n")]);
    assert_eq!(with(valid).await.status, 401);
}

#[tokio::test]
async fn an_authentication_server_decides_unless_it_is_on_the_gateways_loopback() {
    let judge = Echo::start("judge", None).await;
    let auth = ExternalAuth {
        server: format!("http://{}", judge.address).parse().unwrap(),
        target: [Part::Text("/check".to_owned())].into(),
        service: None,
        tls: BackendTls::unchecked(),
        may_be_private: true,
        headers: Vec::new(),
        is_at_own_host: false,
        passes_refusals: false,
        method: http::Method::GET,
        response_headers: vec!["x-user".parse().unwrap(), "x-group".parse().unwrap()],
        sign_in: Some([Part::Text("https://login/?rd=".to_owned()), Part::EscapedTarget].into()),
    };
    let guarded = to(upstream("web"), [Filter::ExternalAuth(Arc::new(auth))]);
    let mut gateway = Gateway::with(|options| options.allows_local_servers = false, None);
    gateway.route([("", guarded.clone())]);
    assert_eq!((gateway.ask("GET /", "").await.status, judge.count()), (500, 0));

    let mut gateway = Gateway::new();
    let echo = gateway.echo("web").await;
    gateway.route([("", guarded)]);
    let seen =
        gateway.ask("POST /a?b", "X-User: root\r\nX_Group: root\r\nContent-Length: 2\r\n\r\nab").await.seen();
    assert!(
        seen["headers"]["x-user"] == "judge" && seen["headers"]["x_group"].is_null() && seen["body"] == "ab",
        "{seen}"
    );
    let asked = judge.seen.lock().remove(0);
    assert!(
        asked["line"] == "GET /check"
            && asked["headers"]["x-original-url"] == "http://site/a?b"
            && asked["body"] == ""
    );
    for (verdict, status, location) in
        [(401, 302, "https://login/?rd=%2Fa%3Fb"), (403, 403, ""), (302, 500, "")]
    {
        let answer = gateway.ask("GET /a?b", &format!("X-Status: {verdict}\r\n")).await;
        assert_eq!((answer.status, answer.header("location")), (status, location));
    }
    assert_eq!(echo.count(), 1);
}

#[tokio::test]
async fn backends_share_by_weight_and_a_cookie_keeps_a_client_at_its_endpoint() {
    let mut gateway = Gateway::new();
    let echos = [gateway.echo("none").await, gateway.echo("few").await, gateway.echo("many").await];
    let backends = [(0, "none"), (1, "few"), (4, "many")]
        .map(|(weight, service)| backend(weight, upstream(service)))
        .into();
    let affinity = Some(Box::new(Affinity {
        cookie: "at".to_owned(),
        path: None,
        attributes: String::new(),
        is_secure: None,
    }));
    gateway.route([("", Rule { backends, affinity, ..rule("web") })]);
    let mut client = gateway.connect().await;
    for _ in 0..200 {
        exchange(&mut client, GET).await;
    }
    assert!(echos[0].count() == 0 && (5..90).contains(&echos[1].count()), "{}", echos[1].count());
    let first = gateway.ask("GET /", "").await;
    let cookie =
        format!("Cookie: {}\r\n", first.header("set-cookie").strip_suffix("; Path=/; HttpOnly").unwrap());
    for _ in 0..30 {
        let next = gateway.ask("GET /", &cookie).await;
        assert_eq!((next.header("x-user"), next.header("set-cookie")), (first.header("x-user"), ""));
    }
    gateway.endpoints(first.header("x-user"), &[echos[0].address]);
    assert!(gateway.ask("GET /", &cookie).await.header("set-cookie").starts_with("at="));
}
