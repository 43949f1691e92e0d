//! For `cargo xtask bench history`: simulates a week of a node with 100 pods in a directory, and prints what its history costs.
//!
//! `week DIRECTORY PAIRS HOURS`: each pair of pods has connections and requests in every minute, and a tenth of the pods is replaced each
//! day. The last `HOURS` are simulated by the minute, and those before by the hour.

use anyhow::{Context as _, Result, ensure};
use jiff::Timestamp;
use skep_history::{DIRECTORY, Past};
use skep_reports::{
    EdgeReport, Events, FlowEvent, HistoryQuery, HttpReport, Peer, ServiceName, TrafficReport, WEEK,
};
use skep_testing::Random;
use std::path::Path;
use std::time::{Duration, Instant};

const PODS: u32 = 100;
const START: u32 = 1_800_000_000;

fn at(second: u32) -> Result<Timestamp> {
    Ok(Timestamp::from_second((START + second).into())?)
}

/// The first [`PODS`] numbers are those of the node's own pods.
fn pod(number: u32, second: u32) -> Peer {
    let generation = (second / 86_400 + number) / 10;
    let mut random = Random::named(generation.into(), &number.to_string());
    let workload = format!("service-{}", number / 3);
    Peer {
        address: std::net::Ipv4Addr::from_bits(0x0af4_0000 + 8 * number + generation % 8).to_string(),
        namespace: format!("team-{}", number % 12),
        pod: format!("{workload}-{:010x}-{:05x}", random.below(1_u64 << 40), random.below(1 << 20)),
        workload,
        ..Peer::default()
    }
}

/// Adds the traffic of some minutes to the sums of all pairs. Returns the number of requests.
fn advance(report: &mut TrafficReport, second: u32, minutes: u64, random: &mut Random) -> u64 {
    let mut all = 0;
    for ((edge, calls), pair) in report.edges.iter_mut().zip(&mut report.http).zip(0..) {
        if second.is_multiple_of(3600) {
            let (own, other) = (pod(pair % PODS, second), pod(PODS + pair * 7 % 1009, second));
            if (&edge.client, &edge.server) != (&own, &other) {
                let service =
                    Some(ServiceName { namespace: other.namespace.clone(), name: other.workload.clone() });
                let (client, server, protocol) = (own.clone(), other.clone(), "TCP".to_owned());
                *edge = EdgeReport { client, server, service, port: 8080, protocol, ..EdgeReport::default() };
                *calls = HttpReport { client: other, server: own, port: 8080, ..HttpReport::default() };
            }
        }
        let (opened, requests) = (minutes * (1 + random.below(60)), minutes * (1 + random.below(6000)));
        edge.opened += opened;
        edge.connect_seconds += (opened * (200 + random.below(400))) as f64 / 1e6;
        edge.sent_bytes += requests * (200 + random.below(900));
        edge.received_bytes += requests * (500 + random.below(20_000));
        edge.segments += requests * (3 + random.below(9));
        calls.requests += requests;
        calls.timed += requests;
        calls.errors += u64::from(random.one_in(20));
        calls.seconds += (requests * (1000 + random.below(50_000))) as f64 / 1e6;
        all += requests;
    }
    all
}

/// Returns the number of all requests.
fn simulate(dir: &Path, pairs: usize, hours: u32) -> Result<u64> {
    let (past, mut random, mut requests) = (Past::new(dir), Random::new(1), 0);
    let mut report = TrafficReport::default();
    past.record(&report, at(0)?, Duration::ZERO);
    (report.edges, report.http) = (vec![EdgeReport::default(); pairs], vec![HttpReport::default(); pairs]);
    let mut second = 0;
    while second < WEEK {
        let minutes = if WEEK - second > 3600 * hours { 60 } else { 1 };
        requests += advance(&mut report, second, minutes.into(), &mut random);
        for client_port in 0..10 {
            let EdgeReport { client, server, .. } = random.pick(&report.edges);
            let (at, kind) = (at(second + 1)?.to_string(), "failed".to_owned());
            past.add(&FlowEvent { at, kind, client, server, client_port, ..FlowEvent::default() });
        }
        second += 60 * minutes;
        past.record(&report, at(second)?, Duration::from_secs(second.into()));
        past.save(false)?;
    }
    Ok(requests)
}

fn main() -> Result<()> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let [dir, pairs, hours] = arguments.as_array().context("expected DIRECTORY PAIRS HOURS")?;
    let dir = Path::new(dir);
    let requests = simulate(dir, pairs.parse()?, hours.parse()?)?;
    let files = std::fs::read_dir(dir.join(DIRECTORY))?.map(|file| Ok(file?.metadata()?.len()));
    let print = |name: &str, value: f64, unit: &str| {
        println!("{}", serde_json::json!({"name": name, "value": value, "unit": unit}))
    };
    print("size", files.sum::<Result<u64>>()? as f64 / f64::from(1 << 20), "MiB");
    let query =
        |since, step, events| HistoryQuery { since, step: Some(step), events, ..HistoryQuery::default() };
    for (name, query) in [
        ("sums of the week", query(WEEK, WEEK, Events::None)),
        ("course of the week, with failures", query(WEEK, 3600, Events::Failures)),
        ("the last hour by the minute", query(3600, 60, Events::Failures)),
    ] {
        let began = Instant::now();
        let history = Past::new(dir).answer(&query, None, at(WEEK)?);
        std::hint::black_box(serde_json::to_vec(&history)?);
        print(name, began.elapsed().as_secs_f64(), "s");
        let calls = history
            .timeline
            .iter()
            .flat_map(|one| one.samples())
            .filter(|(_, subject, _)| subject.service.is_none());
        let found: u64 = calls.map(|(.., figures)| figures.count).sum();
        ensure!(query.since < WEEK || found == requests, "{name}: {found} of {requests} requests");
    }
    Ok(())
}
