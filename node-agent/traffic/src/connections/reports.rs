//! Joins the sums of connections, requests, lookups and gateways in a report with names, and adds each report to the last hour.

use super::{MIN_INTERVAL, Shared, name, read_clocks};
use anyhow::Context as _;
use bytes::Bytes;
use jiff::{SignedDuration, Timestamp};
use skep_reports::{CallReport, DnsReport, RouteReport, Timeline, TrafficReport, UnreachablePeer};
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

    /// Brings the last hour up to date, unless it is younger than this.
    pub(super) async fn keep_figures(self: &Arc<Self>, max_age: Duration) -> anyhow::Result<()> {
        let _turn = self.response.lock().await;
        let (now, read) = (read_clocks()?.monotonic, self.last_hour.lock().read);
        if read.is_none_or(|read| now.saturating_sub(read) >= max_age) {
            self.new_report().await?;
        }
        Ok(())
    }

    /// Reads everything anew, and adds it to the last hour.
    async fn new_report(self: &Arc<Self>) -> anyhow::Result<TrafficReport> {
        let gateways = (self.gateways)();
        let routes = futures::future::join_all(gateways.iter().map(|gateway| gateway.routes()));
        let (dns, routes, ()) = tokio::join!(self.dns.clients(), routes, self.keep_domains());
        let shared = self.clone();
        let read = move || {
            // The edges are read anew: their time is also that of the requests, from which clients compute rates.
            let report = shared.report(dns.unwrap_or_default(), routes.concat(), Duration::ZERO)?;
            let mut last_hour = shared.last_hour.lock();
            last_hour.record(&report, read_clocks()?.monotonic);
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
        report.refusals = self.history.lock().refusals(clocks.now);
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
            report.omitted = readings.edges.omitted();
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

    /// The failures and drops of this time before now as JSON, and with `step` the figures.
    pub(super) async fn encoded_history(
        self: Arc<Self>,
        since: Duration,
        step: Option<Duration>,
    ) -> anyhow::Result<Vec<u8>> {
        let _turn = self.history_reader.lock().await;
        self.keep_failed_queries().await;
        if step.is_some() {
            self.keep_figures(MIN_INTERVAL).await?;
        }
        let shared = self.clone();
        let encode = move || {
            let (node, now, monotonic) = (shared.flows.node(), Timestamp::now(), read_clocks()?.monotonic);
            let mut history =
                shared.history.lock().report(since.try_into().unwrap_or(SignedDuration::MAX), now);
            history.events.iter_mut().for_each(|event| event.node = node.to_owned());
            history.timeline = step.map(|step| Timeline {
                node: node.to_owned(),
                at: format!("{now:.6}"),
                ..shared.last_hour.lock().timeline(since, step, monotonic)
            });
            serde_json::to_vec(&history).context("cannot encode the events")
        };
        tokio::task::spawn_blocking(encode).await?
    }
}
