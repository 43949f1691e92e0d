//! DeviceTaintRules (KEP-5055): an administrator's taint on the devices that a selector matches.

use super::{driver_name, fits, label, pool_name, taint};
use crate::columns::{AGE, NAME, Text, Timed, string};
use jiff::Timestamp;
use serde_json::Value;
use skep_api::table::since;
use skep_api::{Column, Context, Strategy};
use skep_object::FieldError;
use skep_object::json::text;
use skep_object::validation::{At, Errors, conditions};

/// DeviceTaintRules.
#[derive(Debug, Default)]
pub struct DeviceTaintRule;

const CONDITIONS_MAX: usize = 8;

/// Sets `timeAdded` of a rule if it is missing, or if an update changes the effect but not the time: tolerations count from it.
/// Admission calls this for updates, which give a strategy no time.
pub fn date_taint(new: &mut Value, old: Option<&Value>, now: Timestamp) {
    let (added, effect) = ("/spec/taint/timeAdded", "/spec/taint/effect");
    let is_stale =
        |old: &Value| text(new, effect) != text(old, effect) && text(new, added) == text(old, added);
    if (text(new, added).is_empty() || old.is_some_and(is_stale))
        && let Some(taint) = new.pointer_mut("/spec/taint").and_then(Value::as_object_mut)
    {
        taint.insert("timeAdded".into(), skep_object::time::rfc3339(now).into());
    }
}

impl Strategy for DeviceTaintRule {
    fn prepare_create(&self, object: &mut Value, context: &Context<'_>) {
        date_taint(object, None, context.now);
        if let Some(map) = object.as_object_mut() {
            map.insert("status".into(), Value::Object(serde_json::Map::new()));
        }
    }

    fn prepare_status_update(&self, new: &mut Value, old: &Value) {
        crate::keep_all_but_status(new, old);
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let spec = root.get("spec");
        let selector = spec.get("deviceSelector");
        let (driver, pool, device) = (selector.get("driver"), selector.get("pool"), selector.get("device"));
        if driver.present() {
            driver_name(&mut errors, &driver);
        }
        if pool.present() {
            pool_name(&mut errors, &pool);
        }
        if device.present() {
            label(&mut errors, &device);
        }
        taint(&mut errors, &spec.get("taint"));
        errors.done()
    }

    fn validate_status_update(&self, new: &Value, _old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(new);
        let status = root.get("status");
        let list = status.get("conditions");
        if fits(&mut errors, &list, CONDITIONS_MAX) {
            conditions(&mut errors, &list);
        }
        errors.done()
    }

    fn columns(&self) -> &[Column] {
        COLUMNS
    }
}

const COLUMNS: &[Column] = &[
    NAME,
    string("Key", "The key of the taint.", Text("/spec/taint/key")),
    string("Value", "The value of the taint.", Text("/spec/taint/value")),
    string("Effect", "The effect on claims that do not tolerate the taint.", Text("/spec/taint/effect")),
    string("TimeAdded", "Time since the taint was added.", Timed(added_cell)),
    AGE,
];

fn added_cell(rule: &Value, now: Timestamp) -> Value {
    rule["spec"]["taint"]["timeAdded"].as_str().map(|at| since(Some(at), now)).unwrap_or_default().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{context, messages, now};
    use serde_json::json;

    fn rule(effect: &str, added: Value) -> Value {
        json!({"metadata": {"name": "r"}, "spec": {"taint": {"key": "a", "effect": effect, "timeAdded": added}}})
    }

    #[test]
    fn a_taint_is_dated_when_it_is_added_or_its_effect_changes() {
        let (then, chosen, current) =
            ("2026-05-01T11:00:00Z", "2026-05-01T11:30:00Z", "2026-05-01T12:00:00Z");
        let mut created = rule("None", Value::Null);
        DeviceTaintRule.prepare_create(&mut created, &context());
        assert_eq!(created["spec"], rule("None", current.into())["spec"]);
        let old = rule("None", then.into());
        for (effect, sent, stored) in [
            ("None", json!(then), then),
            ("None", Value::Null, current),
            ("NoExecute", json!(then), current),
            ("NoExecute", json!(chosen), chosen),
        ] {
            let mut new = rule(effect, sent);
            date_taint(&mut new, Some(&old), now());
            assert_eq!(new, rule(effect, stored.into()));
        }
        assert_eq!(DeviceTaintRule.cells(&old, now())[..5], ["r", "a", "", "None", "60m"]);
    }

    #[test]
    fn invalid_rules_are_rejected() {
        let mut good = rule("NoSchedule", Value::Null);
        good["spec"]["deviceSelector"] = json!({"driver": "gpu.example.com", "pool": "a/b", "device": "d"});
        assert_eq!(DeviceTaintRule.validate(&good), []);
        for field in [
            "deviceSelector.driver",
            "deviceSelector.pool",
            "deviceSelector.device",
            "taint.key",
            "taint.effect",
        ] {
            for value in ["", "a b"] {
                let mut bad = good.clone();
                *bad["spec"].pointer_mut(&format!("/{}", field.replace('.', "/"))).unwrap() = value.into();
                let said = messages(&DeviceTaintRule.validate(&bad));
                assert!(said.starts_with(&format!("spec.{field}: ")), "{field} {value:?}: {said}");
            }
        }
        good["status"]["conditions"] = vec![json!({}); 9].into();
        let why = "status.conditions: Too many: 9: must have at most 8 items";
        assert_eq!(messages(&DeviceTaintRule.validate_status_update(&good, &good)), why);
    }
}
