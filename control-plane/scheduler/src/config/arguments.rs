//! The arguments of plugins (`pluginConfig`).

use super::{decode, within};
use crate::core::model::{Spread, preferred_node_terms};
use crate::core::plugins::score::Strategy;
use crate::core::profile::Profile;
use serde::Deserialize;
use serde_json::{Value, json};
use skep_object::LabelSelector;
use skep_object::scheduling::RequiredNodeAffinity;
use skep_object::selector::{NodeTerm, is_qualified_name};

/// Applies the arguments of one plugin.
pub(super) fn apply(plugin: &str, mut arguments: Value, profile: &mut Profile) -> Result<(), String> {
    if let Some(fields) = arguments.as_object_mut() {
        for (field, expected) in
            [("apiVersion", super::API_VERSION.to_owned()), ("kind", format!("{plugin}Args"))]
        {
            if fields.remove(field).is_some_and(|given| given != *expected) {
                return Err(format!("{field} must be {expected}"));
            }
        }
    }
    match plugin {
        "NodeResourcesFit" => decode::<Fit>(&arguments)?.apply(profile),
        "NodeResourcesBalancedAllocation" => decode::<Balanced>(&arguments)?.apply(profile),
        "PodTopologySpread" => decode::<TopologySpread>(&arguments)?.apply(profile),
        "InterPodAffinity" => decode::<PodAffinity>(&arguments)?.apply(profile),
        "NodeAffinity" => decode::<NodeAffinity>(&arguments)?.apply(profile),
        _ => Err("Skep takes no arguments for this plugin".to_owned()),
    }
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Fit {
    ignored_resources: Vec<String>,
    ignored_resource_groups: Vec<String>,
    scoring_strategy: Option<ScoringStrategy>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct ScoringStrategy {
    #[serde(rename = "type")]
    kind: StrategyKind,
    #[serde(default)]
    resources: Vec<Resource>,
    requested_to_capacity_ratio: Option<Ratio>,
}

#[derive(Deserialize)]
enum StrategyKind {
    LeastAllocated,
    MostAllocated,
    RequestedToCapacityRatio,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Resource {
    name: String,
    #[serde(default)]
    weight: i64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Ratio {
    shape: Vec<Point>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Point {
    utilization: i64,
    score: i64,
}

/// Names and weights; a missing weight is 1.
fn weighted(resources: Vec<Resource>, max_weight: i64) -> Result<Vec<(String, i64)>, String> {
    let mut all: Vec<(String, i64)> = Vec::new();
    for Resource { name, weight } in resources {
        if !is_qualified_name(&name) || all.iter().any(|(earlier, _)| *earlier == name) {
            return Err(format!("resources: {name:?} is repeated, or is not the name of a resource"));
        }
        let weight =
            within(&format!("the weight of {name}"), if weight == 0 { 1 } else { weight }, 1..=max_weight)?;
        all.push((name, weight));
    }
    Ok(all)
}

impl Fit {
    fn apply(self, profile: &mut Profile) -> Result<(), String> {
        if let Some(name) = self.ignored_resources.iter().find(|name| !is_qualified_name(name)) {
            return Err(format!("ignoredResources: {name:?} is not the name of a resource"));
        }
        if let Some(group) = self.ignored_resource_groups.iter().find(|group| group.contains('/')) {
            return Err(format!("ignoredResourceGroups: {group:?} must be a domain, without a slash"));
        }
        (profile.ignored, profile.ignored_groups) = (self.ignored_resources, self.ignored_resource_groups);
        let Some(strategy) = self.scoring_strategy else { return Ok(()) };
        if !strategy.resources.is_empty() {
            profile.scored = weighted(strategy.resources, 100)?;
        }
        profile.strategy = match (strategy.kind, strategy.requested_to_capacity_ratio) {
            (StrategyKind::LeastAllocated, None) => Strategy::LeastAllocated,
            (StrategyKind::MostAllocated, None) => Strategy::MostAllocated,
            (StrategyKind::RequestedToCapacityRatio, Some(ratio)) => ratio.strategy()?,
            _ => {
                return Err("requestedToCapacityRatio and the type RequestedToCapacityRatio need each other"
                    .to_owned());
            }
        };
        Ok(())
    }
}

impl Ratio {
    fn strategy(self) -> Result<Strategy, String> {
        if self.shape.is_empty() || !self.shape.is_sorted_by(|a, b| a.utilization < b.utilization) {
            return Err("shape must have points with increasing utilization".to_owned());
        }
        let point = |Point { utilization, score }| -> Result<(i64, i64), String> {
            Ok((within("utilization", utilization, 0..=100)?, 10 * within("score", score, 0..=10)?))
        };
        self.shape.into_iter().map(point).collect::<Result<_, _>>().map(Strategy::Shape)
    }
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Balanced {
    resources: Vec<Resource>,
}

impl Balanced {
    fn apply(self, profile: &mut Profile) -> Result<(), String> {
        if !self.resources.is_empty() {
            profile.balanced = weighted(self.resources, 1)?.into_iter().map(|(name, _)| name).collect();
        }
        Ok(())
    }
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct TopologySpread {
    default_constraints: Vec<Constraint>,
    defaulting_type: Defaulting,
}

#[derive(Default, PartialEq, Deserialize)]
enum Defaulting {
    #[default]
    System,
    List,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Constraint {
    max_skew: i64,
    topology_key: String,
    when_unsatisfiable: Unsatisfiable,
    min_domains: Option<usize>,
    node_affinity_policy: Option<Policy>,
    node_taints_policy: Option<Policy>,
}

#[derive(PartialEq, Deserialize)]
enum Unsatisfiable {
    DoNotSchedule,
    ScheduleAnyway,
}

#[derive(PartialEq, Deserialize)]
enum Policy {
    Honor,
    Ignore,
}

impl TopologySpread {
    fn apply(self, profile: &mut Profile) -> Result<(), String> {
        if self.defaulting_type == Defaulting::System && !self.default_constraints.is_empty() {
            return Err("defaultConstraints needs defaultingType: List".to_owned());
        }
        let mut all: Vec<Spread> = Vec::new();
        for constraint in self.default_constraints {
            let (key, hard) =
                (constraint.topology_key, constraint.when_unsatisfiable == Unsatisfiable::DoNotSchedule);
            if !is_qualified_name(&key) || all.iter().any(|one| one.topology_key == key && one.hard == hard) {
                return Err(format!("topologyKey {key:?} is repeated, or is not the name of a label"));
            }
            all.push(Spread {
                max_skew: within("maxSkew", constraint.max_skew, 1..=i32::MAX.into())?,
                topology_key: key,
                hard,
                selector: LabelSelector::default(),
                min_domains: constraint.min_domains,
                honor_affinity: constraint.node_affinity_policy != Some(Policy::Ignore),
                honor_taints: constraint.node_taints_policy == Some(Policy::Honor),
            });
        }
        profile.default_spread = (self.defaulting_type == Defaulting::List).then_some(all);
        Ok(())
    }
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct PodAffinity {
    hard_pod_affinity_weight: Option<i64>,
    ignore_preferred_terms_of_existing_pods: bool,
}

impl PodAffinity {
    fn apply(self, profile: &mut Profile) -> Result<(), String> {
        let weight = self.hard_pod_affinity_weight.unwrap_or(profile.hard_affinity_weight);
        profile.hard_affinity_weight = within("hardPodAffinityWeight", weight, 0..=100)?;
        profile.ignores_existing_preferences = self.ignore_preferred_terms_of_existing_pods;
        Ok(())
    }
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct NodeAffinity {
    added_affinity: Option<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct AddedAffinity {
    required_during_scheduling_ignored_during_execution: Option<NodeSelector>,
    preferred_during_scheduling_ignored_during_execution: Vec<Preferred>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct NodeSelector {
    node_selector_terms: Vec<Value>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Preferred {
    weight: i64,
    preference: Value,
}

impl NodeAffinity {
    fn apply(self, profile: &mut Profile) -> Result<(), String> {
        let Some(tree) = self.added_affinity else { return Ok(()) };
        let added: AddedAffinity = decode(&tree)?;
        for Preferred { weight, preference } in &added.preferred_during_scheduling_ignored_during_execution {
            within("weight", *weight, 1..=100)?;
            check_term(preference)?;
        }
        let required = added.required_during_scheduling_ignored_during_execution;
        required.iter().flat_map(|selector| &selector.node_selector_terms).try_for_each(check_term)?;
        let spec = json!({"affinity": {"nodeAffinity": tree}});
        profile.added_affinity = RequiredNodeAffinity::from_spec(&spec);
        profile.added_terms = preferred_node_terms(&spec["affinity"]);
        Ok(())
    }
}

/// Refuses a term that would silently match other nodes than its author meant.
fn check_term(term: &Value) -> Result<(), String> {
    let is_requirement = |row: &Value| {
        let is_known = |(field, value): (&String, &Value)| match &**field {
            "values" => value.as_array().is_some_and(|values| values.iter().all(Value::is_string)),
            field => matches!(field, "key" | "operator"),
        };
        let needs_values = row["operator"] == "In" || row["operator"] == "NotIn";
        row.as_object().is_some_and(|row| row.iter().all(is_known))
            && !(needs_values && row["values"][0].is_null())
    };
    let is_list = |(field, rows): (&String, &Value)| {
        matches!(&**field, "matchExpressions" | "matchFields")
            && rows.as_array().is_some_and(|rows| rows.iter().all(is_requirement))
    };
    if term.as_object().is_some_and(|term| term.iter().all(is_list)) && !NodeTerm::from_structure(term).broken
    {
        return Ok(());
    }
    Err(format!("addedAffinity: {term} is not a valid node selector term"))
}
