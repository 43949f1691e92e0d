//! Joins the sums of connections, requests, lookups and gateways in a report with names, and adds each report to the past.

use super::{Shared, name, read_clocks};
use crate::throttling::Throttling;
use anyhow::Context as _;
use bytes::Bytes;
use jiff::Timestamp;
use skep_reports::{CallReport, DnsReport, RouteReport, TrafficReport, UnreachablePeer};
use std::sync::Arc;
use std::time::{Duration, Instant};

impl Shared {
    /// The report as JSON, which is at most this old.
    pub(super) async fn encoded_report(self: Arc<Self>, max_age: Duration) -> anyhow::Result<Bytes> {
        let mut last = self.response.lock().await;
        if let Some((at, report)) = &*last
            && at.elapsed() < max_age
        {
            return Ok(report.clone());
        }
        let report = self.new_report().await?;
        let encode = move || serde_json::to_vec(&report).context("cannot encode the report");
        let report = Bytes::from(tokio::task::spawn_blocking(encode).await??);
        *last = Some((Instant::now(), report.clone()));
        Ok(report)
    }

    /// Brings the past up to date, unless its last figures are younger than this.
    pub(super) async fn keep_figures(self: &Arc<Self>, max_age: Duration) -> anyhow::Result<()> {
        let _turn = self.response.lock().await;
        if self.past.age(Timestamp::now()).is_none_or(|age| age >= max_age) {
            self.new_report().await?;
        }
        Ok(())
    }

    /// Reads everything anew, and adds it to the past.
    async fn new_report(self: &Arc<Self>) -> anyhow::Result<TrafficReport> {
        let gateways = (self.gateways)();
        let routes = futures::future::join_all(gateways.iter().map(|gateway| gateway.routes()));
        let (dns, routes, ()) = tokio::join!(self.dns.clients(), routes, self.keep_domains());
        let shared = self.clone();
        let read = move || {
            // The edges are read anew: their time is also that of the requests, from which clients compute rates.
            let report = shared.report(dns.unwrap_or_default(), routes.concat(), Duration::ZERO)?;
            let clocks = read_clocks()?;
            shared.past.record(&report, clocks.now, clocks.monotonic);
            Ok(report)
        };
        tokio::task::spawn_blocking(read).await?
    }

    /// The report with the clients of the DNS server and the requests of gateways, which have no names yet.
    pub(super) fn report(
        &self,
        dns: Vec<DnsReport>,
        routes: Vec<RouteReport>,
        max_age: Duration,
    ) -> anyhow::Result<TrafficReport> {
        let clocks = read_clocks()?;
        let mut report = TrafficReport { dns, routes, ..self.requests.report(clocks.monotonic) };
        report.refusals = self.past.refusals(clocks.now);
        report.throttled = self.throttling.iter().flat_map(Throttling::read).collect();
        self.add_names(&mut report);
        let http = report.calls.extract_if(.., |calls| calls.protocol == CallReport::HTTP);
        report.http = http.map(|calls| calls.sums).collect();
        report.node = self.flows.node().to_owned();
        report.excluded =
            self.status.unreachable().into_iter().filter(UnreachablePeer::is_excluded).collect();
        self.read(max_age, |readings| {
            if let Some(last) = readings.last {
                (report.at, report.edges) =
                    (format!("{:.6}", last.now), readings.edges.reports(last.monotonic));
            }
            (report.omitted, report.omitted_bytes) =
                (readings.edges.omitted(), readings.edges.omitted_bytes());
        })?;
        let TrafficReport { edges, refusals, turns, .. } = &mut report;
        let (edges, refusals) = (edges.iter_mut(), refusals.iter_mut());
        let sides = edges.map(|edge| (&edge.client, &mut edge.server));
        let sides = sides.chain(refusals.map(|refusal| (&refusal.client, &mut refusal.server)));
        let sides = sides.chain(turns.iter_mut().map(|turns| (&turns.sums.client, &mut turns.sums.server)));
        let domains = self.domains.lock();
        sides.for_each(|(client, server)| domains.complete(client, server));
        Ok(report)
    }

    fn add_names(&self, report: &mut TrafficReport) {
        let TrafficReport { calls, operations, turns, routes, dns, counted, api_servers, .. } = report;
        let sums = calls.iter_mut().map(|calls| &mut calls.sums);
        let sums = sums.chain(operations.iter_mut().map(|operation| &mut operation.sums));
        let sums = sums.chain(turns.iter_mut().map(|turns| &mut turns.sums));
        let peers = sums.flat_map(|sums| [&mut sums.client, &mut sums.server]);
        let peers = peers.chain(routes.iter_mut().map(|route| &mut route.http.server));
        let peers = peers.chain(dns.iter_mut().map(|lookups| &mut lookups.client)).chain(counted);
        let names = self.names.lock();
        peers.for_each(|peer| name(peer, &names));
        *api_servers = names.api_servers();
    }
}
