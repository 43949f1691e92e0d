//! Serves the page to browsers of this machine.
//!
//! The traffic of a cluster is confidential. The port is only open on the loopback interface. Other sites in the same browser cannot read
//! the data: the same-origin policy applies, and the `Host` header is checked against DNS rebinding. Other users of the machine do not know
//! the token with which all paths begin.

use super::cluster::Cluster;
use crate::period::{HOUR, Period};
use bytes::Bytes;
use futures::StreamExt as _;
use http::header::{ALLOW, CACHE_CONTROL, CONTENT_TYPE, HOST, HeaderName, HeaderValue};
use http::uri::Authority;
use http::{Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use ring::digest::{SHA256, digest};
use ring::rand::{SystemRandom, generate};
use serde::Serialize;
use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use tokio::net::TcpListener;

type Answer = Response<Full<Bytes>>;

/// Files of the page: path, media type, content.
const FILES: &[(&str, &str, &str)] = &[
    ("/", "text/html; charset=utf-8", include_str!("page/index.html")),
    ("/style.css", STYLE, include_str!("page/style.css")),
    ("/map.css", STYLE, include_str!("page/map.css")),
    ("/icon.svg", "image/svg+xml", include_str!("page/icon.svg")),
    ("/layout.js", SCRIPT, include_str!("page/layout.js")),
    ("/routes.js", SCRIPT, include_str!("page/routes.js")),
    ("/names.js", SCRIPT, include_str!("page/names.js")),
    ("/view.js", SCRIPT, include_str!("page/view.js")),
    ("/elements.js", SCRIPT, include_str!("page/elements.js")),
    ("/scene.js", SCRIPT, include_str!("page/scene.js")),
    ("/tables.js", SCRIPT, include_str!("page/tables.js")),
    ("/timeline.js", SCRIPT, include_str!("page/timeline.js")),
    ("/why.js", SCRIPT, include_str!("page/why.js")),
    ("/page.js", SCRIPT, include_str!("page/page.js")),
];
const STYLE: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Paths of the data: the graph, the time line, and the cause of an incident.
const DATA: [&str; 3] = [TRAFFIC, HISTORY, "/why"];
const TRAFFIC: &str = "/traffic";
const HISTORY: &str = "/history";

/// Headers of all responses. The page may load its own files and nothing else.
const HEADERS: &[(&str, &str)] = &[
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'",
    ),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
];

/// A new random token.
pub(super) fn token() -> anyhow::Result<Arc<str>> {
    let random = generate(&SystemRandom::new())
        .map_err(|_| anyhow::anyhow!("cannot get random numbers from the operating system"))?;
    Ok(format!("{:032x}", u128::from_ne_bytes(random.expose())).into())
}

/// Serves for ever.
pub(super) async fn serve(listener: TcpListener, token: &str, cluster: &Cluster) {
    let accept = |()| async { Some((skep_base::accept(|| listener.accept()).await.0, ())) };
    let answer = |stream| async move {
        let service = service_fn(move |request: Request<Incoming>| async move {
            Ok::<_, Infallible>(respond(request, token, cluster).await)
        });
        let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
    };
    futures::stream::unfold((), accept).for_each_concurrent(None, answer).await;
}

async fn respond(request: Request<Incoming>, token: &str, cluster: &Cluster) -> Answer {
    if let Some(answer) = file_or_refusal(&request, token) {
        return answer;
    }
    let query = request.uri().query().unwrap_or_default();
    let selected = parameter(query, "selected");
    let number = |name| parameter(query, name).parse::<u32>().ok().filter(|number| *number > 0);
    let until = number("until");
    let period = number("since").map(|seconds| Period { seconds: seconds.min(skep_reports::WEEK), until });
    match below(token, request.uri().path()) {
        Some(TRAFFIC) => json(&match period {
            Some(period) => cluster.past_graph(&selected, period).await,
            None => cluster.graph(&selected).await,
        }),
        Some(HISTORY) => {
            let namespaces = parameter(query, "namespaces");
            let namespaces = Vec::from_iter(namespaces.split_terminator(','));
            json(&cluster.course(&selected, &namespaces, number("since").unwrap_or(HOUR), until).await)
        }
        _ => match cluster.why(&selected, period).await {
            Ok(cause) => json(&cause),
            Err(error) => text(StatusCode::UNPROCESSABLE_ENTITY, &format!("{error:#}\n")),
        },
    }
}

fn json(data: &impl Serialize) -> Answer {
    match serde_json::to_vec(data) {
        Ok(data) => answer(StatusCode::OK, "application/json", data),
        Err(e) => text(StatusCode::INTERNAL_SERVER_ERROR, &format!("cannot encode the data: {e}\n")),
    }
}

/// The response, unless the request is a valid one for the data.
fn file_or_refusal<B>(request: &Request<B>, token: &str) -> Option<Answer> {
    if !is_for_this_machine(request) {
        let why = "This page is only served at 127.0.0.1 and localhost.\n";
        return Some(text(StatusCode::FORBIDDEN, why));
    }
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        let mut refusal = text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
        refusal.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
        return Some(refusal);
    }
    let Some(path) = below(token, request.uri().path()) else {
        let why = "Open the complete URL that `kubectl skep map` printed. The URL changes with each start.\n";
        return Some(text(StatusCode::FORBIDDEN, why));
    };
    if DATA.contains(&path) {
        return None;
    }
    let file = FILES.iter().find(|(name, ..)| *name == path);
    Some(file.map_or_else(
        || text(StatusCode::NOT_FOUND, "404 page not found\n"),
        |(_, media_type, content)| answer(StatusCode::OK, media_type, *content),
    ))
}

/// The rest of a path that begins with the token.
fn below<'a>(token: &str, path: &'a str) -> Option<&'a str> {
    let (first, rest) = path.strip_prefix('/')?.split_at_checked(token.len())?;
    // The time to compare digests does not tell how much of a guess is right.
    let [sent, own] = [first, token].map(|text| digest(&SHA256, text.as_bytes()));
    (sent.as_ref() == own.as_ref() && rest.starts_with('/')).then_some(rest)
}

/// Whether the client has used a name of the loopback interface.
fn is_for_this_machine<B>(request: &Request<B>) -> bool {
    let mut hosts = request.headers().get_all(HOST).iter();
    let (Some(host), None) = (hosts.next(), hosts.next()) else { return false };
    let Ok(host) = Authority::try_from(host.as_bytes()) else { return false };
    let name = host.host().trim_matches(['[', ']']);
    name.eq_ignore_ascii_case("localhost")
        || name.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

fn text(status: StatusCode, body: &str) -> Answer {
    answer(status, "text/plain; charset=utf-8", body.to_owned())
}

fn answer(status: StatusCode, media_type: &'static str, body: impl Into<Bytes>) -> Answer {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
    // The next version of this program may have the same port.
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    for (name, value) in HEADERS {
        headers.insert(HeaderName::from_static(name), HeaderValue::from_static(value));
    }
    response
}

/// A parameter of a query; empty if it is missing.
fn parameter(query: &str, name: &str) -> String {
    let found = form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == name);
    found.map(|(_, value)| value.into_owned()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(method: Method, host: &str, path: &str) -> Request<()> {
        Request::builder().method(method).uri(format!("/token{path}")).header(HOST, host).body(()).unwrap()
    }

    fn status(method: Method, host: &str, path: &str) -> Option<u16> {
        file_or_refusal(&request(method, host, path), "token").map(|answer| answer.status().as_u16())
    }

    #[test]
    fn names_of_other_machines_are_refused() {
        for host in ["127.0.0.1:8080", "localhost", "LOCALHOST:1", "[::1]:80", "127.9.9.9"] {
            assert_eq!(status(Method::GET, host, "/"), Some(200), "{host}");
            assert_eq!(DATA.map(|path| status(Method::GET, host, path)), [None; 3], "{host}");
        }
        for host in ["evil.example", "evil.example:8080", "127.0.0.1.evil.example", "192.0.2.1", "a b", ""] {
            assert_eq!(status(Method::GET, host, "/"), Some(403), "{host}");
            assert_eq!(DATA.map(|path| status(Method::GET, host, path)), [Some(403); 3], "{host}");
        }
        assert!(!is_for_this_machine(&Request::new(())));
        let mut two = request(Method::GET, "localhost", "/");
        two.headers_mut().append(HOST, HeaderValue::from_static("evil.example"));
        assert!(!is_for_this_machine(&two));
    }

    #[test]
    fn nothing_is_served_without_the_token() {
        let (own, other) = (token().unwrap(), token().unwrap());
        for path in FILES.iter().map(|(path, ..)| *path).chain(DATA) {
            let is_refused = |before: &str| {
                let request =
                    Request::get(format!("{before}{path}")).header(HOST, "localhost").body(()).unwrap();
                file_or_refusal(&request, &own).is_some_and(|answer| answer.status() == StatusCode::FORBIDDEN)
            };
            assert!(!is_refused(&format!("/{own}")), "{path}");
            for wrong in [String::new(), format!("/{other}"), format!("/{own}0"), format!("/{}", &own[..31])]
            {
                assert!(is_refused(&wrong), "{wrong}{path}");
            }
        }
    }

    #[test]
    fn only_the_files_of_the_page_are_served() {
        assert_eq!(status(Method::GET, "localhost", "/../main.rs"), Some(404));
        assert_eq!(DATA.map(|path| status(Method::POST, "localhost", path)), [Some(405); 3]);
        for (path, ..) in FILES {
            let file = file_or_refusal(&request(Method::HEAD, "localhost", path), "token").unwrap();
            let policy = file.headers()["content-security-policy"].to_str().unwrap();
            assert!(policy.starts_with("default-src 'none'") && !policy.contains("unsafe"), "{path}");
            assert!(!file.headers().contains_key("access-control-allow-origin"), "{path}");
        }
    }

    #[test]
    fn the_page_names_all_its_files_and_no_other_machine() {
        let page = FILES[0].2;
        for (path, ..) in &FILES[1..] {
            assert!(page.contains(&format!("\"{}\"", path.trim_start_matches('/'))), "{path}");
        }
        for (path, _, content) in FILES {
            let content = content.replace("http://www.w3.org/2000/svg", "");
            assert!(!content.contains("://"), "{path}");
        }
    }

    #[test]
    fn the_selected_vertex_is_decoded() {
        let selected_vertex = |query| parameter(query, "selected");
        assert_eq!(selected_vertex("a=b&selected=workload%2Fshop%2Fweb"), "workload/shop/web");
        assert_eq!(selected_vertex("selected=%C3%A4%"), "ä%");
        assert_eq!(selected_vertex("selected=%zz%4"), "%zz%4");
        assert_eq!(selected_vertex(""), "");
    }
}
