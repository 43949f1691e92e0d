//! The EndpointSlice mirroring controller: EndpointSlices for Endpoints of Services without a selector.

use super::mirror::{MANAGED_BY, mirror, should_mirror};
use super::{Scope, enqueue_services_of_slices};
use crate::Context;
use crate::objects::reference;
use crate::reconcile::work_with;
use crate::runtime::{CACHE_RETRY, Key, ObservedWrites, Outcome, Queue, enqueue_objects};
use crate::subsets::MAX;
use skep_client::{Client, Informer, Recorder};
use skep_object::Object;
use skep_views::{Service, View};
use std::sync::Arc;

struct Controller {
    client: Arc<dyn Client>,
    events: Recorder,
    services: Informer,
    endpoints: Informer,
    slices: Informer,
    writes: ObservedWrites,
}

/// Starts the controller.
pub(crate) fn start(context: &Context) {
    let informers = &context.informers;
    let client = context.client("endpointslicemirroring-controller");
    let controller = Arc::new(Controller {
        events: Recorder::start(client.clone(), "endpoint-slice-mirroring-controller", ""),
        client,
        services: informers.services.clone(),
        endpoints: informers.endpoints.clone(),
        slices: informers.endpoint_slices.clone(),
        writes: ObservedWrites::default(),
    });
    let queue = Queue::default();
    enqueue_objects(&controller.endpoints, &queue);
    enqueue_objects(&controller.services, &queue);
    enqueue_services_of_slices(&controller.slices, &queue, MANAGED_BY);
    work_with(
        "endpointslicemirroring",
        &queue,
        5,
        &controller,
        |it, key| async move { it.reconcile(&key).await },
    );
}

impl Controller {
    async fn reconcile(&self, key: &Key) -> Outcome {
        if !self.writes.observed(key, &self.slices) {
            return Ok(Some(CACHE_RETRY));
        }
        let scope = Scope::new(&self.slices, key, MANAGED_BY, None);
        let selects = |service: &Object| Service::of(service).spec.selector.is_some();
        let without_selector =
            self.services.get(&key.namespace, &key.name).is_some_and(|service| !selects(&service));
        let endpoints = self.endpoints.get(&key.namespace, &key.name).filter(|_| without_selector);
        let mirrored =
            endpoints.map(|object| (object.value(), object)).filter(|(tree, _)| should_mirror(tree));
        let Some((tree, object)) = mirrored else {
            let delete = scope.slices.iter().map(|slice| slice.name.clone()).collect();
            let plan = super::Plan { delete, ..super::Plan::default() };
            scope.apply(&*self.client, key, plan, &self.writes).await?;
            return Ok(None);
        };
        let mut mirror = mirror(&tree, &scope.slices);
        if object.meta().deleting() {
            mirror.plan.create.clear();
        }
        if !mirror.plan.create.is_empty() || !mirror.plan.update.is_empty() {
            let about = reference("v1", "Endpoints", &object);
            if mirror.invalid > 0 {
                let message = format!(
                    "Skipped {} invalid IP addresses when mirroring to EndpointSlices",
                    mirror.invalid
                );
                self.events.warning(&about, "InvalidIPAddress", message);
            }
            if mirror.skipped > mirror.invalid {
                let message = format!(
                    "A max of {MAX} addresses can be mirrored to EndpointSlices per Endpoints subset. {} addresses were skipped",
                    mirror.skipped
                );
                self.events.warning(&about, "TooManyAddressesToMirror", message);
            }
        }
        scope.apply(&*self.client, key, mirror.plan, &self.writes).await?;
        Ok(None)
    }
}
