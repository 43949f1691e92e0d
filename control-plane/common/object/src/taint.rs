//! Taints of nodes and tolerations of pods (`k8s.io/component-helpers/scheduling/corev1`).

use serde::Deserialize;

/// `v1.Taint`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Taint {
    /// Its key.
    pub key: String,
    /// Its value, usually empty.
    pub value: String,
    /// `NoSchedule`, `PreferNoSchedule` or `NoExecute`.
    pub effect: String,
    /// When it was added.
    pub time_added: Option<jiff::Timestamp>,
}

/// `v1.Toleration`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Toleration {
    /// The key; empty with `Exists` for all keys.
    pub key: String,
    /// `Equal` (default) or `Exists`.
    pub operator: String,
    /// The value, for `Equal`.
    pub value: String,
    /// The effect; empty for all effects.
    pub effect: String,
    /// How long a `NoExecute` taint is tolerated; `None` for ever.
    pub toleration_seconds: Option<i64>,
}

impl Toleration {
    /// Whether it tolerates the taint.
    pub fn tolerates(&self, taint: &Taint) -> bool {
        let exists = self.operator == "Exists";
        let key = (self.key.is_empty() && exists) || self.key == taint.key;
        let effect = self.effect.is_empty() || self.effect == taint.effect;
        key && effect && (exists || self.value == taint.value)
    }
}

/// The first taint with one of these effects that no toleration tolerates (`FindMatchingUntoleratedTaint`).
pub fn find_untolerated<'t>(
    taints: &'t [Taint],
    tolerations: &[Toleration],
    effects: &[&str],
) -> Option<&'t Taint> {
    let mut taints = taints.iter().filter(|taint| effects.contains(&taint.effect.as_str()));
    taints.find(|taint| !tolerations.iter().any(|t| t.tolerates(taint)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tolerations_match_by_key_value_and_effect() {
        let taint =
            Taint { key: "k".into(), value: "v".into(), effect: "NoSchedule".into(), time_added: None };
        let row = |key: &str, operator: &str, value: &str, effect: &str| Toleration {
            key: key.into(),
            operator: operator.into(),
            value: value.into(),
            effect: effect.into(),
            toleration_seconds: None,
        };
        for (toleration, tolerated) in [
            (row("k", "Equal", "v", "NoSchedule"), true),
            (row("k", "", "v", ""), true),
            (row("k", "Exists", "", ""), true),
            (row("", "Exists", "", ""), true),
            (row("", "Exists", "", "NoExecute"), false),
            (row("k", "Equal", "w", ""), false),
            (row("x", "Exists", "", ""), false),
            (row("", "Equal", "v", ""), false),
        ] {
            assert_eq!(toleration.tolerates(&taint), tolerated, "{toleration:?}");
        }
    }
}
