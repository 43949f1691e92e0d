//! The replica count for one metric, by upstream's documented algorithm. Pure: no clock or I/O.

use super::model::{Reading, Sample, Samples};
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use skep_object::Quantity;
use skep_object::pod::amounts::{Part, effective};
use skep_views::pod::Container;
use skep_views::{ConditionStatus, PodObject, PodPhase, TextMap};
use std::collections::{BTreeMap, BTreeSet};

/// CPU samples of pods that started less than this ago may be dominated by startup (`cpuInitializationPeriod`).
const STARTING: SignedDuration = SignedDuration::from_mins(5);
/// A pod that became unready within this time after its start counts as never ready (`delayOfInitialReadinessStatus`).
const FIRST_READY: SignedDuration = SignedDuration::from_secs(30);
const CPU: &str = "cpu";

/// The relative deviation from the target that causes no scaling.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Tolerances {
    pub(super) down: f64,
    pub(super) up: f64,
}

impl Tolerances {
    fn within(self, ratio: f64) -> bool {
        1.0 - self.down <= ratio && ratio <= 1.0 + self.up
    }
}

/// The target's state, as far as the calculation needs it.
#[derive(Clone, Copy, Debug)]
pub(super) struct ScaleState<'a> {
    /// `spec.replicas` of the target's scale.
    pub(super) spec_replicas: i64,
    /// `status.replicas` of the target's scale.
    pub(super) status_replicas: i64,
    pub(super) pods: &'a [PodObject],
    pub(super) now: Timestamp,
    pub(super) tolerances: Tolerances,
}

/// The replica count that a metric calls for, and the metric's current value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Recommendation {
    pub(super) replicas: i64,
    /// The average over pods, or the value, in thousandths.
    pub(super) usage: i64,
    /// Utilization in percent of the requests, if the target is a utilization.
    pub(super) utilization: i64,
}

/// The replica count for a resource metric with a utilization target.
pub(super) fn by_utilization(
    state: ScaleState<'_>,
    target: i64,
    resource: &str,
    container: &str,
    samples: Samples,
) -> Result<Recommendation, String> {
    let groups = PodGroups::of(state, samples, resource)?;
    let requests = requests(state.pods, container, resource)?;
    let ratio = |samples: &Samples| utilization_ratio(samples, &requests, target);
    let missing = |name: &str, down: bool| match down {
        // When scaling down, a pod without metrics counts as using its request, or the target if that is higher.
        true => requests.get(name).copied().unwrap_or(0).saturating_mul(target.max(100)) / 100,
        false => 0,
    };
    groups.decide(state, ratio, missing)
}

/// The replica count for an average value per pod. `resource` is empty for custom metrics.
pub(super) fn by_average(
    state: ScaleState<'_>,
    target: i64,
    resource: &str,
    samples: Samples,
) -> Result<Recommendation, String> {
    let groups = PodGroups::of(state, samples, resource)?;
    let ratio = |samples: &Samples| {
        let total = samples.values().fold(0, |sum: i64, sample| sum.saturating_add(sample.value));
        let usage = total / i64::try_from(samples.len().max(1)).unwrap_or(1);
        Ok((usage as f64 / target as f64, Recommendation { usage, ..Recommendation::default() }))
    };
    groups.decide(state, ratio, |_, down| if down { target } else { 0 })
}

/// The replica count for one value that all pods share.
pub(super) fn by_value(state: ScaleState<'_>, target: i64, usage: i64) -> Result<Recommendation, String> {
    let ratio = usage as f64 / target as f64;
    let replicas = if state.spec_replicas == 0 {
        ceil(ratio)
    } else if state.tolerances.within(ratio) {
        state.spec_replicas
    } else {
        if state.pods.is_empty() {
            return Err("unable to calculate ready pods: no pods returned by selector while calculating replica count".into());
        }
        let ready =
            state.pods.iter().filter(|pod| pod.status.phase == PodPhase::Running && pod.is_ready()).count();
        ceil(ratio * ready as f64)
    };
    Ok(Recommendation { replicas, usage, utilization: 0 })
}

/// The replica count for a value that is divided by the number of pods.
pub(super) fn by_value_per_pod(state: ScaleState<'_>, target: i64, usage: i64) -> Recommendation {
    let current_replicas = state.status_replicas as f64;
    let ratio = usage as f64 / (target as f64 * current_replicas);
    let replicas = if state.tolerances.within(ratio) {
        state.status_replicas
    } else {
        ceil(usage as f64 / target as f64)
    };
    // Without pods, the whole value is reported.
    let average = usage as f64 / current_replicas.max(1.0);
    Recommendation { replicas, usage: average.ceil() as i64, utilization: 0 }
}

/// The saturating sum of all values.
pub(super) fn sum(reading: &Reading) -> i64 {
    match reading {
        Reading::Values(values) => values.iter().fold(0, |sum: i64, value| sum.saturating_add(*value)),
        Reading::Pods(samples) => samples.values().fold(0, |sum: i64, s| sum.saturating_add(s.value)),
    }
}

/// Rounds up, within the range of the API's field.
fn ceil(number: f64) -> i64 {
    (number.ceil() as i64).clamp(0, i32::MAX.into())
}

/// Pods grouped by the state of their metrics (upstream's `groupPods`).
struct PodGroups {
    /// Samples of the pods that are counted.
    samples: Samples,
    ready: i64,
    unready: BTreeSet<String>,
    missing: BTreeSet<String>,
}

impl PodGroups {
    fn of(state: ScaleState<'_>, mut samples: Samples, resource: &str) -> Result<Self, String> {
        if state.pods.is_empty() {
            return Err("no pods returned by selector while calculating replica count".into());
        }
        let (mut ready, mut unready, mut missing) = (0, BTreeSet::new(), BTreeSet::new());
        for pod in state.pods {
            let name = pod.meta().name.to_string();
            if pod.meta().deleting() || pod.status.phase == PodPhase::Failed {
                samples.remove(&name);
            } else if pod.status.phase == PodPhase::Pending {
                unready.insert(name);
            } else {
                match samples.get(&name) {
                    None => {
                        missing.insert(name);
                    }
                    Some(sample) if resource == CPU && starting(pod, sample, state.now) => {
                        unready.insert(name);
                    }
                    Some(_) => ready += 1,
                }
            }
        }
        samples.retain(|name, _| !unready.contains(name));
        if samples.is_empty() {
            return Err("did not receive metrics for targeted pods (pods might be unready)".into());
        }
        Ok(PodGroups { samples, ready, unready, missing })
    }

    /// `ratio` computes the ratio of usage to target. `missing` returns the value assumed for a pod without metrics; its second
    /// argument says whether the target is scaled down.
    fn decide(
        mut self,
        state: ScaleState<'_>,
        ratio: impl Fn(&Samples) -> Result<(f64, Recommendation), String>,
        missing: impl Fn(&str, bool) -> i64,
    ) -> Result<Recommendation, String> {
        let (first, answer) = ratio(&self.samples)?;
        let unchanged = Recommendation { replicas: state.spec_replicas, ..answer };
        let up_with_unready = !self.unready.is_empty() && first > 1.0;
        if !up_with_unready && self.missing.is_empty() {
            let replicas = if state.tolerances.within(first) {
                state.spec_replicas
            } else {
                ceil(first * self.ready as f64)
            };
            return Ok(Recommendation { replicas, ..answer });
        }
        let sample = |value: i64| Sample { value, at: state.now, window: SignedDuration::ZERO };
        // Assume the values for missing metrics that dampen the change.
        let down = first < 1.0;
        if down || first > 1.0 {
            for name in &self.missing {
                self.samples.insert(name.clone(), sample(missing(name, down)));
            }
        }
        if up_with_unready {
            for name in &self.unready {
                self.samples.insert(name.clone(), sample(0));
            }
        }
        let (second, _) = ratio(&self.samples)?;
        let direction_changed = (first < 1.0 && second > 1.0) || (first > 1.0 && second < 1.0);
        if state.tolerances.within(second) || direction_changed {
            return Ok(unchanged);
        }
        let replicas = ceil(second * self.samples.len() as f64);
        let wrong_direction = (second < 1.0 && replicas > state.spec_replicas)
            || (second > 1.0 && replicas < state.spec_replicas);
        Ok(if wrong_direction { unchanged } else { Recommendation { replicas, ..answer } })
    }
}

/// Whether the CPU usage of a pod may still include its startup.
fn starting(pod: &PodObject, sample: &Sample, now: Timestamp) -> bool {
    let Some((condition, start)) = pod.ready_condition().zip(pod.status.start_time) else { return true };
    let unready = condition.status == ConditionStatus::False;
    let changed = condition.last_transition_time.unwrap_or(Timestamp::UNIX_EPOCH);
    if start.saturating_add(STARTING).is_ok_and(|until| until > now) {
        unready || changed.saturating_add(sample.window).is_ok_and(|from| sample.at < from)
    } else {
        unready && start.saturating_add(FIRST_READY).is_ok_and(|until| until > changed)
    }
}

fn utilization_ratio(
    samples: &Samples,
    requests: &BTreeMap<String, i64>,
    target: i64,
) -> Result<(f64, Recommendation), String> {
    let known = samples.iter().filter_map(|(name, sample)| Some((sample.value, *requests.get(name)?)));
    let (mut used, mut requested, mut number) = (0i64, 0i64, 0i64);
    for (value, request) in known {
        used = used.saturating_add(value);
        requested = requested.saturating_add(request);
        number += 1;
    }
    if requested == 0 {
        return Err("no metrics returned matched known pods".into());
    }
    let utilization = used.saturating_mul(100) / requested;
    Ok((
        utilization as f64 / target as f64,
        Recommendation { replicas: 0, usage: used / number.max(1), utilization },
    ))
}

/// A pod with only the fields from which its effective requests follow.
fn requests_tree(pod: &PodObject) -> Value {
    let container = |one: &Container| {
        let resources = json!({"requests": one.requests});
        json!({"name": one.name, "restartPolicy": one.restart_policy, "resources": resources})
    };
    let all = |containers: &[Container]| containers.iter().map(container).collect::<Value>();
    let spec = &pod.spec;
    json!({"spec": {
        "containers": all(&spec.containers), "initContainers": all(&spec.init_containers),
        "resources": {"requests": spec.requests}, "overhead": spec.overhead,
    }})
}

/// The requests of each pod, in thousandths.
fn requests(pods: &[PodObject], container: &str, resource: &str) -> Result<BTreeMap<String, i64>, String> {
    let amount =
        |map: &TextMap| map.get(resource).map(|text| Quantity::parse(text).unwrap_or_default().milli_value());
    let of = |pod: &PodObject| -> Result<i64, String> {
        let name = &pod.meta().name;
        let pod_level = &pod.spec.requests;
        if container.is_empty() && !pod_level.is_empty() {
            // Resources without a pod-level request count with the sum of the containers.
            let whole = effective(&requests_tree(pod), Part::Requests);
            let requested = whole.get(resource).map(Quantity::milli_value);
            return requested
                .ok_or_else(|| format!("missing pod-level request for {resource} in Pod {name}"));
        }
        let mut sum = 0i64;
        for one in pod.long_running().filter(|one| container.is_empty() || one.name == container) {
            let requested = amount(&one.requests).ok_or_else(|| {
                format!("missing request for {resource} in container {} of Pod {name}", one.name)
            })?;
            if !container.is_empty() {
                return Ok(requested);
            }
            sum = sum.saturating_add(requested);
        }
        if container.is_empty() {
            Ok(sum)
        } else {
            Err(format!("container {container} not found in Pod {name}"))
        }
    };
    pods.iter().map(|pod| Ok((pod.meta().name.to_string(), of(pod)?))).collect()
}

#[cfg(test)]
mod tests;
