//! The objects in the text of a file; pure.

use crate::lenient;
use serde_json::Value;
use skep_object::decode::{DecodeError, Decoded, Format, YamlError, decode};
use skep_object::json::text;
use skep_object::{GroupVersion, GroupVersionKind};

/// An object of a manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Document {
    /// File and line.
    pub(crate) place: String,
    /// Path of the file within the folder.
    pub(crate) file: String,
    pub(crate) gvk: GroupVersionKind,
    pub(crate) namespace: String,
    pub(crate) name: String,
    /// The object as JSON, which takes a tenth of the memory of its tree.
    pub(crate) json: String,
}

impl Document {
    /// Whether other objects are within it or of its kind. It is then applied first.
    pub(crate) fn contains_others(&self) -> bool {
        matches!(&*self.gvk.group_kind(), "Namespace" | "CustomResourceDefinition.apiextensions.k8s.io")
    }

    /// Whether its deletion would destroy more than the manifest can bring back.
    pub(crate) fn is_never_deleted(&self) -> bool {
        self.contains_others()
            || matches!(&*self.gvk.group_kind(), "PersistentVolume" | "PersistentVolumeClaim")
    }
}

/// The documents of a file with JSON values, one after the other; none for other files.
fn split_json(file: &str) -> Option<Vec<(usize, String)>> {
    let (mut all, mut line, mut start) = (Vec::new(), 1, 0);
    let mut values = serde_json::Deserializer::from_str(file).into_iter::<serde::de::IgnoredAny>();
    while values.next().transpose().ok()?.is_some() {
        let text = &file[std::mem::replace(&mut start, values.byte_offset())..start];
        let value = text.trim_start();
        all.push((line + text[..text.len() - value.len()].matches('\n').count(), value.to_owned()));
        line += text.matches('\n').count();
    }
    Some(all)
}

/// Decodes JSON or YAML, and refuses duplicate keys.
fn strict(text: &str) -> Result<Value, YamlError> {
    let decode_as = |format| decode(text.as_bytes(), format).map(|decoded| (format, decoded));
    match decode_as(Format::Json).or_else(|_| decode_as(Format::Yaml)) {
        Ok((format, Decoded { value, duplicates })) => match duplicates.into_iter().next() {
            Some(message) => Err(YamlError { message, names_line: format == Format::Yaml }),
            None => Ok(value),
        },
        Err(DecodeError::Yaml(error)) => Err(error),
        Err(error) => Err(error.to_string().into()),
    }
}

/// Decodes a document that begins in this line of its file.
fn tree(line: usize, document: &str) -> Result<Value, YamlError> {
    // Again after as many empty lines, so that the message counts the lines of the file.
    strict(document).or_else(|_| strict(&("\n".repeat(line - 1) + &lenient::standard(document))))
}

/// The objects in a file with this name, and what is wrong in it. Reading ends after `most` of both.
pub(crate) fn read(name: &str, file: &str, most: usize) -> Vec<Result<Document, String>> {
    let (mut all, mut errors) = (Vec::new(), 0);
    for (line, document) in split_json(file).unwrap_or_else(|| skep_base::text::documents(file)) {
        let place = format!("{name} line {line}");
        match tree(line, &document) {
            Ok(Value::Null) => {}
            Ok(mut list) if text(&list, "kind").ends_with("List") && list["items"].is_array() => {
                let items = list["items"].as_array_mut().map(std::mem::take).unwrap_or_default();
                for (number, mut item) in (1..).zip(items) {
                    // In a list of one kind, the API leaves them out.
                    if let Some(fields) = item.as_object_mut() {
                        fields.entry("apiVersion").or_insert(list["apiVersion"].clone());
                        fields.entry("kind").or_insert(text(&list, "kind").trim_end_matches("List").into());
                    }
                    all.push(object(format!("{place}, item {number}"), item));
                }
            }
            Ok(tree) => all.push(object(place, tree)),
            Err(error) => {
                errors += 1;
                let place = if error.names_line { name } else { &place };
                all.push(Err(format!("{place}: {error}")));
            }
        }
        // Each error is decoded with all lines before it.
        if all.len() > most || errors == 10 {
            break;
        }
    }
    all
}

fn object(place: String, mut tree: Value) -> Result<Document, String> {
    let [version, kind, name, namespace] = ["/apiVersion", "/kind", "/metadata/name", "/metadata/namespace"]
        .map(|path| text(&tree, path).to_owned());
    if [&version, &kind, &name].iter().any(|text| text.is_empty()) {
        return Err(format!("{place}: an object needs apiVersion, kind and metadata.name"));
    }
    // What `kubectl get --output yaml` adds would tie the file to one version of the object.
    if let Some(metadata) = tree["metadata"].as_object_mut() {
        let added = ["creationTimestamp", "generation", "managedFields", "resourceVersion", "uid"];
        metadata.retain(|key, _| !added.contains(&key.as_str()));
    }
    let GroupVersion { group, version } = GroupVersion::parse(&version);
    Ok(Document {
        place,
        file: String::new(),
        gvk: GroupVersionKind::new(group, version, kind),
        namespace,
        name,
        json: tree.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn places(file: &str) -> Vec<String> {
        let shown = |read: Result<Document, String>| {
            read.map_or_else(|error| error, |one| format!("{} {}", one.place, one.name))
        };
        read("f", file, 100).into_iter().map(shown).collect()
    }

    fn map(name: &str) -> String {
        format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\n")
    }

    #[test]
    fn documents_are_found_as_people_save_them() {
        let json = "{\n\t\"apiVersion\": \"v1\", \"kind\": \"ConfigMap\", \"metadata\": {\"name\": \"c\"}}\n";
        let list = "kind: List\nitems:\n- {apiVersion: v1, kind: Secret, metadata: {name: d}}\n";
        let file = format!(
            "%YAML 1.1\n---\n# nothing\n--- # a\n{}...\n---\n\u{feff}{}--- {json}---\nnull\n---\n{list}---",
            map("a"),
            map("b")
        );
        let expected = ["f line 5 a", "f line 10 b", "f line 13 c", "f line 18, item 1 d"];
        assert_eq!(places(&file), expected);
        assert_eq!(places(&file.replace('\n', "\r\n")), expected);
        assert!(places("").is_empty());
        let of_api = r#"{"apiVersion": "v1", "kind": "SecretList", "items": [{"metadata": {"name": "\ud83d\ude00"}}]}"#;
        assert_eq!(places(&format!("\n{json}{of_api}")), ["f line 2 c", "f line 4, item 1 \u{1f600}"]);
    }

    /// The values are those that kubectl reads.
    #[test]
    fn syntax_that_kubectl_accepts_has_the_same_meaning() {
        for (written, expected) in [
            (" [\n  x,\n]", r#"["x"]"#),
            (" {\nb: c\n}", r#"{"b":"c"}"#),
            (" {\n\t\"b\": 1\n}", r#"{"b":1}"#),
            (" \"ä\ny\n\"", r#""ä y ""#),
            (" 'x\n\n y''\nz'", r#""x\ny' z""#),
            (" \"x\n\ty\"", r#""x y""#),
            ("\tb", r#""b""#),
            (" \"b\"# c", r#""b""#),
            (" |# c\n  x", r#""x\n""#),
            (" [cat, -]", r#"["cat","-"]"#),
            (r#" "\\'\"\'""#, r#""\\'\"'""#),
            (" !!binary aGk=", r#""hi""#),
            (" !!timestamp 2001-01-01", r#""2001-01-01""#),
        ] {
            let found = read("f", &format!("{}a:{written}\n---# next\n{}", map("a"), map("b")), 9);
            let [Ok(first), Ok(_)] = &found[..] else { panic!("{written:?}: {found:?}") };
            assert_eq!(serde_json::from_str::<Value>(&first.json).unwrap()["a"].to_string(), expected);
        }
        for wrong in ["a:\n\tb: c\n", "a: \"x\nb: c\n", "a: [b\nc: d\n", "a: \"\\q\"\n"] {
            assert!(tree(1, wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn texts_keep_their_lines() {
        let file = format!("{}data:\n  script: |\n    #!/bin/sh\n\n    ---\n    % x\n", map("a"))
            .replace('\n', "\r\n");
        let [Ok(document)] = &read("f", &file, 9)[..] else { panic!() };
        assert!(document.json.contains(r##""#!/bin/sh\n\n---\n% x\n""##), "{}", document.json);
    }

    #[test]
    fn errors_name_the_line_of_the_file_and_leave_the_other_documents() {
        for (wrong, line) in [("data:\n  a: b\n c: hunter2\n", 10), ("data: {}\ndata: {}\n", 9)] {
            let found = places(&format!("{}---\n{}{wrong}---\n{}", map("a"), map("b"), map("c")));
            assert!(found.len() == 3 && found[1].contains(&format!("line {line}")), "{found:?}");
            assert!(!found[1].contains("hunter2") && !found[1].contains("byte") && found[2].ends_with(" c"));
        }
        assert_eq!(places("\nreplicas: 3"), ["f line 2: an object needs apiVersion, kind and metadata.name"]);
        assert_eq!(places(&"[\n---\n".repeat(100_000)).len(), 10);
        assert_eq!(places(&(map("a") + "---\n").repeat(1000)).len(), 101);
    }
}
