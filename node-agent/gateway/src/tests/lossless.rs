//! No request is lost when endpoints, tables or the gateway itself change.

use super::*;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

#[tokio::test]
async fn backends_that_are_killed_once_their_removal_is_applied_lose_no_request() {
    let mut gateway = Gateway::with(|options| options.threads = 2, None);
    let mut echo = gateway.echo("web").await;
    gateway.route([("", rule("web"))]);
    let (address, is_done) = (gateway.address, AtomicBool::new(false));
    let load = async || {
        let mut client = TcpStream::connect(address).await.unwrap();
        while !is_done.load(Relaxed) {
            assert_eq!(exchange(&mut client, POST).await.seen()["body"], "body");
        }
    };
    let roll = async {
        for revision in 1..=15 {
            wait::until("requests arrive", async || echo.count() > 4).await;
            let next = gateway.echo("web").await;
            gateway.route([("", rule("web"))]);
            gateway.server.shared.endpoints.reach(revision);
            assert_eq!(gateway.admin(&format!("/applied?revision={revision}")).await, revision.to_string());
            echo = next;
        }
        is_done.store(true, Relaxed);
    };
    tokio::join!(roll, load(), load(), load(), load());
}

#[tokio::test]
async fn a_request_is_sent_again_only_if_that_is_safe() {
    let mut gateway = Gateway::new();
    let (echo, (_reserved, refusing)) = (gateway.echo("web").await, reserve());
    let failing = scripted(&gateway, "web").await;
    gateway.route([("", rule("web"))]);
    gateway.endpoints("web", &[refusing, echo.address]);
    assert_eq!(exchange(&mut gateway.connect().await, POST).await.seen()["body"], "body");
    gateway.endpoints("web", &[refusing]);
    assert_eq!(gateway.ask("GET /", "").await.status, 502);

    // The first endpoint reads the request, and closes the connection.
    for (request, status) in [(POST.to_owned(), 502), (POST.replace("POST", "PUT"), 200)] {
        gateway.endpoints("web", &[failing.local_addr().unwrap(), echo.address]);
        let (mut client, before) = (gateway.connect().await, echo.count());
        let fail = async { read_until(&mut failing.accept().await.unwrap().0, "body").await };
        assert_eq!(tokio::join!(exchange(&mut client, &request), fail).0.status, status);
        assert_eq!(echo.count() - before, usize::from(status == 200));
    }
}

#[tokio::test]
async fn data_for_a_closed_socket_is_told_from_data_that_was_read() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    for is_read in [false, true] {
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let server = Some(listener.accept().await.unwrap().0).filter(|_| is_read);
        client.write_all(b"x").await.unwrap();
        if let Some(mut server) = server {
            server.read_u8().await.unwrap();
        }
        rest(&mut client).await;
        assert_eq!(crate::wire::stream::Stream::Plain(client).was_closed_before_data().await, !is_read);
    }
}

#[tokio::test]
async fn routes_retry_their_codes_and_limit_their_time() {
    let mut gateway = Gateway::new();
    let echo = gateway.echo("web").await;
    let retry = || {
        Some(Box::new(Retry {
            attempts: 2,
            codes: vec![http::StatusCode::BAD_GATEWAY],
            backoff: Duration::from_millis(1),
        }))
    };
    let (short, none) = (Some(Duration::from_millis(40)), Timeouts::default());
    gateway.route([
        ("/request", Rule { timeouts: Timeouts { request: short, ..none }, retry: retry(), ..rule("web") }),
        ("/attempt", Rule { timeouts: Timeouts { attempt: short, ..none }, ..rule("web") }),
        ("/idle", Rule { timeouts: Timeouts { idle: short, ..none }, ..rule("web") }),
        ("", Rule { retry: retry(), ..rule("web") }),
    ]);
    for (status, size, attempts) in [(502, 4, 3), (500, 4, 1), (502, 70_000, 1)] {
        let request = format!(
            "POST / HTTP/1.1\r\nHost: site\r\nX-Status: {status}\r\nContent-Length: {size}\r\n\r\n{}",
            "x".repeat(size)
        );
        assert_eq!(exchange(&mut gateway.connect().await, &request).await.status, status);
        let sizes: Vec<usize> =
            echo.seen.lock().drain(..).map(|seen| seen["body"].as_str().unwrap().len()).collect();
        assert_eq!(sizes, vec![size; attempts]);
    }
    for path in ["/request", "/attempt", "/idle"] {
        assert_eq!(gateway.ask(&format!("GET {path}"), "X-Hang: 1\r\n").await.status, 504, "{path}");
    }
    assert!(echo.count() <= 3);
}

#[tokio::test]
async fn a_gateway_that_exits_asks_its_clients_to_leave_and_serves_them_until_then() {
    let mut gateway = Gateway::with(|options| options.client_timeout = Duration::from_secs(30), None);
    let (_echo, slow) = (gateway.echo("web").await, scripted(&gateway, "slow").await);
    gateway.route([("/slow", rule("slow")), ("", rule("web"))]);
    let (mut old, new) = (gateway.connect().await, http2(gateway.connect().await).await);
    assert_eq!(exchange(&mut old, GET).await.header("connection"), "");
    let leave = async {
        let mut server = slow.accept().await.unwrap().0;
        read_until(&mut server, "\r\n\r\n").await;
        gateway.server.shared.is_draining.store(true, Relaxed);
        let last = exchange(&mut old, POST).await;
        assert_eq!((last.status, last.header("connection"), &*rest(&mut old).await), (200, "close", ""));
        assert_eq!(gateway.ask("GET /", "").await.status, 200);
        wait::until("GOAWAY", async || send(&new, Request::get("http://site/"), "").await.status == 0).await;
        server.write_all(b"HTTP/1.1 204 Late\r\n\r\n").await.unwrap();
        drop(old);
    };
    assert_eq!(tokio::join!(send(&new, Request::get("http://site/slow"), ""), leave).0.status, 204);
    wait::until("all have left", async || gateway.server.shared.admission.open() == 0).await;
}

#[tokio::test]
async fn a_connection_outlives_tables_but_not_its_port() {
    let mut gateway = Gateway::new();
    let _echos = (gateway.echo("one").await, gateway.echo("two").await);
    gateway.route([("", rule("one"))]);
    let mut client = gateway.connect().await;
    assert_eq!(exchange(&mut client, GET).await.seen()["name"], "one");
    gateway.route([("", rule("two"))]);
    assert_eq!(exchange(&mut client, GET).await.seen()["name"], "two");
    gateway.serve(Port {
        gateway: Some(Name::new("other", "gateway")),
        ..port([("", listener([("", rule("one"))]))])
    });
    assert_eq!((exchange(&mut client, GET).await.status, &*rest(&mut client).await), (421, ""));
    gateway.server.set_table(Table::default());
    gateway.server.listen().unwrap();
    wait::until("the port is closed", async || TcpStream::connect(gateway.address).await.is_err()).await;
}
