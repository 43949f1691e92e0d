//! A histogram of durations.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Numbers of durations by the middle of their bucket, in microseconds. Each doubling has eight buckets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<(u32, u64)>", into = "Vec<(u32, u64)>")]
pub struct Durations(pub BTreeMap<u32, u64>);

impl From<Vec<(u32, u64)>> for Durations {
    fn from(pairs: Vec<(u32, u64)>) -> Self {
        Self(pairs.into_iter().collect())
    }
}

impl From<Durations> for Vec<(u32, u64)> {
    fn from(durations: Durations) -> Self {
        durations.0.into_iter().collect()
    }
}

impl Durations {
    /// The seconds within which this share of the durations lies, if they are spread evenly in each bucket; `None` without any.
    #[must_use]
    pub fn quantile(&self, share: f64) -> Option<f64> {
        let mut left = self.0.values().map(|count| *count as f64).sum::<f64>() * share;
        let (middle, count) = self.0.iter().find(|(_, count)| {
            left -= **count as f64;
            **count > 0 && left <= 0.0
        })?;
        let width = f64::from(1_u32 << middle.checked_ilog2().unwrap_or(0)) / 8.0;
        Some((f64::from(*middle) + width * (0.5 + left / *count as f64)) / 1e6)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_moves_within_its_bucket_towards_the_other_durations() {
        let median = |pairs: &[(u32, u64)]| Durations::from(pairs.to_vec()).quantile(0.5);
        assert_eq!(median(&[(5376, 7)]), Some(0.005_376));
        assert_eq!(median(&[(5376, 4), (5888, 2)]), Some(0.005_504));
        assert_eq!(median(&[(4864, 2), (5376, 4)]), Some(0.005_248));
        assert_eq!(median(&[(5376, 0)]), None);
    }
}
