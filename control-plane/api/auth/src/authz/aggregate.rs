//! Aggregated ClusterRoles: their rules are collected from other roles by label (`aggregationRule`).

use serde_json::Value;
use skep_object::{LabelSelector, Object};
use skep_views::{View as _, views};
use std::collections::HashSet;
use std::sync::Arc;

views! {
    struct ClusterRole: View {
        selectors: Option<Box<[Value]>> = "aggregationRule" / "clusterRoleSelectors",
        /// They stay trees, since they are written back.
        rules: Box<[Value]> = "rules",
    }
}

/// The aggregated roles whose rules must be updated, with their new rules: those of all selected roles, sorted by role name,
/// without duplicates. `roles` must be all ClusterRoles, sorted by name.
pub fn outdated(roles: &[Arc<Object>]) -> Vec<(String, Vec<Value>)> {
    let all: Vec<_> = roles.iter().map(|role| (role.meta(), ClusterRole::decode(role))).collect();
    let mut out = Vec::new();
    for (meta, role) in &all {
        let Some(selectors) = &role.selectors else { continue };
        let mut rules: Vec<Value> = Vec::new();
        let mut known: HashSet<&Value> = HashSet::new();
        // A selector with an unknown operator matches nothing.
        for selector in selectors.iter().filter_map(|tree| LabelSelector::from_structure(Some(tree))) {
            let chosen =
                all.iter().filter(|(other, _)| other.name != meta.name && selector.matches(&other.labels));
            for rule in chosen.flat_map(|(_, other)| other.rules.iter()) {
                if known.insert(rule) {
                    rules.push(rule.clone());
                }
            }
        }
        if *role.rules != *rules {
            out.push((meta.name.to_string(), rules));
        }
    }
    out
}
