//! Decides which policies are in force when not all of them fit into the maps, or into the agent's time and memory.
//!
//! ClusterNetworkPolicies come first. The policies of namespaces follow in the order of the share that their namespace needs for them and
//! for its smaller policies, measured without other namespaces. Of shares within a factor of two, the older policy comes first. A policy
//! that does not fit beside the earlier ones is refused, whether it needs the room itself or splits the classes of others. The result
//! depends only on the state of the cluster. Policies that only report get what all others leave.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use crate::budget::{Budget, Limit};
use crate::policy::{Origin, Rule, Tier};
use crate::tables::{Draft, Node, Part};

/// A namespace whose policies fit this many times is not measured in more detail.
const SMALL: usize = 64;
/// How many budgets of work a search may use before it leaves the largest policies untried.
const SEARCH_BUDGETS: usize = 3;
/// How many parts of a namespace are refused one by one, before all its later ones are.
const MAX_SKIPPED: usize = 3;
/// How many refused policies of a namespace are named.
const MAX_NAMED: usize = 10;

/// A policy whose rules for a direction are not in force.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    /// The policy.
    pub policy: Arc<Origin>,
    /// Its name, the effect, the cause and the remedy.
    pub message: String,
}

/// The parts that were refused, each with the limit that it reached.
pub(crate) type Refusals = BTreeMap<(Arc<Origin>, [bool; 2]), Limit>;

impl Part<'_> {
    /// Its key in [`Refusals`]. A policy that was refused while it only reported is tried again once it is enforced.
    fn key(&self) -> (Arc<Origin>, [bool; 2]) {
        (self.policy.origin.clone(), [self.is_ingress, self.reports])
    }
}

/// The parts of policies that are in force.
pub(crate) struct Admission<'a> {
    node: &'a Node<'a>,
    budget: Budget,
    /// For each of the node's parts.
    pub(crate) admitted: Vec<bool>,
    /// The tables with them; none if not even the substitutes fit.
    pub(crate) draft: Option<Draft>,
    /// What the draft uses.
    used: Budget,
    /// The other parts.
    refused: Vec<(usize, Limit)>,
}

impl<'a> Admission<'a> {
    fn empty(node: &'a Node<'a>, budget: Budget) -> Self {
        let admitted = vec![false; node.parts.len()];
        Self { node, budget, admitted, draft: None, used: budget, refused: Vec::new() }
    }

    /// Refuses what was refused before, and admits all other parts; none if these do not fit.
    pub(crate) fn as_before(node: &'a Node<'a>, budget: Budget, before: &Refusals) -> Option<Self> {
        let (mut this, mut others) = (Self::empty(node, budget), Vec::new());
        for (position, part) in node.parts.iter().enumerate() {
            match before.get(&part.key()) {
                Some(limit) => this.refuse(&[position], *limit),
                None => others.push(position),
            }
        }
        this.admit(&others, &mut 0).ok().map(|()| this)
    }

    /// What [`Self::as_before`] needs.
    pub(crate) fn refusals(&self) -> Refusals {
        self.refused.iter().map(|&(part, limit)| (self.node.parts[part].key(), limit)).collect()
    }

    /// Admits as many parts as the budget allows.
    pub(crate) fn new(node: &'a Node<'a>, budget: Budget) -> Self {
        let mut this = Self::empty(node, budget);
        let mut parts: Vec<usize> = (0..node.parts.len()).collect();
        if this.admit(&parts, &mut 0).is_ok() {
            return this;
        }
        parts
            .sort_by_cached_key(|part| (size(&node.parts[*part]).ilog2(), &node.parts[*part].policy.created));
        let (reporting, enforced): (Vec<usize>, Vec<usize>) =
            parts.iter().partition(|part| node.parts[**part].reports);
        let (of_namespaces, global): (Vec<usize>, _) =
            enforced.iter().partition(|part| node.parts[**part].policy.tier == Tier::Network);
        if let Err(limit) = this.admit(&[], &mut 0) {
            this.refuse(&parts, limit);
            return this;
        }
        this.admit_in_order(global, true);
        let mut by_namespace: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for part in of_namespaces {
            by_namespace.entry(this.owner(part)).or_default().push(part);
        }
        let (mut measured, mut doubtful) = (Vec::new(), Vec::new());
        for (namespace, parts) in by_namespace {
            doubtful.push(this.measure(namespace, parts, &mut measured));
        }
        measured
            .sort_by_key(|&(part, times)| (Reverse(times.max(1).ilog2()), &node.parts[part].policy.created));
        this.admit_in_order(measured.into_iter().map(|(part, _)| part).collect(), true);
        doubtful.into_iter().for_each(|parts| this.admit_in_order(parts, false));
        this.admit_in_order(reporting, true);
        this
    }

    /// The namespace of a part, or the name of its ClusterNetworkPolicy.
    fn owner(&self, part: usize) -> &'a str {
        let policy = self.node.parts[part].policy;
        if policy.tier == Tier::Network { &policy.origin.namespace } else { &policy.name }
    }

    /// Admits these parts if they fit beside the admitted ones. Adds the work to `spent`.
    fn admit(&mut self, parts: &[usize], spent: &mut usize) -> Result<(), Limit> {
        let (mut admitted, mut used) = (self.admitted.clone(), self.budget);
        parts.iter().for_each(|part| admitted[*part] = true);
        let draft = self.node.draft(&admitted, None, &mut used);
        *spent += used.used(Limit::Work).min(used.room(Limit::Work));
        (self.draft, self.admitted, self.used) = (Some(draft?), admitted, used);
        Ok(())
    }

    fn refuse(&mut self, parts: &[usize], limit: Limit) {
        self.refused.extend(parts.iter().map(|part| (*part, limit)));
    }

    /// Admits each part that fits beside those before it. If it `is_thorough`, the first that does not is found whatever that costs.
    fn admit_in_order(&mut self, mut parts: Vec<usize>, mut is_thorough: bool) {
        let (mut spent, allowance) = (0, SEARCH_BUDGETS.saturating_mul(self.budget.room(Limit::Work)));
        let mut skipped: BTreeMap<&str, usize> = BTreeMap::new();
        while !parts.is_empty() {
            let Err(mut limit) = self.admit(&parts, &mut spent) else { return };
            // The first `fitting` parts are admitted, and the first `failing` do not fit. Most often, only the last is too much.
            let (mut fitting, mut failing) = (0, parts.len());
            let mut count = failing - 1;
            while fitting < count && (is_thorough || spent < allowance) {
                match self.admit(&parts[fitting..count], &mut spent) {
                    Ok(()) => fitting = count,
                    Err(reached) => (failing, limit) = (count, reached),
                }
                count = fitting.midpoint(failing);
            }
            let owner = self.owner(parts[fitting]);
            let is_last = *skipped.entry(owner).and_modify(|count| *count += 1).or_insert(1) > MAX_SKIPPED;
            // A ClusterNetworkPolicy is never refused untried, because its substitute may close all pods.
            let is_global = self.node.parts[parts[fitting]].policy.tier != Tier::Network;
            let is_refused = |&(place, part): &(usize, usize)| {
                place == 0 || !is_global && (spent >= allowance || is_last && self.owner(part) == owner)
            };
            let (refused, rest): (Vec<_>, Vec<_>) = parts.drain(fitting..).enumerate().partition(is_refused);
            self.refused.extend(refused.into_iter().map(|(_, part)| (part, limit)));
            parts = rest.into_iter().map(|(_, part)| part).collect();
            is_thorough = is_global;
        }
    }

    /// Finds out how many times the parts of a namespace, which are sorted by size, would fit with those before them. Parts of similar
    /// size are measured together. Returns the parts from the first group on that does not fit, unless they are refused already.
    fn measure(
        &mut self,
        namespace: &str,
        mut parts: Vec<usize>,
        measured: &mut Vec<(usize, usize)>,
    ) -> Vec<usize> {
        let whole = self.times(namespace, &parts);
        let is_small = whole.is_ok_and(|times| times >= SMALL);
        let mut sum = 0;
        let sizes = parts.iter().map(|part| {
            sum += size(&self.node.parts[*part]);
            sum.ilog(4)
        });
        let sizes: Vec<u32> = sizes.collect();
        let mut first = 0;
        for similar in sizes.chunk_by(|a, b| is_small || a == b) {
            let end = first + similar.len();
            match if end == parts.len() { whole } else { self.times(namespace, &parts[..end]) } {
                Ok(times) => measured.extend(parts[first..end].iter().map(|part| (*part, times))),
                Err(limit) if similar.len() == 1 => {
                    self.refuse(&parts[first..end], limit);
                    return parts.split_off(end);
                }
                Err(_) => return parts.split_off(first),
            }
            first = end;
        }
        Vec::new()
    }

    /// How many times these parts of a namespace would fit.
    fn times(&self, namespace: &str, parts: &[usize]) -> Result<usize, Limit> {
        let (mut admitted, mut used) = (vec![false; self.admitted.len()], self.budget);
        parts.iter().for_each(|part| admitted[*part] = true);
        let draft = self.node.draft(&admitted, Some(namespace), &mut used)?;
        // Each rule set repeats the verdicts of ClusterNetworkPolicies, and each class may repeat those of other namespaces.
        let global_sets = self.draft.as_ref().map_or(0, |global| global.sets.len());
        let repeated = draft.sets.len() * (self.used.used(Limit::Verdicts) / global_sets.max(1));
        let by_verdicts = used.room(Limit::Verdicts) / (used.used(Limit::Verdicts) + repeated).max(1);
        let by_classes = used.room(Limit::Blocks) / draft.classes.members.len().max(1);
        Ok(used.times().min(by_verdicts).min(by_classes))
    }

    /// The refused policies, by namespace.
    pub(crate) fn refused(&self) -> Vec<Refused> {
        let mut by_owner: BTreeMap<&str, Vec<(usize, Limit)>> = BTreeMap::new();
        for &(part, limit) in &self.refused {
            by_owner.entry(self.owner(part)).or_default().push((part, limit));
        }
        let mut all = Vec::new();
        for mut parts in by_owner.into_values() {
            // Enforced policies without rules have their full effect.
            parts.retain(|(part, _)| {
                self.node.parts[*part].reports || !self.node.parts[*part].rules.is_empty()
            });
            parts.sort_by_cached_key(|(part, _)| (Reverse(size(&self.node.parts[*part])), *part));
            let unnamed = parts.len().saturating_sub(MAX_NAMED);
            for (part, limit) in parts.into_iter().take(MAX_NAMED) {
                let part = &self.node.parts[part];
                all.push(Refused {
                    policy: part.policy.origin.clone(),
                    message: self.message(part, limit, unnamed),
                });
            }
        }
        // A NodePolicy has several parts for one direction.
        all.dedup();
        all
    }

    fn message(&self, part: &Part<'_>, limit: Limit, unnamed: usize) -> String {
        let (name, direction) = (&part.policy.name, if part.is_ingress { "ingress" } else { "egress" });
        let (map, remedy) = match limit {
            Limit::Addresses => (Some("PEER_CLASSES"), "Select fewer pods and DNS names"),
            Limit::Blocks => (Some("BLOCK_CLASSES"), "Use fewer or larger address ranges"),
            Limit::Verdicts => (Some("VERDICTS"), "Use ranges of ports, and the same ports for more peers"),
            Limit::Work => (None, "Use fewer rules, selectors and DNS names"),
        };
        let resource = map.map_or_else(
            || "the agent's time and memory for policies".to_owned(),
            |map| format!("the {} entries of the eBPF map {map}", self.budget.room(limit)),
        );
        let (effect, cause) = if part.reports {
            ("report nothing", format!("other policies leave too little of {resource}"))
        } else if part.policy.tier == Tier::Network {
            let namespace = &part.policy.origin.namespace;
            ("allow nothing", format!("the namespace {namespace} needs more than its share of {resource}"))
        } else {
            let effect = if part.substitute.is_empty() {
                "accept nothing"
            } else {
                "accept nothing and may deny more than they say"
            };
            let kinds =
                if part.policy.tier == Tier::Node { "NodePolicies" } else { "ClusterNetworkPolicies" };
            (effect, format!("{kinds} need more than {resource}"))
        };
        let others = if unnamed > 0 {
            format!(" ({unnamed} more lists of rules in it are not named)")
        } else {
            String::new()
        };
        format!(
            "{name}: its {direction} rules {effect} on this node, because {cause}{others}. {remedy}, or raise the setting ebpf-map-scale"
        )
    }
}

/// The size of a part as it is written; at least 1.
fn size(part: &Part<'_>) -> usize {
    1 + part.rules.iter().map(Rule::size).sum::<usize>()
}
