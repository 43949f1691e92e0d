//! Collects what is known about one request and writes its events.

use super::Audit;
use super::encoded::{Encoded, List};
use super::event::{Event, ResponseBody, ResponseStatus, remove_managed_fields, remove_own_managed_fields};
use super::incoming::{AUDIT_ID, Incoming, header};
use super::policy::{Extent, Level, Stage};
use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body_util::BodyExt;
use hyper::body::{Frame, SizeHint};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::Value;
use skep_object::Status;
use skep_registry::annotations::PATCHES;
use skep_registry::hooks::{Body, BodyError, Decision, ImpersonatedUser};
use skep_registry::registry::status_value;
use skep_registry::request::UserInfo;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Instant;

/// The events that follow the first one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Course {
    /// `ResponseComplete`.
    Short,
    /// `ResponseStarted`, and `ResponseComplete` at the end of the response or connection.
    LongRunning,
    /// `ResponseStarted` alone: the request was refused before its user was known.
    Refusal,
}

/// The audit ID of a request, and its recorder if the policy demands one.
pub(crate) struct RequestAudit {
    id: String,
    began: Instant,
    recorder: OnceLock<Arc<Recorder>>,
}

impl RequestAudit {
    /// Uses the audit ID of the headers, or a new one.
    pub(crate) fn new(headers: &HeaderMap, began: Instant) -> Self {
        let id = match header(headers, &AUDIT_ID) {
            "" => uuid::Uuid::new_v4().to_string(),
            id => id.to_owned(),
        };
        RequestAudit { id, began, recorder: OnceLock::new() }
    }

    /// The audit ID.
    pub(crate) fn id(&self) -> &str {
        &self.id
    }

    /// The recorder; none if the request is not recorded.
    pub(crate) fn recorder(&self) -> Option<&Arc<Recorder>> {
        self.recorder.get()
    }

    /// Asks the policy and creates the recorder.
    fn open(
        &self,
        audit: &Arc<Audit>,
        incoming: &Incoming<'_>,
        user: Option<&UserInfo>,
        course: Course,
    ) -> Option<&Arc<Recorder>> {
        let extent = audit.policy.read().extent(user, incoming.info);
        audit.shared.counters.observe(extent.level);
        if extent.level == Level::None {
            return None;
        }
        let now = Timestamp::now();
        let received = now.checked_sub(self.began.elapsed()).unwrap_or(now);
        let event = Event {
            level: extent.level,
            id: self.id.clone(),
            stage: Stage::RequestReceived,
            uri: incoming.uri(),
            verb: incoming.info.verb.clone(),
            user: user.cloned().unwrap_or_default(),
            impersonated_user: None,
            impersonation_constraint: String::new(),
            source_ips: incoming.source_ips(),
            user_agent: incoming.user_agent(),
            object: incoming.object(),
            status: None,
            request: None,
            response: None,
            received,
            reached: received,
            annotations: Default::default(),
        };
        let (audit, event, finished) = (audit.clone(), Mutex::new(event), AtomicBool::new(false));
        Some(self.recorder.get_or_init(|| Arc::new(Recorder { audit, extent, course, event, finished })))
    }

    /// Records that a request of this user has arrived.
    ///
    /// # Errors
    /// If the event cannot be written and the mode is `blocking-strict`.
    pub(crate) async fn begin(
        &self,
        audit: &Arc<Audit>,
        incoming: &Incoming<'_>,
        user: &UserInfo,
    ) -> Result<(), Status> {
        let course = if incoming.long_running { Course::LongRunning } else { Course::Short };
        let Some(recorder) = self.open(audit, incoming, Some(user), course) else { return Ok(()) };
        if recorder.record(Stage::RequestReceived).await {
            return Ok(());
        }
        recorder.finished.store(true, Ordering::Relaxed);
        audit.shared.counters.rejected.fetch_add(1, Ordering::Relaxed);
        Err(Status::internal("failed to store audit event"))
    }

    /// Records a request that is refused before its user is known.
    pub(crate) fn refuse(&self, audit: &Arc<Audit>, incoming: &Incoming<'_>) {
        self.open(audit, incoming, None, Course::Refusal);
    }

    /// Records the code of the response. Returns the recorder of a long-running request, to be kept until its end.
    pub(crate) async fn respond(&self, code: u16) -> Option<Arc<Recorder>> {
        let recorder = self.recorder.get().filter(|recorder| !recorder.finished.load(Ordering::Relaxed))?;
        recorder.event.lock().status.get_or_insert_default().code = code;
        if recorder.course == Course::LongRunning {
            recorder.record(Stage::ResponseStarted).await;
            return Some(recorder.clone());
        }
        // Set first, since this future may be dropped while it waits.
        recorder.finished.store(true, Ordering::Relaxed);
        recorder.record(recorder.last_stage()).await;
        None
    }

    /// Records a response. That of a long-running request is complete when its body is dropped.
    pub(crate) async fn complete(&self, response: Response<Body>) -> Response<Body> {
        match self.respond(response.status().as_u16()).await {
            Some(recorder) => response.map(|body| RecordedBody { body, _recorder: recorder }.boxed_unsync()),
            None => response,
        }
    }
}

/// A body whose end completes the record of its request.
struct RecordedBody {
    body: Body,
    _recorder: Arc<Recorder>,
}

impl hyper::body::Body for RecordedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Collects what handlers know about a request. The last event is written at the latest when the recorder is dropped.
pub(crate) struct Recorder {
    audit: Arc<Audit>,
    extent: Extent,
    course: Course,
    event: Mutex<Event>,
    /// Whether the last event has been written.
    finished: AtomicBool,
}

impl Drop for Recorder {
    fn drop(&mut self) {
        if !*self.finished.get_mut() {
            self.event.get_mut().status.get_or_insert_with(ResponseStatus::abandoned);
            self.record_detached(self.last_stage());
        }
    }
}

/// Fills an empty field with a text of an object's metadata.
fn fill(field: &mut String, object: &Value, key: &str) {
    if field.is_empty() {
        let text = object.get("metadata").and_then(|metadata| metadata.get(key)).and_then(Value::as_str);
        field.push_str(text.unwrap_or_default());
    }
}

impl Recorder {
    /// The recorder of a request, to be kept for as long as its connection is in use.
    pub(crate) fn of(request: &Request<Body>) -> Option<Arc<Recorder>> {
        request.extensions().get::<Arc<Recorder>>().cloned()
    }

    fn last_stage(&self) -> Stage {
        if self.course == Course::Refusal { Stage::ResponseStarted } else { Stage::ResponseComplete }
    }

    /// Writes the event of a stage, unless the policy omits it; see [`Audit::write`].
    fn write(&self, stage: Stage) -> (bool, Option<Encoded>) {
        if self.extent.omit_stages.contains(stage) {
            return (true, None);
        }
        let mut event = self.event.lock();
        event.stage = stage;
        event.reached = if stage == Stage::RequestReceived { event.received } else { Timestamp::now() };
        self.audit.write(&event)
    }

    /// Writes the event of a stage. Returns whether the request may go on.
    async fn record(&self, stage: Stage) -> bool {
        match self.write(stage) {
            (logged, Some(item)) => self.audit.send(item).await && logged,
            (logged, None) => logged,
        }
    }

    /// As [`Recorder::record`], where nothing can wait.
    fn record_detached(&self, stage: Stage) {
        if let (_, Some(item)) = self.write(stage) {
            self.audit.send_detached(item);
        }
    }

    /// Records that the handler panicked.
    pub(crate) fn panicked(&self, why: &str) {
        if !self.finished.swap(true, Ordering::Relaxed) {
            self.event.lock().status = Some(ResponseStatus::panicked(why));
            self.record_detached(Stage::Panic);
        }
    }

    /// Records the user that the request impersonates.
    pub(crate) fn impersonated(&self, impersonated: &ImpersonatedUser) {
        let mut event = self.event.lock();
        event.impersonated_user = Some(impersonated.user.clone());
        event.impersonation_constraint.clone_from(&impersonated.constraint);
    }

    /// Records the decision of the authorizer.
    pub(crate) fn decided(&self, decision: &Decision) {
        let (word, reason) = match decision {
            Decision::Allow(reason) => ("allow", reason),
            Decision::Deny(reason) => ("forbid", reason),
        };
        let mut event = self.event.lock();
        event.annotations.insert("authorization.k8s.io/decision".into(), word.into());
        event.annotations.insert("authorization.k8s.io/reason".into(), reason.clone().into());
    }

    /// Adds annotations, such as those of admission. One that exists keeps its value. The patches of webhooks contain parts of the
    /// object, so they are only added if the object is recorded, too.
    pub(crate) fn annotate(&self, annotations: Vec<(String, String)>) {
        let with_patches = self.extent.level >= Level::Request;
        let mut event = self.event.lock();
        for (key, value) in annotations {
            if with_patches || !key.starts_with(PATCHES) {
                event.annotations.entry(key.into()).or_insert(value.into());
            }
        }
    }

    /// Records the object in a request body, and what it says about the target of the request.
    pub(crate) fn request_object(&self, object: &Value) {
        let mut event = self.event.lock();
        if let Some(target) = &mut event.object {
            fill(&mut target.namespace, object, "namespace");
            fill(&mut target.name, object, "name");
            fill(&mut target.uid, object, "uid");
            fill(&mut target.resource_version, object, "resourceVersion");
        }
        if self.extent.level >= Level::Request {
            event.request = Some(self.encode(object));
        }
    }

    /// Records a patch, with its managed fields.
    pub(crate) fn request_patch(&self, patch: &Value) {
        if self.extent.level >= Level::Request {
            self.event.lock().request = Some(patch.to_string().into());
        }
    }

    /// Whether response bodies are recorded.
    pub(crate) fn wants_response(&self) -> bool {
        self.extent.level >= Level::RequestResponse
    }

    /// Records a response body: JSON on one line.
    pub(crate) fn response(&self, mut json: Bytes) {
        if self.extent.omit_managed_fields
            && let Ok(tree) = serde_json::from_slice::<Value>(&json)
        {
            json = self.encode(&tree);
        }
        json.truncate(json.trim_ascii_end().len());
        self.event.lock().response = Some(ResponseBody::Whole(json));
    }

    /// Records a list as the response body. `chunks` gets what must be done to each object, and returns JSON on one line.
    pub(crate) fn list<C>(&self, chunks: impl FnOnce(Option<fn(&mut Value)>) -> C)
    where
        C: Iterator<Item = Bytes> + Clone + Send + Sync + 'static,
    {
        let list = List::new(chunks(self.extent.omit_managed_fields.then_some(remove_own_managed_fields)));
        self.event.lock().response = Some(ResponseBody::List(list));
    }

    /// Records a response of any kind; of a `Status`, at least the result.
    pub(crate) fn response_tree(&self, tree: &Value) {
        let status = ResponseStatus::read(tree);
        let body = self.wants_response().then(|| self.encode(tree));
        let mut event = self.event.lock();
        event.status = status;
        event.response = body.map(ResponseBody::Whole);
    }

    /// Records an error response.
    pub(crate) fn failure(&self, status: &Status) {
        self.response_tree(&status_value(status));
    }

    fn encode(&self, tree: &Value) -> Bytes {
        if !self.extent.omit_managed_fields {
            return tree.to_string().into();
        }
        let mut tree = tree.clone();
        remove_managed_fields(&mut tree);
        tree.to_string().into()
    }
}
