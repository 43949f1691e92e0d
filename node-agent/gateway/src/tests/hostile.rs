//! Requests and connections that must be refused, or must not be read differently by the backend.

use super::*;
use crate::random::Random;

#[tokio::test]
async fn malformed_requests_are_refused_and_reach_no_backend() {
    let mut gateway = Gateway::new();
    let echo = gateway.echo("web").await;
    gateway.route([("", rule("web"))]);
    let post = |rest: &str| format!("POST / HTTP/1.1\r\nHost: site\r\n{rest}");
    let get = |target: &str, rest: &str| format!("GET {target} HTTP/1.1\r\n{rest}\r\n");
    for (request, status) in [
        (post("Content-Length: 1\r\nContent-Length: 2\r\n\r\nab"), 400),
        (post("Content-Length: +1\r\n\r\na"), 400),
        (post("Content-Length : 1\r\n\r\na"), 400),
        (post("Transfer-Encoding: chunked, gzip\r\n\r\n0\r\n\r\n"), 400),
        (post("Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n"), 501),
        (post("Transfer-Encoding: chunked\r\n\r\nzz\r\n"), 400),
        (post("X: a\r\n b\r\n\r\n"), 400),
        (post(&format!("X: {}\r\n\r\n", "x".repeat(700_000))), 431),
        (post(&format!("{}\r\n", "X: x\r\n".repeat(101))), 431),
        (get(&"/long".repeat(4000), "Host: site\r\n"), 414),
        (get("/", ""), 400),
        (get("/", "Host: site\r\nHost: other\r\n"), 400),
        (get("/", "Host: site/path\r\n"), 400),
        (get("http://other/", "Host: site\r\n"), 400),
        (get("http://site@other/", ""), 400),
        (get("/a/..%2fb", "Host: site\r\n"), 400),
        ("OPTIONS * HTTP/1.1\r\nHost: site\r\n\r\n".to_owned(), 400),
        ("CONNECT site:80 HTTP/1.1\r\nHost: site:80\r\n\r\n".to_owned(), 405),
    ] {
        let mut client = gateway.connect().await;
        assert_eq!(exchange(&mut client, &format!("{request}{GET}")).await.status, status, "{request:.80}");
        assert_eq!(rest(&mut client).await, "", "{request:.80}");
    }
    let two_hosts = Request::get("http://site/").header("host", "other");
    assert_eq!(send(&http2(gateway.connect().await).await, two_hosts, "").await.status, 400);
    assert_eq!(echo.count(), 0);
}

#[tokio::test]
async fn a_backend_gets_one_framing_and_only_the_gateways_word_about_the_client() {
    let mut gateway = Gateway::new();
    let echo = gateway.echo("web").await;
    gateway.route([("", rule("web"))]);
    let forged = "X-Forwarded-For: 1.1.1.1\r\nX_Forwarded_For: 1.1.1.1\r\nX-Forwarded-Ssl: on\r\nForwarded: for=1.1.1.1\r\nProxy: x\r\n\
        X-Real-IP: 1.1.1.1\r\nConnection: x-real-ip, host, x-own, upgrade\r\nX-Own: 1\r\nUpgrade: h2c\r\nHTTP2-Settings: x\r\nX-Kept: 1\r\n";
    let expected = json!({"host": "site", "x-kept": "1", "x-forwarded-for": "127.0.0.1", "x-real-ip": "127.0.0.1",
        "x-forwarded-host": "site", "x-forwarded-port": "80", "x-forwarded-proto": "http", "x-skep-hops": "1"});
    let seen = gateway.ask("GET http://site//a/./%62?c/../d", forged).await.seen();
    assert_eq!((&seen["line"], &seen["headers"]), (&json!("GET /a/b?c/../d"), &expected));

    let mut client = gateway.connect().await;
    let both = "POST / HTTP/1.1\r\nHost: site\r\nContent-Length: 99\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\nX-Real-IP: 1\r\n\r\n";
    let seen = exchange(&mut client, &format!("{both}{GET}")).await.seen();
    assert!(seen["body"] == "a" && seen["headers"]["content-length"].is_null(), "{seen}");
    assert_eq!((&*rest(&mut client).await, echo.count()), ("", 2));

    let new = http2(gateway.connect().await).await;
    let seen = send(&new, Request::get("http://site/").header("cookie", "a=1").header("cookie", "b=2"), GET)
        .await
        .seen();
    assert_eq!(
        (&seen["headers"]["cookie"], &seen["headers"]["connection"]),
        (&json!("a=1; b=2"), &json!("close"))
    );
}

#[tokio::test]
async fn what_a_backend_sends_unasked_reaches_no_client() {
    let mut gateway = Gateway::new();
    let backend = scripted(&gateway, "web").await;
    gateway.route([("", rule("web"))]);
    let ok = |body: &str| format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    for (response, status) in
        [(ok("one") + &ok("two"), 200), ("HTTP/1.1 101 Go\r\nUpgrade: h2c\r\n\r\n".to_owned(), 502)]
    {
        let serve = async {
            let mut server = backend.accept().await.unwrap().0;
            read_until(&mut server, "\r\n\r\n").await;
            server.write_all(response.as_bytes()).await.unwrap();
            rest(&mut server).await
        };
        let (answer, further) = tokio::join!(gateway.ask("GET /", ""), serve);
        assert_eq!((answer.status, &*further), (status, ""));
    }
}

/// The path as a server reads it that decodes escapes, and knows backslashes and parameters.
fn lenient(path: &str) -> Vec<String> {
    let decoded = form_urlencoded::parse(path.as_bytes()).next().unwrap().0;
    let mut segments = Vec::new();
    for segment in decoded.split(['/', '\\']).filter_map(|segment| segment.split(';').next()) {
        match segment {
            "" | "." => {}
            ".." => _ = segments.pop(),
            _ => segments.push(segment.to_owned()),
        }
    }
    segments
}

#[tokio::test]
async fn no_spelling_of_a_path_bypasses_its_route() {
    const PARTS: [&str; 16] = [
        "/", "/", "/", "/admin", "admin", "%61dmin", "x", ".", "..", "%2e", "%2E%2e", "%2f", "%5C", "\\",
        ";", "%3b",
    ];
    let mut gateway = Gateway::new();
    let echo = gateway.echo("web").await;
    gateway.route([
        ("/admin", to(upstream("web"), [Filter::Respond(http::StatusCode::FORBIDDEN)])),
        ("", rule("web")),
    ]);
    let (client, random, mut statuses) =
        (http2(gateway.connect().await).await, Random::seeded(3), std::collections::BTreeSet::new());
    for _ in 0..600 {
        let path: String = (0..=random.below(6)).map(|_| PARTS[random.below(16) as usize]).collect();
        statuses.insert(send(&client, Request::get(format!("http://site/{path}")), "").await.status);
    }
    assert_eq!(statuses, [200, 400, 403].into());
    for (sent, passed) in
        [("/a//%7eb", "/a//%7eb"), ("//a/b", "//a/b"), ("//a/admin", "/a/admin"), ("/admin/../a", "/a")]
    {
        assert_eq!(gateway.ask(&format!("GET {sent}"), "").await.seen()["line"], format!("GET {passed}"));
    }
    for seen in echo.seen.lock().iter() {
        let path = seen["line"].as_str().unwrap().strip_prefix("GET ").unwrap();
        // Parsers of URLs take what follows two slashes for a host.
        let has_host = path[1..].starts_with(['/', '\\']);
        assert!(
            !lenient(path).iter().take(1 + usize::from(has_host)).any(|segment| segment == "admin"),
            "{path}"
        );
        assert!(!path.starts_with("/admin/"), "{path}");
    }
}

#[tokio::test]
async fn slow_clients_are_disconnected() {
    let mut gateway = Gateway::with(|options| options.client_timeout = Duration::from_millis(300), None);
    let (_echo, endless) = (gateway.echo("web").await, scripted(&gateway, "endless").await);
    gateway.route([("/endless", rule("endless")), ("", rule("web"))]);
    let silent = async |start: &str| {
        let mut client = gateway.connect().await;
        let _ = client.write_all(start.as_bytes()).await;
        rest(&mut client).await
    };
    let trickling = async {
        let mut client = gateway.connect().await;
        let _ = client.write_all(b"GET / HTTP/1.1\r\nX: ").await;
        wait::until("a trickling head is cut off", async || client.write_all(b"x").await.is_err()).await;
    };
    // The time limit for the first request may pass before a busy machine has sent it.
    let not_reading = wait::until("a client that reads nothing is cut off", async || {
        let mut client = gateway.connect().await;
        let _ = client.write_all(b"GET /endless HTTP/1.1\r\nHost: site\r\n\r\n").await;
        let Ok(accepted) = tokio::time::timeout(Duration::from_secs(2), endless.accept()).await else {
            return false;
        };
        let mut server = accepted.unwrap().0;
        server.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
        tokio::io::copy(&mut tokio::io::repeat(0).take(1 << 30), &mut server).await.is_err()
    });
    let stalled_body =
        wait::until("408", async || silent(&POST[..POST.len() - 1]).await.starts_with("HTTP/1.1 408"));
    tokio::join!(
        silent(""),
        silent(GET),
        silent("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"),
        trickling,
        not_reading,
        stalled_body
    );
    wait::until("all slots are free", async || gateway.server.shared.admission.open() == 0).await;
}

#[tokio::test]
async fn a_flood_of_resets_ends_its_connection() {
    let mut gateway = Gateway::with(|options| options.client_timeout = Duration::from_secs(7500), None);
    let echo = gateway.echo("web").await;
    gateway.route([("", rule("web"))]);
    let client = http2(gateway.connect().await).await;
    let hanging = || Request::get("http://site/").header("x-hang", "1").body(Full::default()).unwrap();
    // Each is reset only when the backend has it, which the limit of the library for HTTP/2 does not count.
    for _ in 0..10 {
        let (before, requests) = (echo.count(), [(); 50].map(|()| client.clone().send_request(hanging())));
        wait::until("the requests arrive", async || client.is_closed() || echo.count() >= before + 50).await;
        drop(requests);
    }
    assert!(client.is_closed() && echo.count() <= 400, "{}", echo.count());
    assert!(gateway.admin("/metrics").await.contains(r#"{reason="resets"} 1"#));
    assert_eq!(gateway.ask("GET /", "").await.status, 200);
}

#[tokio::test]
async fn a_client_with_too_many_connections_does_not_lock_others_out() {
    let mut gateway = Gateway::with(|options| options.max_connections = 8, None);
    let _echo = gateway.echo("web").await;
    gateway.route([("", rule("web"))]);
    let mut kept = Vec::new();
    for status in [200, 200, 200, 200, 0, 0] {
        assert_eq!(exchange(kept.push_mut(gateway.connect().await), GET).await.status, status);
    }
    // Two addresses share a counter once in 4096 times.
    let mut statuses = Vec::new();
    for last in 2..5 {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, last], 0).into()).unwrap();
        statuses.push(exchange(&mut socket.connect(gateway.address).await.unwrap(), GET).await.status);
    }
    assert!(statuses.contains(&200));
}

#[tokio::test]
async fn a_route_that_leads_back_to_the_gateway_ends_despite_filters_and_retries() {
    let mut gateway = Gateway::new();
    gateway.endpoints("own", &[gateway.address]);
    let set = vec![(crate::headers::HOPS.parse().unwrap(), 0.into())];
    let reset = Filter::RequestHeaders(Box::new(HeaderEdit { set, ..HeaderEdit::default() }));
    let retry = Retry { attempts: 2, codes: vec![http::StatusCode::LOOP_DETECTED], backoff: Duration::ZERO };
    gateway.route([("", Rule { retry: Some(Box::new(retry)), ..to(upstream("own"), [reset]) })]);
    assert_eq!(gateway.ask("GET /", "").await.status, 508);
    assert!(gateway.admin("/metrics").await.contains("skep_gateway_retries_total 8\n"));
}

#[tokio::test]
async fn streams_of_one_client_count_like_its_connections() {
    let mut gateway = Gateway::with(|options| options.max_connections = 10, None);
    let echo = gateway.echo("web").await;
    gateway.route([("", rule("web"))]);
    let client = http2(gateway.connect().await).await;
    let hanging = (0..5).map(|_| send(&client, Request::get("http://site/").header("x-hang", "1"), ""));
    let further = async {
        wait::until("five requests", async || echo.count() == 5).await;
        send(&client, Request::get("http://site/"), "").await.status
    };
    tokio::select! {
        status = further => assert_eq!(status, 503),
        answers = futures::future::join_all(hanging) => panic!("{answers:?}"),
    }
}

#[tokio::test]
async fn a_pattern_does_not_open_a_guarded_path_behind_it() {
    let mut gateway = Gateway::new();
    let _echo = gateway.echo("web").await;
    let entry = |path, rule| Arc::new(Entry { path, conditions: Box::default(), rule: Arc::new(rule) });
    let styles = entry(PathMatch::Pattern(Pattern::new(r"^/.*\.css$").unwrap()), rule("web"));
    let guarded = to(upstream("web"), [Filter::Respond(http::StatusCode::FORBIDDEN)]);
    let entries = [styles, entry(PathMatch::Prefix("/admin".into()), guarded)];
    gateway.serve(port([(
        "",
        Listener { hosts: [("", entries.into())].into_iter().collect(), ..Listener::default() },
    )]));
    for (path, status) in [("/admin/a.css", 200), ("/admin/users", 403), ("/admin/users;.css", 400)] {
        assert_eq!(gateway.ask(&format!("GET {path}"), "").await.status, status, "{path}");
    }
}
