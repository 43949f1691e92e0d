//! ServiceCIDRs and IPAddresses: the address ranges of Services and the allocated addresses (KEP-1880).

use super::columns::{AGE, Field, NAME, joined, string};
use serde_json::Value;
use skep_api::{Column, Context, Strategy};
use skep_object::FieldError;
use skep_object::names::{dns1123_subdomain, path_segment};
use skep_object::validation::{At, Errors, IMMUTABLE, text};
use std::net::IpAddr;

/// ServiceCIDRs.
#[derive(Debug, Default)]
pub struct ServiceCidr;

/// Maximum number of ranges: one per address family.
const RANGES_MAX: usize = 2;

fn is_v4(cidr: &str) -> Option<bool> {
    let (address, _) = cidr.split_once('/')?;
    address.parse::<IpAddr>().ok().map(|address| address.is_ipv4())
}

/// Validates the ranges. The first `stored` of them are immutable, so they may keep a form that is not canonical.
fn ranges(errors: &mut Errors, spec: &At<'_, '_>, stored: usize) {
    let cidrs = spec.get("cidrs");
    if cidrs.is_empty() {
        return errors.required(&cidrs, "at least one CIDR required");
    }
    if cidrs.len() > RANGES_MAX {
        let why = "may only hold up to 2 values";
        return errors.push(FieldError::invalid(cidrs.path(), spec.json(), why));
    }
    for (i, cidr) in cidrs.items().enumerate() {
        let wrong = text::cidr(cidr.text());
        match crate::warnings::other_form(cidr.text()).filter(|_| wrong.is_empty() && i >= stored) {
            Some(canonical) => errors.invalid(&cidr, format!("must be in canonical form ({canonical:?})")),
            None => errors.text(&cidr, wrong),
        }
    }
    let families: Vec<_> = cidrs.texts().map(is_v4).collect();
    if matches!(families[..], [Some(a), Some(b)] if a == b) {
        let why = "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and 2001:db8::/64";
        errors.invalid(&cidrs, why);
    }
}

impl Strategy for ServiceCidr {
    fn prepare_status_update(&self, new: &mut Value, old: &Value) {
        crate::keep_all_but_status(new, old);
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        ranges(&mut errors, &At::root(object).get("spec"), 0);
        errors.done()
    }

    /// Ranges are immutable; one of the other family may be added.
    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let (new, old) = (At::root(new), At::root(old));
        let (spec, old) = (new.get("spec"), old.get("spec"));
        let (cidrs, old) = (spec.get("cidrs"), old.get("cidrs"));
        if cidrs.len() != old.len() && (old.len(), cidrs.len()) != (1, 2) {
            errors.invalid(&cidrs, IMMUTABLE);
            return errors.done();
        }
        for (cidr, _) in cidrs.items().zip(old.texts()).filter(|(cidr, was)| cidr.text() != *was) {
            errors.invalid(&cidr, IMMUTABLE);
        }
        if cidrs.len() != old.len() {
            ranges(&mut errors, &spec, old.len());
        }
        errors.done()
    }

    fn columns(&self) -> &[Column] {
        CIDR_COLUMNS
    }
}

const CIDR_COLUMNS: &[Column] = &[
    NAME,
    string("CIDRs", "The address ranges, one per family.", Field("/spec/cidrs", |list| joined(list).into())),
    AGE,
];

/// IPAddresses.
#[derive(Debug, Default)]
pub struct IpAddress;

impl Strategy for IpAddress {
    fn prepare_create(&self, _object: &mut Value, _context: &Context<'_>) {}

    fn prepare_update(&self, _new: &mut Value, _old: &Value) {}

    /// The name must be an IP address in canonical form.
    fn validate_name(&self, name: &str, _prefix: bool) -> Vec<String> {
        let errors = text::ip(name);
        match name.parse::<IpAddr>() {
            Ok(address) if errors.is_empty() && address.to_string() != name => {
                vec![format!("must be in canonical form (\"{address}\")")]
            }
            _ => errors,
        }
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let spec = root.get("spec");
        let parent = spec.get("parentRef");
        if !parent.present() {
            errors.required(&parent, "");
            return errors.done();
        }
        errors.optional_text(&parent.get("group"), |group| dns1123_subdomain(group, false));
        errors.required_text(&parent.get("resource"), |text| path_segment(text, false));
        errors.required_text(&parent.get("name"), |text| path_segment(text, false));
        errors.optional_text(&parent.get("namespace"), |text| path_segment(text, false));
        errors.done()
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let (new, old) = (At::root(new), At::root(old));
        errors.immutable(&new.get("spec").get("parentRef"), &old.get("spec").get("parentRef"));
        errors.done()
    }

    fn columns(&self) -> &[Column] {
        ADDRESS_COLUMNS
    }
}

/// Upstream has a cell for the age but no column, so that clients do not show it. Here, it has a column.
const ADDRESS_COLUMNS: &[Column] = &[
    NAME,
    string("ParentRef", "The object that uses the address.", Field("/spec/parentRef", parent_cell)),
    AGE,
];

fn parent_cell(parent: &At<'_, '_>) -> Value {
    if !parent.present() {
        return "<none>".into();
    }
    let part = |field: &'static str| parent.get(field).text();
    let dot = if part("group").is_empty() { "" } else { "." };
    let resource = format!("{}{dot}{}", part("resource"), part("group")).to_lowercase();
    let slash = if part("namespace").is_empty() { "" } else { "/" };
    format!("{resource}{slash}{}/{}", part("namespace"), part("name")).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{messages, now};
    use serde_json::json;

    fn range(cidrs: &[&str]) -> Value {
        json!({"metadata": {"name": "a"}, "spec": {"cidrs": cidrs}})
    }

    #[test]
    fn service_cidrs_are_validated_and_may_only_gain_a_family() {
        for (cidrs, wrong) in [
            (&["10.0.0.0/16"][..], ""),
            (&["10.0.0.0/16", "2001:db8::/112"], ""),
            (
                &["FD00::/64"],
                "spec.cidrs[0]: Invalid value: \"FD00::/64\": must be in canonical form (\"fd00::/64\")",
            ),
            (&[], "spec.cidrs: Required value: at least one CIDR required"),
            (
                &["10.0.0.1/16"],
                "spec.cidrs[0]: Invalid value: \"10.0.0.1/16\": must not have bits set beyond the prefix length",
            ),
        ] {
            assert_eq!(messages(&ServiceCidr.validate_create(&range(cidrs))), wrong);
        }
        let twice = ServiceCidr.validate_create(&range(&["10.0.0.0/16", "10.1.0.0/16"]));
        assert!(messages(&twice).contains("no more than one IP for each IP family"), "{twice:?}");
        let update =
            |new: &[&str], old: &[&str]| messages(&ServiceCidr.validate_update(&range(new), &range(old)));
        assert_eq!(update(&["10.0.0.0/16"], &["10.0.0.0/16"]), "");
        assert_eq!(update(&["10.0.0.0/16", "2001:db8::/112"], &["10.0.0.0/16"]), "");
        assert_eq!(
            update(&["10.1.0.0/16"], &["10.0.0.0/16"]),
            "spec.cidrs[0]: Invalid value: \"10.1.0.0/16\": field is immutable"
        );
        assert_eq!(update(&["FD00::/64", "10.0.0.0/16"], &["FD00::/64"]), "");
        assert!(update(&["10.0.0.0/16", "fd00:0::/64"], &["10.0.0.0/16"]).contains("canonical"));
        assert!(!update(&["10.0.0.0/16"], &["10.0.0.0/16", "2001:db8::/112"]).is_empty());
    }

    #[test]
    fn ip_addresses_have_a_canonical_name_and_one_parent() {
        assert!(IpAddress.validate_name("255.255.255.255", false).is_empty());
        assert!(IpAddress.validate_name("fe80::42:1dff:fe84:f9e2", false).is_empty());
        for bad in ["a", "010.0.0.1", "2001:db8:0:0::1", "2001:DB8::1"] {
            assert!(!IpAddress.validate_name(bad, false).is_empty(), "{bad}");
        }
        let parent = json!({"group": "", "resource": "services", "namespace": "n", "name": "s"});
        let object = json!({"metadata": {"name": "10.0.0.1"}, "spec": {"parentRef": parent}});
        assert_eq!(messages(&IpAddress.validate(&object)), "");
        assert_eq!(IpAddress.cells(&object, now())[1], "services/n/s");
        let none = json!({"metadata": {"name": "10.0.0.1"}, "spec": {}});
        assert_eq!(messages(&IpAddress.validate(&none)), "spec.parentRef: Required value");
        assert!(!IpAddress.validate_update(&none, &object).is_empty());
    }
}
