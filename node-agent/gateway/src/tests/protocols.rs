//! Ordinary requests of each protocol, and what is seen of them.

use super::*;
use crate::random::Random;

#[tokio::test]
async fn bodies_arrive_whole_between_all_versions_on_pooled_connections() {
    let mut gateway = Gateway::new();
    let echo = gateway.echo("web").await;
    gateway.route([("/2", to(Upstream { is_http2: true, ..upstream("web") }, [])), ("/1", rule("web"))]);
    let (mut old, new, random) =
        (gateway.connect().await, http2(gateway.connect().await).await, Random::seeded(2));
    for round in 0..24 {
        let size = random.below([2, 3000, 150_000][round % 3]);
        let body: String = (0..size).map(|at| char::from(b'a' + (at % 23) as u8)).collect();
        let start = format!("POST /{} HTTP/1.1\r\nHost: site\r\n", round % 2 + 1);
        let chunks = body.as_bytes().chunks(1 + random.below(size) as usize);
        let chunks: String =
            chunks.map(|part| format!("{:x}\r\n{}\r\n", part.len(), part.escape_ascii())).collect();
        for answer in [
            exchange(&mut old, &format!("{start}Content-Length: {size}\r\n\r\n{body}")).await,
            exchange(&mut old, &format!("{start}Transfer-Encoding: chunked\r\n\r\n{chunks}0\r\n\r\n")).await,
            send(&new, Request::post(format!("http://site/{}", round % 2 + 1)), &body).await,
        ] {
            assert!(answer.seen()["body"] == body, "round {round}");
            assert!(answer.header("server") == "skep" && answer.headers.contains_key("date"));
        }
    }
    let connections: std::collections::HashSet<String> =
        echo.seen.lock().iter().map(|seen| seen["from"].to_string()).collect();
    assert_eq!(connections.len(), 2);
}

#[tokio::test]
async fn responses_of_all_framings_are_passed_on_as_they_arrive() {
    let mut gateway = Gateway::new();
    let backend = scripted(&gateway, "web").await;
    gateway.route([("", rule("web"))]);
    let mut client = gateway.connect().await;
    client.write_all(b"HEAD / HTTP/1.1\r\nHost: site\r\n\r\n").await.unwrap();
    let mut server = backend.accept().await.unwrap().0;
    let mut answer = async |text: &str| {
        read_until(&mut server, "\r\n\r\n").await;
        server.write_all(text.as_bytes()).await.unwrap();
    };
    answer("HTTP/1.1 103 Hints\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 7\r\nConnection: x-own\r\nX-Own: 1\r\n\r\n").await;
    let head = read_until(&mut client, "\r\n\r\n").await;
    assert!(
        head.starts_with("HTTP/1.1 200") && head.contains("Content-Length: 7") && !head.contains("X-Own"),
        "{head}"
    );
    client.write_all(GET.as_bytes()).await.unwrap();
    answer("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nfirst\r\n").await;
    read_until(&mut client, "first\r\n").await;
    server.write_all(b"0\r\n\r\n").await.unwrap();
    assert_eq!(read_until(&mut client, "\r\n\r\n").await, "0\r\n\r\n");
    client.write_all(GET.as_bytes()).await.unwrap();
    read_until(&mut server, "\r\n\r\n").await;
    server.write_all(b"HTTP/1.0 200 OK\r\n\r\nall").await.unwrap();
    drop(server);
    assert!(read_until(&mut client, "0\r\n\r\n").await.ends_with("3\r\nall\r\n0\r\n\r\n"));

    client.write_all(GET.as_bytes()).await.unwrap();
    let mut server = backend.accept().await.unwrap().0;
    read_until(&mut server, "\r\n\r\n").await;
    server.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n").await.unwrap();
    read_until(&mut client, "half\r\n").await;
    drop(server);
    assert_eq!(rest(&mut client).await, "", "a response that is cut off does not look complete");
}

#[tokio::test]
async fn a_grpc_stream_runs_in_both_directions_and_ends_with_trailers() {
    let mut gateway = Gateway::new();
    let backend = scripted(&gateway, "grpc").await;
    gateway.route([("/chat.Chat", to(Upstream { is_http2: true, ..upstream("grpc") }, []))]);
    tokio::spawn(async move {
        let mut connection = h2::server::handshake(backend.accept().await.unwrap().0).await.unwrap();
        let (mut request, mut respond) = connection.accept().await.unwrap().unwrap();
        tokio::spawn(async move { connection.accept().await.map(drop) });
        assert_eq!(request.headers()["te"], "trailers");
        let mut output = respond.send_response(Response::new(()), false).unwrap();
        while let Some(message) = request.body_mut().data().await {
            output.send_data(message.unwrap(), false).unwrap();
        }
        output.send_trailers([("grpc-status".parse().unwrap(), 0.into())].into_iter().collect()).unwrap();
    });
    let (mut client, connection) = h2::client::handshake(gateway.connect().await).await.unwrap();
    tokio::spawn(connection);
    let call = |path| {
        Request::post(format!("http://site{path}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
    };
    let (response, mut input) =
        client.send_request(call("/chat.Chat/Talk").body(()).unwrap(), false).unwrap();
    let mut output = response.await.unwrap().into_body();
    for message in ["one", "two"] {
        input.send_data(message.into(), message == "two").unwrap();
        assert_eq!(output.data().await.unwrap().unwrap(), message);
    }
    while output.data().await.is_some() {}
    assert_eq!(output.trailers().await.unwrap().unwrap()["grpc-status"], "0");
    let unknown = send(&http2(gateway.connect().await).await, call("/other.Other/Talk"), "").await;
    assert_eq!((unknown.status, unknown.header("grpc-status")), (200, "12"));
}

#[tokio::test]
async fn a_websocket_carries_bytes_that_came_with_either_head() {
    let mut gateway = Gateway::new();
    let backend = scripted(&gateway, "web").await;
    gateway.route([("", rule("web"))]);
    let mut client = gateway.connect().await;
    client.write_all(b"GET / HTTP/1.1\r\nHost: site\r\nConnection: keep-alive, Upgrade\r\nUpgrade: WebSocket\r\n\r\nearly.").await.unwrap();
    let mut server = backend.accept().await.unwrap().0;
    let head = read_until(&mut server, "\r\n\r\n").await;
    assert!(head.contains("Upgrade: WebSocket\r\n") && head.contains("Connection: upgrade\r\n"), "{head}");
    server.write_all(b"HTTP/1.1 101 Go\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Accept: x\r\n\r\nhello.").await.unwrap();
    let answer = Answer::read(&mut client).await;
    assert_eq!(
        (answer.status, answer.header("upgrade"), answer.header("sec-websocket-accept")),
        (101, "websocket", "x")
    );
    assert_eq!(
        (&*read_until(&mut client, ".").await, &*read_until(&mut server, ".").await),
        ("hello.", "early.")
    );
    client.write_all(b"bye").await.unwrap();
    drop(client);
    assert_eq!(rest(&mut server).await, "bye");
}

#[tokio::test]
async fn conditions_choose_among_the_entries_of_the_most_specific_host_first() {
    let mut gateway = Gateway::new();
    let _echos = (gateway.echo("all").await, gateway.echo("some").await);
    let exact = |text: &str| ValueMatch::Exact(text.into());
    let entry = |condition| {
        Arc::new(Entry {
            path: PathMatch::Prefix("".into()),
            conditions: [condition].into(),
            rule: Arc::new(rule("some")),
        })
    };
    let conditions = [
        Condition::Method(http::Method::PUT),
        Condition::Header("x-a".parse().unwrap(), exact("1,2")),
        Condition::Header("x-forwarded-for".parse().unwrap(), exact("10.0.0.1")),
        Condition::Query("a b".into(), ValueMatch::Pattern(Pattern::new("^x+$").unwrap())),
        Condition::Cookie("canary".into(), exact("always")),
    ];
    let mut listener = listener([("", rule("all"))]);
    listener.hosts.set("site", Some(conditions.map(entry).into()));
    gateway.serve(port([("", listener)]));
    for (start, headers, name) in [
        ("PUT /", "", "some"),
        ("GET /", "X-A: 1\r\nX-A: 2\r\n", "some"),
        ("GET /", "X-A: 1\r\n", "all"),
        ("GET /", "X-Forwarded-For: 10.0.0.1\r\n", "all"),
        ("GET /?a+b=x%78", "", "some"),
        ("GET /?a+b=y&a+b=x", "", "all"),
        ("GET /", "Cookie: a=b; canary=always\r\n", "some"),
        ("GET /", "Cookie: canary2=always\r\n", "all"),
    ] {
        assert_eq!(gateway.ask(start, headers).await.seen()["name"], name, "{start} {headers}");
    }
}

#[tokio::test]
async fn requests_are_counted_logged_and_explained() {
    let (mut log, output) = std::io::pipe().unwrap();
    let mut gateway = Gateway::with(|_| {}, Some(Box::new(output)));
    let echo = gateway.echo("web").await;
    gateway.route([("/a", rule("web")), ("/b", rule("empty"))]);
    for (start, status) in [("GET /a?token=secret", 200), ("GET /b", 503), ("GET /c", 404)] {
        assert_eq!(gateway.ask(start, "User-Agent: \",\"status\":1,\"\r\n").await.status, status);
    }
    for line in
        [r#"route="web",code="2xx"} 1"#, r#"route="empty",code="5xx"} 1"#, r#"route="",code="4xx"} 1"#]
    {
        wait::until(line, async || gateway.admin("/metrics").await.contains(line)).await;
    }
    let routes: Value = serde_json::from_str(&gateway.admin("/routes").await).unwrap();
    let sums = |route: &Value| json!([route["name"], route["port"], route["requests"], route["errors"]]);
    let sums: Vec<Value> = routes.as_array().unwrap().iter().map(sums).collect();
    assert_eq!(sums, [json!(["empty", 0, 1, 1]), json!(["web", echo.address.port(), 1, 0])]);
    let trace = |url: &str| format!("/trace?port={}&url={url}", gateway.address.port());
    let traced: Value = serde_json::from_str(&gateway.admin(&trace("http://site/x/../a")).await).unwrap();
    assert_eq!(traced["steps"][1]["finding"], "HTTPRoute n/web matches by the prefix /a");
    assert_eq!(traced["destination"], json!(echo.address));
    assert!(gateway.admin(&trace("http://site/b")).await.contains("no ready endpoint"));
    assert!(gateway.admin(&trace("http://site/c")).await.contains("no route matches"));
    for path in ["/routes", &trace("http://site/a")] {
        let remote = crate::admin::respond(&gateway.server.shared, &path.parse().unwrap(), false).await;
        assert_eq!(remote.status(), 403);
    }
    assert!(gateway.admin("/readyz").await.starts_with("waiting"));

    drop(gateway);
    let log = std::io::read_to_string(&mut log).unwrap();
    let lines: Vec<Value> = log.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(lines.iter().map(|line| &line["status"]).collect::<Vec<_>>(), [200, 503, 404]);
    assert_eq!(
        (&lines[0]["route"], &lines[0]["endpoint"]),
        (&json!("HTTPRoute n/web"), &json!(echo.address))
    );
    assert!(lines[0]["agent"] == "\",\"status\":1,\"" && !log.contains("secret"), "{log}");
}

#[tokio::test]
async fn challenges_are_answered_only_for_the_hosts_and_the_gateway_of_their_secret() {
    let (mut gateway, (_reserved, secure)) = (Gateway::new(), reserve());
    let _echo = gateway.echo("web").await;
    gateway.store(Kind::Secret, "tls", &[("tls.crt", ""), ("tls.key", ""), ("acme-challenges", "a.1\nb.2")]);
    for (owner, host, token, answer) in [
        ("gateway", "site", "b", Some("b.2")),
        ("gateway", "site", "c", None),
        ("gateway", "other", "b", None),
        ("foreign", "site", "b", None),
    ] {
        let certified = Listener { certificates: vec![Name::new("n", "tls")], ..Listener::default() };
        let https = Port {
            gateway: Some(Name::new("n", owner)),
            number: 443,
            is_tls: true,
            ..port([(host, certified)])
        };
        let http = port([("", listener([("", rule("web"))]))]);
        let ports = [(gateway.address.port(), Arc::new(http)), (secure.port(), Arc::new(https))];
        gateway.server.set_table(Table { ports: ports.into(), ..Table::default() });
        gateway.server.listen().unwrap();
        let response = gateway.ask(&format!("GET /.well-known/acme-challenge/{token}"), "").await;
        let own = (response.header("x-user") != "web").then_some(response.body.as_str());
        assert_eq!((response.status, own), (200, answer), "{owner} {host} {token}");
    }
}
