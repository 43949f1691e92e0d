//! Validates a tree against its schema and converts it to its stored form.

use super::mismatch::{FirstMismatch, Mismatch};
use super::scalar;
use super::set::{Field, Node, Schema};
use crate::schema::empty::KeptEmpty;
use serde_json::{Map, Value, json};
use skep_object::budget::note;
use skep_object::decode::{prefix, yaml_error};
use skep_object::go::printed;
use skep_object::{FieldError, GroupVersion, GroupVersionKind, Status};

/// How to treat unknown and duplicate fields (the `fieldValidation` parameter).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FieldValidation {
    /// Drop them.
    Ignore,
    /// Drop them and warn; the default.
    #[default]
    Warn,
    /// Reject the request.
    Strict,
}

impl FieldValidation {
    /// Parses the parameter; empty is the default, `None` is an invalid value.
    pub fn parse(text: &str) -> Option<Self> {
        match text {
            "Ignore" => Some(Self::Ignore),
            "" | "Warn" => Some(Self::Warn),
            "Strict" => Some(Self::Strict),
            _ => None,
        }
    }
}

/// Warnings about a valid tree.
pub type Checked = Vec<String>;

/// Validates `value`, the body of a request, and converts it to its stored form: drops unknown fields, `null` and values that Go
/// omits when they are empty, and normalizes quantities and timestamps. Sets `apiVersion` and `kind` if they are absent.
///
/// `duplicates` are from [`decode`](skep_object::decode()). Errors have code 400 and upstream's text.
pub fn check(
    schema: Schema<'_>,
    gvk: &GroupVersionKind,
    value: &mut Value,
    duplicates: &[String],
    validation: FieldValidation,
) -> Result<Checked, Status> {
    let given = identify(gvk, value)?;
    let refuse = |why: String| {
        let version = &given.version;
        Status::bad_request(format!(
            "{} in version \"{version}\" cannot be handled as a {}: {why}",
            given.kind, gvk.kind
        ))
    };
    let ownership_reset = resets_ownership(value);
    let unknown = inspect(schema, value).map_err(&refuse)?;
    restore_ownership_reset(value, ownership_reset);
    let custom = schema.set().normalizer().is_some();
    warnings(custom, duplicates, &unknown, validation).map_err(refuse)
}

/// Whether `managedFields` is an empty list. Unlike other empty lists it differs from absent: it resets all field ownership.
fn resets_ownership(value: &Value) -> bool {
    value.pointer("/metadata/managedFields").and_then(Value::as_array).is_some_and(Vec::is_empty)
}

/// Adds the empty `managedFields` again, which normalization drops.
fn restore_ownership_reset(value: &mut Value, ownership_reset: bool) {
    if ownership_reset && let Some(Value::Object(metadata)) = value.get_mut("metadata") {
        metadata.insert("managedFields".into(), json!([]));
    }
}

/// What the errors about the result of a patch quote.
#[derive(Clone, Copy)]
pub enum Quoted<'a> {
    /// The patch, which is a strategic merge patch.
    Patch(&'a Value),
    /// The result. The check changes it, so this function computes it again after an error.
    Result(&'a dyn Fn() -> Value),
}

/// Validates the result of a patch: errors have code 422 and name the field `patch`.
pub fn check_patched(
    schema: Schema<'_>,
    gvk: &GroupVersionKind,
    value: &mut Value,
    quoted: Quoted<'_>,
    duplicates: &[String],
    validation: FieldValidation,
) -> Result<Checked, Status> {
    let merged = if let Quoted::Patch(patch) = quoted { Some(patch) } else { None };
    // Upstream converts the result of a strategic merge without looking at its kind. Ansible sends that of the parent to `scale`.
    if let (Some(_), Value::Object(map)) = (merged, &mut *value) {
        map.retain(|key, value| !(matches!(key.as_str(), "apiVersion" | "kind") && value.is_string()));
    }
    identify(gvk, value)?;
    let describe = if merged.is_some() { Mismatch::in_map } else { Mismatch::in_json };
    let refuse = |why: String| {
        let nothing = GroupVersionKind::new("", "", "");
        let shown = match quoted {
            Quoted::Patch(patch) => printed(patch),
            Quoted::Result(again) => again().to_string(),
        };
        Status::invalid(&nothing, "", &[FieldError::invalid("patch", shown.into(), why)])
    };
    let ownership_reset = resets_ownership(value);
    let unknown = inspect_with(schema, value, describe).map_err(&refuse)?;
    restore_ownership_reset(value, ownership_reset);
    // The patch is decoded before its result, so its errors come first.
    warnings(true, duplicates, &unknown, validation).map_err(refuse)
}

/// Validates and normalizes a tree of any schema type. Returns the paths of dropped unknown fields; the error describes the first
/// value of a wrong type.
pub fn inspect(schema: Schema<'_>, value: &mut Value) -> Result<Vec<String>, String> {
    inspect_with(schema, value, Mismatch::in_json)
}

/// As [`inspect`], with the messages of server-side apply.
pub(crate) fn inspect_applied(schema: Schema<'_>, value: &mut Value) -> Result<Vec<String>, String> {
    inspect_with(schema, value, Mismatch::in_apply)
}

fn inspect_with(
    schema: Schema<'_>,
    value: &mut Value,
    describe: fn(Mismatch) -> String,
) -> Result<Vec<String>, String> {
    let mut unknown = Vec::new();
    if value.is_null() {
        *value = json!({});
    }
    if let Some(normalizer) = schema.set().normalizer() {
        return normalizer.clean(value);
    }
    walk(schema, value, &mut unknown).map_err(describe)?;
    Ok(unknown)
}

/// The warnings or the error for unknown and duplicate fields. Go reports duplicates first for custom resources and in YAML. Otherwise
/// it finds both in one pass, but their order is not known here: unknown fields come first.
fn warnings(
    duplicates_first: bool,
    duplicates: &[String],
    unknown: &[String],
    validation: FieldValidation,
) -> Result<Checked, String> {
    let unknown = unknown.iter().map(|path| format!("unknown field {path:?}"));
    let of_yaml = yaml_error(duplicates);
    let duplicates_first = duplicates_first || of_yaml.is_some();
    let duplicates = match of_yaml {
        Some(error) if validation == FieldValidation::Strict => vec![error].into_iter(),
        _ => Vec::from(duplicates).into_iter(),
    };
    let all: Vec<String> = if duplicates_first {
        duplicates.chain(unknown).collect()
    } else {
        unknown.chain(duplicates).collect()
    };
    match validation {
        FieldValidation::Ignore => Ok(Vec::new()),
        FieldValidation::Warn => Ok(all),
        FieldValidation::Strict if all.is_empty() => Ok(all),
        FieldValidation::Strict => Err(format!("strict decoding error: {}", all.join(", "))),
    }
}

/// Sets `apiVersion` and `kind`, or rejects those of another kind. Returns the kind in the body.
fn identify(gvk: &GroupVersionKind, value: &mut Value) -> Result<GroupVersionKind, Status> {
    let unrecognized = |why: &str| {
        Status::bad_request(format!(
            "the object provided is unrecognized (must be of type {}): {why}",
            gvk.kind
        ))
    };
    let Value::Object(map) = value else {
        return Err(unrecognized(
            "couldn't get version/kind; json parse error: the body is not a JSON object",
        ));
    };
    let mut text = |key: &str, fill: &dyn Fn() -> String| match map.get(key) {
        None | Some(Value::Null) => {
            map.insert(key.to_owned(), fill().into());
            Ok(None)
        }
        Some(Value::String(text)) if text.is_empty() => {
            map.insert(key.to_owned(), fill().into());
            Ok(None)
        }
        Some(Value::String(text)) => Ok(Some(text.clone())),
        Some(other) => Err(unrecognized(&format!(
            "couldn't get version/kind; json parse error: json: cannot unmarshal {} into Go struct field .{key} of type string",
            scalar::json_name(other)
        ))),
    };
    let api_version = text("apiVersion", &|| gvk.api_version())?;
    let kind = text("kind", &|| gvk.kind.to_string())?;
    // Options have the version of the resource that they apply to.
    let options = gvk.kind.ends_with("Options");
    let expected = gvk.group_version();
    let given = api_version.as_deref().map_or_else(|| expected.clone(), GroupVersion::parse);
    let kind = kind.unwrap_or_else(|| gvk.kind.to_string());
    if given != expected && !options {
        return Err(Status::bad_request(format!(
            "the API version in the data ({given}) does not match the expected API version ({expected})"
        )));
    }
    if kind != gvk.kind {
        return Err(Status::bad_request(format!(
            "{kind} in version \"{}\" cannot be handled as a {}: it is of another kind",
            given.version, gvk.kind
        )));
    }
    Ok(GroupVersionKind { group: given.group, version: given.version, kind: kind.into() })
}

/// Validates and normalizes `value`, which is not null.
fn walk(schema: Schema<'_>, value: &mut Value, unknown: &mut Vec<String>) -> Result<(), Mismatch> {
    match (schema.node(), &mut *value) {
        (Node::Any | Node::Deduced | Node::AnyObject, _) => Ok(()),
        (Node::Struct(_), Value::Object(map)) => structure(schema, map, unknown),
        (Node::List(..), Value::Array(list)) => {
            let Some(element) = schema.element() else { return Ok(()) };
            let places = list.iter_mut().enumerate().map(|(at, value)| (move || format!("[{at}]"), value));
            elements(element, places, unknown)
        }
        (Node::Map(..), Value::Object(map)) => {
            let Some(element) = schema.element() else { return Ok(()) };
            elements(element, map.iter_mut().map(|(key, value)| (move || key.clone(), value)), unknown)
        }
        (Node::Struct(_) | Node::List(..) | Node::Map(..), _) => Err(Mismatch::new(schema, value, None)),
        (node, _) => scalar::check(node, value).map_err(|why| Mismatch::new(schema, value, Some(why))),
    }
}

/// Validates and normalizes the values of a list or map. Each comes with its path segment.
fn elements<'v>(
    element: Schema<'_>,
    values: impl Iterator<Item = (impl Fn() -> String, &'v mut Value)>,
    unknown: &mut Vec<String>,
) -> Result<(), Mismatch> {
    let mut mismatch = FirstMismatch::default();
    for (place, value) in values {
        if value.is_null() {
            *value = zero(element);
        }
        let known = unknown.len();
        mismatch.record(walk(element, value, unknown).map_err(|found| found.of_element(&place())));
        if mismatch.ends_decoding() {
            break;
        }
        prefix(unknown, known, place);
    }
    mismatch.done()
}

fn structure(
    schema: Schema<'_>,
    map: &mut Map<String, Value>,
    unknown: &mut Vec<String>,
) -> Result<(), Mismatch> {
    let mut mismatch = FirstMismatch::default();
    let kept = KeptEmpty::of(schema.structure().map_or("", |this| &this.name), map);
    map.retain(|name, value| {
        if mismatch.ends_decoding() {
            return true;
        }
        let Some((field, inner)) = schema.field(name) else {
            note(unknown, || name.clone());
            return false;
        };
        if value.is_null() {
            return false;
        }
        let known = unknown.len();
        mismatch.record(walk(inner, value, unknown).map_err(|found| found.of_field(schema, field)));
        prefix(unknown, known, || name.clone());
        if is_resource_list(schema, inner) {
            scalar::to_thousandths(value);
        }
        !left_out(field, inner, value)
    });
    kept.restore(map);
    mismatch.done()
}

/// Whether the value is a `v1.ResourceList`: in the core group, all maps of quantities are.
fn is_resource_list(within: Schema<'_>, value: Schema<'_>) -> bool {
    matches!(value.node(), Node::Map(..))
        && value.element().is_some_and(|element| matches!(element.node(), Node::Quantity))
        && within.structure().is_some_and(|t| t.name.starts_with("io.k8s.api.core."))
}

/// Whether Go omits the value from the structure's JSON (`omitempty`).
fn left_out(field: &Field, schema: Schema<'_>, value: &Value) -> bool {
    if field.required || field.default.as_deref() == Some("null") {
        return false;
    }
    match (schema.node(), value) {
        (Node::List(..), Value::Array(list)) => list.is_empty(),
        (Node::Map(..), Value::Object(map)) => map.is_empty(),
        _ => field.value && scalar::is_zero(value),
    }
}

/// The value that Go decodes from a `null` item of a list or map.
fn zero(schema: Schema<'_>) -> Value {
    match schema.node() {
        Node::Any | Node::Deduced | Node::AnyObject => Value::Null,
        Node::Struct(_) | Node::Map(..) => json!({}),
        Node::List(..) => json!([]),
        Node::Int32 | Node::Int64 | Node::Number | Node::IntOrString => 0.into(),
        Node::Bool => false.into(),
        Node::Quantity => "0".into(),
        Node::Time | Node::MicroTime => "0001-01-01T00:00:00Z".into(),
        Node::String | Node::Bytes => "".into(),
    }
}
