//! `kubectl skep top`: the figures of the map by workload, as a table.

use super::cluster::Cluster;
use super::graph::joined;
use super::traffic::Traffic;
use super::vertex::Vertex;
use crate::agents::LIMITATION;
use crate::output::{self, WIDTH, fill, printable_line, warning};
use crate::trace::namespace;
use crate::{Output, agents, pods};
use anyhow::{Result, ensure};
use clap::ValueEnum;
use serde::Serialize;
use skep_client::HttpClient;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{IsTerminal as _, stdout};
use std::time::Duration;

/// Interval between two tables.
const INTERVAL: Duration = Duration::from_secs(1);
/// Number of intervals for which a single table waits until all nodes have reported twice.
const PATIENCE: u32 = 15;
/// Columns of all but the name.
const FIGURES_WIDTH: usize = 50;

/// Options of the command.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Show only this namespace; can be repeated. Default: all namespaces.
    #[arg(id = "namespace", short = 'n', long = "namespace", value_name = "NAME", value_parser = namespace)]
    namespaces: Vec<String>,
    /// Show all namespaces, which is the default.
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// The figure by which workloads are ordered.
    #[arg(long, value_name = "FIGURE", default_value = "requests")]
    sort_by: Order,
    /// Print the table once, also on a terminal.
    #[arg(long)]
    once: bool,
    /// Output format; JSON is printed once.
    #[arg(short, long, default_value = "table")]
    output: Output,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Order {
    Requests,
    Errors,
    Latency,
    Bytes,
}

/// A workload. Rates are per second, and averages over about ten seconds.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    namespace: String,
    workload: String,
    /// Of the requests that it serves; none if its pods do not count them.
    protocols: BTreeSet<String>,
    requests: f64,
    errors: f64,
    /// Mean duration of a request.
    request_seconds: Option<f64>,
    /// Bytes of its TCP connections, as a client and as a server.
    received_bytes: f64,
    sent_bytes: f64,
    /// The rate of requests with a known duration, and that of their durations.
    #[serde(skip)]
    timed: (f64, f64),
}

#[derive(Debug, Serialize)]
struct Table {
    workloads: Vec<Row>,
    /// Why figures are missing.
    problems: Vec<String>,
    /// Whether all nodes that answer have reported twice.
    #[serde(skip)]
    has_rates: bool,
}

fn row<'a, 'b>(rows: &'a mut BTreeMap<&'b Vertex, Row>, vertex: &'b Vertex) -> Option<&'a mut Row> {
    let Vertex::Workload { namespace, name } = vertex else { return None };
    Some(rows.entry(vertex).or_insert_with(|| Row {
        namespace: namespace.clone(),
        workload: name.clone(),
        ..Row::default()
    }))
}

impl Table {
    fn of(traffic: &Traffic, options: &Options, now: f64) -> Self {
        let mut rows = BTreeMap::new();
        for joined in joined::edges(traffic, now) {
            let [_, _, _, sent, received, ..] = joined.totals.rates;
            let server = joined.edge.server.iter().map(|server| (server, received, sent));
            for (end, sent, received) in server.chain([(&joined.edge.client, sent, received)]) {
                let Some(row) = row(&mut rows, &end.vertex) else { continue };
                row.sent_bytes += sent;
                row.received_bytes += received;
            }
        }
        let answering = || traffic.nodes.values().filter(|node| node.problem.is_none());
        for node in answering() {
            for ((_, protocol), served) in &node.served {
                let Some(row) = row(&mut rows, &served.server.vertex) else { continue };
                let [requests, errors, timed, seconds] =
                    served.meter.rates().map(|rate| node.coverage.correct(rate));
                (row.requests, row.errors, row.timed) = (
                    row.requests + requests,
                    row.errors + errors,
                    (row.timed.0 + timed, row.timed.1 + seconds),
                );
                row.request_seconds = (row.timed.0 > 0.0).then(|| row.timed.1 / row.timed.0);
                row.protocols.insert(protocol.clone());
            }
        }
        let bytes = |row: &Row| row.sent_bytes + row.received_bytes;
        let is_chosen = |row: &Row| {
            options.all_namespaces
                || options.namespaces.is_empty()
                || options.namespaces.contains(&row.namespace)
        };
        let is_shown = |row: &Row| is_chosen(row) && (bytes(row) >= 0.5 || !row.protocols.is_empty());
        let mut workloads: Vec<Row> = rows.into_values().filter(is_shown).collect();
        let figure = |row: &Row| match options.sort_by {
            Order::Requests => row.requests,
            Order::Errors => row.errors,
            Order::Latency => row.request_seconds.unwrap_or(0.0),
            Order::Bytes => bytes(row),
        };
        workloads.sort_by(|a, b| figure(b).total_cmp(&figure(a)).then(bytes(b).total_cmp(&bytes(a))));
        let silent = traffic
            .nodes
            .iter()
            .filter_map(|(name, node)| Some(format!("node {name}: {}", node.problem.as_ref()?)));
        let problems = traffic.error.iter().cloned().chain(silent).collect();
        Self {
            workloads,
            problems,
            has_rates: !traffic.nodes.is_empty() && answering().all(|node| node.coverage.has_rates()),
        }
    }

    /// At most this many lines of this width.
    fn text(&self, (height, width): (usize, usize)) -> String {
        let mut notes: String = self.problems.iter().take(3).map(|problem| warning(problem) + "\n").collect();
        if self.workloads.is_empty() {
            notes += if self.problems.is_empty() {
                "No workload of these namespaces has traffic.\n"
            } else {
                "No traffic is known.\n"
            };
        } else if self.workloads.iter().all(|row| row.protocols.is_empty()) {
            let hint = "No workload counts its requests. Turn that on with `kubectl annotate namespace NAME skep.dev/request-metrics=true`";
            notes += &(fill("", hint) + "\n");
        }
        let name = |row: &Row| printable_line(&format!("{}/{}", row.namespace, row.workload));
        let longest = self.workloads.iter().map(|row| name(row).chars().count()).max().unwrap_or(0);
        let room = longest.clamp(8, width.saturating_sub(FIGURES_WIDTH).max(8));
        let line = |[name, protocols, requests, errors, latency, received, sent]: [&str; 7]| {
            let (name, protocols) = (shortened(name, room), shortened(protocols, 10));
            format!(
                "{name:room$}  {protocols:10} {requests:>6} {errors:>7} {latency:>8} {received:>6} {sent:>6}\n"
            )
        };
        let mut text = line(["WORKLOAD", "PROTOCOL", "REQ/S", "ERRORS", "LATENCY", "IN/S", "OUT/S"]);
        let fitting = height.saturating_sub(notes.lines().count() + 3);
        for row in self.workloads.iter().take(fitting) {
            let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
            let is_counted = row.protocols.iter().any(|protocol| protocol != "encrypted");
            let cells = [
                name(row),
                or_dash(
                    Some(printable_line(&Vec::from_iter(row.protocols.iter().cloned()).join(",")))
                        .filter(|text| !text.is_empty()),
                ),
                or_dash(is_counted.then(|| scaled(row.requests, ["", "k", "M"]))),
                or_dash((row.requests >= 0.05).then(|| format!("{:.1}%", 100.0 * row.errors / row.requests))),
                or_dash(row.request_seconds.map(|seconds| scaled(seconds * 1e6, ["µs", "ms", "s"]))),
                scaled(row.received_bytes, ["B", "kB", "MB", "GB"]),
                scaled(row.sent_bytes, ["B", "kB", "MB", "GB"]),
            ];
            text += &line(cells.each_ref().map(String::as_str));
        }
        if self.workloads.len() > fitting {
            text += &format!("and {} more\n", self.workloads.len() - fitting);
        }
        text + &notes
    }
}

/// A text without its middle, if it is too long.
fn shortened(text: &str, width: usize) -> String {
    let characters: Vec<char> = text.chars().collect();
    if characters.len() <= width {
        return text.to_owned();
    }
    characters[..width / 2]
        .iter()
        .chain(&['…'])
        .chain(&characters[characters.len() + width / 2 + 1 - width..])
        .collect()
}

/// Formats a number with at most three digits and a unit. Each unit is a thousand times the previous one.
fn scaled<const N: usize>(mut value: f64, units: [&str; N]) -> String {
    let mut unit = 0;
    while value >= 999.5 && unit + 1 < N {
        (value, unit) = (value / 1000.0, unit + 1);
    }
    format!("{value:.*}{}", usize::from((0.05..9.95).contains(&value)), units[unit])
}

/// Prints the table once, or until Ctrl-C is pressed.
pub(crate) async fn run(client: &HttpClient, options: &Options) -> Result<()> {
    ensure!(!agents::nodes(client).await?.is_empty(), "the cluster has no nodes");
    let cluster = Cluster::new(pods::watch(client).await);
    tokio::select! {
        shown = show(&cluster, options) => shown,
        () = cluster.observe(client) => Ok(()),
        pressed = tokio::signal::ctrl_c() => Ok(pressed?),
    }
}

async fn show(cluster: &Cluster, options: &Options) -> Result<()> {
    let size = || {
        console::Term::stdout()
            .size_checked()
            .map(|(rows, columns)| (usize::from(rows), usize::from(columns)))
    };
    let read = || cluster.show(|traffic, now| Table::of(traffic, options, now));
    if std::io::stderr().is_terminal() {
        eprintln!("Measuring for some seconds.");
    }
    let mut table = read().await;
    for _ in 0..PATIENCE {
        if !table.has_rates {
            tokio::time::sleep(INTERVAL).await;
            table = read().await;
        }
    }
    if options.once || options.output == Output::Json || !stdout().is_terminal() {
        let text = match options.output {
            Output::Json => serde_json::to_string_pretty(&table)? + "\n",
            Output::Table => table.text((usize::MAX, size().map_or(usize::MAX, |(_, width)| width))),
        };
        output::write(&mut stdout(), &text)?;
        ensure!(table.problems.is_empty(), "not all nodes have answered; the output has the reasons");
        return Ok(());
    }
    let text = |table: &Table| {
        let (note, (height, width)) =
            (LIMITATION.get().cloned().unwrap_or_default(), size().unwrap_or((24, WIDTH)));
        table.text((height.saturating_sub(note.lines().count()), width)) + &note
    };
    // To the top left corner; each line and the rest of the screen are erased after the text, so that nothing flickers.
    while output::write(&mut stdout(), &format!("\x1b[H{}\x1b[J", text(&table).replace('\n', "\x1b[K\n")))? {
        tokio::time::sleep(INTERVAL).await;
        table = read().await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::vertex::Known;
    use super::*;
    use skep_observe::{CallReport, EdgeReport, HttpReport, Peer, TrafficReport};

    /// A client with this name that calls this number of servers.
    fn table(client: &str, servers: u64) -> Table {
        let mut traffic = Traffic::default();
        for second in [0, 2] {
            let pod = |name: &str| Peer {
                address: name.into(),
                namespace: "shop".into(),
                workload: name.into(),
                ..Peer::default()
            };
            let mut report =
                TrafficReport { at: format!("2026-01-01T00:00:0{second}Z"), ..TrafficReport::default() };
            for number in 1..=servers {
                let (client, server, count) = (pod(client), pod(&format!("db{number}")), second * number);
                let sums = HttpReport {
                    client,
                    server,
                    requests: 1200 * count,
                    errors: 30 * count,
                    timed: count,
                    seconds: count as f64 / 4000.0,
                    port: 1,
                };
                let HttpReport { client, server, .. } = sums.clone();
                report.edges.push(EdgeReport {
                    client,
                    server,
                    sent_bytes: 500 * count,
                    received_bytes: 2_500_000 * count,
                    ..EdgeReport::default()
                });
                report.calls.push(CallReport { protocol: "postgresql".into(), sums });
            }
            traffic.add("a", Ok(&report), Known { pods: &pods::Pods::default(), ranges: &[] }, 0.0);
        }
        Table::of(
            &traffic,
            &Options {
                namespaces: Vec::new(),
                all_namespaces: false,
                sort_by: Order::Requests,
                once: true,
                output: Output::Table,
            },
            0.0,
        )
    }

    #[test]
    fn servers_have_requests_and_both_sides_have_bytes() {
        let expected = "\
WORKLOAD  PROTOCOL    REQ/S  ERRORS  LATENCY   IN/S  OUT/S
shop/db1  postgresql   1.2k    2.5%    250µs   500B  2.5MB
shop/web  -               -       -        -  2.5MB   500B
";
        assert_eq!(table("web", 1).text((24, WIDTH)), expected);
    }

    #[test]
    fn any_names_and_numbers_fit_the_terminal() {
        let table = table(&"\x1b[2J\nü".repeat(50), 300);
        for height in [24, 1000] {
            let text = table.text((height, WIDTH));
            assert!(
                text.lines().count() < height && text.lines().all(|line| line.chars().count() <= WIDTH),
                "{text}"
            );
            assert!(
                text.lines().nth(1).unwrap().starts_with("shop/db300 ") && !text.contains('\x1b'),
                "{text}"
            );
        }
    }
}
