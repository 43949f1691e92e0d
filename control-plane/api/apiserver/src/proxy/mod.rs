//! Reverse proxy for the `proxy` subresources of pods, Services and nodes, and for upgraded connections to agents.
//!
//! Bodies are streamed in both directions. Links in HTML pages and `Location` headers are rewritten to lead through the proxy.

mod handlers;
mod headers;
mod html;
pub(crate) mod identity;
mod links;
mod path;
#[cfg(test)]
mod tests;

pub(crate) use handlers::{find, register, reject_dry_run};
pub(crate) use headers::response as filter_response_headers;

use crate::audit::Recorder;
use crate::http::Peer;
use bytes::Bytes;
use flate2::Compression;
use flate2::write::{GzEncoder, MultiGzDecoder};
use html::Html;
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, HOST, HeaderMap, LOCATION};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::TokioIo;
use links::Links;
use path::Route;
use skep_dial::{Dialer, Target, backend_failure, incoming, unreachable};
use skep_object::{Reason, Status};
use skep_registry::hooks::{Body, full};
use skep_streams::splice::splice;
use std::io::{self, Write};
use std::net::IpAddr;
use std::sync::Arc;

/// The host name that the client used.
fn host_of(request: &Request<Body>) -> String {
    let header = request.headers().get(HOST).and_then(|h| h.to_str().ok());
    header.or_else(|| request.uri().authority().map(|a| a.as_str())).unwrap_or_default().to_owned()
}

fn client_of(request: &Request<Body>) -> Option<IpAddr> {
    request.extensions().get::<Arc<Peer>>().and_then(|peer| peer.address)
}

fn with_query(path: &str, request: &Request<Body>) -> String {
    match request.uri().query() {
        Some(query) if !query.is_empty() => format!("{path}?{query}"),
        _ => path.to_owned(),
    }
}

/// Forwards a request and returns the response.
///
/// # Errors
/// 503 if the target is unreachable.
async fn forward(
    dialer: &Dialer,
    target: &Target,
    route: &Route,
    request: Request<Body>,
) -> Result<Response<Body>, Status> {
    if skep_streams::upgrade::is_upgrade(request.headers()) {
        let line = with_query(&route.line(), &request);
        return upgrade(dialer, target, &line, request).await;
    }
    if route.inner.is_empty() && matches!(*request.method(), Method::GET | Method::HEAD) {
        // Relative links only work if the path of the root page ends with a slash.
        return redirect(&with_query(&format!("{}/", route.prefix), &request));
    }
    let links = Links { prefix: route.prefix.clone(), target: target.authority(), host: host_of(&request) };
    let line = with_query(&route.line(), &request);
    let method = request.method().clone();
    let uri = if route.inner.is_empty() {
        route.prefix.clone()
    } else {
        format!("{}{}", route.prefix, route.line())
    };
    let answer = dialer
        .send(target, forwarded_request(request, &line, &uri)?)
        .await
        .map_err(|why| why.status(unreachable))?;
    Ok(rewrite_links(incoming(answer), &method, links))
}

/// The request to send to a target. `line` is path and query for the target, `uri` the client's path.
///
/// # Errors
/// 400 for an invalid path.
pub(crate) fn forwarded_request(
    request: Request<Body>,
    line: &str,
    uri: &str,
) -> Result<Request<Body>, Status> {
    let (client, host) = (client_of(&request), host_of(&request));
    let (parts, body) = request.into_parts();
    let mut forwarded = Request::builder()
        .method(parts.method)
        .uri(line)
        .body(body)
        .map_err(|why| Status::bad_request(why.to_string()))?;
    *forwarded.headers_mut() = headers::request(&parts.headers, &host, client, uri);
    Ok(forwarded)
}

fn redirect(to: &str) -> Result<Response<Body>, Status> {
    Response::builder()
        .status(StatusCode::MOVED_PERMANENTLY)
        .header(LOCATION, to)
        .body(full(Bytes::new()))
        .map_err(Status::internal)
}

/// Rewrites the links of a response.
fn rewrite_links(mut answer: Response<Body>, method: &Method, links: Links) -> Response<Body> {
    headers::response(answer.headers_mut());
    let text = |headers: &HeaderMap, name| {
        headers.get(name).and_then(|v: &HeaderValue| v.to_str().ok()).unwrap_or_default().to_owned()
    };
    let location = text(answer.headers(), LOCATION);
    if !location.is_empty() {
        if let Some(Ok(new)) = links.rewrite(&location).map(|l| HeaderValue::from_str(&l)) {
            answer.headers_mut().insert(LOCATION, new);
        }
        return answer;
    }
    let media_type = text(answer.headers(), CONTENT_TYPE);
    let is_html = media_type.split(';').next().is_some_and(|t| t.trim().eq_ignore_ascii_case("text/html"));
    let zipped = match text(answer.headers(), CONTENT_ENCODING).as_str() {
        "" | "identity" => false,
        "gzip" => true,
        // Other encodings are not decoded.
        _ => return answer,
    };
    if !is_html || *method == Method::HEAD {
        return answer;
    }
    answer.headers_mut().remove(CONTENT_LENGTH);
    answer.map(|body| rewritten(body, Page::new(links, zipped)))
}

type Rewrite = Box<dyn Fn(&str) -> Option<String> + Send>;

/// Decompresses and compresses again.
type Zip = (MultiGzDecoder<Vec<u8>>, GzEncoder<Vec<u8>>);

/// Rewrites a streamed HTML page, decompressing and compressing it if necessary.
struct Page {
    html: Html<Rewrite>,
    zip: Option<Zip>,
}

impl Page {
    fn new(links: Links, zipped: bool) -> Self {
        let zip = || (MultiGzDecoder::new(Vec::new()), GzEncoder::new(Vec::new(), Compression::fast()));
        Page { html: Html::new(Box::new(move |link: &str| links.rewrite(link))), zip: zipped.then(zip) }
    }

    fn push(&mut self, piece: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
        let Some((unzip, zip)) = &mut self.zip else {
            self.html.push(piece, out);
            return Ok(());
        };
        // In small chunks, since compressed data may expand a thousandfold.
        for part in piece.chunks(1 << 10) {
            unzip.write_all(part)?;
            unzip.flush()?;
            let mut page = Vec::new();
            self.html.push(&std::mem::take(unzip.get_mut()), &mut page);
            zip.write_all(&page)?;
        }
        zip.flush()?;
        out.append(zip.get_mut());
        Ok(())
    }

    fn finish(&mut self, out: &mut Vec<u8>) -> io::Result<()> {
        let Some((mut unzip, mut zip)) = self.zip.take() else {
            self.html.finish(out);
            return Ok(());
        };
        unzip.try_finish()?;
        let mut page = Vec::new();
        self.html.push(&std::mem::take(unzip.get_mut()), &mut page);
        self.html.finish(&mut page);
        zip.write_all(&page)?;
        out.append(&mut zip.finish()?);
        Ok(())
    }
}

/// The rewritten body of a page.
fn rewritten(body: Body, page: Page) -> Body {
    let pieces = futures::stream::try_unfold(Some((body, page)), |state| async move {
        let Some((mut body, mut page)) = state else { return Ok(None) };
        loop {
            let mut out = Vec::new();
            match body.frame().await {
                Some(frame) => {
                    let Ok(piece) = frame?.into_data() else { continue };
                    page.push(&piece, &mut out)?;
                    if !out.is_empty() {
                        return Ok(Some((Frame::data(Bytes::from(out)), Some((body, page)))));
                    }
                }
                None => {
                    page.finish(&mut out)?;
                    return Ok(Some((Frame::data(Bytes::from(out)), None)));
                }
            }
        }
    });
    StreamBody::new(pieces).boxed_unsync()
}

/// Forwards an upgrade request and, after the target's 101, copies bytes in both directions. `line` is path and query for the
/// target. An error response of the target is returned to the client.
///
/// # Errors
/// 500 if the target is unreachable or returns neither 101 nor an error.
pub(crate) async fn upgrade(
    dialer: &Dialer,
    target: &Target,
    line: &str,
    request: Request<Body>,
) -> Result<Response<Body>, Status> {
    let forwarded = upgrade_request(&request, line)?;
    let answer = dialer.send(target, forwarded).await.map_err(|why| why.status(backend_failure))?;
    switch_protocols(request, answer)
}

/// The upgrade request to send to a target. `line` is path and query for the target.
///
/// # Errors
/// 400 for an invalid path.
pub(crate) fn upgrade_request(request: &Request<Body>, line: &str) -> Result<Request<Body>, Status> {
    let mut forwarded = Request::builder()
        .method(request.method().clone())
        .uri(line)
        .body(full(Bytes::new()))
        .map_err(|why| Status::bad_request(why.to_string()))?;
    *forwarded.headers_mut() = headers::upgrade(request.headers(), &host_of(request), client_of(request));
    Ok(forwarded)
}

/// The response to an upgrade request, given the target's. After a 101, bytes are copied in both directions.
///
/// # Errors
/// 500 if the target returned neither 101 nor an error.
pub(crate) fn switch_protocols(
    mut request: Request<Body>,
    mut answer: Response<Incoming>,
) -> Result<Response<Body>, Status> {
    let code = answer.status();
    if code != StatusCode::SWITCHING_PROTOCOLS {
        if code.as_u16() < 400 {
            let message = format!("invalid upgrade response: status code {}", code.as_u16());
            return Err(Status::new(Reason::Unknown, message));
        }
        let mut refused = incoming(answer);
        headers::remove_hop_by_hop(refused.headers_mut());
        return Ok(refused);
    }
    let (near, far) = (hyper::upgrade::on(&mut request), hyper::upgrade::on(&mut answer));
    let recorder = Recorder::of(&request);
    tokio::spawn(async move {
        let _recorder = recorder;
        let spliced = match futures::future::try_join(near, far).await {
            Ok((near, far)) => splice(TokioIo::new(near), TokioIo::new(far)).await,
            Err(why) => Err(io::Error::other(why)),
        };
        if let Err(why) = spliced {
            tracing::debug!(error = %why, "upgraded connection closed with an error");
        }
    });
    let mut switching = Response::new(full(Bytes::new()));
    *switching.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    *switching.headers_mut() = std::mem::take(answer.headers_mut());
    Ok(switching)
}
