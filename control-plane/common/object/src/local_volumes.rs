//! Volumes that Skep makes on its nodes: what a node offers, and what the control plane asks it for. Both are annotations
//! of the Node object, so that a node needs no rights of its own on PersistentVolumes.

use std::collections::BTreeMap;

use serde_json::Value;

/// The provisioner's name in StorageClasses. It has no CSIDriver object, whose name could not contain the slash.
pub const PROVISIONER: &str = "skep.dev/local";
/// The annotation in which a node publishes its [`LocalVolumes`].
pub const STATE: &str = "skep.dev/local-volumes";
/// The annotation with the [`Requests`] to a node.
pub const REQUESTS: &str = "skep.dev/local-volume-requests";

/// The annotation of a PersistentVolume with the name of the node that has its directory.
pub const NODE: &str = "skep.dev/local-volume-node";
/// The annotation of a PersistentVolume with the [`Terms`] that its node has accepted.
pub const TERMS: &str = "skep.dev/local-volume-terms";
/// The annotation of a PersistentVolume whose claim was deleted: the time at which its data is deleted.
pub const KEPT_UNTIL: &str = "skep.dev/kept-until";
/// The parameter of a StorageClass that allows claims for which the node has no room.
pub const OVERCOMMIT: &str = "allowOvercommit";
/// The parameter of a StorageClass that says whether volumes are limited to their size.
pub const ENFORCE_SIZE: &str = "enforceSize";

/// What comes before the reason in a failed request.
const FAILED: &str = "error: ";

/// Where a node keeps local volumes, and how much room it has for new ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LocalVolumes {
    /// The directory that contains the volumes.
    pub path: String,
    /// The space that is promised to nobody, a quantity. It includes the data of deleted claims.
    pub free: String,
    /// Whether the data of deleted claims has to make room.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_room: bool,
    /// The volumes whose [`Terms`] the node does not know.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub without_terms: Vec<String>,
}

impl LocalVolumes {
    /// What a Node object says; `None` if the node has no local volumes.
    pub fn read(node: &Value) -> Option<LocalVolumes> {
        serde_json::from_str(annotation(node, STATE)?).ok()
    }

    /// The annotation's text.
    pub fn render(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }
}

/// What a volume gets from its node.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct Terms {
    /// Its claim, as `namespace/name`.
    pub claim: String,
    /// Its size in bytes.
    pub size: u64,
    /// Whether it must stay within that size.
    #[serde(rename = "limited")]
    pub is_limited: bool,
    /// Whether the node keeps that much space for it.
    #[serde(rename = "promised")]
    pub is_promised: bool,
    /// Whether its claim was deleted, so that its data may make room for others.
    #[serde(rename = "released")]
    pub is_released: bool,
}

impl Terms {
    /// Those in the annotation of a PersistentVolume.
    pub fn read(volume: &Value) -> Option<Terms> {
        serde_json::from_str(annotation(volume, TERMS)?).ok()
    }

    /// The annotation's text.
    pub fn render(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }
}

/// What a node shall do with a volume, or why it could not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Make the volume's directory.
    Create(Terms),
    /// Apply other terms to an existing volume.
    Change(Terms),
    /// Delete the volume's directory with its content.
    Remove,
    /// The node failed for this reason.
    Failed(String),
}

/// Requests by volume name. The node removes an entry that it has carried out.
pub type Requests = BTreeMap<String, Request>;

/// The requests in a Node object. Malformed content counts as none. Names are as written: check them with [`is_volume_name`]
/// before they become paths.
pub fn read_requests(node: &Value) -> Requests {
    let text = annotation(node, REQUESTS).unwrap_or_default();
    let entries: BTreeMap<String, Value> = serde_json::from_str(text).unwrap_or_default();
    let terms = |name: &str| serde_json::from_value(entries.get(&terms_key(name))?.clone()).ok();
    let request = |name: &str, value: &Value| match value.as_str()? {
        "create" => Some(Request::Create(terms(name).unwrap_or_default())),
        "change" => terms(name).map(Request::Change),
        "remove" => Some(Request::Remove),
        other => other.strip_prefix(FAILED).map(|reason| Request::Failed(reason.to_owned())),
    };
    entries.iter().filter_map(|(name, value)| Some((name.clone(), request(name, value)?))).collect()
}

fn terms_key(name: &str) -> String {
    format!("{name}/terms")
}

/// The annotation's text.
pub fn render_requests(requests: &Requests) -> String {
    let mut entries = serde_json::Map::new();
    for (name, request) in requests {
        let (text, terms) = match request {
            Request::Create(terms) => ("create".to_owned(), Some(terms)),
            Request::Change(terms) => ("change".to_owned(), Some(terms)),
            Request::Remove => ("remove".to_owned(), None),
            Request::Failed(reason) => (format!("{FAILED}{reason}"), None),
        };
        entries.insert(name.clone(), text.into());
        entries.extend(terms.map(|terms| (terms_key(name), serde_json::json!(terms))));
    }
    Value::Object(entries).to_string()
}

/// The parameters of a class that stands in for one of local-path-provisioner, whose claims request sizes that mean nothing.
pub fn without_sizes() -> Value {
    serde_json::json!({OVERCOMMIT: "true", ENFORCE_SIZE: "false"})
}

/// Whether it is the name of a local volume: `pvc-` and the UID of a claim. Such a name is one component of a path, never
/// a way out of the directory.
pub fn is_volume_name(name: &str) -> bool {
    let uid = name.strip_prefix("pvc-").unwrap_or_default();
    !uid.is_empty() && uid.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f' | b'-'))
}

fn annotation<'a>(node: &'a Value, name: &str) -> Option<&'a str> {
    node.get("metadata")?.get("annotations")?.get(name)?.as_str()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(name: &str, text: &str) -> Value {
        json!({"metadata": {"name": "a", "annotations": {name: text}}})
    }

    #[test]
    fn the_state_of_a_node_survives_its_annotation() {
        let state = LocalVolumes {
            path: "/var/lib/skep/volumes".to_owned(),
            free: "83Gi".to_owned(),
            ..LocalVolumes::default()
        };
        assert_eq!(state.render(), r#"{"path":"/var/lib/skep/volumes","free":"83Gi"}"#);
        assert_eq!(LocalVolumes::read(&node(STATE, &state.render())), Some(state));
        for broken in ["", "{}", r#"{"path":"/a"}"#, r#"{"path":1,"free":"1Gi"}"#, "[]"] {
            assert_eq!(LocalVolumes::read(&node(STATE, broken)), None, "{broken}");
        }
        assert_eq!(LocalVolumes::read(&json!({"metadata": {"name": "a"}})), None);
    }

    #[test]
    fn requests_survive_their_annotation() {
        let terms = Terms { claim: "d/c".to_owned(), size: 5, is_limited: true, ..Terms::default() };
        let requests = Requests::from([
            ("pvc-0".to_owned(), Request::Change(Terms { is_released: true, ..terms.clone() })),
            ("pvc-1".to_owned(), Request::Create(terms)),
            ("pvc-2".to_owned(), Request::Remove),
            ("pvc-3".to_owned(), Request::Failed("no space: \"/a\"".to_owned())),
        ]);
        let text = render_requests(&requests);
        for entry in [r#""pvc-1":"create""#, r#""pvc-2":"remove","pvc-3":"error: no space: \"/a\""}"#] {
            assert!(text.contains(entry), "{text}");
        }
        assert_eq!(read_requests(&node(REQUESTS, &text)), requests);
        assert_eq!(render_requests(&Requests::new()), "{}");
    }

    #[test]
    fn malformed_requests_count_as_none() {
        for broken in ["", "create", "[]", r#"{"pvc-1":1}"#, r#"{"pvc-1":"delete"}"#] {
            assert_eq!(read_requests(&node(REQUESTS, broken)), Requests::new(), "{broken}");
        }
        let mixed = read_requests(&node(REQUESTS, r#"{"pvc-1":null,"pvc-2":"remove"}"#));
        assert_eq!(mixed, Requests::from([("pvc-2".to_owned(), Request::Remove)]));
    }

    #[test]
    fn names_that_leave_the_directory_are_no_volume_names() {
        assert!(is_volume_name("pvc-0b1f2c3d-4e5f-6071-8293-a4b5c6d7e8f9"));
        for name in [
            "", "pvc-", "pvc", "0b1f", "pvc-..", "pvc-a/b", "pvc-A", "pvc-g", "../pvc-a", "pvc-a\0", "pvc-a ",
        ] {
            assert!(!is_volume_name(name), "{name:?}");
        }
    }
}
