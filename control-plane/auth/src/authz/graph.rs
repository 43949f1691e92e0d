//! The graph of the node authorizer: objects referenced by the pods of a node, the volumes bound to their claims, the secrets
//! of those volumes, and objects that refer to the node itself.

use serde_json::Value;
use skep_object::Object;
use skep_object::pod::refs;
use skep_registry::cache::Index;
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
}

fn object_key(namespace: &str, name: &str) -> ObjectKey {
    (namespace.into(), name.into())
}

fn key_of(object: &Object) -> ObjectKey {
    object_key(&object.meta().namespace, &object.meta().name)
}

fn text<'a>(tree: &'a Value, pointer: &str) -> &'a str {
    tree.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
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
        let tree = object.value();
        let node = text(&tree, "/spec/nodeName");
        let at = key_of(object);
        self.drop_pod(&at);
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
        let tree = object.value();
        self.drop_volume(&object.meta().name);
        if tree.pointer("/spec/claimRef").is_none_or(Value::is_null) {
            return;
        }
        let name: Name = (&*object.meta().name).into();
        let secrets: Vec<ObjectKey> =
            refs::volume_secrets(&tree).iter().map(|(namespace, name)| object_key(namespace, name)).collect();
        for secret in &secrets {
            self.by_secret.entry(secret.clone()).or_default().insert(name.clone());
        }
        let claim = object_key(text(&tree, "/spec/claimRef/namespace"), text(&tree, "/spec/claimRef/name"));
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
    ];

    fn put(&mut self, kind: Kind, object: &Object) {
        let nodes = match kind {
            Kind::Pod => return self.put_pod(object),
            Kind::Volume => return self.put_volume(object),
            Kind::Attachment => &mut self.attachments,
            Kind::Slice => &mut self.slices,
        };
        let (tree, name) = (object.value(), &*object.meta().name);
        match text(&tree, "/spec/nodeName") {
            "" => drop(nodes.remove(name)),
            node => drop(nodes.insert(name.into(), node.into())),
        }
    }

    fn remove(&mut self, kind: Kind, object: &Object) {
        match kind {
            Kind::Pod => self.drop_pod(&key_of(object)),
            Kind::Volume => self.drop_volume(&object.meta().name),
            Kind::Attachment => drop(self.attachments.remove(&*object.meta().name)),
            Kind::Slice => drop(self.slices.remove(&*object.meta().name)),
        }
    }
}
