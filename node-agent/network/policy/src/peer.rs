//! The peers in the rules of policies: pods by their labels, blocks of addresses, and DNS names.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;
use skep_object::LabelSelector;
use skep_object::selector::Requirement;

use crate::Labels;
use crate::blocks::Block;
use crate::digest::{Digest, Id};

/// Labels of each namespace.
pub(crate) type Namespaces = BTreeMap<Box<str>, Arc<Labels>>;

/// The namespaces of a [`PodSelector`].
#[derive(Clone, Debug)]
pub(crate) enum Scope {
    /// The one with this name.
    Named(Box<str>),
    /// Those with these labels.
    Selected(LabelSelector),
}

/// Selects pods by namespace and labels.
#[derive(Clone, Debug)]
pub(crate) struct PodSelector {
    pub(crate) scope: Scope,
    pub(crate) pods: LabelSelector,
}

impl PodSelector {
    /// Whether the labels of a pod's namespace matter.
    pub(crate) fn needs_namespaces(&self) -> bool {
        matches!(&self.scope, Scope::Selected(selector) if !selector.is_everything())
    }
}

/// A peer of a rule.
#[derive(Debug)]
pub(crate) struct Peer {
    /// Equal for equal peers of different policies.
    pub(crate) id: Id,
    pub(crate) members: Members,
    /// The number of its blocks, selectors and patterns.
    pub(crate) size: usize,
    /// Whether it is a block that stands for a node, and so not for the DNS server there, which counts as a pod.
    pub(crate) is_node: bool,
}

/// The addresses of a [`Peer`].
#[derive(Debug)]
pub(crate) enum Members {
    /// Addresses of pods.
    Pods(PodSelector),
    /// Addresses in a block, except those in the excluded blocks, which do not overlap.
    Block(Block, Vec<Block>),
    /// Addresses of DNS names that match a pattern ([`skep_object::domain`]).
    Domain(Box<str>),
    /// Addresses of any of these peers, which are of the other kinds.
    Any(Vec<Arc<Peer>>),
}

impl Peer {
    /// A peer with the addresses of pods.
    pub(crate) fn pods(selector: PodSelector) -> Arc<Self> {
        let mut digest = Digest::new("pods");
        match &selector.scope {
            Scope::Named(name) => digest.text(name),
            Scope::Selected(namespaces) => {
                // No namespace has an empty name.
                digest.text("");
                add_selector(&mut digest, namespaces);
            }
        }
        add_selector(&mut digest, &selector.pods);
        Arc::new(Self { id: digest.finish(), members: Members::Pods(selector), size: 1, is_node: false })
    }

    /// A peer with the addresses in a block that are in none of the exceptions.
    pub(crate) fn block(block: Block, exceptions: impl IntoIterator<Item = Block>) -> Arc<Self> {
        let common = |other: Block| match (block.contains(other), other.contains(block)) {
            (true, _) => Some(other),
            (false, true) => Some(block),
            (false, false) => None,
        };
        let mut except: Vec<Block> = exceptions.into_iter().filter_map(common).collect();
        except.sort_unstable();
        except.dedup();
        let mut digest = Digest::new("block");
        for block in [block].iter().chain(&except) {
            digest.number(block.length);
            digest.number(block.base);
        }
        except.sort_unstable_by_key(|block| (block.base, block.length));
        except.dedup_by(|inner, outer| outer.contains(*inner));
        Arc::new(Self {
            id: digest.finish(),
            size: 1 + except.len(),
            members: Members::Block(block, except),
            is_node: false,
        })
    }

    /// A peer with addresses of a node.
    pub(crate) fn node(block: Block) -> Arc<Self> {
        let mut digest = Digest::new("node");
        digest.number(block.length);
        digest.number(block.base);
        Arc::new(Self {
            id: digest.finish(),
            members: Members::Block(block, Vec::new()),
            size: 1,
            is_node: true,
        })
    }

    /// A peer with the addresses of DNS names that match a pattern.
    pub(crate) fn domain(pattern: Box<str>) -> Arc<Self> {
        let mut digest = Digest::new("domain");
        digest.text(&pattern);
        Arc::new(Self { id: digest.finish(), members: Members::Domain(pattern), size: 1, is_node: false })
    }

    /// A peer with the addresses of all peers of a rule.
    pub(crate) fn any(mut peers: Vec<Arc<Self>>) -> Arc<Self> {
        peers.sort_unstable_by_key(|peer| peer.id);
        peers.dedup_by_key(|peer| peer.id);
        if let [single] = peers.as_slice() {
            return single.clone();
        }
        let id = Id::of_union(&peers.iter().map(|peer| peer.id).collect::<Vec<_>>());
        Arc::new(Self {
            id,
            size: peers.iter().map(|peer| peer.size).sum(),
            members: Members::Any(peers),
            is_node: false,
        })
    }

    /// The peers that it consists of, or itself.
    pub(crate) fn parts(&self) -> impl Iterator<Item = &Self> {
        let (parts, own) = match &self.members {
            Members::Any(parts) => (parts.as_slice(), None),
            _ => (&[][..], Some(self)),
        };
        parts.iter().map(|part| &**part).chain(own)
    }

    /// Whether it is a block with all addresses of this one.
    pub(crate) fn has_all_of(&self, range: Block) -> bool {
        let overlaps = |other: &Block| other.contains(range) || range.contains(*other);
        matches!(&self.members, Members::Block(block, except) if block.contains(range) && !except.iter().any(overlaps))
    }

    /// The selector of its pods, if it is such a peer.
    pub(crate) fn pod_selector(&self) -> Option<&PodSelector> {
        match &self.members {
            Members::Pods(selector) => Some(selector),
            _ => None,
        }
    }

    /// The pattern for DNS names, if it is such a peer.
    pub(crate) fn domain_pattern(&self) -> Option<&str> {
        match &self.members {
            Members::Domain(pattern) => Some(pattern),
            _ => None,
        }
    }
}

/// Reads a label selector, in an order that does not depend on how it is written; none if it is invalid. An absent one selects
/// everything.
pub(crate) fn selector(value: &Value) -> Option<LabelSelector> {
    if value.is_null() {
        return Some(LabelSelector::default());
    }
    let LabelSelector(mut requirements) = LabelSelector::from_structure(Some(value))?;
    for requirement in &mut requirements {
        match requirement {
            Requirement::In(_, values) | Requirement::NotIn(_, values) if !values.is_empty() => {
                values.sort_unstable();
                values.dedup();
            }
            Requirement::Exists(_) | Requirement::DoesNotExist(_) => {}
            // `Gt` and `Lt` are for nodes only.
            _ => return None,
        }
    }
    requirements.sort_by(|a, b| parts(a).cmp(&parts(b)));
    requirements.dedup();
    Some(LabelSelector(requirements))
}

/// Key, operator and values of a requirement.
fn parts(requirement: &Requirement) -> (&str, u8, &[String]) {
    match requirement {
        Requirement::In(key, values) => (key.as_str(), 0, values.as_slice()),
        Requirement::NotIn(key, values) => (key.as_str(), 1, values.as_slice()),
        Requirement::Exists(key) => (key.as_str(), 2, &[]),
        Requirement::DoesNotExist(key) => (key.as_str(), 3, &[]),
        Requirement::GreaterThan(key, _) | Requirement::LessThan(key, _) => (key.as_str(), 4, &[]),
    }
}

fn add_selector(digest: &mut Digest, selector: &LabelSelector) {
    digest.length(selector.0.len());
    for (key, operator, values) in selector.0.iter().map(parts) {
        digest.text(key);
        digest.number(operator);
        digest.length(values.len());
        values.iter().for_each(|value| digest.text(value));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pods(selector: Value) -> Id {
        let scope = Scope::Named("web".into());
        Peer::pods(PodSelector { scope, pods: super::selector(&selector).unwrap() }).id
    }

    fn block(cidr: &str, except: &[&str]) -> Id {
        let except = except.iter().map(|text| Block::parse(text).unwrap());
        Peer::block(Block::parse(cidr).unwrap(), except).id
    }

    #[test]
    fn equal_peers_have_equal_ids_however_they_are_written() {
        let labels = json!({"matchLabels": {"app": "db", "tier": "back"}});
        let expressions = json!({"matchExpressions": [{"key": "tier", "operator": "In", "values": ["back", "back"]},
            {"key": "app", "operator": "In", "values": ["db"]}]});
        assert_eq!(pods(labels.clone()), pods(expressions));
        assert_ne!(pods(labels), pods(json!({"matchLabels": {"app": "db"}})));
        assert_eq!(pods(json!({})), pods(Value::Null));
        let either = |values: Value| {
            pods(json!({"matchExpressions": [{"key": "app", "operator": "In", "values": values}]}))
        };
        assert_eq!(either(json!(["a", "b"])), either(json!(["b", "a"])));
    }

    #[test]
    fn blocks_are_compared_by_their_addresses() {
        assert_eq!(block("10.0.0.0/8", &[]), block("10.1.2.3/8", &["11.0.0.0/8", "fd00::/8"]));
        assert_eq!(
            block("10.0.0.0/8", &["10.2.0.0/16", "10.1.0.0/16"]),
            block("10.0.0.0/8", &["10.1.0.0/16", "10.2.0.0/16"])
        );
        assert_ne!(block("10.0.0.0/8", &["10.1.0.0/16"]), block("10.0.0.0/8", &[]));
    }

    #[test]
    fn invalid_selectors_are_refused() {
        let expression = |operator: &str, values: Value| {
            selector(&json!({"matchExpressions": [{"key": "app", "operator": operator, "values": values}]}))
        };
        assert!(expression("In", json!(["a"])).is_some() && expression("Exists", json!([])).is_some());
        assert!(expression("In", json!([])).is_none());
        assert!(expression("Gt", json!(["1"])).is_none());
        assert!(expression("in", json!(["a"])).is_none());
    }
}
