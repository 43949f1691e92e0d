use super::*;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

const LIMITS: Limits = Limits::new(Duration::from_secs(120), 4);

/// Sends a request to a server that answers with these bytes, and keeps the connection open.
async fn answered(scheme: &str, answer: &'static str) -> Result<Response<Bytes>, Error> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("{scheme}://{}/a?key=hunter2", listener.local_addr().unwrap());
    tokio::spawn(async move {
        let mut stream = listener.accept().await.unwrap().0;
        assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
        stream.write_all(answer.as_bytes()).await.unwrap();
        std::future::pending::<()>().await;
    });
    let client = Client::new(None, None, |builder| builder).unwrap();
    client.send(Request::get(url).body(Bytes::new()).unwrap(), LIMITS).await
}

#[tokio::test]
async fn a_redirect_is_returned_and_not_followed() {
    let response =
        answered("http", "HTTP/1.1 302 Found\r\nLocation: /b\r\nContent-Length: 2\r\n\r\nab").await.unwrap();
    assert_eq!((response.status(), &response.body()[..]), (StatusCode::FOUND, &b"ab"[..]));
}

#[tokio::test]
async fn each_failure_has_its_type_and_none_has_the_url() {
    let large = answered("http", "HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nabcde").await.unwrap_err();
    assert!(matches!(&large, Error::Body(_, head) if head.status() == StatusCode::OK), "{large:?}");
    let other = answered("http", "SSH-2.0-server\r\n").await.unwrap_err();
    assert!(matches!(other, Error::Exchange(_)), "{other:?}");
    let plain = answered("https", "HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap_err();
    assert!(matches!(plain, Error::Tls(_)), "{plain:?}");
    for error in [large, other, plain] {
        assert!(!error.to_string().contains("hunter2"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_body_that_never_ends_is_given_up() {
    let error = answered("http", "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\na").await.unwrap_err();
    assert_eq!(error.to_string(), "no answer within 120 s");
}

#[tokio::test]
async fn a_proxy_of_socks_resolves_the_name() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = Proxy::at(&format!("socks5://{}", listener.local_addr().unwrap())).unwrap();
    let client = Client::new(None, Some(proxy), |builder| builder).unwrap();
    let asked = async {
        let (mut stream, mut request) = (listener.accept().await.unwrap().0, [0; 13]);
        stream.read_exact(&mut [0; 3]).await.unwrap();
        stream.write_all(&[5, 0]).await.unwrap();
        stream.read_exact(&mut request).await.unwrap();
        request
    };
    let request = Request::get("https://a.test/").body(Bytes::new()).unwrap();
    let (asked, sent) = tokio::join!(asked, client.send(request, LIMITS));
    assert_eq!(&asked, b"\x05\x01\x00\x03\x06a.test\x01\xbb");
    assert!(matches!(sent, Err(Error::Proxy(_))), "{sent:?}");
    assert!(Proxy::at("ftp://proxy").is_err() && Proxy::at("http://proxy:99999").is_err());
}

#[test]
fn a_pause_is_in_seconds_or_until_a_date() {
    let pause = |text: &str| retry_after(&[(RETRY_AFTER, text.parse().unwrap())].into_iter().collect());
    assert_eq!(
        [pause("7"), pause("Sun, 06 Nov 1994 08:49:37 GMT"), pause("soon")],
        [Some(Duration::from_secs(7)), Some(Duration::ZERO), None]
    );
}
