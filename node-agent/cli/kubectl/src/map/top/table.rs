//! The rows of `top`. Pure: no clock or I/O.

use super::{Options, Order};
use crate::map::history::{Activity, History, Named, Sum};
use crate::map::vertex::{End, Vertex};
use crate::map::work::{self, Connections, Rates, Summary, Work};
use jiff::Timestamp;
use serde::Serialize;
use skep_reports::Measure;
use std::collections::BTreeMap;

/// What a row is about.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct Name {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) namespace: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) workload: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) pod: String,
    /// A Service that had no endpoint.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) service: String,
    /// The name or address of a server that is no pod, with its port.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) server: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) route: String,
}

impl Name {
    fn of_pod(end: &End, options: &Options) -> Option<Self> {
        let Vertex::Workload { namespace, name } = end.vertex.clone() else { return None };
        let pod = if options.pods { end.name.clone() } else { String::new() };
        Some(Self { namespace, workload: name, pod, ..Self::default() })
    }

    fn of_server(named: &Named, options: &Options) -> Option<Self> {
        let server = |host: &str| {
            let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
            Self { server: format!("{host}:{}", named.subject.port), ..Self::default() }
        };
        match named.target()? {
            Vertex::Service { namespace, name } => Some(Self { namespace, service: name, ..Self::default() }),
            Vertex::Domain(domain) => Some(server(&domain)),
            _ => named
                .server
                .as_ref()
                .map(|end| Self::of_pod(end, options).unwrap_or_else(|| server(&end.name))),
        }
    }
}

/// A row while its figures are added up.
#[derive(Default)]
struct Sums {
    is_counted: bool,
    /// Whether it has served a client that is no pod.
    serves_machines: bool,
    work: Work,
    as_server: Rates,
    as_client: Rates,
}

/// Rates are per second, unless the table has counts.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Row {
    #[serde(flatten)]
    pub(super) name: Name,
    /// Whether its pods count their requests.
    pub(super) counted: bool,
    #[serde(flatten)]
    pub(super) work: Summary,
    /// The connections to it.
    pub(super) incoming: Connections,
    /// Its own connections.
    pub(super) outgoing: Connections,
    /// Bytes of its connections and datagrams, as a client and as a server.
    pub(super) received_bytes: f64,
    pub(super) sent_bytes: f64,
    /// Whether it has answered on connections that are not counted: those that a node opens to its own pods without a Service.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) bytes_unknown: bool,
}

impl Row {
    fn of((name, sums): (Name, Sums)) -> Self {
        let (as_server, as_client) = (work::bytes(&sums.as_server), work::bytes(&sums.as_client));
        let work = sums.work.summary();
        Self {
            name,
            counted: sums.is_counted || !work.protocols.is_empty(),
            bytes_unknown: sums.serves_machines
                && work.requests + work.turns > 0.0
                && as_server == (0.0, 0.0),
            work,
            incoming: Connections::of(&sums.as_server),
            outgoing: Connections::of(&sums.as_client),
            received_bytes: as_server.0 + as_client.1,
            sent_bytes: as_server.1 + as_client.0,
        }
    }

    /// The rate of all that fails, and the number of calls that wait for long.
    pub(super) fn failures(&self) -> f64 {
        let Self { work, incoming, outgoing, .. } = self;
        work.errors + work.unanswered_turns + work.waiting as f64 + incoming.failed + outgoing.failed
    }

    fn bytes(&self) -> f64 {
        self.sent_bytes + self.received_bytes
    }

    fn figure(&self, order: Order) -> f64 {
        let Summary {
            requests, turns, request_seconds, turn_seconds, client_seconds, waited_seconds, ..
        } = self.work;
        match order {
            Order::Requests => requests + turns,
            Order::Errors => self.failures(),
            Order::Latency => [request_seconds, turn_seconds, client_seconds]
                .into_iter()
                .flatten()
                .fold(waited_seconds, f64::max),
            Order::Bytes => self.bytes(),
        }
    }

    fn is_shown(&self, options: &Options) -> bool {
        let is_notable = self.failures() > 0.0
            || self.work.requests + self.work.turns > 0.0
            || self.work.client_seconds.is_some()
            || self.incoming.retransmitted_share.is_some();
        let is_workload = !self.name.workload.is_empty();
        // Over a long time, a single connection has almost no rate.
        let has_traffic = self.bytes() > 0.0 || self.incoming.opened + self.outgoing.opened > 0.0;
        let is_chosen = options.filter.filter() != skep_reports::TrafficFilter::default();
        is_notable
            || if is_workload && self.counted {
                !options.routes
            } else {
                has_traffic && (is_workload || is_chosen)
            }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Extent(pub(super) Timestamp, pub(super) Timestamp);

impl Serialize for Extent {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map([("from", self.0.to_string()), ("until", self.1.to_string())])
    }
}

#[derive(Debug, Serialize)]
pub(super) struct Table {
    /// The time that the figures cover; `None` if no node has any.
    #[serde(flatten)]
    pub(super) period: Option<Extent>,
    /// Whether they are counts instead of rates.
    pub(super) counts: bool,
    /// Workloads, or their pods or routes.
    pub(super) workloads: Vec<Row>,
    /// Servers that are no pods, and Services without endpoints.
    pub(super) servers: Vec<Row>,
    /// Why nodes are missing.
    pub(super) problems: Vec<String>,
    /// What the other nodes cannot tell.
    pub(super) gaps: Vec<String>,
}

impl Table {
    /// `seconds` is the length of the period that was asked for.
    pub(super) fn of(history: &History, seconds: u32, options: &Options) -> Self {
        let is_chosen = |namespace: &str| {
            options.all_namespaces
                || options.namespaces.is_empty()
                || options.namespaces.iter().any(|one| one == namespace)
        };
        let chosen_pod = |end: &End| Name::of_pod(end, options).filter(|name| is_chosen(&name.namespace));
        let mut rows: BTreeMap<Name, Sums> = BTreeMap::new();
        for name in history.counted.iter().filter_map(chosen_pod) {
            rows.entry(name).or_default().is_counted = true;
        }
        for (named, activity) in
            history.activity(if options.counts { Sum::Counts } else { Sum::Rates }, |_| true)
        {
            if let (Activity::Connections(rates), Some(client)) = (&activity, chosen_pod(&named.client)) {
                rows.entry(client).or_default().as_client.add(rates);
            }
            let Some(mut name) = Name::of_server(named, options).filter(|_| is_chosen(named.namespace()))
            else {
                continue;
            };
            match (named.subject.measure, options.routes) {
                (Measure::Routed, _) | (Measure::Operations, false) => continue,
                (Measure::Calls, true) => {
                    rows.entry(name).or_default().is_counted = true;
                    continue;
                }
                (Measure::Operations, true) => name.route.clone_from(&named.subject.name),
                _ => {}
            }
            let sums = rows.entry(name).or_default();
            match activity {
                Activity::Connections(rates) => sums.as_server.add(&rates),
                Activity::Work(work) => {
                    // Connections have no route.
                    sums.serves_machines |=
                        !options.routes && !matches!(named.client.vertex, Vertex::Workload { .. });
                    sums.work.add(&work);
                }
            }
        }
        let mut rows: Vec<Row> = rows.into_iter().map(Row::of).filter(|row| row.is_shown(options)).collect();
        rows.sort_by(|a, b| order(a, b, options));
        let (workloads, servers) = rows.into_iter().partition(|row| !row.name.workload.is_empty());
        let (period, counts) =
            (history.past.extent().map(|(from, until)| Extent(from, until)), options.counts);
        Self {
            period,
            counts,
            workloads,
            servers,
            problems: history.problems.clone(),
            gaps: history.past.gaps(seconds),
        }
    }

    /// All rows in their order.
    pub(super) fn rows(&self, options: &Options) -> Vec<&Row> {
        let mut rows: Vec<&Row> = self.workloads.iter().chain(&self.servers).collect();
        rows.sort_by(|a, b| order(a, b, options));
        rows
    }
}

fn order(a: &Row, b: &Row, options: &Options) -> std::cmp::Ordering {
    let by = |order| b.figure(order).total_cmp(&a.figure(order));
    by(options.sort_by).then_with(|| by(Order::Errors)).then_with(|| by(Order::Bytes))
}
