//! The `NoExecute` taints of devices, and when the pods with such devices are evicted (KEP-5055). Pure: no clock or I/O.

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use skep_object::device_claims::allocation;
use skep_object::json::{list, text};
use skep_object::taint::{Taint, Toleration};
use skep_views::DeviceTaintRule;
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

/// The pool of a slice's spec, or of an allocated device.
fn pool_id(of: &Value, name: &str) -> PoolId {
    (text(of, "/driver").to_owned(), text(of, name).to_owned())
}

fn no_execute_taints(device: &Value) -> impl Iterator<Item = (String, Taint)> {
    let read = |taint: &Value| serde_json::from_value::<Taint>(taint.clone()).ok();
    let taints = list(device, "/taints").iter().filter_map(read).filter(|taint| taint.effect == "NoExecute");
    taints.map(move |taint| (text(device, "/name").to_owned(), taint))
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
    pub(super) fn evicting_rules(&self, claim: &Value) -> Vec<(Box<str>, Timestamp)> {
        let rules = self.rules.iter();
        rules.filter_map(|(name, rule)| Some((name.clone(), eviction_by(rule, claim)?))).collect()
    }

    /// Applies the latest version of a ResourceSlice. Returns the pool if its taints have changed.
    pub(super) fn apply(&mut self, slice: &Value, is_deleted: bool) -> Option<PoolId> {
        let id = pool_id(slice.get("spec")?, "/pool/name");
        let before = self.of_pool(&id);
        let slices = self.pools.entry(id.clone()).or_default();
        let name = text(slice, "/metadata/name");
        if is_deleted {
            slices.remove(name);
            if slices.is_empty() {
                self.pools.remove(&id);
            }
        } else {
            let generation = slice.pointer("/spec/pool/generation").and_then(Value::as_i64).unwrap_or(0);
            let taints = list(slice, "/spec/devices").iter().flat_map(no_execute_taints).collect();
            slices.insert(name.to_owned(), Slice { generation, taints });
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
    pub(super) fn eviction(&self, claim: &Value) -> Option<Timestamp> {
        let by_rules = self.rules.values().filter_map(|rule| eviction_by(rule, claim));
        devices(claim).iter().filter_map(|result| self.eviction_from(result)).chain(by_rules).min()
    }

    fn eviction_from(&self, result: &Value) -> Option<Timestamp> {
        let taints = self.of_pool(&pool_id(result, "/pool"));
        let name = text(result, "/device");
        let tolerations = tolerations(result);
        let own = taints.iter().filter(|(device, _)| device == name);
        own.filter_map(|(_, taint)| end_of_toleration(taint, &tolerations)).min()
    }
}

/// The allocated devices of a claim.
fn devices(claim: &Value) -> &[Value] {
    allocation(claim).map_or(&[], |allocation| list(allocation, "/devices/results"))
}

fn tolerations(result: &Value) -> Vec<Toleration> {
    list(result, "/tolerations").iter().filter_map(|one| serde_json::from_value(one.clone()).ok()).collect()
}

/// The allocated devices of a claim that a rule selects.
pub(super) fn selected<'a>(rule: &'a DeviceTaintRule, claim: &'a Value) -> impl Iterator<Item = &'a Value> {
    let selects = |one: &&Value| rule.selects(text(one, "/driver"), text(one, "/pool"), text(one, "/device"));
    devices(claim).iter().filter(selects)
}

/// When a rule evicts the pods with a claim, if its effect is `NoExecute` or were so.
pub(super) fn eviction_by(rule: &DeviceTaintRule, claim: &Value) -> Option<Timestamp> {
    let taint = || Taint { effect: "NoExecute".to_owned(), ..rule.spec.taint.clone() };
    selected(rule, claim).filter_map(|result| end_of_toleration(&taint(), &tolerations(result))).min()
}

/// The number of devices in ResourceSlices that a rule selects. Of each pool, only the slices of the latest generation count.
pub(super) fn published(rule: &DeviceTaintRule, slices: impl Iterator<Item = Value>) -> usize {
    let mut pools: BTreeMap<PoolId, BTreeMap<i64, usize>> = BTreeMap::new();
    for slice in slices {
        let (spec, id) = (&slice["spec"], pool_id(&slice["spec"], "/pool/name"));
        let names = list(spec, "/devices").iter().map(|device| text(device, "/name"));
        let number = names.filter(|name| rule.selects(&id.0, &id.1, name)).count();
        *pools.entry(id).or_default().entry(spec["pool"]["generation"].as_i64().unwrap_or(0)).or_default() +=
            number;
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
pub(super) fn has_devices_of(claim: &Value, pool: &PoolId) -> bool {
    devices(claim).iter().any(|result| pool_id(result, "/pool") == *pool)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn slice(name: &str, generation: i64, taints: Value) -> Value {
        json!({"metadata": {"name": name}, "spec": {"driver": "d", "pool": {"name": "p", "generation": generation},
            "devices": [{"name": "0", "taints": taints}, {"name": "1"}]}})
    }

    fn taint(effect: &str) -> Value {
        json!([{"key": "broken", "effect": effect, "timeAdded": "2026-05-01T12:00:00Z"}])
    }

    fn claim(device: &str, tolerations: Value) -> Value {
        let result = json!({"driver": "d", "pool": "p", "device": device, "tolerations": tolerations});
        json!({"status": {"allocation": {"devices": {"results": [result]}}}})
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
        assert_eq!(taints.eviction(&json!({"status": {}})), None, "the claim has no devices");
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
