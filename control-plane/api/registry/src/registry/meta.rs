//! Functions for `metadata`.

use serde_json::{Map, Value};
use skep_api::Resource;
use skep_api::schema::json_name;
use skep_object::time::rfc3339;
use skep_object::{GroupVersionKind, Object, Status};
use std::sync::Arc;

/// Maximum length of a generated name's base, so that base and suffix fit into a DNS label.
const GENERATED_BASE: usize = 58;
const SUFFIX: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

/// A string field of `metadata`; empty if missing.
pub fn text<'a>(object: &'a Value, key: &str) -> &'a str {
    object.get("metadata").and_then(|m| m.get(key)).and_then(Value::as_str).unwrap_or_default()
}

/// `metadata`, mutable; created if missing.
pub fn metadata(object: &mut Value) -> Option<&mut Map<String, Value>> {
    let top = object.as_object_mut()?;
    let entry = top.entry("metadata").or_insert_with(|| Value::Object(Map::new()));
    if entry.is_null() {
        *entry = Value::Object(Map::new());
    }
    entry.as_object_mut()
}

/// Sets a string field of `metadata`, or removes it if the text is empty.
pub fn set_text(object: &mut Value, key: &str, text: &str) {
    if let Some(metadata) = metadata(object) {
        if text.is_empty() {
            metadata.remove(key);
        } else {
            metadata.insert(key.into(), text.into());
        }
    }
}

/// Sets `apiVersion` and `kind`; 400 if they are those of another kind.
pub fn check_kind(body: &mut Value, gvk: &GroupVersionKind) -> Result<(), Status> {
    let Some(top) = body.as_object_mut() else {
        return Err(Status::bad_request(format!(
            "the object provided is unrecognized (must be of type {}): couldn't get version/kind; json parse error: \
             the body is not an object",
            gvk.kind
        )));
    };
    let api_version = gvk.api_version();
    let field = |top: &Map<String, Value>, key: &str| match top.get(key) {
        None | Some(Value::Null) => Ok(String::new()),
        Some(Value::String(text)) => Ok(text.clone()),
        Some(other) => Err(Status::bad_request(format!(
            "{} in version {:?} cannot be handled as a {}: {key} must be a string, not {other}",
            gvk.kind, gvk.version, gvk.kind
        ))),
    };
    let (sent_version, sent_kind) = (field(top, "apiVersion")?, field(top, "kind")?);
    // Clients that join group and version send `/v1`.
    let is_joined = gvk.group.is_empty() && sent_version.strip_prefix('/') == Some(api_version.as_str());
    if !sent_version.is_empty() && sent_version != api_version && !is_joined {
        return Err(Status::bad_request(format!(
            "the API version in the data ({sent_version}) does not match the expected API version ({api_version})"
        )));
    }
    if !sent_kind.is_empty() && sent_kind != gvk.kind {
        return Err(Status::bad_request(format!(
            "{sent_kind} in version {:?} cannot be handled as a {kind}: no kind {sent_kind:?} is expected here",
            gvk.version,
            kind = gvk.kind
        )));
    }
    top.insert("apiVersion".into(), api_version.into());
    top.insert("kind".into(), gvk.kind.as_ref().into());
    match top.get("metadata") {
        None | Some(Value::Null | Value::Object(_)) => Ok(()),
        Some(other) => Err(Status::bad_request(format!(
            "{kind} in version {:?} cannot be handled as a {kind}: json: cannot unmarshal {found} into Go struct field \
             {kind}.metadata of type v1.ObjectMeta",
            gvk.version,
            kind = gvk.kind,
            found = json_name(other)
        ))),
    }
}

/// Sets the namespace; 400 if it differs from the request's.
pub fn check_namespace(body: &mut Value, namespace: &str) -> Result<(), Status> {
    let sent = text(body, "namespace");
    if !sent.is_empty() && sent != namespace && !namespace.is_empty() {
        return Err(Status::bad_request(
            "the namespace of the provided object does not match the namespace sent on the request",
        ));
    }
    set_text(body, "namespace", namespace);
    Ok(())
}

/// 400 if the body of an update has no name.
pub fn require_name(body: &Value, name: &str) -> Result<(), Status> {
    if text(body, "name").is_empty() {
        return Err(Status::bad_request(format!(
            "the name of the object ({name} based on URL) was undeterminable: name must be provided"
        )));
    }
    Ok(())
}

/// Sets the name; 400 if it differs from the URL's.
pub(crate) fn check_name(body: &mut Value, name: &str) -> Result<(), Status> {
    let sent = text(body, "name");
    if !sent.is_empty() && sent != name {
        return Err(Status::bad_request(format!(
            "the name of the object ({sent}) does not match the name on the URL ({name})"
        )));
    }
    set_text(body, "name", name);
    Ok(())
}

/// A name with a random suffix of five characters.
pub(crate) fn generated_name(base: &str, mut random: u128) -> String {
    let mut end = base.len().min(GENERATED_BASE);
    while !base.is_char_boundary(end) {
        end -= 1;
    }
    let mut name = base[..end].to_owned();
    for _ in 0..5 {
        name.push(char::from(SUFFIX[(random % SUFFIX.len() as u128) as usize]));
        random /= SUFFIX.len() as u128;
    }
    name
}

/// Removes the metadata that clients cannot give to a new object.
pub fn wipe(object: &mut Value) {
    let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) else { return };
    for key in ["creationTimestamp", "deletionGracePeriodSeconds", "deletionTimestamp", "selfLink", "uid"] {
        metadata.remove(key);
    }
}

/// Sets the server-controlled metadata of a new object.
pub(crate) fn fill_create(object: &mut Value, uid: &str, now: jiff::Timestamp, generation: bool) {
    wipe(object);
    let Some(metadata) = metadata(object) else { return };
    metadata.remove("resourceVersion");
    metadata.insert("uid".into(), uid.into());
    metadata.insert("creationTimestamp".into(), rfc3339(now).into());
    // Kinds without a generation keep the client's value.
    if generation {
        metadata.insert("generation".into(), 1.into());
    }
}

/// Restores server-controlled metadata that an update omits or must not change.
pub(crate) fn fill_update(new: &mut Value, old: &Value, dry_run: bool) {
    let before = |key: &str| old.get("metadata").and_then(|m| m.get(key)).cloned();
    let Some(metadata) = metadata(new) else { return };
    // Dry runs return it, but it is never stored.
    if !dry_run {
        metadata.remove("selfLink");
    }
    for key in ["resourceVersion", "generation"] {
        match before(key) {
            Some(value) => metadata.insert(key.into(), value),
            None => metadata.remove(key),
        };
    }
    // A different time is ignored, not rejected.
    for key in ["creationTimestamp", "deletionTimestamp"] {
        if let Some(time) = before(key) {
            metadata.insert(key.into(), time);
        }
    }
    for key in ["uid", "deletionGracePeriodSeconds"] {
        let absent = metadata.get(key).is_none_or(Value::is_null);
        if let (true, Some(value)) = (absent, before(key)) {
            metadata.insert(key.into(), value);
        }
    }
}

/// Increments `metadata.generation`.
pub(crate) fn bump_generation(object: &mut Value) {
    if let Some(metadata) = metadata(object) {
        let last = metadata.get("generation").and_then(Value::as_i64).unwrap_or(0);
        metadata.insert("generation".into(), (last + 1).into());
    }
}

/// The resource version in the body of an update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expected {
    /// Any version.
    Any,
    /// Only this revision.
    Revision(u64),
}

/// Parses `metadata.resourceVersion` of a body.
pub(crate) fn expected(body: &Value) -> Result<Expected, Status> {
    match text(body, "resourceVersion") {
        "" | "0" => Ok(Expected::Any),
        digits => digits.parse().map(Expected::Revision).map_err(|_| {
            let why = format!("strconv.ParseUint: parsing {digits:?}: invalid syntax");
            Status { code: 500, ..Status::new(skep_object::Reason::Unknown, why) }
        }),
    }
}

/// 409 for an object whose UID is not the expected one; `found` is empty if there is no object.
pub(crate) fn other_uid(row: &Resource, name: &str, expected: &str, found: &str) -> Status {
    let why = format!("Precondition failed: UID in precondition: {expected}, UID in object meta: {found}");
    Status::conflict(&row.group_resource(), name, why)
}

/// Checks the preconditions of a write: UID and resource version.
pub fn check_preconditions(
    row: &Resource,
    current: &Arc<Object>,
    uid: &str,
    revision: Option<u64>,
) -> Result<(), Status> {
    let name = &current.meta().name;
    if !uid.is_empty() && uid != &*current.meta().uid {
        return Err(other_uid(row, name, uid, &current.meta().uid));
    }
    match revision {
        Some(requested) if requested != current.revision() => {
            let why = format!(
                "Precondition failed: ResourceVersion in precondition: {requested}, ResourceVersion in object meta: {}",
                current.revision()
            );
            Err(Status::conflict(&row.group_resource(), name, why))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn generated_names_are_dns_labels() {
        let name = generated_name(&"a".repeat(80), 12_345_678_901);
        assert_eq!(name.len(), 63);
        assert!(name.bytes().skip(58).all(|b| SUFFIX.contains(&b)));
        assert_ne!(generated_name("a-", 1), generated_name("a-", 2));
        assert_eq!(generated_name(&"é".repeat(40), 0).chars().filter(|c| *c == 'é').count(), 29);
    }

    #[test]
    fn kinds_and_namespaces_must_match() {
        let gvk = GroupVersionKind::new("apps", "v1", "Deployment");
        let mut body = json!({});
        check_kind(&mut body, &gvk).unwrap();
        assert_eq!(body, json!({"apiVersion": "apps/v1", "kind": "Deployment"}));
        let mut joined = json!({"apiVersion": "/v1"});
        check_kind(&mut joined, &GroupVersionKind::new("", "v1", "Pod")).unwrap();
        assert_eq!(joined["apiVersion"], "v1");
        for bad in [
            json!({"apiVersion": "v1"}),
            json!({"apiVersion": "/apps/v1"}),
            json!({"kind": "Pod"}),
            json!([]),
            json!({"kind": 3}),
            json!({"metadata": []}),
        ] {
            assert_eq!(check_kind(&mut bad.clone(), &gvk).unwrap_err().code, 400, "{bad}");
        }
        assert!(check_namespace(&mut json!({"metadata": {"namespace": "a"}}), "b").is_err());
        let mut body = json!({"metadata": {"namespace": "a"}});
        check_namespace(&mut body, "").unwrap();
        assert_eq!(body, json!({"metadata": {}}));
    }

    #[test]
    fn updates_cannot_change_server_controlled_metadata() {
        let old = json!({"metadata": {"uid": "u", "generation": 3, "resourceVersion": "9",
            "creationTimestamp": "t", "deletionTimestamp": "d", "deletionGracePeriodSeconds": 0}});
        let mut new = json!({"metadata": {"generation": 7, "selfLink": "/x", "resourceVersion": "1"}});
        fill_update(&mut new, &old, false);
        assert_eq!(new, old);
    }

    #[test]
    fn updates_ignore_times_and_may_remove_the_base_of_a_name() {
        let old =
            json!({"metadata": {"creationTimestamp": "c", "deletionTimestamp": "d", "generateName": "a-"}});
        let mut new = json!({"metadata": {"creationTimestamp": "x", "deletionTimestamp": "y"}});
        fill_update(&mut new, &old, false);
        assert_eq!(new, json!({"metadata": {"creationTimestamp": "c", "deletionTimestamp": "d"}}));
    }
}
