//! The Job controller.

mod failure;
mod model;
mod orphans;
mod plan;
pub(crate) mod ttl;

use crate::Context;
use crate::objects::{controller_reference, reference};
use crate::podwriter::PodWriter;
use crate::reconcile::{record_events, work_with};
use crate::runtime::{
    CACHE_RETRY, Key, ObservedWrites, Outcome, Queue, enqueue, enqueue_controllers, enqueue_objects,
};
use crate::selectors::{Selectors, selector};
use failure::Failures;
use futures::future::join_all;
use jiff::Timestamp;
use model::{FINALIZER, Job};
use parking_lot::Mutex;
use plan::{BURST, Input, Plan, plan};
use serde_json::{Value, json};
use skep_client::{Informer, WriteOptions, typed};
use skep_object::{LabelSelector, Object, Status};
use skep_views::collections::JOBS;
use skep_views::{PodObject, View};
use std::collections::HashMap;
use std::sync::Arc;

const API_VERSION: &str = "batch/v1";
const KIND: &str = "Job";

struct Controller {
    jobs: Informer,
    pods: Informer,
    writer: PodWriter,
    writes: ObservedWrites,
    /// Failures of Jobs that have not finished.
    failures: Mutex<HashMap<Key, Failures>>,
}

/// A patch that removes the tracking finalizer.
fn without_finalizer() -> Value {
    json!({"metadata": {"$deleteFromPrimitiveList/finalizers": [FINALIZER]}})
}

/// Starts the controller, and the one for orphaned pods.
pub(crate) fn start(context: &Context) {
    let controller = Arc::new(Controller {
        jobs: context.informers.of(&JOBS),
        pods: context.informers.pods.clone(),
        writer: PodWriter::new(context.client("job-controller"), "job-controller"),
        writes: ObservedWrites::default(),
        failures: Mutex::default(),
    });
    let queue = Queue::default();
    enqueue_objects(&controller.jobs, &queue);
    enqueue_controllers(&controller.pods, &queue, KIND);
    let selectors = Selectors::follow(&controller.jobs, selector);
    enqueue(&controller.pods, &queue, move |change| selectors.adopters(change));
    work_with("job", &queue, 5, &controller, |it, key| async move { it.reconcile(&key).await });
    orphans::start(controller);
}

impl Controller {
    async fn reconcile(&self, key: &Key) -> Outcome {
        if !self.writer.writes.observed(key, &self.pods) || !self.writes.observed(key, &self.jobs) {
            return Ok(Some(CACHE_RETRY));
        }
        let known = self.failures.lock().remove(key).unwrap_or_default();
        let Some(object) = self.jobs.get(&key.namespace, &key.name) else { return Ok(None) };
        let view = skep_views::Job::of(&object);
        if view.managed_externally() || view.finished().is_some() {
            return Ok(None);
        }
        let job: Job = typed::decode(&object)?;
        let Some(selector) = LabelSelector::from_structure(Some(&job.spec.selector)) else { return Ok(None) };
        let members = PodObject::all(self.pods.claimable(object.meta(), &selector));
        let mut tree = object.value();
        let plan = plan(&Input {
            job: &job,
            status: &tree["status"],
            selector: &selector,
            pods: &members,
            failures: &known,
            now: Timestamp::now(),
        });
        self.failures.lock().insert(key.clone(), plan.failures.clone());
        let written = tree["status"].take();
        self.apply_plan(key, &object, tree, written, &plan).await?;
        // The next pods are created without a rest.
        Ok(if plan.create.len() == BURST { Some(CACHE_RETRY) } else { plan.requeue_after })
    }

    async fn apply_plan(
        &self,
        key: &Key,
        object: &Object,
        mut tree: Value,
        mut written: Value,
        plan: &Plan,
    ) -> Result<(), Status> {
        let meta = object.meta();
        let about = reference(API_VERSION, KIND, object);
        let owner = controller_reference(API_VERSION, KIND, &meta.name, &meta.uid);
        for name in &plan.adopt {
            let patch = json!({"metadata": {"ownerReferences": [owner], "finalizers": [FINALIZER]}});
            self.writer.patch(key, name, patch).await?;
        }
        for name in &plan.release {
            let mut patch = without_finalizer();
            patch["metadata"]["ownerReferences"] = json!([{"$patch": "delete", "uid": meta.uid}]);
            self.writer.patch(key, name, patch).await?;
        }
        self.untrack(key, &plan.remove_finalizer_first).await?;
        self.writer.delete(key, &about, &plan.delete).await?;
        let created = self.writer.create(key, &about, &plan.create).await;
        // Pods that could not be created are not active.
        let missing = created.as_ref().err().map_or(0, |(missing, _)| i64::try_from(*missing).unwrap_or(0));
        let without_missing = |status: &Value| {
            let mut status = status.clone();
            if let Some(active) = status["active"].as_i64().filter(|_| missing > 0) {
                status["active"] = active.saturating_sub(missing).into();
            }
            status
        };
        if let Some(interim) = &plan.interim_status {
            self.write_status(key, &mut tree, &mut written, without_missing(interim)).await?;
        }
        self.untrack(key, &plan.untrack).await?;
        if plan.adopt.is_empty() {
            self.write_status(key, &mut tree, &mut written, without_missing(&plan.status)).await?;
        }
        record_events(&self.writer.events, &about, &plan.events);
        created.map_err(|(_, status)| status)
    }

    async fn untrack(&self, key: &Key, names: &[String]) -> Result<(), Status> {
        let calls = names.iter().map(|name| self.writer.patch(key, name, without_finalizer()));
        join_all(calls).await.into_iter().collect()
    }

    async fn write_status(
        &self,
        key: &Key,
        tree: &mut Value,
        written: &mut Value,
        status: Value,
    ) -> Result<(), Status> {
        if *written == status {
            return Ok(());
        }
        tree["status"] = status.clone();
        let target = JOBS.item(&key.namespace, &key.name).sub("status");
        match self.writer.client.update(&target, tree.clone(), &WriteOptions::default()).await {
            Ok(job) => {
                self.writes.record(key, job.revision());
                tree["metadata"]["resourceVersion"] = job.revision().to_string().into();
                *written = status;
                Ok(())
            }
            Err(status) if status.is_not_found() => Ok(()),
            Err(status) => Err(status),
        }
    }
}
