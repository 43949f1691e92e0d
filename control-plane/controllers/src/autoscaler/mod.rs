//! The HorizontalPodAutoscaler controller.

mod calculate;
mod limits;
mod metrics;
mod model;
mod plan;
mod status;

use crate::objects::reference;
use crate::reconcile::{record_events, work_with};
use crate::runtime::{Key, Outcome, Queue, enqueue};
use crate::{Context, ManagedResource};
use jiff::Timestamp;
use limits::History;
use metrics::Metrics;
use model::{Autoscaler, Scale, Spec};
use parking_lot::Mutex;
use plan::{BoundsCheck, Input, check_bounds, decide};
use skep_client::{Change, Client, Collection, Informer, Recorder, Target, WriteOptions, typed};
use skep_object::{GroupVersion, LabelSelector, Object, Status};
use skep_views::PodObject;
use skep_views::collections::HORIZONTAL_POD_AUTOSCALERS;
use status::StatusUpdate;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Retries of a scale update after conflicts.
const MAX_CONFLICTS: usize = 5;

struct Controller {
    client: Arc<dyn Client>,
    events: Recorder,
    autoscalers: Informer,
    pods: Informer,
    resources: watch::Receiver<Vec<ManagedResource>>,
    /// Interval between reconciles of an autoscaler.
    period: Duration,
    histories: Mutex<HashMap<Key, History>>,
    selectors: Arc<PodSelectors>,
}

/// Pod selector of each autoscaler's target.
type PodSelectors = Mutex<BTreeMap<Key, LabelSelector>>;

/// Starts the controller.
pub(crate) fn start(context: &Context) {
    let client = context.client("horizontal-pod-autoscaler");
    let period = context.config.autoscaler_period;
    let controller = Arc::new(Controller {
        events: Recorder::start(client.clone(), "horizontal-pod-autoscaler", ""),
        client,
        autoscalers: context.informers.of(&HORIZONTAL_POD_AUTOSCALERS),
        pods: context.informers.pods.clone(),
        resources: context.config.resources.clone(),
        period,
        histories: Mutex::default(),
        selectors: Arc::default(),
    });
    let queue = Queue::default();
    let (later, selectors) = (queue.clone(), controller.selectors.clone());
    // Every reconcile, including the first, is one period after the last change or reconcile.
    enqueue(&controller.autoscalers, &queue, move |change| {
        forget_deleted(&selectors, change);
        if let Some(object) = change.latest() {
            later.add_after(Key::of(object), period);
        }
        Vec::new()
    });
    work_with("horizontalpodautoscaler", &queue, 5, &controller, |it, key| async move {
        it.reconcile(&key).await
    });
}

/// Forgets the pods of a deleted autoscaler at once: another one that selects them continues then.
fn forget_deleted(selectors: &PodSelectors, change: &Change) {
    if let (Some(deleted), None) = (&change.old, &change.new) {
        selectors.lock().remove(&Key::of(deleted));
    }
}

/// Why the scale of a target cannot be read, worded as upstream's.
struct ScaleError(String);

impl From<Status> for ScaleError {
    fn from(status: Status) -> Self {
        ScaleError(status.message)
    }
}

impl Controller {
    async fn reconcile(&self, key: &Key) -> Outcome {
        let Some(mut object) = self.autoscalers.get(&key.namespace, &key.name) else {
            self.histories.lock().remove(key);
            self.selectors.lock().remove(key);
            return Ok(None);
        };
        let autoscaler: Autoscaler = typed::decode(&object)?;
        let mut update = StatusUpdate::new(&object.value(), Timestamp::now());
        self.scale_target(&mut object, &autoscaler.spec, &mut update).await;
        let about = reference("autoscaling/v2", "HorizontalPodAutoscaler", &object);
        if let Err(status) = self.write(&mut object, &update).await
            && !status.is_not_found()
        {
            self.events.warning(&about, "FailedUpdateStatus", status.message);
        }
        record_events(&self.events, &about, &update.events);
        Ok(Some(self.period))
    }

    /// Writes the status if it has changed; `object` becomes the written version.
    async fn write(&self, object: &mut Arc<Object>, update: &StatusUpdate) -> Result<(), Status> {
        let Some(tree) = update.written(&object.value()) else { return Ok(()) };
        let target =
            HORIZONTAL_POD_AUTOSCALERS.item(&object.meta().namespace, &object.meta().name).sub("status");
        *object = self.client.update(&target, tree, &WriteOptions::default()).await?;
        Ok(())
    }

    /// Computes the replica count and scales the target; conditions and events are added to `update`.
    async fn scale_target(&self, object: &mut Arc<Object>, spec: &Spec, update: &mut StatusUpdate) {
        let key = &Key::of(object);
        let (target, scale) = match self.scale(key, spec).await {
            Ok(found) => found,
            Err(ScaleError(why)) => {
                update.warn("FailedGetScale", &why);
                let message =
                    format!("the HPA controller was unable to get the target's current scale: {why}");
                return update.condition("AbleToScale", false, "FailedGetScale", &message);
            }
        };
        let message = "the HPA controller was able to get the target's current scale";
        update.condition("AbleToScale", true, "SucceededGetScale", message);
        let now = Timestamp::now();
        let current = scale.replicas;
        self.histories.lock().entry(key.clone()).or_default().begin(current, now);
        if update.is_scaled_to_zero() {
            // If another client has scaled the target up, its next change to zero has to last.
            update.scaled_to_zero(current == 0);
        }
        let (desired, reason) = match check_bounds(spec, &scale, update.is_scaled_to_zero()) {
            BoundsCheck::Disabled => {
                let message = "scaling is disabled since the replica count of the target is zero";
                update.condition("ScalingActive", false, "ScalingDisabled", message);
                update.metrics(Vec::new());
                (current, String::new())
            }
            BoundsCheck::Bound(replicas, reason) => {
                update.metrics(Vec::new());
                (replicas, reason.to_owned())
            }
            BoundsCheck::Metrics => match self.by_metrics(key, spec, &scale, update).await {
                Ok(found) => found,
                Err(why) => {
                    update.replicas(current, None);
                    return update.warn("FailedComputeMetricsReplicas", &why);
                }
            },
        };
        if desired != current {
            let rescaled = async {
                if desired == 0 {
                    // Written first: a target that reached zero without this condition would stay there.
                    update.scaled_to_zero(true);
                    update.replicas(current, None);
                    self.write(object, update).await?;
                }
                self.rescale(&target, desired).await
            };
            match rescaled.await {
                Ok(()) => {
                    update.scaled_to_zero(desired == 0);
                    let message =
                        format!("the HPA controller was able to update the target scale to {desired}");
                    update.condition("AbleToScale", true, "SucceededRescale", &message);
                    let message = format!("New size: {desired}; reason: {reason}");
                    update.events.push((false, "SuccessfulRescale", message));
                    let mut histories = self.histories.lock();
                    histories.entry(key.clone()).or_default().scaled(
                        spec.behavior.as_ref(),
                        current,
                        desired,
                        now,
                    );
                    update.scaled();
                }
                Err(status) => {
                    let why = status.message;
                    update.warn(
                        "FailedRescale",
                        &format!("New size: {desired}; reason: {reason}; error: {why}"),
                    );
                    let message = format!("the HPA controller was unable to update the target scale: {why}");
                    update.condition("AbleToScale", false, "FailedUpdateScale", &message);
                    return update.replicas(current, None);
                }
            }
        }
        update.replicas(current, Some(desired));
    }

    /// The replica count by metrics, with the reason.
    async fn by_metrics(
        &self,
        key: &Key,
        spec: &Spec,
        scale: &Scale,
        update: &mut StatusUpdate,
    ) -> Result<(i64, String), String> {
        // Without pods, earlier values say nothing.
        update.metrics(Vec::new());
        let pods = self.candidate_pods(key, scale, update)?;
        let resources = self.resources.borrow().clone();
        let mut metrics = Metrics {
            client: &*self.client,
            resources: &resources,
            namespace: &key.namespace,
            selector: &scale.status.selector,
            pod_metrics: None,
        };
        let mut readings = Vec::with_capacity(spec.metrics.len());
        for metric in &spec.metrics {
            readings.push(metrics.read(metric).await);
        }
        let input =
            Input { namespace: &key.namespace, spec, scale, readings, pods: &pods, now: Timestamp::now() };
        let decision = decide(input, self.histories.lock().entry(key.clone()).or_default(), update);
        match (decision.replicas, decision.error) {
            (Some(replicas), _) => Ok((replicas, decision.reason)),
            (None, why) => Err(why.unwrap_or_default()),
        }
    }

    /// The pods of the target; an error if another autoscaler selects them too.
    fn candidate_pods(
        &self,
        key: &Key,
        scale: &Scale,
        update: &mut StatusUpdate,
    ) -> Result<Vec<PodObject>, String> {
        let text = &scale.status.selector;
        if text.is_empty() {
            let why = "selector is required";
            update.warn("SelectorRequired", why);
            let message = "the HPA target's scale is missing a selector";
            update.condition("ScalingActive", false, "InvalidSelector", message);
            return Err(why.into());
        }
        let selector = LabelSelector::parse(text).map_err(|error| {
            let why =
                format!("couldn't convert selector into a corresponding internal selector object: {error}");
            update.warn("InvalidSelector", &why);
            update.condition("ScalingActive", false, "InvalidSelector", &why);
            why
        })?;
        let own = self.pods.selected(&key.namespace, &selector);
        // The pods of a ReplicaSet have the same labels.
        let mut labels: Vec<_> = own.iter().map(|pod| &pod.meta().labels).collect();
        labels.dedup();
        let mut selectors = self.selectors.lock();
        selectors.insert(key.clone(), selector);
        let all: Vec<String> = selectors
            .range(Key::new(&key.namespace, "")..)
            .take_while(|(other, _)| other.namespace == key.namespace)
            .filter(|(_, selector)| labels.iter().any(|labels| selector.matches(labels)))
            .map(|(key, _)| format!("{}/{}", key.namespace, key.name))
            .collect();
        if all.len() > 1 {
            let why = format!("pods by selector {text} are controlled by multiple HPAs: [{}]", all.join(" "));
            update.warn("AmbiguousSelector", &why);
            update.condition("ScalingActive", false, "AmbiguousSelector", &why);
            return Err(why);
        }
        Ok(PodObject::all(own))
    }

    /// Reads the scale of the target from the first resource with its kind and group that serves one.
    async fn scale(&self, key: &Key, spec: &Spec) -> Result<(Target, Scale), ScaleError> {
        let target_ref = &spec.scale_target_ref;
        let group = GroupVersion::parse(&target_ref.api_version).group;
        let of_kind = |row: &&ManagedResource| row.kind.kind == *target_ref.kind && row.kind.group == group;
        let found: Vec<Collection> =
            self.resources.borrow().iter().filter(of_kind).map(|row| row.collection.clone()).collect();
        let mut why = None;
        for collection in found {
            let target = collection.item(&key.namespace, &target_ref.name).sub("scale");
            match self.client.get(&target).await {
                Ok(scale) => return Ok((target, typed::decode(&scale)?)),
                Err(status) => {
                    why.get_or_insert(status);
                }
            }
        }
        let none = || ScaleError(format!("no matches for kind {:?} in group {group:?}", target_ref.kind));
        Err(why.map_or_else(none, ScaleError::from))
    }

    async fn rescale(&self, target: &Target, replicas: i64) -> Result<(), Status> {
        let mut conflicts = 0;
        loop {
            let mut scale = self.client.get(target).await?.value();
            scale["spec"]["replicas"] = replicas.into();
            match self.client.update(target, scale, &WriteOptions::default()).await {
                Err(status) if status.is_conflict() && conflicts < MAX_CONFLICTS => conflicts += 1,
                answer => return answer.map(|_| ()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Api;
    use serde_json::{Value, json};

    async fn controller(api: &Arc<Api>) -> Controller {
        Controller {
            client: api.clone(),
            events: Recorder::start(api.clone(), "test", ""),
            autoscalers: api.informer("autoscalers").await,
            pods: api.informer("pods").await,
            resources: watch::channel(Vec::new()).1,
            period: Duration::ZERO,
            histories: Mutex::default(),
            selectors: Arc::default(),
        }
    }

    #[tokio::test]
    async fn an_autoscaler_continues_when_another_one_of_its_pods_is_deleted() {
        let api = Api::start();
        api.put("pods", json!({"metadata": {"name": "p", "namespace": "d", "labels": {"app": "web"}}}));
        let other = api.put("autoscalers", json!({"metadata": {"name": "other", "namespace": "d"}}));
        let controller = controller(&api).await;
        let mut scale = Scale::default();
        scale.status.selector = "app=web".to_owned();
        let count = |name: &str| {
            let mut update = StatusUpdate::new(&json!({}), Timestamp::now());
            controller.candidate_pods(&Key::new("d", name), &scale, &mut update).map(|pods| pods.len())
        };
        assert_eq!(count("other"), Ok(1));
        assert!(count("a").is_err_and(|why| why.contains("multiple HPAs: [d/a d/other]")));
        forget_deleted(&controller.selectors, &Change { old: Some(other), new: None });
        assert_eq!(count("a"), Ok(1));
    }

    #[tokio::test]
    async fn earlier_metrics_are_removed_if_the_pods_are_unknown() {
        let controller = controller(&Api::start()).await;
        let object = json!({"status": {"currentReplicas": 1, "currentMetrics": [{"type": "Resource"}]}});
        let mut update = StatusUpdate::new(&object, Timestamp::now());
        let (spec, without_selector) = (Spec::default(), Scale::default());
        let found = controller.by_metrics(&Key::new("d", "a"), &spec, &without_selector, &mut update).await;
        assert_eq!(found.unwrap_err(), "selector is required");
        assert_eq!(update.written(&object).unwrap()["status"]["currentMetrics"], Value::Null);
    }
}
