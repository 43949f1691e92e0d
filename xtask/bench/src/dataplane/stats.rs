//! Statistics: percentiles, ratios, and the order of turns.

/// Ratios of the values of `ours` to those of `theirs` in the same round.
pub(crate) fn ratios(ours: &[f64], theirs: &[f64]) -> Vec<f64> {
    ours.iter().zip(theirs).filter(|(_, theirs)| **theirs > 0.0).map(|(ours, theirs)| ours / theirs).collect()
}

/// A percentile by nearest rank; `share` is between 0 and 1. `None` for an empty sample.
pub(crate) fn percentile(sample: &mut [f64], share: f64) -> Option<f64> {
    sample.sort_by(f64::total_cmp);
    let rank = (sample.len() as f64 * share).ceil() as usize;
    sample.get(rank.clamp(1, sample.len().max(1)) - 1).copied()
}

/// The order of the members in a round. Each round begins with another member, and the direction alternates, so that no member
/// always follows the same one.
pub(crate) fn order(round: usize, members: usize) -> Vec<usize> {
    let mut order: Vec<usize> = (0..members).map(|i| (i + round) % members.max(1)).collect();
    if members > 0 && (round / members) % 2 == 1 {
        order.reverse();
    }
    order
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_are_computed_within_a_round() {
        assert_eq!(ratios(&[1.0, 6.0, 5.0], &[2.0, 3.0, 0.0]), [0.5, 2.0]);
    }

    #[test]
    fn percentiles_use_the_nearest_rank() {
        let mut sample: Vec<f64> = (1..=200).map(f64::from).collect();
        assert_eq!(percentile(&mut sample, 0.99), Some(198.0));
        assert_eq!(percentile(&mut sample, 0.5), Some(100.0));
        assert_eq!(percentile(&mut [7.0], 0.99), Some(7.0));
        assert_eq!(percentile(&mut [], 0.99), None);
    }

    #[test]
    fn order_has_each_member_once_and_changes_with_the_round() {
        for round in 0..20 {
            let mut all = order(round, 5);
            all.sort_unstable();
            assert_eq!(all, [0, 1, 2, 3, 4]);
        }
        assert_eq!((order(0, 3), order(1, 3)), (vec![0, 1, 2], vec![1, 2, 0]));
        assert_eq!(order(3, 3), [2, 1, 0]);
        let first: std::collections::BTreeSet<usize> = (0..3).map(|round| order(round, 3)[0]).collect();
        assert_eq!(first.len(), 3);
    }
}
