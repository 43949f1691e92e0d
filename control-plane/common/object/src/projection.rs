//! Projections: the parts of an object that some of its readers need.

use serde_json::Value;

/// What is kept of a value; of a list, the same of each item.
#[derive(Debug)]
pub enum Part {
    /// Everything.
    All,
    /// These fields.
    Fields(&'static [(&'static str, Part)]),
    /// The keys of a map that begin with this text.
    Prefixed(&'static str),
    /// A part of the items that have this `type`.
    OfType(&'static str, &'static Part),
}

impl Part {
    /// This part of a value.
    pub fn of(&self, value: Value) -> Value {
        match (self, value) {
            (Part::Fields(fields), Value::Object(mut map)) => {
                let kept = fields.iter().filter_map(|(field, part)| {
                    let (field, value) = map.remove_entry(*field)?;
                    Some((field, part.of(value)))
                });
                Value::Object(kept.collect())
            }
            (Part::Fields(_), Value::Array(items)) => items.into_iter().map(|item| self.of(item)).collect(),
            (Part::Prefixed(prefix), Value::Object(mut map)) => {
                map.retain(|key, _| key.starts_with(prefix));
                Value::Object(map)
            }
            (Part::OfType(name, part), Value::Array(items)) => {
                items.into_iter().filter(|item| item["type"] == *name).map(|item| part.of(item)).collect()
            }
            (_, value) => value,
        }
    }
}
