//! Valid objects of all important kinds, from minimal ones to ones with many fields.

use super::{LIMITED, NAMESPACE};
use anyhow::{Context, bail};
use serde_json::Value;
use skep_api::{Resource, ResourceTable, Schema};
use skep_object::decode::Format;
use skep_object::{GroupVersion, GroupVersionKind};
use std::sync::Arc;

/// The YAML files by name.
const FILES: &[(&str, &str)] = &[
    ("pods", include_str!("objects/pods.yaml")),
    ("workloads", include_str!("objects/workloads.yaml")),
    ("network", include_str!("objects/network.yaml")),
    ("storage", include_str!("objects/storage.yaml")),
    ("small", include_str!("objects/small.yaml")),
    ("custom", include_str!("objects/custom.yaml")),
];

/// API group of the custom resource, whose definition is created first.
pub(super) const GROUP: &str = "differential.example.com";

/// A valid object.
pub struct Example {
    /// Name of its file.
    pub file: &'static str,
    /// Kind and name: `Pod/rich`.
    pub name: String,
    /// The object.
    pub object: Value,
    /// Group, version and kind.
    pub gvk: GroupVersionKind,
    plural: String,
    namespaced: bool,
    /// The row of the kind; none for a custom resource.
    row: Option<Arc<Resource>>,
}

impl Example {
    /// Path of its group and version.
    pub(super) fn prefix(&self) -> String {
        match &*self.gvk.group {
            "" => format!("/api/{}", self.gvk.version),
            group => format!("/apis/{group}/{}", self.gvk.version),
        }
    }

    /// The subresources of its kind that support a verb which `wanted` accepts.
    pub(super) fn subresources(&self, wanted: impl Fn(&str) -> bool) -> Vec<&str> {
        let Some(row) = &self.row else { return vec!["status"] };
        let found = row.subresources.iter().filter(|one| one.verbs.iter().any(|verb| wanted(verb)));
        found.map(|one| &*one.name).collect()
    }

    /// Path of the collection in which it is created.
    pub fn collection(&self) -> String {
        let base = self.prefix();
        let namespace = if self.limits() { LIMITED } else { NAMESPACE };
        if self.namespaced {
            format!("{base}/namespaces/{namespace}/{}", self.plural)
        } else {
            format!("{base}/{}", self.plural)
        }
    }

    /// Whether it affects other objects in its namespace.
    fn limits(&self) -> bool {
        matches!(&*self.gvk.kind, "LimitRange" | "ResourceQuota")
    }

    /// Whether it is a custom resource.
    pub fn custom(&self) -> bool {
        self.row.is_none()
    }

    /// Whether it has the subresource `status`.
    pub fn has_status(&self) -> bool {
        self.row.as_ref().is_none_or(|row| row.has_status())
    }

    /// The schema of its kind; none for a custom resource.
    pub fn schema(&self) -> Option<Schema<'_>> {
        self.row.as_ref()?.schema().ok()
    }

    /// The object with a unique name, and its path.
    pub fn numbered(&self, number: usize) -> (Value, String) {
        let mut object = self.object.clone();
        let name = self.object["metadata"]["name"].as_str().unwrap_or_default();
        let group = self.object["spec"]["group"].as_str().unwrap_or_default();
        let name = match &*self.gvk.kind {
            "CustomResourceDefinition" => {
                let names = &mut object["spec"]["names"];
                for key in ["plural", "singular", "kind", "listKind"] {
                    if let Some(text) = names[key].as_str() {
                        names[key] = format!("{text}{number}").into();
                    }
                }
                if let Some(names) = names.as_object_mut() {
                    names.remove("shortNames");
                }
                format!("{}.{group}", names["plural"].as_str().unwrap_or_default())
            }
            "APIService" => {
                let version = format!("v{}", number + 1);
                object["spec"]["version"] = version.as_str().into();
                format!("{version}.{group}")
            }
            "IPAddress" => format!("198.18.{}.{}", number / 250, number % 250 + 1),
            _ => format!("{name}-{number}"),
        };
        // Ports and addresses must be unique among Services.
        if let Some(port) = object.pointer_mut("/spec/ports/0/nodePort") {
            *port = (30_000 + number).into();
        }
        if let Some(address) = object.pointer_mut("/spec/clusterIP").filter(|address| *address != "None") {
            *address = format!("10.96.77.{}", number % 250 + 1).into();
        }
        object["metadata"]["name"] = name.as_str().into();
        let path = format!("{}/{name}", self.collection());
        (object, path)
    }
}

/// All examples.
///
/// # Errors
/// When a document is not YAML or has an unknown kind.
pub fn examples() -> anyhow::Result<Vec<Example>> {
    let table = skep_kinds::table();
    let mut all = Vec::new();
    for (file, text) in FILES {
        for document in text.split("\n---\n") {
            let read = skep_object::decode(document.as_bytes(), Format::Yaml)
                .with_context(|| document.to_owned())?;
            all.push(example(&table, file, read.value).with_context(|| document.to_owned())?);
        }
    }
    Ok(all)
}

pub(super) fn example(table: &ResourceTable, file: &'static str, object: Value) -> anyhow::Result<Example> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let version = GroupVersion::parse(&text(&object["apiVersion"]));
    let gvk = GroupVersionKind::new(version.group, version.version, text(&object["kind"]));
    let name = format!("{}/{}", gvk.kind, text(&object["metadata"]["name"]));
    // The body of a subresource counts as an object of the resource.
    let with_subresource = || table.rows().find(|row| row.subresources.iter().any(|one| one.kind == gvk));
    let (plural, namespaced, row) = match table.by_kind(&gvk).or_else(with_subresource) {
        Some(row) => (row.plural.to_string(), row.namespaced(), Some(row.clone())),
        None if &*gvk.group == GROUP => ("things".to_owned(), true, None),
        None => bail!("{name} is of no kind in the table"),
    };
    Ok(Example { file, name, object, gvk, plural, namespaced, row })
}

/// The definition of the custom resource.
pub(super) fn thing() -> anyhow::Result<Value> {
    let read = skep_object::decode(include_bytes!("objects/thing.yaml"), Format::Yaml);
    Ok(read.context("thing.yaml")?.value)
}
