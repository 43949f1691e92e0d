//! The scheduler's cache: nodes with their pods, and the indexes by which a decision visits no pod. All are updated with each change.

mod groups;
mod matches;
mod topology;

use super::claims::Capacities;
use super::model::{ImageId, Labels, Node, Pod};
use super::plugins::limits::CsiState;
use super::profile::{Config, Profile};
use super::resources::Resources;
pub use groups::{Group, Groups, Role};
use matches::RecentMatches;
pub use matches::{Match, Matches};
use skep_object::well_known;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::{Arc, OnceLock};
use topology::Topologies;
pub use topology::{DomainCounts, Topology};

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

/// The position of a node in the cluster's vector. A new node may get that of a deleted one.
pub type NodeId = usize;

/// Numbers of pods by node, without zeros.
pub type NodeCounts = BTreeMap<NodeId, i64>;

/// A node with its pods.
#[derive(Clone, Debug, Default)]
pub struct NodeInfo {
    /// Its position.
    pub id: NodeId,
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
#[derive(Debug, Default)]
pub struct Cluster {
    config: Arc<Config>,
    infos: Vec<NodeInfo>,
    /// The positions in use, by the name of the node.
    ids: BTreeMap<String, NodeId>,
    /// The other positions.
    free: Vec<NodeId>,
    /// The nodes in each zone, by name.
    zones: BTreeMap<Zone, BTreeMap<String, NodeId>>,
    /// All nodes, alternating between zones; built again after a change of `zones`.
    order: OnceLock<Vec<NodeId>>,
    topologies: Topologies,
    recent_matches: RecentMatches,
    /// The node of each counted pod.
    placed: HashMap<Box<str>, NodeId>,
    groups: Groups,
    /// Uids of the counted pods by namespace and name of their PersistentVolumeClaims.
    claim_users: HashMap<(Box<str>, String), BTreeSet<Box<str>>>,
    /// Number of the counted pods by priority.
    priorities: BTreeMap<i64, usize>,
    /// Nominated pods, by node and uid.
    nominated: HashMap<String, BTreeMap<Box<str>, Arc<Pod>>>,
    /// The node that each nominated pod is nominated to, by uid.
    nominations: HashMap<Box<str>, String>,
    /// Labels of namespaces.
    namespaces: HashMap<Box<str>, Arc<Labels>>,
    /// The size of each image on the nodes that have it.
    images: HashMap<ImageId, BTreeMap<NodeId, i64>>,
    /// Free storage of drivers.
    pub capacities: Capacities,
    version: u64,
}

impl Cluster {
    /// A cluster without nodes and pods.
    pub fn new(config: Arc<Config>) -> Self {
        Cluster { config, ..Cluster::default() }
    }

    /// The rules for a pod.
    pub fn profile(&self, pod: &Pod) -> &Profile {
        &self.config.profiles[self.config.position(&pod.scheduler)]
    }

    /// Changes with everything by which a pod without volumes and devices may fit on another node.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The number of nodes.
    pub fn node_count(&self) -> usize {
        self.order().len()
    }

    /// All nodes, by name.
    pub fn nodes(&self) -> impl Iterator<Item = (&Node, &NodeInfo)> {
        self.ids.values().filter_map(|id| self.at(*id))
    }

    /// All nodes, alternating between zones, so that a part of them covers all zones. The first `start` come last.
    pub fn nodes_across_zones(&self, start: usize) -> impl Iterator<Item = (&Node, &NodeInfo)> {
        let (last, first) = self.order().split_at(start.min(self.node_count()));
        first.iter().chain(last).filter_map(|id| self.at(*id))
    }

    fn order(&self) -> &[NodeId] {
        self.order.get_or_init(|| {
            let mut zones: VecDeque<_> = self.zones.values().map(BTreeMap::values).collect();
            let mut order = Vec::new();
            while let Some(mut zone) = zones.pop_front() {
                if let Some(id) = zone.next() {
                    order.push(*id);
                    zones.push_back(zone);
                }
            }
            order
        })
    }

    /// One node with its pods.
    pub fn node(&self, name: &str) -> Option<(&Node, &NodeInfo)> {
        self.at(*self.ids.get(name)?)
    }

    fn at(&self, id: NodeId) -> Option<(&Node, &NodeInfo)> {
        let info = self.infos.get(id)?;
        Some((info.node.as_ref()?, info))
    }

    /// The domains of a node label.
    pub fn topology(&self, key: &str) -> &Topology {
        self.topologies.of(key, self.nodes().map(|(node, info)| (info.id, &node.labels)))
    }

    /// The counted pods by labels and terms. This includes pods on unknown nodes, which are in no topology domain.
    pub fn groups(&self) -> &Groups {
        &self.groups
    }

    /// The counted pods that use a PersistentVolumeClaim.
    pub fn claim_users(&self, namespace: &str, claim: &str) -> impl Iterator<Item = &Arc<Pod>> {
        let users = self.claim_users.get(&(namespace.into(), claim.to_owned()));
        users.into_iter().flatten().filter_map(|uid| self.pod(uid))
    }

    /// Whether any counted pod has a lower priority.
    pub fn has_pods_below(&self, priority: i64) -> bool {
        self.priorities.first_key_value().is_some_and(|(lowest, _)| *lowest < priority)
    }

    /// One bound pod.
    pub fn pod(&self, uid: &str) -> Option<&Arc<Pod>> {
        self.infos[*self.placed.get(uid)?].pods.get(uid)
    }

    /// Nominates a pod to a node.
    pub fn nominate(&mut self, pod: Arc<Pod>, node: &str) {
        let uid = pod.meta.uid.clone();
        self.forget_nomination(&uid);
        self.version += 1;
        self.nominations.insert(uid.clone(), node.to_owned());
        self.nominated.entry(node.to_owned()).or_default().insert(uid, pod);
    }

    /// Removes a pod's nomination. Returns the pod as if it had been on that node.
    pub fn forget_nomination(&mut self, uid: &str) -> Option<Pod> {
        let node = self.nominations.remove(uid)?;
        self.version += 1;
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
        self.version += 1;
        self.namespaces.insert(name.into(), Arc::new(labels.clone()));
    }

    /// Removes a namespace.
    pub fn remove_namespace(&mut self, name: &str) {
        self.version += 1;
        self.namespaces.remove(name);
    }

    /// Labels of all namespaces.
    pub fn namespaces(&self) -> &HashMap<Box<str>, Arc<Labels>> {
        &self.namespaces
    }

    /// The size of an image on the nodes that have it; `None` if no node does.
    pub fn image(&self, image: ImageId) -> Option<&BTreeMap<NodeId, i64>> {
        self.images.get(&image)
    }

    /// The position for a node, whether the node exists or not.
    fn reserve(&mut self, name: &str) -> NodeId {
        if let Some(id) = self.ids.get(name) {
            return *id;
        }
        let id = self.free.pop().unwrap_or_else(|| {
            self.infos.push(NodeInfo::default());
            self.infos.len() - 1
        });
        self.infos[id] = NodeInfo { id, ..NodeInfo::default() };
        self.ids.insert(name.to_owned(), id);
        id
    }

    /// Frees the position of a node about which nothing is known any more.
    fn release(&mut self, name: &str) {
        if self.ids.get(name).is_some_and(|id| self.infos[*id].is_unknown()) {
            self.free.extend(self.ids.remove(name));
        }
    }

    /// Adds or updates a node.
    pub fn put_node(&mut self, node: Node) {
        let id = self.reserve(&node.name);
        self.replace_node(id, Some(node));
    }

    /// Removes a node; its pods stay until they are removed too.
    pub fn remove_node(&mut self, name: &str) {
        if let Some(id) = self.ids.get(name) {
            self.replace_node(*id, None);
            self.release(name);
        }
    }

    /// Updates the indexes by the differences between two versions of a node.
    fn replace_node(&mut self, id: NodeId, node: Option<Node>) {
        let (old, new) = (self.infos[id].node.take(), node.as_ref());
        let nothing = Node::default();
        let (before, after) = (old.as_ref().unwrap_or(&nothing), new.unwrap_or(&nothing));
        if before.images != after.images {
            for image in before.images.keys().filter(|image| !after.images.contains_key(image)) {
                remove_from(&mut self.images, image, |nodes| nodes.remove(&id).is_some() && nodes.is_empty());
            }
            for (image, size) in after.images.iter() {
                self.images.entry(*image).or_default().insert(id, *size);
            }
        }
        if old.is_none() || new.is_none_or(|new| !before.is_same_for_filters(new)) {
            self.version += 1;
            self.recent_matches.forget(id);
            self.topologies.relabel(id, &before.labels, &after.labels);
            self.move_node(id, old.as_ref(), new);
        }
        self.infos[id].node = node;
    }

    /// Moves a node from its old zone to its new one.
    fn move_node(&mut self, id: NodeId, old: Option<&Node>, new: Option<&Node>) {
        if old.map(zone) == new.map(zone) {
            return;
        }
        self.order = OnceLock::new();
        if let Some(old) = old
            && let Some(names) = self.zones.get_mut(&zone(old))
        {
            names.remove(&old.name);
            self.zones.retain(|_, names| !names.is_empty());
        }
        if let Some(new) = new {
            self.zones.entry(zone(new)).or_default().insert(new.name.clone(), id);
        }
    }

    /// Changes what is known about the CSI volumes of a node, whether it exists or not.
    pub fn change_csi(&mut self, node: &str, change: impl FnOnce(&mut CsiState)) {
        let id = self.reserve(node);
        change(Arc::make_mut(&mut self.infos[id].csi));
        self.release(node);
    }

    /// Adds or updates a pod; one without a node, or that has ended, is removed.
    pub fn put_pod(&mut self, pod: Arc<Pod>) {
        let uid = &pod.meta.uid;
        if pod.node.is_empty() || pod.finished {
            return self.remove_pod(uid);
        }
        let known = self.placed.get(uid).and_then(|id| self.infos[*id].pods.get_mut(uid));
        if let Some(known) = known.filter(|known| known.counts_like(&pod)) {
            *known = pod;
            return;
        }
        self.remove_pod(uid);
        let id = self.reserve(&pod.node);
        self.version += 1;
        self.placed.insert(uid.clone(), id);
        self.groups.count(&pod, id, 1);
        *self.priorities.entry(pod.priority).or_insert(0) += 1;
        for claim in &pod.claims {
            let key = (pod.meta.namespace.clone(), claim.clone());
            self.claim_users.entry(key).or_default().insert(uid.clone());
        }
        self.infos[id].add(pod);
    }

    /// Removes a pod.
    pub fn remove_pod(&mut self, uid: &str) {
        let Some(id) = self.placed.remove(uid) else { return };
        let Some(pod) = self.infos[id].pods.get(uid).cloned() else { return };
        self.version += 1;
        self.infos[id].remove(uid);
        self.groups.count(&pod, id, -1);
        if let Some(count) = self.priorities.get_mut(&pod.priority) {
            *count -= 1;
            if *count == 0 {
                self.priorities.remove(&pod.priority);
            }
        }
        for claim in &pod.claims {
            let key = (pod.meta.namespace.clone(), claim.clone());
            remove_from(&mut self.claim_users, &key, |users| users.remove(uid) && users.is_empty());
        }
        self.release(&pod.node);
    }
}

/// Removes something from the collection at a key, and the collection if `remove` says that it is empty now.
pub(crate) fn remove_from<K: Eq + std::hash::Hash, V>(
    map: &mut HashMap<K, V>,
    key: &K,
    remove: impl FnOnce(&mut V) -> bool,
) {
    if map.get_mut(key).is_some_and(remove) {
        map.remove(key);
    }
}
