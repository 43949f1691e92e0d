//! The table of `top` as text. Pure: no clock or I/O.

use super::Options;
use super::table::{Extent, Name, Row, Table};
use crate::map::work::Connections;
use crate::output::{fill, printable_line, warning};

/// Stands in the place of a protocol for the turns of connections.
const TURNS: &str = "TCP turns";
/// The same for a workload whose pods count nothing.
const NOT_COUNTED: &str = "not counted";

/// Maximum width of the column with protocols.
const PROTOCOLS_WIDTH: usize = 12;

/// The least share that is not rounded to 0.0%.
const VISIBLE: f64 = 0.0005;

/// Name, protocol or route, rate, errors, latency, bytes in both directions, and the connections to it.
type Cells = [String; 8];

impl Table {
    /// Fewer lines than `height`, of this width.
    pub(super) fn text(&self, options: &Options, (height, width): (usize, usize)) -> String {
        let rows: Vec<(&Row, Vec<Cells>)> =
            self.rows(options).into_iter().map(|row| (row, cells(row, self.counts))).collect();
        let first = if options.pods { "POD" } else { "WORKLOAD" };
        let second = if options.routes { "ROUTE" } else { "PROTOCOL" };
        let [rate, received, sent] =
            if self.counts { ["COUNT", "IN", "OUT"] } else { ["RATE", "IN/S", "OUT/S"] };
        let head = [first, second, rate, "ERRORS", "LATENCY", received, sent, "OPENED"].map(String::from);
        let all = || rows.iter().flat_map(|(_, lines)| lines).chain([&head]);
        let longest = |column: usize| all().map(|cells| cells[column].chars().count()).max().unwrap_or(0);
        // Counts are never rounded. The other figures have a fixed width.
        let [rates, failures, opens] = [2, 3, 7].map(|column| longest(column).max(7));
        let of_connections = if options.routes { 0 } else { 14 + if self.counts { opens + 1 } else { 0 } };
        let room = width.saturating_sub(12 + rates + failures + of_connections).max(24);
        let seconds = longest(1).min((room / 2).max(room.saturating_sub(longest(0))));
        let firsts = longest(0).min(room - seconds);
        let line = |[first, second, rate, errors, latency, received, sent, opened]: &Cells| {
            let (first, second) = (shortened(first, firsts), shortened(second, seconds));
            let opened = if self.counts { format!(" {opened:>opens$}") } else { String::new() };
            let bytes =
                if options.routes { String::new() } else { format!(" {received:>6} {sent:>6}{opened}") };
            let line = format!(
                "{first:firsts$}  {second:seconds$} {rate:>rates$} {errors:>failures$} {latency:>7}{bytes}"
            );
            line.trim_end().to_owned() + "\n"
        };
        let notes = self.notes(&all().collect::<Vec<_>>(), options);
        let (mut text, mut free) = (line(&head), height.saturating_sub(notes.lines().count() + 3));
        for (index, (row, lines)) in rows.iter().enumerate() {
            let lines: String = lines.iter().map(line).chain(remarks(row, options)).collect();
            let Some(left) = free.checked_sub(lines.lines().count()) else {
                let failing = match rows[index..].iter().filter(|(row, _)| row.failures() > 0.0).count() {
                    0 => String::new(),
                    count => format!(", {count} of them with failures; `--sort-by errors` shows these first"),
                };
                text += &format!("and {} more{failing}\n", rows.len() - index);
                break;
            };
            (text, free) = (text + &lines, left);
        }
        text + &notes
    }

    /// What is missing, and what the cells mean.
    fn notes(&self, lines: &[&Cells], options: &Options) -> String {
        let more =
            (self.problems.len() > 3).then(|| format!("{} more nodes are missing.", self.problems.len() - 3));
        let warnings = self.problems.iter().take(3).chain(&more).chain(&self.gaps).map(|text| warning(text));
        let has = |text: &str| lines.iter().any(|cells| cells[1] == text);
        let is_empty = self.workloads.is_empty() && self.servers.is_empty();
        let is_filtered = options.filter.filter() != skep_reports::TrafficFilter::default();
        let hints = [
            (
                is_empty && self.problems.is_empty() && !is_filtered,
                "No workload of these namespaces has traffic.",
            ),
            (
                is_empty && self.problems.is_empty() && is_filtered,
                "No connection or request matches; for DNS queries, use `flows`.",
            ),
            (is_empty && !self.problems.is_empty(), "No traffic is known."),
            (has(TURNS), "A turn lasts from the client's data to the server's; its latency is the median."),
            (
                lines.iter().any(|cells| cells[3].starts_with(['?', '>'])),
                "? and >=: some results cannot be read, so there may be more errors.",
            ),
            (
                lines.iter().any(|cells| cells[5] == "?" || cells[6] == "?"),
                "? bytes: a node's connections to its own pods count only through a Service.",
            ),
            (has(NOT_COUNTED), "To count: `kubectl annotate namespace NAME skep.dev/request-metrics=true`"),
        ];
        let hints = hints.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| fill("", text));
        let period = self.period.filter(|_| options.period.is_set()).map(|Extent(from, until)| {
            let what = if self.counts { "Counts" } else { "Averages" };
            fill("", &format!("{what} {}.", crate::period::text(from, until)))
        });
        let filtered = is_filtered.then(|| "The figures are those of the selected traffic alone.".to_owned());
        period.into_iter().chain(filtered).chain(warnings).chain(hints).map(|note| note + "\n").collect()
    }
}

fn name_text(Name { namespace, workload, pod, service, server, .. }: &Name) -> String {
    printable_line(&if !server.is_empty() {
        server.clone()
    } else if !service.is_empty() {
        format!("Service {namespace}/{service}")
    } else {
        format!("{namespace}/{}", if pod.is_empty() { workload } else { pod })
    })
}

/// The protocols whose calls are counted. No name is cut.
fn protocols_text(row: &Row) -> String {
    let names: Vec<&str> =
        row.work.protocols.iter().map(String::as_str).filter(|name| *name != "encrypted").collect();
    match (&names[..], names.join(",")) {
        ([first, _, ..], all) if all.len() > PROTOCOLS_WIDTH => format!("{first}+{}", names.len() - 1),
        (_, all) => all,
    }
}

/// The lines of a row: one for its requests and one for its turns, the busier one first.
fn cells(row: &Row, are_counts: bool) -> Vec<Cells> {
    let (work, dash) = (&row.work, || "-".to_owned());
    let line = |what: &str, rate: String, errors: String, seconds: Option<f64>| {
        let latency = seconds.map_or_else(dash, time_text);
        [
            String::new(),
            printable_line(what),
            rate,
            errors,
            latency,
            String::new(),
            String::new(),
            String::new(),
        ]
    };
    let rate_text = |rate| rate_text(rate, are_counts);
    let errors_text = |errors: f64, unknown: f64, all: f64| match errors_text(errors, unknown, all) {
        text if !are_counts || text == "-" || (text == "?" && errors == 0.0) => text,
        _ => format!("{}{errors:.0}", if unknown > 0.0 { ">=" } else { "" }),
    };
    let what = if row.name.route.is_empty() { protocols_text(row) } else { row.name.route.clone() };
    let mut lines = Vec::new();
    if !what.is_empty() {
        let errors = errors_text(work.errors, work.unknown, work.requests);
        lines.push(line(&what, rate_text(work.requests), errors, work.request_seconds));
    }
    if work.turns > 0.0 || (lines.is_empty() && work.waiting > 0) {
        let errors = errors_text(work.unanswered_turns, work.turns - work.unanswered_turns, work.turns);
        let at = if work.turns > work.requests { 0 } else { lines.len() };
        lines.insert(at, line(TURNS, rate_text(work.turns), errors, work.turn_seconds));
    }
    if lines.is_empty() {
        let is_uncounted = !row.counted && !row.name.workload.is_empty();
        lines.push(line(if is_uncounted { NOT_COUNTED } else { "-" }, dash(), dash(), None));
    }
    let bytes = |rate| {
        if row.bytes_unknown && rate == 0.0 {
            "?".to_owned()
        } else {
            scaled(rate, ["B", "kB", "MB", "GB", "TB"])
        }
    };
    let [name, .., received, sent, opened] = &mut lines[0];
    *opened = rate_text(row.incoming.opened);
    (*name, *received, *sent) = (name_text(&row.name), bytes(row.received_bytes), bytes(row.sent_bytes));
    lines
}

/// What the columns cannot say about a row, as indented lines.
fn remarks(row: &Row, options: &Options) -> Option<String> {
    let work = &row.work;
    let failed = |Connections { opened, failed, .. }: Connections, whose: &str| {
        let share = share_text(failed / (opened + failed));
        (failed > 0.0).then(|| format!("{share} of {whose} fail ({})", rate_text(failed, options.counts)))
    };
    let (unanswered, waiting) = (work.unanswered + work.unanswered_turns, work.waiting);
    let tense = if options.period.is_set() { "waited" } else { "waiting" };
    let remarks = [
        (waiting > 0)
            .then(|| format!("{waiting} {tense}, the oldest for {}", time_text(work.waited_seconds))),
        (unanswered > 0.0)
            .then(|| format!("{} unanswered", share_text(unanswered / (work.requests + work.turns)))),
        (work.errors > work.unanswered && !work.last_error.is_empty())
            .then(|| format!("last error {}", work.last_error)),
        // The connections that reach an endpoint are in the row of its workload.
        match row.name.service.is_empty() {
            true => failed(row.incoming, "connections to it"),
            false => Some(row.incoming.failed).filter(|failed| *failed > 0.0).map(|failed| {
                format!("connections without an endpoint ({})", rate_text(failed, options.counts))
            }),
        },
        failed(row.outgoing, "its own connections"),
        work.client_seconds.map(|seconds| format!("clients wait {}", time_text(seconds))),
        row.incoming
            .retransmitted_share
            .map(|share| format!("{} of segments retransmitted", share_text(share))),
    ];
    let text = remarks.into_iter().flatten().collect::<Vec<_>>().join("; ");
    (!text.is_empty()).then(|| fill("  ! ", &printable_line(&text)) + "\n")
}

/// The share of errors. With unknown results, it is a lower bound.
fn errors_text(errors: f64, unknown: f64, all: f64) -> String {
    if all <= 0.0 {
        "-".to_owned()
    } else if unknown < VISIBLE * all {
        share_text(errors / all)
    } else if errors < VISIBLE * all {
        "?".to_owned()
    } else {
        format!(">={}", share_text(errors / all))
    }
}

fn share_text(share: f64) -> String {
    match share {
        _ if share > 0.0 && share < VISIBLE => "<0.1%".to_owned(),
        _ if share >= 0.9995 => "100%".to_owned(),
        _ => format!("{:.1}%", 100.0 * share),
    }
}

fn rate_text(rate: f64, is_count: bool) -> String {
    if is_count {
        format!("{rate:.0}")
    } else if rate > 0.0 && rate < 0.05 {
        "<0.1/s".to_owned()
    } else {
        scaled(rate, ["/s", "k/s", "M/s"])
    }
}

fn time_text(seconds: f64) -> String {
    scaled(seconds * 1e6, ["µs", "ms", "s"])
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
