//! Capacities of devices, and what a request takes of them if several claims can have the device (KEP-5075).

use super::views::{CapacityEntry, RequestPolicy, ValidRange};
use skep_object::Quantity;
use skep_object::quantity::QuantityFormat;

/// The amounts that requests can take.
#[derive(Clone, Debug)]
enum Policy {
    Any,
    /// One of these, which ascend.
    Options(Vec<Quantity>),
    Range {
        min: Quantity,
        max: Option<Quantity>,
        step: Option<Quantity>,
    },
}

/// A capacity of a device.
#[derive(Clone, Debug)]
pub(super) struct Capacity {
    /// Its name, as requests have it.
    pub(super) name: String,
    /// The whole amount.
    pub(super) total: Quantity,
    /// What a request takes that does not name it.
    default: Quantity,
    policy: Policy,
}

impl Capacity {
    /// Reads an entry of a device's `capacity`.
    pub(super) fn read(name: &str, entry: &CapacityEntry) -> Option<Self> {
        let (total, RequestPolicy { default, options, range }) = (entry.value?, &entry.policy);
        let policy = match *range {
            ValidRange { min: Some(min), max, step } => Policy::Range { min, max, step },
            _ if options.is_empty() => Policy::Any,
            _ => Policy::Options(options.to_vec()),
        };
        Some(Capacity { name: name.to_owned(), total, default: default.unwrap_or(total), policy })
    }

    /// What a request for this amount takes; none if the policy has no amount that is large enough.
    pub(super) fn taken_by(&self, requested: Option<Quantity>) -> Option<Quantity> {
        let Some(requested) = requested else { return Some(self.default) };
        match &self.policy {
            Policy::Any => Some(requested),
            Policy::Options(options) => options.iter().copied().find(|option| *option >= requested),
            Policy::Range { min, max, step } => {
                let amount = match step {
                    _ if requested <= *min => *min,
                    Some(step) => round_up(requested, *min, *step),
                    None => requested,
                };
                max.is_none_or(|max| amount <= max).then_some(amount)
            }
        }
    }
}

/// The smallest amount that is not less than requested and whole steps above `min`, which is less.
fn round_up(requested: Quantity, min: Quantity, step: Quantity) -> Quantity {
    let (min, step) = (min.value(), step.value());
    if step <= 0 {
        return requested;
    }
    let distance = requested.value().saturating_sub(min);
    let steps = distance / step + i64::from(distance % step != 0);
    Quantity::new(min.saturating_add(steps.saturating_mul(step)), QuantityFormat::BinarySi)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use skep_views::FromTree;

    #[test]
    fn requests_are_rounded_up_to_what_the_policy_allows() {
        let taken = |policy: Value, requested: Option<&str>| {
            let entry = CapacityEntry::from_tree(&json!({"value": "40Gi", "requestPolicy": policy}));
            let capacity = Capacity::read("m", &entry).unwrap();
            let requested = requested.map(|text| Quantity::parse(text).unwrap());
            capacity.taken_by(requested).map(|amount| amount.to_string())
        };
        let range =
            || json!({"default": "2Gi", "validRange": {"min": "1Gi", "max": "10Gi", "step": "512Mi"}});
        let options = || json!({"default": "5Gi", "validValues": ["5Gi", "10Gi"]});
        for (policy, requested, expected) in [
            (Value::Null, None, Some("40Gi")),
            (Value::Null, Some("3Gi"), Some("3Gi")),
            (range(), None, Some("2Gi")),
            (range(), Some("1Mi"), Some("1Gi")),
            (range(), Some("1025Mi"), Some("1536Mi")),
            (range(), Some("10Gi"), Some("10Gi")),
            (range(), Some("11Gi"), None),
            (options(), None, Some("5Gi")),
            (options(), Some("6Gi"), Some("10Gi")),
            (options(), Some("11Gi"), None),
        ] {
            assert_eq!(taken(policy.clone(), requested).as_deref(), expected, "{policy} {requested:?}");
        }
    }
}
