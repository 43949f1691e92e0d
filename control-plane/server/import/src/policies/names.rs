//! A CiliumNetworkPolicy with `toFQDNs` as a NetworkPolicy with annotations.

use super::selectors::Selectors;
use super::{PREFIX, Translated, only};
use crate::views::SourceObject;
use serde_json::{Value, json};
use skep_object::domain;
use skep_object::json::list;
use std::collections::BTreeSet;

/// The DNS names of a policy.
#[derive(Default)]
struct Names {
    /// The entries of the annotation.
    entries: BTreeSet<String>,
    /// The patterns in them.
    reached: BTreeSet<String>,
    /// The patterns that its rules for DNS let pods look up; `*` for all.
    resolved: BTreeSet<String>,
}

pub(super) fn network_policy(old: &SourceObject) -> Translated<Value> {
    only(&old.tree, "apiVersion kind metadata spec status")?;
    let spec = &old.tree["spec"];
    only(spec, "description labels endpointSelector ingress egress")?;
    let subject = Selectors::read(&spec["endpointSelector"])?;
    if subject.names_namespaces() {
        return Err("a namespace in `endpointSelector`".to_owned());
    }
    let (mut names, mut ingress, mut egress) = (Names::default(), Vec::new(), Vec::new());
    for rule in list(spec, "/ingress") {
        only(rule, "fromEndpoints toPorts")?;
        ingress.extend(pod_rule(rule, ["fromEndpoints", "from"], None)?);
    }
    for rule in list(spec, "/egress") {
        if list(rule, "/toFQDNs").is_empty() {
            only(rule, "toEndpoints toPorts")?;
            egress.extend(pod_rule(rule, ["toEndpoints", "to"], Some(&mut names.resolved))?);
        } else {
            only(rule, "toFQDNs toPorts")?;
            names.add(rule)?;
        }
    }
    let mut annotations = json!({"skep.dev/egress-domains": Vec::from_iter(names.entries).join(", ")});
    if names.resolved == names.reached {
        annotations["skep.dev/restrict-lookups"] = "true".into();
    } else if !names.resolved.is_empty() && !names.resolved.contains("*") {
        return Err("rules for DNS with other names than those in `toFQDNs`".to_owned());
    }
    let types = if list(spec, "/ingress").is_empty() { &["Egress"][..] } else { &["Ingress", "Egress"] };
    Ok(json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"namespace": old.namespace(), "name": format!("{PREFIX}{}", old.name()), "annotations": annotations},
        "spec": {"podSelector": subject.pods, "policyTypes": types, "ingress": ingress, "egress": egress},
    }))
}

impl Names {
    /// Adds a rule with `toFQDNs`.
    fn add(&mut self, rule: &Value) -> Translated<()> {
        let ports = ports(rule, None)?;
        for name in list(rule, "/toFQDNs") {
            let name = pattern(name).filter(|name| name != "*").ok_or_else(|| unknown_pattern(name))?;
            self.entries.extend(ports.is_empty().then(|| name.clone()));
            for port in &ports {
                let (Some(number), Some(protocol), None) =
                    (port["port"].as_u64(), port["protocol"].as_str(), port.get("endPort"))
                else {
                    return Err("anything but single port numbers beside `toFQDNs`".to_owned());
                };
                self.entries.insert(format!("{name}:{number}/{protocol}"));
            }
            self.reached.insert(name);
        }
        Ok(())
    }
}

/// Cilium's `*` matches within one label, and only its `**.` matches at any depth, as Skep's `*.` does.
fn pattern(selector: &Value) -> Option<String> {
    let text = selector["matchName"]
        .as_str()
        .filter(|name| !name.is_empty())
        .or(selector["matchPattern"].as_str())?;
    match text.strip_prefix("**.") {
        _ if text == "*" => Some(text.to_owned()),
        Some(domain) => domain::pattern(&format!("*.{domain}")).map(String::from),
        None => domain::pattern(text).filter(|_| !text.contains('*')).map(String::from),
    }
}

fn unknown_pattern(selector: &Value) -> String {
    format!(
        "the pattern {} (Skep's `*.` matches names at any depth)",
        selector.get("matchPattern").unwrap_or(selector)
    )
}

/// The rule of a NetworkPolicy; none for an empty rule, which allows nothing. The fields with the peers are Cilium's and Kubernetes'.
fn pod_rule(
    rule: &Value,
    [old, new]: [&str; 2],
    resolved: Option<&mut BTreeSet<String>>,
) -> Translated<Option<Value>> {
    let peer = |selector: &Value| {
        let both = Selectors::read(selector)?;
        Ok(match both.names_namespaces() {
            true => json!({"namespaceSelector": both.namespaces, "podSelector": both.pods}),
            false => json!({"podSelector": both.pods}),
        })
    };
    let ports = ports(rule, resolved)?;
    let peers = rule[old].as_array().into_iter().flatten().map(peer).collect::<Translated<Vec<Value>>>()?;
    let allows_nothing = peers.is_empty() && (ports.is_empty() || rule[old].is_array());
    Ok((!allows_nothing).then(|| json!({new: peers, "ports": ports})))
}

/// The ports of a rule. The names in its rules for DNS go to `resolved`; without that, they are refused.
fn ports(rule: &Value, mut resolved: Option<&mut BTreeSet<String>>) -> Translated<Vec<Value>> {
    let mut all = Vec::new();
    for entry in list(rule, "/toPorts") {
        only(entry, "ports rules")?;
        only(&entry["rules"], if resolved.is_some() { "dns" } else { "" })?;
        for name in list(entry, "/rules/dns") {
            let name = pattern(name).ok_or_else(|| unknown_pattern(name))?;
            resolved.iter_mut().for_each(|resolved| _ = resolved.insert(name.clone()));
        }
        if list(entry, "/ports").is_empty() {
            return Err("`toPorts` without ports".to_owned());
        }
        for port in list(entry, "/ports") {
            let protocols = match port["protocol"].as_str().unwrap_or_default() {
                "" | "ANY" => vec!["TCP", "UDP", "SCTP"],
                known @ ("TCP" | "UDP" | "SCTP") => vec![known],
                other => return Err(format!("the protocol {other}")),
            };
            let text = port["port"].as_str().unwrap_or("0");
            for protocol in protocols {
                let mut new = json!({"protocol": protocol});
                if text != "0" {
                    new["port"] = text.parse::<u16>().map_or_else(|_| text.into(), Value::from);
                }
                if let Some(last) = port["endPort"].as_u64().filter(|last| *last > 0) {
                    new["endPort"] = last.into();
                }
                all.push(new);
            }
        }
    }
    Ok(all)
}
