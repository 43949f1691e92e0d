//! ResourceSlices: the devices of a driver and the nodes that can use them.

use super::{binding_conditions, driver_name, fits, label, pool_name, qualified_name, taint, unique};
use crate::columns::{AGE, NAME, Text, string};
use serde_json::Value;
use skep_api::{Column, Context, Strategy};
use skep_object::names::{dns1123_label, dns1123_subdomain};
use skep_object::validation::resources::quantity;
use skep_object::validation::{At, Errors};
use skep_object::{FieldError, Quantity};

/// ResourceSlices.
#[derive(Debug, Default)]
pub struct ResourceSlice;

/// Maximum number of devices in a slice, and in one that uses taints, counters or lists of values.
const DEVICES_MAX: (usize, usize) = (128, 64);
const COUNTER_SETS_MAX: usize = 8;
const COUNTERS_MAX: usize = 32;
const CONSUMED_SETS_MAX: usize = 2;
const TAINTS_MAX: usize = 16;
/// Maximum number of attributes and capacities of a device.
const ATTRIBUTES_MAX: usize = 32;
/// Maximum number of attribute values of a device.
const VALUES_MAX: usize = 48;
/// Maximum length of an attribute value in bytes.
const VALUE_MAX: usize = 64;
/// Maximum number of `validValues` of a request policy.
const OPTIONS_MAX: usize = 10;

/// Fields with lists of an attribute's values.
const LISTS: &[&str] = &["bools", "ints", "strings", "versions"];

impl Strategy for ResourceSlice {
    /// New taints get the current time.
    fn prepare_create(&self, object: &mut Value, context: &Context<'_>) {
        let devices = object.pointer_mut("/spec/devices").and_then(Value::as_array_mut);
        for device in devices.into_iter().flatten() {
            let taints = device.get_mut("taints").and_then(Value::as_array_mut);
            for taint in taints.into_iter().flatten().filter_map(Value::as_object_mut) {
                taint.entry("timeAdded").or_insert_with(|| skep_object::time::rfc3339(context.now).into());
            }
        }
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let spec = root.get("spec");
        driver_name(&mut errors, &spec.get("driver"));
        let pool = spec.get("pool");
        pool_name(&mut errors, &pool.get("name"));
        let (count, generation) = (pool.get("resourceSliceCount"), pool.get("generation"));
        if count.int().unwrap_or(0) <= 0 {
            errors.invalid(&count, "must be greater than zero");
        }
        if generation.int().is_some_and(|n| n < 0) {
            errors.invalid(&generation, "must be greater than or equal to zero");
        }
        let each = "`nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection`";
        let set = node_fields(&mut errors, &spec, &["allNodes", "perDeviceNodeSelection"]);
        exactly_one(&mut errors, &spec, &set, &format!("exactly one of {each} is required"));
        let nodes = spec.get("nodeSelector");
        let terms = nodes.get("nodeSelectorTerms");
        if terms.len() > 1 {
            errors.invalid(&terms, "must have exactly one node selector term");
        }
        let (devices, counters) = (spec.get("devices"), spec.get("sharedCounters"));
        if devices.present() && counters.present() {
            let why = "only one of `sharedCounters` or `devices` is allowed";
            errors.push(FieldError::invalid(spec.path(), "".into(), why));
        }
        let advanced = devices.items().any(|device| {
            let listed = |at: At<'_, '_>| LISTS.iter().any(|field| at.get(field).present());
            !device.get("taints").is_empty()
                || !device.get("consumesCounters").is_empty()
                || device.get("attributes").entries().any(|(_, attribute)| listed(attribute))
        });
        let max = if advanced { DEVICES_MAX.1 } else { DEVICES_MAX.0 };
        if fits(&mut errors, &devices, max) {
            let per_device_nodes = spec.get("perDeviceNodeSelection").is_true();
            devices.items().for_each(|device| check_device(&mut errors, &device, per_device_nodes));
            unique(&mut errors, &devices, |device| device.get("name").text().to_owned());
        }
        if fits(&mut errors, &counters, COUNTER_SETS_MAX) {
            for set in counters.items() {
                errors.required_text(&set.get("name"), |name| dns1123_label(name, false));
                check_counters(&mut errors, &set.get("counters"));
            }
            unique(&mut errors, &counters, |set| set.get("name").text().to_owned());
        }
        errors.done()
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let (new, old) = (At::root(new), At::root(old));
        let (new, old) = (new.get("spec"), old.get("spec"));
        errors.immutable(&new.get("pool").get("name"), &old.get("pool").get("name"));
        for field in ["driver", "nodeName"] {
            errors.immutable(&new.get(field), &old.get(field));
        }
        errors.done()
    }

    fn warnings(&self, new: &Value, _old: Option<&Value>) -> Vec<String> {
        let driver = new.pointer("/spec/driver").and_then(Value::as_str).unwrap_or_default();
        if !driver.contains(char::is_uppercase) {
            return Vec::new();
        }
        vec![format!(
            "spec.driver: driver names should be lowercase; {driver:?} contains uppercase characters"
        )]
    }

    fn columns(&self) -> &[Column] {
        COLUMNS
    }
}

const COLUMNS: &[Column] = &[
    NAME,
    string("Node", "The node that has the devices.", Text("/spec/nodeName")),
    string("Driver", "The driver of the devices.", Text("/spec/driver")),
    string("Pool", "The pool of the devices.", Text("/spec/pool/name")),
    AGE,
];

/// Validates the fields that select nodes, and returns the names of those that are set.
fn node_fields(errors: &mut Errors, at: &At<'_, '_>, flags: &[&'static str]) -> Vec<String> {
    let (node, nodes) = (at.get("nodeName"), at.get("nodeSelector"));
    let mut set = Vec::new();
    if node.present() {
        if node.text().is_empty() {
            errors.invalid(&node, "must be either unset or set to a non-empty string");
        } else {
            set.push("`nodeName`".to_owned());
            errors.text(&node, dns1123_subdomain(node.text(), false));
        }
    }
    if nodes.present() {
        set.push("`nodeSelector`".to_owned());
        crate::placement::node_selector(errors, &nodes);
    }
    for flag in flags {
        let given = at.get(flag);
        if given.is_true() {
            set.push(format!("`{flag}`"));
        } else if given.present() {
            errors.invalid(&given, "must be either unset or set to true");
        }
    }
    set
}

fn exactly_one(errors: &mut Errors, at: &At<'_, '_>, set: &[String], why: &str) {
    match set {
        [] => errors.required(at, why),
        [_] => {}
        _ => {
            let shown = format!("{{{}}}", set.join(", "));
            let why = format!("{why}, but multiple fields are set");
            errors.push(FieldError::invalid(at.path(), shown.into(), why));
        }
    }
}

fn check_counters(errors: &mut Errors, at: &At<'_, '_>) {
    if at.is_empty() {
        return errors.required(at, "");
    }
    if fits(errors, at, COUNTERS_MAX) {
        for (name, counter) in at.entries() {
            for message in dns1123_label(name, false) {
                errors.push(FieldError::invalid(counter.path(), name.into(), message));
            }
        }
    }
}

fn check_device(errors: &mut Errors, device: &At<'_, '_>, per_device_nodes: bool) {
    label(errors, &device.get("name"));
    let (attributes, capacity) = (device.get("attributes"), device.get("capacity"));
    let mut too_many = |count: usize, max: usize, what: &str| {
        if count > max {
            let why = format!("the total number of {what} must not exceed {max}");
            errors.push(FieldError::invalid(device.path(), count.into(), why));
        }
    };
    too_many(attributes.len() + capacity.len(), ATTRIBUTES_MAX, "attributes and capacities");
    let values = |at: At<'_, '_>| {
        let listed: usize = LISTS.iter().map(|field| at.get(field).len()).sum();
        listed.max(1)
    };
    too_many(attributes.entries().map(|(_, at)| values(at)).sum(), VALUES_MAX, "attribute values");
    for (name, attribute) in attributes.entries() {
        qualified_name(errors, &attribute, name, false);
        check_attribute(errors, &attribute);
    }
    let shared = device.get("allowMultipleAllocations").is_true();
    for (name, amount) in capacity.entries() {
        qualified_name(errors, &amount, name, false);
        let policy = amount.get("requestPolicy");
        if policy.present() && !shared {
            errors.forbidden(&policy, "allowMultipleAllocations must be true");
        } else if policy.present() {
            check_policy(errors, &policy, quantity(amount.get("value").value()));
        }
    }
    let (taints, consumed) = (device.get("taints"), device.get("consumesCounters"));
    if fits(errors, &taints, TAINTS_MAX) {
        taints.items().for_each(|item| taint(errors, &item));
    }
    if fits(errors, &consumed, CONSUMED_SETS_MAX) {
        for set in consumed.items() {
            errors.required_text(&set.get("counterSet"), |name| dns1123_label(name, false));
            check_counters(errors, &set.get("counters"));
        }
        unique(errors, &consumed, |set| set.get("counterSet").text().to_owned());
    }
    if per_device_nodes {
        let set = node_fields(errors, device, &["allNodes"]);
        let why = "exactly one of `nodeName`, `nodeSelector`, or `allNodes` is required when `perDeviceNodeSelection` is set to \
                   true in the ResourceSlice spec";
        exactly_one(errors, device, &set, why);
    } else if ["nodeName", "nodeSelector", "allNodes"].iter().any(|field| device.get(field).present()) {
        let why = "`nodeName`, `nodeSelector` and `allNodes` can only be set if `perDeviceNodeSelection` is set to true in the \
                   ResourceSlice spec";
        errors.push(FieldError::invalid(device.path(), Value::Null, why));
    }
    binding_conditions(errors, device);
}

fn check_attribute(errors: &mut Errors, at: &At<'_, '_>) {
    let mut kinds = 0;
    for field in ["bool", "int", "string", "version"] {
        let value = at.get(field);
        if value.present() {
            kinds += 1;
            check_text(errors, &value, field == "version");
        }
    }
    for field in LISTS {
        let list = at.get(field);
        if list.present() {
            kinds += 1;
            if list.is_empty() {
                errors.invalid(&list, "must not be empty if specified");
            }
            list.items().for_each(|value| check_text(errors, &value, *field == "versions"));
        }
    }
    if kinds != 1 {
        let shown = if kinds == 0 { "".into() } else { at.json() };
        errors.push(FieldError::invalid(at.path(), shown, "exactly one value must be specified"));
    }
}

fn check_text(errors: &mut Errors, at: &At<'_, '_>, version: bool) {
    if version && !is_semver(at.text()) {
        errors.invalid(at, "must be a string compatible with semver.org spec 2.0.0");
    }
    if at.text().len() > VALUE_MAX {
        errors.push(FieldError::too_long(at.path(), VALUE_MAX));
    }
}

fn is_semver(text: &str) -> bool {
    let (rest, build) = text.split_once('+').map_or((text, None), |(rest, build)| (rest, Some(build)));
    let (core, early) = rest.split_once('-').map_or((rest, None), |(core, early)| (core, Some(early)));
    let digits = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
    let number = |part: &str| digits(part) && (part == "0" || !part.starts_with('0'));
    let word = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    core.split('.').count() == 3
        && core.split('.').all(number)
        && early.is_none_or(|e| e.split('.').all(|part| word(part) && (!digits(part) || number(part))))
        && build.is_none_or(|b| b.split('.').all(word))
}

/// Validates the request policy of a shared capacity.
fn check_policy(errors: &mut Errors, policy: &At<'_, '_>, capacity: Option<Quantity>) {
    let (values, range, default) =
        (policy.get("validValues"), policy.get("validRange"), policy.get("default"));
    let Some(capacity) = capacity else { return };
    if !values.is_empty() && range.present() {
        let why = "exactly one policy can be specified, cannot specify \"validValues\" and \"validRange\" at the same time";
        return errors.forbidden(policy, why);
    }
    let (list, field) = (!values.is_empty(), if values.is_empty() { "validRange" } else { "validValues" });
    if !list && !range.present() {
        return;
    }
    let Some(default_amount) = quantity(default.value()) else {
        return errors.required(&default, format!("required when {field} is defined"));
    };
    if list {
        check_options(errors, &values, default_amount, capacity);
    } else {
        check_range(errors, &range, default_amount, capacity);
    }
}

fn check_options(errors: &mut Errors, values: &At<'_, '_>, default_amount: Quantity, capacity: Quantity) {
    let amounts: Vec<Quantity> = values.items().filter_map(|value| quantity(value.value())).collect();
    if !fits(errors, values, OPTIONS_MAX) {
        return;
    }
    for (i, value) in values.items().enumerate() {
        let Some(amount) = amounts.get(i) else { continue };
        if i > 0 && amounts.get(i - 1).is_some_and(|before| before > amount) {
            errors.invalid(&value, "values must be sorted in ascending order");
        }
        if *amount > capacity {
            errors.invalid(&value, format!("option is larger than capacity value: {capacity}"));
        }
    }
    unique(errors, values, |value| quantity(value.value()).map(|q| q.to_string()).unwrap_or_default());
    if !amounts.contains(&default_amount) {
        let why = "default value is not valid according to the requestPolicy";
        errors.push(FieldError::invalid(values.path(), default_amount.to_string().into(), why));
    }
}

fn check_range(errors: &mut Errors, range: &At<'_, '_>, default_amount: Quantity, capacity: Quantity) {
    let [default, min, max, step] = ["default", "min", "max", "step"].map(|field| range.get(field));
    let Some(low) = quantity(min.value()) else {
        return errors.required(&min, "required when validRange is defined");
    };
    let (high, size) = (quantity(max.value()), quantity(step.value()));
    let mut say = |at: &At<'_, '_>, value: Quantity, why: String| {
        errors.push(FieldError::invalid(at.path(), value.to_string().into(), why));
    };
    if low > capacity {
        say(&min, low, format!("min is larger than capacity value: {capacity}"));
    }
    if default_amount < low {
        say(&default, default_amount, format!("default is less than min: {low}"));
    }
    if let Some(high) = high {
        if low > high {
            say(&max, low, format!("min is larger than max: {high}"));
        }
        if high > capacity {
            say(&max, high, format!("max is larger than capacity value: {capacity}"));
        }
        if default_amount > high {
            say(&default, default_amount, format!("default is more than max: {high}"));
        }
    }
    // Allocators count in thousandths if any amount has a fraction, and otherwise in units.
    let amounts = [(&default, Some(default_amount)), (&min, Some(low)), (&max, high), (&step, size)];
    let amounts = amounts.into_iter().filter_map(|(at, amount)| Some((at, amount?)));
    let is_whole = |amount: Quantity| Quantity::new(amount.value(), amount.format()) == amount;
    let has_fraction = amounts.clone().any(|(_, amount)| !is_whole(amount) && amount.value() < i64::MAX);
    let fault = |amount: Quantity| match has_fraction {
        true if Quantity::from_milli(amount.milli_value()) != amount => {
            Some("value cannot be represented as a milli value")
        }
        false if size.is_some() && amount.sign() < 0 => Some("must be greater than or equal to 0"),
        false if size.is_some() && !is_whole(amount) => Some("must not be larger than 9223372036854775807"),
        _ => None,
    };
    if let Some(size) = size.filter(|size| size.sign() <= 0) {
        return say(&step, size, "must be greater than zero".into());
    }
    if let Some((at, amount, why)) =
        amounts.clone().find_map(|(at, amount)| Some((at, amount, fault(amount)?)))
    {
        return say(at, amount, why.into());
    }
    let Some(size) = size else { return };
    let next = low.add(&size);
    if next > capacity {
        say(&step, size, format!("one step {next} is larger than capacity value: {capacity}"));
    }
    let count =
        |amount: Quantity| i128::from(if has_fraction { amount.milli_value() } else { amount.value() });
    for value in [Some(default_amount), high].into_iter().flatten() {
        if (count(value) - count(low)) % count(size) != 0 {
            say(&step, value, format!("value is not a multiple of a given step ({size}) from ({low})"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn ranges_of_capacity_may_have_thousandths() {
        for (default, min, step, says) in [
            ("300m", "100m", "100m", ""),
            ("4", "2", "2", ""),
            ("350m", "100m", "100m", "value is not a multiple of a given step (100m) from (100m)"),
            ("1500m", "1", "1", "value is not a multiple of a given step (1) from (1)"),
            ("1", "1", "100u", "value cannot be represented as a milli value"),
            ("1", "1", "0", "must be greater than zero"),
            ("1", "-1", "1", "must be greater than or equal to 0"),
            ("10E", "1", "1", "must not be larger than 9223372036854775807"),
        ] {
            let policy = json!({"default": default, "validRange": {"min": min, "step": step}});
            let mut errors = Errors::new();
            check_policy(&mut errors, &At::root(&policy), Quantity::parse("10").ok());
            let details: Vec<String> = errors.done().into_iter().map(|error| error.detail).collect();
            assert_eq!(details.concat(), says, "{policy}");
        }
    }
}
