//! Volume binding: what the PersistentVolumeClaims of a pod require of its node (`VolumeBinding`).

use super::index::{By, Index};
use super::model::{Node, Pod};
use super::plugins::filter::Rejection;
use super::plugins::zone::VolumeZones;
use serde_json::Value;
use skep_object::json::is_deleting;
use skep_object::selector::{NodeTerm, Requirement};
use skep_object::validation::resources::quantity;
use skep_object::volume::matching::{NodeRef, candidates, is_accessible, node_affinity};
use skep_object::well_known::{BIND_COMPLETED, NO_PROVISIONER, SELECTED_NODE};
use skep_object::{LabelSelector, Meta, Quantity};
use skep_views::pod::FieldRequirement;
use skep_views::storage::{StorageCapacity, Topology};
use skep_views::{FromTree, PersistentVolumeClaim, StorageClass, Text, VolumePhase, views};
use std::borrow::Cow;
use std::collections::BTreeMap;

const NO_VOLUMES: &str = "node(s) didn't find available persistent volumes to bind";
const INACCESSIBLE: &str = "node(s) didn't match PersistentVolume's node affinity";

views! {
    /// A PersistentVolume.
    struct Volume {
        name: String = "metadata" / "name",
        size: Quantity = "spec" / "capacity" / "storage",
    }

    /// A PersistentVolumeClaim.
    struct Access {
        modes: Box<[Text]> = "spec" / "accessModes",
    }
}

/// Node selector terms of a volume, of which one must match; `None` if every node can access it.
pub type VolumeAffinity = Option<Vec<NodeTerm>>;

/// An available volume that satisfies a claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// Its name.
    pub name: String,
    /// The nodes that can access it.
    pub node_affinity: VolumeAffinity,
    /// Its class, the bytes that the claim requests, and its own.
    usage: (String, i64, i64),
}

/// What a claim means for scheduling its pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClaimState {
    /// The pod cannot be scheduled yet, for this reason.
    Blocked(String),
    /// Bound to a volume with this node affinity, in these zones.
    Bound(VolumeAffinity, VolumeZones),
    /// Unbound until the pod has a node (`WaitForFirstConsumer`). The node must access
    /// one of these volumes; the best match comes first.
    Unbound(Vec<Candidate>),
    /// Unbound until the pod has a node; a volume is then provisioned, unless the node can access an available one.
    Provision(Provisioning),
}

/// The nodes for which a volume can be provisioned.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Provisioning {
    /// The node for which a volume is being provisioned already. Another one would not have the volume.
    selected: Option<String>,
    /// Available volumes that satisfy the claim, the best match first.
    available: Vec<Candidate>,
    /// `allowedTopologies` of the class, of which one must match; empty if all nodes are allowed.
    topologies: Vec<LabelSelector>,
    /// The class and the free storage that a node needs of it; `None` if the driver does not report its capacity.
    storage: Option<(String, Quantity)>,
}

/// A CSIStorageCapacity.
#[derive(Debug)]
struct Capacity {
    class: String,
    largest: Quantity,
    /// In bytes.
    free: i64,
    nodes: LabelSelector,
}

/// All CSIStorageCapacities, by their class and the labels of their nodes.
#[derive(Debug, Default)]
pub struct Capacities(Index<String, Capacity>);

impl Capacities {
    /// Adds, replaces or removes the capacity with this namespace and name.
    pub fn set(&mut self, key: String, capacity: Option<&StorageCapacity>) {
        let read = |one: &StorageCapacity| {
            let (largest, nodes) = (one.largest_volume()?, LabelSelector::from_structure(Some(&one.nodes))?);
            Some(Capacity {
                class: one.class.clone(),
                largest,
                free: one.capacity.unwrap_or(largest).value(),
                nodes,
            })
        };
        let Some(capacity) = capacity.and_then(read) else { return self.0.remove(&key) };
        let (class, nodes) = (capacity.class.clone(), capacity.nodes.clone());
        self.0.put(&key, capacity, By::Selector(Some(&class), &nodes));
    }

    /// The most free bytes among the capacities of a node that have room for a volume; `None` if none has.
    fn room(&self, class: &str, size: Quantity, node: &Node) -> Option<i64> {
        let candidates = self.0.candidates(By::Labels(class, &node.labels)).into_iter().map(|(_, one)| one);
        let fits =
            |one: &&Capacity| one.class == class && one.largest >= size && one.nodes.matches(&node.labels);
        candidates.filter(fits).map(|one| one.free).max()
    }
}

impl Provisioning {
    /// `available` finds the available volumes that satisfy the claim.
    fn new(
        claim: &PersistentVolumeClaim,
        available: impl FnOnce() -> Vec<Candidate>,
        class: &StorageClass,
        reports_capacity: bool,
    ) -> Self {
        let requirement = |row: &FieldRequirement| {
            Some(Requirement::In(
                row.key.non_empty()?.to_owned(),
                row.values.iter().map(Text::to_string).collect(),
            ))
        };
        let topology =
            |term: &Topology| LabelSelector(term.expressions.iter().filter_map(requirement).collect());
        let selected = claim.metadata.annotation(SELECTED_NODE);
        Provisioning {
            available: if selected.is_none() { available() } else { Vec::new() },
            selected: selected.map(str::to_owned),
            topologies: class.topologies.iter().map(topology).collect(),
            storage: reports_capacity
                .then(|| (class.name.to_string(), claim.spec.requested.unwrap_or_default())),
        }
    }

    fn rejection_reason(&self, node: &Node, capacities: &Capacities) -> Option<&'static str> {
        if self.selected.as_ref().is_some_and(|selected| *selected != node.name) {
            return Some(NO_VOLUMES);
        }
        // A topology without expressions matches nothing.
        let allowed = |t: &LabelSelector| !t.is_everything() && t.matches(&node.labels);
        if !self.topologies.is_empty() && !self.topologies.iter().any(allowed) {
            return Some(NO_VOLUMES);
        }
        let full =
            self.storage.as_ref().is_some_and(|(class, size)| capacities.room(class, *size, node).is_none());
        full.then_some("node(s) did not have enough free storage")
    }
}

/// `tree` is that of the claim.
fn available(claim: &PersistentVolumeClaim, tree: &Value, volumes: &[Value]) -> Vec<Candidate> {
    let requested = claim.spec.requested.unwrap_or_default().value();
    let candidate = |volume: &Value| {
        let Volume { name, size } = Volume::from_tree(volume);
        let usage = (claim.class().to_owned(), requested, size.value());
        Candidate { name, node_affinity: node_affinity(volume), usage }
    };
    candidates(tree, volumes).into_iter().map(candidate).collect()
}

/// Whether only one pod may use the claim (`ReadWriteOncePod`).
pub fn exclusive(claim: &Value) -> bool {
    Access::from_tree(claim).modes.iter().any(|mode| mode == "ReadWriteOncePod")
}

/// The requested storage.
pub fn size(claim: &Value) -> Quantity {
    quantity(claim.pointer("/spec/resources/requests/storage")).unwrap_or_default()
}

/// The claims of a pod, smallest request first, so that small claims leave the large volumes to the others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClaimStates(pub Vec<(String, ClaimState)>);

/// Why a pod cannot use the claim of one of its ephemeral volumes: it is not created yet, or another one has its name.
pub fn own_claim_problem(pod: &Pod, name: &str, claim: Option<&Meta>) -> Option<String> {
    if !pod.own_claims.iter().any(|own| own == name) {
        return None;
    }
    let Some(claim) = claim else {
        let wait = "waiting for ephemeral volume controller to create the persistentvolumeclaim";
        return Some(format!("{wait} {name:?}"));
    };
    let is_foreign = claim.controller().is_none_or(|owner| owner.uid != pod.meta.uid);
    let why = || format!("PVC {} was not created for pod {} (pod is not owner)", claim.key(), pod.meta.key());
    is_foreign.then(why)
}

/// Determines the state of one claim. `claim` is `None` if it does not exist; `class` is its StorageClass. `reports_capacity` says
/// whether the class' driver has CSIStorageCapacities.
pub fn claim_state(
    name: &str,
    claim: Option<&Value>,
    volumes: &[Value],
    class: Option<&Value>,
    reports_capacity: bool,
) -> ClaimState {
    let blocked = |why: String| ClaimState::Blocked(format!("persistentvolumeclaim {name:?} {why}"));
    let Some(tree) = claim else { return blocked("not found".into()) };
    if is_deleting(tree) {
        return blocked("is being deleted".into());
    }
    let claim = PersistentVolumeClaim::from_tree(tree);
    let volume = &*claim.spec.volume_name;
    if claim.status.phase == VolumePhase::Lost {
        return blocked(format!("bound to non-existent persistentvolume {volume:?}"));
    }
    if claim.metadata.annotation(BIND_COMPLETED).is_some() && !volume.is_empty() {
        return match volumes.iter().find(|one| Volume::from_tree(one).name == volume) {
            Some(volume) => ClaimState::Bound(node_affinity(volume), VolumeZones::of(volume)),
            None => ClaimState::Blocked(
                "node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)".into(),
            ),
        };
    }
    let class = class.map(StorageClass::from_tree).unwrap_or_default();
    // A claim that already names its volume is bound without waiting for a pod.
    if !class.waits_for_consumer() || !volume.is_empty() || claim.class().is_empty() {
        return ClaimState::Blocked("pod has unbound immediate PersistentVolumeClaims".into());
    }
    let available = || available(&claim, tree, volumes);
    match &*class.provisioner {
        "" | NO_PROVISIONER => ClaimState::Unbound(available()),
        _ => ClaimState::Provision(Provisioning::new(&claim, available, &class, reports_capacity)),
    }
}

impl ClaimStates {
    /// Why no node is feasible yet.
    pub fn blocked(&self) -> Option<&str> {
        self.0.iter().find_map(|(_, state)| match state {
            ClaimState::Blocked(why) => Some(why.as_str()),
            _ => None,
        })
    }

    /// Why this node is not feasible. As upstream, bound and unbound claims each give a reason.
    pub fn rejection(&self, node: &Node, capacities: &Capacities) -> Option<Rejection> {
        let first = self.rejection_reason(node, capacities)?;
        let mut rejection = Rejection::unresolvable(first);
        if first == INACCESSIBLE {
            rejection.reasons.extend(self.unbound_reason(node, capacities).map(Cow::Borrowed));
        }
        Some(rejection)
    }

    /// The first reason why this node is not feasible.
    fn rejection_reason(&self, node: &Node, capacities: &Capacities) -> Option<&'static str> {
        let node_ref = NodeRef { name: &node.name, labels: &node.labels };
        let inaccessible = |state: &ClaimState| matches!(state, ClaimState::Bound(affinity, _) if !is_accessible(affinity.as_deref(), node_ref));
        if self.0.iter().any(|(_, state)| inaccessible(state)) {
            return Some(INACCESSIBLE);
        }
        let elsewhere =
            |state: &ClaimState| matches!(state, ClaimState::Bound(_, zones) if !zones.include(node));
        let any_elsewhere = || self.0.iter().any(|(_, state)| elsewhere(state));
        self.unbound_reason(node, capacities)
            .or_else(|| any_elsewhere().then_some("node(s) had no available volume zone"))
    }

    /// Why an unbound claim cannot get a volume on this node.
    fn unbound_reason(&self, node: &Node, capacities: &Capacities) -> Option<&'static str> {
        let Some(chosen) = self.match_volumes(node) else { return Some(NO_VOLUMES) };
        self.0.iter().find_map(|(name, state)| match state {
            ClaimState::Provision(provisioning) if chosen.iter().all(|(claim, _)| claim != name) => {
                provisioning.rejection_reason(node, capacities)
            }
            _ => None,
        })
    }

    /// Assigns a different available volume to each claim, as far as there are any: pairs of claim and volume. `None` if the node
    /// cannot access one that is needed, since none can be provisioned.
    pub fn match_volumes(&self, node: &Node) -> Option<Vec<(&str, &str)>> {
        let node = NodeRef { name: &node.name, labels: &node.labels };
        let mut chosen: Vec<(&str, &str)> = Vec::new();
        for (claim, state) in &self.0 {
            let (candidates, is_needed) = match state {
                ClaimState::Unbound(candidates) => (candidates, true),
                ClaimState::Provision(provisioning) => (&provisioning.available, false),
                ClaimState::Blocked(_) | ClaimState::Bound(..) => continue,
            };
            let available = candidates.iter().find(|candidate| {
                is_accessible(candidate.node_affinity.as_deref(), node)
                    && chosen.iter().all(|(_, taken)| **taken != *candidate.name)
            });
            match available {
                Some(available) => chosen.push((claim, &available.name)),
                None if is_needed => return None,
                None => {}
            }
        }
        Some(chosen)
    }

    /// The percentage of the storage that the claims leave free on a feasible node, as the mean of their classes. As upstream, the
    /// capacity for new volumes counts only if no claim gets an available volume.
    pub fn score(&self, node: &Node, capacities: &Capacities) -> i64 {
        let chosen = self.match_volumes(node).unwrap_or_default();
        // The requested bytes and the capacity.
        let mut classes: BTreeMap<&str, (f64, f64)> = BTreeMap::new();
        for (claim, state) in &self.0 {
            let (candidates, storage) = match state {
                ClaimState::Unbound(candidates) => (candidates, None),
                ClaimState::Provision(provisioning) => {
                    (&provisioning.available, provisioning.storage.as_ref())
                }
                ClaimState::Blocked(_) | ClaimState::Bound(..) => continue,
            };
            if let Some(volume) = candidates.iter().find(|volume| chosen.contains(&(claim, &volume.name))) {
                let (class, requested, capacity) = &volume.usage;
                let sums = classes.entry(class).or_default();
                *sums = (sums.0 + *requested as f64, sums.1 + *capacity as f64);
            } else if let Some((class, size)) = storage.filter(|_| chosen.is_empty()) {
                let sums = classes.entry(class).or_default();
                *sums = (sums.0 + size.as_f64(), capacities.room(class, *size, node).unwrap_or(0) as f64);
            }
        }
        let free =
            |(requested, capacity): &(f64, f64)| 100.0 - (requested * 100.0 / capacity).floor().min(100.0);
        (classes.values().map(free).sum::<f64>() / classes.len().max(1) as f64).round() as i64
    }

    /// The claims that must be bound before the pod.
    pub fn unbound(&self) -> Vec<&str> {
        self.names(|state| matches!(state, ClaimState::Unbound(_) | ClaimState::Provision(_)))
    }

    /// The unbound claims for which a volume is provisioned on the selected node, unless an available one was chosen.
    pub fn to_provision(&self) -> Vec<&str> {
        self.names(|state| matches!(state, ClaimState::Provision(_)))
    }

    fn names(&self, which: impl Fn(&ClaimState) -> bool) -> Vec<&str> {
        self.0.iter().filter(|(_, state)| which(state)).map(|(name, _)| name.as_str()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn claim(class: &str) -> Value {
        json!({"metadata": {"name": "c", "namespace": "d"}, "status": {"phase": "Pending"},
            "spec": {"storageClassName": class, "accessModes": ["ReadWriteOnce"],
                "resources": {"requests": {"storage": "1Gi"}}}})
    }

    fn volume(zone: &str) -> Value {
        json!({"metadata": {"name": zone}, "status": {"phase": "Available"}, "spec": {
            "storageClassName": "local", "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [
                {"matchExpressions": [{"key": "zone", "operator": "In", "values": [zone]}]}]}}}})
    }

    fn node(zone: &str) -> Node {
        Node { name: zone.into(), labels: [("zone".into(), zone.into())].into(), ..Node::default() }
    }

    fn indexed(capacities: Option<&[Value]>) -> Capacities {
        let mut all = Capacities::default();
        for (number, capacity) in capacities.into_iter().flatten().enumerate() {
            all.set(number.to_string(), Some(&StorageCapacity::from_tree(capacity)));
        }
        all
    }

    fn blocked(state: ClaimState) -> String {
        match state {
            ClaimState::Blocked(why) => why,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn pods_with_missing_deleted_or_immediate_unbound_claims_are_not_scheduled() {
        assert_eq!(
            blocked(claim_state("c", None, &[], None, false)),
            "persistentvolumeclaim \"c\" not found"
        );
        let immediate = json!({"volumeBindingMode": "Immediate", "provisioner": "p"});
        let why = "pod has unbound immediate PersistentVolumeClaims";
        assert_eq!(blocked(claim_state("c", Some(&claim("x")), &[], Some(&immediate), false)), why);
        assert_eq!(blocked(claim_state("c", Some(&claim("")), &[], None, false)), why);
        let mut deleted = claim("x");
        deleted["metadata"]["deletionTimestamp"] = "2026-05-01T12:00:00Z".into();
        assert_eq!(
            blocked(claim_state("c", Some(&deleted), &[], None, false)),
            "persistentvolumeclaim \"c\" is being deleted"
        );
    }

    #[test]
    fn the_claim_of_an_ephemeral_volume_must_be_created_for_the_pod() {
        let meta = |tree: Value| -> Meta { serde_json::from_value(tree).unwrap() };
        let spec = json!({"volumes": [
            {"name": "a", "ephemeral": {}}, {"name": "b", "persistentVolumeClaim": {"claimName": "p-b"}}]});
        let pod = meta(json!({"name": "p", "namespace": "d", "uid": "u"}));
        let pod = Pod::from_tree(pod, &json!({"spec": spec}));
        let claim = |owner: &str| {
            let owner =
                json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": owner, "controller": true});
            meta(json!({"name": "p-a", "namespace": "d", "ownerReferences": [owner]}))
        };
        let problem =
            |name: &str, claim: Option<&Meta>| own_claim_problem(&pod, name, claim).unwrap_or_default();
        assert_eq!(problem("p-a", Some(&claim("u"))), "");
        assert_eq!(
            problem("p-a", Some(&claim("earlier"))),
            "PVC d/p-a was not created for pod d/p (pod is not owner)"
        );
        assert!(problem("p-a", None).starts_with("waiting for ephemeral volume controller"));
        assert_eq!(
            (problem("p-b", None), problem("p-b", Some(&claim("other")))),
            (String::new(), String::new())
        );
    }

    #[test]
    fn pods_only_go_to_nodes_that_access_their_bound_volume() {
        let mut bound = claim("local");
        bound["spec"]["volumeName"] = "a".into();
        bound["metadata"]["annotations"] = json!({BIND_COMPLETED: "yes"});
        let states =
            ClaimStates(vec![("c".into(), claim_state("c", Some(&bound), &[volume("a")], None, false))]);
        assert_eq!(
            (states.blocked(), states.rejection_reason(&node("a"), &indexed(None)), states.unbound()),
            (None, None, vec![])
        );
        assert_eq!(
            states.rejection_reason(&node("b"), &indexed(None)),
            Some("node(s) didn't match PersistentVolume's node affinity")
        );
        assert!(blocked(claim_state("c", Some(&bound), &[], None, false)).contains("non-existent pv(s)"));
        let mut labelled = volume("a");
        labelled["metadata"]["labels"] = json!({"topology.kubernetes.io/zone": "x"});
        let states =
            ClaimStates(vec![("c".into(), claim_state("c", Some(&bound), &[labelled], None, false))]);
        let mut node = node("a");
        node.labels.insert("topology.kubernetes.io/zone".into(), "y".into());
        assert_eq!(
            states.rejection_reason(&node, &indexed(None)),
            Some("node(s) had no available volume zone")
        );
    }

    #[test]
    fn bound_and_unbound_claims_each_give_a_reason() {
        let bound = ClaimState::Bound(node_affinity(&volume("a")), VolumeZones::default());
        let states = ClaimStates(vec![("c".into(), bound), ("d".into(), ClaimState::Unbound(Vec::new()))]);
        let reasons = |zone: &str| states.rejection(&node(zone), &indexed(None)).unwrap().reasons;
        assert_eq!(reasons("a"), [NO_VOLUMES]);
        assert_eq!(reasons("b"), [INACCESSIBLE, NO_VOLUMES]);
    }

    #[test]
    fn delayed_claims_need_an_accessible_volume() {
        let local = json!({"volumeBindingMode": "WaitForFirstConsumer", "provisioner": NO_PROVISIONER});
        let all = [volume("a"), volume("b")];
        let states = ClaimStates(vec![(
            "c".into(),
            claim_state("c", Some(&claim("local")), &all, Some(&local), false),
        )]);
        assert_eq!(
            (states.rejection_reason(&node("b"), &indexed(None)), states.unbound()),
            (None, vec!["c"])
        );
        assert_eq!(
            states.rejection_reason(&node("z"), &indexed(None)),
            Some("node(s) didn't find available persistent volumes to bind")
        );
    }

    #[test]
    fn volumes_are_provisioned_only_in_allowed_topologies_with_enough_capacity() {
        let class = json!({"metadata": {"name": "gold"}, "volumeBindingMode": "WaitForFirstConsumer",
            "provisioner": "example.com/p", "allowedTopologies": [
                {"matchLabelExpressions": [{"key": "zone", "values": ["a", "b"]}]}, {}]});
        let capacity = |class: &str, zone: &str, free: &str, largest: Value| {
            json!({"storageClassName": class, "capacity": free, "maximumVolumeSize": largest,
                "nodeTopology": {"matchLabels": {"zone": zone}}})
        };
        let reason = |capacities: Option<&[Value]>, zone: &str| {
            let state = claim_state("c", Some(&claim("gold")), &[], Some(&class), capacities.is_some());
            let states = ClaimStates(vec![("c".into(), state)]);
            assert_eq!((states.blocked(), states.to_provision()), (None, vec!["c"]));
            states.rejection_reason(&node(zone), &indexed(capacities))
        };
        assert_eq!((reason(None, "a"), reason(None, "b")), (None, None));
        assert_eq!(reason(None, "z"), Some(NO_VOLUMES));
        let full = Some("node(s) did not have enough free storage");
        assert_eq!(reason(Some(&[]), "a"), full);
        for (capacity, expected) in [
            (capacity("gold", "a", "1Gi", Value::Null), None),
            (capacity("gold", "a", "1Mi", Value::Null), full),
            (capacity("gold", "a", "9Gi", "1Mi".into()), full),
            (capacity("gold", "b", "1Gi", Value::Null), full),
            (capacity("other", "a", "1Gi", Value::Null), full),
        ] {
            assert_eq!(reason(Some(std::slice::from_ref(&capacity)), "a"), expected, "{capacity}");
        }
    }

    #[test]
    fn nodes_score_by_the_storage_that_the_claims_leave_free() {
        let class = json!({"metadata": {"name": "local"}, "volumeBindingMode": "WaitForFirstConsumer", "provisioner": "example.com/p"});
        let capacity = |zone: &str, free: &str| json!({"storageClassName": "local", "capacity": free, "nodeTopology": {"matchLabels": {"zone": zone}}});
        let capacities = indexed(Some(&[capacity("a", "10Gi"), capacity("b", "1Gi")]));
        let scores = |claims: &[&str], volumes: &[Value], reports_capacity: bool| {
            let state = claim_state("c", Some(&claim("local")), volumes, Some(&class), reports_capacity);
            let states = ClaimStates(claims.iter().map(|name| ((*name).to_owned(), state.clone())).collect());
            ["a", "b"].map(|name| states.score(&node(name), &capacities))
        };
        assert_eq!((scores(&[], &[], true), scores(&["c"], &[], false)), ([0, 0], [0, 0]));
        assert_eq!((scores(&["c"], &[], true), scores(&["c", "d"], &[], true)), ([90, 0], [80, 0]));
        let mut large = volume("b");
        large["spec"]["capacity"]["storage"] = "4Gi".into();
        assert_eq!(scores(&["c", "d"], &[large], true), [80, 75]);
    }

    #[test]
    fn a_claim_keeps_the_node_for_which_its_volume_is_provisioned() {
        let class = json!({"volumeBindingMode": "WaitForFirstConsumer", "provisioner": "example.com/p"});
        let reasons = |claim: &Value, volumes: &[Value], capacities: Option<&[Value]>| {
            let state = claim_state("c", Some(claim), volumes, Some(&class), capacities.is_some());
            let states = ClaimStates(vec![("c".into(), state)]);
            ["a", "b"].map(|name| states.rejection_reason(&node(name), &indexed(capacities)))
        };
        let mut selected = claim("local");
        selected["metadata"]["annotations"] = json!({SELECTED_NODE: "b"});
        assert_eq!(reasons(&selected, &[], None), [Some(NO_VOLUMES), None]);
        // An available volume needs no capacity.
        let full = Some("node(s) did not have enough free storage");
        assert_eq!(reasons(&claim("local"), &[volume("a")], Some(&[])), [None, full]);
        assert_eq!(reasons(&selected, &[volume("b")], Some(&[])), [Some(NO_VOLUMES), full]);
    }

    #[test]
    fn two_claims_of_a_pod_get_different_volumes() {
        let local = json!({"volumeBindingMode": "WaitForFirstConsumer", "provisioner": NO_PROVISIONER});
        let named = |name: &str, zone: &str| {
            let mut volume = volume(zone);
            volume["metadata"]["name"] = name.into();
            volume
        };
        let all = [named("a1", "a"), named("a2", "a"), named("b1", "b")];
        let states = |names: [&str; 2]| {
            let state = |name: &str| {
                (name.to_owned(), claim_state(name, Some(&claim("local")), &all, Some(&local), false))
            };
            ClaimStates(names.map(state).into())
        };
        let two = states(["c", "d"]);
        assert_eq!(two.match_volumes(&node("a")).unwrap(), [("c", "a1"), ("d", "a2")]);
        assert_eq!(
            (two.rejection_reason(&node("a"), &indexed(None)), two.match_volumes(&node("b"))),
            (None, None)
        );
        assert_eq!(
            two.rejection_reason(&node("b"), &indexed(None)),
            Some("node(s) didn't find available persistent volumes to bind")
        );
    }
}
