//! Dynamic resource allocation (`resource.k8s.io`, KEP-4381): ResourceClaims, their templates, DeviceClasses, DeviceTaintRules,
//! and the ResourceSlices that drivers publish. Selector expressions are only collected here; a
//! [`Compiler`](skep_api::custom::rules::Compiler) checks them.

mod claim;
mod class;
mod rule;
mod slice;
mod status;
#[cfg(test)]
mod tests;

pub use claim::{ResourceClaim, ResourceClaimTemplate};
pub use class::DeviceClass;
pub use rule::{DeviceTaintRule, date_taint};
pub use slice::ResourceSlice;

use serde_json::Value;
use skep_api::expressions::{Expression, ResultType, Variables};
use skep_object::FieldError;
use skep_object::names::{dns1123_label, dns1123_subdomain};
use skep_object::validation::{At, Errors, text};
use std::collections::BTreeSet;

/// Maximum number of requests, constraints, configurations and selectors.
const LIST_MAX: usize = 32;
/// Maximum size of a selector's expression, and of a driver's parameters, in bytes.
const TEXT_MAX: usize = 10 << 10;
/// Maximum length of a domain (also of a driver's name) and of an identifier in it.
const DOMAIN_MAX: usize = 63;
const IDENTIFIER_MAX: usize = 32;
/// Maximum number of binding conditions and of binding failure conditions.
const BINDING_MAX: usize = 4;
const POOL_MAX: usize = 253;
const EFFECTS: &[&str] = &["NoExecute", "NoSchedule", "None"];

/// Validates the length of a list; a longer one is not validated further.
fn fits(errors: &mut Errors, list: &At<'_, '_>, max: usize) -> bool {
    if list.len() > max {
        errors.push(FieldError::too_many(list.path(), list.len(), max));
    }
    list.len() <= max
}

/// Validates that the keys of entries are unique.
fn unique<'v>(errors: &mut Errors, list: &At<'v, '_>, key: impl Fn(&At<'v, '_>) -> String) {
    let mut seen = BTreeSet::new();
    for item in list.items() {
        let key = key(&item);
        if seen.contains(&key) {
            errors.push(FieldError::duplicate(item.path(), key.into()));
        } else {
            seen.insert(key);
        }
    }
}

fn driver_name(errors: &mut Errors, at: &At<'_, '_>) {
    if at.text().len() > DOMAIN_MAX {
        errors.push(FieldError::too_long(at.path(), DOMAIN_MAX));
    }
    errors.required_text(at, |name| dns1123_subdomain(&name.to_lowercase(), false));
}

fn pool_name(errors: &mut Errors, at: &At<'_, '_>) {
    if at.text().len() > POOL_MAX {
        errors.push(FieldError::too_long(at.path(), POOL_MAX));
    }
    errors
        .required_text(at, |name| name.split('/').flat_map(|part| dns1123_subdomain(part, false)).collect());
}

fn label(errors: &mut Errors, at: &At<'_, '_>) {
    errors.text(at, dns1123_label(at.text(), false));
}

/// Validates a name of the form `id` or `domain/id`. With `full`, the domain is required.
fn qualified_name(errors: &mut Errors, at: &At<'_, '_>, name: &str, full: bool) {
    let mut say = |value: &str, why: String| errors.push(FieldError::invalid(at.path(), value.into(), why));
    let id = match name.split('/').collect::<Vec<_>>()[..] {
        [id] => id,
        ["", id] => {
            say("", "the domain must not be empty".into());
            id
        }
        [domain, id] => {
            dns1123_subdomain(&domain.to_lowercase(), false).into_iter().for_each(|why| say(domain, why));
            id
        }
        _ => return,
    };
    if name.contains('/') && id.is_empty() {
        say("", "the name must not be empty".into());
    } else if !is_identifier(id) {
        let why = "a valid C identifier must start with alphabetic character or '_', followed by a string of alphanumeric \
                   characters or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName', regex used for validation is \
                   '[A-Za-z_][A-Za-z0-9_]*')";
        say(id, why.into());
    }
    if full && !name.contains('/') {
        say(name, "a fully qualified name must be a domain and a name separated by a slash".into());
    }
    let domain = name.split_once('/').map_or(0, |(domain, _)| domain.len());
    for (length, max) in [(domain, DOMAIN_MAX), (id.len(), IDENTIFIER_MAX)] {
        if length > max {
            errors.push(FieldError::too_long(at.path(), max));
        }
    }
}

fn is_identifier(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
}

fn selectors(errors: &mut Errors, list: &At<'_, '_>) {
    if !fits(errors, list, LIST_MAX) {
        return;
    }
    for selector in list.items() {
        let cel = selector.get("cel");
        let expression = cel.get("expression");
        if !cel.present() {
            errors.required(&cel, "");
        } else if expression.text().len() > TEXT_MAX {
            errors.push(FieldError::too_long(expression.path(), TEXT_MAX));
        }
    }
}

/// The expressions of selectors, including blank ones, which are invalid too.
fn expressions(list: &At<'_, '_>) -> Vec<Expression> {
    let text = |at: &At<'_, '_>| at.text().to_owned();
    let each = list.items().filter_map(|selector| {
        let cel = selector.get("cel");
        let at = cel.get("expression");
        let fits = list.len() <= LIST_MAX && cel.present() && at.text().len() <= TEXT_MAX;
        fits.then(|| Expression {
            path: at.path(),
            text: text(&at),
            variables: Variables::Device,
            result_type: ResultType::Bool,
        })
    });
    each.collect()
}

fn configuration(errors: &mut Errors, at: &At<'_, '_>) {
    let opaque = at.get("opaque");
    if !opaque.present() {
        return errors.required(&opaque, "");
    }
    driver_name(errors, &opaque.get("driver"));
    raw(errors, &opaque.get("parameters"), TEXT_MAX);
}

/// Validates an object whose content is opaque.
fn raw(errors: &mut Errors, at: &At<'_, '_>, max: usize) {
    match at.value() {
        None => errors.required(at, ""),
        Some(value) if value.to_string().len() > max => errors.push(FieldError::too_long(at.path(), max)),
        Some(Value::Object(_)) => {}
        Some(_) => {
            let why = "must be a valid JSON object";
            errors.push(FieldError::invalid(at.path(), "<value omitted>".into(), why));
        }
    }
}

fn toleration(errors: &mut Errors, at: &At<'_, '_>) {
    let (operator, value, effect) = (at.get("operator"), at.get("value"), at.get("effect"));
    errors.optional_text(&at.get("key"), text::qualified_name);
    match operator.text() {
        "Exists" if !value.text().is_empty() => errors.invalid(&value, "must be empty for operator `Exists`"),
        "Equal" => errors.text(&value, text::label_value(value.text())),
        _ => errors.one_of(&operator, &["Equal", "Exists"]),
    }
    if !effect.text().is_empty() {
        errors.optional_one_of(&effect, EFFECTS);
    }
}

fn taint(errors: &mut Errors, at: &At<'_, '_>) {
    let (key, value) = (at.get("key"), at.get("value"));
    errors.text(&key, text::qualified_name(key.text()));
    errors.text(&value, text::label_value(value.text()));
    errors.one_of(&at.get("effect"), EFFECTS);
}

fn binding_conditions(errors: &mut Errors, at: &At<'_, '_>) {
    let (conditions, failures) = (at.get("bindingConditions"), at.get("bindingFailureConditions"));
    for list in [&conditions, &failures] {
        if fits(errors, list, BINDING_MAX) {
            list.items().for_each(|item| errors.text(&item, text::qualified_name(item.text())));
        }
        unique(errors, list, |item| item.text().to_owned());
    }
    let known: BTreeSet<&str> = conditions.texts().collect();
    for item in failures.items().filter(|item| known.contains(item.text())) {
        errors.invalid(&item, "bindingFailureConditions must not overlap with bindingConditions");
    }
    if conditions.is_empty() && !failures.is_empty() {
        errors.invalid(&conditions, "bindingConditions are required to use bindingFailureConditions");
    }
    if failures.is_empty() && !conditions.is_empty() {
        errors.invalid(&failures, "bindingFailureConditions are required to use bindingConditions");
    }
}

/// Validates a UID.
fn uid(errors: &mut Errors, at: &At<'_, '_>) {
    let form = |(i, b): (usize, u8)| match i {
        8 | 13 | 18 | 23 => b == b'-',
        _ => b.is_ascii_digit() || (b'a'..=b'f').contains(&b),
    };
    if at.text().len() != 36 || !at.text().bytes().enumerate().all(form) {
        let why = "uid must be in RFC 4122 normalized form, `xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx` with lowercase \
                   hexadecimal characters";
        errors.invalid(at, why);
    }
}
