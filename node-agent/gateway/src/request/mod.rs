//! One request: it is checked and routed, passes the filters of its rule, and goes to a backend.

mod auth;
mod certificate;
mod cors;
mod filters;
mod forward;
mod reply;
mod rewrite;
mod template;

pub(crate) use filters::admits;
pub(crate) use forward::{choose_backend, choose_endpoint, connector, unless_replaced};
pub(crate) use reply::Reply;

use crate::client::Client;
use crate::headers;
use crate::origin::Origin;
use crate::refusal::Refusal;
use crate::routing::{self, NO_ROUTE};
use crate::target;
use crate::upload::{INCOMPLETE, Incoming, STALLED};
use crate::upstream::Download;
use crate::wire::request::Form;
use bytes::Bytes;
use filters::Call;
use http::header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, HOST, SERVER};
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, StatusCode, Version};
use reply::{Content, Record};
use skep_routes::path::Path;
use skep_routes::table::{Entry, Mode};
use skep_routes::{Kind, Name, pod};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

const MISDIRECTED: Refusal =
    Refusal::new(StatusCode::MISDIRECTED_REQUEST, "this connection cannot serve the host");

const CROWDED: Refusal = Refusal::new(StatusCode::SERVICE_UNAVAILABLE, "too many requests are in progress");

/// Answers a request.
pub(crate) fn serve(
    client: Rc<Client>,
    mut head: Parts,
    form: Form,
    body: Incoming,
) -> impl Future<Output = Response<Reply>> {
    // Outside of the future, so that a request counts even if it is cancelled before its task runs.
    let mut record = Record::begin(client, &head);
    async move {
        let is_grpc = head.version == Version::HTTP_2 && routing::is_grpc(&head);
        let outcome = respond(&mut record, &mut head, &form, body, is_grpc).await;
        let mut response = outcome.unwrap_or_else(|refusal| refuse(&mut record, refusal, is_grpc));
        record.status.get_or_insert(response.status());
        if let (&Method::HEAD, Content::Own(text)) = (&head.method, response.body_mut()) {
            let length = std::mem::take(text).len();
            response.headers_mut().extend((length > 0).then(|| (CONTENT_LENGTH, length.into())));
        }
        let must_close = record.client.worker.shared.is_draining.load(Relaxed)
            || record.entry.is_none() && record.cause != NO_ROUTE.cause
            || [INCOMPLETE.cause, STALLED.cause].contains(&record.cause);
        if must_close && head.version < Version::HTTP_2 && !response.status().is_informational() {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response.map(|content| Reply::new(content, record))
    }
}

/// Answers what is no valid request.
pub(crate) fn reject(client: Rc<Client>, refusal: Refusal) -> Response<Reply> {
    let (mut head, ()) = Request::new(()).into_parts();
    head.method = Method::from_bytes(b"-").unwrap_or_default();
    let mut record = Record::begin(client, &head);
    refuse(&mut record, refusal, false).map(|content| Reply::new(content, record))
}

async fn respond(
    record: &mut Record,
    head: &mut Parts,
    form: &Form,
    body: Incoming,
    is_grpc: bool,
) -> Result<Response<Content>, Refusal> {
    let client = record.client.clone();
    let hops = headers::hops(&head.headers)?;
    let proxies =
        client.worker.routing().table.ports.get(&client.pod_port).and_then(|port| port.proxies.clone());
    let direct = record.origin;
    let origin = proxies.map_or(direct, |proxies| direct.behind(&proxies, &head.headers));
    record.origin = origin;
    // Each needs a connection or stream to a backend, as a connection of HTTP/1.1 does.
    if head.version == Version::HTTP_2 {
        target::check_length(head.uri.path_and_query().map_or(&[], |target| target.as_str().as_bytes()))?;
        record.slot = Some(client.worker.shared.streams.admit(origin.address).ok_or(CROWDED)?);
    }
    // HTTP/2 tells an empty body by a flag.
    let is_flagged = head.version == Version::HTTP_2 && headers::expects_body(&head.method);
    let has_length = is_flagged || body.is_some() || head.headers.contains_key(CONTENT_LENGTH);
    headers::clean(head, body.is_some())?;
    let authority = target::authority(head)?;
    let host = target::host(authority.to_str().unwrap_or_default())?;
    let [address, port] = match origin == direct {
        true => client.texts.clone(),
        false => [origin.address.to_string().parse().map_err(|_| NO_ROUTE)?, origin.port.into()],
    };
    head.headers.reserve(headers::ADDED);
    head.headers.insert(headers::FORWARDED_FOR, address.clone());
    head.headers.insert(headers::REAL_IP, address);
    head.headers.insert(headers::FORWARDED_HOST, authority.clone());
    head.headers.insert(headers::FORWARDED_PORT, port);
    head.headers.insert(headers::FORWARDED_PROTO, HeaderValue::from_static(origin.scheme()));
    let path = Path::new(head.uri.path())?;
    if let Some(answer) = challenge(&client, &host, &path.normal) {
        record.cause = "ACME challenge";
        let mut response = Response::new(Content::Own(answer.into()));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        return Ok(named(response));
    }
    let (entry, sent_path, certificate) = route(&client, origin, &host, &path, head)?;
    record.entry = Some(entry.clone());
    head.headers.remove(HOST);
    if entry.rule.route.kind == Kind::Ingress {
        client.worker.request_ids.borrow_mut().provide(&mut head.headers);
    }

    let mut call = Call {
        client: &client,
        origin,
        entry: &entry,
        certificate,
        is_grpc,
        hops,
        method: &head.method,
        authority: &authority,
        host: &host,
        path: &path.normal,
        lenient: path.lenient.as_deref(),
        sent_path,
        query: head.uri.query(),
        form,
        sent_target: form.target.as_deref().filter(|_| sent_path == head.uri.path()),
        has_length,
        headers: &mut head.headers,
        changes: filters::Changes::default(),
    };
    let mut response = match forward::forward(&mut call, record, body).await {
        Ok(response) => named(passed_on(record, response)),
        Err(refusal) => refuse(record, refusal, is_grpc),
    };
    if let Some(text) = call.changes.body.take().filter(|_| !is_grpc) {
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        *response.body_mut() = Content::Own(text.into());
    }
    call.changes.finish(response.status(), response.headers_mut());
    Ok(response)
}

/// The answer to an ACME challenge. Only the Secret that serves the host at this address can have one, so that nobody else gets a
/// certificate for the host. Other challenges, such as those of cert-manager, are routed.
fn challenge(client: &Client, host: &str, path: &str) -> Option<String> {
    let token = path.strip_prefix(pod::ACME_PATH)?;
    let routing = client.worker.routing();
    let mut ports = routing.table.ports.values();
    let secure = match routing.table.ports.get(&client.pod_port)?.gateway {
        None => routing.table.serving(pod::ingress_ports(client.pod_port)[1], host)?,
        Some(_) => ports.find(|port| port.number == 443 && port.gateway == client.port.gateway)?,
    };
    client.worker.shared.secrets.challenge(secure.listener(host)?, token)
}

/// The entry for a request, the path for its backend, and the Secret of the certificate for that.
fn route<'a>(
    client: &Client,
    origin: Origin,
    host: &str,
    path: &'a Path<'_>,
    head: &Parts,
) -> Result<(Arc<Entry>, &'a str, Option<Name>), Refusal> {
    let routing = client.worker.routing();
    let own = client.port_in(&routing.table).ok_or(MISDIRECTED)?;
    let mut port = routing.table.serving(client.pod_port, host).ok_or(MISDIRECTED)?;
    if own.is_tls && !Arc::ptr_eq(own, port) {
        return Err(MISDIRECTED);
    }
    // Ingresses serve a request by the scheme with which it has reached the first proxy.
    if port.gateway.is_none() && origin.is_https != port.is_tls {
        let other =
            routing.table.ports.get(&pod::ingress_ports(client.pod_port)[usize::from(origin.is_https)]);
        port = other
            .filter(|other| other.listener(host).is_some_and(|one| one.mode == Mode::Http))
            .unwrap_or(port);
    }
    let listener = port.listener(host).ok_or(NO_ROUTE)?;
    // A Gateway's listeners are apart. The hosts of Ingresses share a connection, as they do in ingress-nginx.
    let is_other =
        |name: &String| name != host && port.listener(name).is_none_or(|own| !Arc::ptr_eq(own, listener));
    if listener.mode != Mode::Http || port.gateway.is_some() && client.server_name.get().is_some_and(is_other)
    {
        return Err(MISDIRECTED);
    }
    let (entry, sent_path) = routing.entry(listener, host, path, head)?;
    Ok((entry.clone(), sent_path, port.client_certificate.clone()))
}

/// The response of a backend. After an upgrade, the task of the client's connection gets that to the backend.
fn passed_on(record: &mut Record, response: Response<Download>) -> Response<Content> {
    let is_upgrade = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    response.map(|mut download| {
        if let Download::Http1(_, spelling) = &mut download {
            record.spelling = std::mem::take(spelling);
        }
        match download {
            Download::Http1(exchange, _) if is_upgrade => {
                record.client.tunnel.set(exchange.into_tunnel());
                Content::Own(Bytes::new())
            }
            download => Content::Backend(download),
        }
    })
}

fn named(mut response: Response<Content>) -> Response<Content> {
    response.headers_mut().entry(SERVER).or_insert(HeaderValue::from_static("skep"));
    response
}

/// The gateway's own response. Only errors have a body.
fn refuse(record: &mut Record, Refusal { status, cause }: Refusal, is_grpc: bool) -> Response<Content> {
    (record.status, record.cause) = (Some(status), cause);
    let mut response = Response::new(Content::Own(Bytes::new()));
    let mut set = |name, value| _ = response.headers_mut().insert(name, HeaderValue::from_static(value));
    if status < StatusCode::BAD_REQUEST {
        *response.status_mut() = status;
    } else if is_grpc {
        set(CONTENT_TYPE, "application/grpc");
        set(http::HeaderName::from_static("grpc-status"), grpc_status(status));
        set(http::HeaderName::from_static("grpc-message"), cause);
    } else {
        set(CONTENT_TYPE, "text/plain");
        *response.status_mut() = status;
        *response.body_mut() = Content::Own(format!("{status}: {cause}\n").into());
    }
    named(response)
}

fn grpc_status(status: StatusCode) -> &'static str {
    match status.as_u16() {
        504 => "4",       // DEADLINE_EXCEEDED
        403 => "7",       // PERMISSION_DENIED
        413 | 429 => "8", // RESOURCE_EXHAUSTED
        404 => "12",      // UNIMPLEMENTED
        400 => "13",      // INTERNAL
        401 => "16",      // UNAUTHENTICATED
        _ => "14",        // UNAVAILABLE
    }
}
