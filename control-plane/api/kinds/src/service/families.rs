//! The IP families of a Service (`pkg/registry/core/service/storage/alloc.go`, KEP-563).

use super::validate::cluster_ips;
use super::{Spec, ips, needs_cluster_ip, text_field};
use serde_json::{Value, json};
use skep_object::FieldError;
use skep_object::budget::MAX_MESSAGES;
use skep_object::validation::{At, Errors};

const SINGLE: &str = "SingleStack";
const PREFER: &str = "PreferDualStack";
const REQUIRE: &str = "RequireDualStack";

/// The family of a valid address.
fn family_of(ip: &str) -> &'static str {
    if ip.contains(':') { "IPv6" } else { "IPv4" }
}

fn other(family: &str) -> &'static str {
    if family == "IPv4" { "IPv6" } else { "IPv4" }
}

fn listed(spec: &Spec) -> Vec<String> {
    let list = spec.get("ipFamilies").and_then(Value::as_array);
    list.into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}

fn spec_of(object: &Value) -> Option<&Spec> {
    object.get("spec").and_then(Value::as_object)
}

/// A `PreferDualStack` Service keeps its families when those of the cluster change.
fn keeps_families(spec: &Spec, before: &Spec) -> bool {
    let prefers = |policy: &str| policy == PREFER;
    prefers(text_field(spec, "ipFamilyPolicy"))
        && (prefers(text_field(before, "ipFamilyPolicy")) || text_field(before, "ipFamilyPolicy").is_empty())
        && text_field(spec, "type") == text_field(before, "type")
        && matches!(text_field(spec, "type"), "ClusterIP" | "NodePort" | "LoadBalancer")
        && ips(spec) == ips(before)
        && listed(spec) == listed(before)
}

/// Sets `ipFamilyPolicy` and `ipFamilies` of a Service, and returns errors. `cluster` contains the families of the cluster's
/// service ranges, the default first. Addresses are allocated afterwards, one per family.
///
/// The second family depends on the policy: it is added for a dual-stack policy, and removed together with its address if only the
/// policy changes to `SingleStack`.
pub fn families(object: &mut Value, old: Option<&Value>, cluster: &[&str]) -> Vec<FieldError> {
    let before = old.and_then(spec_of);
    let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut) else { return Vec::new() };
    if !needs_cluster_ip(spec) || before.is_some_and(|before| keeps_families(spec, before)) {
        return Vec::new();
    }
    let has_selector = spec.get("selector").and_then(Value::as_object).is_some_and(|s| !s.is_empty());
    // A headless Service without selector.
    let selectorless = text_field(spec, "clusterIP") == "None" && !has_selector;
    if spec.get("ipFamilyPolicy").is_none_or(Value::is_null) {
        let had =
            before.map(|before| text_field(before, "ipFamilyPolicy")).filter(|policy| !policy.is_empty());
        let policy = had.unwrap_or(if selectorless { REQUIRE } else { SINGLE });
        spec.insert("ipFamilyPolicy".into(), policy.into());
    }
    let mut errors = Errors::new();
    cluster_ips(&mut errors, &At::root(object).get("spec"));
    let wrong = errors.done();
    let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut).filter(|_| wrong.is_empty())
    else {
        return wrong;
    };
    match resolve_families(spec, before, cluster, selectorless) {
        Ok(families) => {
            spec.insert("ipFamilies".into(), json!(families));
            Vec::new()
        }
        Err(errors) => errors,
    }
}

/// Determines the families; removes the address of a family that is removed.
fn resolve_families(
    spec: &mut Spec,
    before: Option<&Spec>,
    cluster: &[&str],
    selectorless: bool,
) -> Result<Vec<String>, Vec<FieldError>> {
    let policy = text_field(spec, "ipFamilyPolicy").to_owned();
    let mut families = listed(spec);
    let mut errors = Vec::new();
    let invalid_policy = |why: &str| FieldError::invalid("spec.ipFamilyPolicy", policy.as_str().into(), why);
    if let Some(before) = before {
        let had = listed(before);
        if policy == SINGLE {
            if ips(spec) == ips(before) && ips(spec).len() > 1 {
                let first = json!([ips(spec)[0]]);
                spec.insert("clusterIPs".into(), first);
            }
            if families == had {
                families.truncate(1);
            }
        } else {
            if !ips(spec).is_empty() && ips(spec).len() < ips(before).len() {
                errors.push(invalid_policy("must be 'SingleStack' to release the secondary cluster IP"));
            }
            if !families.is_empty() && families.len() < had.len() {
                errors.push(invalid_policy("must be 'SingleStack' to release the secondary IP family"));
            }
        }
    }
    if policy == SINGLE {
        for (number, what) in [(ips(spec).len(), "cluster IPs"), (families.len(), "IP families")] {
            if number == 2 {
                errors.push(invalid_policy(&format!(
                    "must be 'RequireDualStack' or 'PreferDualStack' when multiple {what} are specified"
                )));
            }
        }
    }
    for (i, ip) in ips(spec).iter().enumerate() {
        let Some(ip) = ip.as_str().filter(|ip| *ip != "None") else { break };
        let family = family_of(ip);
        if i < families.len() {
            continue;
        }
        if cluster.contains(&family) {
            families.push(family.into());
        } else {
            if errors.len() > MAX_MESSAGES {
                break;
            }
            let why = format!("{family} is not configured on this cluster");
            errors.push(FieldError::invalid(format!("spec.clusterIPs[{i}]").as_str(), ips(spec).into(), why));
        }
    }
    if !errors.is_empty() {
        return Err(errors);
    }
    let default = cluster.first().copied().unwrap_or("IPv4");
    if families.is_empty() && selectorless {
        families.push(default.into());
    }
    // Without a selector, endpoints may have families that the cluster lacks.
    if selectorless {
        if families.len() == 1 && policy != SINGLE {
            let second = other(&families[0]);
            families.push(second.into());
        }
        return Ok(families);
    }
    if policy == REQUIRE && cluster.len() < 2 {
        errors.push(invalid_policy("this cluster is not configured for dual-stack services"));
    }
    for (i, family) in families.iter().enumerate().filter(|(_, family)| !cluster.contains(&family.as_str())) {
        let path = format!("spec.ipFamilies[{i}]");
        errors.push(FieldError::invalid(
            path.as_str(),
            family.as_str().into(),
            "not configured on this cluster",
        ));
    }
    if !errors.is_empty() {
        return Err(errors);
    }
    if families.is_empty() {
        families.push(default.into());
    }
    if policy != SINGLE && families.len() == 1 && cluster.len() == 2 {
        let second = other(&families[0]);
        families.push(second.into());
    }
    Ok(families)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::messages;

    const BOTH: &[&str] = &["IPv4", "IPv6"];
    const FOUR: &[&str] = &["IPv4"];

    fn service(spec: Value) -> Value {
        let mut service = json!({"spec": {"type": "ClusterIP", "selector": {"a": "b"}}});
        for (key, value) in spec.as_object().unwrap() {
            service["spec"][key] = value.clone();
        }
        service
    }

    /// The resulting policy and families, or the errors.
    fn of(spec: Value, old: Option<Value>, cluster: &[&str]) -> String {
        let mut new = service(spec);
        let errors = families(&mut new, old.map(service).as_ref(), cluster);
        if !errors.is_empty() {
            return messages(&errors);
        }
        let words =
            |field: &str| listed(&json!({"ipFamilies": new["spec"][field]}).as_object().unwrap().clone());
        let policy = new["spec"]["ipFamilyPolicy"].as_str().unwrap_or_default();
        format!("{policy} {} {}", words("ipFamilies").join("+"), words("clusterIPs").join("+"))
    }

    #[test]
    fn new_services_are_single_stack_unless_requested() {
        for (spec, four, both) in [
            (json!({}), "SingleStack IPv4 ", "SingleStack IPv4 "),
            (
                json!({"ipFamilyPolicy": "PreferDualStack"}),
                "PreferDualStack IPv4 ",
                "PreferDualStack IPv4+IPv6 ",
            ),
            (
                json!({"ipFamilyPolicy": "PreferDualStack", "ipFamilies": ["IPv6"]}),
                "spec.ipFamilies[0]: Invalid value: \"IPv6\": not configured on this cluster",
                "PreferDualStack IPv6+IPv4 ",
            ),
            (
                json!({"ipFamilyPolicy": "RequireDualStack"}),
                "spec.ipFamilyPolicy: Invalid value: \"RequireDualStack\": this cluster is not configured for dual-stack services",
                "RequireDualStack IPv4+IPv6 ",
            ),
            (
                json!({"clusterIP": "fd00::9", "clusterIPs": ["fd00::9"]}),
                "spec.clusterIPs[0]: Invalid value: [\"fd00::9\"]: IPv6 is not configured on this cluster",
                "SingleStack IPv6 fd00::9",
            ),
            (
                json!({"clusterIP": "10.0.0.9", "clusterIPs": ["10.0.0.9", "fd00::9"], "ipFamilyPolicy": "PreferDualStack"}),
                "spec.clusterIPs[1]: Invalid value: [\"10.0.0.9\",\"fd00::9\"]: IPv6 is not configured on this cluster",
                "PreferDualStack IPv4+IPv6 10.0.0.9+fd00::9",
            ),
            (
                json!({"clusterIP": "None", "clusterIPs": ["None"]}),
                "SingleStack IPv4 None",
                "SingleStack IPv4 None",
            ),
            (
                json!({"clusterIP": "None", "clusterIPs": ["None"], "selector": {}}),
                "RequireDualStack IPv4+IPv6 None",
                "RequireDualStack IPv4+IPv6 None",
            ),
            (
                json!({"ipFamilies": ["IPv4", "IPv6"]}),
                "spec.ipFamilyPolicy: Invalid value: \"SingleStack\": must be 'RequireDualStack' or 'PreferDualStack' when multiple IP families are specified",
                "spec.ipFamilyPolicy: Invalid value: \"SingleStack\": must be 'RequireDualStack' or 'PreferDualStack' when multiple IP families are specified",
            ),
        ] {
            assert_eq!(of(spec.clone(), None, FOUR), four, "{spec}");
            assert_eq!(of(spec.clone(), None, BOTH), both, "{spec}");
        }
        assert_eq!(of(json!({}), None, &["IPv6", "IPv4"]), "SingleStack IPv6 ");
        assert_eq!(of(json!({"type": "ExternalName"}), None, BOTH), "  ");
    }

    #[test]
    fn changing_the_ip_family_policy_adds_and_removes_a_family() {
        let one = json!({"clusterIP": "10.0.0.9", "clusterIPs": ["10.0.0.9"], "ipFamilies": ["IPv4"], "ipFamilyPolicy": "SingleStack"});
        let two = json!({"clusterIP": "10.0.0.9", "clusterIPs": ["10.0.0.9", "fd00::9"], "ipFamilies": ["IPv4", "IPv6"],
            "ipFamilyPolicy": "PreferDualStack"});
        let with = |base: &Value, field: &str, value: Value| {
            let mut spec = base.clone();
            spec[field] = value;
            spec
        };
        let wider = with(&one, "ipFamilyPolicy", "PreferDualStack".into());
        assert_eq!(of(wider.clone(), Some(one.clone()), BOTH), "PreferDualStack IPv4+IPv6 10.0.0.9");
        assert_eq!(of(wider.clone(), Some(one.clone()), FOUR), "PreferDualStack IPv4 10.0.0.9");
        // A `PreferDualStack` Service does not change with the families of the cluster.
        assert_eq!(of(wider.clone(), Some(wider.clone()), BOTH), "PreferDualStack IPv4 10.0.0.9");
        assert_eq!(of(two.clone(), Some(two.clone()), FOUR), "PreferDualStack IPv4+IPv6 10.0.0.9+fd00::9");
        let narrower = with(&two, "ipFamilyPolicy", "SingleStack".into());
        assert_eq!(of(narrower, Some(two.clone()), BOTH), "SingleStack IPv4 10.0.0.9");
        let without_policy =
            with(&with(&two, "ipFamilyPolicy", Value::Null), "clusterIPs", json!(["10.0.0.9"]));
        let why = "spec.ipFamilyPolicy: Invalid value: \"PreferDualStack\": must be 'SingleStack' to release the secondary cluster IP";
        assert_eq!(of(without_policy, Some(two), BOTH), why);
    }
}
