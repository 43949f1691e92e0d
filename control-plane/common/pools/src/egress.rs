//! The kind EgressPolicy.

use crate::fields;
use serde_json::Value;
use skep_base::cidr::IpNet;
use skep_object::validation::{At, Errors};
use skep_object::{FieldError, LabelSelector, Object, names};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

/// The address under which some pods reach some networks outside the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EgressPolicy {
    /// The name of the object.
    pub name: String,
    /// The namespaces of the pods.
    pub namespaces: LabelSelector,
    /// The pods in them.
    pub pods: LabelSelector,
    /// The destinations; never empty.
    pub to: Vec<IpNet>,
    /// Networks within these to which the policy does not apply.
    pub except: Vec<IpNet>,
    /// At most one of each family.
    pub addresses: Vec<IpAddr>,
    /// The node whose interfaces have the addresses; none if they are those of a pool.
    pub node: Option<String>,
}

impl EgressPolicy {
    /// All addresses of each family.
    pub const EVERYWHERE: [IpNet; 2] = [
        IpNet::new_assert(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0),
        IpNet::new_assert(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 0),
    ];
    /// The network of clouds' metadata services, which means something else on each node. No policy applies to it.
    pub const LINK_LOCAL: IpNet = IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(169, 254, 0, 0)), 16);

    /// Parses an EgressPolicy.
    pub fn parse(object: &Value) -> Result<EgressPolicy, Vec<FieldError>> {
        let (root, mut errors) = (At::root(object), Errors::new());
        let spec = root.get("spec");
        let (namespaces, to, addresses, node) =
            (spec.get("namespaceSelector"), spec.get("to"), spec.get("addresses"), spec.get("nodeName"));
        if !namespaces.present() {
            errors.required(&namespaces, "select the namespaces of the pods, or all with {}");
        }
        errors.optional_text(&node, |name| names::dns1123_subdomain(name, false));
        let mut policy = EgressPolicy {
            name: root.get("metadata").get("name").text().to_owned(),
            namespaces: fields::label_selector(&mut errors, &namespaces),
            pods: fields::label_selector(&mut errors, &spec.get("podSelector")),
            to: fields::list(&mut errors, &to, fields::network),
            except: fields::list(&mut errors, &spec.get("except"), fields::network),
            addresses: fields::list(&mut errors, &addresses, address),
            node: Some(node.text().to_owned()).filter(|name| !name.is_empty()),
        };
        let families =
            [true, false].map(|v4| policy.addresses.iter().filter(|ip| ip.is_ipv4() == v4).count());
        if addresses.is_empty() || families.iter().any(|count| *count > 1) {
            errors.invalid(&addresses, "must have one address, or one of each IP family");
        }
        if !errors.is_empty() {
            return Err(errors.done());
        }
        for (item, network) in to.items().zip(&policy.to) {
            if policy.address_for(network.addr()).is_none() {
                errors.invalid(&item, "spec.addresses has no address of this IP family");
            } else if Self::LINK_LOCAL.contains(network) {
                errors.invalid(&item, "link-local addresses cannot be reached through another node");
            }
        }
        if policy.to.is_empty() {
            policy.to = Self::EVERYWHERE.into();
        }
        for (item, network) in spec.get("except").items().zip(&policy.except) {
            if policy.to.iter().any(|to| network.contains(to)) {
                errors.invalid(&item, "excludes a whole destination: remove one of the two");
            } else if !policy.to.iter().any(|to| to.contains(network)) {
                errors.invalid(&item, "must be within a network of spec.to");
            }
        }
        fields::unless(errors, policy)
    }

    /// The policy of a version of an object, which is parsed once; `None` if it is invalid.
    pub fn of(object: &Object) -> Option<Arc<EgressPolicy>> {
        fields::cached(object, "EgressPolicy", EgressPolicy::parse)
    }

    /// Its address in the family of a destination.
    pub fn address_for(&self, destination: IpAddr) -> Option<IpAddr> {
        self.addresses.iter().copied().find(|own| own.is_ipv4() == destination.is_ipv4())
    }

    /// The longest prefix of its destinations that contains a network, unless an exception does.
    pub fn covers(&self, network: &IpNet) -> Option<u8> {
        let is_excepted =
            self.except.iter().chain([&Self::LINK_LOCAL]).any(|except| except.contains(network));
        self.to.iter().filter(|to| !is_excepted && to.contains(network)).map(IpNet::prefix_len).max()
    }

    /// A destination for which both policies give the same pods different addresses, whatever labels pods have.
    pub fn contradicts(&self, other: &Self) -> Option<IpNet> {
        let implies =
            |narrow: &LabelSelector, wide: &LabelSelector| wide.0.iter().all(|one| narrow.0.contains(one));
        let is_within = |narrow: &Self, wide: &Self| {
            implies(&narrow.namespaces, &wide.namespaces) && implies(&narrow.pods, &wide.pods)
        };
        let differs = |to: &&IpNet| {
            other.to.contains(to) && self.address_for(to.addr()) != other.address_for(to.addr())
        };
        self.to.iter().find(differs).copied().filter(|_| is_within(self, other) || is_within(other, self))
    }
}

fn address(text: &str) -> Result<IpAddr, String> {
    let is_link_local = |ip: &IpAddr| match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    let is_usable = |ip: &IpAddr| {
        !(ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || is_link_local(ip))
            && *ip == ip.to_canonical()
    };
    text.parse()
        .ok()
        .filter(is_usable)
        .ok_or_else(|| "must be the address of a host, such as 192.168.1.250".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn parse(fields: &Value) -> Result<EgressPolicy, Vec<FieldError>> {
        let mut spec = json!({"namespaceSelector": {}, "addresses": ["10.0.0.1"]});
        spec.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        EgressPolicy::parse(&json!({"spec": spec}))
    }

    #[test]
    fn each_invalid_field_is_named() {
        for (fields, path) in [
            (json!({"namespaceSelector": null}), "namespaceSelector"),
            (json!({"podSelector": {"matchExpressions": [{"key": "a", "operator": "Is"}]}}), "podSelector"),
            (json!({"addresses": []}), "addresses"),
            (json!({"addresses": ["10.0.0.1", "10.0.0.2"]}), "addresses"),
            (json!({"addresses": ["10.0.0.1/32"]}), "addresses[0]"),
            (json!({"addresses": ["10.0.0.1", "::ffff:10.0.0.1"]}), "addresses[1]"),
            (json!({"to": ["10.1.0.1/16"]}), "to[0]"),
            (json!({"to": ["10.1.0.0/16", "fd00::/8"]}), "to[1]"),
            (json!({"to": ["169.254.169.254/32"]}), "to[0]"),
            (json!({"to": ["10.1.0.0/16"], "except": ["10.2.0.0/24"]}), "except[0]"),
            (json!({"to": ["10.1.0.0/16"], "except": ["10.0.0.0/8"]}), "except[0]"),
            (json!({"nodeName": "Node 1"}), "nodeName"),
        ] {
            let errors = parse(&fields).unwrap_err();
            assert!(
                errors.len() == 1 && errors[0].path.as_str().starts_with(&format!("spec.{path}")),
                "{errors:?}"
            );
        }
    }

    #[test]
    fn policies_contradict_each_other_only_for_the_same_pods_and_network() {
        let web = json!({"matchLabels": {"app": "web"}});
        let first = parse(&json!({"podSelector": web})).unwrap();
        for (fields, expected) in [
            (json!({"addresses": ["10.0.0.2"]}), Some("0.0.0.0/0")),
            (json!({"addresses": ["10.0.0.1", "fd00::1"], "podSelector": web}), Some("::/0")),
            (json!({}), None),
            (json!({"addresses": ["10.0.0.2"], "to": ["192.0.2.0/24"]}), None),
            (json!({"addresses": ["10.0.0.2"], "podSelector": {"matchLabels": {"app": "db"}}}), None),
        ] {
            let other = parse(&fields).unwrap();
            let expected = expected.map(|text| text.parse().unwrap());
            assert_eq!([first.contradicts(&other), other.contradicts(&first)], [expected; 2], "{fields}");
        }
    }
}
