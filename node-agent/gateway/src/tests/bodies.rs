//! Bodies that are collected, and answers that come before the end of a body.

use super::*;

fn in_chunks(path: &str, body: &str) -> String {
    let chunks = body
        .as_bytes()
        .chunks(50_000)
        .map(|part| format!("{:x}\r\n{}\r\n", part.len(), str::from_utf8(part).unwrap()));
    format!(
        "PUT {path} HTTP/1.1\r\nHost: site\r\nTransfer-Encoding: chunked\r\n\r\n{}0\r\n\r\n",
        chunks.collect::<String>()
    )
}

#[tokio::test]
async fn a_body_gets_a_length_while_there_is_room_and_arrives_whole_or_not_at_all() {
    let mut gateway = Gateway::with(|options| options.max_body_mib = 2, None);
    let _echo = gateway.echo("web").await;
    let collecting = |collection| to(upstream("web"), [Filter::CollectBody(collection)]);
    gateway.route([
        ("/required", collecting(Collection::Required)),
        ("/preferred", collecting(Collection::Preferred)),
    ]);
    let mut client = gateway.connect().await;
    for size in [0, 5, 300_000, 1_300_000] {
        let body = &(0..size / 5).map(|number| format!("{:05x}", number)).collect::<String>();
        let length = (size < 1 << 20).then(|| size.to_string());
        for path in ["/required", "/preferred"] {
            let answer = exchange(&mut client, &in_chunks(path, body)).await;
            if path == "/required" && length.is_none() {
                assert_eq!(answer.status, 413);
            } else {
                let seen = answer.seen();
                assert!(
                    seen["body"] == **body && seen["headers"]["content-length"] == json!(length),
                    "{path} {size}"
                );
            }
        }
    }
    assert_eq!(gateway.server.shared.disk.open(), 0);
    assert!(gateway.admin("/metrics").await.contains("skep_gateway_uncollected_bodies_total 2\n"));
}

#[tokio::test]
async fn an_early_answer_reaches_clients_that_send_all_of_a_body_first() {
    const SIZE: usize = 20 << 20;
    let mut gateway = Gateway::with(|options| options.client_timeout = Duration::from_secs(7500), None);
    gateway.route([("", to(upstream("web"), [Filter::BodyLimit(1)]))]);
    let mut old = gateway.connect().await;
    old.write_all(format!("PUT / HTTP/1.1\r\nHost: site\r\nContent-Length: {SIZE}\r\n\r\n").as_bytes())
        .await
        .unwrap();
    old.write_all(&vec![b'x'; SIZE]).await.unwrap();
    assert_eq!((Answer::read(&mut old).await.status, exchange(&mut old, GET).await.status), (413, 503));

    let (mut new, connection) = h2::client::handshake(gateway.connect().await).await.unwrap();
    tokio::spawn(connection);
    let request = Request::put("http://site/").header("content-length", SIZE).body(()).unwrap();
    let (response, mut body) = new.send_request(request, false).unwrap();
    assert_eq!(response.await.unwrap().status(), 413);
    for _ in 0..SIZE / 4096 / 10 {
        body.reserve_capacity(4096);
        while body.capacity() < 4096 {
            std::future::poll_fn(|context| body.poll_capacity(context)).await.unwrap().unwrap();
        }
        body.send_data(vec![b'x'; 4096].into(), false).unwrap();
    }
}

#[tokio::test]
async fn a_client_is_told_to_continue_only_if_its_body_is_wanted() {
    let mut gateway = Gateway::new();
    let _echo = gateway.echo("web").await;
    gateway.route([("/web", rule("web"))]);
    let head = |path| {
        format!("PUT {path} HTTP/1.1\r\nHost: site\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n")
    };
    let mut client = gateway.connect().await;
    assert_eq!(exchange(&mut client, &head("/web")).await.status, 100);
    assert_eq!(exchange(&mut client, "ab").await.seen()["body"], "ab");
    assert_eq!((exchange(&mut client, &head("/other")).await.status, &*rest(&mut client).await), (404, ""));
}

#[tokio::test]
async fn the_gateways_own_answer_to_head_has_a_length_and_no_body() {
    let mut gateway = Gateway::new();
    gateway.route([]);
    let length = gateway.ask("GET /", "").await.body.len();
    let mut old = gateway.connect().await;
    old.write_all(b"HEAD / HTTP/1.0\r\n\r\n").await.unwrap();
    let text = rest(&mut old).await;
    assert!(text.contains(&format!("Content-Length: {length}\r\n")) && text.ends_with("\r\n\r\n"), "{text}");
    let new = send(&http2(gateway.connect().await).await, Request::head("http://site/"), "").await;
    assert_eq!((new.status, new.header("content-length"), &*new.body), (404, &*length.to_string(), ""));
}
