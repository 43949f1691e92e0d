//! Test cases, mostly from upstream's tests.

mod apply;
mod evaluated;
mod random;
mod strategy;
mod structure;
mod trees;
mod values;

use super::*;
use crate::resource::CustomSchema as _;
use serde_json::{Value, json};
use std::sync::Arc;

/// A schema that is read from a tree.
fn schema(tree: Value) -> Structural {
    Structural::parse(&tree).unwrap()
}

/// Errors as lines, sorted.
fn messages(errors: &[skep_object::FieldError]) -> Vec<String> {
    let mut lines: Vec<String> = errors.iter().map(ToString::to_string).collect();
    lines.sort();
    lines
}

/// A served version.
struct Custom {
    schema: Arc<LazySchema>,
    strategy: CustomStrategy,
    version: Version,
}

/// The version `v1` of `Widget` with this schema and these further fields.
fn compiled_by(compiler: Arc<dyn rules::Compiler>, tree: Value, mut version: Value) -> Custom {
    version["name"] = "v1".into();
    version["schema"] = json!({"openAPIV3Schema": tree});
    let spec = json!({"group": "example.com", "names": {"kind": "Widget"}, "versions": [version]});
    let outline = Outline::of(&skep_object::Object::from_value(json!({"spec": spec}), 1, &[]).unwrap());
    let mut definition = Definition::read(&outline.tree);
    let compilation = Compilation { compiler, run_blocking: |work| work() };
    let schema = Arc::new(LazySchema::new(outline.schemas[0].clone(), false, compilation));
    let version = definition.versions.remove(0);
    Custom { strategy: CustomStrategy::new(definition.gvk("v1"), &version, schema.clone()), schema, version }
}

/// A served version without rules.
fn custom(tree: Value, version: Value) -> Custom {
    compiled_by(Arc::new(rules::NoRules), tree, version)
}

#[test]
fn a_schema_that_cannot_be_parsed_allows_no_reads_or_writes() {
    let schema = custom(json!({"type": "object", "$ref": "other"}), json!({})).schema;
    assert!(!schema.is_compiled());
    assert!(schema.root().unwrap_err().message.contains("'$ref' is not supported"));
    assert!(schema.normalizer().is_err());
}

#[test]
fn versions_are_sorted_like_upstream() {
    let mut versions =
        ["v10", "v2", "v1", "v11beta2", "v10beta3", "v3beta1", "v12alpha1", "v11alpha2", "foo1", "foo10"];
    let expected = versions;
    versions.reverse();
    versions.sort_by_key(|version| std::cmp::Reverse(precedence(version)));
    assert_eq!(versions, expected);
}

#[test]
fn deprecated_versions_cause_warnings() {
    let read = |versions: Value| {
        Definition::read(&json!({"spec": {"group": "g.io", "names": {"kind": "K"}, "versions": versions}}))
    };
    let both = read(json!([
        {"name": "v1beta1", "served": true, "deprecated": true}, {"name": "v1", "served": true},
        {"name": "v2alpha1", "served": true},
    ]));
    assert_eq!(both.deprecation("v1beta1").unwrap(), "g.io/v1beta1 K is deprecated; use g.io/v1 K");
    assert_eq!(both.deprecation("v1"), None);
    let alone = read(json!([{"name": "v1", "served": true, "deprecated": true}]));
    assert_eq!(alone.deprecation("v1").unwrap(), "g.io/v1 K is deprecated");
    let own = read(json!([{"name": "v1", "deprecated": true, "deprecationWarning": "x"}]));
    assert_eq!(own.deprecation("v1").unwrap(), "x");
}

#[test]
fn paths_are_resolved_in_schemas() {
    let schema = schema(json!({"type": "object", "properties": {
        "spec": {"type": "object", "properties": {"n": {"type": "integer"}, "a.b": {"type": "string"}}},
        "map": {"type": "object", "additionalProperties": {"type": "string"}},
    }}));
    for (path, expected) in [
        (".spec.n", Ok("spec.n")),
        (".spec['n']", Ok("spec.n")),
        (".spec['a.b']", Ok("spec.a.b")),
        (".map.x", Ok("map[x]")),
        (".map['a\\'b']", Ok("map[a'b]")),
        (".spec.none", Err(PathError::Unknown)),
        (".spec.n.x", Err(PathError::Unknown)),
        ("spec", Err(PathError::Step("spec".into()))),
        (".", Err(PathError::End)),
        (".spec[n]", Err(PathError::Unquoted("n".into()))),
        (".spec['n'", Err(PathError::End)),
    ] {
        let found = field_path(path, &schema).map(|found| found.path.to_string());
        assert_eq!(found.as_deref(), expected.as_ref().map(|path| *path), "{path}");
    }
    assert_eq!(dotted_path(".spec['n']", &schema).unwrap_err(), PathError::Brackets);
}
