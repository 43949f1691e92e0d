//! `matchLabelKeys` and `mismatchLabelKeys`: the new pod's own labels with these keys are merged into the selectors next to them
//! (`pkg/registry/core/pod/strategy.go`).

use serde_json::{Map, Value, json};
use skep_object::budget::{Room, values};

/// Merges the pod's own labels into the selectors of its topology spread constraints and of its pod affinity.
pub(super) fn join_selectors(pod: &mut Value) {
    let has = |field: &str| pod.get("spec").is_some_and(|spec| spec.get(field).is_some());
    if !has("topologySpreadConstraints") && !has("affinity") {
        return;
    }
    let labels = pod.pointer("/metadata/labels").and_then(Value::as_object).cloned().unwrap_or_default();
    let mut room = Room::new();
    let mut each = |list: Option<&mut Value>, below: &str| {
        for item in list.and_then(Value::as_array_mut).into_iter().flatten() {
            if let Some(term) = item.pointer_mut(below) {
                join(term, &labels, &mut room);
            }
        }
    };
    each(pod.pointer_mut("/spec/topologySpreadConstraints"), "");
    for affinity in ["podAffinity", "podAntiAffinity"] {
        let path =
            |when: &str| format!("/spec/affinity/{affinity}/{when}DuringSchedulingIgnoredDuringExecution");
        each(pod.pointer_mut(&path("preferred")), "/podAffinityTerm");
        each(pod.pointer_mut(&path("required")), "");
    }
}

/// It stops when the expressions fill the room, since such a pod cannot be stored.
fn join(term: &mut Value, labels: &Map<String, Value>, room: &mut Room) {
    // An absent selector selects nothing, whatever the labels are.
    if !term.get("labelSelector").is_some_and(Value::is_object) {
        return;
    }
    let mut joined = Vec::new();
    for (field, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
        let keys = term.get(field).and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str);
        let known = keys.filter_map(|key| Some((key, labels.get(key)?)));
        for (key, value) in known {
            if room.is_exceeded() {
                break;
            }
            let expression = json!({"key": key, "operator": operator, "values": [value]});
            let _ = room.take(values(&expression));
            joined.push(expression);
        }
    }
    let Some(selector) = term.get_mut("labelSelector").and_then(Value::as_object_mut) else { return };
    if joined.is_empty() {
        return;
    }
    match selector.get_mut("matchExpressions").and_then(Value::as_array_mut) {
        Some(list) => list.extend(joined),
        None => drop(selector.insert("matchExpressions".into(), joined.into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn match_label_keys_are_merged_into_the_selector() {
        let term = |selector: Value| json!({"labelSelector": selector, "matchLabelKeys": ["a", "none"]});
        let mut pod = json!({"metadata": {"labels": {"a": "1", "b": "2"}}, "spec": {
            "topologySpreadConstraints": [term(json!({})), term(Value::Null)],
            "affinity": {"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{
                "podAffinityTerm": {"labelSelector": {"matchExpressions": [{"key": "x", "operator": "Exists"}]},
                    "mismatchLabelKeys": ["b"]}}]}}}});
        join_selectors(&mut pod);
        let spread = &pod["spec"]["topologySpreadConstraints"];
        assert_eq!(
            spread[0]["labelSelector"],
            json!({"matchExpressions": [{"key": "a", "operator": "In", "values": ["1"]}]})
        );
        assert_eq!(spread[1]["labelSelector"], Value::Null);
        let terms = "/spec/affinity/podAntiAffinity/preferredDuringSchedulingIgnoredDuringExecution/0/podAffinityTerm";
        let expressions = pod.pointer(terms).unwrap()["labelSelector"]["matchExpressions"].clone();
        assert_eq!(
            expressions,
            json!([{"key": "x", "operator": "Exists"}, {"key": "b", "operator": "NotIn", "values": ["2"]}])
        );
    }
}
