//! The request chain: authentication, audit log, priority and fairness, the gate, handler, response, logging.
//!
//! Generic: it names no kind.

use super::metrics::Metrics;
use super::watch;
use crate::audit::{AUDIT_ID, Incoming, Recorder, RequestAudit};
use crate::flowcontrol::{Classification, Seat};
use crate::gate::{Admitted, Handover, Permit, Resolved};
use crate::http::accept::AcceptedFormats;
use crate::http::{Peer, options, response};
use crate::server::ApiServer;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::header::{CACHE_CONTROL, HeaderName, USER_AGENT};
use http::{HeaderMap, HeaderValue, Request, Response, Uri};
use serde_json::Value;
use skep_dial::webhook::{self, Waits, waited_since};
use skep_object::Status;
use skep_registry::annotations::AuditAnnotations;
use skep_registry::hooks::{Body, CertificateIdentity, Decision};
use skep_registry::request::{RequestInfo, UserInfo};
use std::panic::AssertUnwindSafe;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// What is known about a request while it is handled.
struct Exchange<'a> {
    info: &'a Arc<RequestInfo>,
    query: &'a str,
    accepted_formats: &'a AcceptedFormats,
    peer: &'a Peer,
    audit: &'a RequestAudit,
    /// Set when the request has been assigned to a priority level.
    classification: OnceLock<Classification>,
    /// For its seats and for admission webhooks.
    waits: Waits,
    /// What admission says about a connection; sent also with an error.
    warnings: OnceLock<Vec<String>>,
}

impl<'a> Exchange<'a> {
    /// Records the authorizer's decision.
    fn decided(&self, decision: &Decision) {
        if let Some(recorder) = self.recorder() {
            recorder.decided(decision);
        }
    }

    /// The request as the audit log sees it.
    fn incoming(&self, headers: &'a HeaderMap, long_running: bool) -> Incoming<'a> {
        Incoming { info: self.info, query: self.query, headers, address: self.peer.address, long_running }
    }

    fn recorder(&self) -> Option<&'a Recorder> {
        self.audit.recorder().map(Arc::as_ref)
    }
}

fn header<'a>(headers: &'a HeaderMap, name: &HeaderName) -> &'a str {
    headers.get(name).and_then(|v| v.to_str().ok()).unwrap_or_default()
}

/// The URI of a connection whose options admission has changed.
fn changed_uri(
    handover: &Handover<'_>,
    info: &RequestInfo,
    uri: &Uri,
    options: &Value,
) -> Result<Uri, Status> {
    let line = handover.handler().with_options(info, uri, options).map_err(|why| {
        Status::internal(format!(
            "a mutating webhook or policy has made the options of the connection invalid, so correct its patch: {why}"
        ))
    })?;
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(line.parse().map_err(Status::internal)?);
    Uri::from_parts(parts).map_err(Status::internal)
}

/// Ends a request that takes too long. `work` is boxed, since every function that it is passed to would have a copy of its own.
async fn within(
    metrics: &Metrics,
    timeout: Duration,
    waits: &Waits,
    work: BoxFuture<'_, Result<Response<Body>, Status>>,
) -> Result<Response<Body>, Status> {
    tokio::time::timeout(timeout, webhook::within(timeout, waits, work)).await.unwrap_or_else(|_| {
        metrics.terminations.add(["504"], 1);
        Err(Status::timeout(format!(
            "the server was unable to return a response in the time allotted ({timeout:?}), but the request may have taken effect"
        )))
    })
}

impl ApiServer {
    /// Handles a request. Errors and panics become error responses.
    pub(crate) async fn respond(self: Arc<Self>, request: Request<Body>, peer: Arc<Peer>) -> Response<Body> {
        let began = Instant::now();
        let audit = RequestAudit::new(request.headers(), began);
        let query = request.uri().query().unwrap_or_default().to_owned();
        let info = Arc::new(RequestInfo::parse(request.method().as_str(), request.uri().path(), &query));
        let method = request.method().clone();
        let agent = header(request.headers(), &USER_AGENT).to_owned();
        let accepted_formats = AcceptedFormats::read(request.headers(), &query);
        let exchange = Exchange {
            info: &info,
            query: &query,
            accepted_formats: &accepted_formats,
            peer: &peer,
            audit: &audit,
            classification: OnceLock::new(),
            waits: Waits::default(),
            warnings: OnceLock::new(),
        };
        let handled: BoxFuture<'_, Result<Response<Body>, Status>> =
            Box::pin(self.handle(request, &exchange));
        let handled = AssertUnwindSafe(handled).catch_unwind();
        // Nobody else reads the annotations.
        let annotations = self.audit.get().map(|_| AuditAnnotations::default());
        let outcome = match &annotations {
            Some(annotations) => annotations.collect(handled).await,
            None => handled.await,
        };
        let result = outcome.unwrap_or_else(|panic| {
            let why = panic
                .downcast_ref::<&str>()
                .map(|s| (*s).to_owned())
                .or_else(|| panic.downcast_ref::<String>().cloned())
                .unwrap_or_default();
            tracing::error!(%method, path = %info.path, error = %why, "a handler panicked");
            if let Some(recorder) = audit.recorder() {
                recorder.panicked(&why);
            }
            Err(Status::internal("This request caused apiserver to panic. Look in the logs for details."))
        });
        if let (Some(recorder), Some(annotations)) = (audit.recorder(), annotations) {
            recorder.annotate(annotations.take());
        }
        let response = match result {
            Ok(response) => response,
            Err(status) => {
                if let Some(recorder) = audit.recorder() {
                    recorder.failure(&status);
                }
                response::status(&accepted_formats.for_status(), &status)
            }
        };
        let mut response = audit.complete(response).await;
        if let Some(warnings) = exchange.warnings.get() {
            response::warn(&mut response, warnings);
        }
        let headers = response.headers_mut();
        if let Ok(mut id) = HeaderValue::from_str(audit.id()) {
            // Unique per response, so HTTP/2 should not add it to the header table.
            id.set_sensitive(true);
            headers.insert(AUDIT_ID, id);
        }
        if let Some(classification) = exchange.classification.get() {
            classification.add_to(headers);
        }
        headers.entry(CACHE_CONTROL).or_insert(HeaderValue::from_static("no-cache, private"));
        let took = began.elapsed();
        let code = response.status().as_u16();
        let row = self.registry.caches.row(&info.group, &info.version, &info.resource);
        self.metrics.observe(&info, row.as_deref(), code, took, exchange.waits.total());
        tracing::debug!(%method, path = %info.path, %query, code, us = took.as_micros() as u64, agent, "request");
        response
    }

    /// Handles a request up to its response. Large steps are boxed, since every request reserves memory for the largest of the others.
    async fn handle(
        self: &Arc<Self>,
        mut request: Request<Body>,
        exchange: &Exchange<'_>,
    ) -> Result<Response<Body>, Status> {
        let resolved = self.gate.resolve(request.method().clone(), exchange.info.clone());
        if resolved.is_connection() {
            return self.connect(resolved, request, exchange).boxed().await;
        }
        if exchange.info.is_resource && exchange.info.verb == "watch" {
            let handshake = watch::handshake(&mut request);
            let incoming = exchange.incoming(request.headers(), true);
            let (user, seat) = self.seat(&incoming, self.limits.timeout, exchange).await?;
            let admitted = self.pass_gate(resolved, &user, exchange).await?;
            let handshake = handshake?;
            exchange.peer.has_streamed.store(true, Ordering::Relaxed);
            let response = seat.hold(self.serve_admitted(admitted, request, exchange).boxed().await?);
            let recorder = exchange.audit.recorder().cloned();
            return Ok(match handshake {
                Some(handshake) => watch::over_websocket(handshake, recorder, response),
                None => response,
            });
        }
        let timeout = self.deadline(request.headers(), exchange)?;
        let work = async {
            let incoming = exchange.incoming(request.headers(), false);
            let (user, seat) = self.seat(&incoming, timeout, exchange).await?;
            let admitted = self.pass_gate(resolved, &user, exchange).await?;
            Ok(seat.hold(self.serve_admitted(admitted, request, exchange).await?))
        };
        within(&self.metrics, timeout, &exchange.waits, work.boxed()).await
    }

    /// Authorizes a request, and records the result.
    async fn pass_gate<'a>(
        &self,
        resolved: Resolved,
        user: &'a UserInfo,
        exchange: &Exchange<'_>,
    ) -> Result<Admitted<'a>, Status> {
        let admitted = self.gate.admit(resolved, user, |decision| exchange.decided(decision)).await;
        if let (Err(status), Some(refusals)) = (&admitted, self.refusals.get()) {
            refusals.record(user, status);
        }
        admitted
    }

    /// The time that the client gives the request.
    fn deadline(&self, headers: &HeaderMap, exchange: &Exchange<'_>) -> Result<Duration, Status> {
        options::deadline(exchange.query, self.limits.timeout).inspect_err(|_| {
            if let Some(log) = self.audit.get() {
                exchange.audit.refuse(log, &exchange.incoming(headers, false));
            }
        })
    }

    /// Handles a request that has no time limit and needs no seat.
    async fn connect(
        self: &Arc<Self>,
        resolved: Resolved,
        mut request: Request<Body>,
        exchange: &Exchange<'_>,
    ) -> Result<Response<Body>, Status> {
        let user = self.identify(&exchange.incoming(request.headers(), true), exchange).await?;
        let admitted = self.pass_gate(resolved, &user, exchange).await?;
        exchange.peer.has_streamed.store(true, Ordering::Relaxed);
        // An upgraded connection keeps the recorder until its end.
        if let Some(recorder) = exchange.audit.recorder() {
            request.extensions_mut().insert(recorder.clone());
        }
        self.serve_admitted(admitted, request, exchange).await
    }

    /// Handles a request that has passed the gate.
    async fn serve_admitted(
        self: &Arc<Self>,
        admitted: Admitted<'_>,
        request: Request<Body>,
        exchange: &Exchange<'_>,
    ) -> Result<Response<Body>, Status> {
        match admitted {
            Admitted::Objects(permit) => {
                self.handle_resource(request, &permit, exchange.accepted_formats, exchange.recorder()).await
            }
            Admitted::Connection(permit, handover) => {
                self.serve_connection(&permit, handover, request, exchange).boxed().await
            }
            Admitted::Handler(handover) => handover.handle(request).boxed().await,
        }
    }

    /// Handles a connection to a subresource.
    async fn serve_connection(
        &self,
        permit: &Permit<'_>,
        handover: Handover<'_>,
        mut request: Request<Body>,
        exchange: &Exchange<'_>,
    ) -> Result<Response<Body>, Status> {
        if let Some(options) = handover.handler().connection(permit.info(), exchange.query) {
            let mut warnings = Vec::new();
            let admitted = self.admit_connection(permit, options, &mut warnings).await;
            let _ = exchange.warnings.set(warnings);
            if let Some(changed) = admitted? {
                *request.uri_mut() = changed_uri(&handover, permit.info(), request.uri(), &changed)?;
            }
        }
        self.authenticator.remove_identity(request.headers_mut());
        handover.handle(request).await
    }

    /// Authenticates a request and waits for its seats. It may wait for a quarter of its time.
    async fn seat(
        &self,
        incoming: &Incoming<'_>,
        timeout: Duration,
        exchange: &Exchange<'_>,
    ) -> Result<(UserInfo, Seat), Status> {
        let user = self.identify(incoming, exchange).await?;
        let Exchange { info, query, .. } = *exchange;
        let began = Instant::now();
        let seat = self.flow_control.enter(&user, info, query, timeout / 4, &exchange.classification).await;
        waited_since(began);
        Ok((user, seat.inspect_err(|_| self.metrics.terminations.add(["429"], 1))?))
    }

    /// Waits for the authenticator. Seats are only known with the user, so checks that wait for an issuer or a webhook have a limit of
    /// their own. All others are complete at once: tokens that nobody answers for keep no service account out.
    async fn checked<T>(&self, mut check: BoxFuture<'_, Result<T, Status>>) -> Result<T, Status> {
        if let Some(result) = check.as_mut().now_or_never() {
            return result;
        }
        let _checking = self.metrics.check_token(self.limits.seats)?;
        check.await
    }

    /// Authenticates a request and records its arrival. The audit policy applies to the user who sends it, even if that user
    /// impersonates another.
    async fn identify(&self, incoming: &Incoming<'_>, exchange: &Exchange<'_>) -> Result<UserInfo, Status> {
        let Exchange { info, peer, audit, .. } = *exchange;
        let headers = incoming.headers;
        if let CertificateIdentity::User { expires, .. } | CertificateIdentity::FrontProxy { expires, .. } =
            &peer.certificate
        {
            let left = expires.duration_since(jiff::Timestamp::now());
            self.metrics.certificate_expiry.observe([], left.try_into().unwrap_or_default());
        }
        let own = self.authenticator.authenticate_for(headers, &peer.certificate, &info.path);
        let own = self.checked(own).await;
        if let Some(log) = self.audit.get() {
            match &own {
                Ok(own) => audit.begin(log, incoming, own).await?,
                Err(_) => audit.refuse(log, incoming),
            }
        }
        let own = own?;
        if !peer.is_known.load(Ordering::Relaxed) && own.in_group("system:authenticated") {
            peer.set_known();
        }
        let impersonated = self.checked(self.authenticator.impersonate(&own, headers, info)).await?;
        let Some(impersonated) = impersonated else { return Ok(own) };
        if let Some(recorder) = audit.recorder() {
            recorder.impersonated(&impersonated);
        }
        Ok(impersonated.user)
    }
}

#[cfg(test)]
impl ApiServer {
    /// Handles a request of a client without a certificate.
    pub(crate) async fn answer_to(self: Arc<Self>, request: Request<Body>) -> Response<Body> {
        self.respond(request, Arc::default()).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Handlers;
    use crate::server::{Limits, Parts};
    use http::header::AUTHORIZATION;
    use rustls_pki_types::CertificateDer;
    use skep_admission::BuiltIn;
    use skep_auth::authz::Rbac;
    use skep_macros::dyn_async;
    use skep_registry::cache::Caches;
    use skep_registry::hooks::{Authenticator, full};
    use skep_store::{Config, Store};

    /// Waits forever for the user of a token, and knows all others.
    struct HungWebhook;

    #[dyn_async]
    impl Authenticator for HungWebhook {
        fn certificate_identity(&self, _: &[CertificateDer<'_>]) -> CertificateIdentity {
            CertificateIdentity::Absent
        }

        async fn authenticate(
            &self,
            headers: &HeaderMap,
            _: &CertificateIdentity,
        ) -> Result<UserInfo, Status> {
            if headers.contains_key(AUTHORIZATION) {
                std::future::pending::<()>().await;
            }
            Ok(UserInfo::new("ann", &["system:masters"]))
        }
    }

    #[tokio::test]
    async fn tokens_that_wait_for_a_webhook_keep_only_each_other_out() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(Config::new(dir.path())).await.unwrap();
        let caches = Caches::start(store, skep_kinds::table()).await.unwrap();
        let rbac = Arc::new(Rbac::new(caches.clone()));
        let server = ApiServer::new(Parts {
            caches: caches.clone(),
            authenticator: Arc::new(HungWebhook),
            authorizer: rbac.clone(),
            admission: Arc::new(BuiltIn::new(caches, rbac)),
            handlers: Handlers::default(),
            limits: Limits { seats: 1, ..Limits::default() },
        });
        let request = || Request::get("/api/v1/pods");
        let with_token = || request().header(AUTHORIZATION, "Bearer t").body(full("")).unwrap();
        let mut first = Box::pin(server.clone().answer_to(with_token()));
        assert!(first.as_mut().now_or_never().is_none());
        assert_eq!(server.clone().answer_to(with_token()).await.status(), 429);
        assert_eq!(server.answer_to(request().body(full("")).unwrap()).await.status(), 200);
    }
}
