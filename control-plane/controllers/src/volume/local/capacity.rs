//! CSIStorageCapacities of nodes with local volumes, by which the scheduler finds nodes with enough space. Pure: no clock or I/O.

use super::model::Node;
use super::terms::overcommits;
use serde_json::{Value, json};
use skep_object::well_known::HOSTNAME;
use skep_views::storage::StorageCapacity;
use skep_views::{StorageClass, WithTree};

/// Namespace of the objects.
pub(super) const NAMESPACE: &str = "kube-system";

/// A change of a CSIStorageCapacity.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Change {
    Create(Value),
    Update(Value),
    Delete(String),
}

/// The end of the names of a node's objects. A node that was registered anew gets new ones, while the garbage collector may still
/// have to delete the old ones.
fn suffix(node: &Node) -> String {
    format!(".{}", node.uid)
}

/// The uid of the node in the name of an object.
pub(super) fn node_uid(name: &str) -> &str {
    name.rsplit_once('.').map_or("", |(_, uid)| uid)
}

/// The capacity for a class that allows claims of any size.
const UNLIMITED: &str = "1Ei";

fn capacity(node: &Node, class: &StorageClass, free: &str) -> Value {
    let (class, free) = (&class.name, if overcommits(class) { UNLIMITED } else { free });
    json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "CSIStorageCapacity",
        "metadata": {
            "name": format!("{class}{}", suffix(node)), "namespace": NAMESPACE,
            "ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": node.name, "uid": node.uid}],
        },
        "storageClassName": class,
        "nodeTopology": {"matchLabels": {HOSTNAME: node.hostname}},
        "capacity": free,
    })
}

/// The changes after which there is one object for each of the StorageClasses, and none if the node has no local volumes.
pub(super) fn changes(node: &Node, classes: &[StorageClass], present: &[Value]) -> Vec<Change> {
    let of_class = |class: &StorageClass| Some(capacity(node, class, &node.directory.as_ref()?.free).into());
    let wanted: Vec<WithTree<StorageCapacity>> = classes.iter().filter_map(of_class).collect();
    let present = present.iter().cloned().map(WithTree::<StorageCapacity>::from);
    let own: Vec<_> = present.filter(|object| node_uid(&object.name) == node.uid).collect();
    let mut changes = Vec::new();
    for object in &own {
        // Class and topology cannot be changed.
        match wanted.iter().find(|wanted| wanted.name == object.name && wanted.nodes == object.nodes) {
            None => changes.push(Change::Delete(object.name.clone())),
            Some(wanted) if wanted.capacity != object.capacity => {
                let mut tree = object.tree.clone();
                tree["capacity"] = wanted.tree["capacity"].clone();
                changes.push(Change::Update(tree));
            }
            Some(_) => {}
        }
    }
    // An object with another topology is created again once its deletion is seen.
    let missing = wanted.into_iter().filter(|wanted| own.iter().all(|object| object.name != wanted.name));
    changes.extend(missing.map(|wanted| Change::Create(wanted.tree)));
    changes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::view;
    use skep_object::local_volumes::{LocalVolumes, Requests};

    fn node(free: Option<&str>) -> Node {
        let directory = free.map(|free| LocalVolumes {
            path: "/v".to_owned(),
            free: free.to_owned(),
            ..LocalVolumes::default()
        });
        Node {
            name: "n1".to_owned(),
            uid: "u1".to_owned(),
            hostname: "host1".to_owned(),
            directory,
            requests: Requests::new(),
        }
    }

    fn created(changes: Vec<Change>) -> Vec<Value> {
        let object = |change| match change {
            Change::Create(object) => object,
            other => panic!("{other:?}"),
        };
        changes.into_iter().map(object).collect()
    }

    #[test]
    fn each_class_has_the_free_space_of_the_node() {
        let classes = ["skep-local", "kept"].map(|name| view(&json!({"metadata": {"name": name}})));
        let first = created(changes(&node(Some("83Gi")), &classes, &[]));
        assert_eq!(first.len(), 2);
        assert_eq!(first[0]["metadata"]["name"], "skep-local.u1");
        assert_eq!(first[0]["metadata"]["ownerReferences"][0]["uid"], "u1");
        assert_eq!(first[0]["nodeTopology"], json!({"matchLabels": {HOSTNAME: "host1"}}));
        assert_eq!(first[1]["storageClassName"], "kept");
        assert_eq!(first[1]["capacity"], "83Gi");
        assert_eq!(changes(&node(Some("83Gi")), &classes, &first), []);
        let less = changes(&node(Some("80Gi")), &classes[..1], &first);
        let mut smaller = first[0].clone();
        smaller["capacity"] = "80Gi".into();
        assert_eq!(less, [Change::Update(smaller), Change::Delete("kept.u1".to_owned())]);
        let generous =
            [view(&json!({"metadata": {"name": "any"}, "parameters": {"allowOvercommit": "true"}}))];
        assert_eq!(created(changes(&node(Some("0")), &generous, &[]))[0]["capacity"], UNLIMITED);
    }

    #[test]
    fn nodes_without_local_volumes_have_no_capacity() {
        let classes = [view(&json!({"metadata": {"name": "skep-local"}}))];
        let mut present = created(changes(&node(Some("1Gi")), &classes, &[]));
        let mut other = present[0].clone();
        other["metadata"]["name"] = "skep-local.u2".into();
        present.push(other);
        let deleted = [Change::Delete("skep-local.u1".to_owned())];
        assert_eq!(changes(&node(None), &classes, &present), deleted);
        let moved = Node { hostname: "host2".to_owned(), ..node(Some("1Gi")) };
        assert_eq!(changes(&moved, &classes, &present), deleted, "a changed topology needs a new object");
        assert_eq!(created(changes(&moved, &classes, &present[1..])).len(), 1);
    }
}
