//! Properties that hold for all schemas and objects, tested with random ones: pruning and defaulting are idempotent, reading is
//! stable, and valid objects stay valid after an unchanged update.

use super::*;
use skep_testing::Random;

const NAMES: &[&str] = &["a", "b", "c", "spec", "status", "kind", "apiVersion", "metadata", "x.y"];

fn any_schema(random: &mut Random, depth: u64, root: bool) -> Value {
    let mut tree = json!({});
    let kinds = ["object", "object", "array", "string", "integer", "number", "boolean", ""];
    let kind = if root { "object" } else { random.pick(if depth == 0 { &kinds[3..] } else { &kinds }) };
    if !kind.is_empty() {
        tree["type"] = kind.into();
    }
    if kind.is_empty() || random.one_in(6) {
        let flag = if kind.is_empty() && random.one_in(2) {
            "x-kubernetes-int-or-string"
        } else {
            "x-kubernetes-preserve-unknown-fields"
        };
        tree[flag] = true.into();
    }
    if !root && random.one_in(4) {
        tree["nullable"] = true.into();
    }
    match kind {
        "object" => {
            if !root && random.one_in(6) {
                tree["x-kubernetes-embedded-resource"] = true.into();
                tree["x-kubernetes-preserve-unknown-fields"] = true.into();
            }
            if !root && random.one_in(3) && tree.get("x-kubernetes-embedded-resource").is_none() {
                tree["additionalProperties"] = any_schema(random, depth.saturating_sub(1), false);
            } else {
                for _ in 0..random.below(4) {
                    let name = random.pick(if root { &NAMES[..5] } else { NAMES });
                    tree["properties"][name] = any_schema(random, depth.saturating_sub(1), false);
                }
            }
        }
        "array" => tree["items"] = any_schema(random, depth.saturating_sub(1), false),
        _ => {}
    }
    if !root && random.one_in(3) {
        tree["default"] = any_value(random, 2);
    }
    tree
}

fn any_value(random: &mut Random, depth: u64) -> Value {
    match random.below(if depth == 0 { 6 } else { 10 }) {
        0 => Value::Null,
        1 => random.one_in(2).into(),
        2 => json!(random.below(100_i64) - 50),
        3 => json!(random.below(8) as f64 / 4.0),
        4 | 5 => random.pick(&["", "x", "v1", "Pod"]).into(),
        6 => Value::Array((0..random.below(3)).map(|_| any_value(random, depth - 1)).collect()),
        _ => {
            let fields =
                (0..random.below(5)).map(|_| (random.pick(NAMES).to_owned(), any_value(random, depth - 1)));
            Value::Object(fields.collect())
        }
    }
}

fn any_object(random: &mut Random) -> Value {
    let mut object =
        json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "a", "odd": 1}});
    for _ in 0..random.below(5) {
        object[random.pick(&NAMES[..5])] = any_value(random, 4);
    }
    object
}

#[test]
fn pruning_and_defaulting_are_idempotent() {
    let mut random = Random::new(0x5eed_0001);
    let (mut read, mut dropped_something, mut applied) = (0, 0, 0);
    for round in 0..3000 {
        let tree = any_schema(&mut random, 4, true);
        let custom = custom(tree.clone(), json!({}));
        let normalizer = custom.schema.normalizer().unwrap();
        let mut once = any_object(&mut random);
        let before = once.clone();
        let Ok(dropped) = normalizer.clean(&mut once) else { continue };
        dropped_something += usize::from(dropped.len() > 1);
        let mut cleaned = once.clone();
        assert_eq!(normalizer.clean(&mut cleaned).as_deref(), Ok([].as_slice()), "{round}: {tree}: {before}");
        assert_eq!(cleaned, once, "{round}: {tree}: {before}");
        normalizer.apply_defaults(&mut once);
        let mut twice = once.clone();
        normalizer.apply_defaults(&mut twice);
        assert_eq!(twice, once, "{round}: {tree}: {before}");
        read += 1;
        // Applying to an empty object results in the configuration.
        let schema = custom.schema.root().unwrap();
        let writer = crate::apply::Writer {
            manager: "me",
            api_version: "example.com/v1",
            subresource: "",
            reset: &[],
            now: "2026-05-01T12:00:00Z",
        };
        let Ok(mut mine) =
            crate::apply::apply(schema, None, &cleaned, &writer, false, &crate::apply::OneVersion)
        else {
            continue;
        };
        mine["metadata"].as_object_mut().unwrap().remove("managedFields");
        assert_eq!(mine, cleaned, "{round}: {tree}");
        applied += 1;
    }
    // Ensures that the cases are diverse.
    assert!(read > 1500 && dropped_something > 500 && applied > 1000, "{read} {dropped_something} {applied}");
}

#[test]
fn unchanged_objects_stay_valid() {
    let mut random = Random::new(0x5eed_0002);
    let (mut wrong, mut compared) = (0, 0);
    for round in 0..2000 {
        let tree = any_schema(&mut random, 4, true);
        let schema = schema(tree.clone());
        let object = any_object(&mut random);
        let errors = validate_value(&schema, &object, None, None);
        wrong += usize::from(!errors.is_empty());
        let kept = messages(&validate_value(&schema, &object, None, Some(&object)));
        let known = messages(&errors);
        assert!(kept.iter().all(|line| known.contains(line)), "{round}: {tree}: {object}");
        // Without unknown fields, unchanged values are tolerated.
        let mut pruned = object.clone();
        prune(&schema, &mut pruned, true);
        for (name, field) in
            schema.properties.iter().filter(|(name, _)| !["apiVersion", "kind"].contains(&name.as_str()))
        {
            let open = field.any(&|s| s.embedded || s.preserve_unknown || s.additional.is_some());
            if open || pruned.get(name) != object.get(name) {
                continue;
            }
            let of_field = |line: &&String| {
                line.starts_with(&format!("{name}:")) || line.starts_with(&format!("{name}."))
            };
            assert_eq!(kept.iter().find(of_field), None, "{round}: {tree}: {object}");
            compared += 1;
        }
    }
    assert!(wrong > 500 && compared > 500, "{wrong} {compared}");
}
