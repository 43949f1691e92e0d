//! Privilege escalation checks: which of the rules that a user wants to grant they do not hold themselves.

use super::rbac::Rule;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

/// Group, resource and, where the rule is limited to one, name.
type RuleTarget = (Box<str>, Box<str>, Option<Box<str>>);

/// Maximum work of a check, in compared names. A rule stands for the product of its lists.
const STEPS_MAX: usize = 50_000_000;
/// Steps for building a part of a rule, and for each name in one that is reported. The latter limits the message.
const ATOM_STEPS: usize = 100;
const REPORTED_STEPS: usize = 2_000;

/// The steps for comparing with each name of a rule. Long names count several times.
fn steps(rule: &Rule) -> usize {
    let lists =
        [&rule.api_groups, &rule.resources, &rule.resource_names, &rule.non_resource_urls, &rule.verbs];
    lists.into_iter().flatten().map(|name| 1 + name.len() / 32).sum::<usize>().max(1)
}

/// The parts of `requested` that no rule of `own` covers: one line per resource or path, sorted, in upstream's format. If the check
/// reaches its limit, the last line says so.
pub fn missing(own: &[Rule], requested: &[Rule]) -> Vec<String> {
    let mut lines = BTreeSet::new();
    let mut resources: BTreeMap<RuleTarget, Rule> = BTreeMap::new();
    let own: Vec<(&Rule, usize)> = own.iter().map(|rule| (rule, steps(rule))).collect();
    let left = Cell::new(STEPS_MAX);
    let spend = |steps: usize| {
        left.set(left.get().saturating_sub(steps));
        left.get() > 0
    };
    let is_held = |rule: &Rule, factor: usize| {
        own.iter()
            .take_while(|(_, steps)| spend(steps.saturating_mul(factor)))
            .any(|(own, _)| covers(own, rule))
    };
    // Most rules are covered by a single one, and need not be split.
    let split =
        requested.iter().filter(|rule| !rule.non_resource_urls.is_empty() || !is_held(rule, steps(rule)));
    for atom in split.flat_map(atoms) {
        if spend(ATOM_STEPS + steps(&atom)) && is_held(&atom, 1) {
            continue;
        }
        if !spend(REPORTED_STEPS * steps(&atom)) {
            break;
        }
        match (atom.api_groups.first(), atom.resources.first()) {
            (Some(group), Some(resource)) => {
                let key = (group.clone(), resource.clone(), atom.resource_names.first().cloned());
                match resources.get_mut(&key) {
                    Some(rule) => rule.verbs.extend(atom.verbs),
                    None => drop(resources.insert(key, atom)),
                }
            }
            _ => drop(lines.insert(compact(&atom))),
        }
    }
    lines.extend(resources.values().map(compact));
    let limit = (left.get() == 0).then(|| {
        format!("the check ended at its limit of {STEPS_MAX} comparisons: grant fewer combinations, or get the permission escalate or bind")
    });
    lines.into_iter().chain(limit).collect()
}

/// Splits a rule into rules with one verb and one resource and name, or one path.
fn atoms(rule: &Rule) -> impl Iterator<Item = Rule> {
    let Rule { api_groups, resources, resource_names, non_resource_urls, verbs } = rule;
    let counts = [resource_names.len().max(1), verbs.len(), resources.len(), api_groups.len()];
    let one = |list: &[Box<str>], at: usize| -> Vec<Box<str>> { list.get(at).cloned().into_iter().collect() };
    let of_resources = (0..counts.into_iter().fold(1, usize::saturating_mul)).map(move |mut number| {
        let [name, verb, resource, group] = counts.map(|count| {
            let at = number % count;
            number /= count;
            at
        });
        Rule {
            api_groups: one(api_groups, group),
            resources: one(resources, resource),
            verbs: one(verbs, verb),
            resource_names: one(resource_names, name),
            ..Rule::default()
        }
    });
    let of_paths = (0..non_resource_urls.len().saturating_mul(verbs.len())).map(move |number| Rule {
        non_resource_urls: one(non_resource_urls, number / verbs.len()),
        verbs: one(verbs, number % verbs.len()),
        ..Rule::default()
    });
    of_resources.chain(of_paths)
}

/// Whether a rule covers all of another.
fn covers(own: &Rule, atom: &Rule) -> bool {
    let within = |have: &[Box<str>], requested: &[Box<str>]| {
        have.iter().any(|h| **h == *"*") || requested.iter().all(|w| have.contains(w))
    };
    let resource = |requested: &str| {
        let star = |(_, sub): (&str, &str)| own.resources.iter().any(|r| r.strip_prefix("*/") == Some(sub));
        own.resources.iter().any(|r| **r == *"*" || **r == *requested)
            || requested.split_once('/').is_some_and(star)
    };
    let url = |requested: &str| {
        own.non_resource_urls.iter().any(|u| {
            **u == *requested || (u.ends_with('*') && requested.starts_with(u.trim_end_matches('*')))
        })
    };
    let named = own.resource_names.is_empty()
        || (!atom.resource_names.is_empty()
            && atom.resource_names.iter().all(|name| own.resource_names.contains(name)));
    within(&own.verbs, &atom.verbs)
        && within(&own.api_groups, &atom.api_groups)
        && atom.resources.iter().all(|r| resource(r))
        && atom.non_resource_urls.iter().all(|u| url(u))
        && named
}

/// `{APIGroups:["apps"], Resources:["deployments"], Verbs:["get" "list"]}`.
fn compact(rule: &Rule) -> String {
    let parts = [
        ("APIGroups", &rule.api_groups),
        ("Resources", &rule.resources),
        ("NonResourceURLs", &rule.non_resource_urls),
        ("ResourceNames", &rule.resource_names),
        ("Verbs", &rule.verbs),
    ];
    let formatted = parts.iter().filter(|(_, list)| !list.is_empty()).map(|(name, list)| {
        let list: Vec<String> = list.iter().map(|text| format!("{text:?}")).collect();
        format!("{name}:[{}]", list.join(" "))
    });
    format!("{{{}}}", formatted.collect::<Vec<_>>().join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn rules(value: Value) -> Vec<Rule> {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn held_rules_can_be_granted() {
        let own = rules(json!([
            {"apiGroups": ["", "apps"], "resources": ["pods", "deployments", "*/scale"], "verbs": ["get", "list"]},
            {"apiGroups": [""], "resources": ["secrets"], "resourceNames": ["a", "b"], "verbs": ["*"]},
            {"nonResourceURLs": ["/logs/*"], "verbs": ["get"]},
        ]));
        for given in [
            json!([{"apiGroups": ["apps"], "resources": ["deployments", "deployments/scale"], "verbs": ["list"]}]),
            json!([{"apiGroups": [""], "resources": ["pods"], "resourceNames": ["x"], "verbs": ["get"]}]),
            json!([{"apiGroups": [""], "resources": ["secrets"], "resourceNames": ["b"], "verbs": ["delete"]}]),
            json!([{"nonResourceURLs": ["/logs/a", "/logs/*"], "verbs": ["get"]}]),
            json!([]),
        ] {
            assert_eq!(missing(&own, &rules(given.clone())), Vec::<String>::new(), "{given}");
        }
        assert_eq!(missing(&Rule::everything(), &own), Vec::<String>::new());
    }

    #[test]
    fn missing_rules_are_grouped_by_resource() {
        let own = rules(json!([
            {"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]},
            {"apiGroups": [""], "resources": ["secrets"], "resourceNames": ["a"], "verbs": ["get"]},
        ]));
        let requested = rules(json!([
            {"apiGroups": [""], "resources": ["pods"], "verbs": ["get", "list", "watch"]},
            {"apiGroups": [""], "resources": ["secrets"], "verbs": ["get"]},
            {"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]},
            {"nonResourceURLs": ["/metrics"], "verbs": ["get"]},
        ]));
        assert_eq!(
            missing(&own, &requested),
            [
                r#"{APIGroups:[""], Resources:["pods"], Verbs:["list" "watch"]}"#,
                r#"{APIGroups:[""], Resources:["secrets"], Verbs:["get"]}"#,
                r#"{APIGroups:["*"], Resources:["*"], Verbs:["*"]}"#,
                r#"{NonResourceURLs:["/metrics"], Verbs:["get"]}"#,
            ]
        );
    }

    #[test]
    fn the_product_of_long_lists_is_not_built() {
        let names: Vec<String> = (0..1000).map(|number| number.to_string()).collect();
        let requested =
            rules(json!([{"apiGroups": names, "resources": names, "resourceNames": names, "verbs": names}]));
        let _meter = skep_allocations::Meter::start(16 << 20);
        assert_eq!(missing(&Rule::everything(), &requested), Vec::<String>::new());
        let lines =
            missing(&rules(json!([{"apiGroups": ["*"], "resources": ["*"], "verbs": ["0"]}])), &requested);
        assert!(lines.last().unwrap().contains("limit of 50000000 comparisons"));
        assert!(lines.concat().len() < 1 << 20);
    }
}
