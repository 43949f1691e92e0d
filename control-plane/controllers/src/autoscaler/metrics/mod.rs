//! Reads metrics from the metrics APIs: resource, custom and external.

use super::model::{Metric, Reading, Sample, Samples, Source, milli};
use crate::ManagedResource;
use jiff::{SignedDuration, Timestamp};
use skep_client::{Client, Collection, ListOptions};
use skep_object::validation::selector;
use skep_object::{GroupVersion, GroupVersionKind, Status};
use skep_views::{Reference, Text, View, views};
use std::collections::BTreeMap;

/// Window of samples that do not specify one.
const WINDOW: SignedDuration = SignedDuration::from_mins(1);
/// The group of custom metrics.
const CUSTOM: &str = "custom.metrics.k8s.io";

views! {
    /// The resource usage of a pod.
    pub(super) struct PodMetrics: View {
        name: String = "metadata" / "name",
        timestamp: Timestamp = "timestamp",
        window: Text = "window",
        containers: Box<[ContainerMetrics]> = "containers",
    }

    pub(super) struct ContainerMetrics {
        name: Text = "name",
        usage: BTreeMap<Text, Text> = "usage",
    }

    /// The value of a custom or external metric.
    struct MetricValue: View {
        described: String = "describedObject" / "name",
        timestamp: Timestamp = "timestamp",
        value: Text = "value",
        /// In v1beta2.
        window_seconds: Option<i64> = "windowSeconds",
        /// In v1beta1.
        window: Option<i64> = "window",
    }
}

/// The metrics APIs, for one reconcile of an autoscaler.
pub(super) struct Metrics<'a> {
    pub(super) client: &'a dyn Client,
    pub(super) resources: &'a [ManagedResource],
    pub(super) namespace: &'a str,
    /// The target's pod selector, in query syntax.
    pub(super) selector: &'a str,
    /// The response of the resource metrics API, once requested.
    pub(super) pod_metrics: Option<Result<Vec<PodMetrics>, String>>,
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
                self.custom(source, Some(&*source.described_object)).await
            }
            "External" => self.external(metric.external.as_ref().unwrap_or(&none)).await,
            _ => Ok(Reading::Values(Vec::new())),
        }
    }

    async fn resource(&mut self) -> Result<Vec<PodMetrics>, String> {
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
        described: Option<&Reference>,
    ) -> Result<(Collection, ListOptions), String> {
        let about = match described.map(|object| (self.plural(object), object)) {
            None => "pods/*".to_owned(),
            // The name is ignored, since an autoscaler must not read metrics of other namespaces.
            Some((plural, _)) if plural == "namespaces" => "metrics".to_owned(),
            Some((plural, object)) => format!("{plural}/{}", object.name),
        };
        let mut metrics = Collection::of(CUSTOM, "v1beta2", "").within(self.namespace);
        metrics.resource = format!("{about}/{}", source.metric.name).into();
        let options = ListOptions {
            metric_label_selector: metric_selector(source)?,
            ..ListOptions::labels(if described.is_none() { self.selector } else { "" })
        };
        Ok((metrics, options))
    }

    /// Reads a metric of the target's pods, or of the described object.
    async fn custom(&self, source: &Source, described: Option<&Reference>) -> Result<Reading, String> {
        let (metrics, options) = self.custom_request(source, described)?;
        let failed = |why: String| format!("unable to fetch metrics from custom metrics API: {why}");
        let mut answer = self.list::<MetricValue>(metrics.clone(), options.clone()).await;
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
        let metric = source.metric.name.clone();
        let what = format!("{metric}.external.metrics.k8s.io");
        let mut metrics = Collection::of("external.metrics.k8s.io", "v1beta1", "").within(self.namespace);
        metrics.resource = metric.into();
        let options = ListOptions::labels(metric_selector(source)?);
        let items = self.list::<MetricValue>(metrics, options).await.map_err(|status| {
            format!("unable to fetch metrics from external metrics API: {}", message(&status, &what))
        })?;
        if items.is_empty() {
            return Err("no metrics returned from external metrics API".into());
        }
        Ok(Reading::Values(values(&items)))
    }

    async fn list<V: View>(&self, collection: Collection, options: ListOptions) -> Result<Vec<V>, Status> {
        let list = self.client.list(&collection, &options).await?;
        Ok(list.items.iter().map(|item| V::decode(item)).collect())
    }

    /// The plural name with its group, such as `services` or `deployments.apps`.
    fn plural(&self, object: &Reference) -> String {
        let version = GroupVersion::parse(&object.api_version);
        let gvk = GroupVersionKind::new(version.group.clone(), version.version, object.kind.to_string());
        let row = self.resources.iter().find(|row| row.kind == gvk);
        let plural = match row {
            Some(row) => row.collection.resource.to_string(),
            None => format!("{}s", object.kind.to_lowercase()),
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
    let text = selector::format(Some(&source.metric.selector));
    match text.as_str() {
        "<none>" => Ok(String::new()),
        "<error>" => {
            Err(format!("the selector of metric {} is invalid; correct metric.selector", source.metric.name))
        }
        _ => Ok(text),
    }
}

fn values(items: &[MetricValue]) -> Vec<i64> {
    items.iter().map(|item| milli(&item.value)).collect()
}

fn described_samples(items: &[MetricValue]) -> Samples {
    let sample = |item: &MetricValue| {
        let window = item.window_seconds.or(item.window).map_or(WINDOW, SignedDuration::from_secs);
        (item.described.clone(), Sample { value: milli(&item.value), at: item.timestamp, window })
    };
    items.iter().map(sample).collect()
}

/// Usage of a resource by pod, optionally of one container; pods with incomplete metrics are left out.
fn usage(items: &[PodMetrics], resource: &str, container: &str) -> Samples {
    let pod_sample = |item: &PodMetrics| {
        let all = item.containers.iter().filter(|one| container.is_empty() || one.name == container);
        let used: Option<Vec<i64>> = all.map(|one| Some(milli(one.usage.get(resource)?))).collect();
        let value = used.filter(|used| !used.is_empty())?.into_iter().fold(0, i64::saturating_add);
        let window = item.window.parse().unwrap_or(WINDOW);
        Some((item.name.clone(), Sample { value, at: item.timestamp, window }))
    };
    items.iter().filter_map(pod_sample).collect()
}

#[cfg(test)]
mod tests;
