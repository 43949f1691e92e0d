//! Topology hints for Services with the annotation `service.kubernetes.io/topology-mode: Auto` (KEP-2433): each zone gets a share of
//! the endpoints that corresponds to its share of the CPUs, from its own endpoints as far as possible. Pure: no clock or I/O.

use super::plan::{Desired, Slice, identity};
use serde_json::{Value, json};
use skep_object::json::text;
use skep_object::well_known::ZONE;
use skep_object::{Object, well_known};
use skep_views::{Node, View};
use std::collections::{BTreeMap, HashMap};

/// How much more than its share an endpoint may get.
const OVERLOAD: f64 = 0.2;
/// Nodes with these labels do not count.
const EXCLUDED: [&str; 2] = [well_known::CONTROL_PLANE, "node-role.kubernetes.io/master"];

/// What a node contributes to its zone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Capacity {
    pub(super) zone: String,
    /// Allocatable CPUs, in thousandths.
    pub(super) cpu: i64,
}

impl Capacity {
    /// Reads a node; `None` if it does not count, because it is not ready or belongs to the control plane.
    pub(super) fn read(node: &Object) -> Option<Self> {
        let labels = &node.meta().labels;
        let view = Node::of(node);
        if EXCLUDED.iter().any(|label| labels.contains_key(*label)) || !view.is_ready() {
            return None;
        }
        let cpu = view.status.allocatable.get("cpu").copied().unwrap_or(0);
        Some(Capacity { zone: labels.get(ZONE).map(|zone| zone.to_string()).unwrap_or_default(), cpu })
    }
}

/// The zones' shares of all CPUs; `None` if a node lacks its zone or CPUs, or all are in one zone.
pub(super) fn shares<'a>(nodes: impl IntoIterator<Item = &'a Capacity>) -> Option<BTreeMap<String, f64>> {
    let mut zones: BTreeMap<String, i64> = BTreeMap::new();
    for node in nodes {
        if node.zone.is_empty() || node.cpu <= 0 {
            return None;
        }
        *zones.entry(node.zone.clone()).or_insert(0) += node.cpu;
    }
    let total: i64 = zones.values().sum();
    (zones.len() > 1)
        .then(|| zones.into_iter().map(|(zone, cpu)| (zone, cpu as f64 / total as f64)).collect())
}

/// A ready endpoint.
#[derive(Clone, Copy, Debug)]
struct Endpoint<'a> {
    zone: &'a str,
    /// The zone of its present hint, empty if it has none.
    hint: &'a str,
}

/// Position and value of the highest positive number; zero if there is none.
fn most(numbers: &[f64]) -> (usize, f64) {
    let larger = |best: (usize, f64), next: (usize, f64)| if next.1 > best.1 { next } else { best };
    numbers.iter().copied().enumerate().fold((0, 0.0), larger)
}

/// How many endpoints each zone gives to others, and how many it receives.
fn transfers(wanted: &[f64], have: &[usize]) -> (Vec<usize>, Vec<usize>) {
    let mut surplus: Vec<f64> = have.iter().zip(wanted).map(|(have, wanted)| *have as f64 - wanted).collect();
    let mut missing: Vec<f64> = surplus.iter().map(|number| -number).collect();
    let (mut giving, mut receiving) = (vec![0; wanted.len()], vec![0; wanted.len()]);
    loop {
        let ((from, give), (to, receive)) = (most(&surplus), most(&missing));
        if give < 0.5 || receive < 0.5 || (give < 1.0 && receive < 1.0) {
            return (giving, receiving);
        }
        surplus[from] -= 1.0;
        missing[to] -= 1.0;
        giving[from] += 1;
        receiving[to] += 1;
    }
}

/// The zone that each endpoint serves, or why there can be no hints.
fn assign<'a>(shares: &'a BTreeMap<String, f64>, endpoints: &[Endpoint<'a>]) -> Result<Vec<&'a str>, String> {
    let zones: Vec<&str> = shares.keys().map(String::as_str).collect();
    let numbers = format!("({} endpoints, {} zones)", endpoints.len(), zones.len());
    if zones.len() > endpoints.len() {
        return Err(format!("Insufficient number of endpoints {numbers}"));
    }
    let exact: Vec<f64> = shares.values().map(|share| share * endpoints.len() as f64).collect();
    let minimum: Vec<usize> =
        exact.iter().map(|number| (number / (1.0 + OVERLOAD)).ceil() as usize).collect();
    if minimum.iter().sum::<usize>() > endpoints.len() {
        return Err(format!(
            "Unable to allocate minimum required endpoints to each zone without exceeding overload threshold {numbers}"
        ));
    }
    if endpoints.iter().any(|endpoint| endpoint.zone.is_empty()) {
        return Err("One or more endpoints do not have a zone specified".to_owned());
    }
    let position = |zone: &str| zones.iter().position(|name| *name == zone);
    let count = |hints: &[&str]| -> Vec<usize> {
        zones.iter().map(|zone| hints.iter().filter(|hint| *hint == zone).count()).collect()
    };
    // Present hints stay while no zone has too few endpoints, so that few slices change.
    let kept = |endpoint: &Endpoint<'a>| {
        if position(endpoint.hint).is_some() { endpoint.hint } else { endpoint.zone }
    };
    let hints: Vec<&str> = endpoints.iter().map(kept).collect();
    if count(&hints).iter().zip(&minimum).all(|(have, minimum)| have >= minimum) {
        return Ok(hints);
    }
    let mut hints: Vec<&str> = endpoints.iter().map(|endpoint| endpoint.zone).collect();
    let wanted: Vec<f64> =
        exact.iter().zip(&minimum).map(|(exact, least)| exact.max(*least as f64)).collect();
    let (mut giving, mut receiving) = transfers(&wanted, &count(&hints));
    for (hint, endpoint) in hints.iter_mut().zip(endpoints) {
        let Some(from) = position(endpoint.zone).filter(|from| giving[*from] > 0) else { continue };
        let before = position(endpoint.hint).filter(|to| receiving[*to] > 0);
        let Some(to) = before.or_else(|| receiving.iter().position(|number| *number > 0)) else { break };
        giving[from] -= 1;
        receiving[to] -= 1;
        *hint = zones[to];
    }
    Ok(hints)
}

/// Replaces the hints of all endpoints of a family. If there can be none, returns the reason.
pub(super) fn set_hints(
    desired: &mut Desired,
    family: &str,
    slices: &[Slice],
    shares: Option<&BTreeMap<String, f64>>,
) -> Result<(), String> {
    let mut ready: Vec<&mut Value> = Vec::new();
    let groups = desired.iter_mut().filter(|(group, _)| group.0 == family);
    for endpoint in groups.flat_map(|(_, endpoints)| endpoints.values_mut()) {
        if let Some(fields) = endpoint.as_object_mut() {
            fields.remove("hints");
        }
        if endpoint["conditions"]["ready"] == true {
            ready.push(endpoint);
        }
    }
    let shares = shares
        .ok_or("Insufficient Node information: allocatable CPU or zone not specified on one or more nodes")?;
    let listed = slices.iter().filter_map(|slice| slice.tree["endpoints"].as_array()).flatten();
    let present: HashMap<String, String> = listed
        .map(|endpoint| (identity(endpoint), text(endpoint, "/hints/forZones/0/name").to_owned()))
        .collect();
    let zones: Vec<(String, String)> = ready
        .iter()
        .map(|endpoint| {
            (
                text(endpoint, "/zone").to_owned(),
                present.get(&identity(endpoint)).cloned().unwrap_or_default(),
            )
        })
        .collect();
    let endpoints: Vec<Endpoint<'_>> = zones.iter().map(|(zone, hint)| Endpoint { zone, hint }).collect();
    for (endpoint, zone) in ready.into_iter().zip(assign(shares, &endpoints)?) {
        endpoint["hints"] = json!({"forZones": [{"name": zone}]});
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn capacity(zone: &str, cpu: i64) -> Capacity {
        Capacity { zone: zone.into(), cpu }
    }

    /// The zone at a position, if it is one.
    fn at(text: &str, n: usize) -> &str {
        text.get(n..=n).unwrap_or_default().trim()
    }

    /// The zone that each endpoint serves. `zones` has their own ones and `before` the present hints, one letter each.
    fn served(shares: &BTreeMap<String, f64>, zones: &str, before: &str) -> Result<String, String> {
        let endpoints: Vec<Endpoint<'_>> =
            (0..zones.len()).map(|n| Endpoint { zone: at(zones, n), hint: at(before, n) }).collect();
        assign(shares, &endpoints).map(|hints| hints.concat())
    }

    #[test]
    fn zones_need_processors_on_every_node() {
        let equal = shares(&[capacity("a", 2000), capacity("b", 1000), capacity("b", 1000)]).unwrap();
        assert_eq!(equal, BTreeMap::from([("a".to_owned(), 0.5), ("b".to_owned(), 0.5)]));
        assert_eq!(shares(&[capacity("a", 2000), capacity("a", 1000)]), None);
        assert_eq!(shares(&[capacity("a", 2000), capacity("", 1000)]), None);
        assert_eq!(shares(&[capacity("a", 2000), capacity("b", 0)]), None);
    }

    #[test]
    fn endpoints_are_shared_out_by_processors() {
        let equal = shares(&[capacity("a", 1000), capacity("b", 1000)]).unwrap();
        assert_eq!(served(&equal, "aabb", "").unwrap(), "aabb");
        assert_eq!(served(&equal, "aaaa", "").unwrap(), "bbaa");
        assert_eq!(served(&equal, "aaaa", "abab").unwrap(), "abab", "present hints stay");
        assert_eq!(served(&equal, "aaaa", "azzb").unwrap(), "bbaa", "unless a zone has too few endpoints");
        let unequal = shares(&[capacity("a", 3000), capacity("b", 1000)]).unwrap();
        assert_eq!(served(&unequal, "aabb", "").unwrap(), "aaab");
    }

    #[test]
    fn hints_need_enough_endpoints_with_zones() {
        let equal = shares(&[capacity("a", 1000), capacity("b", 1000)]).unwrap();
        assert!(served(&equal, "a", "").unwrap_err().starts_with("Insufficient number of endpoints (1 "));
        assert!(served(&equal, "aab", "").unwrap_err().starts_with("Unable to allocate minimum"));
        assert!(served(&equal, "aab ", "").unwrap_err().starts_with("One or more endpoints"));
    }
}
