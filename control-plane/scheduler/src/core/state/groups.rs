//! The counted pods by what selectors can tell apart, and their affinity terms, each with a count for each node.

use super::{NodeCounts, NodeId};
use crate::core::index::{By, Index};
use crate::core::model::{Labels, Pod, PodTerm};
use skep_object::LabelSelector;
use std::hash::Hash;

/// Pods that no selector can tell apart, such as those of a ReplicaSet.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Group {
    /// Their namespace.
    pub namespace: Box<str>,
    /// Their labels.
    pub labels: Labels,
    /// Whether they are being deleted.
    pub is_deleting: bool,
}

/// What a term means to the pod that has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// Required affinity.
    Affinity,
    /// Required anti-affinity.
    AntiAffinity,
    /// A preference with this weight, which is below zero for anti-affinity.
    Preferred(i64),
}

/// The groups and terms of all counted pods.
#[derive(Debug, Default)]
pub struct Groups {
    pods: Index<Group, NodeCounts>,
    terms: Index<(Role, PodTerm), NodeCounts>,
}

impl Groups {
    /// Counts a pod that is added to a node (`change` 1) or removed from it (-1).
    pub(super) fn count(&mut self, pod: &Pod, node: NodeId, change: i64) {
        let (namespace, labels) = (pod.meta.namespace.clone(), pod.meta.labels.clone());
        let group = Group { namespace, labels, is_deleting: pod.meta.deleting() };
        count(&mut self.pods, &group, By::Labels(&group.namespace, &group.labels), node, change);
        let affinity = pod.affinity.iter().map(|term| (Role::Affinity, term));
        let anti_affinity = pod.anti_affinity.iter().map(|term| (Role::AntiAffinity, term));
        let preferred = pod.preferred_affinity.iter().map(|(weight, term)| (Role::Preferred(*weight), term));
        for (role, term) in affinity.chain(anti_affinity).chain(preferred) {
            let by = By::Selector(term.only_namespace(), &term.selector);
            count(&mut self.terms, &(role, term.clone()), by, node, change);
        }
    }

    /// The groups that a selector matches, in one namespace or in all.
    pub fn matching(&self, namespace: Option<&str>, selector: &LabelSelector) -> Vec<(&Group, &NodeCounts)> {
        let mut groups = self.pods.candidates(By::Selector(namespace, selector));
        groups.retain(|(group, _)| {
            namespace.is_none_or(|namespace| *group.namespace == *namespace)
                && selector.matches(&group.labels)
        });
        groups
    }

    /// The groups that a term of a [resolved](Pod::resolved) pod applies to.
    pub fn selected_by(&self, term: &PodTerm) -> Vec<(&Group, &NodeCounts)> {
        let mut groups = self.matching(term.only_namespace(), &term.selector);
        groups.retain(|(group, _)| term.names(&group.namespace));
        groups
    }

    /// The terms of counted pods that apply to a pod.
    pub fn terms_selecting(&self, pod: &Pod) -> Vec<(&(Role, PodTerm), &NodeCounts)> {
        let mut terms = self.terms.candidates(By::Labels(&pod.meta.namespace, &pod.meta.labels));
        terms.retain(|((_, term), _)| term.selects(pod));
        terms
    }

    /// Whether nothing is left of any pod.
    pub fn is_empty(&self) -> bool {
        self.pods.is_empty() && self.terms.is_empty()
    }
}

fn count<K: Clone + Eq + Hash>(
    index: &mut Index<K, NodeCounts>,
    key: &K,
    by: By<'_>,
    node: NodeId,
    change: i64,
) {
    let Some(counts) = index.get_mut(key) else { return index.put(key, [(node, change)].into(), by) };
    let count = counts.entry(node).or_insert(0);
    *count += change;
    if *count == 0 {
        counts.remove(&node);
    }
    if counts.is_empty() {
        index.remove(key);
    }
}
