//! Records `v1.Event`s about objects, which `kubectl describe` shows.
//!
//! Recording an event never blocks and never fails: events are dropped if the queue is full.

use crate::{Client, Collection, Patch, WriteOptions};
use serde_json::{Value, json};
use skep_object::Object;
use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Maximum number of queued events.
const QUEUE_CAPACITY: usize = 1000;
/// An event that is repeated within this time increments the count of the existing one, as in `client-go`.
const AGGREGATION_INTERVAL: Duration = Duration::from_secs(600);
/// Maximum length of a message in bytes (event validation).
const MAX_MESSAGE_BYTES: usize = 1024;
/// Maximum number of events remembered for aggregation.
const MAX_REMEMBERED: usize = 4096;

/// Shortest interval between two removals of outdated entries, each of which visits all that are remembered.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Number of events that a component may write at once about an object for one reason, and the time after which it may write another
/// one, as in `client-go`.
const BURST: u32 = 25;
const REFILL_INTERVAL: Duration = Duration::from_secs(300);

/// The object of an event (`v1.ObjectReference`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Reference {
    /// `apps/v1`.
    pub api_version: String,
    /// `Deployment`.
    pub kind: String,
    /// Namespace, empty for cluster-scoped objects.
    pub namespace: String,
    /// Name.
    pub name: String,
    /// UID.
    pub uid: String,
    /// A part of the object: `spec.containers{web}`.
    pub field_path: String,
}

impl Reference {
    /// A reference to a whole object of a kind.
    pub fn to(api_version: &str, kind: &str, object: &Object) -> Self {
        let meta = object.meta();
        Reference {
            api_version: api_version.to_owned(),
            kind: kind.to_owned(),
            namespace: meta.namespace.to_string(),
            name: meta.name.to_string(),
            uid: meta.uid.to_string(),
            field_path: String::new(),
        }
    }

    fn value(&self) -> Value {
        let mut out = serde_json::Map::new();
        for (key, text) in [
            ("apiVersion", &self.api_version),
            ("kind", &self.kind),
            ("namespace", &self.namespace),
            ("name", &self.name),
            ("uid", &self.uid),
            ("fieldPath", &self.field_path),
        ] {
            if !text.is_empty() {
                out.insert(key.into(), text.as_str().into());
            }
        }
        Value::Object(out)
    }
}

/// The type of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Severity {
    /// `Normal`: information.
    Normal,
    /// `Warning`: a problem.
    Warning,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct Event {
    about: Reference,
    severity: Severity,
    reason: Cow<'static, str>,
    message: String,
    annotations: BTreeMap<&'static str, String>,
}

impl Event {
    /// The namespace that it is written to.
    fn namespace(&self) -> &str {
        if self.about.namespace.is_empty() { "default" } else { &self.about.namespace }
    }
}

/// Writes events for one component; clones share it.
#[derive(Clone)]
pub struct Recorder {
    sender: mpsc::Sender<Event>,
}

impl Recorder {
    /// A recorder that writes through `client` as `component` (on `host`, empty in the control plane).
    pub fn start(client: Arc<dyn Client>, component: &str, host: &str) -> Self {
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        let source = Source { component: component.to_owned(), host: host.to_owned() };
        let writer = Writer {
            client,
            source,
            recorded_events: HashMap::new(),
            limits: Limits::default(),
            sweep: Sweep::default(),
        };
        tokio::spawn(writer.run(receiver));
        Recorder { sender }
    }

    /// Records a normal event.
    pub fn normal(&self, about: &Reference, reason: &'static str, message: impl Into<String>) {
        self.record(about, Severity::Normal, reason, message);
    }

    /// Records a warning.
    pub fn warning(&self, about: &Reference, reason: &'static str, message: impl Into<String>) {
        self.record(about, Severity::Warning, reason, message);
    }

    /// Records an event. Its message is cut to the length that the API server accepts.
    pub fn record(
        &self,
        about: &Reference,
        severity: Severity,
        reason: impl Into<Cow<'static, str>>,
        message: impl Into<String>,
    ) {
        self.record_annotated(about, severity, reason, message, BTreeMap::new());
    }

    /// Records an event that has annotations.
    pub fn record_annotated(
        &self,
        about: &Reference,
        severity: Severity,
        reason: impl Into<Cow<'static, str>>,
        message: impl Into<String>,
        annotations: BTreeMap<&'static str, String>,
    ) {
        let message = shorten(message.into());
        let event = Event { about: about.clone(), severity, reason: reason.into(), message, annotations };
        if let Err(error) = self.sender.try_send(event) {
            tracing::debug!(%error, "event queue is full; event dropped");
        }
    }
}

/// Cuts a message to at most [`MAX_MESSAGE_BYTES`] bytes.
fn shorten(mut message: String) -> String {
    if message.len() > MAX_MESSAGE_BYTES {
        message.truncate(message.floor_char_boundary(MAX_MESSAGE_BYTES - 3));
        message.push_str("...");
    }
    message
}

/// Where events come from.
struct Source {
    component: String,
    /// The node; empty in the control plane.
    host: String,
}

impl Source {
    /// A new event with this name.
    fn object(&self, event: &Event, name: &str, second: &str) -> Value {
        let mut source = json!({"component": self.component});
        if !self.host.is_empty() {
            source["host"] = self.host.as_str().into();
        }
        let mut metadata = json!({"name": name, "namespace": event.namespace()});
        if !event.annotations.is_empty() {
            metadata["annotations"] = json!(event.annotations);
        }
        json!({
            "apiVersion": "v1", "kind": "Event", "metadata": metadata,
            "involvedObject": event.about.value(),
            "reason": event.reason, "message": event.message,
            "type": match event.severity { Severity::Normal => "Normal", Severity::Warning => "Warning" },
            "source": source, "count": 1, "firstTimestamp": second, "lastTimestamp": second,
            "reportingComponent": self.component, "reportingInstance": self.host,
        })
    }
}

struct Recorded {
    name: String,
    count: u64,
    at: Instant,
}

/// The time of the last removal of outdated entries.
#[derive(Default)]
struct Sweep(Option<Instant>);

impl Sweep {
    /// Whether the next removal is due; if so, it counts as done.
    fn is_due(&mut self, now: Instant) -> bool {
        let is_due = self.0.is_none_or(|last| now >= last + SWEEP_INTERVAL);
        if is_due {
            self.0 = Some(now);
        }
        is_due
    }
}

/// Limits the events about each object for each reason: a ReplicaSet may create thousands of pods at once, and a container may fail for
/// weeks.
#[derive(Default)]
struct Limits {
    /// When each has its whole burst again. Until then it is remembered.
    full_at: HashMap<(Reference, Severity, Cow<'static, str>), Instant>,
    sweep: Sweep,
}

impl Limits {
    /// Whether an event may be written now.
    fn admit(&mut self, event: &Event, now: Instant) -> bool {
        if self.sweep.is_due(now) {
            self.full_at.retain(|_, full_at| *full_at > now);
        }
        let key = (event.about.clone(), event.severity, event.reason.clone());
        let full_at = self.full_at.get(&key).copied().unwrap_or(now) + REFILL_INTERVAL;
        if full_at > now + BURST * REFILL_INTERVAL {
            return false;
        }
        if self.full_at.len() < MAX_REMEMBERED || self.full_at.contains_key(&key) {
            self.full_at.insert(key, full_at);
        }
        true
    }
}

struct Writer {
    client: Arc<dyn Client>,
    source: Source,
    recorded_events: HashMap<Event, Recorded>,
    limits: Limits,
    sweep: Sweep,
}

impl Writer {
    async fn run(mut self, mut receiver: mpsc::Receiver<Event>) {
        while let Some(event) = receiver.recv().await {
            self.write(event).await;
        }
    }

    async fn write(&mut self, event: Event) {
        let (now, at) = (now(), Instant::now());
        let events = Collection::core("events").within(event.namespace());
        if self.sweep.is_due(at) {
            self.recorded_events.retain(|_, recorded| at.duration_since(recorded.at) < AGGREGATION_INTERVAL);
        }
        if !self.limits.admit(&event, at) {
            // The next one that is written has the whole count.
            if let Some(recorded) = self.recorded_events.get_mut(&event) {
                recorded.count += 1;
                recorded.at = at;
            }
            return;
        }
        if let Some(recorded) = self.recorded_events.get_mut(&event) {
            let patch = Patch::Merge(json!({"count": recorded.count + 1, "lastTimestamp": now.second}));
            let target = events.object(recorded.name.as_str());
            if self.client.patch(&target, &patch, &WriteOptions::default()).await.is_ok() {
                recorded.count += 1;
                recorded.at = Instant::now();
                return;
            }
        }
        let name = format!("{}.{:x}", event.about.name, now.nanos);
        let body = self.source.object(&event, &name, &now.second);
        match self.client.create(&events, body, &WriteOptions::default()).await {
            Ok(_) if self.recorded_events.len() < MAX_REMEMBERED => {
                self.recorded_events.insert(event, Recorded { name, count: 1, at: Instant::now() });
            }
            Ok(_) => {}
            Err(status) => tracing::debug!(%status, "cannot write an event"),
        }
    }
}

struct Now {
    nanos: u128,
    /// RFC 3339, in seconds, as `metav1.Time` has it.
    second: String,
}

fn now() -> Now {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let second = jiff::Timestamp::from_second(since.as_secs() as i64).unwrap_or_default().to_string();
    Now { nanos: since.as_nanos(), second }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_about_an_object_are_limited_for_each_reason() {
        let event = |reason: &'static str| Event {
            about: Reference::default(),
            severity: Severity::Normal,
            reason: reason.into(),
            message: String::new(),
            annotations: BTreeMap::new(),
        };
        let (mut limits, start) = (Limits::default(), Instant::now());
        let mut admitted = |reason: &'static str, after: Duration| {
            (0..100).filter(|_| limits.admit(&event(reason), start + after)).count()
        };
        assert_eq!((admitted("a", Duration::ZERO), admitted("b", Duration::ZERO)), (25, 25));
        assert_eq!(admitted("a", REFILL_INTERVAL), 1);
        assert_eq!(admitted("a", 4 * REFILL_INTERVAL), 3);
        assert_eq!(admitted("a", 100 * REFILL_INTERVAL), 25);
        assert_eq!(limits.full_at.len(), 1, "the other one has its burst again");
    }

    #[test]
    fn only_an_annotated_event_has_annotations() {
        let source = Source { component: "kubelet".to_owned(), host: "n".to_owned() };
        let about = Reference { namespace: "d".to_owned(), uid: "u".to_owned(), ..Reference::default() };
        let mut event = Event {
            about,
            severity: Severity::Warning,
            reason: "Evicted".into(),
            message: "m".to_owned(),
            annotations: BTreeMap::from([("starved_resource", "memory".to_owned())]),
        };
        let object = |event: &Event| source.object(event, "p.1", "1970-01-01T00:00:01Z");
        let annotated = object(&event);
        let metadata =
            json!({"name": "p.1", "namespace": "d", "annotations": {"starved_resource": "memory"}});
        assert_eq!(annotated["metadata"], metadata);
        assert_eq!(annotated["involvedObject"], json!({"namespace": "d", "uid": "u"}));
        assert_eq!(annotated["source"], json!({"component": "kubelet", "host": "n"}));
        event.annotations.clear();
        assert_eq!(object(&event)["metadata"], json!({"name": "p.1", "namespace": "d"}));
    }
}
