//! The webhook as a destination of events: posts them as an `EventList` over HTTPS.

use super::config::{Mode, WebhookConfig};
use super::encoded::Encoded;
use super::event::Event;
use super::queue::Queue;
use super::{Shared, encode};
use bytes::Bytes;
use http::Method;
use skep_auth::reviewer::webhook_client;
use skep_client::HttpClient;
use std::sync::Arc;
use std::time::Duration;

/// Timeout of one call.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Calls for one batch, the first included.
const ATTEMPTS: u32 = 5;
/// Maximum number of batches that are sent at the same time, so that one that fails does not hold up the next.
const CONCURRENCY: usize = 10;
/// Growth of the delay between them.
const BACKOFF_FACTOR: f64 = 1.5;

/// Calls the webhook.
struct Caller {
    client: HttpClient,
    initial_backoff: Duration,
    shared: Arc<Shared>,
}

impl Caller {
    async fn call(&self, body: Bytes) -> Result<(), String> {
        let call = self.client.send(Method::POST, "", "application/json", body);
        match tokio::time::timeout(TIMEOUT, call).await {
            Ok(answer) => answer.map(drop).map_err(|status| status.message),
            Err(_) => Err(format!("no response within {TIMEOUT:?}")),
        }
    }

    /// Sends events and repeats failed calls. Returns whether the webhook took them. When the server stops, each batch has one
    /// more attempt.
    async fn send(&self, events: &[Encoded]) -> bool {
        let body = Bytes::from(list(events));
        let mut stop = self.shared.stop.subscribe();
        let mut delay = self.initial_backoff;
        let mut attempt = 1;
        let plugin = &self.shared.counters.webhook;
        loop {
            let error = match self.call(body.clone()).await {
                Ok(()) => {
                    plugin.succeeded();
                    return true;
                }
                Err(error) => error,
            };
            if attempt >= ATTEMPTS {
                plugin.failed(events.len(), &error);
                return false;
            }
            tracing::debug!(error, attempt, "the audit webhook failed; retrying");
            let stopping = tokio::time::timeout(delay, stop.wait_for(|stop| *stop)).await.is_ok();
            attempt = if stopping { ATTEMPTS } else { attempt + 1 };
            delay = delay.mul_f64(BACKOFF_FACTOR);
        }
    }
}

/// An `EventList` of encoded events.
fn list(events: &[Encoded]) -> Vec<u8> {
    let mut body = br#"{"kind":"EventList","apiVersion":"audit.k8s.io/v1","metadata":{},"items":["#.to_vec();
    body.reserve(events.iter().map(|event| event.len() + 2).sum());
    for (position, event) in events.iter().enumerate() {
        body.extend((position > 0).then_some(b','));
        // Writing into memory does not fail.
        let _ = event.write_to(&mut body);
    }
    body.extend_from_slice(b"]}");
    body
}

/// The webhook.
pub(super) struct Webhook {
    caller: Arc<Caller>,
    max_event: Option<usize>,
    pub(super) strict: bool,
    /// Set in [`Mode::Batch`].
    pub(super) queue: Option<Queue>,
}

impl Webhook {
    /// Reads the configuration. The webhook itself need not be reachable yet.
    ///
    /// # Errors
    /// If the kubeconfig is invalid.
    pub(super) fn new(config: &WebhookConfig, shared: &Arc<Shared>) -> Result<Self, String> {
        let caller = Arc::new(Caller {
            client: webhook_client(&config.kubeconfig, "kube-apiserver-audit")?,
            initial_backoff: config.initial_backoff,
            shared: shared.clone(),
        });
        let queue = (config.mode == Mode::Batch).then(|| {
            let caller = caller.clone();
            Queue::start(config.batch, CONCURRENCY, shared.clone(), move |events| {
                let caller = caller.clone();
                async move {
                    caller.send(&events).await;
                }
            })
        });
        Ok(Webhook {
            caller,
            max_event: config.max_event,
            strict: config.mode == Mode::BlockingStrict,
            queue,
        })
    }

    /// Encodes an event and adds it to the buffer, or returns it to be sent.
    pub(super) fn take(&self, event: &Event) -> Option<Encoded> {
        let mut item = Encoded::default();
        let format = |event: &Event, out: &mut Encoded| event.write_json(true, out);
        let truncate = &self.caller.shared.counters.truncate;
        if !encode(event, self.max_event, truncate, format, &mut item) {
            return None;
        }
        match &self.queue {
            Some(queue) => {
                queue.push(item);
                None
            }
            None => Some(item),
        }
    }

    /// Sends an event that [`Webhook::take`] returned. Returns whether the webhook took it.
    pub(super) async fn send(&self, item: Encoded) -> bool {
        self.caller.send(&[item]).await
    }
}
