//! Block YAML as upstream's kube-apiserver writes it: the JSON form of an object through `sigs.k8s.io/yaml`, which uses
//! `go.yaml.in/yaml/v2`. The output is identical byte by byte: order of keys, quoting, folding of long strings, and lists in
//! mappings without indentation.

mod emitter;
mod number;
mod order;
mod resolve;
mod text;

use emitter::Emitter;
use serde_json::Value;

/// Encodes a tree as a document.
pub fn document(tree: &Value) -> Vec<u8> {
    let mut emitter = Emitter::default();
    emitter.root(tree);
    emitter.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Trees and the output of `sigs.k8s.io/yaml` 1.6.0 with `go.yaml.in/yaml/v2` 2.4.3, one pair per line.
    const RECORDED: &str = include_str!("../../../../../tests/fixtures/yaml.jsonl");

    #[test]
    fn yaml_is_formatted_like_gos() {
        let mut count = 0;
        for line in RECORDED.lines() {
            let recorded: Value = serde_json::from_str(line).unwrap();
            let written = String::from_utf8(document(&recorded["tree"])).unwrap();
            assert_eq!(written, recorded["yaml"].as_str().unwrap(), "{line}");
            count += 1;
        }
        assert!(count > 150, "{count} examples");
    }

    #[test]
    fn whole_json_numbers_have_no_fraction() {
        let tree = serde_json::json!([1e6, 1e20, 1e21, -2.0]);
        assert_eq!(String::from_utf8(document(&tree)).unwrap(), "- 1000000\n- 1e+20\n- 1e+21\n- -2\n");
    }
}
