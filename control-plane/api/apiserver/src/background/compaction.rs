//! Compacts the store's history by its age, as kube-apiserver does with etcd.

use skep_store::Store;
use std::collections::VecDeque;
use std::time::Duration;

/// Interval at which the revision is noted.
const STEP: Duration = Duration::from_secs(30);
/// Steps for which history is kept. Five minutes are the minimum time that a paginated list stays valid (`--etcd-compaction-interval`).
const KEPT_STEPS: usize = 10;
/// Number of old revisions that are worth a compaction, which is a write. Fewer ones wait for up to [`KEPT_STEPS`].
const WORTHWHILE: u64 = 1000;

/// Pure: when to compact, and up to which revision.
struct Schedule {
    /// The revision at each of the last steps, oldest first.
    revisions: VecDeque<u64>,
    compacted: u64,
    /// Steps since the last compaction.
    waited: usize,
}

impl Schedule {
    fn new(revision: u64) -> Self {
        Schedule { revisions: [revision].into(), compacted: 0, waited: 0 }
    }

    /// Notes the revision at a step. Returns the revision before which the history is to be compacted now.
    fn step(&mut self, revision: u64) -> Option<u64> {
        self.waited += 1;
        self.revisions.push_back(revision);
        if self.revisions.len() <= KEPT_STEPS {
            return None;
        }
        let old = self.revisions.pop_front()?;
        let is_due = self.waited >= KEPT_STEPS || old >= self.compacted + WORTHWHILE;
        is_due.then(|| {
            (self.compacted, self.waited) = (old, 0);
            old
        })
    }
}

/// Runs until the future is dropped.
pub(crate) async fn run(store: Store) {
    let mut schedule = Schedule::new(store.revision());
    loop {
        tokio::time::sleep(STEP).await;
        let Some(before) = schedule.step(store.revision()) else { continue };
        if let Err(why) = store.compact(before).await {
            tracing::debug!(error = %why, "cannot compact the history of the store; the next compaction includes it");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The steps with a compaction and its revision, for a revision at each step.
    fn compactions(steps: u64, revision: impl Fn(u64) -> u64) -> Vec<(u64, u64)> {
        let mut schedule = Schedule::new(revision(0));
        (1..=steps).filter_map(|step| Some((step, schedule.step(revision(step))?))).collect()
    }

    #[test]
    fn a_quiet_store_is_compacted_every_five_minutes() {
        assert_eq!(compactions(30, |step| 7 + 3 * step), [(10, 7), (20, 37), (30, 67)]);
    }

    #[test]
    fn the_history_of_a_burst_lasts_for_five_minutes() {
        let burst = |step: u64| 50_000 * step.min(3);
        assert_eq!(compactions(20, burst), [(10, 0), (11, 50_000), (12, 100_000), (13, 150_000)]);
    }
}
