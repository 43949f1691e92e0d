//! Parses the output of `nft -j list ruleset` (libnftables-json(5)).

use serde_json::Value as Json;

use super::Rules;
use super::rule::{Chain, Condition, Field, Rule, Value, Verdict, condition, hook, network, word};

impl Rules {
    /// Adds the output of `nft -j list ruleset`.
    pub(super) fn add_nftables(&mut self, text: &str) {
        let Ok(all) = serde_json::from_str::<Json>(text) else { return };
        for item in all["nftables"].as_array().into_iter().flatten() {
            let of = |what: &Json| {
                let table = format!("{} {}", what["family"].as_str()?, what["table"].as_str()?);
                matches!(what["family"].as_str(), Some("ip" | "inet")).then_some(table)
            };
            if let Some((table, name)) = of(&item["chain"]).zip(item["chain"]["name"].as_str()) {
                let chain = &item["chain"];
                let is_filter = chain["type"] == "filter";
                let hook = chain["hook"].as_str().and_then(hook).filter(|_| is_filter);
                let drops = chain["policy"] == "drop";
                self.chains.insert((table, name.to_owned()), Chain { hook, drops, rules: Vec::new() });
            }
            let rule = &item["rule"];
            if let Some((table, name)) = of(rule).zip(rule["chain"].as_str())
                && let Some(chain) = self.chains.get_mut(&(table, name.to_owned()))
            {
                chain.rules.extend(nftables_rules(rule));
            }
        }
    }
}

/// The rules for one nftables rule: one, or one per element of a verdict map.
fn nftables_rules(rule: &Json) -> Vec<Rule> {
    let made = |conditions: Vec<Condition>, verdict, shown: &str| {
        let text = format!("rule {} `{shown}`", rule["handle"]);
        Rule { conditions, verdict, text }
    };
    let (mut conditions, mut unknown_statement) = (Vec::new(), None);
    for part in rule["expr"].as_array().into_iter().flatten() {
        let Some((name, value)) = part.as_object().and_then(|part| part.iter().next()) else { continue };
        match name.as_str() {
            "match" => conditions.extend(nftables_match(value)),
            "vmap" => {
                let unknown = || vec![condition(Field::Unknown, false, None)];
                let entries = value["data"]["set"].as_array();
                let entries = entries.into_iter().flatten().filter_map(|entry| {
                    let condition = serde_json::json!({"op": "==", "left": value["key"], "right": entry[0]});
                    let (name, target) = entry[1].as_object()?.iter().next()?;
                    let conditions = conditions.iter().cloned().chain(nftables_match(&condition)).collect();
                    Some(made(conditions, nftables_verdict(name, target)?, name))
                });
                let entries: Vec<Rule> = entries.collect();
                // Named maps are not evaluated.
                return if entries.is_empty() {
                    vec![made(unknown(), Verdict::Accept, name)]
                } else {
                    entries
                };
            }
            "counter" | "log" | "mangle" | "comment" | "notrack" | "ct helper" => {}
            "limit" | "quota" => conditions.push(condition(Field::Unknown, false, None)),
            name => match nftables_verdict(name, value) {
                Some(verdict) => return vec![made(conditions, verdict, name)],
                None => {
                    conditions.push(condition(Field::Unknown, false, None));
                    unknown_statement = Some(name);
                }
            },
        }
    }
    // It may be a verdict, as the target of an iptables module is.
    unknown_statement.map(|name| made(conditions, Verdict::Accept, name)).into_iter().collect()
}

fn nftables_verdict(name: &str, value: &Json) -> Option<Verdict> {
    let target = || value["target"].as_str().map(str::to_owned);
    match name {
        "accept" => Some(Verdict::Accept),
        "drop" | "reject" => Some(Verdict::Drop),
        "return" => Some(Verdict::Return),
        "jump" => target().map(Verdict::Jump),
        "goto" => target().map(Verdict::Goto),
        _ => None,
    }
}

/// The conditions of a match; a field of a header also requires that header.
fn nftables_match(value: &Json) -> Vec<Condition> {
    let (left, right) = (&value["left"], &value["right"]);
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
        (_, Some("status"), ..) => Field::Translated,
        (_, _, Some("ip" | "ip6"), Some("saddr")) => Field::Source,
        (_, _, Some("ip" | "ip6"), Some("daddr")) => Field::Destination,
        (_, _, Some(_), Some("dport")) => Field::Port,
        _ if left["fib"]["result"] == "type" => Field::DestinationType,
        _ => Field::Unknown,
    };
    let all = right["set"].as_array().or_else(|| right.as_array());
    let values = match all {
        Some(all) => all.iter().map(|one| nftables_value(field, one)).collect(),
        None => nftables_value(field, right).map(|one| vec![one]),
    };
    conditions.push(condition(field, negated, values));
    conditions
}

fn nftables_value(field: Field, value: &Json) -> Option<Value> {
    let number = |value: &Json| value.as_u64().and_then(|number| u32::try_from(number).ok());
    if let Some(prefix) = value.get("prefix") {
        return network(&format!("{}/{}", prefix["addr"].as_str()?, prefix["len"]));
    }
    if let Some(range) = value.get("range") {
        return Some(Value::Range(number(&range[0])?, number(&range[1])?));
    }
    match (field, value.as_str()) {
        (_, Some(text)) if text.starts_with('@') => None,
        (Field::Source | Field::Destination, Some(text)) => network(text),
        (Field::Port | Field::Mark, Some(_)) => None,
        (_, Some(text)) => Some(word(text)),
        (_, None) => number(value).map(|number| Value::Range(number, number)),
    }
}
