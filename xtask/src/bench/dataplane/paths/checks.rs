//! Checks that each route is the one that its name says, and that the clients are treated alike.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::load::{self, Load};
use super::programs;
use super::routes::{Comparison, Route};
use crate::cluster::lan;
use crate::kernel;
use crate::proc::until;
use crate::ui::Step;

/// Time limit for a Service to work after its pod is Ready.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until all routes work, and checks them. That also fills the caches.
pub(super) fn verify(comparisons: &[Comparison]) -> Result<()> {
    let step = Step::begin("checking the links, programs and cgroups of each path");
    for comparison in comparisons {
        let ours = comparison.ours.from.weights();
        for (name, route) in comparison.routes() {
            let name = format!("{}: {name}", comparison.name);
            verify_route(route).with_context(|| name.clone())?;
            let theirs = route.from.weights();
            if ours != theirs {
                eprintln!(
                    "warning: {name}: its cgroups have other CPU weights:\n  {theirs:?}, and Skep's\n  {ours:?}"
                );
            }
        }
        for route in &comparison.closed {
            let is_open = load::iperf3(route, "1M").is_ok();
            ensure!(!is_open, "{}: no policy stops a connection to {}", comparison.name, route.to.address);
        }
    }
    step.done("");
    Ok(())
}

fn verify_route(route: &Route) -> Result<()> {
    // If it does not work in time, the first sample says why.
    let _ = until(SERVICE_TIMEOUT, || load::iperf3(route, "1M").is_ok());
    let before = sent(route)?;
    let megabytes = load::iperf3(route, "32M")?.count;
    let used = carriers(&before, &sent(route)?, megabytes * 1e6);
    ensure!(used == route.links, "its packets pass the interfaces {used:?} instead of {:?}", route.links);
    let runs: f64 = programs::observe(route, Load::Connections)?.values().map(|usage| usage.runs).sum();
    ensure!(
        (runs >= 1.0) == route.is_skep,
        "Skep's eBPF programs run {runs:.1} times for each connection: stop other clusters on this machine"
    );
    Ok(())
}

/// Bytes that the interfaces of [`Route::links`] and all like them have sent.
fn sent(route: &Route) -> Result<BTreeMap<String, f64>> {
    let read = |netns: Option<PathBuf>| -> Result<_> {
        Ok(parse(&kernel::in_netns(netns.as_deref(), || fs::read_to_string("/proc/thread-self/net/dev"))??))
    };
    let node = read(route.config.netns(route.config.node("1")?))?;
    let tunnel = node
        .iter()
        .filter(|(name, _)| name.ends_with("vxlan") || name.starts_with("flannel"))
        .map(|(_, bytes)| bytes)
        .sum();
    let mut all = read(Some(lan::namespace(&route.config)))?;
    all.insert("vxlan".to_owned(), tunnel);
    Ok(all)
}

/// Sent bytes by interface, from `/proc/net/dev`. They follow the eight counters of what was received.
fn parse(table: &str) -> BTreeMap<String, f64> {
    let row = |line: &str| {
        let (name, counters) = line.split_once(':')?;
        Some((name.trim().to_owned(), counters.split_whitespace().nth(8)?.parse().ok()?))
    };
    table.lines().filter_map(row).collect()
}

/// The interfaces that have sent most of `bytes` between two readings.
fn carriers(before: &BTreeMap<String, f64>, after: &BTreeMap<String, f64>, bytes: f64) -> Vec<String> {
    let has_carried =
        |(name, sent): &(&String, &f64)| *sent - before.get(*name).unwrap_or(&0.0) > bytes / 2.0;
    after.iter().filter(has_carried).map(|(name, _)| name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledgements_and_earlier_traffic_make_no_carrier() {
        let table = |first: u32, third: u32| {
            let row =
                |name: &str, sent: u32| format!("{name:>10}: {third} 1 0 0 0 0 0 0 {sent} 2 0 0 0 0 0 0\n");
            parse(&format!(
                "Inter-| Receive | Transmit\n{}{}",
                row("to-node-1", first),
                row("to-node-3", third)
            ))
        };
        assert_eq!(carriers(&table(9000, 0), &table(9020, 1050), 1000.0), ["to-node-3"]);
    }
}
