//! Chooses a backend and an endpoint, and sends the request there: with time limits, retries and mirrors.

use super::filters::Call;
use super::reply::{LATE, Record};
use crate::endpoints::Lease;
use crate::exclusion::{FRESH, RECENT};
use crate::headers;
use crate::refusal::Refusal;
use crate::secrets::Connector;
use crate::spool;
use crate::upload::{Bounds, Incoming, Upload};
use crate::upstream::{CONNECT_TIMEOUT, Download, Failure, Outgoing, Peer, Reach};
use crate::worker::Worker;
use http::header::{SET_COOKIE, UPGRADE, WWW_AUTHENTICATE};
use http::{Response, StatusCode};
use skep_routes::Name;
use skep_routes::table::{Affinity, Backend, Collection, Rule, Timeouts, Upstream};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::time::Instant;

/// So many times a request is sent again where that is safe, without the route asking for it.
const SAFE_RETRIES: u32 = 3;
/// So many bytes of a body are kept for retries, and so many for mirrors.
const KEPT: (usize, usize) = (64 << 10, 1 << 20);
/// Maximum number of copies in progress on one worker, and the time limit of each.
const MAX_MIRRORS: u32 = 64;
const MIRROR_TIMEOUT: Duration = Duration::from_secs(10);

const INVALID: Refusal = Refusal::new(
    StatusCode::INTERNAL_SERVER_ERROR,
    "the route has no valid backend: its status or events say why",
);
const NO_ENDPOINT: Refusal =
    Refusal::new(StatusCode::SERVICE_UNAVAILABLE, "the route's Service has no ready endpoint");
const UNREACHABLE: Refusal = Refusal::bad_gateway("the backend's node does not answer");
const NO_TLS: Refusal =
    Refusal::bad_gateway("a certificate or CA for the connection to the backend is missing");

/// A backend, by weight.
pub(crate) fn choose_backend<'a>(worker: &Worker, rule: &'a Rule) -> Option<&'a Backend> {
    let mut point = worker.random.below(rule.backends.iter().map(|backend| u64::from(backend.weight)).sum());
    rule.backends
        .iter()
        .find(|backend| point.checked_sub(backend.weight.into()).map(|rest| point = rest).is_none())
}

/// An endpoint for a request that has `tried` some without success. `max_age` limits the age of answers about exclusions at first.
pub(crate) async fn choose_endpoint(
    worker: &Worker,
    upstream: &Upstream,
    tried: &[SocketAddr],
    max_age: Duration,
) -> Option<Lease> {
    let Some((host, port)) = &upstream.external else {
        return worker.shared.endpoints.choose(
            upstream,
            tried,
            if tried.is_empty() { max_age } else { FRESH },
        );
    };
    let all = Box::pin(worker.resolver.resolve(host, *port)).await;
    all.iter().find(|endpoint| !tried.contains(&endpoint.address)).or(all.first()).map(Lease::new)
}

/// Waits for an attempt, but gives it up if it `may_move`, and its endpoint is excluded while another one is not.
pub(crate) fn unless_replaced<T>(
    worker: &Worker,
    upstream: &Upstream,
    peer: &Peer<'_>,
    may_move: impl Fn() -> bool + Unpin,
    mut attempt: Pin<&mut impl Future<Output = T>>,
) -> impl Future<Output = Option<T>> + Unpin {
    let mut place = None;
    poll_fn(move |context| {
        let outcome = attempt.as_mut().poll(context);
        if outcome.is_pending()
            && upstream.external.is_none()
            && !upstream.keeps_unreachable
            && place
                .get_or_insert_with(|| worker.waiting.enter(peer.endpoint, context.waker()))
                .take_alarm(context.waker())
            && worker.shared.endpoints.is_replaced(upstream, peer.endpoint)
        {
            worker.pools.forget(peer);
            if may_move() {
                return Poll::Ready(None);
            }
        }
        outcome.map(Some)
    })
}

/// TLS to the endpoints of a Service, with the gateway's certificate from a Secret.
pub(crate) fn connector(
    worker: &Worker,
    upstream: &Upstream,
    own: Option<&Name>,
) -> Result<Option<Arc<Connector>>, Refusal> {
    upstream
        .tls
        .as_ref()
        .map(|tls| worker.shared.secrets.connector(tls, upstream.is_http2, own).ok_or(NO_TLS))
        .transpose()
}

/// The backend and the endpoint that the request's cookie names.
fn sticky<'a>(call: &Call<'a>, max_age: Duration) -> Option<(&'a Backend, Lease)> {
    let rule = &call.entry.rule;
    let cookie = headers::cookie(call.headers, &rule.affinity.as_ref()?.cookie)?;
    let token = u64::from_str_radix(str::from_utf8(cookie).ok()?, 16).ok()?;
    let endpoints = &call.client.worker.shared.endpoints;
    let mut backends = rule.backends.iter().filter(|backend| backend.weight > 0);
    backends.find_map(|backend| Some((backend, endpoints.find(backend.upstream.as_ref()?, token, max_age)?)))
}

/// The value of `Set-Cookie` for an endpoint.
fn cookie(Affinity { cookie, path, attributes, is_secure }: &Affinity, token: u64, is_tls: bool) -> String {
    let secure = if is_secure.unwrap_or(is_tls) { "; Secure" } else { "" };
    format!("{cookie}={token:016x}; Path={}{attributes}{secure}; HttpOnly", path.as_deref().unwrap_or("/"))
}

pub(super) async fn forward(
    call: &mut Call<'_>,
    record: &mut Record,
    body: Incoming,
) -> Result<Response<Download>, Refusal> {
    let (worker, rule) = (&call.client.worker, &call.entry.rule);
    call.filter(&rule.filters).await?;
    let max_age = if body.is_none() && call.method.is_idempotent() { RECENT } else { FRESH };
    let (backend, lease) = sticky(call, max_age).unzip();
    let backend = backend.or_else(|| choose_backend(worker, rule)).ok_or(INVALID)?;
    let upstream = backend.upstream.as_ref().ok_or(INVALID)?;
    let token = lease.as_ref().map(|lease| lease.0.token);
    record.lease = lease;
    call.filter(&backend.filters).await?;

    // A stream of gRPC may be silent in either direction for any time.
    let is_stream = call.is_grpc && upstream.is_http2;
    let bounds = Bounds {
        size: call.changes.body_limit.unwrap_or(u64::MAX),
        kept: if call.changes.mirrors.is_empty() { KEPT.0 } else { KEPT.1 },
        pause: (!is_stream).then_some(worker.shared.options.client_timeout),
    };
    let mut upload = Upload::new(body, bounds)?;
    if let Some(collection) = call.changes.collection
        && upload.length().is_none()
        && !upstream.is_http2
        && !call.is_grpc
    {
        // An endpoint that is chosen now may be gone at the end of the body.
        record.lease = None;
        let is_required = collection == Collection::Required;
        let collected = Box::pin(spool::collect(&worker.shared, call.origin.address, upload, is_required));
        upload = Upload::new(collected.await?, bounds)?;
        record.lease = token.and_then(|token| worker.shared.endpoints.find(upstream, token, max_age));
    }
    if let (None, Some(hash)) = (&record.lease, call.changes.hash) {
        record.lease = worker.shared.endpoints.by_hash(upstream, hash, max_age);
    }
    // Copies need the whole body, which arrives as fast as the backend takes it.
    mirror(call, &upload);
    let outcome = attempts(call, record, upstream, &upload, is_stream, max_age).await;
    mirror(call, &upload);
    if let (Some(affinity), Some(Lease(endpoint)), Ok(_)) = (&rule.affinity, &record.lease, &outcome)
        && token != Some(endpoint.token)
        && let Ok(cookie) = cookie(affinity, endpoint.token, call.origin.is_https).try_into()
    {
        call.changes.append(SET_COOKIE, cookie);
    }
    match outcome {
        Ok(response) if call.changes.hidden_errors.contains(&response.status()) => {
            let (head, body) = response.into_parts();
            body.discard();
            call.changes.pass_on(&WWW_AUTHENTICATE, &head.headers);
            Err(Refusal::new(head.status, "the backend answers with an error"))
        }
        outcome => outcome,
    }
}

/// Sends the request until a response counts. `record` may have the first endpoint already.
async fn attempts(
    call: &Call<'_>,
    record: &mut Record,
    upstream: &Upstream,
    upload: &Upload,
    is_stream: bool,
    max_age: Duration,
) -> Result<Response<Download>, Refusal> {
    let (worker, rule) = (&call.client.worker, &call.entry.rule);
    let (request, timeouts) = (call.outgoing(), &rule.timeouts);
    let tls = connector(worker, upstream, call.certificate.as_ref())?;
    let on = |limit: Option<Duration>| limit.filter(|limit| !limit.is_zero());
    let deadline = on(timeouts.request).and_then(|limit| record.began.checked_add(limit));
    let has_default = !is_stream && timeouts.request.is_none() && timeouts.attempt.is_none();
    let silence = on(timeouts.idle.or(has_default.then_some(Timeouts::HEAD)));
    let connect_timeout = on(timeouts.connect).unwrap_or(CONNECT_TIMEOUT);
    record.pause = on(timeouts.idle);

    let mut tried: Vec<SocketAddr> = Vec::new();
    let (mut safe, mut asked) =
        (SAFE_RETRIES, rule.retry.as_ref().filter(|_| call.may_multiply()).map_or(0, |retry| retry.attempts));
    let mut body = upload.reader().unwrap_or_default();
    let is_repeatable =
        |reach| reach == Reach::Unread || reach == Reach::Unanswered && call.method.is_idempotent();
    loop {
        let lease = match record.lease.take() {
            None => choose_endpoint(worker, upstream, &tried, max_age).await,
            chosen => chosen,
        };
        let endpoint = &record.lease.insert(lease.ok_or(NO_ENDPOINT)?).0;
        let peer = Peer {
            is_http2: upstream.is_http2,
            connect_timeout,
            is_retry: !tried.is_empty(),
            ..Peer::new(endpoint, tls.as_ref())
        };
        let began = Instant::now();
        record.deadline =
            on(timeouts.attempt).and_then(|limit| began.checked_add(limit)).into_iter().chain(deadline).min();
        let end = || {
            let silent = silence
                .and_then(|silence| upload.progress().map_or(began, |at| at.max(began)).checked_add(silence));
            silent.into_iter().chain(record.deadline).min()
        };
        let may_move = || safe > 0 && is_repeatable(peer.reach.get()) && upload.is_kept();
        let outcome = {
            let send = pin!(worker.pools.send(&peer, &request, body));
            until(end, unless_replaced(worker, upstream, &peer, may_move, send)).await
        };
        let is_replaced = matches!(outcome, Some(None));
        let outcome = match outcome {
            Some(Some(outcome)) => outcome,
            Some(None) => Err(Failure { refusal: UNREACHABLE, reach: peer.reach.get() }),
            None => Err(Failure { refusal: LATE, reach: Reach::Answered }),
        };
        if let (Err(_), Some(failure)) = (&outcome, upload.failure()) {
            return Err(failure);
        }
        let (is_safe, is_asked) = match &outcome {
            Ok(response) => {
                (false, rule.retry.as_ref().is_some_and(|retry| retry.codes.contains(&response.status())))
            }
            Err(Failure { reach, .. }) => (is_repeatable(*reach), true),
        };
        let (left, backoff) = match &rule.retry {
            Some(retry) if is_asked && !(is_safe && safe > 0) => (Some(&mut asked), retry.backoff),
            _ => (is_safe.then_some(&mut safe), Duration::ZERO),
        };
        let is_in_time =
            || deadline.is_none_or(|deadline| deadline.saturating_duration_since(Instant::now()) > backoff);
        let Some((left, again)) =
            left.filter(|left| **left > 0 && is_in_time()).and_then(|left| Some((left, upload.reader()?)))
        else {
            return outcome.map_err(|failure| failure.refusal);
        };
        (*left, body) = (*left - 1, again);
        drop(outcome);
        tried.push(endpoint.address);
        // The request goes where the next ones with its hash will go.
        let hash = call.changes.hash.filter(|_| is_replaced);
        record.lease = hash.and_then(|hash| worker.shared.endpoints.by_hash(upstream, hash, FRESH));
        worker.shared.metrics.retries.add([], 1);
        if !backoff.is_zero() {
            Box::pin(tokio::time::sleep(backoff)).await;
        }
    }
}

/// Waits for a result until a time that may move forward meanwhile.
async fn until<T>(end: impl Fn() -> Option<Instant>, mut work: impl Future<Output = T> + Unpin) -> Option<T> {
    while let Some(at) = end() {
        match tokio::time::timeout_at(at, &mut work).await {
            Ok(result) => return Some(result),
            Err(_) if end() == Some(at) => return None,
            Err(_) => {}
        }
    }
    Some(work.await)
}

/// Starts the copies of a request, once its body is complete.
fn mirror(call: &mut Call<'_>, upload: &Upload) {
    if call.changes.mirrors.is_empty() || !upload.is_complete() || call.headers.contains_key(UPGRADE) {
        return;
    }
    for upstream in std::mem::take(&mut call.changes.mirrors) {
        let (worker, request, is_http2) = (call.client.worker.clone(), call.outgoing(), upstream.is_http2);
        let lease = worker
            .shared
            .endpoints
            .choose(upstream, &[], RECENT)
            .filter(|_| worker.mirrors.get() < MAX_MIRRORS);
        let (Some(lease), Some(body), Ok(tls)) =
            (lease, upload.reader(), connector(&worker, upstream, call.certificate.as_ref()))
        else {
            continue;
        };
        let (method, authority, headers) =
            (request.method.clone(), request.authority.clone(), request.headers.clone());
        let (target, hops) = (request.target(), request.hops);
        let (spelling, has_length) = (request.spelling.clone(), request.has_length);
        worker.mirrors.set(worker.mirrors.get() + 1);
        tokio::task::spawn_local(async move {
            let peer = Peer { is_http2, ..Peer::new(&lease.0, tls.as_ref()) };
            let request = Outgoing {
                method: &method,
                authority: &authority,
                path: &target,
                query: None,
                sent_target: None,
                hops,
                headers: &headers,
                spelling: &spelling,
                has_length,
            };
            if let Ok(Ok(response)) =
                tokio::time::timeout(MIRROR_TIMEOUT, worker.pools.send(&peer, &request, body)).await
            {
                response.into_body().discard();
            }
            worker.mirrors.set(worker.mirrors.get() - 1);
        });
    }
}
