//! The scheduler's cache: nodes with their pods, updated incrementally.

use super::model::{ImageId, Labels, Node, Pod};
use super::plugins::limits::CsiState;
use super::resources::Resources;
use skep_object::well_known;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::Arc;

/// Labels of a node's region; the deprecated one takes precedence, as upstream (`GetZoneKey`).
pub const REGION: [&str; 2] = [well_known::BETA_REGION, well_known::REGION];
/// Labels of a node's zone, likewise.
pub const ZONE: [&str; 2] = [well_known::BETA_ZONE, well_known::ZONE];

/// Region and zone, empty where the node has none.
type Zone = [Box<str>; 2];

fn zone(node: &Node) -> Zone {
    [REGION, ZONE]
        .map(|labels| labels.iter().find_map(|label| node.labels.get(*label)).cloned().unwrap_or_default())
}

/// A node with its pods.
#[derive(Clone, Debug, Default)]
pub struct NodeInfo {
    /// `None` while only pods bound to it are known.
    pub node: Option<Node>,
    /// Its pods by uid, without those that have ended.
    pub pods: HashMap<Box<str>, Arc<Pod>>,
    /// Sum of their requests.
    pub requested: Resources,
    /// Sum of their requests as scoring counts them.
    pub scored: Resources,
    /// Its CSI volumes.
    pub csi: Arc<CsiState>,
}

impl NodeInfo {
    /// Whether nothing is known about the node.
    fn is_unknown(&self) -> bool {
        self.node.is_none() && self.pods.is_empty() && *self.csi == CsiState::default()
    }

    /// Adds a pod.
    pub(super) fn add(&mut self, pod: Arc<Pod>) {
        self.remove(&pod.meta.uid);
        self.requested.add(&pod.request);
        self.scored.add(&pod.scored);
        self.pods.insert(pod.meta.uid.clone(), pod);
    }

    /// Removes a pod.
    pub(super) fn remove(&mut self, uid: &str) {
        if let Some(pod) = self.pods.remove(uid) {
            self.requested.sub(&pod.request);
            self.scored.sub(&pod.scored);
        }
    }
}

/// The cached state of the cluster.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    nodes: BTreeMap<String, NodeInfo>,
    /// Names of the nodes in each zone.
    zones: BTreeMap<Zone, BTreeSet<String>>,
    /// The node of each counted pod.
    placed: HashMap<Box<str>, String>,
    /// Uids of the counted pods by namespace.
    by_namespace: HashMap<Box<str>, HashSet<Box<str>>>,
    /// Uids of the counted pods with pod affinity or anti-affinity.
    with_pod_affinity: BTreeSet<Box<str>>,
    /// Number of the counted pods by priority.
    priorities: BTreeMap<i64, usize>,
    /// Nominated pods, by node and uid.
    nominated: HashMap<String, BTreeMap<Box<str>, Arc<Pod>>>,
    /// The node that each nominated pod is nominated to, by uid.
    nominations: HashMap<Box<str>, String>,
    /// Labels of namespaces.
    namespaces: HashMap<Box<str>, Arc<Labels>>,
    /// Number of nodes that have each image.
    images: HashMap<ImageId, usize>,
}

impl Cluster {
    /// All nodes, by name.
    pub fn nodes(&self) -> impl Iterator<Item = (&Node, &NodeInfo)> {
        self.nodes.values().filter_map(|info| info.node.as_ref().map(|node| (node, info)))
    }

    /// All nodes, alternating between zones, so that a part of them covers all zones. The first `start` come last. Only the nodes that
    /// are taken are looked up.
    pub fn nodes_across_zones(&self, start: usize) -> impl Iterator<Item = (&Node, &NodeInfo)> {
        let names = self.names_across_zones().skip(start).chain(self.names_across_zones().take(start));
        names.filter_map(|name| self.node(name))
    }

    fn names_across_zones(&self) -> impl Iterator<Item = &String> {
        let mut zones: VecDeque<_> = self.zones.values().map(BTreeSet::iter).collect();
        std::iter::from_fn(move || {
            while let Some(mut zone) = zones.pop_front() {
                if let Some(name) = zone.next() {
                    zones.push_back(zone);
                    return Some(name);
                }
            }
            None
        })
    }

    /// All pods bound to known nodes.
    pub fn pods(&self) -> impl Iterator<Item = (&Node, &Arc<Pod>)> {
        self.nodes().flat_map(|(node, info)| info.pods.values().map(move |pod| (node, pod)))
    }

    /// The pods of a namespace, with the names of their nodes.
    pub fn in_namespace(&self, namespace: &str) -> impl Iterator<Item = (&str, &Arc<Pod>)> {
        self.by_namespace.get(namespace).into_iter().flatten().filter_map(|uid| {
            let node = self.placed.get(uid)?;
            Some((node.as_str(), self.nodes.get(node)?.pods.get(uid)?))
        })
    }

    /// The pods that have pod affinity or anti-affinity.
    pub fn with_pod_affinity(&self) -> impl Iterator<Item = (&Node, &Arc<Pod>)> {
        self.with_pod_affinity.iter().filter_map(|uid| {
            let info = self.nodes.get(self.placed.get(uid)?)?;
            Some((info.node.as_ref()?, info.pods.get(uid)?))
        })
    }

    /// Whether any counted pod has a lower priority.
    pub fn has_pods_below(&self, priority: i64) -> bool {
        self.priorities.first_key_value().is_some_and(|(lowest, _)| *lowest < priority)
    }

    fn forget_priority(&mut self, priority: i64) {
        if let Some(count) = self.priorities.get_mut(&priority) {
            *count -= 1;
            if *count == 0 {
                self.priorities.remove(&priority);
            }
        }
    }

    /// One bound pod.
    pub fn pod(&self, uid: &str) -> Option<&Arc<Pod>> {
        self.nodes.get(self.placed.get(uid)?)?.pods.get(uid)
    }

    /// One node with its pods.
    pub fn node(&self, name: &str) -> Option<(&Node, &NodeInfo)> {
        let info = self.nodes.get(name)?;
        Some((info.node.as_ref()?, info))
    }

    /// Nominates a pod to a node.
    pub fn nominate(&mut self, pod: Arc<Pod>, node: &str) {
        let uid = pod.meta.uid.clone();
        self.forget_nomination(&uid);
        self.nominations.insert(uid.clone(), node.to_owned());
        self.nominated.entry(node.to_owned()).or_default().insert(uid, pod);
    }

    /// Removes a pod's nomination. Returns the pod as if it had been on that node.
    pub fn forget_nomination(&mut self, uid: &str) -> Option<Pod> {
        let node = self.nominations.remove(uid)?;
        let pods = self.nominated.get_mut(&node)?;
        let pod = pods.remove(uid)?;
        if pods.is_empty() {
            self.nominated.remove(&node);
        }
        Some(Pod { node, ..(*pod).clone() })
    }

    /// The node that a pod is nominated to.
    pub fn nomination(&self, uid: &str) -> Option<&str> {
        self.nominations.get(uid).map(String::as_str)
    }

    /// The pods nominated to a node.
    pub fn nominated(&self, node: &str) -> impl Iterator<Item = &Arc<Pod>> {
        self.nominated.get(node).into_iter().flat_map(BTreeMap::values)
    }

    /// Adds or updates a namespace.
    pub fn put_namespace(&mut self, name: &str, labels: &Labels) {
        self.namespaces.insert(name.into(), Arc::new(labels.clone()));
    }

    /// Removes a namespace.
    pub fn remove_namespace(&mut self, name: &str) {
        self.namespaces.remove(name);
    }

    /// Labels of all namespaces.
    pub fn namespaces(&self) -> &HashMap<Box<str>, Arc<Labels>> {
        &self.namespaces
    }

    /// The number of nodes that have an image.
    pub fn nodes_with_image(&self, image: ImageId) -> usize {
        self.images.get(&image).copied().unwrap_or(0)
    }

    /// Subtracts a node from the numbers of nodes that have its images.
    fn forget_images(&mut self, node: &str) {
        let known = self.nodes.get(node).and_then(|info| info.node.as_ref());
        for image in known.into_iter().flat_map(|node| node.images.keys()) {
            let count = self.images.entry(*image).or_insert(0);
            *count = count.saturating_sub(1);
            if *count == 0 {
                self.images.remove(image);
            }
        }
    }

    /// Removes a node from its zone.
    fn leave_zone(&mut self, name: &str) {
        let Some(zone) = self.node(name).map(|(node, _)| zone(node)) else { return };
        if let Some(names) = self.zones.get_mut(&zone) {
            names.remove(name);
            if names.is_empty() {
                self.zones.remove(&zone);
            }
        }
    }

    /// Adds or updates a node.
    pub fn put_node(&mut self, node: Node) {
        self.leave_zone(&node.name);
        self.zones.entry(zone(&node)).or_default().insert(node.name.clone());
        self.forget_images(&node.name);
        for image in node.images.keys() {
            *self.images.entry(*image).or_insert(0) += 1;
        }
        let name = node.name.clone();
        self.nodes.entry(name).or_default().node = Some(node);
    }

    /// Removes a node; its pods stay until they are removed too.
    pub fn remove_node(&mut self, name: &str) {
        self.leave_zone(name);
        self.forget_images(name);
        if let Some(info) = self.nodes.get_mut(name) {
            info.node = None;
            if info.is_unknown() {
                self.nodes.remove(name);
            }
        }
    }

    /// Changes what is known about the CSI volumes of a node, whether it exists or not.
    pub fn change_csi(&mut self, node: &str, change: impl FnOnce(&mut CsiState)) {
        let info = self.nodes.entry(node.to_owned()).or_default();
        change(Arc::make_mut(&mut info.csi));
        if info.is_unknown() {
            self.nodes.remove(node);
        }
    }

    /// Adds or updates a pod; one without a node, or that has ended, is removed.
    pub fn put_pod(&mut self, pod: Arc<Pod>) {
        if pod.node.is_empty() || pod.finished {
            self.remove_pod(&pod.meta.uid);
            return;
        }
        if self.placed.get(&pod.meta.uid).is_some_and(|at| *at != pod.node) {
            self.remove_pod(&pod.meta.uid);
        }
        if let Some(old) = self.pod(&pod.meta.uid).map(|old| old.priority) {
            self.forget_priority(old);
        }
        *self.priorities.entry(pod.priority).or_insert(0) += 1;
        self.placed.insert(pod.meta.uid.clone(), pod.node.clone());
        self.by_namespace.entry(pod.meta.namespace.clone()).or_default().insert(pod.meta.uid.clone());
        if pod.has_pod_affinity() {
            self.with_pod_affinity.insert(pod.meta.uid.clone());
        } else {
            self.with_pod_affinity.remove(&pod.meta.uid);
        }
        self.nodes.entry(pod.node.clone()).or_default().add(pod);
    }

    /// Removes a pod.
    pub fn remove_pod(&mut self, uid: &str) {
        let Some(at) = self.placed.remove(uid) else { return };
        self.with_pod_affinity.remove(uid);
        let Some(info) = self.nodes.get_mut(&at) else { return };
        let Some((namespace, priority)) =
            info.pods.get(uid).map(|pod| (pod.meta.namespace.clone(), pod.priority))
        else {
            return;
        };
        info.remove(uid);
        if info.is_unknown() {
            self.nodes.remove(&at);
        }
        self.forget_priority(priority);
        if let Some(pods) = self.by_namespace.get_mut(&namespace) {
            pods.remove(uid);
            if pods.is_empty() {
                self.by_namespace.remove(&namespace);
            }
        }
    }
}
