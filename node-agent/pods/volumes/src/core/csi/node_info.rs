//! What Node and CSINode say of the CSI drivers on a node.
//! Source: `pkg/volume/csi/nodeinfomanager`.

use super::messages::NodeGetInfoResponse;
use serde_json::{Map, Value, json};
use skep_views::storage::{CsiNode, DriverEntry};
use skep_views::{FromTree, ObjectMeta};

/// Annotation of nodes with their names for CSI drivers, as JSON.
const NODE_IDS: &str = "csi.volume.kubernetes.io/nodeid";

/// The names that a Node has for its drivers, by driver.
fn node_ids(node: &ObjectMeta) -> Map<String, Value> {
    serde_json::from_str(node.annotations.get(NODE_IDS).unwrap_or_default()).unwrap_or_default()
}

/// Whether a Node has this driver.
pub fn has_driver(node: &ObjectMeta, driver: &str) -> bool {
    node_ids(node).contains_key(driver)
}

/// The patch that adds a driver to a Node, or removes it if `info` is `None`. Returns `None` if nothing changes.
pub fn node_patch(
    node: &ObjectMeta,
    driver: &str,
    info: Option<&NodeGetInfoResponse>,
) -> Result<Option<Value>, String> {
    let before = node_ids(node);
    let mut ids = before.clone();
    let mut labels = Map::new();
    match info {
        Some(info) => {
            ids.insert(driver.to_owned(), info.node_id.clone().into());
            for (key, value) in info.accessible_topology.iter().flat_map(|topology| &topology.segments) {
                match node.labels.get(key) {
                    None => drop(labels.insert(key.clone(), value.clone().into())),
                    Some(present) if present == value => {}
                    Some(present) => {
                        return Err(format!(
                            "detected topology value collision: driver reported {key:?}:{value:?} but existing label is \
                             {key:?}:{present:?}; remove the label from the node if the driver is right"
                        ));
                    }
                }
            }
        }
        None => drop(ids.remove(driver)),
    }
    if ids == before && labels.is_empty() {
        return Ok(None);
    }
    let text = if ids.is_empty() { Value::Null } else { Value::Object(ids).to_string().into() };
    Ok(Some(json!({"metadata": {
        "resourceVersion": node.resource_version,
        "annotations": {NODE_IDS: text}, "labels": labels,
    }})))
}

/// The entry of a driver in a CSINode.
fn entry(driver: &str, info: &NodeGetInfoResponse) -> Value {
    let topology = info.accessible_topology.iter();
    let keys: Vec<&String> = topology.flat_map(|topology| topology.segments.keys()).collect();
    let mut entry = json!({"name": driver, "nodeID": info.node_id, "topologyKeys": keys});
    if info.max_volumes_per_node > 0 {
        entry["allocatable"] = json!({"count": info.max_volumes_per_node.min(i64::from(i32::MAX))});
    }
    entry
}

/// The lists of drivers to write to a CSINode one after the other, so that it has this driver, or does not have it if `info` is `None`.
/// Only the maximum number of volumes of an entry can be changed, so one that differs otherwise is removed first.
pub fn driver_lists(csi_node: &CsiNode, driver: &str, info: Option<&NodeGetInfoResponse>) -> Vec<Vec<Value>> {
    let is_own = |entry: &Value| DriverEntry::from_tree(entry).name == driver;
    let (own, others): (Vec<Value>, Vec<Value>) = csi_node.drivers.iter().cloned().partition(is_own);
    let wanted = info.map(|info| entry(driver, info));
    let (old, new) = (own.first().map(DriverEntry::from_tree), wanted.as_ref().map(DriverEntry::from_tree));
    let mut lists = Vec::new();
    if old == new {
        return lists;
    }
    let is_kept = old
        .zip(new)
        .is_some_and(|(old, new)| old.node_id == new.node_id && old.topology_keys == new.topology_keys);
    if !own.is_empty() && !is_kept {
        lists.push(others.clone());
    }
    if let Some(wanted) = wanted {
        lists.push(others.into_iter().chain([wanted]).collect());
    }
    lists
}

#[cfg(test)]
mod tests {
    use super::super::messages::Topology;
    use super::*;

    fn info(id: &str, zone: &str) -> NodeGetInfoResponse {
        let segments = [("example.com/zone".to_owned(), zone.to_owned())].into();
        NodeGetInfoResponse {
            node_id: id.into(),
            max_volumes_per_node: 5,
            accessible_topology: Some(Topology { segments }),
        }
    }

    fn meta(node: &Value) -> ObjectMeta {
        ObjectMeta::from_tree(&node["metadata"])
    }

    #[test]
    fn a_node_has_the_ids_and_labels_of_its_drivers() {
        let mut node =
            json!({"metadata": {"resourceVersion": "7", "annotations": {NODE_IDS: r#"{"b":"2"}"#}}});
        let patch = node_patch(&meta(&node), "a", Some(&info("1", "z"))).unwrap().unwrap();
        assert_eq!(patch["metadata"]["annotations"][NODE_IDS], r#"{"a":"1","b":"2"}"#);
        assert_eq!(patch["metadata"]["labels"], json!({"example.com/zone": "z"}));
        assert_eq!(patch["metadata"]["resourceVersion"], "7");
        node["metadata"]["annotations"] = patch["metadata"]["annotations"].clone();
        node["metadata"]["labels"] = patch["metadata"]["labels"].clone();
        assert_eq!(node_patch(&meta(&node), "a", Some(&info("1", "z"))), Ok(None));
        assert!(
            has_driver(&meta(&node), "b")
                && !has_driver(&meta(&node), "c")
                && !has_driver(&meta(&json!({})), "b")
        );
        assert!(
            node_patch(&meta(&node), "a", Some(&info("1", "y")))
                .unwrap_err()
                .contains("topology value collision")
        );
        let patch = node_patch(&meta(&node), "a", None).unwrap().unwrap();
        assert_eq!(patch["metadata"]["annotations"][NODE_IDS], r#"{"b":"2"}"#);
        assert_eq!(node_patch(&meta(&json!({})), "a", None), Ok(None));
        let last = json!({"metadata": {"annotations": {NODE_IDS: r#"{"a":"1"}"#}}});
        assert!(
            node_patch(&meta(&last), "a", None).unwrap().unwrap()["metadata"]["annotations"][NODE_IDS]
                .is_null()
        );
    }

    #[test]
    fn changed_drivers_are_replaced_in_two_steps() {
        let other = json!({"name": "b", "nodeID": "2"});
        let csi_node = |drivers: &[Value]| CsiNode::from_tree(&json!({"spec": {"drivers": drivers}}));
        let lists = driver_lists(&csi_node(std::slice::from_ref(&other)), "a", Some(&info("1", "z")));
        let [list] = lists.as_slice() else { panic!("{lists:?}") };
        let own = json!({"name": "a", "nodeID": "1", "topologyKeys": ["example.com/zone"], "allocatable": {"count": 5}});
        assert_eq!(list, &[other.clone(), own.clone()]);
        let present = csi_node(&[own, other.clone()]);
        assert!(driver_lists(&present, "a", Some(&info("1", "z"))).is_empty());
        let more = NodeGetInfoResponse { max_volumes_per_node: 8, ..info("1", "z") };
        let lists = driver_lists(&present, "a", Some(&more));
        let [list] = lists.as_slice() else { panic!("the driver would be missing for a moment: {lists:?}") };
        assert_eq!(list[1]["allocatable"]["count"], 8);
        let lists = driver_lists(&present, "a", Some(&info("9", "z")));
        assert_eq!((lists.len(), &lists[0]), (2, &vec![other.clone()]));
        assert_eq!(driver_lists(&present, "a", None), [[other.clone()]]);
        assert!(driver_lists(&csi_node(&[other]), "a", None).is_empty());
    }
}
