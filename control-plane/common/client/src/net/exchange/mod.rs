//! A request and its attempts: at one server, or at several until one answers.

use super::failover::{self, Failure};
use super::session::{Session, Sessions};
use super::{NEEDS_QUORUM, collect, read_error};
use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE, USER_AGENT};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_util::client::legacy;
use skep_object::{Reason, Status};
use std::error::Error;
use std::sync::Arc;
use std::time::Instant;

/// The parts of a request.
pub(super) struct Message<'a> {
    pub(super) method: Method,
    pub(super) path: &'a str,
    pub(super) content_type: &'a str,
    pub(super) body: Bytes,
    pub(super) user_agent: &'a str,
    pub(super) header: Option<&'a (HeaderName, HeaderValue)>,
}

/// A request that is being sent.
pub(super) struct Exchange<'a> {
    message: Message<'a>,
    /// Maximum size of the response, in bytes.
    max_response: usize,
    /// Whether the response is one that goes on, so that a server that loses the others must end it.
    pub(super) is_watch: bool,
    sessions: &'a Sessions,
    /// The session of the current attempt.
    pub(super) session: Arc<Session>,
    /// Servers that have not answered, with the reasons.
    failures: Vec<(String, String)>,
}

/// An attempt without a successful answer; without a failure if the server has answered with an error.
struct AttemptError {
    failure: Option<Failure>,
    status: Status,
}

impl<'a> Exchange<'a> {
    pub(super) fn new(
        sessions: &'a Sessions,
        session: Arc<Session>,
        message: Message<'a>,
        max_response: usize,
    ) -> Self {
        Exchange { message, max_response, is_watch: false, sessions, session, failures: Vec::new() }
    }

    /// Sends the request until a server answers. A response with a status code outside 200 to 299 is an error.
    pub(super) async fn response(&mut self) -> Result<Response<Incoming>, Status> {
        loop {
            let AttemptError { failure, status } = match self.attempt().await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            let Some(failure) = failure else { return Err(status) };
            self.change_server(failure, status)?;
        }
    }

    /// Sends the request until a server answers completely; returns the body of the response.
    pub(super) async fn body(&mut self) -> Result<Bytes, Status> {
        loop {
            let response = self.response().await?;
            match collect(response, self.max_response).await {
                Err(status) if failover::is_out_of_service(&status) => {
                    self.change_server(Failure::ConnectionLost, status)?;
                }
                // It is complete, or so large that no other server would send a smaller one.
                result => return result,
            }
        }
    }

    async fn attempt(&self) -> Result<Response<Incoming>, AttemptError> {
        let Session { client, server, headers, login, .. } = &*self.session;
        let request = self.request(server, headers)?;
        let mut wait = Wait { exchange: self, since: Instant::now(), is_over: false };
        let answer = client.request(request).await;
        wait.is_over = true;
        let host = server.trim_start_matches("https://").split('/').next().unwrap_or_default();
        let code = answer.as_ref().ok().map(Response::status);
        crate::metrics::count_request(host, self.message.method.as_str(), code, wait.since.elapsed());
        let response = answer.map_err(|error| {
            let status = Status::unavailable(format!("{server}: {}", root_cause(&error)));
            AttemptError { failure: Some(failure_of(&error)), status }
        })?;
        if response.status().is_success() {
            return Ok(response);
        }
        let status = read_error(response).await;
        if let Some(login) = login
            && status.code == Reason::Unauthorized.code()
        {
            login.refuse();
        }
        let failure = failover::is_out_of_service(&status).then_some(Failure::OutOfService);
        Err(AttemptError { failure, status })
    }

    fn request(&self, server: &str, headers: &HeaderMap) -> Result<Request<Full<Bytes>>, AttemptError> {
        let Message { method, path, content_type, body, user_agent, header } = &self.message;
        let uri = format!("{server}{path}");
        let mut request = Request::builder()
            .method(method.clone())
            .uri(&uri)
            .header(ACCEPT, "application/json")
            .header(USER_AGENT, *user_agent);
        if let Some((name, value)) = header {
            request = request.header(name, value);
        }
        if !body.is_empty() {
            request = request.header(CONTENT_TYPE, *content_type);
        }
        if self.is_watch && self.sessions.has_alternative(&self.session) {
            request = request.header(NEEDS_QUORUM, "true");
        }
        let mut request = request.body(Full::new(body.clone())).map_err(|e| {
            let status = Status::bad_request(format!("cannot build a request for {uri}: {e}"));
            AttemptError { failure: None, status }
        })?;
        request.headers_mut().extend(headers.clone());
        Ok(request)
    }

    /// Chooses the server for another attempt after a failure.
    ///
    /// # Errors
    /// When all servers have failed, or when the request must not be sent again.
    fn change_server(&mut self, failure: Failure, status: Status) -> Result<(), Status> {
        let Message { method, path, body, .. } = &self.message;
        let server = &self.session.server;
        let reason = status.message.trim_start_matches(&format!("{server}: ")).to_owned();
        self.failures.push((server.clone(), reason));
        self.sessions.leave(&self.session, failure);
        let next = self.sessions.current();
        let is_new = self.failures.iter().all(|(failed, _)| *failed != next.server);
        if is_new && failover::may_repeat(failure, method, path, body) {
            self.session = next;
            return Ok(());
        }
        Err(self.error(status))
    }

    /// The error after the last attempt; if there were several, with the reasons of all servers.
    fn error(&self, last: Status) -> Status {
        if self.failures.len() < 2 {
            return last;
        }
        let reasons: Vec<String> =
            self.failures.iter().map(|(server, reason)| format!("{server}: {reason}")).collect();
        Status { message: format!("no API server can answer: {}", reasons.join("; ")), ..last }
    }
}

/// The time until a server begins to answer; dropped earlier when the author of the request gives up.
struct Wait<'a> {
    exchange: &'a Exchange<'a>,
    since: Instant,
    is_over: bool,
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        if !self.is_over {
            self.exchange.sessions.give_up(&self.exchange.session, self.since);
        }
    }
}

/// Whether the server may have received a request before this error.
fn failure_of(error: &legacy::Error) -> Failure {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<hyper::Error>());
    // Hyper cancels only requests that it has not begun to send.
    let is_unsent = error.is_connect() || cause.is_some_and(hyper::Error::is_canceled);
    if is_unsent { Failure::NotSent } else { Failure::ConnectionLost }
}

/// The innermost error: "connection refused" rather than "client error (Connect)".
pub(super) fn root_cause(error: &dyn Error) -> String {
    let mut at = error;
    while let Some(next) = at.source() {
        at = next;
    }
    at.to_string()
}

#[cfg(test)]
mod tests;
