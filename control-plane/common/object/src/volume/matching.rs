//! Which volumes match a claim (`pkg/volume/util.FindMatchingVolume`), shared by the volume controller and the scheduler.

use super::class_of;
use crate::json::text;
use crate::meta::Meta;
use crate::quantity::Quantity;
use crate::selector::{LabelSelector, NodeTerm};
use crate::validation::resources::quantity;
use serde_json::Value;
use std::collections::BTreeMap;

/// Name and labels of a node, for node affinity.
#[derive(Clone, Copy, Debug)]
pub struct NodeRef<'a> {
    /// Its name.
    pub name: &'a str,
    /// Its labels.
    pub labels: &'a BTreeMap<Box<str>, Box<str>>,
}

fn modes(tree: &Value) -> impl Iterator<Item = &str> {
    let list = tree.pointer("/spec/accessModes").and_then(Value::as_array);
    list.into_iter().flatten().filter_map(Value::as_str)
}

fn size(tree: &Value, pointer: &str) -> Quantity {
    quantity(tree.pointer(pointer)).unwrap_or(Quantity::ZERO)
}

/// The mode of a volume, or the one that a claim requests: `Filesystem` or `Block`.
pub fn volume_mode(tree: &Value) -> &str {
    match text(tree, "/spec/volumeMode") {
        "" => "Filesystem",
        mode => mode,
    }
}

/// Whether the volume is reserved for this claim (`claimRef`).
pub fn is_reserved_for(volume: &Value, claim: &Value) -> bool {
    let part = |field: &str| text(volume, &format!("/spec/claimRef/{field}"));
    let own = |field: &str| text(claim, &format!("/metadata/{field}"));
    !part("name").is_empty()
        && part("name") == own("name")
        && part("namespace") == own("namespace")
        && (part("uid").is_empty() || part("uid") == own("uid"))
}

/// Why a volume reserved for a claim cannot be bound to it.
pub fn mismatch(volume: &Value, claim: &Value) -> Option<String> {
    let asked = size(claim, "/spec/resources/requests/storage");
    if size(volume, "/spec/capacity/storage") < asked {
        return Some("requested PV is too small".into());
    }
    if class_of(volume) != class_of(claim) {
        return Some("storageClassName does not match".into());
    }
    if volume_mode(volume) != volume_mode(claim) {
        return Some("incompatible volumeMode".into());
    }
    if !modes(claim).all(|mode| modes(volume).any(|has| has == mode)) {
        return Some("incompatible accessMode".into());
    }
    None
}

/// The terms of the volume's node affinity, one of which must match; `None` without node affinity.
pub fn node_affinity(volume: &Value) -> Option<Vec<NodeTerm>> {
    let terms = volume.pointer("/spec/nodeAffinity/required/nodeSelectorTerms").and_then(Value::as_array);
    terms.map(|terms| terms.iter().map(NodeTerm::from_structure).collect())
}

/// Whether a node matches the volume's node affinity.
pub fn is_accessible(terms: Option<&[NodeTerm]>, node: NodeRef<'_>) -> bool {
    terms.is_none_or(|terms| terms.iter().any(|term| term.matches(node.name, node.labels)))
}

/// The volumes that can be bound to a claim, best first: the reserved one, or else all available ones that satisfy the claim, by
/// size.
pub fn candidates<'v>(claim: &Value, volumes: &'v [Value]) -> Vec<&'v Value> {
    let fits = |volume: &&Value| {
        text(volume, "/metadata/deletionTimestamp").is_empty()
            && size(volume, "/spec/capacity/storage") >= size(claim, "/spec/resources/requests/storage")
            && volume_mode(volume) == volume_mode(claim)
            && modes(claim).all(|mode| modes(volume).any(|has| has == mode))
    };
    if let Some(own) = volumes.iter().filter(|volume| is_reserved_for(volume, claim)).find(fits) {
        return vec![own];
    }
    let selector = claim.pointer("/spec/selector").filter(|s| !s.is_null());
    let selector = selector.map(|selector| LabelSelector::from_structure(Some(selector)));
    let chosen = |volume: &&Value| match &selector {
        None => true,
        Some(None) => false,
        Some(Some(selector)) => {
            let meta: Meta = volume
                .get("metadata")
                .and_then(|metadata| serde_json::from_value(metadata.clone()).ok())
                .unwrap_or_default();
            selector.matches(&meta.labels)
        }
    };
    let available = |volume: &&Value| {
        volume.pointer("/spec/claimRef").is_none_or(Value::is_null)
            && text(volume, "/status/phase") == "Available"
            && class_of(volume) == class_of(claim)
            && text(volume, "/spec/volumeAttributesClassName")
                == text(claim, "/spec/volumeAttributesClassName")
    };
    let mut all: Vec<&Value> = volumes.iter().filter(available).filter(chosen).filter(fits).collect();
    all.sort_by_key(|volume| {
        (size(volume, "/spec/capacity/storage"), text(volume, "/metadata/name").to_owned())
    });
    all
}

/// The best volume for a claim that its first consumer's node can use, if the node is known. With `delayed` binding, a claim
/// without reserved volume waits for the node.
pub fn find_volume<'v>(
    claim: &Value,
    volumes: &'v [Value],
    node: Option<NodeRef<'_>>,
    delayed: bool,
) -> Option<&'v Value> {
    let accessible =
        |volume: &&Value| node.is_none_or(|node| is_accessible(node_affinity(volume).as_deref(), node));
    let found = candidates(claim, volumes).into_iter().find(accessible)?;
    (!delayed || node.is_some() || is_reserved_for(found, claim)).then_some(found)
}
