//! What the policies of a node may use, and how much of it a computation has used.

/// Something that all policies of a node share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Limit {
    /// Entries for addresses of pods and of DNS names.
    Addresses,
    /// Entries for blocks of addresses.
    Blocks,
    Verdicts,
    /// The agent's time and memory. They are counted in steps, so that every process has the same result.
    Work,
}

/// The steps that may be spent for each verdict that the map has room for. A step stands for about one comparison of labels or ports, or
/// for two bytes that are kept.
const STEPS_PER_VERDICT: usize = 64;
/// The steps for the smallest maps.
const MIN_STEPS: usize = 1 << 21;
/// The steps for an entry of a list or an index that is kept until the computation ends.
pub(crate) const KEPT: usize = 16;

/// Counts what a computation uses. Callers spend before they do the work, and stop at the first error.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget {
    room: [usize; 4],
    used: [usize; 4],
}

impl Budget {
    /// For work whose size is bounded otherwise.
    pub(crate) const UNLIMITED: Self = Self { room: [usize::MAX; 4], used: [0; 4] };

    /// For maps with room for these numbers of entries.
    pub(crate) fn new(addresses: usize, blocks: usize, verdicts: usize) -> Self {
        let steps = verdicts.saturating_mul(STEPS_PER_VERDICT).max(MIN_STEPS);
        Self { room: [addresses, blocks, verdicts, steps], used: [0; 4] }
    }

    /// Uses an amount; fails if that exceeds the limit.
    pub(crate) fn spend(&mut self, limit: Limit, amount: usize) -> Result<(), Limit> {
        let used = &mut self.used[limit as usize];
        *used = used.saturating_add(amount);
        if *used > self.room[limit as usize] { Err(limit) } else { Ok(()) }
    }

    /// Uses steps of work.
    pub(crate) fn work(&mut self, steps: usize) -> Result<(), Limit> {
        self.spend(Limit::Work, steps)
    }

    pub(crate) const fn room(&self, limit: Limit) -> usize {
        self.room[limit as usize]
    }

    pub(crate) const fn used(&self, limit: Limit) -> usize {
        self.used[limit as usize]
    }

    /// How many times the use fits into the tightest limit.
    pub(crate) fn times(&self) -> usize {
        self.room.iter().zip(self.used).map(|(room, used)| room / used.max(1)).min().unwrap_or_default()
    }
}
