//! Network policies in the form in which the programs read them.

use std::collections::BTreeMap;

use skep_abi::policy::rule_set;
use skep_abi::{Addr, PodPolicies, VerdictKey};

/// The contents of the maps for network policies. `skep-policy` computes them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyTables {
    /// Class of each pod address that a policy names.
    pub classes: BTreeMap<Addr, u64>,
    /// Class of the addresses in a range, by network address and length of the prefix in bits of [`Addr`]; the longest
    /// prefix applies.
    pub blocks: BTreeMap<(Addr, u32), u64>,
    /// Verdicts by key and length of the prefix ([`skep_abi::policy::verdict_prefix`]), of [`skep_abi::policy::verdict`].
    pub verdicts: BTreeMap<(VerdictKey, u32), u32>,
    /// Rule sets of all pods on this node, also of those without policies, by the index of the host's side of their
    /// veth pair. A pod that is missing keeps its rule sets; if it has none, it is closed, since it was attached after
    /// the tables were computed. The node has [entries of its own](skep_abi::policy::node) while policies apply to it.
    pub pods: BTreeMap<u32, PodPolicies>,
}

/// The rule sets of a pod whose policies are not known yet.
pub(crate) const CLOSED: PodPolicies =
    PodPolicies { ingress: rule_set::CLOSED, egress: rule_set::CLOSED, flags: 0 };
