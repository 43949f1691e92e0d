//! Health checks (`/healthz`, `/livez`, `/readyz`), and how often each of them succeeded (`/metrics/slis`).

use crate::endpoints::Check;
use crate::gate::{AuthorizedRequest, Handler, Handlers};
use crate::http::response::text_response;
use http::{Response, StatusCode};
use parking_lot::Mutex;
use skep_macros::dyn_async;
use skep_metrics::{CONTENT_TYPE, Exposition, Kind};
use skep_object::Status;
use skep_registry::hooks::Body;
use skep_registry::request::{param, params};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const PATHS: [&str; 3] = ["/healthz", "/livez", "/readyz"];
const METRICS: &str = "/metrics/slis";
const TEXT: &str = "text/plain; charset=utf-8";

/// Registers the paths of the checks and their metrics. Returns those of single checks.
pub(crate) fn register(
    handlers: &mut Handlers,
    live: Vec<Check>,
    services: Vec<Check>,
    ready: Vec<Check>,
) -> Vec<String> {
    let checks = Arc::new(HealthChecks::new(live, services, ready));
    handlers.path(METRICS, checks.clone());
    let mut paths = Vec::new();
    for path in PATHS {
        handlers.path(path, checks.clone()).prefix(&format!("{path}/"), checks.clone());
        paths.extend(checks.of(path).map(|(name, _)| format!("{path}/{name}")));
    }
    paths
}

/// The checks of a server.
struct HealthChecks {
    live: Vec<Check>,
    /// Additional ones of `/healthz` and `/readyz`.
    services: Vec<Check>,
    /// Additional ones of `/readyz`.
    ready: Vec<Check>,
    /// The results by name of the check and of its path.
    results: Mutex<BTreeMap<(&'static str, &'static str), Results>>,
    /// When the server was constructed.
    began: jiff::Timestamp,
}

/// The results of a check.
#[derive(Clone, Copy, Default)]
struct Results {
    failed: u64,
    succeeded: u64,
    /// The last one.
    healthy: bool,
}

impl HealthChecks {
    fn new(live: Vec<Check>, services: Vec<Check>, ready: Vec<Check>) -> Self {
        HealthChecks { live, services, ready, results: Mutex::default(), began: jiff::Timestamp::now() }
    }

    /// The checks of a path.
    fn of(&self, path: &str) -> impl Iterator<Item = &Check> {
        let services = if path != "/livez" { &self.services[..] } else { &[] };
        let ready = if path == "/readyz" { &self.ready[..] } else { &[] };
        self.live.iter().chain(services).chain(ready)
    }

    /// Runs all checks of a path except the excluded ones.
    fn run(&self, path: &'static str, query: &str) -> (u16, String) {
        let base = path.trim_start_matches('/');
        let excluded: BTreeSet<String> = params(query, "exclude").into_iter().collect();
        let found: Vec<(&'static str, Option<bool>)> = self
            .of(path)
            .map(|(name, run)| (*name, (!excluded.contains(*name)).then(|| run().is_none())))
            .collect();
        let mut results = self.results.lock();
        for (name, healthy) in &found {
            let Some(healthy) = *healthy else { continue };
            let results = results.entry((*name, base)).or_default();
            results.healthy = healthy;
            results.succeeded += u64::from(healthy);
            results.failed += u64::from(!healthy);
        }
        drop(results);
        report(base, &found, &excluded, param(query, "verbose").is_some())
    }

    /// The text of `/metrics/slis`.
    fn metrics(&self) -> String {
        let results = self.results.lock();
        let mut out = Exposition::default();
        let help = "Whether the last run of a health check succeeded.";
        let mut last = out.family("kubernetes_healthcheck", Kind::Gauge, help);
        for (&(name, path), results) in results.iter() {
            last.sample(&[("name", name), ("type", path)], u8::from(results.healthy));
        }
        let mut total =
            out.family("kubernetes_healthchecks_total", Kind::Counter, "Results of health checks.");
        for (&(name, path), results) in results.iter() {
            for (status, count) in [("error", results.failed), ("success", results.succeeded)] {
                if count > 0 {
                    total.sample(&[("name", name), ("status", status), ("type", path)], count);
                }
            }
        }
        let help = "Start time of the process, in seconds since the epoch.";
        out.family("process_start_time_seconds", Kind::Gauge, help).sample(&[], self.began.as_second());
        out.into_text()
    }
}

#[dyn_async]
impl Handler for HealthChecks {
    async fn handle(&self, authorized: AuthorizedRequest) -> Result<Response<Body>, Status> {
        let uri = authorized.request.uri();
        if uri.path().trim_end_matches('/') == METRICS {
            return text_response(StatusCode::OK, CONTENT_TYPE, self.metrics());
        }
        let found = PATHS.into_iter().find_map(|path| Some((path, uri.path().strip_prefix(path)?)));
        let (path, check) = found.ok_or_else(Status::unknown_path)?;
        let check = check.trim_matches('/');
        if check.is_empty() {
            let (code, text) = self.run(path, uri.query().unwrap_or_default());
            return text_response(StatusCode::from_u16(code).map_err(Status::internal)?, TEXT, text);
        }
        let (_, run) = self.of(path).find(|(name, _)| *name == check).ok_or_else(Status::unknown_path)?;
        match run() {
            None => text_response(StatusCode::OK, TEXT, "ok"),
            Some(why) => {
                let text = format!("internal server error: {why}\n");
                text_response(StatusCode::INTERNAL_SERVER_ERROR, TEXT, text)
            }
        }
    }
}

/// Status code and body of a health check. The results say which checks succeeded; excluded ones have none.
fn report(
    base: &str,
    results: &[(&str, Option<bool>)],
    excluded: &BTreeSet<String>,
    verbose: bool,
) -> (u16, String) {
    let healthy = results.iter().all(|r| r.1 != Some(false));
    if healthy && !verbose {
        return (200, "ok".into());
    }
    let mut text = String::new();
    for (name, result) in results {
        text.push_str(&match result {
            Some(true) => format!("[+]{name} ok\n"),
            Some(false) => format!("[-]{name} failed: reason withheld\n"),
            None => format!("[+]{name} excluded: ok\n"),
        });
    }
    let is_unknown = |name: &&String| !results.iter().any(|r| r.0 == name.as_str());
    let unknown: Vec<String> = excluded.iter().filter(is_unknown).map(|name| format!("{name:?}")).collect();
    if !unknown.is_empty() {
        let names = unknown.join(",");
        text.push_str(&format!("warn: some health checks cannot be excluded: no matches for {names}\n"));
    }
    text.push_str(&format!("{base} check {}\n", if healthy { "passed" } else { "failed" }));
    (if healthy { 200 } else { 500 }, text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::Limits;
    use crate::tests::{TestServer, test_server_with};
    use std::sync::atomic::{AtomicBool, Ordering};

    #[test]
    fn health_report_matches_upstream() {
        let none = BTreeSet::new();
        assert_eq!(report("livez", &[("ping", Some(true))], &none, false), (200, "ok".into()));
        assert_eq!(
            report("readyz", &[("ping", Some(true)), ("etcd", Some(true))], &none, true),
            (200, "[+]ping ok\n[+]etcd ok\nreadyz check passed\n".into())
        );
        assert_eq!(
            report("readyz", &[("ping", Some(true)), ("etcd", Some(false))], &none, false),
            (500, "[+]ping ok\n[-]etcd failed: reason withheld\nreadyz check failed\n".into())
        );
        let excluded = BTreeSet::from(["a".to_owned(), "b".to_owned(), "etcd".to_owned()]);
        assert_eq!(
            report("readyz", &[("ping", Some(true)), ("etcd", None)], &excluded, true),
            (
                200,
                "[+]ping ok\n[+]etcd excluded: ok\nwarn: some health checks cannot be excluded: no matches for \"a\",\"b\"\n\
                 readyz check passed\n"
                    .into()
            )
        );
    }

    const START: &str = "poststarthook/rbac/bootstrap-roles";

    /// A server whose start is complete once the flag is set.
    async fn starting() -> (TestServer, Arc<AtomicBool>) {
        let done = Arc::new(AtomicBool::new(false));
        let flag = done.clone();
        let start = move || (!flag.load(Ordering::Relaxed)).then(|| "not finished".to_owned());
        let mut handlers = Handlers::default();
        let live: Vec<Check> = vec![("ping", Arc::new(|| None)), (START, Arc::new(start))];
        register(&mut handlers, live, Vec::new(), Vec::new());
        (test_server_with(Limits::default(), handlers).await, done)
    }

    #[tokio::test]
    async fn single_checks_tell_why_they_fail() {
        let (test_server, done) = starting().await;
        let get = async |path: &str| {
            let answer = test_server.get(path).await;
            (answer.code, answer.body.as_str().unwrap_or_default().to_owned())
        };
        let why = "internal server error: not finished\n".to_owned();
        assert_eq!(get(&format!("/readyz/{START}")).await, (500, why));
        assert_eq!(get("/livez/ping").await, (200, "ok".into()));
        assert_eq!(get("/livez/unknown").await.0, 404);
        done.store(true, Ordering::Relaxed);
        assert_eq!(get(&format!("/readyz/{START}")).await, (200, "ok".into()));
    }

    #[tokio::test]
    async fn a_failed_service_is_no_reason_to_restart_the_server() {
        let mut handlers = Handlers::default();
        let failing = |name| -> Vec<Check> { vec![(name, Arc::new(|| Some("away".to_owned())))] };
        register(&mut handlers, Vec::new(), failing("kms-providers"), failing("shutdown"));
        let test_server = test_server_with(Limits::default(), handlers).await;
        let code = async |path: &str| test_server.get(path).await.code;
        assert_eq!([code("/livez").await, code("/healthz").await, code("/readyz").await], [200, 500, 500]);
        assert_eq!(code("/readyz?exclude=shutdown").await, 500);
        assert_eq!(code("/healthz?exclude=kms-providers").await, 200, "a server that stops is healthy");
    }

    #[tokio::test]
    async fn results_of_checks_are_counted() {
        let (test_server, done) = starting().await;
        test_server.get("/livez").await;
        done.store(true, Ordering::Relaxed);
        test_server.get("/livez").await;
        test_server.get("/livez?exclude=ping").await;
        let text = test_server.get("/metrics/slis").await.body.as_str().unwrap().to_owned();
        for line in [
            format!("kubernetes_healthcheck{{name=\"{START}\",type=\"livez\"}} 1\n"),
            format!("kubernetes_healthchecks_total{{name=\"{START}\",status=\"error\",type=\"livez\"}} 1\n"),
            format!(
                "kubernetes_healthchecks_total{{name=\"{START}\",status=\"success\",type=\"livez\"}} 2\n"
            ),
            "kubernetes_healthchecks_total{name=\"ping\",status=\"success\",type=\"livez\"} 2\n".to_owned(),
        ] {
            assert!(text.contains(&line), "{line}{text}");
        }
    }
}
