//! Metrics of the API server.
//!
//! Generic: it names no kind.

use crate::flowcontrol::FlowControl;
use crate::gate::{AuthorizedRequest, Handler};
use http::{HeaderValue, Response};
use parking_lot::Mutex;
use skep_api::Resource;
use skep_macros::dyn_async;
use skep_metrics::{CONTENT_TYPE, Durations, Exposition, Histogram, Kind, Numbers};
use skep_object::Status;
use skep_registry::cache::Caches;
use skep_registry::hooks::{Body, full};
use skep_registry::request::RequestInfo;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Upper bounds of the histogram buckets, in seconds.
static BUCKETS: [f64; 12] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 60.0];
/// Those of the latency without waits, as upstream: rules for alerts name some of them.
static SLI_BUCKETS: [f64; 21] = [
    0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.25, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 15.0, 20.0, 30.0,
    45.0, 60.0,
];

/// Those of the time until client certificates expire, as upstream: from half an hour to a year.
static EXPIRY_BUCKETS: [f64; 14] = [
    0.0,
    1800.0,
    3600.0,
    7200.0,
    21_600.0,
    43_200.0,
    86_400.0,
    172_800.0,
    345_600.0,
    604_800.0,
    2_592_000.0,
    7_776_000.0,
    15_552_000.0,
    31_104_000.0,
];

/// Values of the label `verb`: the HTTP methods, and the two verbs that upstream tells from GET.
const VERBS: [&str; 11] =
    ["GET", "LIST", "WATCH", "POST", "PUT", "PATCH", "DELETE", "HEAD", "OPTIONS", "CONNECT", "TRACE"];

/// Interval at which the series of removed resources are dropped, besides at each change of the resource table: requests can end later.
const CLEANING: Duration = Duration::from_secs(60);

/// Labels of a request.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Labels {
    verb: &'static str,
    group: String,
    version: String,
    resource: String,
    subresource: String,
}

impl Labels {
    fn pairs(&self) -> [(&'static str, &str); 5] {
        [
            ("group", &self.group),
            ("resource", &self.resource),
            ("subresource", &self.subresource),
            ("verb", self.verb),
            ("version", &self.version),
        ]
    }
}

#[derive(Clone, Default)]
struct Inner {
    totals: BTreeMap<(Labels, u16), u64>,
    durations: BTreeMap<Labels, Histogram>,
    /// The same without the time that requests have waited for others, by scope as well.
    latencies: BTreeMap<(Labels, &'static str), Histogram>,
}

/// The metrics of `/metrics`.
pub struct Metrics {
    inner: Mutex<Inner>,
    /// By status code.
    pub(crate) terminations: Numbers<1>,
    pub(crate) certificate_expiry: Durations<0>,
    /// Tokens that are being checked.
    authenticating: AtomicI64,
    /// Requests rejected because too many tokens were being checked.
    dropped: AtomicU64,
    /// Running watches.
    pub(crate) watches: AtomicI64,
    flow_control: Option<Arc<FlowControl>>,
    /// Append the metrics of other components.
    exposers: Mutex<Vec<Exposer>>,
}

/// Appends the metrics of a component.
type Exposer = Box<dyn Fn(&mut Exposition) + Send + Sync>;

impl Default for Metrics {
    fn default() -> Self {
        let help = "Requests that the server aborted because of overload or a timeout.";
        let terminations = Numbers::counter("apiserver_request_terminations_total", ["code"], help);
        ["429", "504"].into_iter().for_each(|code| terminations.add([code], 0));
        let help = "Remaining life of the client certificates of requests.";
        Metrics {
            inner: Mutex::default(),
            terminations,
            certificate_expiry: Durations::with_bounds(
                "apiserver_client_certificate_expiration_seconds",
                [],
                help,
                &EXPIRY_BUCKETS,
            ),
            authenticating: AtomicI64::new(0),
            dropped: AtomicU64::new(0),
            watches: AtomicI64::new(0),
            flow_control: None,
            exposers: Mutex::default(),
        }
    }
}

impl Metrics {
    /// Metrics that include those of priority and fairness.
    pub(crate) fn with(flow_control: Arc<FlowControl>) -> Self {
        Metrics { flow_control: Some(flow_control), ..Metrics::default() }
    }

    /// Includes the metrics of a component.
    pub fn include(&self, expose: impl Fn(&mut Exposition) + Send + Sync + 'static) {
        self.exposers.lock().push(Box::new(expose));
    }

    /// Counts the check of a token until the result is dropped; 429 if `limit` others are being checked.
    pub(crate) fn check_token(&self, limit: usize) -> Result<InFlight<'_>, Status> {
        InFlight::enter(&self.authenticating, limit).ok_or_else(|| {
            self.dropped.fetch_add(1, Ordering::Relaxed);
            Status::too_many_requests("Too many requests, please try again later.", 1)
        })
    }

    /// Counts a handled request; `row` is its resource, if that exists. `waited` is the part of `took` that it has spent on others than
    /// this server. The duration of watches is not recorded.
    pub(crate) fn observe(
        &self,
        info: &RequestInfo,
        row: Option<&Resource>,
        code: u16,
        took: Duration,
        waited: Duration,
    ) {
        let labels = labels(info, row);
        let mut inner = self.inner.lock();
        *inner.totals.entry((labels.clone(), code)).or_default() += 1;
        if info.verb != "watch" {
            let scope = if labels.resource.is_empty() { "" } else { scope(info) };
            let latencies = inner.latencies.entry((labels.clone(), scope));
            let latencies = latencies.or_insert_with(|| Histogram::new(&SLI_BUCKETS));
            latencies.observe(took.saturating_sub(waited).as_secs_f64());
            let durations = inner.durations.entry(labels).or_insert_with(|| Histogram::new(&BUCKETS));
            durations.observe(took.as_secs_f64());
        }
    }

    /// Drops the series of resources that are no longer served, until the metrics or the caches are dropped.
    pub(crate) async fn follow_table(metrics: Weak<Self>, caches: Weak<Caches>) {
        let Some(mut changes) = caches.upgrade().map(|caches| caches.table_changes()) else { return };
        loop {
            let _ = tokio::time::timeout(CLEANING, changes.changed()).await;
            let Some((metrics, caches)) = metrics.upgrade().zip(caches.upgrade()) else { return };
            let table = caches.table();
            let is_served = |of: &Labels| {
                of.resource.is_empty() || table.get(&of.group, &of.version, &of.resource).is_some()
            };
            let mut inner = metrics.inner.lock();
            inner.totals.retain(|(labels, _), _| is_served(labels));
            inner.durations.retain(|labels, _| is_served(labels));
            inner.latencies.retain(|(labels, _), _| is_served(labels));
        }
    }

    /// The text of `/metrics`.
    pub fn text(&self) -> String {
        // A copy, since each request waits for this lock, and the text may have 100,000 lines.
        let inner = self.inner.lock().clone();
        let mut out = Exposition::default();
        let mut total = out.family("apiserver_request_total", Kind::Counter, "Handled requests.");
        for ((labels, code), count) in &inner.totals {
            total.sample(&[&[("code", code.to_string().as_str())], &labels.pairs()[..]].concat(), count);
        }
        let help = "Time to handle a request, in seconds.";
        let mut seconds = out.family("apiserver_request_duration_seconds", Kind::Histogram, help);
        for (labels, histogram) in &inner.durations {
            seconds.observations(&labels.pairs(), histogram);
        }
        let help = "Time to handle a request, without waits for seats and admission webhooks, in seconds.";
        let mut seconds = out.family("apiserver_request_sli_duration_seconds", Kind::Histogram, help);
        for ((labels, scope), histogram) in &inner.latencies {
            let more = [("component", "apiserver"), ("scope", *scope)];
            seconds.observations(&[&more[..], &labels.pairs()[..]].concat(), histogram);
        }
        let flow_control = self.flow_control.as_ref();
        let executing = |reads: bool| flow_control.map_or(0, |all| all.executing(reads));
        out.family("apiserver_current_inflight_requests", Kind::Gauge, "Requests in flight.")
            .sample(&[("request_kind", "mutating")], executing(false))
            .sample(&[("request_kind", "readOnly")], executing(true));
        out.family("apiserver_longrunning_requests", Kind::Gauge, "Running watches.")
            .sample(&[], self.watches.load(Ordering::Relaxed));
        out.family(
            "apiserver_dropped_requests_total",
            Kind::Counter,
            "Requests rejected by the rate limits.",
        )
        .sample(&[], self.dropped.load(Ordering::Relaxed) + flow_control.map_or(0, |all| all.rejected()));
        self.terminations.expose(&mut out);
        self.certificate_expiry.expose(&mut out);
        if let Some(flow_control) = flow_control {
            flow_control.expose(&mut out);
        }
        for expose in self.exposers.lock().iter() {
            expose(&mut out);
        }
        out.into_text()
    }
}

/// The labels of a request. Clients must not be able to create time series, so unknown resources and methods share their labels.
fn labels(info: &RequestInfo, row: Option<&Resource>) -> Labels {
    let method = match info.verb.as_str() {
        "create" => "post",
        "update" => "put",
        "deletecollection" => "delete",
        verb => verb,
    };
    let verb = VERBS.iter().find(|verb| verb.eq_ignore_ascii_case(method)).copied().unwrap_or("other");
    let known = |row: &&Resource| {
        info.is_resource && (info.subresource.is_empty() || row.subresource(&info.subresource).is_some())
    };
    if row.filter(known).is_none() {
        return Labels { verb, ..Labels::default() };
    }
    let RequestInfo { group, version, resource, subresource, .. } = info.clone();
    Labels { verb, group, version, resource, subresource }
}

/// What a request for a resource is about: one object, those of a namespace, or all of the cluster.
fn scope(info: &RequestInfo) -> &'static str {
    if !info.name.is_empty() || info.verb == "create" {
        "resource"
    } else if !info.namespace.is_empty() {
        "namespace"
    } else {
        "cluster"
    }
}

#[dyn_async]
impl Handler for Metrics {
    /// Every method reads, as upstream.
    async fn handle(&self, _: AuthorizedRequest) -> Result<Response<Body>, Status> {
        let mut response = Response::new(full(self.text()));
        let kind = HeaderValue::from_static(CONTENT_TYPE);
        response.headers_mut().insert(http::header::CONTENT_TYPE, kind);
        Ok(response)
    }
}

/// Counts a request in a gauge until it is dropped.
pub(crate) struct InFlight<'a>(&'a AtomicI64);

impl<'a> InFlight<'a> {
    /// Counts a request, unless the limit is reached.
    fn enter(gauge: &'a AtomicI64, limit: usize) -> Option<Self> {
        let in_flight = InFlight(gauge);
        let before = gauge.fetch_add(1, Ordering::Relaxed);
        (before < limit as i64).then_some(in_flight)
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_counted_by_verb_and_resource() {
        let metrics = Metrics::default();
        let info = RequestInfo::parse("GET", "/api/v1/pods", "");
        let table = skep_kinds::table();
        let pods = table.get("", "v1", "pods").map(|row| &**row);
        metrics.observe(&info, pods, 200, Duration::from_millis(20), Duration::ZERO);
        metrics.observe(&info, pods, 200, Duration::from_secs(70), Duration::ZERO);
        let text = metrics.text();
        let of = "group=\"\",resource=\"pods\",subresource=\"\",verb=\"LIST\",version=\"v1\"";
        assert!(text.contains(&format!("apiserver_request_total{{code=\"200\",{of}}} 2\n")), "{text}");
        assert!(text.contains(&format!("_bucket{{{of},le=\"0.025\"}} 1\n")));
        assert!(text.contains(&format!("_bucket{{{of},le=\"+Inf\"}} 2\n")));
        skep_reference::released::check_metrics("apiserver", &text);
    }

    #[test]
    fn writes_have_the_verbs_that_alerts_select() {
        for (method, path) in [
            ("POST", "pods"),
            ("PUT", "pods/a"),
            ("PATCH", "pods/a"),
            ("DELETE", "pods/a"),
            ("DELETE", "pods"),
        ] {
            let info = RequestInfo::parse(method, &format!("/api/v1/namespaces/d/{path}"), "");
            assert_eq!(labels(&info, None).verb, method, "{path}");
        }
    }

    #[test]
    fn latencies_do_not_include_waits() {
        let metrics = Metrics::default();
        let table = skep_kinds::table();
        let pods = table.get("", "v1", "pods").map(|row| &**row);
        let (took, waited) = (Duration::from_secs(7), Duration::from_millis(6500));
        for (method, path) in [
            ("GET", "/api/v1/namespaces/d/pods/a"),
            ("GET", "/api/v1/namespaces/d/pods"),
            ("GET", "/api/v1/pods"),
            ("POST", "/api/v1/namespaces/d/pods"),
            ("GET", "/version"),
        ] {
            let info = RequestInfo::parse(method, path, "");
            metrics.observe(&info, pods.filter(|_| info.is_resource), 200, took, waited);
        }
        let text = metrics.text();
        for (scope, resource, verb) in [
            ("resource", "pods", "GET"),
            ("namespace", "pods", "LIST"),
            ("cluster", "pods", "LIST"),
            ("resource", "pods", "POST"),
            ("", "", "GET"),
        ] {
            let version = if resource.is_empty() { "" } else { "v1" };
            let labels = format!(
                "component=\"apiserver\",scope=\"{scope}\",group=\"\",resource=\"{resource}\",subresource=\"\",\
                 verb=\"{verb}\",version=\"{version}\""
            );
            for (bound, count) in [("0.4", 0), ("0.6", 1), ("+Inf", 1)] {
                let line = format!(
                    "apiserver_request_sli_duration_seconds_bucket{{{labels},le=\"{bound}\"}} {count}\n"
                );
                assert!(text.contains(&line), "{line}{text}");
            }
        }
    }

    #[tokio::test]
    async fn unknown_requests_create_no_time_series() {
        let test_server = crate::tests::test_server().await;
        let series = || test_server.server.metrics().text().lines().count();
        // One request of each kind creates all series that can exist.
        let send = async |word: &str| {
            for (user, method, path) in [
                ("nobody", "GET", format!("/api/v1/{word}")),
                ("nobody", "GET", format!("/apis/{word}/v1/pods")),
                ("nobody", "GET", format!("/api/v1/namespaces/d/pods/p/{word}")),
                ("nobody", word, "/api/v1/pods".to_owned()),
                ("admin", word, "/version".to_owned()),
                ("admin", word, format!("/{word}")),
            ] {
                let request = http::Request::builder().method(method).uri(path).header("user", user);
                test_server.raw(request.body(full("")).unwrap()).await;
            }
        };
        send("FIRST").await;
        let before = series();
        send("SECOND").await;
        send("THIRD").await;
        assert_eq!(series(), before, "{}", test_server.server.metrics().text());
    }

    #[test]
    fn number_of_tokens_that_are_checked_at_a_time_is_limited() {
        let metrics = Metrics::default();
        let one = metrics.check_token(1).unwrap();
        assert_eq!(metrics.check_token(1).err().map(|status| status.code), Some(429));
        drop(one);
        assert!(metrics.check_token(1).is_ok());
        assert!(metrics.text().contains("\napiserver_dropped_requests_total 1\n"));
    }
}
