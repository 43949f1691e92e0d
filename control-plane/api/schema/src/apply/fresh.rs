//! The fields that an object's creator owns, computed directly from the object since no other manager owns any field.

use super::managed::{UNOWNED_METADATA, UNOWNED_TOP};
use super::typed::{
    Index, Kind, Parts, blank, child, element, implicit_value, is_empty, is_map_or_none, parts,
};
use crate::schema::{ListType, Schema};
use serde_json::{Map, Value};

/// The key in `fieldsV1` for the value itself, next to the keys of the fields below it.
const WHOLE: &str = ".";

/// `fieldsV1` of an object's creator without the fields in `reset`. `None` if nothing is owned or a list item has no identity;
/// upstream drops all ownership then.
pub(super) fn fields(schema: Schema<'_>, new: &Value, reset: &[&str]) -> Option<Value> {
    let mut owned = owned(Some(schema), Some(&blank(schema)), new)?.below;
    for path in reset {
        forget(&mut owned, path);
    }
    if let Some(Value::Object(metadata)) = owned.get_mut("f:metadata") {
        UNOWNED_METADATA.iter().for_each(|name| disown(metadata, name));
        // Metadata without any owned field is not owned itself.
        if metadata.keys().all(|key| key == WHOLE) {
            metadata.clear();
        }
    }
    UNOWNED_TOP.iter().for_each(|name| disown(&mut owned, name));
    (!owned.is_empty()).then_some(Value::Object(owned))
}

fn key(name: &str) -> String {
    ["f:", name].concat()
}

/// Removes a field but not the fields below it.
fn disown(fields: &mut Map<String, Value>, name: &str) {
    let key = key(name);
    match fields.get_mut(&key) {
        Some(Value::Object(below)) if !below.is_empty() => drop(below.remove(WHOLE)),
        _ => drop(fields.remove(&key)),
    }
}

/// Removes the field at a dotted path with everything below it.
fn forget(fields: &mut Map<String, Value>, path: &str) {
    let Some((first, rest)) = path.split_once('.') else {
        fields.remove(&key(path));
        return;
    };
    let key = key(first);
    let Some(Value::Object(below)) = fields.get_mut(&key).filter(|below| !is_empty(Some(below))) else {
        return;
    };
    forget(below, rest);
    if below.is_empty() {
        fields.remove(&key);
    } else if below.keys().all(|key| key == WHOLE) {
        below.clear();
    }
}

/// The ownership of a value.
#[derive(Default)]
struct Owned {
    /// Whether the value itself is owned.
    member: bool,
    /// Its owned parts in `fieldsV1` format.
    below: Map<String, Value>,
}

impl Owned {
    fn member() -> Self {
        Owned { member: true, below: Map::new() }
    }

    fn put(mut self, name: String, parts: &mut Map<String, Value>) {
        if self.below.is_empty() && !self.member {
            return;
        }
        if self.member && !self.below.is_empty() {
            self.below.insert(WHOLE.into(), Value::Object(Map::new()));
        }
        parts.insert(name, Value::Object(self.below));
    }
}

/// The ownership of a value that replaces `before`; `None` if a list item has no identity.
fn owned(kind: Kind<'_>, before: Option<&Value>, value: &Value) -> Option<Owned> {
    if before == Some(value) {
        return Some(Owned::default());
    }
    let nothing = is_empty(before) && is_empty(Some(value));
    let below = match (parts(kind), value) {
        _ if nothing => return Some(Owned::member()),
        (Parts::Fields, Value::Object(map)) if is_map_or_none(before) => owned_fields(kind, before, map)?,
        (Parts::Fields, Value::Null) if is_map_or_none(before) => Map::new(),
        (Parts::Items(list), _) => owned_items(list, kind, before, value)?,
        _ => return Some(Owned::member()),
    };
    Some(Owned { member: before.is_none(), below })
}

fn owned_fields(
    kind: Kind<'_>,
    before: Option<&Value>,
    map: &Map<String, Value>,
) -> Option<Map<String, Value>> {
    let mut below = Map::new();
    for (name, value) in map {
        let was = before.and_then(|before| before.get(name).or_else(|| implicit_value(kind, name)));
        owned(child(kind, name), was, value)?.put(key(name), &mut below);
    }
    Some(below)
}

fn owned_items(
    list: &ListType,
    kind: Kind<'_>,
    before: Option<&Value>,
    value: &Value,
) -> Option<Map<String, Value>> {
    let item = element(kind);
    let (before, after) = (Index::of(list, item, before)?, Index::of(list, item, Some(value))?);
    let mut below = Map::new();
    for identity in &after.order {
        let owned = match (before.group(identity), after.group(identity)) {
            (was, [is]) if was.len() < 2 => owned(item, was.first().copied(), is)?,
            (was, is) if was == is => Owned::default(),
            _ => Owned::member(),
        };
        owned.put(identity.wire(), &mut below);
    }
    Some(below)
}

#[cfg(test)]
mod tests {
    use super::super::managed::{Managed, UNOWNED, Writer, track};
    use super::super::typed::compare;
    use super::super::versions::OneVersion;
    use super::*;
    use crate::schema::Schemas;
    use serde_json::json;
    use skep_testing::Random;

    /// The same result by way of field sets, as for existing objects.
    fn by_sets(schema: Schema<'_>, new: &Value, reset: &[&str]) -> Option<Value> {
        let found = compare(schema, &blank(schema), new);
        if found.unkeyed {
            return None;
        }
        let mut touched = found.touched;
        reset.iter().for_each(|path| touched.forget(path));
        touched.subtract(&UNOWNED);
        (!touched.is_empty()).then(|| touched.encode())
    }

    /// A random value of a kind, sometimes of a wrong one.
    fn any_value(random: &mut Random, kind: Kind<'_>, depth: usize) -> Value {
        let odd = random.below(24_usize);
        if odd < 4 || depth == 0 {
            return [Value::Null, json!({}), json!([]), json!("x")][odd % 4].clone();
        }
        if let Some(structure) = kind.and_then(|kind| kind.structure()) {
            let fields =
                structure.fields.iter().filter(|field| keeps(random, &field.name)).collect::<Vec<_>>();
            let named = fields.iter().map(|field| {
                let name = field.name.to_string();
                let value = any_value(random, child(kind, &name), depth - 1);
                (name, value)
            });
            return Value::Object(named.collect());
        }
        match parts(kind) {
            Parts::Fields => {
                let keys = (0..random.below(3)).map(|at| format!("k{at}")).collect::<Vec<_>>();
                let named = keys.into_iter().map(|key| {
                    let value = any_value(random, child(kind, &key), depth - 1);
                    (key, value)
                });
                Value::Object(named.collect())
            }
            Parts::Items(_) => {
                let items = 0..random.below(4);
                Value::Array(items.map(|_| any_value(random, element(kind), depth - 1)).collect())
            }
            Parts::None => {
                [json!("a"), json!("b"), json!(1), json!([1]), json!({"z": 1})][random.below(5)].clone()
            }
        }
    }

    /// Keeps a third of the fields, and most identifying ones.
    fn keeps(random: &mut Random, name: &str) -> bool {
        let most = ["name", "metadata", "spec", "containers", "ports", "containerPort", "template"];
        let third = random.below(3) == 0;
        third || (most.contains(&name) && random.below(8) > 0)
    }

    #[test]
    fn updates_that_decode_some_entries_equal_those_that_decode_all() {
        let schema = Schemas::builtin().get("io.k8s.api.core.v1.Service").unwrap();
        let (mut random, mut live, mut shared) = (Random::new(3), None::<Value>, 0);
        for round in 0..1_500 {
            let mut new = live.clone().unwrap_or(json!({"metadata": {}, "spec": {}, "status": {}}));
            let (part, name) = [
                ("metadata", "labels"),
                ("metadata", "finalizers"),
                ("spec", "ports"),
                ("spec", "selector"),
                ("spec", "type"),
                ("status", "loadBalancer"),
            ][random.below(6)];
            new[part][name] = any_value(&mut random, child(child(Some(schema), part), name), 3);
            let (manager, now) = (["a", "b", "c", ""][random.below(4)], format!("{:04}", round / 3));
            let subresource = if part == "status" { "status" } else { "" };
            let writer = Writer { manager, api_version: "v1", subresource, reset: &[], now: &now };
            let mut all = Managed::decode(new["metadata"].get("managedFields")).unwrap();
            let tracked = track(schema, live.as_ref(), &mut new, &writer, &OneVersion).unwrap();
            if !all.0.is_empty() {
                shared += usize::from(all.0.len() > 1);
                all.update(schema, live.as_ref(), &new, &writer, &OneVersion).unwrap();
                assert_eq!(tracked, all.encode(), "{live:?} to {new}");
            }
            live = tracked.map(|tracked| {
                new["metadata"]["managedFields"] = tracked;
                new
            });
        }
        assert!(shared > 500, "{shared} objects had several entries");
    }

    #[test]
    fn direct_encoding_equals_that_of_field_sets() {
        let mut random = Random::new(7);
        let mut owned = 0;
        for name in
            ["core.v1.Pod", "apps.v1.Deployment", "core.v1.Service", "core.v1.ConfigMap", "core.v1.Node"]
        {
            let schema = Schemas::builtin().get(&format!("io.k8s.api.{name}")).unwrap();
            for _ in 0..700 {
                let new = any_value(&mut random, Some(schema), 7);
                for reset in [
                    &["status"][..],
                    &["spec", "metadata.labels"],
                    &["metadata.finalizers", "spec.template.spec"],
                ] {
                    let direct = fields(schema, &new, reset);
                    owned += usize::from(direct.is_some());
                    assert_eq!(direct, by_sets(schema, &new, reset), "{name} {new}");
                }
            }
        }
        assert!(owned > 4_000, "{owned} of 10,500 objects own anything");
    }
}
