//! The graph of the node authorizer: objects referenced by the pods of a node, the volumes bound to their claims, the secrets
//! of those volumes, and objects that refer to the node itself.

use serde_json::{Value, json};
use skep_object::json::text;
use skep_object::pod::refs;
use skep_object::{Object, json_text};
use skep_registry::cache::Index;
use skep_views::node::OfNode;
use skep_views::{PersistentVolume, View as _};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

type Name = Arc<str>;
/// Namespace and name.
type ObjectKey = (Name, Name);

/// The resources in the graph.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Pod,
    Volume,
    Attachment,
    Slice,
    CertificateRequest,
}

/// Kinds of objects that pods refer to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum RefKind {
    Secret,
    ConfigMap,
    Claim,
    ResourceClaim,
    ServiceAccount,
}

struct Pod {
    node: Name,
    refs: Vec<(RefKind, Name)>,
}

struct Volume {
    claim: ObjectKey,
    secrets: Vec<ObjectKey>,
}

/// The graph; every edge can be looked up by its source object.
#[derive(Default)]
pub(super) struct Graph {
    pods: HashMap<ObjectKey, Pod>,
    /// Number of pods per node that refer to an object.
    referenced: HashMap<(RefKind, ObjectKey), HashMap<Name, usize>>,
    volumes: HashMap<Name, Volume>,
    /// Volumes by the secrets that they refer to.
    by_secret: HashMap<ObjectKey, HashSet<Name>>,
    attachments: HashMap<Name, Name>,
    slices: HashMap<Name, Name>,
    certificate_requests: HashMap<ObjectKey, Name>,
}

fn object_key(namespace: &str, name: &str) -> ObjectKey {
    (namespace.into(), name.into())
}

fn key_of(object: &Object) -> ObjectKey {
    object_key(&object.meta().namespace, &object.meta().name)
}

/// The spec of a pod whose references depend on nothing else but its name. Most pods are such, and most of their text is not the spec.
fn deciding_spec(pod: &Object) -> Option<&[u8]> {
    // The status has `resourceClaimStatuses` and `extendedResourceClaimStatus`.
    let is_special = pod.contains(refs::MIRROR) || pod.contains("ClaimStatus");
    if is_special { None } else { json_text::find(pod.body(), &["spec"]) }
}

/// The parts of a pod that its references depend on.
fn pod_tree(pod: &Object) -> Value {
    let Some(spec) = deciding_spec(pod).and_then(|spec| serde_json::from_slice(spec).ok()) else {
        return pod.value();
    };
    let mut tree = json!({"metadata": {"name": pod.meta().name}});
    tree["spec"] = spec;
    tree
}

impl Graph {
    /// Whether the pod is bound to the node.
    pub(super) fn has_pod(&self, node: &str, namespace: &str, name: &str) -> bool {
        self.pods.get(&object_key(namespace, name)).is_some_and(|pod| *pod.node == *node)
    }

    /// Whether a pod on the node refers to the object, directly or (secrets) through a volume bound to one of its claims.
    pub(super) fn has_reference(&self, node: &str, kind: RefKind, namespace: &str, name: &str) -> bool {
        let at = object_key(namespace, name);
        let volumes = if kind == RefKind::Secret { self.by_secret.get(&at) } else { None };
        self.has_direct_reference(node, kind, at)
            || volumes.into_iter().flatten().any(|volume| self.has_volume(node, volume))
    }

    fn has_direct_reference(&self, node: &str, kind: RefKind, at: ObjectKey) -> bool {
        self.referenced.get(&(kind, at)).is_some_and(|nodes| nodes.contains_key(node))
    }

    /// Whether a pod on the node uses the claim that the volume is bound to.
    pub(super) fn has_volume(&self, node: &str, volume: &str) -> bool {
        self.volumes
            .get(volume)
            .is_some_and(|v| self.has_direct_reference(node, RefKind::Claim, v.claim.clone()))
    }

    /// Whether the VolumeAttachment is for the node.
    pub(super) fn has_attachment(&self, node: &str, name: &str) -> bool {
        self.attachments.get(name).is_some_and(|on| **on == *node)
    }

    /// Whether the ResourceSlice belongs to the node.
    pub(super) fn has_slice(&self, node: &str, name: &str) -> bool {
        self.slices.get(name).is_some_and(|on| **on == *node)
    }

    /// Whether the PodCertificateRequest names the node.
    pub(super) fn has_certificate_request(&self, node: &str, namespace: &str, name: &str) -> bool {
        self.certificate_requests.get(&object_key(namespace, name)).is_some_and(|on| **on == *node)
    }

    fn drop_pod(&mut self, at: &ObjectKey) {
        let Some(pod) = self.pods.remove(at) else { return };
        for (kind, name) in pod.refs {
            let key = (kind, (at.0.clone(), name));
            let Some(nodes) = self.referenced.get_mut(&key) else { continue };
            if let Some(count) = nodes.get_mut(&pod.node) {
                *count -= 1;
                if *count == 0 {
                    nodes.remove(&pod.node);
                }
            }
            if nodes.is_empty() {
                self.referenced.remove(&key);
            }
        }
    }

    fn put_pod(&mut self, object: &Object) {
        let at = key_of(object);
        self.drop_pod(&at);
        let tree = if object.contains("\"nodeName\"") { pod_tree(object) } else { Value::Null };
        let node = text(&tree, "/spec/nodeName");
        if node.is_empty() {
            return;
        }
        let mut all: HashSet<(RefKind, Name)> = HashSet::new();
        // A node creates its mirror pods itself, so they must not grant it access to anything.
        if !refs::is_mirror(&tree) {
            let account = Some(text(&tree, "/spec/serviceAccountName")).filter(|name| !name.is_empty());
            all.extend(account.map(|name| (RefKind::ServiceAccount, name.into())));
            all.extend(refs::secrets(&tree).map(|name| (RefKind::Secret, name.into())));
            all.extend(refs::config_maps(&tree).map(|name| (RefKind::ConfigMap, name.into())));
            all.extend(refs::claims(&tree).map(|name| (RefKind::Claim, name.into())));
            all.extend(refs::resource_claims(&tree).map(|name| (RefKind::ResourceClaim, name.into())));
        }
        let node: Name = node.into();
        // Names are shared, since most pods refer to the same few objects.
        let mut refs = Vec::with_capacity(all.len());
        for (kind, name) in all {
            let expected = (kind, (at.0.clone(), name));
            let key = self.referenced.get_key_value(&expected).map_or(expected, |(key, _)| key.clone());
            refs.push((kind, key.1.1.clone()));
            let nodes = self.referenced.entry(key).or_default();
            let node = nodes.get_key_value(&node).map_or_else(|| node.clone(), |(node, _)| node.clone());
            *nodes.entry(node).or_default() += 1;
        }
        self.pods.insert(at, Pod { node, refs });
    }

    fn drop_volume(&mut self, name: &str) {
        let Some(volume) = self.volumes.remove(name) else { return };
        for secret in volume.secrets {
            if let Some(all) = self.by_secret.get_mut(&secret) {
                all.remove(name);
                if all.is_empty() {
                    self.by_secret.remove(&secret);
                }
            }
        }
    }

    fn put_volume(&mut self, object: &Object) {
        self.drop_volume(&object.meta().name);
        let Some(claim) = PersistentVolume::decode(object).spec.claim_ref else { return };
        let tree = object.value();
        let name: Name = (&*object.meta().name).into();
        let secrets: Vec<ObjectKey> =
            refs::volume_secrets(&tree).iter().map(|(namespace, name)| object_key(namespace, name)).collect();
        for secret in &secrets {
            self.by_secret.entry(secret.clone()).or_default().insert(name.clone());
        }
        let claim = object_key(&claim.namespace, &claim.name);
        self.volumes.insert(name, Volume { claim, secrets });
    }
}

impl Index for Graph {
    type Kind = Kind;

    const RESOURCES: &'static [(&'static str, &'static str, Kind)] = &[
        ("", "pods", Kind::Pod),
        ("", "persistentvolumes", Kind::Volume),
        ("storage.k8s.io", "volumeattachments", Kind::Attachment),
        ("resource.k8s.io", "resourceslices", Kind::Slice),
        ("certificates.k8s.io", "podcertificaterequests", Kind::CertificateRequest),
    ];

    fn put(&mut self, kind: Kind, object: &Object) {
        let nodes = match kind {
            Kind::Pod => return self.put_pod(object),
            Kind::Volume => return self.put_volume(object),
            Kind::CertificateRequest => {
                let node = OfNode::decode(object).node_name.as_str().into();
                return drop(self.certificate_requests.insert(key_of(object), node));
            }
            Kind::Attachment => &mut self.attachments,
            Kind::Slice => &mut self.slices,
        };
        let name = &*object.meta().name;
        match OfNode::decode(object).node_name.as_str() {
            "" => drop(nodes.remove(name)),
            node => drop(nodes.insert(name.into(), node.into())),
        }
    }

    fn is_unchanged(kind: Kind, old: &Object, new: &Object) -> bool {
        kind == Kind::Pod && deciding_spec(new).is_some_and(|spec| deciding_spec(old) == Some(spec))
    }

    fn remove(&mut self, kind: Kind, object: &Object) {
        match kind {
            Kind::Pod => self.drop_pod(&key_of(object)),
            Kind::Volume => self.drop_volume(&object.meta().name),
            Kind::Attachment => drop(self.attachments.remove(&*object.meta().name)),
            Kind::Slice => drop(self.slices.remove(&*object.meta().name)),
            Kind::CertificateRequest => drop(self.certificate_requests.remove(&key_of(object))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(change: impl FnOnce(&mut Value)) -> Object {
        let mut tree = json!({
            "apiVersion": "v1", "kind": "Pod", "number": 3,
            "metadata": {"namespace": "d", "name": "p", "other": {"a": 1, "spec": {"nodeName": "forged"}}},
            "spec": {"nodeName": "n", "resourceClaims": [{"name": "gpu"}],
                "volumes": [{"name": "v", "ephemeral": {}}, {"secret": {"secretName": "s"}}]},
        });
        change(&mut tree);
        Object::from_value(tree, 1, &[]).unwrap()
    }

    /// Which of the objects that the pods of these tests name are related to the node.
    fn related(pod: &Object) -> [bool; 4] {
        let mut graph = Graph::default();
        graph.put(Kind::Pod, pod);
        assert!(!graph.has_pod("forged", "d", "p"));
        let kinds = [RefKind::Secret, RefKind::Claim, RefKind::ResourceClaim, RefKind::ResourceClaim];
        let names = ["s", "p-v", "made", "extended"];
        std::array::from_fn(|at| graph.has_reference("n", kinds[at], "d", names[at]))
    }

    #[test]
    fn a_version_of_a_pod_is_skipped_only_if_its_references_are_the_same() {
        let (plain, running) = (pod(|_| {}), pod(|tree| tree["status"]["phase"] = "Running".into()));
        assert_eq!(related(&running), [true, true, false, false]);
        assert!(Graph::is_unchanged(Kind::Pod, &plain, &running));
        let claims = json!({"resourceClaimStatuses": [{"name": "gpu", "resourceClaimName": "made"}]});
        let extended = json!({"extendedResourceClaimStatus": {"resourceClaimName": "extended"}});
        for (other, expected) in [
            (pod(|tree| tree["spec"]["nodeName"] = Value::Null), [false; 4]),
            (pod(|tree| tree["spec"]["volumes"][1] = json!({})), [false, true, false, false]),
            (pod(|tree| tree["metadata"]["annotations"][refs::MIRROR] = "".into()), [false; 4]),
            (pod(|tree| tree["status"] = claims), [true, true, true, false]),
            (pod(|tree| tree["status"] = extended), [true, true, false, true]),
        ] {
            assert_eq!(related(&other), expected);
            assert!(!Graph::is_unchanged(Kind::Pod, &plain, &other), "{expected:?}");
            assert!(!Graph::is_unchanged(Kind::Pod, &other, &plain), "{expected:?}");
        }
    }
}
