//! The buffer of the mode `batch`, and the task that empties it.

use super::Shared;
use super::config::Batch;
use super::encoded::Encoded;
use skep_registry::throttle::Throttle;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;

/// Encoded events that wait to be written.
pub(super) struct Queue {
    events: mpsc::Sender<Encoded>,
    shared: Arc<Shared>,
    worker: parking_lot::Mutex<Option<JoinHandle<()>>>,
}

impl Queue {
    /// Starts a task that passes batches to `deliver`, at most `concurrency` at a time, until the audit log stops and all are
    /// delivered.
    pub(super) fn start<D, F>(limits: Batch, concurrency: usize, shared: Arc<Shared>, deliver: D) -> Self
    where
        D: Fn(Vec<Encoded>) -> F + Send + Sync + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let (events, receiver) = mpsc::channel(limits.buffer.max(1));
        let worker = tokio::spawn(run(receiver, shared.stop.subscribe(), limits, concurrency, deliver));
        Queue { events, shared, worker: parking_lot::Mutex::new(Some(worker)) }
    }

    /// Adds an event. It is lost if the buffer is full.
    pub(super) fn push(&self, event: Encoded) {
        let buffer = &self.shared.counters.buffer;
        match self.events.try_send(event) {
            Ok(()) => buffer.succeeded(),
            Err(mpsc::error::TrySendError::Full(_)) => buffer.failed(
                1,
                &"the buffer is full, since events arrive faster than they are written; enlarge it with the flags --audit-log-batch-buffer-size and --audit-webhook-batch-buffer-size",
            ),
            // The last requests are those of the server's own controllers.
            Err(mpsc::error::TrySendError::Closed(_)) => {
                tracing::debug!("an audit event came after the end of the audit log");
            }
        }
    }

    /// Waits until all events are delivered, but no longer than `limit`. [`Shared::stop`] must be set.
    pub(super) async fn finish(&self, limit: Duration) {
        let Some(mut worker) = self.worker.lock().take() else { return };
        if tokio::time::timeout(limit, &mut worker).await.is_err() {
            worker.abort();
            let left = self.events.max_capacity() - self.events.capacity();
            self.shared.counters.buffer.failed(left, &"the server stopped before all events were written");
        }
    }
}

async fn run<D, F>(
    mut events: mpsc::Receiver<Encoded>,
    mut stop: watch::Receiver<bool>,
    limits: Batch,
    concurrency: usize,
    deliver: D,
) where
    D: Fn(Vec<Encoded>) -> F + Send + Sync + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    let mut throttle = limits.throttle.map(|(rate, burst)| Throttle::new(rate, burst, Instant::now()));
    let (mut batch, mut stopping) = (Vec::new(), false);
    let mut deliveries = JoinSet::new();
    loop {
        tokio::select! {
            () = collect(&mut events, &mut batch, &limits) => {}
            _ = stop.wait_for(|stop| *stop), if !stopping => {
                // What is in the buffer can still be received.
                stopping = true;
                events.close();
                continue;
            }
        }
        if batch.is_empty() {
            break;
        }
        for part in split(std::mem::take(&mut batch), limits.max_bytes) {
            if let Some(throttle) = &mut throttle {
                tokio::time::sleep(throttle.delay(Instant::now())).await;
            }
            while deliveries.len() >= concurrency {
                deliveries.join_next().await;
            }
            deliveries.spawn(deliver(part));
        }
    }
    while deliveries.join_next().await.is_some() {}
}

/// Fills a batch until it is full or has waited long enough. It stays empty if there will be no more events.
async fn collect(events: &mut mpsc::Receiver<Encoded>, batch: &mut Vec<Encoded>, limits: &Batch) {
    if batch.is_empty() {
        match events.recv().await {
            Some(event) => batch.push(event),
            None => return,
        }
    }
    let more = async {
        while batch.len() < limits.max_events
            && let Some(event) = events.recv().await
        {
            batch.push(event);
        }
    };
    let _ = tokio::time::timeout(limits.max_wait, more).await;
}

/// Splits a batch into parts of at most `limit` bytes. A larger event is a part of its own.
fn split(batch: Vec<Encoded>, limit: Option<usize>) -> Vec<Vec<Encoded>> {
    let Some(limit) = limit else { return vec![batch] };
    let (mut parts, mut part, mut size) = (Vec::new(), Vec::new(), 0);
    for event in batch {
        if !part.is_empty() && size + event.len() > limit {
            parts.push(std::mem::take(&mut part));
            size = 0;
        }
        size += event.len();
        part.push(event);
    }
    parts.push(part);
    parts
}

#[cfg(test)]
mod tests {
    use super::super::counters::Counters;
    use super::*;

    #[tokio::test]
    async fn a_batch_that_is_not_taken_holds_up_no_others() {
        let shared = Arc::new(Shared { counters: Counters::default(), stop: watch::channel(false).0 });
        let limits =
            Batch { buffer: 10, max_events: 1, max_bytes: None, max_wait: Duration::ZERO, throttle: None };
        let (sender, mut delivered) = mpsc::unbounded_channel();
        let queue = Queue::start(limits, 2, shared, move |batch| {
            let (sender, batch) = (sender.clone(), Vec::from_iter(batch.into_iter().map(|event| event.text)));
            async move {
                if batch == [b"hangs"] {
                    std::future::pending::<()>().await;
                }
                let _ = sender.send(batch);
            }
        });
        queue.push(b"hangs".to_vec().into());
        queue.push(b"next".to_vec().into());
        assert_eq!(delivered.recv().await, Some(vec![b"next".to_vec()]));
    }

    #[test]
    fn batches_are_split_by_size() {
        let batch = || Vec::from([3, 3, 9, 1].map(|length| Encoded::from(vec![0; length])));
        let sizes = |limit| -> Vec<Vec<usize>> {
            split(batch(), limit).iter().map(|part| part.iter().map(Encoded::len).collect()).collect()
        };
        assert_eq!(sizes(None), [vec![3, 3, 9, 1]]);
        assert_eq!(sizes(Some(6)), [vec![3, 3], vec![9], vec![1]]);
    }

    #[test]
    fn throttle_allows_a_burst_and_then_the_rate() {
        let now = Instant::now();
        let mut throttle = Throttle::new(10.0, 2, now);
        let millis = |wait: Duration| wait.as_millis();
        assert_eq!([0, 0, 100, 200], [(); 4].map(|()| millis(throttle.delay(now))));
        let later = now + Duration::from_secs(10);
        assert_eq!([0, 0, 100], [(); 3].map(|()| millis(throttle.delay(later))));
    }
}
