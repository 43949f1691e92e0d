//! `policy.networking.k8s.io`, ClusterNetworkPolicy.

use std::sync::Arc;

use skep_abi::proto;
use skep_object::{LabelSelector, Object};
use skep_views::View as _;
use skep_views::raw::{Given, Raw};

use super::{cidr, domain_peer, port_range, selector};
use crate::Machine;
use crate::api::{
    ClusterAction, ClusterPeer, ClusterPolicy, ClusterRule, ClusterTier, Destination, Direction, Protocol,
};
use crate::peer::{Peer, PodSelector, Scope};
use crate::policy::{Action, Policy, Ports, Rule, Tier};
use crate::traffic::{ALL_PORTS, Traffic};

/// Whether a ClusterNetworkPolicy depends on the nodes of the cluster.
#[must_use]
pub fn selects_nodes(policy: &Object) -> bool {
    let rules = ClusterPolicy::decode(policy).spec.egress;
    rules.iter().flat_map(|rule| rule.to.iter()).any(|peer| !peer.nodes.is_null())
}

/// Reads a ClusterNetworkPolicy. Its selectors of nodes become the addresses that these have now.
pub(crate) fn cluster_network_policy(object: &Object, nodes: &[Arc<Machine>]) -> Policy {
    let ClusterPolicy { api_version, metadata, spec } = ClusterPolicy::decode(object);
    let tier = if spec.tier == ClusterTier::Admin { Tier::Admin } else { Tier::Baseline };
    let mut policy = Policy::new(tier, object, &api_version, &metadata);
    if spec.tier == ClusterTier::Other {
        policy.report("it is not enforced, because spec.tier is neither Admin nor Baseline");
        return policy;
    }
    match read_pods(&spec.subject) {
        Ok(subject) => policy.subject = subject,
        Err(why) => {
            policy.report(&format!("it is not enforced, because of spec.subject: {why}"));
            return policy;
        }
    }
    policy.priority = spec.priority;
    policy.ingress = read_rules(&mut policy, &spec.ingress, Direction::Ingress, nodes);
    policy.egress = read_rules(&mut policy, &spec.egress, Direction::Egress, nodes);
    policy
}

/// The rules for a direction; none if there are none, since then the policy does not affect it.
fn read_rules(
    policy: &mut Policy,
    listed: &[ClusterRule],
    direction: Direction,
    nodes: &[Arc<Machine>],
) -> Option<Vec<Rule>> {
    let mut rules = Vec::new();
    for (index, rule) in listed.iter().enumerate() {
        let at = format!("spec.{}[{index}]", direction.fields().0);
        match read_rule(rule, direction, nodes) {
            Ok(rule) => rules.push(rule),
            // The API demands this of rules with fields that an implementation does not know.
            Err(why) if rule.action == ClusterAction::Accept => {
                policy.report(&format!("{at} accepts nothing: {why}"));
            }
            Err(why) => {
                policy.report(&format!("{at} denies everything: {why}"));
                rules.push(Rule::deny_all());
            }
        }
    }
    (!rules.is_empty()).then_some(rules)
}

fn read_rule(rule: &ClusterRule, direction: Direction, nodes: &[Arc<Machine>]) -> Result<Rule, String> {
    let action = match rule.action {
        ClusterAction::Accept => Action::Accept,
        ClusterAction::Deny => Action::Deny,
        ClusterAction::Pass => Action::Pass,
        ClusterAction::Other => return Err("its action is none of Accept, Deny and Pass".to_owned()),
    };
    let is_egress = direction == Direction::Egress;
    let list = if is_egress { &*rule.to } else { &*rule.from };
    if list.is_empty() {
        return Err(format!("`{}` is empty", direction.fields().1));
    }
    let mut peers = Vec::new();
    for peer in list {
        let domains = if is_egress { &*peer.domain_names } else { &[] };
        if is_egress && !peer.nodes.is_null() {
            let selector = selector(&peer.nodes)?;
            let selected = nodes.iter().filter(|node| selector.matches(&node.labels));
            peers.extend(selected.flat_map(|node| &node.addresses).copied().map(Peer::node));
        } else if domains.is_empty() {
            peers.extend(read_peers(peer)?);
        } else if action == Action::Accept {
            peers.extend(domains.iter().map(read_domain).collect::<Result<Vec<_>, _>>()?);
        } else {
            // It could match too few addresses.
            return Err("`domainNames` is only possible in rules that accept; use `networks`".to_owned());
        }
    }
    Ok(Rule::new(action, Some(peers), read_protocols(&rule.protocols)?))
}

fn read_peers(peer: &ClusterPeer) -> Result<Vec<Arc<Peer>>, String> {
    if peer.networks.is_empty() {
        return Ok(vec![Peer::pods(read_pods(peer)?)]);
    }
    peer.networks.iter().map(|network| cidr(network).map(|block| Peer::block(block, []))).collect()
}

fn read_domain(Raw(name): &Raw) -> Result<Arc<Peer>, String> {
    domain_peer(name.as_str().ok_or_else(|| format!("{name} is not a domain name"))?)
}

/// Reads the fields `namespaces` and `pods` of a subject or peer.
pub(super) fn read_pods(peer: &ClusterPeer) -> Result<PodSelector, String> {
    if !peer.namespaces.is_null() {
        let scope = Scope::Selected(selector(&peer.namespaces)?);
        return Ok(PodSelector { scope, pods: LabelSelector::default() });
    }
    let pods = peer.pods.0.as_ref().ok_or("it has no known field")?;
    Ok(PodSelector { scope: Scope::Selected(selector(&pods.namespaces)?), pods: selector(&pods.pods)? })
}

pub(super) fn read_protocols(list: &[Protocol]) -> Result<Ports, String> {
    if list.is_empty() { Ok(Ports::all()) } else { list.iter().map(read_protocol).collect() }
}

fn read_protocol(entry: &Protocol) -> Result<Ports, String> {
    for (ports, protocol) in [(&entry.tcp, proto::TCP), (&entry.udp, proto::UDP), (&entry.sctp, proto::SCTP)]
    {
        let Some(ports) = &ports.0 else { continue };
        let range = match &ports.destination.0 {
            None => ALL_PORTS,
            Some(Destination { range: Given(Some(range)), .. }) => port_range(&range.start, &range.end)?,
            Some(Destination { number, .. }) => port_range(number, number)?,
        };
        return Ok(Traffic::range(protocol, range).into());
    }
    match entry.named_port.as_str() {
        "" => Err("`protocols` has an entry without a known field".to_owned()),
        name => Ok(Ports::named(name, None)),
    }
}
