//! Decodes an object's metadata and selectable fields in one pass, without parsing the rest to a tree.

use crate::meta::Meta;
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use std::borrow::Cow;
use std::fmt;

/// Selectable fields with special rules: the paths to try, and the value if none exists.
const SPECIAL_FIELDS: &[(&str, &[&str], &str)] = &[
    // Booleans that are only stored if `true`.
    ("spec.unschedulable", &["spec.unschedulable"], "false"),
    ("spec.hostNetwork", &["spec.hostNetwork"], "false"),
    // The selector has another name than the field, which is only stored if it is not 0.
    ("status.successful", &["status.succeeded"], "0"),
    // The source of an event is in two fields; the newer one is used if the older is empty.
    ("source", &["source.component", "reportingComponent"], ""),
];

fn rule(field: &str) -> Option<&'static (&'static str, &'static [&'static str], &'static str)> {
    SPECIAL_FIELDS.iter().find(|(name, ..)| *name == field)
}

/// Ends each value in [`Texts`]. UTF-8 has no such byte.
const END: u8 = 0xff;

/// Values of selectable fields in the requested order. They share one allocation, since each pod and each event has about ten.
#[derive(Clone, Debug)]
pub(super) struct Texts(Box<[u8]>);

impl Texts {
    /// The value at a position; empty if there is none.
    pub(super) fn get(&self, index: usize) -> &str {
        let text = self.0.split(|byte| *byte == END).nth(index).unwrap_or_default();
        std::str::from_utf8(text).unwrap_or_default()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The rest of a path to find, and where its value is stored.
struct PendingField<'l, 'a> {
    path: &'a str,
    text: &'l mut String,
}

/// The rest of a path below a key; `None` if the key is not on the path.
fn rest<'a>(path: &'a str, key: &str) -> Option<&'a str> {
    let (first, rest) = path.split_once('.').unwrap_or((path, ""));
    (first == key).then_some(rest)
}

/// Decodes the metadata and the selectable fields `fields` of an object. Absent fields are empty unless
/// [`SPECIAL_FIELDS`] has a rule; booleans and numbers are in JSON format. No field is within the metadata.
pub(super) fn read(json: &[u8], fields: &[&str]) -> Result<(Meta, Texts), serde_json::Error> {
    let paths: Vec<&str> = fields
        .iter()
        .flat_map(|field| rule(field).map_or(std::slice::from_ref(field), |(_, paths, _)| paths))
        .copied()
        .collect();
    let mut texts = vec![String::new(); paths.len()];
    let mut meta = Meta::default();
    let pending = paths.iter().zip(&mut texts).map(|(&path, text)| PendingField { path, text }).collect();
    let mut from = serde_json::Deserializer::from_slice(json);
    Level { meta: Some(&mut meta), pending }.deserialize(&mut from)?;
    from.end()?;
    // Most objects have one owner, for which the list has reserved four places.
    meta.owner_references.shrink_to_fit();
    let (mut found, mut joined) = (texts.iter().map(String::as_str), Vec::new());
    for field in fields {
        let (tried, absent) = rule(field).map_or((1, ""), |(_, paths, absent)| (paths.len(), *absent));
        let text = found.by_ref().take(tried).reduce(|text, next| if text.is_empty() { next } else { text });
        joined.extend(text.filter(|text| !text.is_empty()).unwrap_or(absent).bytes().chain([END]));
    }
    Ok((meta, Texts(joined.as_slice().into())))
}

/// Decodes a value that contains all of `pending`.
struct Level<'l, 'a> {
    /// The target of the metadata, if it is a field of this value.
    meta: Option<&'l mut Meta>,
    pending: Vec<PendingField<'l, 'a>>,
}

/// A map key, borrowed unless it has escapes.
#[derive(Deserialize)]
struct Key<'k>(#[serde(borrow)] Cow<'k, str>);

impl<'de> DeserializeSeed<'de> for Level<'_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Level<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<(), A::Error> {
        while let Some(Key(key)) = map.next_key()? {
            if key == "metadata"
                && let Some(meta) = self.meta.as_deref_mut()
            {
                *meta = map.next_value()?;
                continue;
            }
            let mut below = Vec::new();
            for PendingField { path, text } in &mut self.pending {
                below.extend(rest(path, &key).map(|path| PendingField { path, text }));
            }
            if below.is_empty() {
                map.next_value::<IgnoredAny>()?;
            } else if below.iter().any(|one| one.path.is_empty()) {
                let value = map.next_value::<Value>()?;
                for one in below {
                    *one.text = text_at(&value, one.path);
                }
            } else {
                map.next_value_seed(Level { meta: None, pending: below })?;
            }
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        while list.next_element::<IgnoredAny>()?.is_some() {}
        Ok(())
    }

    // Only maps have fields; other values are skipped.
    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }
}

/// The text at a path; empty if it is absent.
fn text_at(tree: &Value, path: &str) -> String {
    match path.split('.').filter(|part| !part.is_empty()).try_fold(tree, |at, part| at.get(part)) {
        Some(Value::String(text)) => text.clone(),
        Some(Value::Null) | None => String::new(),
        Some(other) => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn of(tree: &Value, fields: &[&str]) -> Vec<String> {
        let texts = read(tree.to_string().as_bytes(), fields).unwrap().1;
        (0..fields.len()).map(|index| texts.get(index).to_owned()).collect()
    }

    #[test]
    fn selectable_fields_are_found_at_their_paths() {
        let both = json!({"source": {"component": "a"}, "reportingComponent": "b"});
        assert_eq!(of(&both, &["source", "reportingComponent"]), ["a", "b"]);
        let newer = json!({"source": {}, "reportingComponent": "b"});
        assert_eq!(of(&newer, &["reportingComponent", "source"]), ["b", "b"]);
        assert_eq!(of(&json!({"a": "ÿ\0", "c": "ÿ"}), &["a", "b", "c"]), ["ÿ\0", "", "ÿ"]);
        assert_eq!(of(&json!({"spec": {}}), &["spec.unschedulable"]), ["false"]);
        assert_eq!(of(&json!({"spec": {"unschedulable": true}}), &["spec.unschedulable"]), ["true"]);
        assert_eq!(of(&json!({"spec": {"replicas": 3}}), &["spec.replicas"]), ["3"]);
        assert_eq!(of(&json!({"status": {"succeeded": 2}}), &["status.successful"]), ["2"]);
    }

    #[test]
    fn overlapping_paths_and_non_objects_are_handled() {
        let tree =
            json!({"a": {"b": {"c": "x"}, "l": [1, {"c": "y"}]}, "t": "text", "n": null, "d": {"b": 1.5}});
        let got = of(&tree, &["a.b.c", "a.b", "t.more", "n.more", "a.l.c", "d.b", "a.b.c", "none"]);
        assert_eq!(got, ["x", r#"{"c":"x"}"#, "", "", "", "1.5", "x", ""]);
    }

    #[test]
    fn escaped_keys_are_matched() {
        let text = br#"{"sp\u0065c":{"nodeName":"n"},"rest":{"nodeName":"m"}}"#;
        assert_eq!(read(text, &["spec.nodeName"]).unwrap().1.get(0), "n");
    }
}
