//! Implements [`skep_api::expressions::devices`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::Value as Json;
use skep_api::expressions::devices::{Compilation, DeviceCompiler, DeviceCondition, DeviceValues};
use skep_api::expressions::{PER_CALL, Variables};
use skep_object::validation::resources::quantity;

use crate::expressions::env;
use crate::program::{Program, describe};
use crate::value::semver::Semver;
use crate::value::{Entries, Failure, Key, Map, Value};

/// The CEL compiler for selectors of devices.
#[derive(Clone, Copy, Debug, Default)]
pub struct DeviceRules;

impl DeviceCompiler for DeviceRules {
    fn compile(&self, text: &str) -> Compilation {
        let program = Program::compile(text, &env(&Variables::Device), None).map_err(describe)?;
        let domains = program.literal_keys();
        Ok(Arc::new(CompiledSelector { program, domains }))
    }
}

/// A compiled selector.
#[derive(Debug)]
struct CompiledSelector {
    program: Program,
    /// Domains that the expression reads. A device without attributes of a domain has an empty map there.
    domains: BTreeSet<Arc<str>>,
}

impl DeviceCondition for CompiledSelector {
    fn matches(&self, device: &DeviceValues<'_>) -> Result<bool, String> {
        let by_domain =
            |field: &str, read: Reader| self.by_domain(device.driver, device.entry.get(field), read);
        let is_shared = device.entry.get("allowMultipleAllocations") == Some(&Json::Bool(true));
        let value = map([
            ("driver".into(), Value::text(device.driver)),
            ("attributes".into(), by_domain("attributes", attribute)),
            ("capacity".into(), by_domain("capacity", amount)),
            ("allowMultipleAllocations".into(), Value::Bool(is_shared)),
        ]);
        match self.program.run(&[("device", value)], PER_CALL).value {
            Ok(Value::Bool(matches)) => Ok(matches),
            Ok(_) => Err(Failure::overload().to_string()),
            Err(why) => Err(why.to_string()),
        }
    }
}

type Reader = fn(&Json) -> Option<Value<'_>>;

impl CompiledSelector {
    /// The values of a device by domain and identifier. Names without a domain belong to the driver's.
    fn by_domain<'v>(&self, driver: &str, all: Option<&'v Json>, read: Reader) -> Value<'v> {
        let mut domains: BTreeMap<Arc<str>, Vec<(Arc<str>, Value<'v>)>> =
            self.domains.iter().map(|domain| (domain.clone(), Vec::new())).collect();
        for (name, value) in all.and_then(Json::as_object).into_iter().flatten() {
            let (domain, id) = name.split_once('/').unwrap_or((driver, name.as_str()));
            if let Some(value) = read(value) {
                domains.entry(domain.into()).or_default().push((id.into(), value));
            }
        }
        map(domains.into_iter().map(|(domain, values)| (domain, map(values))))
    }
}

fn map<'v>(values: impl IntoIterator<Item = (Arc<str>, Value<'v>)>) -> Value<'v> {
    let entry = |(name, value): (Arc<str>, Value<'v>)| (Key::Text(name.clone()), (Value::text(name), value));
    Value::Map(Map::Computed(Arc::new(values.into_iter().map(entry).collect::<Entries<'v>>())))
}

/// An attribute: an object with one field, which is named like the type of the value.
fn attribute(json: &Json) -> Option<Value<'_>> {
    let (kind, value) = json.as_object()?.iter().find(|(_, value)| !value.is_null())?;
    match kind.as_str() {
        "version" => Some(Value::Semver(Arc::new(Semver::parse(value.as_str()?, false).ok()?))),
        _ => Some(Value::dynamic(value)),
    }
}

fn amount(json: &Json) -> Option<Value<'_>> {
    quantity(json.get("value")).map(Value::Quantity)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn matches(text: &str) -> Result<bool, String> {
        let entry = json!({"name": "gpu-0", "capacity": {"memory": {"value": "16Gi"}}, "attributes": {
            "model": {"string": "x1"}, "cores": {"int": 8}, "fast": {"bool": true},
            "example.org/firmware": {"version": "1.2.3"}}});
        let selector = DeviceRules.compile(text).unwrap_or_else(|why| panic!("{text}: {why}"));
        selector.matches(&DeviceValues { driver: "gpu.example.com", entry: &entry })
    }

    #[test]
    fn selectors_read_attributes_by_domain() {
        for (text, expected) in [
            ("device.driver == 'gpu.example.com'", true),
            ("device.attributes['gpu.example.com'].model == 'x1'", true),
            (
                "device.attributes['gpu.example.com'].cores > 8 || !device.attributes['gpu.example.com'].fast",
                false,
            ),
            ("device.attributes['example.org'].firmware.isGreaterThan(semver('1.2.0'))", true),
            ("device.capacity['gpu.example.com'].memory.compareTo(quantity('16Gi')) == 0", true),
            ("has(device.attributes['example.org'].model)", false),
            ("has(device.attributes['other.example.com'].model)", false),
            ("device.allowMultipleAllocations", false),
        ] {
            assert_eq!(matches(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn a_missing_attribute_is_an_error() {
        let missing = matches("device.attributes['other.example.com'].model == 'x1'");
        assert_eq!(missing, Err("no such key: model".to_owned()));
        assert!(matches("device.driver").is_err(), "not a boolean");
        assert!(DeviceRules.compile("device.nothing").is_err());
    }
}
