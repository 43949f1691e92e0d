//! The confidence interval of a median.

/// The 95 % confidence interval of a sample's median, from order statistics, which need no assumption about the distribution: each value is
/// below the true median with a probability of one half. The true median is therefore between the k-th smallest and the k-th largest value,
/// unless fewer than k of n fair coins show heads, or fewer than k show tails. The range of a sample that is too small for 95 %; `None` for an
/// empty one.
pub(super) fn of_median(mut sample: Vec<f64>) -> Option<[f64; 2]> {
    sample.sort_by(f64::total_cmp);
    let k = rank(sample.len());
    Some([*sample.get(k)?, *sample.iter().nth_back(k)?])
}

/// The largest rank, counted from 0, whose value is beyond the true median with a probability of at most 2.5 %.
fn rank(n: usize) -> usize {
    // Probability of exactly `i` heads, beginning with 0.
    let mut exactly = 0.5_f64.powi(i32::try_from(n).unwrap_or(i32::MAX));
    let (mut at_most, mut rank) = (exactly, 0);
    for i in 1..n {
        exactly *= (n - i + 1) as f64 / i as f64;
        at_most += exactly;
        if at_most > 0.025 {
            break;
        }
        rank = i;
    }
    rank
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn confidence_interval_has_the_ranks_of_the_sign_test() {
        // From tables of the sign test.
        assert_eq!([5, 6, 10, 20, 30].map(rank), [0, 0, 1, 5, 9]);
        assert_eq!(of_median((1..=30).rev().map(f64::from).collect()), Some([10.0, 21.0]));
    }

    #[test]
    fn interval_of_a_small_sample_is_its_range() {
        assert_eq!(of_median(vec![]), None);
        assert_eq!(of_median(vec![2.0]), Some([2.0, 2.0]));
        assert_eq!(of_median(vec![3.0, 1.0, 2.0]), Some([1.0, 3.0]));
    }

    #[test]
    fn outlier_does_not_change_the_interval() {
        let mut sample = vec![1.0; 29];
        sample.push(1000.0);
        assert_eq!(of_median(sample), Some([1.0, 1.0]));
    }
}
