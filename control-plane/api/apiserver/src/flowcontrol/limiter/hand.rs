//! Shuffle sharding: each flow can use a few of the queues, its hand, so that a flow that fills its hand leaves most other flows
//! at least one queue.

use std::hash::{DefaultHasher, Hash, Hasher};

/// Maximum number of queues in a hand.
pub(crate) const MAX_HAND: usize = 15;

/// The hash of a flow, from which its hand is dealt.
pub(crate) fn flow_hash(schema: &str, distinguisher: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    (schema, distinguisher).hash(&mut hasher);
    hasher.finish()
}

/// Fills `hand` with different numbers below `queues`, which must be at least as many as the hand has places.
pub(crate) fn deal(mut hash: u64, queues: u32, hand: &mut [u32]) {
    let mut remaining = u64::from(queues);
    for card in hand.iter_mut() {
        *card = (hash % remaining) as u32;
        hash /= remaining;
        remaining -= 1;
    }
    // So far, each number is a position among the queues that had not been dealt before it.
    for at in (1..hand.len()).rev() {
        let (before, rest) = hand.split_at_mut(at);
        let card = &mut rest[0];
        for dealt in before.iter().rev() {
            *card += u32::from(*card >= *dealt);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn all_hands_are_dealt_equally_often() {
        // 5 × 4 × 3 ordered hands: that many consecutive hashes deal each of them once.
        let hands: BTreeSet<[u32; 3]> = (0..60)
            .map(|hash| {
                let mut hand = [0; 3];
                deal(hash, 5, &mut hand);
                assert!(hand.iter().all(|queue| *queue < 5));
                assert_eq!(hand.iter().collect::<BTreeSet<_>>().len(), 3, "{hand:?}");
                hand
            })
            .collect();
        assert_eq!(hands.len(), 60);
    }

    #[test]
    fn full_hand_has_every_queue() {
        let mut hand = [0; MAX_HAND];
        deal(flow_hash("s", "jane"), MAX_HAND as u32, &mut hand);
        hand.sort_unstable();
        assert!(hand.iter().copied().eq(0..MAX_HAND as u32));
    }
}
