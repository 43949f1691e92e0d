//! Mirror pods: the API objects of static pods.
//! Source: kubelet `pod/mirror_client.go`, `tryReconcileMirrorPods`.

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use skep_object::pod::refs::MIRROR;
use skep_pods_lifecycle::pod::sandbox::{PodId, id};

/// A static pod of the node.
#[derive(Debug, Clone, Copy)]
pub struct StaticPod<'a> {
    /// The pod with its status.
    pub pod: &'a Pod,
    /// Whether it ends because its manifest was removed or changed.
    pub is_ending: bool,
}

/// What to do at the API server.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Change<'a> {
    /// Create the mirror pod of this static pod.
    Create(&'a Pod),
    /// Delete this mirror pod.
    Delete(&'a Pod),
    /// Write the status of the static pod to its mirror pod.
    Report {
        /// The static pod.
        pod: &'a Pod,
        /// Its mirror pod.
        mirror: &'a Pod,
    },
}

/// The uid of the static pod that a mirror pod stands for; `None` if it is no mirror pod.
pub fn mirrored(pod: &Pod) -> Option<&str> {
    pod.metadata.annotations.as_ref()?.get(MIRROR).map(String::as_str)
}

fn same_name(a: &Pod, b: &Pod) -> bool {
    let (PodId { namespace, name, .. }, PodId { namespace: other_namespace, name: other, .. }) =
        (id(a), id(b));
    namespace == other_namespace && name == other
}

/// The changes that make the mirror pods match the static pods. The mirror pod of a removed manifest stays until nothing runs any more,
/// and a deleted one is created again.
pub fn changes<'a>(pods: &[StaticPod<'a>], mirrors: &[&'a Pod]) -> Vec<Change<'a>> {
    let mut out = Vec::new();
    for mirror in mirrors.iter().copied() {
        let own =
            pods.iter().find(|one| mirrored(mirror) == Some(id(one.pod).uid) && same_name(one.pod, mirror));
        out.push(match own {
            Some(own) if mirror.metadata.deletion_timestamp.is_none() => {
                Change::Report { pod: own.pod, mirror }
            }
            _ => Change::Delete(mirror),
        });
    }
    let missing = pods.iter().filter(|one| !one.is_ending && !mirrors.iter().any(|m| same_name(m, one.pod)));
    out.extend(missing.map(|one| Change::Create(one.pod)));
    out
}

/// The mirror pod of a static pod, which belongs to the Node object with this name and uid.
pub fn object(pod: &Pod, node: &str, node_uid: &str) -> Value {
    let mut tree = json!(pod);
    if let Some(tree) = tree.as_object_mut() {
        tree.remove("status");
    }
    let metadata = &mut tree["metadata"];
    metadata["annotations"][MIRROR] = id(pod).uid.into();
    metadata["uid"] = Value::Null;
    metadata["ownerReferences"] =
        json!([{"apiVersion": "v1", "kind": "Node", "name": node, "uid": node_uid, "controller": true}]);
    tree
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(name: &str, uid: &str, mirrored: Option<&str>) -> Pod {
        let annotations = mirrored.map_or(json!({}), |of| json!({MIRROR: of}));
        let metadata = json!({"namespace": "a", "name": name, "uid": uid, "annotations": annotations});
        serde_json::from_value(json!({"metadata": metadata})).unwrap()
    }

    #[test]
    fn deleted_mirror_is_created_again() {
        let web = pod("web", "1", None);
        let all = [StaticPod { pod: &web, is_ending: false }];
        assert_eq!(changes(&all, &[]), [Change::Create(&web)]);
        let mut mirror = pod("web", "m", Some("1"));
        assert_eq!(changes(&all, &[&mirror]), [Change::Report { pod: &web, mirror: &mirror }]);
        mirror.metadata.deletion_timestamp =
            Some(serde_json::from_value(json!("2026-05-01T12:00:00Z")).unwrap());
        assert_eq!(changes(&all, &[&mirror]), [Change::Delete(&mirror)]);
    }

    #[test]
    fn mirror_of_a_removed_manifest_stays_until_the_pod_has_ended() {
        let (web, mirror) = (pod("web", "1", None), pod("web", "m", Some("1")));
        let ending = [StaticPod { pod: &web, is_ending: true }];
        assert_eq!(changes(&ending, &[&mirror]), [Change::Report { pod: &web, mirror: &mirror }]);
        assert_eq!(changes(&ending, &[]), []);
        assert_eq!(changes(&[], &[&mirror]), [Change::Delete(&mirror)]);
    }

    #[test]
    fn mirror_of_the_former_contents_is_replaced() {
        let (new, mirror) = (pod("web", "2", None), pod("web", "m", Some("1")));
        let all = [StaticPod { pod: &new, is_ending: false }];
        assert_eq!(changes(&all, &[&mirror]), [Change::Delete(&mirror)], "the new one is created after that");
    }

    #[test]
    fn mirror_belongs_to_the_node() {
        let tree = object(&pod("web", "1", None), "n", "u");
        assert_eq!(tree["metadata"]["annotations"][MIRROR], "1");
        assert_eq!(tree["metadata"]["ownerReferences"][0]["uid"], "u");
        assert!(tree["metadata"]["uid"].is_null() && tree["status"].is_null());
        assert_eq!(tree["kind"], "Pod");
    }
}
