//! Combines the metrics of an autoscaler into a replica count, with conditions and events.

use super::calculate::{
    Recommendation, ScaleState, Tolerances, by_average, by_utilization, by_value, by_value_per_pod, sum,
};
use super::limits::History;
use super::model::{Metric, Reading, Scale, Source, Spec, milli};
use super::status::StatusUpdate;
use crate::workload::Selector;
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_object::Quantity;
use skep_object::quantity::QuantityFormat;
use skep_views::pod::FieldRequirement;
use skep_views::{FromTree, PodObject};

/// Default tolerance (`horizontal-pod-autoscaler-tolerance`).
const TOLERANCE: f64 = 0.1;

/// What to do before reading any metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum BoundsCheck {
    /// Scaling is disabled, since another client has scaled the target to zero.
    Disabled,
    /// The replica count is out of bounds: set this one, with the reason.
    Bound(i64, &'static str),
    /// Read the metrics.
    Metrics,
}

/// Compares the current replica count with the bounds. `scaled_to_zero` says whether the autoscaler's last change was to zero.
pub(super) fn check_bounds(spec: &Spec, scale: &Scale, scaled_to_zero: bool) -> BoundsCheck {
    let (current, least) = (scale.replicas, spec.min_replicas.unwrap_or(1));
    if current == 0 && !scaled_to_zero {
        BoundsCheck::Disabled
    } else if current > spec.max_replicas {
        BoundsCheck::Bound(spec.max_replicas, "Current number of replicas above Spec.MaxReplicas")
    } else if current < least {
        BoundsCheck::Bound(least, "Current number of replicas below Spec.MinReplicas")
    } else {
        BoundsCheck::Metrics
    }
}

/// The result of evaluating all metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Decision {
    /// The new replica count; `None` if it cannot be computed.
    pub(super) replicas: Option<i64>,
    /// Why the count changes.
    pub(super) reason: String,
    /// The first error, even if other metrics were valid.
    pub(super) error: Option<String>,
}

/// The inputs of [`decide`].
pub(super) struct Input<'a> {
    pub(super) namespace: &'a str,
    pub(super) spec: &'a Spec,
    pub(super) scale: &'a Scale,
    /// One for each metric of the spec.
    pub(super) readings: Vec<Result<Reading, String>>,
    pub(super) pods: &'a [PodObject],
    pub(super) now: Timestamp,
}

struct Proposal {
    replicas: i64,
    name: String,
    status: Value,
}

/// Why a metric cannot be used.
struct InvalidMetric {
    reason: &'static str,
    /// For the condition and the event.
    message: String,
    /// For the returned error.
    error: String,
}

/// Computes the replica count from the metrics.
pub(super) fn decide(input: Input<'_>, history: &mut History, status: &mut StatusUpdate) -> Decision {
    let spec = input.spec;
    let current = input.scale.replicas;
    let state = ScaleState {
        spec_replicas: current,
        status_replicas: input.scale.status.replicas,
        pods: input.pods,
        now: input.now,
        tolerances: tolerances(spec),
    };
    let (mut best, mut metrics, mut bad) = (None::<Proposal>, Vec::new(), Vec::new());
    for (metric, reading) in spec.metrics.iter().zip(input.readings) {
        match propose(input.namespace, metric, reading, state) {
            Ok(proposal) => {
                metrics.push(proposal.status.clone());
                if best.as_ref().is_none_or(|b| b.replicas == 0 || proposal.replicas > b.replicas) {
                    best = Some(proposal);
                }
            }
            Err(invalid) => {
                metrics.push(json!({"type": ""}));
                status.warn(invalid.reason, &invalid.message);
                bad.push(invalid);
            }
        }
    }
    status.metrics(metrics);
    let error = bad.first().map(|first| {
        let all = spec.metrics.len();
        format!("invalid metrics ({} invalid out of {all}), first error is: {}", bad.len(), first.error)
    });
    let Some(best) = best.filter(|best| bad.is_empty() || best.replicas >= current) else {
        if let Some(first) = bad.first() {
            let message = format!("the HPA was unable to compute the replica count: {}", first.message);
            status.condition("ScalingActive", false, first.reason, &message);
        }
        return Decision { replicas: None, reason: String::new(), error };
    };
    let name = &best.name;
    let message = format!("the HPA was able to successfully calculate a replica count from {name}");
    status.condition("ScalingActive", true, "ValidMetricFound", &message);
    let reason = match best.replicas {
        more if more > current => format!("{name} above target"),
        less if less < current => "All metrics below target".to_owned(),
        _ => String::new(),
    };
    let limited = history.limit(spec, current, best.replicas, input.now);
    status.condition("AbleToScale", true, limited.able.0, limited.able.1);
    status.condition("ScalingLimited", limited.limited.0, limited.limited.1, limited.limited.2);
    Decision { replicas: Some(limited.replicas), reason, error }
}

fn tolerances(spec: &Spec) -> Tolerances {
    let of = |rules: Option<&super::model::Rules>| {
        let configured = rules.and_then(|rules| rules.tolerance.as_deref());
        configured.and_then(|text| Quantity::parse(text).ok()).map_or(TOLERANCE, |quantity| quantity.as_f64())
    };
    let behavior = spec.behavior.as_ref();
    Tolerances {
        down: of(behavior.and_then(|b| b.scale_down.as_ref())),
        up: of(behavior.and_then(|b| b.scale_up.as_ref())),
    }
}

fn propose(
    namespace: &str,
    metric: &Metric,
    reading: Result<Reading, String>,
    state: ScaleState<'_>,
) -> Result<Proposal, InvalidMetric> {
    let source = |source: &Option<Source>| source.clone().unwrap_or_default();
    match metric.kind.as_str() {
        "Resource" => resource(source(&metric.resource), reading, state, false),
        "ContainerResource" => resource(source(&metric.container_resource), reading, state, true),
        "Pods" => pods(&source(&metric.pods), reading, state),
        "Object" => object(namespace, &source(&metric.object), reading, state),
        "External" => external(namespace, &source(&metric.external), reading, state),
        other => {
            let error = format!("unknown metric source type {other:?}");
            Err(InvalidMetric { reason: "InvalidMetricSourceType", message: error.clone(), error })
        }
    }
}

fn samples(reading: Reading) -> super::model::Samples {
    match reading {
        Reading::Pods(samples) => samples,
        Reading::Values(_) => super::model::Samples::new(),
    }
}

fn resource(
    source: Source,
    reading: Result<Reading, String>,
    state: ScaleState<'_>,
    container: bool,
) -> Result<Proposal, InvalidMetric> {
    let name = &source.name;
    let (reason, kind, key) = match container {
        false => ("FailedGetResourceMetric", "Resource", "resource"),
        true => ("FailedGetContainerResourceMetric", "ContainerResource", "containerResource"),
    };
    let invalid = |message: String| {
        let error = match container {
            false => format!("failed to get {name} resource metric value: {message}"),
            true => format!("failed to get {} container metric value: {message}", source.container),
        };
        InvalidMetric { reason, message, error }
    };
    let (answer, label, current) = if let Some(target) = &source.target.average_value {
        let answer = reading
            .and_then(|reading| by_average(state, milli(target), name, samples(reading)))
            .map_err(|error| invalid(format!("failed to get {name} usage: {error}")))?;
        (answer, format!("{name} resource"), json!({"averageValue": quantity(name, answer.usage)}))
    } else if let Some(target) = source.target.average_utilization {
        let answer = reading
            .map_err(|error| format!("unable to get metrics for resource {name}: {error}"))
            .and_then(|reading| by_utilization(state, target, name, &source.container, samples(reading)))
            .map_err(|error| invalid(format!("failed to get {name} utilization: {error}")))?;
        let of = if container { "container resource" } else { "resource" };
        let current =
            json!({"averageUtilization": answer.utilization, "averageValue": quantity(name, answer.usage)});
        (answer, format!("{name} {of} utilization (percentage of request)"), current)
    } else {
        return Err(invalid(
            "invalid resource metric source: neither an average utilization target nor an average value (usage) target was set"
                .into(),
        ));
    };
    let mut status = json!({"name": name, "current": current});
    if container {
        status["container"] = source.container.as_str().into();
    }
    Ok(Proposal { replicas: answer.replicas, name: label, status: json!({"type": kind, key: status}) })
}

fn pods(
    source: &Source,
    reading: Result<Reading, String>,
    state: ScaleState<'_>,
) -> Result<Proposal, InvalidMetric> {
    let name = &source.metric.name;
    let target = milli(source.target.average_value.as_deref().unwrap_or_default());
    let answer = reading
        .map_err(|error| format!("unable to get metric {name}: {error}"))
        .and_then(|reading| by_average(state, target, "", samples(reading)))
        .map_err(|message| {
            let error = format!("failed to get pods metric value: {message}");
            InvalidMetric { reason: "FailedGetPodsMetric", message, error }
        })?;
    Ok(value_proposal("Pods", "pods", source, answer, "averageValue", format!("pods metric {name}")))
}

fn object(
    namespace: &str,
    source: &Source,
    reading: Result<Reading, String>,
    state: ScaleState<'_>,
) -> Result<Proposal, InvalidMetric> {
    let name = &source.metric.name;
    let described = &source.described_object;
    let invalid = |message: String, error: String| InvalidMetric {
        reason: "FailedGetObjectMetric",
        error: format!("failed to get object metric value: {error}"),
        message,
    };
    let usage = reading.map(|reading| sum(&reading)).map_err(|error| {
        let at = format!("{} {namespace}/{}", described.kind, described.name);
        format!("unable to get metric {name}: {error} on {at}")
    });
    if let Some(target) = &source.target.value {
        let answer = usage
            .and_then(|usage| by_value(state, milli(target), usage))
            .map_err(|error| invalid(error.clone(), error))?;
        let label = format!("{} metric {name}", described.kind);
        return Ok(value_proposal("Object", "object", source, answer, "value", label));
    }
    if let Some(target) = &source.target.average_value {
        let usage = usage.map_err(|error| {
            invalid(error.clone(), format!("failed to get {name} object metric: {error}"))
        })?;
        let answer = by_value_per_pod(state, milli(target), usage);
        let label = format!("external metric {name}({})", selector(&source.metric.selector));
        return Ok(value_proposal("Object", "object", source, answer, "averageValue", label));
    }
    let error = "invalid object metric source: neither a value target nor an average value target was set";
    Err(invalid(error.into(), error.into()))
}

fn external(
    namespace: &str,
    source: &Source,
    reading: Result<Reading, String>,
    state: ScaleState<'_>,
) -> Result<Proposal, InvalidMetric> {
    let name = &source.metric.name;
    let selector = selector(&source.metric.selector);
    let invalid = |message: String, error: String| InvalidMetric {
        reason: "FailedGetExternalMetric",
        error: format!("failed to get {name} external metric value: {error}"),
        message,
    };
    let usage = reading
        .map(|reading| sum(&reading))
        .map_err(|error| format!("unable to get external metric {namespace}/{name}/{selector}: {error}"));
    let label = format!("external metric {name}({selector})");
    if let Some(target) = &source.target.average_value {
        let usage = usage.map_err(|error| {
            invalid(error.clone(), format!("failed to get {name} external metric: {error}"))
        })?;
        let answer = by_value_per_pod(state, milli(target), usage);
        return Ok(value_proposal("External", "external", source, answer, "averageValue", label));
    }
    if let Some(target) = &source.target.value {
        let answer = usage.and_then(|usage| by_value(state, milli(target), usage)).map_err(|error| {
            invalid(error.clone(), format!("failed to get external metric {name}: {error}"))
        })?;
        return Ok(value_proposal("External", "external", source, answer, "value", label));
    }
    let error = "invalid external metric source: neither a value target nor an average value target was set";
    Err(invalid(error.into(), error.into()))
}

fn value_proposal(
    kind: &str,
    key: &str,
    source: &Source,
    answer: Recommendation,
    form: &str,
    name: String,
) -> Proposal {
    let mut status =
        json!({"metric": source.metric, "current": {form: Quantity::from_milli(answer.usage).to_string()}});
    if !source.described_object.tree.is_null() {
        status["describedObject"] = source.described_object.tree.clone();
    }
    Proposal { replicas: answer.replicas, name, status: json!({"type": kind, key: status}) }
}

/// A quantity as metrics servers write it: memory with binary suffixes.
fn quantity(resource: &str, milli: i64) -> String {
    let whole = milli / 1000 + i64::from(milli % 1000 > 0);
    if resource == "memory" && whole >= 1024 {
        Quantity::new(whole, QuantityFormat::BinarySi).to_string()
    } else {
        Quantity::from_milli(milli).to_string()
    }
}

/// A selector as upstream's messages print it.
fn selector(value: &Value) -> String {
    let Some(selector) = Option::<Selector>::from_tree(value) else { return "nil".into() };
    let labels: String =
        selector.match_labels.iter().map(|(key, value)| format!("{key}: {value},")).collect();
    let row = |FieldRequirement { key, operator, values }: &FieldRequirement| {
        format!("LabelSelectorRequirement{{Key:{key},Operator:{operator},Values:[{}],}},", values.join(" "))
    };
    let rows: String = selector.match_expressions.iter().map(row).collect();
    format!(
        "&LabelSelector{{MatchLabels:map[string]string{{{labels}}},MatchExpressions:[]LabelSelectorRequirement{{{rows}}},}}"
    )
}

#[cfg(test)]
mod tests;
