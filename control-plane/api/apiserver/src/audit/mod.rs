//! The audit log: a record of requests, as far as a policy demands it, in a file and at a webhook.
//!
//! The policy decides about each request, a recorder collects what its handlers know, and [`Audit`] writes the events. Without an
//! [`Audit`], a request costs one comparison.

mod config;
mod counters;
mod encoded;
mod event;
mod file;
mod incoming;
mod log;
mod names;
mod policy;
mod queue;
mod read;
mod recorder;
#[cfg(test)]
mod tests;
mod webhook;

pub use config::{Batch, Config, Format, LogConfig, Mode, Rotation, WebhookConfig};
pub(crate) use incoming::{AUDIT_ID, Incoming};
pub(crate) use recorder::{Recorder, RequestAudit};

use counters::{Counters, Plugin};
use encoded::Encoded;
use event::Event;
use parking_lot::{Mutex, RwLock};
use policy::{Level, Policy};
use skep_auth::reload::{self, ConfigurationFile};
use skep_metrics::Exposition;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Maximum number of calls of the webhook that no request waits for. If the webhook hangs, aborted requests leave one each.
const MAX_DETACHED: usize = 1000;
/// How long the server waits for buffered events when it stops.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);

/// Why the audit log cannot start.
#[derive(Debug, thiserror::Error)]
pub enum AuditError {
    /// The policy file cannot be read.
    #[error("cannot read the audit policy {0}: {1}")]
    ReadPolicy(PathBuf, #[source] std::io::Error),
    /// The policy is invalid; the message has a line for each mistake.
    #[error("invalid audit policy {0}:\n{1}")]
    Policy(PathBuf, String),
    /// The log file cannot be opened.
    #[error("cannot open the audit log {0}: {1}")]
    Log(PathBuf, #[source] std::io::Error),
    /// The configuration of the webhook is invalid.
    #[error("invalid configuration of the audit webhook: {0}")]
    Webhook(String),
}

/// What the parts of the audit log share.
struct Shared {
    counters: Counters,
    /// Set when the server stops.
    stop: watch::Sender<bool>,
}

/// The audit log of a server.
pub struct Audit {
    file: ConfigurationFile,
    policy: RwLock<Policy>,
    log: Option<log::Log>,
    webhook: Option<webhook::Webhook>,
    shared: Arc<Shared>,
    /// Calls of the webhook that no request waits for.
    detached: Mutex<JoinSet<()>>,
    /// Runs these calls. That of a request can end earlier.
    runtime: Handle,
}

/// Reads a policy file.
fn read_policy(path: &Path) -> Result<(Vec<u8>, Policy), AuditError> {
    let text =
        skep_base::text::read_bytes(path).map_err(|error| AuditError::ReadPolicy(path.to_owned(), error))?;
    let policy = decode_policy(&text).map_err(|why| AuditError::Policy(path.to_owned(), why))?;
    Ok((text, policy))
}

/// Decodes a policy, and logs mistakes that do not prevent its use.
fn decode_policy(text: &[u8]) -> Result<Policy, String> {
    let (policy, mistakes) = read::policy(text)?;
    for mistake in mistakes {
        tracing::warn!(mistake, "a field of the audit policy has no effect; correct or remove it");
    }
    Ok(policy)
}

impl Audit {
    /// Reads the policy and opens the log. Must be called in a tokio runtime.
    ///
    /// # Errors
    /// If the policy, the log file or the configuration of the webhook cannot be used.
    pub fn start(config: Config) -> Result<Arc<Audit>, AuditError> {
        let (text, policy) = read_policy(&config.policy)?;
        let shared = Arc::new(Shared { counters: Counters::default(), stop: watch::channel(false).0 });
        let open = |config: &LogConfig| {
            log::Log::open(config, &shared).map_err(|error| AuditError::Log(config.path.clone(), error))
        };
        let log = config.log.as_ref().map(open).transpose()?;
        let connect = |config| webhook::Webhook::new(config, &shared).map_err(AuditError::Webhook);
        let webhook = config.webhook.as_ref().map(connect).transpose()?;
        let file = ConfigurationFile::new(config.policy, "audit", &text);
        let (policy, detached, runtime) = (RwLock::new(policy), Mutex::default(), Handle::current());
        let audit = Arc::new(Audit { file, policy, log, webhook, shared, detached, runtime });
        reload::follow(&audit, Audit::reload);
        Ok(audit)
    }

    /// Reads the policy file again if it has changed.
    fn reload(&self) {
        self.file.reload(|text| {
            *self.policy.write() = decode_policy(text)?;
            Ok(())
        });
    }

    /// Writes an event to the log and the buffers. Returns whether the log took it, and the event encoded for a webhook that the
    /// request must wait for.
    fn write(&self, event: &Event) -> (bool, Option<Encoded>) {
        self.shared.counters.events.fetch_add(1, Ordering::Relaxed);
        let logged = self.log.as_ref().is_none_or(|log| log.write(event) || !log.strict);
        (logged, self.webhook.as_ref().and_then(|webhook| webhook.take(event)))
    }

    /// Sends what [`Audit::write`] returned. Returns whether the request may go on.
    async fn send(&self, item: Encoded) -> bool {
        match &self.webhook {
            Some(webhook) => webhook.send(item).await || !webhook.strict,
            None => true,
        }
    }

    /// As [`Audit::send`], in the background.
    fn send_detached(self: &Arc<Self>, item: Encoded) {
        let audit = self.clone();
        let mut detached = self.detached.lock();
        while detached.try_join_next().is_some() {}
        if detached.len() >= MAX_DETACHED {
            return self.shared.counters.webhook.failed(1, &"too many calls wait for the webhook");
        }
        detached.spawn_on(
            async move {
                audit.send(item).await;
            },
            &self.runtime,
        );
    }

    /// Writes all events that are not written yet, within 15 seconds. Call it after the last request.
    pub async fn stop(&self) {
        self.shared.stop.send_replace(true);
        let detached = std::mem::take(&mut *self.detached.lock());
        let queues = [
            self.log.as_ref().and_then(|log| log.queue.as_ref()),
            self.webhook.as_ref().and_then(|webhook| webhook.queue.as_ref()),
        ];
        let queues = queues.into_iter().flatten().map(|queue| queue.finish(SHUTDOWN_TIMEOUT));
        let detached = tokio::time::timeout(SHUTDOWN_TIMEOUT, detached.join_all());
        let _ = futures::future::join(futures::future::join_all(queues), detached).await;
    }

    /// Appends the metrics.
    pub(crate) fn expose(&self, out: &mut Exposition) {
        self.shared.counters.expose(out);
    }
}

/// Encodes an event, without its bodies if it would be larger than `limit` bytes. Returns whether it is small enough.
fn encode(
    event: &Event,
    limit: Option<usize>,
    truncate: &Plugin,
    format: impl Fn(&Event, &mut Encoded),
    out: &mut Encoded,
) -> bool {
    format(event, out);
    let Some(limit) = limit else { return true };
    if out.len() > limit && event.level >= Level::Request {
        out.clear();
        format(&event.without_bodies(), out);
    }
    if out.len() > limit {
        truncate.failed(
            1,
            &format_args!("an event without bodies has {} bytes, and the limit is {limit}", out.len()),
        );
        return false;
    }
    truncate.succeeded();
    true
}
