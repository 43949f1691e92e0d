//! What the leader has made of its folder.

use crate::folder::Listing;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use skep_client::{Collection, Target};
use skep_object::json::text;
use skep_object::{GroupVersion, Object};
use std::collections::BTreeMap;
use std::path::Path;

/// Namespace and name of the ConfigMap with the [`Record`].
pub const RECORD: (&str, &str) = ("kube-system", "skep-manifests");

/// Group, version, resource, namespace and name of an object.
pub(crate) type Address = [String; 5];

pub(crate) fn target([group, version, resource, namespace, name]: &Address) -> Target {
    let group_version = GroupVersion::new(group.clone(), version.clone());
    Collection { group_version, resource: resource.clone().into(), namespace: None }.item(namespace, name)
}

pub(crate) fn address(row: &skep_api::Resource, namespace: &str, name: &str) -> Address {
    let namespace = match namespace {
        _ if !row.namespaced() => "",
        "" => "default",
        namespace => namespace,
    };
    [&*row.gvk.group, &row.gvk.version, &row.plural, namespace, name].map(str::to_owned)
}

/// The outcome of the last attempt to apply the folder.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The server whose folder it is.
    pub(crate) server: String,
    /// Of the files.
    pub(crate) digest: String,
    /// Number of objects that are applied.
    pub(crate) applied: usize,
    /// Each with its file and line.
    pub(crate) problems: Vec<String>,
    /// With pruning, the objects that came from the folder of this server, by UID.
    pub(crate) objects: BTreeMap<String, Address>,
}

impl Record {
    /// Reads the ConfigMap. A damaged one counts as empty, so nothing is deleted because of it.
    pub fn read(map: &Object) -> Record {
        serde_json::from_str(text(&map.value(), "/data/record")).unwrap_or_default()
    }

    pub(crate) fn config_map(&self) -> Value {
        let (metadata, record) = (json!({"namespace": RECORD.0, "name": RECORD.1}), json!(self).to_string());
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"record": record}})
    }
}

/// The state of a server's folder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FolderStatus {
    /// One line for people. There is none if neither this server nor the leader has manifests.
    pub summary: Option<String>,
    /// What is wrong with the folder or its files.
    pub problems: Vec<String>,
    /// Whether this server leads, and has not yet tried to apply the present files.
    pub is_applying: bool,
}

/// Compares a server's folder with the leader's record. Blocks on the disk.
pub fn status(dir: &Path, record: Record, leads: bool) -> FolderStatus {
    let listing = Listing::of(dir);
    let is_current = listing.digest(|_, _| ()) == record.digest;
    if is_current && listing.is_empty() && record.problems.is_empty() {
        return FolderStatus::default();
    }
    let (dir, Record { applied, mut problems, .. }) = (dir.display(), record);
    if !is_current && !leads {
        problems.push(format!(
            "the files in {dir} differ from those that the leading server has applied: give all servers the same files"
        ));
    }
    let is_applying = leads && !is_current;
    let changes = if is_applying { "; changes are being applied" } else { "" };
    FolderStatus { summary: Some(format!("{applied} applied from {dir}{changes}")), problems, is_applying }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_whose_folder_differs_from_that_of_the_leader_says_so() {
        let [own, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        assert_eq!(status(own.path(), Record::default(), false), FolderStatus::default());
        std::fs::write(other.path().join("a.yaml"), "# a").unwrap();
        let record = Record { digest: Listing::of(other.path()).read().digest, ..Record::default() };
        assert!(status(own.path(), record.clone(), false).problems.concat().contains("same files"));
        let of_leader = status(own.path(), record.clone(), true);
        assert!(of_leader.problems.is_empty() && of_leader.is_applying);
        std::fs::write(own.path().join("a.yaml"), "# a").unwrap();
        assert!(!status(own.path(), record.clone(), true).is_applying);
        assert!(status(own.path(), record, false).problems.is_empty());
        assert!(status(own.path(), Record::default(), false).problems.concat().contains("same files"));
    }

    #[test]
    fn the_record_of_0_3_0_opens_whole_and_matches_its_folder() {
        let released = json!({
            "server": "one", "digest": "dc61cecf8c856f5c0d6f68c1d0c77d65", "applied": 1, "problems": ["a.yaml:1: no kind"],
            "objects": {"5f1c": ["apps", "v1", "deployments", "shop", "web"]},
        });
        let map = json!({
            "apiVersion": "v1", "kind": "ConfigMap", "data": {"record": released.to_string()},
            "metadata": {"namespace": "kube-system", "name": "skep-manifests"},
        });
        let record = Record::read(&Object::from_value(map.clone(), 1, &[]).unwrap());
        assert_eq!(json!(record), released);
        assert_eq!(record.config_map()["metadata"], map["metadata"]);
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("a.yaml"), "# a").unwrap();
        assert_eq!(status(dir.path(), record, false).problems, ["a.yaml:1: no kind"]);
    }
}
