//! The fields of a CustomResourceDefinition that are needed to serve its resources.

use crate::resource::Scope;
use crate::scale::Scale;
use serde_json::Value;
use skep_object::GroupVersionKind;
use skep_object::group::Str;

/// The specification of custom resources, read from a validated CustomResourceDefinition. Missing fields are empty.
#[derive(Clone, Debug)]
pub struct Definition {
    /// API group.
    pub group: Str,
    /// Whether its objects are namespaced.
    pub scope: Scope,
    /// Requested names (`spec.names`).
    pub names: Names,
    /// Accepted names (`status.acceptedNames`); empty until they are accepted.
    pub accepted: Names,
    /// All versions in their order.
    pub versions: Vec<Version>,
    /// Conversion between versions.
    pub conversion: Conversion,
    /// `spec.preserveUnknownFields`: no pruning (for definitions older than v1).
    pub preserve_unknown: bool,
}

/// `CustomResourceDefinitionNames`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Names {
    /// Plural name, such as `crontabs`.
    pub plural: String,
    /// Singular name, such as `crontab`.
    pub singular: String,
    /// Short names, such as `ct`.
    pub short_names: Vec<String>,
    /// Kind, such as `CronTab`.
    pub kind: String,
    /// Kind of lists, such as `CronTabList`.
    pub list_kind: String,
    /// Categories, such as `all`.
    pub categories: Vec<String>,
}

/// One version of a CustomResourceDefinition.
#[derive(Clone, Debug)]
pub struct Version {
    /// Name, such as `v1beta1`.
    pub name: Str,
    /// Whether it is served.
    pub served: bool,
    /// Whether it is the storage version.
    pub storage: bool,
    /// Whether it is deprecated.
    pub deprecated: bool,
    /// The deprecation warning; `None` for the default one ([`Definition::deprecation`]).
    pub warning: Option<String>,
    /// Whether `status` is a subresource.
    pub status: bool,
    /// The `scale` subresource.
    pub scale: Option<Scale>,
    /// `additionalPrinterColumns`.
    pub columns: Vec<PrinterColumn>,
    /// `selectableFields`: simple paths without the leading dot, as in field selectors.
    pub selectable: Vec<Str>,
}

/// One of `additionalPrinterColumns`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrinterColumn {
    /// Header.
    pub name: String,
    /// OpenAPI type, or `date`.
    pub kind: String,
    /// OpenAPI format; may be empty.
    pub format: String,
    /// Description; may be empty.
    pub description: String,
    /// Columns with priority 0 are always shown, others only in wide output.
    pub priority: i32,
    /// Path of the value.
    pub json_path: String,
}

/// `spec.conversion`.
#[derive(Clone, Debug, PartialEq)]
pub enum Conversion {
    /// Only `apiVersion` is changed.
    None,
    /// By a webhook.
    Webhook {
        /// `clientConfig` of the definition.
        client: Value,
        /// Versions of ConversionReview that the webhook supports, in order of preference.
        review_versions: Vec<String>,
    },
}

impl Definition {
    /// Reads a definition, apart from its schemas.
    pub fn read(object: &Value) -> Self {
        let empty = Value::Null;
        let spec = object.get("spec").unwrap_or(&empty);
        let names = |tree: Option<&Value>| Names::read(tree.unwrap_or(&Value::Null));
        let versions = spec.get("versions").and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
        Definition {
            group: text(spec, "group").into(),
            scope: if text(spec, "scope") == "Namespaced" { Scope::Namespaced } else { Scope::Cluster },
            names: names(spec.get("names")),
            accepted: names(object.pointer("/status/acceptedNames")),
            versions: versions.iter().map(Version::read).collect(),
            conversion: Conversion::read(spec.get("conversion").unwrap_or(&empty)),
            preserve_unknown: flag(spec, "preserveUnknownFields"),
        }
    }

    /// The version with this name.
    pub fn version(&self, name: &str) -> Option<&Version> {
        self.versions.iter().find(|v| v.name == name)
    }

    /// The storage version.
    pub fn storage(&self) -> Option<&Version> {
        self.versions.iter().find(|v| v.storage)
    }

    /// Group, version and kind of the objects of a version, by the accepted names.
    pub fn gvk(&self, version: &str) -> GroupVersionKind {
        let kind = if self.accepted.kind.is_empty() { &self.names.kind } else { &self.accepted.kind };
        GroupVersionKind::new(self.group.clone(), version.to_owned(), kind.clone())
    }

    /// The deprecation warning of a version, if it is deprecated.
    pub fn deprecation(&self, version: &str) -> Option<String> {
        let this = self.version(version).filter(|v| v.deprecated)?;
        if let Some(warning) = &this.warning {
            return Some(warning.clone());
        }
        let (group, kind) = (&self.group, &self.names.kind);
        let replacement = self
            .versions
            .iter()
            .filter(|v| v.served && !v.deprecated && super::precedence(&v.name) > super::precedence(version))
            .max_by_key(|v| super::precedence(&v.name));
        let message = format!("{group}/{version} {kind} is deprecated");
        Some(match replacement {
            Some(replacement) => format!("{message}; use {group}/{} {kind}", replacement.name),
            None => message,
        })
    }
}

impl Names {
    /// Parses names.
    pub fn read(tree: &Value) -> Self {
        Names {
            plural: text(tree, "plural"),
            singular: text(tree, "singular"),
            short_names: texts(tree, "shortNames"),
            kind: text(tree, "kind"),
            list_kind: text(tree, "listKind"),
            categories: texts(tree, "categories"),
        }
    }

    /// The names in the format of `status.acceptedNames`.
    pub fn to_value(&self) -> Value {
        let mut map = serde_json::Map::new();
        for (key, text) in [("plural", &self.plural), ("kind", &self.kind)] {
            map.insert(key.into(), text.as_str().into());
        }
        for (key, text) in [("singular", &self.singular), ("listKind", &self.list_kind)] {
            if !text.is_empty() {
                map.insert(key.into(), text.as_str().into());
            }
        }
        for (key, list) in [("shortNames", &self.short_names), ("categories", &self.categories)] {
            if !list.is_empty() {
                map.insert(key.into(), list.clone().into());
            }
        }
        Value::Object(map)
    }
}

impl Version {
    fn read(tree: &Value) -> Self {
        let list = |key: &str| tree.get(key).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
        let path = |field: &Value| text(field, "jsonPath").trim_start_matches('.').to_owned().into();
        Version {
            name: text(tree, "name").into(),
            served: flag(tree, "served"),
            storage: flag(tree, "storage"),
            deprecated: flag(tree, "deprecated"),
            warning: tree.get("deprecationWarning").and_then(Value::as_str).map(str::to_owned),
            status: tree.pointer("/subresources/status").is_some_and(|s| !s.is_null()),
            scale: tree.pointer("/subresources/scale").filter(|s| !s.is_null()).map(Scale::of),
            columns: list("additionalPrinterColumns").iter().map(PrinterColumn::read).collect(),
            selectable: list("selectableFields").iter().map(path).collect(),
        }
    }
}

impl PrinterColumn {
    fn read(tree: &Value) -> Self {
        PrinterColumn {
            name: text(tree, "name"),
            kind: text(tree, "type"),
            format: text(tree, "format"),
            description: text(tree, "description"),
            priority: tree.get("priority").and_then(Value::as_i64).unwrap_or(0) as i32,
            json_path: text(tree, "jsonPath"),
        }
    }
}

impl Conversion {
    fn read(tree: &Value) -> Self {
        if text(tree, "strategy") != "Webhook" {
            return Conversion::None;
        }
        let webhook = tree.get("webhook").unwrap_or(&Value::Null);
        Conversion::Webhook {
            client: webhook.get("clientConfig").cloned().unwrap_or(Value::Null),
            review_versions: texts(webhook, "conversionReviewVersions"),
        }
    }
}

fn text(tree: &Value, key: &str) -> String {
    tree.get(key).and_then(Value::as_str).unwrap_or_default().to_owned()
}

fn flag(tree: &Value, key: &str) -> bool {
    tree.get(key) == Some(&Value::Bool(true))
}

fn texts(tree: &Value, key: &str) -> Vec<String> {
    let list = tree.get(key).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
    list.iter().filter_map(|v| v.as_str().map(str::to_owned)).collect()
}
