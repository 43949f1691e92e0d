//! The busy mode: a neighbour in a namespace of its own keeps the eBPF maps of all nodes at their limits, while tests run beside it.

mod maps;
mod objects;

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::Value;

use crate::api::{Api, elements};
use crate::cluster::{self, Config, Node};
use crate::layout::Layout;
use crate::ui::Step;
use objects::NAMESPACE;

/// The environment variable that gives the clusters of the end-to-end tests a neighbour.
pub const VARIABLE: &str = "SKEP_BUSY";
/// Time limit for each step of the neighbour's start.
const LIMIT: Duration = Duration::from_secs(240);

/// Parts of the messages in which each node must name the neighbour, in its status and in an Event.
const EXCESSES: [&str; 6] = [
    "share of the conntrack table",
    "share of the table of connections with network policies",
    "share of the table of session affinities",
    "share of the table of sockets",
    "the Service maps are full",
    "rules allow nothing",
];
/// The same for an Event alone: later, the neighbour's connections are refused before they get a port.
const NO_PORT: &str = "no SNAT port is left";

/// Whether [`VARIABLE`] is set.
#[must_use]
pub fn is_wanted() -> bool {
    std::env::var_os(VARIABLE).is_some()
}

/// Starts a cluster with the neighbour, and waits until all maps are full and all nodes name it.
///
/// # Errors
/// When the cluster does not start, and at the time limit.
pub fn up(config: &Config, layout: &Layout) -> Result<Api> {
    cluster::up::prepare(config)?;
    maps::pin_small_ones(config, layout)?;
    let api = cluster::up::up(config, layout)?;
    let step = Step::begin(format!("filling the maps from the namespace {NAMESPACE}"));
    objects::create(config, &api)?;
    // First, because an agent counts all entries for its status.
    config.nodes.iter().try_for_each(|node| wait(|| has_events(&api, node)))?;
    for node in &config.nodes {
        let mut missing = EXCESSES.to_vec();
        // The status has only the excesses of the last seconds.
        wait(|| {
            let status = api.get(&format!("/api/v1/nodes/{}/proxy/skep/status", node.name))?.success()?;
            missing.retain(|part| !is_named(elements(&status["problems"]), part));
            ensure!(
                missing.is_empty(),
                "the status of {} lacks {missing:?}: {}",
                node.name,
                status["problems"]
            );
            Ok(())
        })?;
    }
    step.done("the status and Events of each node name it");
    wait(|| check(config))?;
    Ok(api)
}

/// Prints the fill levels of the maps.
///
/// # Errors
/// When one is not at its limit.
pub fn check(config: &Config) -> Result<()> {
    let levels = maps::Levels::read(config)?;
    eprintln!("{}", levels.render());
    levels.ensure_full()
}

fn has_events(api: &Api, node: &Node) -> Result<()> {
    let mut events = api.list("/api/v1/events?fieldSelector=type%3DWarning")?;
    events.retain(|event| event["source"]["host"] == *node.name || event["reportingInstance"] == *node.name);
    let missing =
        Vec::from_iter(EXCESSES.into_iter().chain([NO_PORT]).filter(|part| !is_named(&events, part)));
    ensure!(missing.is_empty(), "no Event of {} names the namespace {NAMESPACE} with {missing:?}", node.name);
    Ok(())
}

/// Whether a problem or an Event has this text, and is about the neighbour.
fn is_named(reports: &[Value], part: &str) -> bool {
    reports.iter().any(|report| {
        let message = report["message"].as_str().unwrap_or_default();
        message.contains(part)
            && (message.contains(NAMESPACE) || report["involvedObject"]["namespace"] == NAMESPACE)
    })
}

/// The first success of `attempt`, or its error at the time limit.
fn wait<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let end = Instant::now() + LIMIT;
    loop {
        match attempt() {
            Err(_) if Instant::now() < end => std::thread::sleep(Duration::from_secs(2)),
            result => return result,
        }
    }
}
