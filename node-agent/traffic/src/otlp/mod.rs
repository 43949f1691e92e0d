//! Export of metrics and flows by OTLP over HTTP.
//!
//! Nothing waits for a receiver. Metrics are sums, so a failed request needs no repetition. Of flows, one batch and the backlog of a
//! listener are kept, and a record says how many are missing.

mod collector;
mod flags;
mod flows;
mod messages;
mod metrics;

use crate::connections::Traffic;
use bytes::Bytes;
use collector::{Collector, Failure, Services, compressed};
pub use flags::OtlpFlags;
use flags::Url;
use futures::StreamExt as _;
use jiff::Timestamp;
use prost::Message as _;
use skep_agent_common::status::{AgentStatus, Subject};
use skep_agent_common::tasks;
use skep_client::Informer;
use skep_dataplane::k8s::cluster_ips;
use skep_metrics::Exposition;
use skep_reports::FlowEvent;
use skep_views::Service;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{MissedTickBehavior, sleep, sleep_until};

/// Interval between two exports of the metrics.
const INTERVAL: Duration = Duration::from_secs(15);
/// A batch of flows is sent after this time, or when it has this number.
const BATCH: (Duration, usize) = (Duration::from_secs(2), 1024);
/// Pause after a failure to listen for flows.
const RETRY: Duration = Duration::from_secs(5);

/// What is exported, and where failures are reported.
#[derive(Clone)]
pub struct Sources {
    /// Name of the node.
    pub node: String,
    /// Returns the agent's metrics. May block.
    pub metrics: Arc<dyn Fn() -> Exposition + Send + Sync>,
    /// Has the flows.
    pub traffic: Traffic,
    /// Gets the problems.
    pub status: AgentStatus,
}

/// Spawns the exports that the flags ask for. `informer` has the Services of the cluster.
pub fn spawn(flags: &OtlpFlags, informer: Informer, sources: &Sources) {
    let services: Services = Arc::new(move |namespace, name| {
        let service: Service = informer.get(namespace, name)?.read().ok()?;
        cluster_ips(&service).first().copied()
    });
    let collector =
        |url: &Url| Collector::new(url.clone(), flags.otlp_headers_file.clone(), services.clone());
    if let Some(url) = &flags.otlp_metrics_url {
        tasks::spawn(export_metrics(collector(url), sources.clone()));
    }
    if let Some(url) = &flags.otlp_flows_url {
        tasks::spawn(export_flows(collector(url), sources.clone()));
    }
}

fn now() -> u64 {
    Timestamp::now().as_nanosecond().try_into().unwrap_or_default()
}

async fn export_metrics(mut collector: Collector, sources: Sources) {
    let (start, mut ticks) =
        (now(), tokio::time::interval_at(tokio::time::Instant::now() + INTERVAL, INTERVAL));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        sleep_until(collector.next()).await;
        ticks.tick().await;
        let source = sources.clone();
        let encode = move || {
            compressed(&messages::export(&source.node, metrics::convert((source.metrics)(), (start, now()))))
        };
        let Ok(body) = tokio::task::spawn_blocking(encode).await else { continue };
        let failure = collector.send(body).await.err();
        sources
            .status
            .set_problems(Subject::OtlpMetrics, failure.map(|failure| failure.message).into_iter().collect());
    }
}

async fn export_flows(mut collector: Collector, sources: Sources) {
    let set_problem = |problem: Option<String>| {
        sources.status.set_problems(Subject::OtlpFlows, problem.into_iter().collect())
    };
    let mut refused = 0;
    loop {
        let mut lines = match sources.traffic.listen() {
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
            loop {
                let sent = send_flows(&mut collector, &sources.node, &batch, &mut refused).await;
                let Err(failure) = sent else { break set_problem(None) };
                set_problem(Some(failure.message));
                sleep_until(collector.next()).await;
                if failure.is_final {
                    break;
                }
            }
        }
    }
}

/// Sends lines of flows. `refused` counts the flows that the receiver has refused for good, until it accepts a record with their number.
async fn send_flows(
    collector: &mut Collector,
    node: &str,
    batch: &[Bytes],
    refused: &mut u64,
) -> Result<(), Failure> {
    let omission = (*refused > 0).then(|| {
        let event = FlowEvent::omission(format!("{:.6}", Timestamp::now()), *refused);
        Bytes::from(serde_json::to_vec(&FlowEvent { node: node.to_owned(), ..event }).unwrap_or_default())
    });
    let lines: Vec<&Bytes> = omission.iter().chain(batch).collect();
    let records = lines.iter().filter_map(|line| Some(flows::record(line)?.encode_to_vec())).collect();
    let sent = collector.send(compressed(&messages::export(node, records))).await;
    match &sent {
        Err(failure) if !failure.is_final => {}
        Ok(()) => *refused = 0,
        Err(Failure { rejected: Some(rejected), .. }) if *rejected < lines.len() as u64 => {
            *refused = *rejected
        }
        _ => {
            let events = lines.iter().filter_map(|line| serde_json::from_slice::<FlowEvent>(line).ok());
            *refused = events.map(|event| event.omitted.max(1)).fold(0, u64::saturating_add);
        }
    }
    sent
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_agent_common::plain_http;

    #[tokio::test]
    async fn refused_flows_are_counted_until_the_receiver_accepts_their_number() {
        let at = "2026-05-01T12:00:00Z";
        let opened = FlowEvent { at: at.into(), kind: "opened".into(), ..FlowEvent::default() };
        let batch = [opened, FlowEvent::omission(at.into(), 5)]
            .map(|event| Bytes::from(serde_json::to_vec(&event).unwrap()));
        let (rejects_all, rejects_one) = ("\x0a\x02\x08\x03", "\x0a\x02\x08\x01");
        let mut refused = 0;
        for (status, body, expected) in [
            (400_u16, "", 6),
            (503, "", 6),
            (401, "", 12),
            (200, rejects_all, 18),
            (200, rejects_one, 1),
            (200, "", 0),
        ] {
            let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
            let url = format!("http://{}/v1/logs", listener.local_addr().unwrap());
            tokio::spawn(plain_http::serve(listener, move |_| async move {
                plain_http::answer(status.try_into().unwrap(), "application/x-protobuf", body)
            }));
            let mut collector = Collector::new(url.parse().unwrap(), None, Arc::new(|_, _| None));
            let sent = send_flows(&mut collector, "a", &batch, &mut refused).await;
            assert_eq!((sent.is_ok(), refused), (expected == 0, expected), "{status} {body:?}");
        }
    }
}
