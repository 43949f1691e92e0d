//! AddressPools and BGPPeers (`network.skep.dev`). Their rules are in [`skep_pools`], since agents need them too.

use super::columns::{age, count, name, some_of};
use serde_json::Value;
use skep_api::table::{self, column, wide};
use skep_api::{Column, Strategy};
use skep_object::FieldError;
use skep_object::validation::{At, Errors, selector};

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

    fn has_generation(&self) -> bool {
        true
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            name(),
            column("Addresses", "string", "The ranges of the pool."),
            column("Assigned", "integer", "The number of addresses that Services have."),
            column("Available", "string", "The number of free addresses."),
            age(),
            wide("Auto-Assign", "boolean", "Whether Services get addresses without asking for them."),
            wide("Announce", "string", "How nodes announce the addresses."),
            nodes(),
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let root = At::root(object);
        let (spec, status) = (root.get("spec"), root.get("status"));
        let list = |field| spec.get(field).texts().map(str::to_owned).collect::<Vec<_>>();
        let available = match status.get("available").int() {
            None => "<unknown>".to_owned(),
            Some(100_000_000..) => ">99999999".to_owned(),
            Some(number) => number.to_string(),
        };
        let announce = list("announce");
        vec![
            table::name(object),
            some_of(&list("addresses")).into(),
            count(&status.get("assigned")),
            available.into(),
            table::age(object, now),
            spec.get("autoAssign").value().cloned().unwrap_or(true.into()),
            if announce.is_empty() { "Layer2".into() } else { some_of(&announce).into() },
            nodes_cell(&spec),
        ]
    }
}

/// BGPPeers.
#[derive(Debug, Default)]
pub struct BgpPeer;

impl Strategy for BgpPeer {
    fn validate(&self, object: &Value) -> Vec<FieldError> {
        skep_pools::BgpPeer::parse(object).err().unwrap_or_default()
    }

    fn has_generation(&self) -> bool {
        true
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            name(),
            column("Address", "string", "The router's address."),
            column("Peer-AS", "integer", "The router's AS number."),
            column("Local-AS", "integer", "The AS number of the nodes."),
            age(),
            nodes(),
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let root = At::root(object);
        let spec = root.get("spec");
        vec![
            table::name(object),
            spec.get("address").text().into(),
            count(&spec.get("peerAS")),
            count(&spec.get("localAS")),
            table::age(object, now),
            nodes_cell(&spec),
        ]
    }
}

fn nodes() -> Column {
    wide("Node Selector", "string", "Labels of the nodes.")
}

fn nodes_cell(spec: &At<'_, '_>) -> Value {
    selector::format(spec.get("nodeSelector").value()).into()
}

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
        let table = crate::table();
        for (plural, spec, cells) in [
            (
                "addresspools",
                pool,
                json!(["a", "fd00::/64", 0, "<unknown>", "60s", false, "Layer2,BGP", "rack=a"]),
            ),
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
