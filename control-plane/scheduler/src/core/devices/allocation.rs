//! The devices that a claim gets, as `status.allocation` has them.

use super::extended::ExtendedClaim;
use super::inventory::NodeAccess;
use super::request::{Alternative, ClaimRequest, refers};
use super::search::Selection;
use super::usage::{AllocatedDevice, Amounts};
use serde_json::{Value, json};
use skep_object::json::list;
use skep_views::FromTree;
use skep_views::devices::Rule;
use std::collections::BTreeMap;

/// The field with the ID of a share.
const SHARE: &str = "shareID";

/// The devices for a claim.
#[derive(Clone, Debug, PartialEq)]
pub struct Allocation {
    /// Name of the claim.
    pub claim: String,
    /// Its uid.
    pub uid: Box<str>,
    /// What others cannot have from now on.
    pub devices: Vec<AllocatedDevice>,
    /// The future `status.allocation`.
    pub status: Value,
    /// More if its requests got alternatives that they list earlier.
    pub preference: i64,
    /// What the claim is created from, if it is for extended resources.
    pub extended: Option<ExtendedClaim>,
}

impl Allocation {
    pub(super) fn new(
        claim: &ClaimRequest,
        selected: &[&Selection<'_>],
        node: &str,
        extended: Option<ExtendedClaim>,
    ) -> Self {
        let result = |selection: &&Selection<'_>| {
            let Selection { alternative, device, .. } = **selection;
            let id = &device.id;
            let mut result = json!({
                "request": alternative.name, "driver": &*id.driver, "pool": &*id.pool, "device": &*id.device,
            });
            if alternative.admin_access {
                result["adminAccess"] = true.into();
            }
            if !alternative.declared_tolerations.is_empty() {
                result["tolerations"] = alternative.declared_tolerations.clone().into();
            }
            for field in ["bindingConditions", "bindingFailureConditions"] {
                let conditions = list(&device.entry, field);
                if !conditions.is_empty() {
                    result[field] = conditions.to_vec().into();
                }
            }
            if let Some(share) = &selection.share {
                result[SHARE] = Value::Null;
                if !share.is_empty() {
                    result["consumedCapacity"] = to_json(share);
                }
            }
            result
        };
        let results: Vec<Value> = selected.iter().map(result).collect();
        let mut devices = json!({"results": results});
        let mut chosen: Vec<&Alternative> = selected.iter().map(|selection| selection.alternative).collect();
        chosen.dedup_by(|a, b| a.name == b.name);
        let config = config(claim, &chosen);
        if !config.is_empty() {
            devices["config"] = config.into();
        }
        let mut status = json!({"devices": devices});
        if let Some(selector) = node_selector(selected, node) {
            status["nodeSelector"] = selector;
        }
        let users = selected.iter().filter(|selection| !selection.alternative.admin_access);
        let device = |selection: &&Selection<'_>| AllocatedDevice {
            id: selection.device.id.clone(),
            share: selection.share.as_deref().cloned(),
        };
        Allocation {
            claim: claim.name.clone(),
            uid: claim.uid.clone(),
            devices: users.map(device).collect(),
            status,
            preference: chosen.iter().map(|alternative| alternative.preference).sum(),
            extended,
        }
    }

    /// Adds what a decision does not determine: its time, and the IDs of shares of devices.
    pub fn complete(&mut self, now: Value, new_id: impl Fn() -> String) {
        self.status["allocationTimestamp"] = now;
        let results = self.status.pointer_mut("/devices/results").and_then(Value::as_array_mut);
        for share in results.into_iter().flatten().filter_map(|result| result.get_mut(SHARE)) {
            *share = new_id().into();
        }
    }
}

fn to_json(amounts: &Amounts) -> Value {
    let entries = amounts.iter().map(|(name, amount)| (name.clone(), amount.to_string().into()));
    Value::Object(entries.collect())
}

/// The parameters for the drivers: those of the classes, then those of the claim.
fn config(claim: &ClaimRequest, chosen: &[&Alternative]) -> Vec<Value> {
    let entry = |source: &str, config: &Value, requests: Vec<Value>| {
        let mut entry = config.clone();
        entry["source"] = source.into();
        entry["requests"] = requests.into();
        entry
    };
    let mut classes: BTreeMap<&str, (&[Value], Vec<Value>)> = BTreeMap::new();
    for alternative in chosen {
        let class =
            classes.entry(&alternative.class).or_insert((alternative.class_config.as_slice(), Vec::new()));
        class.1.push(alternative.name.as_str().into());
    }
    let mut all = Vec::new();
    for (config, requests) in classes.into_values() {
        all.extend(config.iter().map(|config| entry("FromClass", config, requests.clone())));
    }
    for config in &claim.config {
        let requests = Rule::from_tree(config).requests;
        if chosen.iter().any(|alternative| refers(&requests, &alternative.name)) {
            all.push(entry("FromClaim", config, requests.iter().map(|name| name.as_str().into()).collect()));
        }
    }
    all
}

/// The nodes that can use all of the devices; none if every node can. Some devices are bound to the chosen node.
fn node_selector(selected: &[&Selection<'_>], node: &str) -> Option<Value> {
    let only = |name: &str| {
        let here = json!({"key": "metadata.name", "operator": "In", "values": [name]});
        Some(json!({"nodeSelectorTerms": [{"matchFields": [here]}]}))
    };
    let mut term = json!({});
    for selection in selected {
        if selection.device.binds_to_node {
            return only(node);
        }
        match &*selection.device.nodes {
            NodeAccess::All => {}
            NodeAccess::Node(name) => return only(name),
            // Slices have a single term.
            NodeAccess::Selected { selector, .. } => {
                for field in ["matchFields", "matchExpressions"] {
                    for requirement in selector.terms.iter().take(1).flat_map(|first| list(first, field)) {
                        let mut known = list(&term, field).to_vec();
                        if !known.contains(requirement) {
                            known.push(requirement.clone());
                            term[field] = known.into();
                        }
                    }
                }
            }
        }
    }
    let is_empty = term.as_object().is_none_or(serde_json::Map::is_empty);
    (!is_empty).then(|| json!({"nodeSelectorTerms": [term]}))
}
