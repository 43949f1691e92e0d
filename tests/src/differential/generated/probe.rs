//! A generated request, and its body in each format.

use crate::differential::edits::Edit;
use crate::differential::{APPLY, JSON, JSON_PATCH, MERGE, STRATEGIC};
use serde_json::{Value, json};
use skep_api::protobuf;
use std::fmt;

/// The user of the kubeconfig; all others are impersonated.
pub(super) const ADMINISTRATOR: &str = "root";

/// How an object is sent: the name, and the media type.
pub(super) const FORMATS: &[(&str, &str)] = &[
    ("json", JSON),
    ("protobuf", protobuf::MEDIA_TYPE),
    ("apply", APPLY),
    ("merge", MERGE),
    ("strategic", STRATEGIC),
    ("jsonpatch", JSON_PATCH),
];

/// A request.
#[derive(Clone, Debug, PartialEq)]
pub struct Probe {
    pub(super) user: String,
    pub(super) method: String,
    /// The path without a query.
    pub(super) path: String,
    /// The name of one of the [`FORMATS`].
    pub(super) format: &'static str,
    /// What the body is made of: the name of a sample, the path of an object that each server has stored, `.` for the object at
    /// `path`, or `-` for nothing.
    pub(super) base: String,
    /// The changes of the base; none for a request that only tries a route.
    pub(super) edits: Option<Vec<Edit>>,
}

impl fmt::Display for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let edit = |edit: &Edit| match edit {
            Edit::Set(at, value) => json!([at, value]),
            Edit::Remove(at) => json!([at]),
        };
        let edits = json!(self.edits.as_ref().map(|edits| edits.iter().map(edit).collect::<Vec<_>>()));
        write!(f, "{} {} {} {} {} {edits}", self.user, self.method, self.path, self.format, self.base)
    }
}

/// Reads `[POINTER, VALUE]`, or `[POINTER]` for a removal.
pub(super) fn edit(json: &Value) -> Option<Edit> {
    match json.as_array()?.as_slice() {
        [Value::String(at)] => Some(Edit::Remove(at.clone())),
        [Value::String(at), value] => Some(Edit::Set(at.clone(), value.clone())),
        _ => None,
    }
}

impl Probe {
    /// Reads what it displays as.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let [user, method, path, format, base, edits] = text.splitn(6, ' ').collect::<Vec<_>>()[..] else {
            return None;
        };
        let edits = match serde_json::from_str(edits).ok()? {
            Value::Array(edits) => Some(edits.iter().map(edit).collect::<Option<_>>()?),
            _ => None,
        };
        let (format, _) = FORMATS.iter().find(|(name, _)| *name == format)?;
        Some(Probe {
            user: user.into(),
            method: method.into(),
            path: path.into(),
            format,
            base: base.into(),
            edits,
        })
    }

    pub(super) fn media_type(&self) -> &'static str {
        FORMATS.iter().find(|(name, _)| *name == self.format).map_or(JSON, |&(_, media)| media)
    }

    /// The body that makes the edits to `base`.
    pub(super) fn body(&self, base: &Value) -> Result<Vec<u8>, protobuf::ProtobufError> {
        let (mut new, mut operations) = (base.clone(), Vec::new());
        for edit in self.edits.iter().flatten() {
            operations.push(edit.operation(&new));
            edit.apply(&mut new);
        }
        let text = |key: &str| base[key].as_str().unwrap_or_default();
        let body = match self.media_type() {
            _ if base.is_null() => return Ok(Vec::new()),
            protobuf::MEDIA_TYPE => return protobuf::encode(&new, text("apiVersion"), text("kind")),
            JSON_PATCH => operations.into(),
            MERGE | STRATEGIC => merge_patch(base, new),
            _ => new,
        };
        Ok(body.to_string().into_bytes())
    }
}

fn merge_patch(old: &Value, new: Value) -> Value {
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => {
            let removed: Vec<_> = old.keys().filter(|key| !new.contains_key(*key)).cloned().collect();
            let changed = new.into_iter().filter(|(key, value)| old.get(key) != Some(value));
            let changed = changed.map(|(key, value)| {
                let patch = merge_patch(old.get(&key).unwrap_or(&Value::Null), value);
                (key, patch)
            });
            Value::Object(changed.chain(removed.into_iter().map(|key| (key, Value::Null))).collect())
        }
        (_, new) => new,
    }
}
