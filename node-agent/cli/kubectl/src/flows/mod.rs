//! `kubectl skep flows`: connections, drops and DNS queries of all nodes as they happen, or those of a past period.

mod filter;
mod followers;
mod history;
mod line;

use crate::agents::{Failure, Node, Viewer};
use crate::output;
use crate::past::Past;
use crate::period::{Period, PeriodFlags};
use crate::pods::{self, Pods};
use anyhow::{Result, bail};
use filter::Filter;
use followers::{Followers, Message};
use jiff::Timestamp;
use line::{Style, line, trace_command};
use parking_lot::Mutex;
use skep_client::{Client as _, ClientExt as _, Config, HttpClient};
use skep_reports::{Events, FlowEvent, HistoryQuery};
use std::io::{self, IsTerminal as _};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

/// Interval at which new nodes are looked for.
const LIST_INTERVAL: Duration = Duration::from_secs(10);

/// Time for which events wait while the backends of Services are read again.
const REFRESH: Duration = Duration::from_secs(1);

/// Number of events that may wait to be written. When the terminal is slower than the nodes, these omit events.
const QUEUE: usize = 1024;

/// Options of the command.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    filter: Filter,
    /// Only events that this node observes; can be repeated. Default: all nodes, including nodes that join later.
    #[arg(long = "node", value_name = "NAME")]
    nodes: Vec<String>,
    #[command(flatten)]
    period: PeriodFlags,
    /// With --since: show single connections instead of sums. Nodes keep them for an hour, and only some of a flood.
    #[arg(long, requires = "since")]
    each: bool,
    /// Print each event as a line of JSON.
    #[arg(long)]
    json: bool,
}

/// Writes events until Ctrl-C is pressed, or those that the nodes have kept.
pub(crate) async fn run(config: &Config, client: &HttpClient, options: &Options) -> Result<()> {
    let mut filter = options.filter.clone().complete(&config.namespace)?;
    let period = options.period.period(Timestamp::now())?;
    let viewer = Viewer::new(client, filter.namespace().unwrap_or(&config.namespace));
    let listed = viewer.nodes().await;
    let nodes = match listed {
        Ok(nodes) => selected(nodes, &options.nodes),
        // A user without permission to list nodes can name the nodes instead.
        Err(_) if !options.nodes.is_empty() => selected(vec![], &options.nodes),
        Err(error) => return Err(error),
    };
    let names = pods::watch(&viewer).await;
    if let Err(status) = read_backends(client, &mut filter).await {
        let text = format!(
            "Drops at the Service's backends may be missing, because its endpoints cannot be listed: {}.",
            status.message
        );
        eprintln!("{}", output::warning(&text));
    }
    if let Some(period) = period {
        let query = HistoryQuery {
            only_connections: true,
            events: if options.each { Events::All } else { Events::Failures },
            filter: filter.for_nodes(),
            ..period.query(history::step(period))
        };
        let mut past = Past::fetch(&viewer, &nodes, &query).await;
        past.add_names(&names.lock());
        let sums = Vec::from_iter(history::sums(&past));
        past.events.extend(sums);
        past.events.iter().for_each(|event| filter.learn(event));
        past.events.retain(|event| filter.admits(event));
        // Otherwise the names are right, even if their objects do not exist any more.
        if past.events.is_empty() {
            warn_of_names(client, &filter, &names).await;
        }
        return write_past(past, period, &viewer, options);
    }
    warn_of_names(client, &filter, &names).await;
    let mut interrupts = signal(SignalKind::interrupt())?;
    let (sender, mut messages) = mpsc::channel(QUEUE);
    let mut followers = Followers::new(config, &viewer, sender.clone())?;
    followers.set_nodes(&nodes)?;
    tokio::spawn(look_for_nodes(viewer.clone(), sender));
    let style = style();
    // For people, and once: the command for other failures is the same but for the names.
    let mut is_hint_due = style.is_short && !options.json;
    let mut is_told = false;
    loop {
        let message = tokio::select! {
            _ = interrupts.recv() => return Ok(()),
            message = messages.recv() => message,
        };
        match message {
            None => return Ok(()),
            Some(Message::Nodes(nodes)) => {
                followers.set_nodes(&selected(nodes, &options.nodes))?;
                // After a failure, the known backends stay.
                let _ = tokio::time::timeout(REFRESH, read_backends(client, &mut filter)).await;
            }
            Some(Message::Unreachable { node, failure }) if failure.is_forbidden => {
                bail!("{}", problem(&node, &failure));
            }
            Some(Message::Unreachable { node, failure }) => eprintln!("{}", problem(&node, &failure)),
            Some(Message::Event(mut event)) => {
                if let Some(limitation) =
                    viewer.limitation().filter(|_| !std::mem::replace(&mut is_told, true))
                {
                    note(&limitation);
                }
                names.lock().complete_event(&mut event);
                filter.learn(&event);
                if !filter.admits(&event) {
                    continue;
                }
                if !write(&event, options.json, style)? {
                    return Ok(());
                }
                if is_hint_due && let Some(command) = trace_command(&event) {
                    is_hint_due = false;
                    eprintln!("To see why, run `{command}`.");
                }
            }
        }
    }
}

/// Tells the filter the present backends of its Services.
async fn read_backends(client: &HttpClient, filter: &mut Filter) -> Result<(), skep_object::Status> {
    for (slices, options) in filter.slices() {
        client.list(&slices, &options).await?.items.iter().for_each(|slice| filter.add_slice(slice));
    }
    Ok(())
}

fn note(text: &str) {
    eprintln!("{}", output::fill("", &output::printable_line(text)));
}

/// Writes what the nodes have kept, and what is missing.
fn write_past(mut past: Past, period: Period, viewer: &Viewer, options: &Options) -> Result<()> {
    if let Some((node, failure)) = past.failures.iter().find(|(_, failure)| failure.is_forbidden) {
        bail!("{}", problem(node, failure));
    }
    let only_summed = history::arrange(&mut past.events, !options.each);
    let today = Timestamp::now().strftime("%F").to_string();
    let style =
        Style { has_date: past.events.first().is_some_and(|first| !first.at.starts_with(&today)), ..style() };
    for event in &past.events {
        if !write(event, options.json, style)? {
            return Ok(());
        }
    }
    past.gaps(period.seconds).iter().chain(&viewer.limitation()).for_each(|text| note(text));
    if options.each && only_summed > 0 {
        note(&format!(
            "The nodes have {only_summed} more connections only as sums; leave out --each to see those."
        ));
    }
    for (node, failure) in &past.failures {
        note(&format!("{node}: {}", failure.message.trim()));
    }
    if !past.failures.is_empty() {
        bail!("the events of these nodes are missing");
    }
    if past.events.is_empty() {
        note("Nothing was found in this period.");
    }
    Ok(())
}

/// Says which pods, Services and namespaces of the filter do not exist, as far as the user may read them.
async fn warn_of_names(client: &HttpClient, filter: &Filter, pods: &Mutex<Pods>) {
    let mut warnings = filter.explain_pods(&pods.lock());
    for (name, object) in filter.objects() {
        if let Ok(None) = client.find(&object).await {
            warnings.push(format!("there is no {name}"));
        }
    }
    for warning in warnings {
        eprintln!("{}", output::printable_line(&warning));
    }
}

/// Why a node cannot be followed, in a line for the terminal.
fn problem(node: &str, failure: &Failure) -> String {
    let why = failure.message.trim();
    output::printable_line(&match failure.is_forbidden {
        true => format!("cannot read events of {node}: {why}"),
        false => format!("{node} cannot be followed, trying again: {why}"),
    })
}

fn style() -> Style {
    let is_terminal = io::stdout().is_terminal();
    // As https://no-color.org says.
    let is_colored = is_terminal && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    Style { is_colored, is_short: is_terminal, has_date: false }
}

/// Writes an event. Returns false if the output is closed.
fn write(event: &FlowEvent, is_json: bool, style: Style) -> io::Result<bool> {
    let text = if is_json { serde_json::to_string(event)? } else { line(event, style) };
    output::write(&mut io::stdout(), &(text + "\n"))
}

/// The nodes with these names, whether they are in the list or not; all of the list if no name is given.
fn selected(listed: Vec<Node>, names: &[String]) -> Vec<Node> {
    if names.is_empty() {
        return listed;
    }
    let of_name = |name: &String| {
        let node = listed.iter().find(|node| node.name == *name);
        node.cloned().unwrap_or_else(|| Node { name: name.clone(), ..Node::default() })
    };
    names.iter().map(of_name).collect()
}

/// Sends the nodes of the cluster at intervals, as far as the user may list them.
async fn look_for_nodes(viewer: Viewer, messages: mpsc::Sender<Message>) {
    loop {
        tokio::time::sleep(LIST_INTERVAL).await;
        // A failure changes nothing: the streams report it, too.
        if let Ok(nodes) = viewer.nodes().await
            && messages.send(Message::Nodes(nodes)).await.is_err()
        {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_of_nodes_cannot_control_the_terminal() {
        let failure = Failure::new("a\x1b[2Jb\nc\n");
        assert_eq!(problem("n", &failure), "n cannot be followed, trying again: a?[2Jb?c");
        let failure = Failure { is_forbidden: true, ..failure };
        assert_eq!(problem("n", &failure), "cannot read events of n: a?[2Jb?c");
    }

    #[test]
    fn named_nodes_are_followed_even_if_they_are_not_listed() {
        let node = |name: &str, presence: &str| Node {
            name: name.into(),
            presence: presence.into(),
            ..Node::default()
        };
        let listed = vec![node("a", "1"), node("b", "2")];
        assert_eq!(selected(listed.clone(), &[]), listed);
        assert_eq!(selected(listed, &["b".into(), "c".into()]), [node("b", "2"), node("c", "")]);
    }
}
