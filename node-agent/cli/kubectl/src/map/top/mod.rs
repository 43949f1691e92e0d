//! `kubectl skep top`: the figures of the nodes' timelines by workload, pod or route, as a table.

mod table;
mod text;

use super::cluster;
use crate::agents::{HOUR, LIMITATION};
use crate::flows::history::seconds;
use crate::output::{self, WIDTH};
use crate::trace::namespace;
use crate::{Output, pods};
use anyhow::{Result, ensure};
use clap::ValueEnum;
use skep_client::{ClientExt as _, Collection, HttpClient};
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
    /// Show the averages of this time before now, such as 30m, and exit. Nodes keep up to one hour.
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    since: Option<u32>,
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

impl Options {
    fn seconds(&self) -> u32 {
        self.since.unwrap_or(RECENT).min(HOUR)
    }

    /// Warnings about what they ask for in vain. `missing` are those of their namespaces that do not exist.
    fn warnings(&self, missing: &[&str]) -> Vec<String> {
        let too_long = self.since.filter(|since| *since > HOUR);
        let too_long =
            too_long.map(|_| "Nodes keep one hour, so the table covers no more than that.".to_owned());
        let missing = missing
            .iter()
            .map(|name| format!("There is no namespace {name}; `kubectl get namespaces` lists all."));
        missing.chain(too_long).collect()
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Order {
    Requests,
    Errors,
    Latency,
    Bytes,
}

/// Prints the table once, or until Ctrl-C is pressed.
pub(crate) async fn run(client: &HttpClient, options: &Options) -> Result<()> {
    tokio::select! {
        shown = show(client, options) => shown,
        pressed = tokio::signal::ctrl_c() => Ok(pressed?),
    }
}

async fn show(client: &HttpClient, options: &Options) -> Result<()> {
    let size = || {
        console::Term::stdout()
            .size_checked()
            .map(|(rows, columns)| (usize::from(rows), usize::from(columns)))
    };
    ensure!(!crate::agents::nodes(client).await?.is_empty(), "the cluster has no nodes");
    let (pods, seconds) = (pods::watch(client).await, options.seconds());
    let read = async || {
        let mut table = Table::of(&cluster::history(client, &pods, seconds, seconds).await, options);
        // A namespace with rows exists, or has until lately.
        let has_rows = |name: &&String| table.workloads.iter().any(|row| row.name.namespace == **name);
        let mut missing = Vec::new();
        for name in options.namespaces.iter().filter(|name| !has_rows(name)) {
            if let Ok(None) = client.find(&Collection::core("namespaces").object(name.as_str())).await {
                missing.push(name.as_str());
            }
        }
        table.gaps.extend(options.warnings(&missing));
        table
    };
    if options.once || options.since.is_some() || options.output == Output::Json || !stdout().is_terminal() {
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
