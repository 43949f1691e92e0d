//! The `NoExecute` taints of devices, and when the pods with such devices are evicted (KEP-5055). Pure: no clock or I/O.

use jiff::{SignedDuration, Timestamp};
use skep_object::taint::{Taint, Toleration};
use skep_views::DeviceTaintRule;
use skep_views::devices::{Device, GrantedDevice, ResourceClaim, ResourceSlice};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Driver and name of a pool.
pub(super) type PoolId = (String, String);

/// What a ResourceSlice says about its devices.
struct Slice {
    generation: i64,
    /// The taints, each with the name of its device.
    taints: Vec<(String, Taint)>,
}

/// The `NoExecute` taints of all devices.
#[derive(Default)]
pub(super) struct DeviceTaints {
    /// The slices of each pool by name.
    pools: BTreeMap<PoolId, BTreeMap<String, Slice>>,
    /// The DeviceTaintRules with this effect, by name.
    rules: BTreeMap<Box<str>, Arc<DeviceTaintRule>>,
}

fn no_execute_taints(device: &Device) -> impl Iterator<Item = (String, Taint)> {
    let taints = device.taints.iter().filter(|taint| taint.effect == "NoExecute");
    taints.map(|taint| (device.name.to_string(), taint.clone()))
}

impl DeviceTaints {
    /// Whether no device has such a taint.
    pub(super) fn is_empty(&self) -> bool {
        let mut slices = self.pools.values().flat_map(BTreeMap::values);
        self.rules.is_empty() && slices.all(|slice| slice.taints.is_empty())
    }

    /// Applies the latest version of a rule. Returns the rule if it may cause evictions that were not due before.
    pub(super) fn apply_rule(
        &mut self,
        name: &str,
        rule: Option<Arc<DeviceTaintRule>>,
    ) -> Option<Arc<DeviceTaintRule>> {
        let old = self.rules.remove(name);
        let rule = rule.filter(|rule| rule.spec.taint.effect == "NoExecute")?;
        self.rules.insert(name.into(), rule.clone());
        (old.as_ref() != Some(&rule)).then_some(rule)
    }

    /// The names of the rules that evict the pods with a claim, each with the time.
    pub(super) fn evicting_rules(&self, claim: &ResourceClaim) -> Vec<(Box<str>, Timestamp)> {
        let rules = self.rules.iter();
        rules.filter_map(|(name, rule)| Some((name.clone(), eviction_by(rule, claim)?))).collect()
    }

    /// Applies the latest version of a ResourceSlice. Returns the pool if its taints have changed.
    pub(super) fn apply(
        &mut self,
        ResourceSlice { name, spec }: &ResourceSlice,
        is_deleted: bool,
    ) -> Option<PoolId> {
        let id = spec.pool_id();
        let before = self.of_pool(&id);
        let slices = self.pools.entry(id.clone()).or_default();
        if is_deleted {
            slices.remove(name);
            if slices.is_empty() {
                self.pools.remove(&id);
            }
        } else {
            let taints = spec.devices.iter().flat_map(no_execute_taints).collect();
            slices.insert(name.to_owned(), Slice { generation: spec.pool.generation, taints });
        }
        (self.of_pool(&id) != before).then_some(id)
    }

    /// The taints of a pool. Only the slices of the latest generation count.
    fn of_pool(&self, id: &PoolId) -> Vec<(String, Taint)> {
        let Some(slices) = self.pools.get(id) else { return Vec::new() };
        let latest = slices.values().map(|slice| slice.generation).max();
        let current = slices.values().filter(|slice| Some(slice.generation) == latest);
        current.flat_map(|slice| &slice.taints).cloned().collect()
    }

    /// When the pods with a claim are evicted; none if its devices have no taints, or it tolerates them.
    pub(super) fn eviction(&self, claim: &ResourceClaim) -> Option<Timestamp> {
        let by_rules = self.rules.values().filter_map(|rule| eviction_by(rule, claim));
        claim.granted().iter().filter_map(|result| self.eviction_from(result)).chain(by_rules).min()
    }

    fn eviction_from(&self, result: &GrantedDevice) -> Option<Timestamp> {
        let taints = self.of_pool(&(result.driver.to_string(), result.pool.to_string()));
        let own = taints.iter().filter(|(device, _)| device.as_str() == result.device.as_str());
        own.filter_map(|(_, taint)| end_of_toleration(taint, &result.tolerations)).min()
    }
}

/// The allocated devices of a claim that a rule selects.
pub(super) fn selected<'a>(
    rule: &'a DeviceTaintRule,
    claim: &'a ResourceClaim,
) -> impl Iterator<Item = &'a GrantedDevice> {
    claim.granted().iter().filter(|one| rule.selects(&one.driver, &one.pool, &one.device))
}

/// When a rule evicts the pods with a claim, if its effect is `NoExecute` or were so.
pub(super) fn eviction_by(rule: &DeviceTaintRule, claim: &ResourceClaim) -> Option<Timestamp> {
    let taint = || Taint { effect: "NoExecute".to_owned(), ..rule.spec.taint.clone() };
    selected(rule, claim).filter_map(|result| end_of_toleration(&taint(), &result.tolerations)).min()
}

/// The number of devices in ResourceSlices that a rule selects. Of each pool, only the slices of the latest generation count.
pub(super) fn published(rule: &DeviceTaintRule, slices: impl Iterator<Item = ResourceSlice>) -> usize {
    let mut pools: BTreeMap<PoolId, BTreeMap<i64, usize>> = BTreeMap::new();
    for ResourceSlice { spec, .. } in slices {
        let selects = |device: &&Device| rule.selects(&spec.driver, &spec.pool.name, &device.name);
        let generations = pools.entry(spec.pool_id()).or_default();
        *generations.entry(spec.pool.generation).or_default() += spec.devices.iter().filter(selects).count();
    }
    pools.values().filter_map(|generations| generations.values().next_back()).sum()
}

/// When a taint is not tolerated any more; none if it always is.
fn end_of_toleration(taint: &Taint, tolerations: &[Toleration]) -> Option<Timestamp> {
    // The API server sets the time.
    let since = taint.time_added.unwrap_or(Timestamp::UNIX_EPOCH);
    let matching = || tolerations.iter().filter(|toleration| toleration.tolerates(taint));
    if matching().any(|toleration| toleration.toleration_seconds.is_none()) {
        return None;
    }
    let shortest = matching().filter_map(|toleration| toleration.toleration_seconds).min();
    let tolerated = SignedDuration::from_secs(shortest.unwrap_or(0).max(0));
    Some(since.checked_add(tolerated).unwrap_or(Timestamp::MAX))
}

/// Whether a claim has devices of a pool.
pub(super) fn has_devices_of(claim: &ResourceClaim, pool: &PoolId) -> bool {
    claim.granted().iter().any(|result| result.driver == *pool.0 && result.pool == *pool.1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::view;
    use serde_json::Value;
    use serde_json::json;

    fn slice(name: &str, generation: i64, taints: Value) -> ResourceSlice {
        view(
            &json!({"metadata": {"name": name}, "spec": {"driver": "d", "pool": {"name": "p", "generation": generation},
            "devices": [{"name": "0", "taints": taints}, {"name": "1"}]}}),
        )
    }

    fn taint(effect: &str) -> Value {
        json!([{"key": "broken", "effect": effect, "timeAdded": "2026-05-01T12:00:00Z"}])
    }

    fn claim(device: &str, tolerations: Value) -> ResourceClaim {
        let result = json!({"driver": "d", "pool": "p", "device": device, "tolerations": tolerations});
        view(&json!({"status": {"allocation": {"devices": {"results": [result]}}}}))
    }

    #[test]
    fn pods_are_evicted_when_their_claim_tolerates_a_taint_no_longer() {
        let mut taints = DeviceTaints::default();
        taints.apply(&slice("a", 1, taint("NoExecute")), false);
        let after = |tolerations: Value| {
            taints.eviction(&claim("0", tolerations)).map(|at| at.strftime("%M:%S").to_string())
        };
        let toleration = |seconds: Value| json!({"operator": "Exists", "tolerationSeconds": seconds});
        assert_eq!(after(json!([])).as_deref(), Some("00:00"));
        assert_eq!(after(json!([toleration(json!(90)), toleration(json!(30))])).as_deref(), Some("00:30"));
        assert_eq!(after(json!([toleration(json!(90)), toleration(Value::Null)])), None);
        assert_eq!(after(json!([{"key": "other", "operator": "Exists"}])).as_deref(), Some("00:00"));
        assert_eq!(taints.eviction(&claim("1", json!([]))), None, "the other device has no taint");
        assert_eq!(taints.eviction(&view(&json!({"status": {}}))), None, "the claim has no devices");
    }

    #[test]
    fn only_taints_of_the_latest_generation_count() {
        let pool = || Some(("d".to_owned(), "p".to_owned()));
        let mut taints = DeviceTaints::default();
        assert_eq!(taints.apply(&slice("a", 1, taint("NoSchedule")), false), None);
        assert!(taints.is_empty());
        assert_eq!(taints.apply(&slice("a", 1, taint("NoExecute")), false), pool());
        assert_eq!(taints.apply(&slice("a", 1, taint("NoExecute")), false), None);
        assert!(!taints.is_empty() && has_devices_of(&claim("0", json!([])), &pool().unwrap()));
        assert_eq!(taints.apply(&slice("b", 2, json!([])), false), pool());
        assert_eq!(taints.eviction(&claim("0", json!([]))), None);
        assert_eq!(taints.apply(&slice("b", 2, json!([])), true), pool());
        assert_eq!(taints.apply(&slice("a", 1, json!([])), true), pool());
        assert!(taints.is_empty());
    }

    fn rule(selector: Value, effect: &str) -> Arc<DeviceTaintRule> {
        let tree = json!({"spec": {"deviceSelector": selector, "taint": taint(effect)[0]}});
        skep_views::View::of(&crate::testing::object_of(&tree))
    }

    #[test]
    fn a_rule_evicts_from_the_devices_that_have_all_names_of_its_selector() {
        for (selector, effect, is_evicted) in [
            (json!({}), "NoExecute", true),
            (json!({"driver": "d", "pool": "p", "device": "0"}), "NoExecute", true),
            (json!({"driver": "other", "device": "0"}), "NoExecute", false),
            (json!({"pool": "other"}), "NoExecute", false),
            (json!({"device": "1"}), "NoExecute", false),
            (Value::Null, "NoExecute", false),
            (json!({}), "NoSchedule", false),
        ] {
            let mut taints = DeviceTaints::default();
            taints.apply_rule("r", Some(rule(selector.clone(), effect)));
            assert_eq!(taints.eviction(&claim("0", json!([]))).is_some(), is_evicted, "{selector} {effect}");
            assert_eq!(
                taints.apply_rule("r", Some(rule(selector, effect))),
                None,
                "only its status has changed"
            );
            taints.apply_rule("r", None);
            assert!(taints.is_empty());
        }
    }

    #[test]
    fn published_devices_of_older_generations_are_not_counted() {
        let slices = [slice("a", 2, json!([])), slice("b", 1, json!([])), slice("c", 2, json!([]))];
        assert_eq!(published(&rule(json!({"device": "1"}), "None"), slices.into_iter()), 2);
    }
}
