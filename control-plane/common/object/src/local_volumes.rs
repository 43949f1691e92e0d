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

/// What comes before the reason in a failed request.
const FAILED: &str = "error: ";

/// Where a node keeps local volumes, and how much room it has for new ones.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct LocalVolumes {
    /// The directory that contains the volumes.
    pub path: String,
    /// The free space, a quantity.
    pub free: String,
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

/// What a node shall do with a volume, or why it could not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Make the volume's directory.
    Create,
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
    let request = |value: &Value| match value.as_str()? {
        "create" => Some(Request::Create),
        "remove" => Some(Request::Remove),
        other => other.strip_prefix(FAILED).map(|reason| Request::Failed(reason.to_owned())),
    };
    entries.into_iter().filter_map(|(name, value)| Some((name, request(&value)?))).collect()
}

/// The annotation's text.
pub fn render_requests(requests: &Requests) -> String {
    let text = |request: &Request| match request {
        Request::Create => "create".to_owned(),
        Request::Remove => "remove".to_owned(),
        Request::Failed(reason) => format!("{FAILED}{reason}"),
    };
    let entries = requests.iter().map(|(name, request)| (name.clone(), Value::String(text(request))));
    Value::Object(entries.collect()).to_string()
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
        let state = LocalVolumes { path: "/var/lib/skep/volumes".to_owned(), free: "83Gi".to_owned() };
        assert_eq!(state.render(), r#"{"path":"/var/lib/skep/volumes","free":"83Gi"}"#);
        assert_eq!(LocalVolumes::read(&node(STATE, &state.render())), Some(state));
        for broken in ["", "{}", r#"{"path":"/a"}"#, r#"{"path":1,"free":"1Gi"}"#, "[]"] {
            assert_eq!(LocalVolumes::read(&node(STATE, broken)), None, "{broken}");
        }
        assert_eq!(LocalVolumes::read(&json!({"metadata": {"name": "a"}})), None);
    }

    #[test]
    fn requests_survive_their_annotation() {
        let requests = Requests::from([
            ("pvc-1".to_owned(), Request::Create),
            ("pvc-2".to_owned(), Request::Remove),
            ("pvc-3".to_owned(), Request::Failed("no space: \"/a\"".to_owned())),
        ]);
        let text = render_requests(&requests);
        assert_eq!(text, r#"{"pvc-1":"create","pvc-2":"remove","pvc-3":"error: no space: \"/a\""}"#);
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
