//! One limit for the recent changes of all resources: the size of the store's history, whose buffers they share.

use super::Cache;
use super::change::OVERHEAD;
use skep_store::Event;
use std::sync::Arc;

/// The limit is enforced each time that changes of this fraction of it have been added.
const STEP: usize = 32;

/// Counts the changes since the limit was last enforced.
pub(super) struct Budget {
    bytes: usize,
    added: usize,
}

impl Budget {
    pub(super) fn new(bytes: usize) -> Self {
        Budget { bytes, added: 0 }
    }

    /// Counts changes; returns whether the limit is to be enforced.
    pub(super) fn add(&mut self, events: &[Event]) -> bool {
        self.added += events.iter().map(|event| event.value.len() + OVERHEAD).sum::<usize>();
        self.added >= self.bytes / STEP
    }

    /// Drops changes of the resources that have the most, so that a busy one takes no history from quiet ones.
    pub(super) fn enforce<'a>(&mut self, caches: impl Iterator<Item = &'a Arc<Cache>> + Clone) {
        self.added = 0;
        if let Some(share) =
            fair_share(caches.clone().map(|cache| cache.history_bytes()).collect(), self.bytes)
        {
            caches.filter(|cache| cache.history_bytes() > share).for_each(|cache| cache.limit_history(share));
        }
    }
}

/// The largest size to which the larger `sizes` can be cut so that their sum is within the budget; none if it is already.
fn fair_share(mut sizes: Vec<usize>, mut budget: usize) -> Option<usize> {
    sizes.sort_unstable();
    for (smaller, size) in sizes.iter().enumerate() {
        let share = budget / (sizes.len() - smaller);
        if *size > share {
            return Some(share);
        }
        budget -= size;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_largest_histories_are_cut() {
        assert_eq!(fair_share(vec![10, 0, 90], 100), None);
        assert_eq!(fair_share(vec![10, 0, 91], 100), Some(90));
        assert_eq!(fair_share(vec![500, 10, 60], 100), Some(45));
    }
}
