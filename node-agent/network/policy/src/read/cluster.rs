//! `policy.networking.k8s.io`, ClusterNetworkPolicy.

use std::sync::Arc;

use serde_json::Value;
use skep_abi::proto;
use skep_object::{LabelSelector, Object};

use super::{cidr, domain_peer, items, port, port_range, selector};
use crate::Machine;
use crate::peer::{Peer, PodSelector, Scope};
use crate::policy::{Action, Policy, Ports, Rule, Tier};
use crate::traffic::{ALL_PORTS, Traffic};

/// Whether a ClusterNetworkPolicy depends on the nodes of the cluster.
#[must_use]
pub fn selects_nodes(policy: &Object) -> bool {
    let tree = policy.value();
    let mut peers = items(&tree["spec"]["egress"]).iter().flat_map(|rule| items(&rule["to"]));
    peers.any(|peer| !peer["nodes"].is_null())
}

/// Reads a ClusterNetworkPolicy. Its selectors of nodes become the addresses that these have now.
pub(crate) fn cluster_network_policy(object: &Object, nodes: &[Arc<Machine>]) -> Policy {
    let tree = object.value();
    let spec = &tree["spec"];
    let tier = match spec["tier"].as_str() {
        Some("Admin") => Tier::Admin,
        Some("Baseline") => Tier::Baseline,
        _ => {
            let mut policy = Policy::new(Tier::Baseline, object, &tree);
            policy.report("it is not enforced, because spec.tier is neither Admin nor Baseline");
            return policy;
        }
    };
    let mut policy = Policy::new(tier, object, &tree);
    match read_pods(&spec["subject"]) {
        Ok(subject) => policy.subject = subject,
        Err(why) => {
            policy.report(&format!("it is not enforced, because of spec.subject: {why}"));
            return policy;
        }
    }
    policy.priority = spec["priority"].as_i64().unwrap_or_default();
    policy.ingress = read_rules(&mut policy, spec, "ingress", "from", nodes);
    policy.egress = read_rules(&mut policy, spec, "egress", "to", nodes);
    policy
}

/// The rules for a direction; none if there are none, since then the policy does not affect it.
fn read_rules(
    policy: &mut Policy,
    spec: &Value,
    direction: &str,
    side: &str,
    nodes: &[Arc<Machine>],
) -> Option<Vec<Rule>> {
    let mut rules = Vec::new();
    for (index, rule) in items(&spec[direction]).iter().enumerate() {
        let at = format!("spec.{direction}[{index}]");
        match read_rule(rule, side, nodes) {
            Ok(rule) => rules.push(rule),
            // The API demands this of rules with fields that an implementation does not know.
            Err(why) if rule["action"] == "Accept" => {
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

fn read_rule(rule: &Value, side: &str, nodes: &[Arc<Machine>]) -> Result<Rule, String> {
    let action = match rule["action"].as_str() {
        Some("Accept") => Action::Accept,
        Some("Deny") => Action::Deny,
        Some("Pass") => Action::Pass,
        _ => return Err("its action is none of Accept, Deny and Pass".to_owned()),
    };
    let list = items(&rule[side]);
    if list.is_empty() {
        return Err(format!("`{side}` is empty"));
    }
    let mut peers = Vec::new();
    for peer in list {
        let domains = if side == "to" { items(&peer["domainNames"]) } else { &[] };
        if side == "to" && !peer["nodes"].is_null() {
            let selector = selector(&peer["nodes"])?;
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
    Ok(Rule::new(action, Some(peers), read_protocols(&rule["protocols"])?))
}

fn read_peers(peer: &Value) -> Result<Vec<Arc<Peer>>, String> {
    let networks = items(&peer["networks"]);
    if networks.is_empty() {
        return Ok(vec![Peer::pods(read_pods(peer)?)]);
    }
    networks.iter().map(|network| cidr(network).map(|block| Peer::block(block, []))).collect()
}

fn read_domain(name: &Value) -> Result<Arc<Peer>, String> {
    domain_peer(name.as_str().ok_or_else(|| format!("{name} is not a domain name"))?)
}

/// Reads the fields `namespaces` and `pods` of a subject or peer.
fn read_pods(value: &Value) -> Result<PodSelector, String> {
    let (namespaces, pods) = (&value["namespaces"], &value["pods"]);
    if !namespaces.is_null() {
        return Ok(PodSelector {
            scope: Scope::Selected(selector(namespaces)?),
            pods: LabelSelector::default(),
        });
    }
    if pods.is_null() {
        return Err("it has no known field".to_owned());
    }
    let scope = Scope::Selected(selector(&pods["namespaceSelector"])?);
    Ok(PodSelector { scope, pods: selector(&pods["podSelector"])? })
}

fn read_protocols(value: &Value) -> Result<Ports, String> {
    match items(value) {
        [] => Ok(Ports::all()),
        list => list.iter().map(read_protocol).collect(),
    }
}

fn read_protocol(value: &Value) -> Result<Ports, String> {
    for (field, protocol) in [("tcp", proto::TCP), ("udp", proto::UDP), ("sctp", proto::SCTP)] {
        if value[field].is_null() {
            continue;
        }
        let destination = &value[field]["destinationPort"];
        let (number, range) = (&destination["number"], &destination["range"]);
        let range = match (destination, range) {
            (Value::Null, _) => ALL_PORTS,
            (_, Value::Null) => {
                let port = port(number)?;
                (port, port)
            }
            (_, range) => port_range(&range["start"], &range["end"])?,
        };
        return Ok(Traffic::range(protocol, range).into());
    }
    match value["destinationNamedPort"].as_str() {
        Some(name) if !name.is_empty() => Ok(Ports::named(name, None)),
        _ => Err("`protocols` has an entry without a known field".to_owned()),
    }
}
