//! AddressPools, BGPPeers and EgressPolicies (`network.skep.dev`). Their rules are in [`skep_pools`], since agents need them too.

use super::columns::{AGE, Field, Int, NAME, Text, boolean, integer, selector_text, some_of, string};
use serde_json::Value;
use skep_api::{Column, Strategy};
use skep_object::FieldError;
use skep_object::validation::{At, Errors};

/// AddressPools.
#[derive(Debug, Default)]
pub struct AddressPool;

impl Strategy for AddressPool {
    fn validate(&self, object: &Value) -> Vec<FieldError> {
        skep_pools::Pool::parse(object).err().unwrap_or_default()
    }

    fn validate_status_update(&self, new: &Value, _old: &Value) -> Vec<FieldError> {
        let (root, mut errors) = (At::root(new), Errors::new());
        for field in ["assigned", "available"] {
            errors.not_negative(&root.get("status").get(field));
        }
        errors.done()
    }

    fn columns(&self) -> &[Column] {
        POOL_COLUMNS
    }
}

const POOL_COLUMNS: &[Column] = &[
    NAME,
    string(
        "Addresses",
        "The ranges of the pool.",
        Field("/spec/addresses", |list| list_cell(list, "<unset>")),
    ),
    integer("Assigned", "The number of addresses that Services have.", Int("/status/assigned")),
    string("Available", "The number of free addresses.", Field("/status/available", available_cell)),
    AGE,
    boolean(
        "Auto-Assign",
        "Whether Services get addresses without asking for them.",
        Field("/spec/autoAssign", |on| on.value().cloned().unwrap_or(true.into())),
    )
    .wide(),
    string(
        "Announce",
        "How nodes announce the addresses.",
        Field("/spec/announce", |list| list_cell(list, "Layer2")),
    )
    .wide(),
    NODES,
];

const NODES: Column =
    string("Node Selector", "Labels of the nodes.", Field("/spec/nodeSelector", selector_text)).wide();

fn list_cell(list: &At<'_, '_>, if_empty: &str) -> Value {
    let texts: Vec<String> = list.texts().map(str::to_owned).collect();
    if texts.is_empty() { if_empty.into() } else { some_of(&texts).into() }
}

fn available_cell(available: &At<'_, '_>) -> Value {
    match available.int() {
        None => "<unknown>".into(),
        Some(100_000_000..) => ">99999999".into(),
        Some(number) => number.to_string().into(),
    }
}

/// BGPPeers.
#[derive(Debug, Default)]
pub struct BgpPeer;

impl Strategy for BgpPeer {
    fn validate(&self, object: &Value) -> Vec<FieldError> {
        skep_pools::BgpPeer::parse(object).err().unwrap_or_default()
    }

    fn columns(&self) -> &[Column] {
        PEER_COLUMNS
    }
}

const PEER_COLUMNS: &[Column] = &[
    NAME,
    string("Address", "The router's address.", Text("/spec/address")),
    integer("Peer-AS", "The router's AS number.", Int("/spec/peerAS")),
    integer("Local-AS", "The AS number of the nodes.", Int("/spec/localAS")),
    AGE,
    NODES,
];

/// EgressPolicies.
#[derive(Debug, Default)]
pub struct EgressPolicy;

impl Strategy for EgressPolicy {
    fn validate(&self, object: &Value) -> Vec<FieldError> {
        skep_pools::EgressPolicy::parse(object).err().unwrap_or_default()
    }

    fn columns(&self) -> &[Column] {
        EGRESS_COLUMNS
    }
}

const EGRESS_COLUMNS: &[Column] = &[
    NAME,
    string(
        "Addresses",
        "The addresses that the pods get.",
        Field("/spec/addresses", |list| list_cell(list, "<unset>")),
    ),
    string("To", "The destinations.", Field("/spec/to", |list| list_cell(list, "<all>"))),
    AGE,
    string(
        "Namespace Selector",
        "Labels of the namespaces.",
        Field("/spec/namespaceSelector", selector_text),
    )
    .wide(),
    string("Pod Selector", "Labels of the pods.", Field("/spec/podSelector", selector_text)).wide(),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::now;
    use serde_json::json;
    use skep_api::schema::FieldValidation;

    #[test]
    fn the_schemas_have_all_fields_that_are_parsed() {
        let selector = json!({"matchLabels": {"rack": "a"}});
        let pool = json!({"addresses": ["fd00::/64"], "autoAssign": false, "namespaces": ["d"], "nodeSelector": selector,
            "interfaces": ["eth1"], "announce": ["Layer2", "BGP"], "communities": ["1:2"]});
        let peer = json!({"address": "10.0.0.1", "port": 1179, "peerAS": 65000, "localAS": 4_200_000_000_u32,
            "nodeSelector": selector, "sourceAddress": "10.0.0.2", "passwordKey": "a", "holdTimeSeconds": 3,
            "gracefulRestartSeconds": 0, "communities": ["1:2"], "announcePodCIDRs": true,
            "noSNAT": ["10.0.0.0/8"], "addressPools": ["a"], "announceAPIAddress": false});
        let egress = json!({"namespaceSelector": selector, "podSelector": selector, "to": ["10.0.0.0/8"],
            "except": ["10.1.0.0/16"], "addresses": ["192.0.2.1"], "nodeName": "n1"});
        let table = crate::table();
        for (plural, spec, cells) in [
            (
                "addresspools",
                pool,
                json!(["a", "fd00::/64", 0, "<unknown>", "60s", false, "Layer2,BGP", "rack=a"]),
            ),
            ("egresspolicies", egress, json!(["a", "192.0.2.1", "10.0.0.0/8", "60s", "rack=a", "rack=a"])),
            ("bgppeers", peer, json!(["a", "10.0.0.1", 65000, 4_200_000_000_u32, "60s", "rack=a"])),
        ] {
            let row = table.get(skep_pools::GROUP, skep_pools::VERSION, plural).unwrap();
            let mut object = json!({"apiVersion": "network.skep.dev/v1", "kind": &*row.gvk.kind, "spec": spec,
                "metadata": {"name": "a", "creationTimestamp": "2026-05-01T11:59:00Z"}});
            row.check(&mut object, &[], FieldValidation::Strict).unwrap();
            assert_eq!(object["spec"], spec);
            assert_eq!(row.strategy.validate(&object), []);
            assert_eq!(Value::from(row.strategy.cells(&object, now())), cells);
            assert_ne!(row.strategy.validate(&json!({"spec": {}})), []);
        }
    }
}
