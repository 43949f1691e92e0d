//! What the models of workloads have in common. Pure: no clock or I/O.

use skep_views::decode::Field;
use skep_views::pod::FieldRequirement;
use skep_views::{TextMap, strings, views};

strings! {
    /// How pods are replaced after a change of the template.
    pub(crate) enum StrategyType { RollingUpdate, Recreate, OnDelete }
}

views! {
    /// The update strategy of a Deployment, StatefulSet or DaemonSet.
    pub(crate) struct Strategy {
        kind: StrategyType = "type",
        rolling_update: Option<RollingUpdate> = "rollingUpdate",
    }

    /// The limits of a rolling update.
    pub(crate) struct RollingUpdate {
        /// Not for StatefulSets.
        max_surge: Option<Amount> = "maxSurge",
        max_unavailable: Option<Amount> = "maxUnavailable",
        /// Only for StatefulSets.
        partition: i64 = "partition",
    }

    /// A label selector as it is written.
    pub(crate) struct Selector {
        match_labels: TextMap = "matchLabels",
        match_expressions: Box<[FieldRequirement]> = "matchExpressions",
    }
}

/// A number of pods, which may be relative to another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Amount {
    Number(i64),
    Percent(i64),
}

impl Amount {
    /// The number, or the percentage of `of`, rounded up or down (`GetScaledValueFromIntOrPercent`).
    pub(crate) fn scaled(self, of: i64, up: bool) -> i64 {
        match self {
            Amount::Number(number) => number,
            Amount::Percent(percent) if up => percent.saturating_mul(of).saturating_add(99) / 100,
            Amount::Percent(percent) => percent.saturating_mul(of) / 100,
        }
    }
}

impl Field for Amount {
    fn from_integer(number: i64) -> Option<Self> {
        Some(Amount::Number(number))
    }

    fn from_text(text: &str) -> Option<Self> {
        Some(Amount::Percent(text.strip_suffix('%').and_then(|number| number.parse().ok()).unwrap_or(0)))
    }
}
