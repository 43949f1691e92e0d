//! What the simulated nodes have done. The measurements read it here, and so cause no requests.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use parking_lot::Mutex;
use skep_object::Status;

/// Time limit for a wait.
const LIMIT: Duration = Duration::from_secs(900);
/// Time limit for a wait in which nothing happens.
const STALL: Duration = Duration::from_secs(180);
/// Interval between lines about the progress of a wait.
const PROGRESS: Duration = Duration::from_secs(10);

pub(super) type Shared = Mutex<Tally>;

/// A running pod.
#[derive(Clone)]
pub(super) struct Placement {
    pub(super) deployment: String,
    pub(super) node: usize,
    pub(super) ip: Ipv4Addr,
}

/// The namespace and the label `version` of pods.
pub(super) type Release = (String, String);

#[derive(Default)]
pub(super) struct Tally {
    /// Running pods, by uid.
    pub(super) running: HashMap<Release, HashMap<String, Placement>>,
    /// Pods that were ever reported as running.
    pub(super) started: usize,
    /// Nodes that can take pods.
    pub(super) nodes: usize,
    /// Open watches of pods, and the lists before them.
    pub(super) watches: usize,
    pub(super) lists: usize,
    /// Further watches that agents and DNS servers have opened.
    pub(super) streams: usize,
    /// Bytes in the bodies of all responses.
    pub(super) received: usize,
    /// Durations of waits before SIGTERM, and the number of those that ended without the reports of all nodes.
    pub(super) removals: Vec<Duration>,
    pub(super) unconfirmed: usize,
    /// Durations of lease renewals, and of all other writes.
    pub(super) leases: Vec<Duration>,
    pub(super) writes: Vec<Duration>,
    /// Requests that have failed.
    pub(super) failures: usize,
    last_failure: String,
    /// What has ended the task of a node.
    pub(super) error: Option<anyhow::Error>,
}

impl Tally {
    pub(super) fn failed(&mut self, path: &str, status: &Status) {
        if self.failures == 0 {
            eprintln!("    the first request that failed:\n    {path:.76}\n    {:.76}", status.to_string());
        }
        self.failures += 1;
        self.last_failure = format!("; the last request that failed: {path}: {status}");
    }

    /// Number of running pods.
    pub(super) fn count(&self, release: &Release) -> usize {
        self.running.get(release).map_or(0, HashMap::len)
    }
}

/// The 99th percentile by nearest rank, in seconds.
pub(super) fn p99(durations: &mut [Duration]) -> f64 {
    durations.sort_unstable();
    let rank = (durations.len() * 99).div_ceil(100);
    durations.get(rank.saturating_sub(1)).map_or(0.0, Duration::as_secs_f64)
}

/// A bounded wait that shows its progress.
pub(super) struct Wait<'a> {
    what: &'a str,
    tally: &'a Shared,
    begun: Instant,
    shown: Instant,
    /// The last count, and since when it is the same.
    last: (usize, Instant),
}

impl<'a> Wait<'a> {
    pub(super) fn new(what: &'a str, tally: &'a Shared) -> Self {
        let now = Instant::now();
        Wait { what, tally, begun: now, shown: now, last: (0, now) }
    }

    /// Returns whether `done` has reached `all`; if not, only after `pause`.
    pub(super) async fn is_over(&mut self, done: usize, all: usize, pause: Duration) -> Result<bool> {
        if let Some(error) = self.tally.lock().error.take() {
            return Err(error.context("a simulated node has failed"));
        }
        if done >= all {
            return Ok(true);
        }
        if done != self.last.0 {
            self.last = (done, Instant::now());
        }
        let state = || format!("{}: {done} of {all} after {} s", self.what, self.begun.elapsed().as_secs());
        let is_in_time = self.begun.elapsed() < LIMIT && self.last.1.elapsed() < STALL;
        ensure!(is_in_time, "{}, which is too slow{}", state(), self.tally.lock().last_failure);
        if self.shown.elapsed() > PROGRESS {
            eprintln!("    {}", state());
            self.shown = Instant::now();
        }
        tokio::time::sleep(pause).await;
        Ok(false)
    }

    /// Waits until `count` has reached `all`.
    pub(super) async fn until(mut self, all: usize, count: impl Fn(&Tally) -> usize) -> Result<()> {
        loop {
            let done = count(&self.tally.lock());
            if self.is_over(done, all, Duration::from_millis(10)).await? {
                return Ok(());
            }
        }
    }
}
