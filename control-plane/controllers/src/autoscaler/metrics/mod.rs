//! Reads metrics from the metrics APIs: resource, custom and external.

use super::model::{Metric, Reading, Sample, Samples, Source, milli};
use crate::ManagedResource;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use skep_client::{Client, Collection, ListOptions};
use skep_object::json::text;
use skep_object::validation::selector;
use skep_object::{GroupVersion, GroupVersionKind, Status};
use std::sync::Arc;

/// Window of samples that do not specify one.
const WINDOW: SignedDuration = SignedDuration::from_mins(1);
/// The group of custom metrics.
const CUSTOM: &str = "custom.metrics.k8s.io";

/// The metrics APIs, for one reconcile of an autoscaler.
pub(super) struct Metrics<'a> {
    pub(super) client: &'a dyn Client,
    pub(super) resources: &'a [ManagedResource],
    pub(super) namespace: &'a str,
    /// The target's pod selector, in query syntax.
    pub(super) selector: &'a str,
    /// The response of the resource metrics API, once requested.
    pub(super) pod_metrics: Option<Result<Vec<Value>, String>>,
}

impl Metrics<'_> {
    /// Reads a metric; the error messages equal upstream's.
    pub(super) async fn read(&mut self, metric: &Metric) -> Result<Reading, String> {
        let none = Source::default();
        match metric.kind.as_str() {
            "Resource" => {
                let source = metric.resource.as_ref().unwrap_or(&none);
                Ok(Reading::Pods(usage(&self.resource().await?, &source.name, "")))
            }
            "ContainerResource" => {
                let source = metric.container_resource.as_ref().unwrap_or(&none);
                Ok(Reading::Pods(usage(&self.resource().await?, &source.name, &source.container)))
            }
            "Pods" => self.custom(metric.pods.as_ref().unwrap_or(&none), None).await,
            "Object" => {
                let source = metric.object.as_ref().unwrap_or(&none);
                self.custom(source, Some(&source.described_object)).await
            }
            "External" => self.external(metric.external.as_ref().unwrap_or(&none)).await,
            _ => Ok(Reading::Values(Vec::new())),
        }
    }

    async fn resource(&mut self) -> Result<Vec<Value>, String> {
        if self.pod_metrics.is_none() {
            let pods = Collection::of("metrics.k8s.io", "v1beta1", "pods").within(self.namespace);
            let answer = self.list(pods, ListOptions::labels(self.selector)).await;
            let unavailable = |status| {
                format!(
                    "unable to fetch metrics from resource metrics API: {}",
                    message(&status, "pods.metrics.k8s.io")
                )
            };
            self.pod_metrics = Some(answer.map_err(unavailable));
        }
        let items = self.pod_metrics.clone().unwrap_or_else(|| Ok(Vec::new()))?;
        if items.is_empty() { Err("no metrics returned from resource metrics API".into()) } else { Ok(items) }
    }

    /// The request for a metric of the target's pods, or of the described object.
    fn custom_request(
        &self,
        source: &Source,
        described: Option<&Value>,
    ) -> Result<(Collection, ListOptions), String> {
        let about = match described.map(|object| (self.plural(object), object)) {
            None => "pods/*".to_owned(),
            // The name is ignored, since an autoscaler must not read metrics of other namespaces.
            Some((plural, _)) if plural == "namespaces" => "metrics".to_owned(),
            Some((plural, object)) => format!("{plural}/{}", text(object, "/name")),
        };
        let mut metrics = Collection::of(CUSTOM, "v1beta2", "").within(self.namespace);
        metrics.resource = format!("{about}/{}", source.metric_name()).into();
        let options = ListOptions {
            metric_label_selector: metric_selector(source)?,
            ..ListOptions::labels(if described.is_none() { self.selector } else { "" })
        };
        Ok((metrics, options))
    }

    /// Reads a metric of the target's pods, or of the described object.
    async fn custom(&self, source: &Source, described: Option<&Value>) -> Result<Reading, String> {
        let (metrics, options) = self.custom_request(source, described)?;
        let failed = |why: String| format!("unable to fetch metrics from custom metrics API: {why}");
        let mut answer = self.list(metrics.clone(), options.clone()).await;
        // The chart of Prometheus Adapter registers only the older version.
        if answer.as_ref().is_err_and(is_unserved) {
            let group_version = GroupVersion::new(CUSTOM, "v1beta1");
            answer = self.list(Collection { group_version, ..metrics }, options).await;
        }
        let items = answer.map_err(|status| {
            failed(match is_unserved(&status) {
                true => "no custom metrics API (custom.metrics.k8s.io) registered".to_owned(),
                false => status.message,
            })
        })?;
        match (items.len(), described) {
            (0, None) => Err("no metrics returned from custom metrics API".into()),
            (_, None) => Ok(Reading::Pods(described_samples(&items))),
            (1, Some(_)) => Ok(Reading::Values(values(&items))),
            (number, Some(_)) => Err(failed(format!(
                "the custom metrics API server returned {number} results when we asked for exactly one"
            ))),
        }
    }

    async fn external(&self, source: &Source) -> Result<Reading, String> {
        let metric = source.metric_name().to_owned();
        let what = format!("{metric}.external.metrics.k8s.io");
        let mut metrics = Collection::of("external.metrics.k8s.io", "v1beta1", "").within(self.namespace);
        metrics.resource = metric.into();
        let options = ListOptions::labels(metric_selector(source)?);
        let items = self.list(metrics, options).await.map_err(|status| {
            format!("unable to fetch metrics from external metrics API: {}", message(&status, &what))
        })?;
        if items.is_empty() {
            return Err("no metrics returned from external metrics API".into());
        }
        Ok(Reading::Values(values(&items)))
    }

    async fn list(&self, collection: Collection, options: ListOptions) -> Result<Vec<Value>, Status> {
        let list = self.client.list(&collection, &options).await?;
        Ok(list.items.iter().map(|item: &Arc<_>| item.value()).collect())
    }

    /// The plural name with its group, such as `services` or `deployments.apps`.
    fn plural(&self, object: &Value) -> String {
        let version = GroupVersion::parse(text(object, "/apiVersion"));
        let gvk =
            GroupVersionKind::new(version.group.clone(), version.version, text(object, "/kind").to_owned());
        let row = self.resources.iter().find(|row| row.kind == gvk);
        let plural = match row {
            Some(row) => row.collection.resource.to_string(),
            None => format!("{}s", text(object, "/kind").to_lowercase()),
        };
        if version.group.is_empty() { plural } else { format!("{plural}.{}", version.group) }
    }
}

/// Whether no server has the API. An adapter that lacks a metric answers with 404, too, but names the metric.
fn is_unserved(status: &Status) -> bool {
    status.is_not_found() && status.message == Status::unknown_path().message
}

/// The message of an error; if the server does not serve the resource at all, it names the resource.
fn message(status: &Status, resource: &str) -> String {
    match is_unserved(status) {
        true => format!("the server could not find the requested resource (get {resource})"),
        false => status.message.clone(),
    }
}

/// The selector of a metric in query syntax; empty without one. Labels are written `key=value`, the only form that some metrics
/// servers read.
fn metric_selector(source: &Source) -> Result<String, String> {
    let text = selector::format(source.metric.get("selector"));
    match text.as_str() {
        "<none>" => Ok(String::new()),
        "<error>" => Err(format!(
            "the selector of metric {} is invalid; correct metric.selector",
            source.metric_name()
        )),
        _ => Ok(text),
    }
}

fn values(items: &[Value]) -> Vec<i64> {
    items.iter().map(|item| milli(text(item, "/value"))).collect()
}

fn described_samples(items: &[Value]) -> Samples {
    let sample = |item: &Value| {
        // The names of the field in v1beta2 and v1beta1.
        let seconds = item["windowSeconds"].as_i64().or(item["window"].as_i64());
        let window = seconds.map_or(WINDOW, SignedDuration::from_secs);
        let at = text(item, "/timestamp").parse().unwrap_or(Timestamp::UNIX_EPOCH);
        (
            text(item, "/describedObject/name").to_owned(),
            Sample { value: milli(text(item, "/value")), at, window },
        )
    };
    items.iter().map(sample).collect()
}

/// Usage of a resource by pod, optionally of one container; pods with incomplete metrics are left out.
fn usage(items: &[Value], resource: &str, container: &str) -> Samples {
    let pod_sample = |item: &Value| {
        let all: Vec<&Value> = item["containers"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|one| container.is_empty() || text(one, "/name") == container)
            .collect();
        let used: Option<Vec<i64>> =
            all.iter().map(|one| Some(milli(one["usage"].get(resource)?.as_str()?))).collect();
        let used = used.filter(|used| !used.is_empty())?;
        let window = text(item, "/window").parse::<SignedDuration>().unwrap_or(WINDOW);
        let at = text(item, "/timestamp").parse().unwrap_or(Timestamp::UNIX_EPOCH);
        let sample = Sample { value: used.into_iter().fold(0, i64::saturating_add), at, window };
        Some((text(item, "/metadata/name").to_owned(), sample))
    };
    items.iter().filter_map(pod_sample).collect()
}

#[cfg(test)]
mod tests;
