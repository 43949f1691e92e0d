//! Metrics that exist once in a process.

use crate::server::ApiServer;
use std::collections::BTreeSet;

impl ApiServer {
    /// Adds the metrics that exist once in a process, and the numbers of objects.
    pub fn report_process(&self) {
        let caches = self.registry.caches.clone();
        self.metrics.include(move |out| {
            skep_metrics::process(out, skep_object::version::SERVER);
            skep_client::metrics::expose(out);
            crate::aggregation::availability::expose(&caches, out);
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
}
