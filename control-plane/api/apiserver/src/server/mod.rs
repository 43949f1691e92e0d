//! Construction of the API server.

mod audited;
mod chain;
mod coalesce;
mod eviction;
mod local;
pub(crate) mod metrics;
pub(crate) mod refusals;
mod route;
mod serve;
pub mod subresources;
mod verbs;
mod watch;

use crate::audit::Audit;
use crate::compact::Compact;
use crate::flowcontrol::{self, FlowControl};
use crate::gate::{Gate, Handlers};
use crate::server::metrics::Metrics;
use skep_dial::webhook::Aggregated;
use skep_registry::cache::Caches;
use skep_registry::hooks::{Admission, Authenticator, Authorizer};
use skep_registry::registry::Registry;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Semaphore;

/// Limits of the server.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Number of seats that priority levels share: most requests need one while they are handled, long-running ones none.
    pub seats: usize,
    /// Timeout of requests that are not long-running.
    pub timeout: Duration,
    /// Maximum size of a request body, in bytes.
    pub body: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Limits { seats: 600, timeout: Duration::from_secs(60), body: 3 << 20 }
    }
}

/// Components of a server.
pub struct Parts {
    /// Store and watch caches.
    pub caches: Arc<Caches>,
    /// Authentication.
    pub authenticator: Arc<dyn Authenticator>,
    /// Authorization.
    pub authorizer: Arc<dyn Authorizer>,
    /// Admission control.
    pub admission: Arc<dyn Admission>,
    /// Hooks and special handlers.
    pub handlers: Handlers,
    /// Limits.
    pub limits: Limits,
}

/// The API server.
pub struct ApiServer {
    pub(crate) registry: Arc<Registry>,
    pub(crate) authenticator: Arc<dyn Authenticator>,
    pub(crate) gate: Gate,
    pub(crate) compact: Compact,
    pub(crate) limits: Limits,
    pub(crate) flow_control: Arc<FlowControl>,
    pub(crate) metrics: Arc<Metrics>,
    /// The bytes that all lists together may keep encoded: a quarter of the history, which follows the machine.
    pub(crate) encoded_lists: Arc<Semaphore>,
    /// Reaches the webhooks of aggregated API servers, once the aggregator is attached.
    pub(crate) aggregator: OnceLock<Arc<dyn Aggregated>>,
    /// The audit log, if there is one.
    pub(crate) audit: OnceLock<Arc<Audit>>,
    /// Set when the server's own work starts.
    pub(crate) refusals: OnceLock<refusals::Refusals>,
    /// Set when the server stops.
    pub(crate) stopping: tokio::sync::watch::Sender<bool>,
}

impl ApiServer {
    /// Creates a server. Must be called within a tokio runtime.
    pub fn new(parts: Parts) -> Arc<ApiServer> {
        let flow_control = FlowControl::start(parts.caches.clone(), parts.limits.seats, parts.limits.timeout);
        let metrics = Arc::new(Metrics::with(flow_control.clone()));
        tokio::spawn(Metrics::follow_table(Arc::downgrade(&metrics), Arc::downgrade(&parts.caches)));
        let (admission, authenticator, authorizer) =
            (parts.admission.clone(), parts.authenticator.clone(), parts.authorizer.clone());
        metrics.include(move |out| {
            admission.expose(out);
            authenticator.expose(out);
            authorizer.expose(out);
        });
        let mut handlers = parts.handlers;
        handlers.path("/metrics", metrics.clone()).prefix(flowcontrol::PAGES, flow_control.clone());
        let compact = Compact::new(parts.caches.clone());
        handlers.path(skep_client::compact::APPLIED, compact.applied.clone());
        crate::server::subresources::register(&mut handlers);
        let registry =
            Arc::new(Registry::new(parts.caches.clone(), parts.admission, handlers.extensions.clone()));
        let encoded_lists = Arc::new(Semaphore::new(parts.caches.store().history_bytes() / 4));
        let gate = Gate {
            caches: parts.caches,
            handlers,
            authorizer: parts.authorizer,
            aggregated: OnceLock::new(),
        };
        Arc::new(ApiServer {
            registry,
            authenticator: parts.authenticator,
            gate,
            compact,
            limits: parts.limits,
            flow_control,
            metrics,
            encoded_lists,
            aggregator: OnceLock::new(),
            audit: OnceLock::new(),
            refusals: OnceLock::new(),
            stopping: tokio::sync::watch::channel(false).0,
        })
    }

    /// Records the requests of this server. Call it before [`ApiServer::local_client`], whose clients are recorded only from then on.
    pub fn record_with(&self, audit: Arc<Audit>) {
        if self.audit.set(audit.clone()).is_ok() {
            self.metrics.include(move |out| audit.expose(out));
        }
    }

    /// The metrics that `/metrics` serves.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// The registry, for access without a request.
    pub fn registry(&self) -> &Arc<Registry> {
        &self.registry
    }
}
