//! The disruption controller: the status of PodDisruptionBudgets, and clean-up after evictions that were not carried out.

mod plan;
mod scale;

use crate::Context;
use crate::objects::{self, reference};
use crate::reconcile::{StatusWriter, ignore_missing, work_with};
use crate::runtime::{CACHE_RETRY, Key, Outcome, Queue, enqueue, enqueue_objects};
use crate::selectors::{Selectors, selector};
use jiff::Timestamp;
use plan::{Budget, Input, Scales, plan, time_until_stale};
use scale::{ScaleError, ScaleFinder};
use serde_json::json;
use skep_client::{Change, Client, Informer, Patch, Recorder, Reference, WriteOptions, typed};
use skep_object::{LabelSelector, disruption};
use skep_views::PodObject;
use skep_views::collections::{POD_DISRUPTION_BUDGETS, PODS};
use std::sync::Arc;

const CONTROLLER: &str = "disruption-controller";
/// Source of its events.
const COMPONENT: &str = "controllermanager";
const API_VERSION: &str = "policy/v1";
const KIND: &str = "PodDisruptionBudget";

struct Controller {
    client: Arc<dyn Client>,
    budgets: Informer,
    pods: Informer,
    finder: ScaleFinder,
    events: Recorder,
    status: StatusWriter,
}

/// The budgets that select a pod before or after its change. If there are several, a warning says why it cannot be evicted.
fn affected_budgets(change: &Change, budgets: &Selectors, events: &Recorder) -> Vec<Key> {
    let [old, new] = [&change.old, &change.new].map(Option::as_deref);
    let mut affected = new.map_or_else(Vec::new, |pod| budgets.matching(pod));
    if old.map(|pod| &pod.meta().labels) == new.map(|pod| &pod.meta().labels) {
        return affected;
    }
    if let Some(pod) = new.filter(|_| affected.len() > 1) {
        let names: Vec<&str> = affected.iter().map(|budget| budget.name.as_str()).collect();
        let message = format!(
            "The pod matches multiple PodDisruptionBudgets, so it cannot be evicted: {}",
            names.join(", ")
        );
        events.warning(&reference("v1", "Pod", pod), "MultiplePodDisruptionBudgets", message);
    }
    affected.extend(old.map_or_else(Vec::new, |pod| budgets.matching(pod)));
    affected
}

/// Starts the controller.
pub(crate) fn start(context: &Context) {
    let client = context.client(CONTROLLER);
    let controller = Arc::new(Controller {
        status: StatusWriter::new(client.clone(), POD_DISRUPTION_BUDGETS),
        finder: ScaleFinder::new(client.clone(), context),
        events: Recorder::start(client.clone(), COMPONENT, ""),
        client,
        budgets: context.informers.of(&POD_DISRUPTION_BUDGETS),
        pods: context.informers.pods.clone(),
    });
    let queue = Queue::default();
    enqueue_objects(&controller.budgets, &queue);
    let all = Selectors::follow(&controller.budgets, selector);
    let events = controller.events.clone();
    enqueue(&controller.pods, &queue, move |change| affected_budgets(change, &all, &events));
    work_with("disruption", &queue, 2, &controller, |it, key| async move { it.reconcile(&key).await });
    let marked_pods = Queue::default();
    enqueue(&controller.pods, &marked_pods, |change| {
        let pods = change.new.iter().map(|pod| PodObject::new(pod.clone()));
        pods.filter(|pod| time_until_stale(pod, Timestamp::now()).is_some())
            .map(|pod| Key::of(&pod.object))
            .collect()
    });
    work_with("stale-disruption", &marked_pods, 1, &controller, |it, key| async move {
        it.clear_disruption(&key).await
    });
}

impl Controller {
    async fn reconcile(&self, key: &Key) -> Outcome {
        if !self.status.writes.observed(key, &self.budgets) {
            return Ok(Some(CACHE_RETRY));
        }
        let Some(object) = self.budgets.get(&key.namespace, &key.name) else { return Ok(None) };
        let budget: Budget = typed::decode(&object)?;
        let about = reference(API_VERSION, KIND, &object);
        let pods = match LabelSelector::from_structure(Some(&budget.spec.selector)) {
            Some(selector) => PodObject::all(self.pods.selected(&key.namespace, &selector)),
            None => Vec::new(),
        };
        if pods.is_empty() {
            self.events.normal(&about, "NoPods", "No matching pods found");
        }
        let scales = match self.scales(key, &budget, &pods, &about).await {
            Ok(scales) => scales,
            Err(why) => {
                let message = format!("Failed to calculate the number of expected pods: {why}");
                self.events.warning(&about, "CalculateExpectedPodCountFailed", message);
                let failed = disruption::failed(budget.status, &why.to_string(), Timestamp::now());
                return self.status.replace(key, object.value(), failed).await.map(|()| None);
            }
        };
        let plan = plan(&Input { budget: &budget, pods: &pods, scales: &scales, now: Timestamp::now() });
        for name in &plan.not_deleted {
            if let Some(pod) = self.pods.get(&key.namespace, name) {
                let message = format!(
                    "Pod was expected by PDB {}/{} to be deleted but it wasn't",
                    key.namespace, key.name
                );
                self.events.warning(&reference("v1", "Pod", &pod), "NotDeleted", message);
            }
        }
        self.status.replace(key, object.value(), plan.status).await?;
        Ok(plan.requeue_after)
    }

    /// The scales of the pods' controllers, if the budget depends on them.
    async fn scales(
        &self,
        key: &Key,
        budget: &Budget,
        pods: &[PodObject],
        about: &Reference,
    ) -> Result<Scales, ScaleError> {
        if !budget.spec.depends_on_scale() {
            return Ok(Scales::new());
        }
        let (scales, unmanaged) = self.finder.scales(&key.namespace, pods).await?;
        if !unmanaged.is_empty() {
            let message = format!(
                "Pods selected by this PodDisruptionBudget (selector: {}) were found to be unmanaged. As a result, \
                 the status of the PDB cannot be calculated correctly, which may result in undefined behavior. To \
                 account for these pods please set \".spec.minAvailable\" field of the PDB to an integer value.",
                budget.spec.selector
            );
            self.events.warning(about, "UnmanagedPods", message);
        }
        Ok(scales)
    }

    /// Resets the condition `DisruptionTarget` of a pod that was not deleted.
    async fn clear_disruption(&self, key: &Key) -> Outcome {
        let Some(object) = self.pods.get(&key.namespace, &key.name) else { return Ok(None) };
        let pod = PodObject::new(object.clone());
        match time_until_stale(&pod, Timestamp::now()) {
            None => Ok(None),
            Some(left) if !left.is_zero() => Ok(Some(left)),
            Some(_) => {
                let condition = objects::disruption_target(object.meta(), None, Timestamp::now());
                let patch = json!({
                    "metadata": {"uid": object.meta().uid}, "status": {"conditions": [condition]},
                });
                let target = PODS.item(&key.namespace, &key.name).sub("status");
                ignore_missing(
                    self.client.patch(&target, &Patch::Strategic(patch), &WriteOptions::default()).await,
                )
                .map(|()| None)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Api;
    use skep_object::Object;

    #[tokio::test(start_paused = true)]
    async fn a_pod_with_several_budgets_gets_a_warning() {
        let api = Api::start();
        for (name, app) in [("a", "web"), ("b", "web"), ("c", "api")] {
            let spec = json!({"selector": {"matchLabels": {"app": app}}});
            api.put("budgets", json!({"metadata": {"name": name, "namespace": "d"}, "spec": spec}));
        }
        let all = Selectors::follow(&api.informer("budgets").await, selector);
        let recorder = Recorder::start(api.clone(), "test", "");
        let pod = |name: &str, app: &str| {
            let metadata = json!({"name": name, "namespace": "d", "labels": {"app": app}});
            Some(api.put("pods", json!({"metadata": metadata})))
        };
        let affected = |old: Option<Arc<Object>>, new: Option<Arc<Object>>| -> Vec<String> {
            let keys = affected_budgets(&Change { old, new }, &all, &recorder);
            keys.into_iter().map(|key| key.name).collect()
        };
        assert_eq!(affected(None, pod("x", "api")), ["c"]);
        assert_eq!(affected(pod("x", "web"), pod("x", "web")), ["a", "b"], "it has its warning");
        assert_eq!(affected(pod("y", "api"), pod("y", "web")), ["a", "b", "c"]);
        let events = api.events(1).await;
        assert_eq!(events[0]["reason"], "MultiplePodDisruptionBudgets");
        assert_eq!(events[0]["involvedObject"]["name"], "y");
    }
}
