//! Construction of the API server.

use crate::aggregation::Aggregator;
use crate::audit::Audit;
use crate::cache::Caches;
use crate::flowcontrol::{self, FlowControl};
use crate::hooks::{Admission, Authenticator, Authorizer, Handlers};
use crate::http::Metrics;
use crate::registry::Registry;
use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;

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
    pub(crate) authorizer: Arc<dyn Authorizer>,
    pub(crate) limits: Limits,
    pub(crate) flow_control: Arc<FlowControl>,
    pub(crate) metrics: Arc<Metrics>,
    /// Forwards the requests of aggregated group versions, once it is attached.
    pub(crate) aggregator: OnceLock<Arc<Aggregator>>,
    /// The audit log, if there is one.
    pub(crate) audit: OnceLock<Arc<Audit>>,
    /// Set when the server stops.
    pub(crate) stopping: watch::Sender<bool>,
}

impl ApiServer {
    /// Creates a server. Must be called within a tokio runtime.
    pub fn new(parts: Parts) -> Arc<ApiServer> {
        let flow_control = FlowControl::start(parts.caches.clone(), &parts.limits);
        let metrics = Arc::new(Metrics::with(flow_control.clone()));
        let (admission, authenticator, authorizer) =
            (parts.admission.clone(), parts.authenticator.clone(), parts.authorizer.clone());
        metrics.include(move |out| {
            admission.expose(out);
            authenticator.expose(out);
            authorizer.expose(out);
        });
        let mut handlers = parts.handlers;
        handlers.path("/metrics", metrics.clone()).prefix(flowcontrol::PAGES, flow_control.clone());
        crate::subresources::register(&mut handlers);
        let registry = Arc::new(Registry::new(parts.caches, parts.admission, handlers));
        Arc::new(ApiServer {
            registry,
            authenticator: parts.authenticator,
            authorizer: parts.authorizer,
            limits: parts.limits,
            flow_control,
            metrics,
            aggregator: OnceLock::new(),
            audit: OnceLock::new(),
            stopping: watch::channel(false).0,
        })
    }

    /// Adds the metrics that exist once in a process, and the numbers of objects.
    pub fn report_process(&self) {
        let caches = self.registry.caches.clone();
        self.metrics.include(move |out| {
            skep_metrics::process(out, crate::endpoints::GIT_VERSION);
            skep_client::metrics::expose(out);
            crate::availability::expose(&caches, out);
            let resources: BTreeSet<_> = caches.table().rows().map(|row| row.stored_in()).collect();
            let mut family =
                out.family("apiserver_storage_objects", skep_metrics::Kind::Gauge, "Stored objects.");
            for (resource, cache) in
                resources.iter().filter_map(|resource| Some((resource, caches.cache(resource)?)))
            {
                family.sample(&[("resource", &resource.to_string())], cache.size().0);
            }
        });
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
