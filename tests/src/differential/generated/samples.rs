//! The objects that requests are made of: the examples, and what `samples.yaml` adds to them.

use super::fixture;
use super::probe::edit;
use crate::differential::catalog::{example, examples};
use crate::differential::edits::Edit;
use crate::differential::{Example, NAMESPACE};
use anyhow::{Context, Result};
use serde_json::{Map, Value};
use skep_object::decode::Format;

/// Makes the name, port and address of a new object differ from those of the stored one.
const NEW: usize = 60;

/// An object, and how it is used.
pub(super) struct Sample {
    pub(super) example: Example,
    /// The path at which it is created.
    pub(super) collection: String,
    is_stored: bool,
    /// Whether a new object has the name of the example.
    keeps_name: bool,
    /// Merge patches of subresources for the stored object.
    pub(super) states: Map<String, Value>,
    /// Who writes it besides the administrator.
    pub(super) users: Vec<String>,
    /// Changes that no schema suggests.
    pub(super) edits: Vec<Edit>,
}

impl Sample {
    /// The path of the stored object.
    pub(super) fn stored_at(&self) -> Option<String> {
        let name = self.example.object["metadata"]["name"].as_str().filter(|_| self.is_stored)?;
        Some(format!("{}/{name}", self.collection))
    }

    /// The object for creates.
    pub(super) fn new_object(&self) -> Value {
        if self.keeps_name { self.example.object.clone() } else { self.example.numbered(NEW).0 }
    }
}

/// All samples, in the order in which they are stored.
pub(super) fn samples() -> Result<Vec<Sample>> {
    let file =
        skep_object::decode(fixture("samples.yaml")?.as_bytes(), Format::Yaml).context("samples.yaml")?.value;
    let table = skep_kinds::table();
    let own = |section: &str| -> Result<Vec<Example>> {
        let objects = file[section].as_array().into_iter().flatten();
        objects.map(|object| example(&table, "samples", object.clone())).collect()
    };
    let mut all = Vec::new();
    for example in [own("first")?, examples()?, own("last")?].into_iter().flatten() {
        let usage = &file["usage"][&example.name];
        let list = |key: &str| usage[key].as_array().into_iter().flatten();
        let namespace = example.object["metadata"]["namespace"].as_str().unwrap_or(NAMESPACE);
        let collection = example.collection().replace(&format!("/{NAMESPACE}/"), &format!("/{namespace}/"));
        let path = usage["path"].as_str();
        all.push(Sample {
            collection: path.map_or(collection, str::to_owned),
            is_stored: path.is_none() && usage["stored"] != false,
            keeps_name: path.is_some(),
            states: usage["states"].as_object().cloned().unwrap_or_default(),
            users: list("users").filter_map(Value::as_str).map(str::to_owned).collect(),
            edits: list("edits").map(edit).collect::<Option<_>>().with_context(|| example.name.clone())?,
            example,
        });
    }
    Ok(all)
}
