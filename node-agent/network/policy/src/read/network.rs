//! `networking.k8s.io/v1`, NetworkPolicy.

use std::sync::Arc;

use serde_json::Value;
use skep_abi::proto;
use skep_object::Object;
use skep_views::View as _;

use super::{cidr, domain_peer, port, port_range, selector};
use crate::api::{Direction, NetworkPeer, NetworkPolicy, NetworkPort, NetworkRule};
use crate::peer::{Peer, PodSelector, Scope};
use crate::policy::{Action, Policy, Ports, Rule, Tier};
use crate::traffic::{ALL_PORTS, PROTOCOLS, Traffic};

/// The annotation with DNS names to which the pods of a policy may connect, separated by commas: `NAME` for all ports, `NAME:PORT`, or
/// `NAME:PORT/PROTOCOL`.
const DOMAINS: &str = "skep.dev/egress-domains";

/// Reads a NetworkPolicy. Its pods are isolated even if none of its rules can be read.
pub(crate) fn network_policy(object: &Object) -> Policy {
    let (NetworkPolicy { api_version, metadata, spec }, meta) =
        (NetworkPolicy::decode(object), object.meta());
    let mut policy = Policy::new(Tier::Network, object, &api_version, &metadata);
    policy.subject.scope = Scope::Named(meta.namespace.clone());
    let pods = selector(&spec.pods);
    for (direction, rules, kind) in
        [(Direction::Ingress, &spec.ingress, "Ingress"), (Direction::Egress, &spec.egress, "Egress")]
    {
        // Without types, it applies to ingress, and to egress if it has such rules.
        let applies = match &*spec.types {
            [] => direction == Direction::Ingress || !rules.is_empty(),
            types => types.iter().any(|one| one == kind),
        };
        if !applies {
            continue;
        }
        let mut readable = Vec::new();
        for (index, rule) in rules.iter().enumerate() {
            readable.push(read_rule(&mut policy, rule, direction, index, &meta.namespace));
        }
        if pods.is_err() {
            readable.clear();
        }
        let rules = if direction == Direction::Ingress { &mut policy.ingress } else { &mut policy.egress };
        *rules = Some(readable);
    }
    match pods {
        Ok(pods) => {
            policy.subject.pods = pods;
            add_domains(&mut policy, metadata.annotations.get(DOMAINS).unwrap_or_default());
        }
        Err(why) => policy.report(&format!(
            "it isolates all pods of its namespace and allows nothing, because of spec.podSelector: {why}"
        )),
    }
    policy
}

/// Adds the names in the annotation to the rules for egress.
fn add_domains(policy: &mut Policy, names: &str) {
    let mut rules = Vec::new();
    for name in names.split(',').map(str::trim).filter(|name| !name.is_empty()) {
        match read_domain(name) {
            Ok(rule) => rules.push(rule),
            Err(why) => policy.report(&format!("an entry of the annotation {DOMAINS} allows nothing: {why}")),
        }
    }
    if let Some(egress) = &mut policy.egress {
        egress.append(&mut rules);
    } else if !rules.is_empty() {
        policy.report(&format!(
            "the annotation {DOMAINS} has no effect, because the policy does not restrict egress; add Egress to spec.policyTypes"
        ));
    }
}

fn read_domain(entry: &str) -> Result<Rule, String> {
    let (name, ports) = match entry.split_once(':') {
        None => (entry, Ports::all()),
        Some((name, ports)) => {
            let (number, protocols) = match ports.split_once('/') {
                None => (ports, PROTOCOLS.to_vec()),
                Some((number, name)) => (number, vec![protocol(&name.into())?]),
            };
            let port = port(&number.parse::<u64>().map_or_else(|_| number.into(), Value::from))?;
            let of_protocol = |protocol| Ports::from(Traffic::range(protocol, (port, port)));
            (name, protocols.into_iter().map(of_protocol).collect())
        }
    };
    Ok(Rule::new(Action::Accept, Some(vec![domain_peer(name)?]), ports))
}

fn read_rule(
    policy: &mut Policy,
    rule: &NetworkRule,
    direction: Direction,
    index: usize,
    namespace: &str,
) -> Rule {
    let (rules, side) = direction.fields();
    let at = format!("spec.{rules}[{index}]");
    let peers = if direction == Direction::Ingress { &*rule.from } else { &*rule.to };
    // An empty list matches everything, unlike one of which nothing can be read.
    let all_peers = peers.is_empty();
    let peers = readable(policy, peers, &format!("{at}.{side}"), |peer| read_peer(peer, namespace));
    let ports = match &*rule.ports {
        [] => Ports::all(),
        ports => readable(policy, ports, &format!("{at}.ports"), read_ports).into_iter().collect(),
    };
    Rule::new(Action::Accept, (!all_peers).then_some(peers), ports)
}

/// The entries of a list that can be read; the others are reported.
fn readable<E, T>(
    policy: &mut Policy,
    list: &[E],
    at: &str,
    read: impl Fn(&E) -> Result<T, String>,
) -> Vec<T> {
    let mut entries = Vec::new();
    for (index, value) in list.iter().enumerate() {
        match read(value) {
            Ok(entry) => entries.push(entry),
            Err(why) => policy.report(&format!("{at}[{index}] allows nothing: {why}")),
        }
    }
    entries
}

fn read_peer(peer: &NetworkPeer, namespace: &str) -> Result<Arc<Peer>, String> {
    if let Some(block) = &peer.block.0 {
        let except = block.except.iter().map(cidr).collect::<Result<Vec<_>, _>>()?;
        return Ok(Peer::block(cidr(&block.cidr)?, except));
    }
    let (namespaces, pods) = (&*peer.namespaces, &*peer.pods);
    let scope = match (namespaces, pods) {
        (Value::Null, Value::Null) => return Err("it has no known field".to_owned()),
        (Value::Null, _) => Scope::Named(namespace.into()),
        (namespaces, _) => Scope::Selected(selector(namespaces)?),
    };
    Ok(Peer::pods(PodSelector { scope, pods: selector(pods)? }))
}

fn protocol(name: &Value) -> Result<u8, String> {
    proto::from_api(name.as_str()).ok_or_else(|| format!("{name} is none of TCP, UDP and SCTP"))
}

fn read_ports(ports: &NetworkPort) -> Result<Ports, String> {
    let protocol = protocol(&ports.protocol)?;
    let range = match (&*ports.first, &*ports.last) {
        (Value::Null, Value::Null) => ALL_PORTS,
        (Value::String(name), Value::Null) => return Ok(Ports::named(name, Some(protocol))),
        (first, Value::Null) => port_range(first, first)?,
        (first, last) => port_range(first, last)?,
    };
    Ok(Traffic::range(protocol, range).into())
}
