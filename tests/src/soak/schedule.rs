//! Which faults a soak brings. Pure: the seed decides.

use skep_testing::Random;

use super::MACHINES;
use super::daemons::Program::{Agent, Containerd, Dns, Server};
use super::faults::{Fault, Kind};

const DAY: i64 = 86_400;

/// Each of them begins a round before any does so again.
const KINDS: &[Kind] = &[
    Kind::Kill(Server),
    Kind::Kill(Agent),
    Kind::Kill(Dns),
    Kind::Kill(Containerd),
    Kind::Freeze(Server),
    Kind::Freeze(Agent),
    Kind::Freeze(Dns),
    Kind::Freeze(Containerd),
    Kind::Partition,
    Kind::FullDisk(Server),
    Kind::FullDisk(Agent),
    Kind::Clock(-60),
    Kind::Clock(-7200),
    Kind::Clock(-20_000 * DAY),
    Kind::Clock(7200),
    Kind::Clock(400 * DAY),
    Kind::DamagedFile(Server),
    Kind::DamagedFile(Agent),
    Kind::DamagedFile(Dns),
    Kind::DamagedAddress,
    Kind::DamagedLog,
    Kind::RolledBack,
];

/// Durations of faults. After the longest, other nodes count a node as lost.
const SECONDS: &[u64] = &[2, 5, 10, 20, 20, 55];

/// Faults that last at the same time.
#[derive(Debug, PartialEq)]
pub(super) struct Round {
    pub(super) faults: Vec<Fault>,
    pub(super) seconds: u64,
    /// For what the faults choose themselves.
    pub(super) seed: u64,
}

/// Whether a cluster is meant to survive both at once.
fn fit(first: Fault, second: Fault) -> bool {
    // The writes that a server has lost may exist on only one other.
    let loses_writes =
        |fault: Fault| matches!(fault.kind, Kind::DamagedFile(Server) | Kind::DamagedLog | Kind::RolledBack);
    let is_lossy =
        loses_writes(first) && loses_writes(second) || [first.kind, second.kind].contains(&Kind::RolledBack);
    first.machine != second.machine && !is_lossy
}

/// The rounds of a seed, without end.
pub(super) fn rounds(seed: u64) -> impl Iterator<Item = Round> {
    let (mut random, mut left) = (Random::new(seed), Vec::new());
    std::iter::from_fn(move || {
        if left.is_empty() {
            left = random.sample(KINDS.to_vec(), KINDS.len());
        }
        let kinds = [left.pop()?, random.pick(KINDS)];
        let [first, second] = kinds.map(|kind| Fault { kind, machine: 1 + random.below(MACHINES) });
        let faults = if random.percent(70) && fit(first, second) { vec![first, second] } else { vec![first] };
        Some(Round { faults, seconds: random.pick(SECONDS), seed: random.number() })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_brings_all_faults_also_in_pairs_and_always_the_same() {
        let first = |seed| rounds(seed).take(KINDS.len()).collect::<Vec<_>>();
        assert!(first(1) == first(1) && first(1) != first(2));
        assert!(KINDS.iter().all(|kind| first(1).iter().any(|round| round.faults[0].kind == *kind)));
        assert!(first(1).iter().any(|round| round.faults.len() == 2));
    }
}
