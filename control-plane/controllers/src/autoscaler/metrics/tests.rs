use super::*;
use crate::testing::{Api, view};
use serde_json::Value;
use serde_json::json;
use skep_object::Reason;

fn item(name: &str, containers: Value) -> PodMetrics {
    let (metadata, time) = (json!({"name": name}), "2026-05-01T12:00:00Z");
    view(&json!({"metadata": metadata, "timestamp": time, "window": "30s", "containers": containers}))
}

#[test]
fn pod_usage_is_the_sum_of_its_containers() {
    let items = [
        item("a", json!([{"name": "x", "usage": {"cpu": "100m"}}, {"name": "y", "usage": {"cpu": "5000u"}}])),
        item("b", json!([{"name": "x", "usage": {"cpu": "1"}}, {"name": "y", "usage": {"memory": "1Mi"}}])),
        item("c", json!([])),
    ];
    let whole = usage(&items, "cpu", "");
    let sample = whole["a"];
    assert_eq!((whole.len(), sample.value, sample.window.as_secs()), (1, 105, 30));
    assert_eq!(sample.at, "2026-05-01T12:00:00Z".parse().unwrap());
    let one = usage(&items, "cpu", "x");
    assert_eq!((one["a"].value, one["b"].value, one.len()), (100, 1000, 2));
}

#[test]
fn custom_metrics_are_parsed() {
    let items =
        [json!({"describedObject": {"kind": "Pod", "name": "a"}, "value": "12500m", "windowSeconds": 10})]
            .map(|item| view(&item));
    let samples = described_samples(&items);
    assert_eq!((samples["a"].value, samples["a"].window.as_secs()), (12_500, 10));
    assert_eq!(values(&items), [12_500]);
}

#[test]
fn the_error_names_a_missing_metrics_api() {
    let status = Status::unknown_path();
    assert_eq!(
        message(&status, "pods.metrics.k8s.io"),
        "the server could not find the requested resource (get pods.metrics.k8s.io)"
    );
}

fn source(metric: Value) -> Source {
    Source { metric: metric.into(), ..Source::default() }
}

fn metrics(client: &dyn Client) -> Metrics<'_> {
    Metrics { client, resources: &[], namespace: "d", selector: "app=web", pod_metrics: None }
}

#[test]
fn metrics_are_selected_by_their_labels() {
    let api = Api::start();
    let request = |selector: Value, described: Option<Value>| {
        let metric = source(json!({"name": "hits", "selector": selector}));
        let (collection, options) =
            metrics(&*api).custom_request(&metric, described.as_ref().map(view).as_ref()).unwrap();
        let path = collection.path();
        let path = path.strip_prefix("/apis/custom.metrics.k8s.io/v1beta2/namespaces/d/").unwrap();
        [path.to_owned(), options.label_selector, options.metric_label_selector].join(" ")
    };
    let verb = json!({"matchLabels": {"verb": "GET"}});
    assert_eq!(request(verb.clone(), None), "pods/*/hits app=web verb=GET");
    assert_eq!(request(Value::Null, None), "pods/*/hits app=web ");
    let workload = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "w"});
    assert_eq!(request(verb.clone(), Some(workload)), "deployments.apps/w/hits  verb=GET");
    let other = json!({"apiVersion": "v1", "kind": "Namespace", "name": "other"});
    assert_eq!(request(verb, Some(other)), "metrics/hits  verb=GET");
    let invalid = source(json!({"name": "hits", "selector": {"matchExpressions": [{"key": "a"}]}}));
    let why = metrics(&*api).custom_request(&invalid, None).unwrap_err();
    assert_eq!(why, "the selector of metric hits is invalid; correct metric.selector");
}

#[tokio::test]
async fn an_object_has_exactly_one_value() {
    let api = Api::start();
    let metric = source(json!({"name": "hits"}));
    let described = view(&json!({"apiVersion": "v1", "kind": "Service", "name": "s"}));
    let read = || async { metrics(&*api).custom(&metric, Some(&described)).await };
    let failed = |number: usize| {
        format!(
            "unable to fetch metrics from custom metrics API: the custom metrics API server returned {number} results when \
             we asked for exactly one"
        )
    };
    assert_eq!(read().await, Err(failed(0)));
    api.put("services/s/hits", json!({"metadata": {"namespace": "d", "name": "a"}, "value": "7"}));
    assert_eq!(read().await, Ok(Reading::Values(vec![7000])));
    api.put("services/s/hits", json!({"metadata": {"namespace": "d", "name": "b"}, "value": "8"}));
    assert_eq!(read().await, Err(failed(2)));
}

#[tokio::test]
async fn custom_metrics_are_read_in_the_version_that_is_served() {
    let api = Api::start();
    let item = json!({"metadata": {"namespace": "d", "name": "a"}, "describedObject": {"name": "a"}, "value": "7", "window": 10});
    api.put("pods/*/hits", item);
    let metric = source(json!({"name": "hits"}));
    let read = || async { metrics(&*api).custom(&metric, None).await };
    api.fail_lists("v1beta2", Status::unknown_path());
    let sample = Sample { value: 7000, at: Timestamp::UNIX_EPOCH, window: SignedDuration::from_secs(10) };
    assert_eq!(read().await, Ok(Reading::Pods([("a".to_owned(), sample)].into())));

    let failed = |why: &str| Err(format!("unable to fetch metrics from custom metrics API: {why}"));
    api.fail_lists("v1beta1", Status::unknown_path());
    assert_eq!(read().await, failed("no custom metrics API (custom.metrics.k8s.io) registered"));
    let missing = "the server could not find the metric hits for pods";
    api.fail_lists("v1beta1", Status::new(Reason::NotFound, missing));
    assert_eq!(read().await, failed(missing));
}
