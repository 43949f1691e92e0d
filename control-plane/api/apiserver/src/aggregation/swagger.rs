//! Merges OpenAPI 2 documents by upstream's rules: of two equal paths the first stays, and a definition that differs from one of the
//! same name gets another name.

use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The sections whose entries are referred to, with the prefix of references.
const SECTIONS: [(&str, &str); 2] = [("definitions", "#/definitions/"), ("parameters", "#/parameters/")];
/// The kinds that a definition stands for. Definitions that differ only in them are the same.
const KINDS: &str = "x-kubernetes-group-version-kind";

fn section<'a>(document: &'a Value, name: &str) -> Option<&'a Map<String, Value>> {
    document.get(name).and_then(Value::as_object)
}

/// Collects the references in a tree.
fn references<'a>(tree: &'a Value, found: &mut Vec<&'a str>) {
    match tree {
        Value::Array(list) => list.iter().for_each(|value| references(value, found)),
        Value::Object(map) => {
            for (key, value) in map {
                match value {
                    Value::String(reference) if key == "$ref" => found.push(reference),
                    value => references(value, found),
                }
            }
        }
        _ => {}
    }
}

/// All references that the paths of a document need.
fn used(document: &Value) -> BTreeSet<String> {
    let (mut found, mut pending) = (BTreeSet::new(), Vec::new());
    if let Some(paths) = document.get("paths") {
        references(paths, &mut pending);
    }
    while let Some(reference) = pending.pop() {
        if !found.insert(reference.to_owned()) {
            continue;
        }
        let target = reference.strip_prefix('#').and_then(|pointer| document.pointer(pointer));
        if let Some(target) = target {
            references(target, &mut pending);
        }
    }
    found
}

/// Removes the other paths, and the definitions that only they need.
pub(super) fn retain_paths(document: &mut Value, keep: impl Fn(&str) -> bool) {
    let before = used(document);
    if let Some(paths) = document.get_mut("paths").and_then(Value::as_object_mut) {
        paths.retain(|path, _| keep(path));
    }
    let after = used(document);
    if let Some(definitions) = document.get_mut("definitions").and_then(Value::as_object_mut) {
        definitions.retain(|name, _| {
            let reference = format!("#/definitions/{name}");
            after.contains(&reference) || !before.contains(&reference)
        });
    }
}

/// Whether two definitions are equal except for their kinds.
fn same(one: &Value, other: &Value) -> bool {
    let (Value::Object(one), Value::Object(other)) = (one, other) else { return one == other };
    let len = |map: &Map<String, Value>| map.len() - usize::from(map.contains_key(KINDS));
    len(one) == len(other) && one.iter().all(|(key, value)| key == KINDS || other.get(key) == Some(value))
}

/// New names for the entries of `new` that differ from those of the same name in `old`.
fn renames(old: &Map<String, Value>, new: &Map<String, Value>) -> BTreeMap<String, String> {
    let mut renames = BTreeMap::new();
    let mut taken = BTreeSet::new();
    for (name, value) in new {
        if old.get(name).is_none_or(|known| same(known, value)) {
            continue;
        }
        let mut number = 2;
        let free = loop {
            let candidate = format!("{name}_v{number}");
            let is_usable = match old.get(&candidate) {
                Some(known) => same(known, value),
                None => !new.contains_key(&candidate) && !taken.contains(&candidate),
            };
            if is_usable {
                break candidate;
            }
            number += 1;
        };
        taken.insert(free.clone());
        renames.insert(name.clone(), free);
    }
    renames
}

/// Changes the references to renamed entries.
fn redirect(tree: &mut Value, prefix: &str, renames: &BTreeMap<String, String>) {
    match tree {
        Value::Array(list) => list.iter_mut().for_each(|value| redirect(value, prefix, renames)),
        Value::Object(map) => {
            for (key, value) in map.iter_mut() {
                match value {
                    Value::String(reference) if key == "$ref" => {
                        let new = reference.strip_prefix(prefix).and_then(|name| renames.get(name));
                        if let Some(new) = new {
                            *reference = format!("{prefix}{new}");
                        }
                    }
                    value => redirect(value, prefix, renames),
                }
            }
        }
        _ => {}
    }
}

/// Adds the kinds of a definition to an equal one.
fn add_kinds(known: &mut Value, new: &Value) {
    let Some(more) = new.get(KINDS).and_then(Value::as_array) else { return };
    let Some(known) = known.as_object_mut() else { return };
    let kinds = known.entry(KINDS).or_insert_with(|| json!([]));
    let Some(kinds) = kinds.as_array_mut() else { return };
    let count = kinds.len();
    for kind in more {
        if !kinds.contains(kind) {
            kinds.push(kind.clone());
        }
    }
    if kinds.len() > count {
        let text =
            |kind: &Value, key: &str| kind.get(key).and_then(Value::as_str).unwrap_or_default().to_owned();
        kinds.sort_by_cached_key(|kind| {
            format!("{}/{}.{}", text(kind, "group"), text(kind, "version"), text(kind, "kind"))
        });
    }
}

/// Adds the paths of `new` that `document` lacks, and the definitions and parameters that they need.
pub(super) fn merge(document: &mut Value, mut new: Value) {
    let Some(paths) = section(&new, "paths") else { return };
    let known = section(document, "paths");
    let is_known = |path: &str| known.is_some_and(|known| known.contains_key(path));
    let conflicts = paths.keys().filter(|path| is_known(path)).count();
    if conflicts == paths.len() {
        return;
    }
    if conflicts > 0 {
        retain_paths(&mut new, |path| !is_known(path));
    }
    let empty = Map::new();
    for (name, prefix) in SECTIONS {
        let (old, own) = (section(document, name), section(&new, name));
        let renames = renames(old.unwrap_or(&empty), own.unwrap_or(&empty));
        if renames.is_empty() {
            continue;
        }
        redirect(&mut new, prefix, &renames);
        if let Some(entries) = new.get_mut(name).and_then(Value::as_object_mut) {
            let renamed = std::mem::take(entries).into_iter();
            *entries =
                renamed.map(|(name, value)| (renames.get(&name).cloned().unwrap_or(name), value)).collect();
        }
    }
    let (Some(document), Value::Object(mut new)) = (document.as_object_mut(), new) else { return };
    for name in ["paths", "definitions", "parameters"] {
        let Some(Value::Object(entries)) = new.remove(name) else { continue };
        let all = document.entry(name).or_insert_with(|| json!({}));
        let Some(all) = all.as_object_mut() else { continue };
        for (key, value) in entries {
            match all.get_mut(&key) {
                Some(known) => add_kinds(known, &value),
                None => drop(all.insert(key, value)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(definition: &str) -> Value {
        json!({"get": {"responses": {"200": {"schema": {"$ref": format!("#/definitions/{definition}")}}}}})
    }

    fn kinds(group: &str) -> Value {
        json!([{"group": group, "version": "v1", "kind": "DeleteOptions"}])
    }

    #[test]
    fn definitions_of_removed_paths_are_removed() {
        let mut document = json!({
            "paths": {"/apis/g/v1/a": path("A"), "/apis/g/v2/b": path("B")},
            "definitions": {
                "A": {"properties": {"meta": {"$ref": "#/definitions/Meta"}}}, "B": {"items": {"$ref": "#/definitions/Only"}},
                "Meta": {"type": "object"}, "Only": {"type": "object"}, "Unused": {"type": "object"},
            },
        });
        retain_paths(&mut document, |path| path.starts_with("/apis/g/v1/"));
        let left: Vec<&String> = document["definitions"].as_object().unwrap().keys().collect();
        assert_eq!(left, ["A", "Meta", "Unused"]);
        assert_eq!(document["paths"].as_object().unwrap().len(), 1);
    }

    #[test]
    fn different_definitions_of_one_name_are_both_kept() {
        let mut document = json!({
            "paths": {"/api/v1/x": path("Meta")},
            "definitions": {"Meta": {"type": "object"}, "Options": {"type": "object", KINDS: kinds("b")}},
        });
        let new = |kind: &str, group: &str| {
            json!({
                "paths": {format!("/apis/{group}"): path("A"), "/api/v1/x": path("Lost")},
                "definitions": {
                    "A": {"properties": {"meta": {"$ref": "#/definitions/Meta"}, "o": {"$ref": "#/definitions/Options"}}},
                    "Meta": {"type": kind}, "Options": {"type": "object", KINDS: kinds(group)}, "Lost": {"type": "string"},
                },
            })
        };
        merge(&mut document, new("string", "a"));
        assert_eq!(document["paths"]["/api/v1/x"], path("Meta"), "the first path stays");
        assert_eq!(document["definitions"]["Meta"]["type"], "object");
        assert_eq!(document["definitions"]["Meta_v2"]["type"], "string");
        assert_eq!(document["definitions"]["A"]["properties"]["meta"]["$ref"], "#/definitions/Meta_v2");
        assert_eq!(document["definitions"].get("Lost"), None);
        let groups: Vec<&Value> = document["definitions"]["Options"][KINDS]
            .as_array()
            .unwrap()
            .iter()
            .map(|kind| &kind["group"])
            .collect();
        assert_eq!(groups, ["a", "b"]);

        // An equal definition is used again, another one gets the next number. References are compared before they change, so `A`
        // is another one.
        merge(&mut document, new("string", "c"));
        assert_eq!(document["definitions"].get("Meta_v3"), None);
        assert_eq!(document["paths"]["/apis/c"], path("A_v2"));
        merge(&mut document, new("number", "d"));
        assert_eq!(document["definitions"]["Meta_v3"]["type"], "number");
    }
}
