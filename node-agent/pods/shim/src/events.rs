//! Sends the events of tasks to containerd. Its CRI needs only those of the OOM killer; monitoring agents follow the others.

use crate::error::warn;
use containerd_shim_protos::api::ForwardRequest;
use containerd_shim_protos::protobuf::Message;
use containerd_shim_protos::protobuf::well_known_types::any::Any;
use containerd_shim_protos::protobuf::well_known_types::timestamp::Timestamp;
use containerd_shim_protos::shim::event::Envelope;
use containerd_shim_protos::shim_async::{Client, EventsClient};
use containerd_shim_protos::ttrpc::{self, context};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

/// Further events are dropped while so many wait.
const QUEUE: usize = 128;
/// An event is dropped after so many attempts, with [`PAUSE`] between them.
const ATTEMPTS: usize = 5;
/// Also the time after which an unused connection is closed, which frees memory on both sides.
const PAUSE: Duration = Duration::from_secs(1);
const CALL_LIMIT: Duration = Duration::from_secs(5);

type Queued = (Box<ForwardRequest>, oneshot::Sender<()>);

#[derive(Debug, Clone)]
pub(crate) struct Events {
    namespace: String,
    queue: mpsc::Sender<Queued>,
}

impl Events {
    /// Starts the task that sends events, in their order, to containerd's socket for ttrpc.
    pub(crate) fn start(socket: &str, namespace: &str) -> Self {
        let (queue, queued) = mpsc::channel(QUEUE);
        tokio::spawn(forward(format!("unix://{socket}"), queued));
        Events { namespace: namespace.to_owned(), queue }
    }

    /// The result completes when the event has been sent or dropped.
    pub(crate) fn send<M: Message>(&self, topic: &str, event: &M) -> oneshot::Receiver<()> {
        let envelope = Envelope {
            timestamp: Some(Timestamp::now()).into(),
            namespace: self.namespace.clone(),
            topic: topic.to_owned(),
            event: Some(pack("containerd.events", event)).into(),
            ..Default::default()
        };
        let request = ForwardRequest { envelope: Some(envelope).into(), ..Default::default() };
        let (done, sent) = oneshot::channel();
        let _ = self.queue.try_send((Box::new(request), done));
        sent
    }
}

/// A message with the name of its type. The library's own function would first load the descriptions of all types.
pub(crate) fn pack<M: Message>(package: &str, message: &M) -> Any {
    let value = message.write_to_bytes().unwrap_or_default();
    Any { type_url: format!("{package}.{}", M::NAME), value, ..Default::default() }
}

async fn forward(address: String, mut queued: mpsc::Receiver<Queued>) {
    while let Some(first) = queued.recv().await {
        let (mut client, mut next) = (None, Some(first));
        while let Some((request, done)) = next {
            for attempt in 1..=ATTEMPTS {
                match deliver(&address, &mut client, &request).await {
                    Ok(()) => break,
                    Err(error) if attempt == ATTEMPTS => warn(format_args!("cannot send an event: {error}")),
                    Err(_) => sleep(PAUSE).await,
                }
            }
            drop(done);
            next = timeout(PAUSE, queued.recv()).await.ok().flatten();
        }
    }
}

async fn deliver(
    address: &str,
    kept: &mut Option<EventsClient>,
    request: &ForwardRequest,
) -> ttrpc::Result<()> {
    let client = match kept.take() {
        Some(client) => client,
        None => EventsClient::new(Client::connect(address).await?),
    };
    client.forward(context::with_duration(CALL_LIMIT), request).await?;
    *kept = Some(client);
    Ok(())
}
