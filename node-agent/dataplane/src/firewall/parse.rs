//! Parses the output of `iptables-save` and `nft -j list ruleset` (libnftables-json(5)).

use std::net::IpAddr;

use serde_json::Value as Json;

use super::{Chain, Condition, Field, Hook, Rule, Rules, Value, Verdict};

fn hook(name: &str) -> Option<Hook> {
    match name.to_ascii_lowercase().as_str() {
        "input" => Some(Hook::Input),
        "forward" => Some(Hook::Forward),
        _ => None,
    }
}

fn word(text: &str) -> Value {
    Value::Word(text.to_owned())
}

fn network(text: &str) -> Option<Value> {
    let (ip, prefix) = text.split_once('/').map_or((text, None), |(ip, prefix)| (ip, Some(prefix)));
    let ip: IpAddr = ip.parse().ok()?;
    let whole = if ip.is_ipv4() { 32 } else { 128 };
    Some(Value::Net(ip, prefix.map_or(Some(whole), |prefix| prefix.parse().ok())?))
}

/// `80`, `80:90` or `0x4000`.
fn range(text: &str) -> Option<Value> {
    let number = |text: &str| match text.strip_prefix("0x") {
        Some(hex) => u32::from_str_radix(hex, 16).ok(),
        None => text.parse().ok(),
    };
    let (first, last) = text.split_once([':', '-']).unwrap_or((text, text));
    Some(Value::Range(number(first)?, number(last)?))
}

/// A condition; unknown if one of its values cannot be parsed.
fn condition(field: Field, negated: bool, values: Option<Vec<Value>>) -> Condition {
    match values {
        Some(values) => Condition { field, negated, values },
        None => Condition { field: Field::Unknown, negated: false, values: Vec::new() },
    }
}

impl Rules {
    /// Adds the rules of `iptables-save`.
    pub(super) fn add_iptables(&mut self, text: &str) {
        // `nft` shows the same rules, but not the matches of iptables' own modules.
        if text.contains("*filter") {
            self.chains.retain(|(table, _), _| table != "ip filter");
        }
        self.add_table(text, "filter (iptables)");
    }

    /// Adds the table `filter` of such a text with another name.
    pub(super) fn add_table(&mut self, text: &str, table: &str) {
        let lines = text.lines().skip_while(|line| *line != "*filter").take_while(|line| *line != "COMMIT");
        for line in lines {
            if let Some(chain) = line.strip_prefix(':') {
                let mut words = chain.split_whitespace();
                let (name, policy) = (words.next().unwrap_or_default(), words.next());
                let chain = Chain { hook: hook(name), drops: policy == Some("DROP"), rules: Vec::new() };
                self.chains.insert((table.to_owned(), name.to_owned()), chain);
            } else if let Some((name, rule)) = line.strip_prefix("-A ").and_then(|rest| rest.split_once(' '))
                && let Some(rule) = iptables_rule(rule)
                && let Some(chain) = self.chains.get_mut(&(table.to_owned(), name.to_owned()))
            {
                chain.rules.push(rule);
            }
        }
    }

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

/// Parses a rule after `-A CHAIN`; `None` if it has no verdict.
fn iptables_rule(text: &str) -> Option<Rule> {
    let mut conditions = Vec::new();
    let (mut verdict, mut negated) = (None, false);
    let mut words = text.split_whitespace();
    while let Some(option) = words.next() {
        if option == "!" {
            negated = true;
            continue;
        }
        let (field, read): (Field, fn(&str) -> Option<Value>) = match option {
            "-i" => (Field::Input, |text| Some(Value::Word(text.replace('+', "*")))),
            "-o" => (Field::Output, |text| Some(Value::Word(text.replace('+', "*")))),
            "-s" => (Field::Source, network),
            "-d" => (Field::Destination, network),
            "-p" => (Field::Protocol, |text| Some(word(text))),
            "--dport" | "--dports" => (Field::Port, range),
            "--ctstate" | "--state" => (Field::State, |text| Some(word(&text.to_ascii_lowercase()))),
            "--dst-type" => (Field::DestinationType, |text| Some(word(&text.to_ascii_lowercase()))),
            "--mark" => (Field::Mark, |text| range(text.split('/').next()?)),
            // Names the module of the next options.
            "-m" => {
                words.next();
                continue;
            }
            "--comment" => {
                let first = words.next().unwrap_or_default();
                let mut quoted = first.starts_with('"') && (first.len() == 1 || !first.ends_with('"'));
                while quoted {
                    quoted = words.next().is_some_and(|word| !word.ends_with('"'));
                }
                continue;
            }
            "-j" | "-g" => {
                verdict = match (option, words.next()?) {
                    (_, "ACCEPT") => Some(Verdict::Accept),
                    (_, "DROP" | "REJECT") => Some(Verdict::Drop),
                    (_, "RETURN") => Some(Verdict::Return),
                    // These targets do not end the evaluation.
                    (_, "LOG" | "NFLOG" | "MARK" | "CONNMARK" | "TCPMSS" | "TRACE") => None,
                    ("-g", chain) => Some(Verdict::Goto(chain.to_owned())),
                    (_, chain) => Some(Verdict::Jump(chain.to_owned())),
                };
                // The target's own options follow.
                break;
            }
            _ => {
                conditions.push(condition(Field::Unknown, false, None));
                negated = false;
                continue;
            }
        };
        let values = words.next()?.split(',').map(read).collect();
        conditions.push(condition(field, std::mem::take(&mut negated), values));
    }
    Some(Rule { conditions, verdict: verdict?, text: format!("rule `{text}`") })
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
