//! Reads parts of JSON trees. A path is a JSON pointer, or else the name of a field. A misspelt path is no compile error, so code that only
//! reads an object should prefer a view.

use serde_json::Value;

/// The value at a path. Unlike [`Value::pointer`], this allocates only for a pointer with escapes.
pub fn at<'a>(tree: &'a Value, path: &str) -> Option<&'a Value> {
    let step = |tree: &'a Value, name: &str| match tree {
        Value::Array(list) => list.get(name.parse::<usize>().ok()?),
        tree => tree.get(name),
    };
    match path.strip_prefix('/') {
        Some(names) if !names.contains('~') => names.split('/').try_fold(tree, step),
        None if !path.is_empty() => tree.get(path),
        _ => tree.pointer(path),
    }
}

/// The string at a path; empty if there is none.
pub fn text<'a>(tree: &'a Value, path: &str) -> &'a str {
    at(tree, path).and_then(Value::as_str).unwrap_or_default()
}

/// The list at a path; empty if there is none.
pub fn list<'a>(tree: &'a Value, path: &str) -> &'a [Value] {
    at(tree, path).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

/// The strings of the list at a path.
pub fn texts<'a>(tree: &'a Value, path: &str) -> Vec<&'a str> {
    list(tree, path).iter().filter_map(Value::as_str).collect()
}

/// An annotation of an object.
pub fn annotation<'a>(object: &'a Value, key: &str) -> Option<&'a str> {
    at(object, "/metadata/annotations")?.get(key)?.as_str()
}

/// Whether an object is being deleted.
pub fn is_deleting(object: &Value) -> bool {
    !text(object, "/metadata/deletionTimestamp").is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_pointers_or_names() {
        let tree = serde_json::json!({"a": [{"b": 1}], "c/d": {"0": 2}, "": 3});
        for pointer in ["", "/", "/a", "/a/0/b", "/a/1", "/a/b", "/c~1d/0", "/c/d", "/a/0/b/c"] {
            assert_eq!(at(&tree, pointer), tree.pointer(pointer), "{pointer}");
        }
        assert_eq!(
            [at(&tree, "a"), at(&tree, "c/d"), at(&tree, "a/0")],
            [tree.get("a"), tree.get("c/d"), None]
        );
    }
}
