use super::*;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, date_time_ymd};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use rustls_pki_types::PrivateKeyDer;
use serde_json::json;
use std::io::{Read, Write};
use std::net::TcpListener;

const TOKEN: &str = "abcdef.0123456789abcdef";

/// How a server differs from a correct one.
#[derive(Default)]
struct Differences {
    /// Another name than 127.0.0.1.
    name: Option<&'static str>,
    /// The certificate has expired.
    expired: bool,
    /// The server's Date header.
    date: Option<&'static str>,
    /// Another status than 200.
    status: Option<&'static str>,
}

/// A server on loopback that knows one token.
struct Server {
    address: String,
    authority: String,
}

impl Server {
    fn start(differences: Differences) -> Self {
        let key = KeyPair::generate().unwrap();
        let mut ca = CertificateParams::new(Vec::new()).unwrap();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let authority = ca.self_signed(&key).unwrap().pem();
        let issuer = Issuer::new(ca, key);
        let own = KeyPair::generate().unwrap();
        let mut params =
            CertificateParams::new(vec![differences.name.unwrap_or("127.0.0.1").to_owned()]).unwrap();
        if differences.expired {
            params.not_after = date_time_ymd(2001, 1, 1);
        }
        let certificate = params.signed_by(&own, &issuer).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls =
            ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let key = PrivateKeyDer::try_from(own.serialize_der()).unwrap();
        let tls = tls.with_no_client_auth().with_single_cert(vec![certificate.der().clone()], key).unwrap();

        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let answer = answer(&address, &authority, &differences);
        let tls = Arc::new(tls);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let mut stream = StreamOwned::new(ServerConnection::new(tls.clone()).unwrap(), stream);
                let (mut request, mut buffer) = (Vec::new(), [0; 4096]);
                while !request.ends_with(b"\r\n\r\n") {
                    match stream.read(&mut buffer) {
                        Ok(read @ 1..) => request.extend_from_slice(&buffer[..read]),
                        _ => break,
                    }
                }
                // A client that rejects the certificate has closed the connection by now.
                let _ = stream.write_all(answer.as_bytes());
                stream.conn.send_close_notify();
                let _ = stream.flush();
            }
        });
        Server { address, authority }
    }

    fn discover(&self, token: &str, pins: &[Pin]) -> Result<Discovered, String> {
        let found = discover(&self.address, &token.parse().unwrap(), pins, Duration::ZERO);
        found.map_err(|error| format!("{error:#}"))
    }

    fn pins(&self) -> Vec<Pin> {
        pin::of_pem(self.authority.as_bytes()).unwrap()
    }
}

fn answer(address: &str, authority: &str, differences: &Differences) -> String {
    let authority = STANDARD.encode(authority);
    let text = format!(
        "clusters:\n- name: ''\n  cluster:\n    server: https://{address}\n    certificate-authority-data: {authority}\n"
    );
    let (id, secret) = TOKEN.split_once('.').unwrap();
    let header = URL_SAFE_NO_PAD.encode(json!({"alg": "HS256", "kid": id}).to_string());
    let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, secret.as_bytes());
    let tag = ring::hmac::sign(&key, format!("{header}.{}", URL_SAFE_NO_PAD.encode(&text)).as_bytes());
    let signature = format!("{header}..{}", URL_SAFE_NO_PAD.encode(tag));
    let body = json!({"data": {"kubeconfig": text, format!("jws-kubeconfig-{id}"): signature}}).to_string();
    let status = differences.status.unwrap_or("200 OK");
    let date = differences.date.map(|date| format!("Date: {date}\r\n")).unwrap_or_default();
    format!("HTTP/1.1 {status}\r\n{date}Connection: close\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

#[test]
fn discovery_accepts_a_signed_answer_with_the_pinned_ca() {
    let server = Server::start(Differences::default());
    let found = server.discover(TOKEN, &server.pins()).unwrap();
    assert_eq!(
        (found.server, found.ca),
        (format!("https://{}", server.address), server.authority.into_bytes())
    );
}

#[test]
fn discovery_errors_name_cause_and_remedy() {
    let server = Server::start(Differences::default());
    let other: Pin = "00".repeat(32).parse().unwrap();
    let unknown = server.discover("aaaaaa.0123456789abcdef", &server.pins()).unwrap_err();
    assert!(
        unknown.contains("it has expired, was deleted") && unknown.contains("skep token create"),
        "{unknown}"
    );
    let secret = server.discover("abcdef.0123456789abcdee", &server.pins()).unwrap_err();
    assert!(secret.contains("the secret of token abcdef (the part after the dot) is wrong"), "{secret}");
    let hash = server.discover(TOKEN, &[other]).unwrap_err();
    assert!(
        hash.contains("not that of --discovery-token-ca-cert-hash") && hash.contains("skep token create"),
        "{hash}"
    );

    for (differences, expected) in [
        (
            Differences { name: Some("other.example"), ..Default::default() },
            "certificate is not for 127.0.0.1",
        ),
        (Differences { expired: true, ..Default::default() }, "is not valid now: check the clocks"),
        (
            Differences { expired: true, date: Some("Mon, 01 Jan 2001 00:00:00 GMT"), ..Default::default() },
            "minutes ahead of the server's",
        ),
        (Differences { status: Some("404 Not Found"), ..Default::default() }, "has no cluster-info yet"),
        (Differences { status: Some("403 Forbidden"), ..Default::default() }, "without credentials"),
        (Differences { status: Some("500 Oops"), ..Default::default() }, "answers 500"),
    ] {
        let server = Server::start(differences);
        let error = server.discover(TOKEN, &server.pins()).unwrap_err();
        assert!(error.contains(expected), "{expected}: {error}");
    }
}

#[test]
fn a_refused_connection_is_reported_as_such() {
    let free = format!("127.0.0.1:{}", skep_testing::port::reserve());
    assert!(reach(&free).unwrap_err().to_string().contains(&format!("nothing listens at {free}")));
}

#[test]
fn clocks_are_compared_despite_an_invalid_certificate_and_a_refusal() {
    let (date, status) = (Some("Sat, 01 Jan 2000 00:00:00 GMT"), Some("401 Unauthorized"));
    let server = Server::start(Differences { expired: true, date, status, name: None });
    let ahead = unverified_clock_difference(&format!("https://{}", server.address)).unwrap();
    assert!(ahead > SignedDuration::from_hours(24 * 365), "{ahead}");
}
