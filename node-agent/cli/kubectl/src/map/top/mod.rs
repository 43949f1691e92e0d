//! `kubectl skep top`: the figures of the nodes' timelines by workload, pod or route, as a table.

mod table;
mod text;

use super::cluster;
use crate::agents::{LIMITATION, Viewer};
use crate::output::{self, WIDTH};
use crate::period::{FilterFlags, HOUR, MINUTE, Period, PeriodFlags};
use crate::trace::namespace;
use crate::{Output, pods};
use anyhow::{Result, ensure};
use clap::ValueEnum;
use jiff::Timestamp;
use skep_client::{ClientExt as _, Collection, HttpClient};
use skep_reports::{Events, HistoryQuery};
use std::io::{IsTerminal as _, stdout};
use std::time::Duration;
use table::Table;

/// Interval between two tables.
const INTERVAL: Duration = Duration::from_secs(2);

/// The time that a table covers without `--since`, in seconds.
const RECENT: u32 = 10;

/// Options of the command.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Show only this namespace; can be repeated. Default: all namespaces.
    #[arg(id = "namespace", short = 'n', long = "namespace", value_name = "NAME", value_parser = namespace)]
    namespaces: Vec<String>,
    /// Show all namespaces, which is the default.
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Show a row for each pod.
    #[arg(long)]
    pods: bool,
    /// Show a row for each route, method or command.
    #[arg(long)]
    routes: bool,
    #[command(flatten)]
    period: PeriodFlags,
    /// With --since: show the counts of the period instead of rates.
    #[arg(long, requires = "since")]
    counts: bool,
    #[command(flatten)]
    filter: FilterFlags,
    /// The figure by which rows are ordered.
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

/// Prints the table once, or until Ctrl-C is pressed.
pub(crate) async fn run(client: &HttpClient, namespace: &str, options: &Options) -> Result<()> {
    tokio::select! {
        shown = show(client, namespace, options) => shown,
        pressed = tokio::signal::ctrl_c() => Ok(pressed?),
    }
}

async fn show(client: &HttpClient, namespace: &str, options: &Options) -> Result<()> {
    let size = || {
        console::Term::stdout()
            .size_checked()
            .map(|(rows, columns)| (usize::from(rows), usize::from(columns)))
    };
    let period = options.period.period(Timestamp::now())?.unwrap_or(Period::last(RECENT));
    let viewer = Viewer::new(client, options.namespaces.first().map_or(namespace, String::as_str));
    ensure!(!viewer.nodes().await?.is_empty(), "the cluster has no nodes");
    let pods = pods::watch(&viewer).await;
    // The times of figures help to name them.
    let step = if period.seconds > HOUR { period.seconds } else { period.seconds.clamp(RECENT, 10 * MINUTE) };
    let query = HistoryQuery { events: Events::None, filter: options.filter.filter(), ..period.query(step) };
    let read = async || {
        let mut table = Table::of(&cluster::history(&viewer, &pods, &query).await.0, period.seconds, options);
        // A namespace with rows exists, or has until lately.
        let has_rows = |name: &&String| table.workloads.iter().any(|row| row.name.namespace == **name);
        for name in options.namespaces.iter().filter(|name| !has_rows(name)) {
            if let Ok(None) = client.find(&Collection::core("namespaces").object(name.as_str())).await {
                table.gaps.push(format!("There is no namespace {name}; `kubectl get namespaces` lists all."));
            }
        }
        table.gaps.extend(viewer.limitation());
        table
    };
    if options.once || options.period.is_set() || options.output == Output::Json || !stdout().is_terminal() {
        let table = read().await;
        let text = match options.output {
            Output::Json => serde_json::to_string_pretty(&table)? + "\n",
            Output::Table => table.text(options, (usize::MAX, size().map_or(usize::MAX, |(_, width)| width))),
        };
        output::write(&mut stdout(), &text)?;
        ensure!(table.problems.is_empty(), "not all nodes have answered; the output has the reasons");
        return Ok(());
    }
    loop {
        let table = read().await;
        let (note, (height, width)) =
            (LIMITATION.get().cloned().unwrap_or_default(), size().unwrap_or((24, WIDTH)));
        let text = table.text(options, (height.saturating_sub(note.lines().count()), width)) + &note;
        // To the top left corner; each line and the rest of the screen are erased after the text, so that nothing flickers.
        if !output::write(&mut stdout(), &format!("\x1b[H{}\x1b[J", text.replace('\n', "\x1b[K\n")))? {
            return Ok(());
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

#[cfg(test)]
mod tests;
