//! Parses the output of `nft -j list ruleset` (libnftables-json(5)).

use std::net::IpAddr;

use ipnet::{IpNet, IpSubnets, Ipv4Subnets, Ipv6Subnets};
use serde_json::Value as Json;

use super::accept::COMMENT;
use super::rule::{Chain, Condition, Field, Rule, Value, Verdict, condition, hook, network, word};
use super::{ChainName, IpFamily, Rules, firewalld};

impl Rules {
    /// Adds the output of `nft -j list ruleset`.
    pub(super) fn add_nftables(&mut self, text: &str) {
        let Ok(all) = serde_json::from_str::<Json>(text) else {
            self.is_incomplete |= !text.is_empty();
            return;
        };
        let table = |of: &Json| Some(format!("{} {}", of["family"].as_str()?, of["table"].as_str()?));
        let items = || all["nftables"].as_array().into_iter().flatten();
        for item in items() {
            let (chain, rule) = (&item["chain"], &item["rule"]);
            self.has_bridge_rules |= rule["family"] == "bridge";
            let is_own = |rule: &Json| rule["chain"] == chain["name"] && table(rule) == table(chain);
            if let Some((table, name)) = table(chain).zip(chain["name"].as_str())
                && matches!(chain["hook"].as_str(), Some("ingress" | "egress"))
                && (chain["policy"] == "drop" || items().any(|item| is_own(&item["rule"])))
            {
                self.of_interfaces.push(ChainName { table, chain: name.to_owned() });
            }
            let family = [IpFamily::V4, IpFamily::V6].into_iter().find(|one| chain["family"] == one.name());
            if let Some((table, name)) = table(chain).zip(chain["name"].as_str())
                && (family.is_some() || chain["family"] == "inet")
            {
                let (hook, drops) = (chain["hook"].as_str().and_then(hook), chain["policy"] == "drop");
                let chain = Chain { hook, family, drops, ..Chain::default() };
                self.tables.entry(table).or_default().insert(name.to_owned(), chain);
            }
            if let Some((table, name)) = table(rule).zip(rule["chain"].as_str())
                && let Some(chain) = self.chain_mut(&table, name)
            {
                if rule["expr"].as_array().into_iter().flatten().any(|part| part.get("xt").is_some()) {
                    chain.with_modules.push(chain.rules.len());
                }
                chain.handles.push(rule["handle"].as_u64().unwrap_or_default());
                chain.rules.push(nftables_rules(rule));
            }
        }
    }
}

/// The rules for one nftables rule: one for each statement, and for each element of a verdict map.
fn nftables_rules(rule: &Json) -> Vec<Rule> {
    let made = |conditions: &[Condition], verdict, shown: &str| {
        // Not "rule 2", which iptables would take for a position.
        let own = if rule["comment"] == COMMENT || rule["chain"] == firewalld::CHAIN_OF_ENTRIES {
            format!(" ({COMMENT})")
        } else {
            String::new()
        };
        let text = format!("rule with handle {} `{shown}`{own}", rule["handle"]);
        Rule { conditions: conditions.to_vec(), verdict, text }
    };
    let (mut rules, mut conditions) = (Vec::new(), Vec::new());
    // What the rule does if it ends without a verdict.
    let mut last = (Verdict::Act, "counter");
    for part in rule["expr"].as_array().into_iter().flatten() {
        let Some((name, value)) = part.as_object().and_then(|part| part.iter().next()) else { continue };
        match name.as_str() {
            "match" => conditions.extend(nftables_match(value)),
            "vmap" => {
                let element = |element: &Json| {
                    let key = serde_json::json!({"op": "==", "left": value["key"], "right": element[0]});
                    let (name, target) = element[1].as_object()?.iter().next()?;
                    let conditions = [&conditions[..], &nftables_match(&key)].concat();
                    Some(made(&conditions, nftables_verdict(name, target)?, name))
                };
                // Named maps are not evaluated.
                let known = value["data"]["set"].as_array().and_then(|all| all.iter().map(element).collect());
                rules.extend(
                    known.unwrap_or_else(|| vec![made(&[Condition::UNKNOWN], Verdict::Unknown, name)]),
                );
                return rules;
            }
            // With a name, these have a state that other rules share.
            "counter" if !value.is_string() => {}
            "limit" if !value.is_string() => conditions.push(Condition::UNKNOWN),
            "counter" | "log" | "mangle" | "notrack" | "ct helper" => {
                rules.push(made(&conditions, Verdict::Act, name))
            }
            _ => {
                if let Some(verdict) = nftables_verdict(name, value) {
                    rules.push(made(&conditions, verdict, name));
                    return rules;
                }
                rules.push(made(&conditions, Verdict::Act, name));
                conditions.push(Condition::UNKNOWN);
                // It may be a verdict, as the target of an iptables module is.
                last = match name.as_str() {
                    "limit" | "quota" | "flow" | "set" => last,
                    "xt" if rule["table"] == "nat" => (Verdict::Translate(None), name),
                    _ => (Verdict::Unknown, name),
                };
            }
        }
    }
    rules.push(made(&conditions, last.0, last.1));
    rules
}

fn nftables_verdict(name: &str, value: &Json) -> Option<Verdict> {
    let target = || value["target"].as_str().map(str::to_owned);
    match name {
        "accept" => Some(Verdict::Accept),
        "drop" | "reject" => Some(Verdict::Drop),
        "return" => Some(Verdict::Return),
        "jump" => target().map(Verdict::Jump),
        "goto" => target().map(Verdict::Goto),
        "masquerade" | "redirect" => Some(Verdict::Masquerade),
        "dnat" | "snat" => Some(Verdict::Translate(nftables_network(&value["addr"]))),
        _ => None,
    }
}

/// The conditions of a match; a field of a header also requires that header.
fn nftables_match(value: &Json) -> Vec<Condition> {
    let (mut left, right) = (&value["left"], &value["right"]);
    if left["&"][0]["meta"]["key"] == "mark" {
        left = &left["&"][0];
    }
    if left["payload"].get("tunnel").is_some() {
        return vec![Condition::UNKNOWN];
    }
    let negated = value["op"] == "!=";
    let payload = |name: &str| left["payload"][name].as_str();
    let header = match payload("protocol") {
        Some("ip") => Some((Field::Family, "ipv4")),
        Some("ip6") => Some((Field::Family, "ipv6")),
        None if left.get("exthdr").is_some() => Some((Field::Family, "ipv6")),
        // Headers that packets of all protocols may have.
        None | Some("th" | "ether" | "vlan") => None,
        Some(protocol) => Some((Field::Protocol, protocol)),
    };
    let mut conditions =
        Vec::from_iter(header.map(|(field, name)| condition(field, false, Some(vec![word(name)]))));
    let field = match (
        left["meta"]["key"].as_str(),
        left["ct"]["key"].as_str(),
        payload("protocol"),
        payload("field"),
    ) {
        _ if !matches!(value["op"].as_str(), Some("==" | "!=" | "in")) => Field::Unknown,
        (Some("nfproto"), ..) => Field::Family,
        (Some("iifname" | "iif"), ..) => Field::Input,
        (Some("oifname" | "oif"), ..) => Field::Output,
        (Some("l4proto"), ..) | (_, _, Some("ip"), Some("protocol")) => Field::Protocol,
        (Some("mark"), ..) | (_, Some("mark"), ..) => Field::Mark,
        (_, Some("state"), ..) => Field::State,
        (_, Some("status"), ..) if right == "dnat" || right == "snat" => Field::Translated,
        (_, _, Some("ip" | "ip6"), Some("saddr")) => Field::Source,
        (_, _, Some("ip" | "ip6"), Some("daddr")) => Field::Destination,
        (_, _, Some(_), Some("dport")) => Field::Port,
        (_, Some("proto-dst"), ..) if left["ct"]["dir"] == "original" => Field::Port,
        _ if left["fib"] == serde_json::json!({"result": "type", "flags": ["daddr"]}) => {
            Field::DestinationType
        }
        _ => Field::Unknown,
    };
    let all = right["set"].as_array().or_else(|| right.as_array());
    let values = all.map_or(std::slice::from_ref(right), Vec::as_slice).iter().map(|one| match field {
        Field::Source | Field::Destination => nftables_addresses(one),
        _ => nftables_value(field, one).map(|one| vec![one]),
    });
    let values = values.collect::<Option<Vec<_>>>().map(|all| all.concat());
    conditions.push(condition(field, negated, values));
    conditions
}

fn nftables_network(value: &Json) -> Option<IpNet> {
    match value.get("prefix") {
        Some(prefix) => network(&format!("{}/{}", prefix["addr"].as_str()?, prefix["len"])),
        None => network(value.as_str()?),
    }
}

/// The networks of an address, a prefix or a range.
fn nftables_addresses(value: &Json) -> Option<Vec<Value>> {
    let Some(range) = value.get("range") else { return Some(vec![Value::Net(nftables_network(value)?)]) };
    let end = |at: usize| range[at].as_str()?.parse::<IpAddr>().ok();
    let networks: IpSubnets = match (end(0)?, end(1)?) {
        (IpAddr::V4(first), IpAddr::V4(last)) => Ipv4Subnets::new(first, last, 0).into(),
        (IpAddr::V6(first), IpAddr::V6(last)) => Ipv6Subnets::new(first, last, 0).into(),
        _ => return None,
    };
    Some(networks.map(Value::Net).collect())
}

fn nftables_value(field: Field, value: &Json) -> Option<Value> {
    let number = |value: &Json| value.as_u64().and_then(|number| u32::try_from(number).ok());
    if let Some(range) = value.get("range") {
        return Some(Value::Range(number(&range[0])?, number(&range[1])?));
    }
    match (field, value.as_str()) {
        (_, Some(text)) if text.starts_with('@') => None,
        (Field::Port | Field::Mark, Some(_)) => None,
        (_, Some(text)) => Some(word(text)),
        (_, None) => number(value).map(|number| Value::Range(number, number)),
    }
}
