//! Export of metrics and flows by OTLP over HTTP.
//!
//! Nothing waits for a receiver. Metrics are sums, so a failed request needs no repetition. Of flows, one batch and the backlog of a
//! listener are kept, and a record says how many are missing.

mod collector;
mod flows;
mod messages;
mod metrics;

use crate::agent::Agent;
use crate::node_report::NodeReporter;
use crate::otlp_flags::Url;
use crate::status::Subject;
use crate::tasks;
use collector::{Collector, Services, compressed};
use futures::StreamExt as _;
use jiff::Timestamp;
use prost::Message as _;
use skep_dataplane::k8s::Service;
use skep_pods::server::AgentEndpoints as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{MissedTickBehavior, sleep};

/// Interval between two exports of the metrics.
const INTERVAL: Duration = Duration::from_secs(15);
/// A batch of flows is sent after this time, or when it has this number.
const BATCH: (Duration, usize) = (Duration::from_secs(2), 1024);
/// Pause after a failure to send flows.
const RETRY: Duration = Duration::from_secs(5);

/// Spawns the exports that the flags ask for.
pub(crate) fn spawn(agent: &Agent, reporter: &NodeReporter) {
    let (flags, informer) = (&agent.flags.otlp, agent.informers.services.clone());
    let services: Services = Arc::new(move |namespace, name| {
        informer.get(namespace, name)?.read::<Service>().ok()?.addresses().first().copied()
    });
    let collector =
        |url: &Url| Collector::new(url.clone(), flags.otlp_headers_file.clone(), services.clone());
    if let Some(url) = &flags.otlp_metrics_url {
        tasks::spawn(export_metrics(collector(url), reporter.clone()));
    }
    if let Some(url) = &flags.otlp_flows_url {
        tasks::spawn(export_flows(collector(url), reporter.clone()));
    }
}

fn now() -> u64 {
    Timestamp::now().as_nanosecond().try_into().unwrap_or_default()
}

async fn export_metrics(mut collector: Collector, reporter: NodeReporter) {
    let (start, mut ticks) =
        (now(), tokio::time::interval_at(tokio::time::Instant::now() + INTERVAL, INTERVAL));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let source = reporter.clone();
        let encode = move || {
            compressed(&messages::export(&source.node, metrics::convert(&source.metrics(), (start, now()))))
        };
        let Ok(body) = tokio::task::spawn_blocking(encode).await else { continue };
        let failure = collector.send(body).await.err();
        reporter
            .status
            .set_problems(Subject::OtlpMetrics, failure.map(|failure| failure.message).into_iter().collect());
    }
}

async fn export_flows(mut collector: Collector, reporter: NodeReporter) {
    let set_problem = |problem: Option<String>| {
        reporter.status.set_problems(Subject::OtlpFlows, problem.into_iter().collect())
    };
    loop {
        let mut lines = match reporter.traffic.listen() {
            Ok(lines) => Box::pin(lines.fuse()),
            Err(why) => {
                set_problem(Some(why));
                sleep(RETRY).await;
                continue;
            }
        };
        while let Some(first) = lines.next().await {
            let more = lines.by_ref().take(BATCH.1 - 1).take_until(sleep(BATCH.0));
            let batch = [vec![first], more.collect().await].concat();
            let records = batch.into_iter().filter_map(|line| Some(flows::record(&line)?.encode_to_vec()));
            let body = compressed(&messages::export(&reporter.node, records.collect()));
            loop {
                let Err(failure) = collector.send(body.clone()).await else { break set_problem(None) };
                set_problem(Some(failure.message));
                sleep(RETRY).await;
                if failure.is_final {
                    break;
                }
            }
        }
    }
}
