//! The kind AddressPool.

use crate::fields::{self, Community};
use crate::range::Range;
use serde_json::Value;
use skep_object::validation::{At, Errors};
use skep_object::{FieldError, LabelSelector, Object, names};
use std::net::IpAddr;
use std::sync::Arc;

/// Addresses for Services of type LoadBalancer and for EgressPolicies, and how nodes announce them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pool {
    /// The name of the object.
    pub name: String,
    /// The addresses, in the order of assignment. The ranges do not overlap.
    pub ranges: Vec<Range>,
    /// Whether Services get addresses without asking for this pool or for an address in it.
    pub auto_assign: bool,
    /// The namespaces whose Services and pods may use the pool; all if empty.
    pub namespaces: Vec<String>,
    /// The nodes that announce the addresses.
    pub node_selector: LabelSelector,
    /// The interfaces for ARP and NDP. If empty, it is the interface in whose subnet an address lies.
    pub interfaces: Vec<String>,
    /// Whether one node answers ARP and NDP for each address.
    pub layer2: bool,
    /// Whether nodes announce the addresses to their BGP peers.
    pub bgp: bool,
    /// The communities of those routes.
    pub communities: Vec<Community>,
}

impl Pool {
    /// Parses an AddressPool.
    pub fn parse(object: &Value) -> Result<Pool, Vec<FieldError>> {
        let (root, mut errors) = (At::root(object), Errors::new());
        let spec = root.get("spec");
        let announce = spec.get("announce");
        for way in announce.items() {
            errors.one_of(&way, &["BGP", "Layer2"]);
        }
        let pool = Pool {
            name: root.get("metadata").get("name").text().to_owned(),
            ranges: ranges(&mut errors, &spec.get("addresses")),
            auto_assign: spec.get("autoAssign").value() != Some(&Value::Bool(false)),
            namespaces: fields::list(&mut errors, &spec.get("namespaces"), namespace),
            node_selector: fields::label_selector(&mut errors, &spec.get("nodeSelector")),
            interfaces: fields::list(&mut errors, &spec.get("interfaces"), interface),
            layer2: announce.is_empty() || announce.texts().any(|way| way == "Layer2"),
            bgp: announce.texts().any(|way| way == "BGP"),
            communities: fields::communities(&mut errors, &spec),
        };
        if !pool.bgp && !pool.communities.is_empty() {
            errors.forbidden(&spec.get("communities"), "has no effect unless `announce` contains BGP");
        }
        if !pool.layer2 && !pool.interfaces.is_empty() {
            errors.forbidden(&spec.get("interfaces"), "has no effect unless `announce` contains Layer2");
        }
        fields::unless(errors, pool)
    }

    /// The pool of a version of an object, which is parsed once; `None` if it is invalid.
    pub fn of(object: &Object) -> Option<Arc<Pool>> {
        fields::cached(object, "AddressPool", Pool::parse)
    }

    /// Whether the address belongs to the pool.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.ranges.iter().any(|range| range.contains(address))
    }

    /// Whether Services and pods in the namespace may use the pool.
    pub fn admits(&self, namespace: &str) -> bool {
        self.namespaces.is_empty() || self.namespaces.iter().any(|name| name == namespace)
    }
}

fn ranges(errors: &mut Errors, at: &At<'_, '_>) -> Vec<Range> {
    if at.is_empty() {
        errors.required(at, "a pool needs a range such as 192.168.1.240-192.168.1.250, a CIDR or an address");
    }
    let ranges: Vec<Range> = fields::list(errors, at, str::parse);
    if ranges.len() == at.len() {
        for (index, (item, range)) in at.items().zip(&ranges).enumerate() {
            if let Some(earlier) = ranges.iter().take(index).find(|earlier| earlier.overlaps(range)) {
                errors.invalid(&item, format!("must not overlap {earlier}, which is in the pool already"));
            }
        }
    }
    ranges
}

fn namespace(name: &str) -> Result<String, String> {
    names::dns1123_label(name, false).into_iter().next().map_or_else(|| Ok(name.to_owned()), Err)
}

fn interface(name: &str) -> Result<String, String> {
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"/:*".contains(&byte);
    match (1..=15).contains(&name.len()) && name.bytes().all(is_allowed) {
        true => Ok(name.to_owned()),
        false => Err("must be the name of a network interface, such as eth0".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_pool_needs_only_addresses() {
        let pool = Pool::parse(&json!({"spec": {"addresses": ["10.0.0.8/30", "fd00::1"]}})).unwrap();
        assert!(pool.auto_assign && pool.layer2 && !pool.bgp);
        assert!(pool.admits("any") && pool.node_selector.is_everything());
        for (address, is_in) in
            [("10.0.0.11", true), ("10.0.0.12", false), ("fd00::1", true), ("::a00:8", false)]
        {
            assert_eq!(pool.contains(address.parse().unwrap()), is_in, "{address}");
        }
    }

    #[test]
    fn each_invalid_field_is_named() {
        for (field, value, path) in [
            ("addresses", json!([]), "addresses"),
            ("addresses", json!(["10.0.0.0/24", "10.0.0.9"]), "addresses[1]"),
            ("addresses", json!(vec!["10.0.0.1"; 257]), "addresses"),
            ("namespaces", json!(["a", "B"]), "namespaces[1]"),
            ("interfaces", json!(["eth*"]), "interfaces[0]"),
            ("announce", json!(["ARP"]), "announce[0]"),
            ("communities", json!(["1:2"]), "communities"),
            ("nodeSelector", json!({"matchExpressions": [{"key": "a", "operator": "Is"}]}), "nodeSelector"),
        ] {
            let mut object = json!({"spec": {"addresses": ["10.0.0.1"]}});
            object["spec"][field] = value;
            let errors = Pool::parse(&object).unwrap_err();
            assert!(
                errors.len() == 1 && errors[0].path.as_str().starts_with(&format!("spec.{path}")),
                "{errors:?}"
            );
        }
    }
}
