//! Parses the output of `nft -j list ruleset` (libnftables-json(5)).

use std::net::IpAddr;

use ipnet::{IpNet, IpSubnets, Ipv4Subnets, Ipv6Subnets};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value as Json;

use super::accept::COMMENT;
use super::rule::{Chain, Condition, Field, Rule, Value, Verdict, condition, hook, network, word};
use super::{ChainName, IpFamily, Rules, firewalld};

#[derive(Deserialize)]
struct Listing {
    #[serde(default)]
    nftables: Vec<Item>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Item {
    /// Tables, sets and others have neither field.
    Known { chain: Option<ListedChain>, rule: Option<Box<ListedRule>> },
    /// A chain or rule in another form. It must not hide the other items.
    Unknown(IgnoredAny),
}

#[derive(Deserialize)]
struct ListedChain {
    family: String,
    table: String,
    name: String,
    hook: Option<String>,
    policy: Option<String>,
}

#[derive(Deserialize)]
struct ListedRule {
    family: String,
    table: String,
    chain: String,
    #[serde(default)]
    handle: u64,
    comment: Option<String>,
    /// See [`statement`].
    #[serde(default)]
    expr: Vec<Json>,
}

/// The statement `match`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Match {
    op: String,
    left: Expression,
    right: Expression,
}

/// The statement `vmap`, if its map has no name.
#[derive(Deserialize)]
struct VerdictMap {
    key: Expression,
    data: Elements,
}

#[derive(Deserialize)]
struct Elements {
    /// Each with its [`statement`].
    set: Vec<(Expression, Json)>,
}

/// The statements `jump` and `goto`.
#[derive(Deserialize)]
struct Jump {
    target: String,
}

/// The statements `dnat` and `snat`.
#[derive(Deserialize)]
struct Nat {
    addr: Expression,
}

/// A property of a packet, or what it is compared with.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Expression {
    Meta {
        key: String,
    },
    Ct {
        key: String,
        dir: Option<String>,
    },
    Payload {
        protocol: Option<String>,
        field: Option<String>,
        tunnel: Option<IgnoredAny>,
    },
    Exthdr(IgnoredAny),
    Fib(Fib),
    #[serde(rename = "&")]
    And(Vec<Expression>),
    Set(Vec<Expression>),
    Range(Box<Expression>, Box<Expression>),
    Prefix {
        addr: String,
        len: u8,
    },
    #[serde(untagged)]
    Text(String),
    #[serde(untagged)]
    Number(u32),
    #[serde(untagged)]
    List(Vec<Expression>),
    /// Anything else, also one of the above in another form.
    #[serde(untagged)]
    Unknown(IgnoredAny),
}

impl Default for Expression {
    fn default() -> Self {
        Self::Unknown(IgnoredAny)
    }
}

/// A lookup in the routing tables.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Fib {
    result: String,
    flags: Vec<String>,
}

impl Rules {
    /// Adds the output of `nft -j list ruleset`.
    pub(super) fn add_nftables(&mut self, text: &str) {
        let Ok(Listing { nftables: items }) = serde_json::from_str(text) else {
            self.is_incomplete |= !text.is_empty();
            return;
        };
        for item in &items {
            match item {
                Item::Known { chain: Some(chain), .. } => self.add_chain(chain, &items),
                Item::Known { rule: Some(rule), .. } => self.add_rule(rule),
                Item::Known { .. } => {}
                Item::Unknown(_) => self.is_incomplete = true,
            }
        }
    }

    fn add_chain(&mut self, listed: &ListedChain, items: &[Item]) {
        let (table, name) = (format!("{} {}", listed.family, listed.table), listed.name.clone());
        let drops = listed.policy.as_deref() == Some("drop");
        let is_own = |rule: &ListedRule| {
            (&rule.family, &rule.table, &rule.chain) == (&listed.family, &listed.table, &listed.name)
        };
        if matches!(listed.hook.as_deref(), Some("ingress" | "egress"))
            && (drops
                || items
                    .iter()
                    .any(|item| matches!(item, Item::Known { rule: Some(rule), .. } if is_own(rule))))
        {
            self.of_interfaces.push(ChainName { table: table.clone(), chain: name.clone() });
        }
        let family = [IpFamily::V4, IpFamily::V6].into_iter().find(|one| listed.family == one.name());
        if family.is_some() || listed.family == "inet" {
            let chain =
                Chain { hook: listed.hook.as_deref().and_then(hook), family, drops, ..Chain::default() };
            self.tables.entry(table).or_default().insert(name, chain);
        }
    }

    fn add_rule(&mut self, rule: &ListedRule) {
        self.has_bridge_rules |= rule.family == "bridge";
        if let Some(chain) = self.chain_mut(&format!("{} {}", rule.family, rule.table), &rule.chain) {
            if rule.expr.iter().filter_map(statement).any(|(name, _)| name == "xt") {
                chain.with_modules.push(chain.rules.len());
            }
            chain.handles.push(rule.handle);
            chain.rules.push(nftables_rules(rule));
        }
    }
}

/// The name and the arguments of a statement. It is no enum, since reports show the names of unknown ones, too.
fn statement(part: &Json) -> Option<(&str, &Json)> {
    part.as_object()?.iter().next().map(|(name, value)| (name.as_str(), value))
}

/// The rules for one nftables rule: one for each statement, and for each element of a verdict map.
fn nftables_rules(rule: &ListedRule) -> Vec<Rule> {
    let made = |conditions: &[Condition], verdict, shown: &str| {
        // Not "rule 2", which iptables would take for a position.
        let own = if rule.comment.as_deref() == Some(COMMENT) || rule.chain == firewalld::CHAIN_OF_ENTRIES {
            format!(" ({COMMENT})")
        } else {
            String::new()
        };
        let text = format!("rule with handle {} `{shown}`{own}", rule.handle);
        Rule { conditions: conditions.to_vec(), verdict, text }
    };
    let (mut rules, mut conditions) = (Vec::new(), Vec::new());
    // What the rule does if it ends without a verdict.
    let mut last = (Verdict::Act, "counter");
    for (name, value) in rule.expr.iter().filter_map(statement) {
        match name {
            "match" => {
                let Match { op, left, right } = Match::deserialize(value).unwrap_or_default();
                conditions.extend(nftables_match(&op, &left, &right));
            }
            "vmap" => {
                let element = |key: &Expression, (value, verdict): &(Expression, Json)| {
                    let (name, target) = statement(verdict)?;
                    let conditions = [&conditions[..], &nftables_match("==", key, value)].concat();
                    Some(made(&conditions, nftables_verdict(name, target)?, name))
                };
                // Named maps are not evaluated.
                let map = VerdictMap::deserialize(value).ok();
                let known =
                    map.and_then(|map| map.data.set.iter().map(|one| element(&map.key, one)).collect());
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
                last = match name {
                    "limit" | "quota" | "flow" | "set" => last,
                    "xt" if rule.table == "nat" => (Verdict::Translate(None), name),
                    _ => (Verdict::Unknown, name),
                };
            }
        }
    }
    rules.push(made(&conditions, last.0, last.1));
    rules
}

fn nftables_verdict(name: &str, value: &Json) -> Option<Verdict> {
    let target = || Jump::deserialize(value).ok().map(|jump| jump.target);
    match name {
        "accept" => Some(Verdict::Accept),
        "drop" | "reject" => Some(Verdict::Drop),
        "return" => Some(Verdict::Return),
        "jump" => target().map(Verdict::Jump),
        "goto" => target().map(Verdict::Goto),
        "masquerade" | "redirect" => Some(Verdict::Masquerade),
        "dnat" | "snat" => {
            Some(Verdict::Translate(Nat::deserialize(value).ok().and_then(|nat| nftables_network(&nat.addr))))
        }
        _ => None,
    }
}

/// The conditions of a match; a field of a header also requires that header.
fn nftables_match(op: &str, mut left: &Expression, right: &Expression) -> Vec<Condition> {
    if let Expression::And(operands) = left
        && let Some(masked @ Expression::Meta { key }) = operands.first()
        && key == "mark"
    {
        left = masked;
    }
    let header = match left {
        Expression::Payload { tunnel: Some(_), .. } => return vec![Condition::UNKNOWN],
        Expression::Payload { protocol: Some(protocol), .. } => match protocol.as_str() {
            "ip" => Some((Field::Family, "ipv4")),
            "ip6" => Some((Field::Family, "ipv6")),
            // Headers that packets of all protocols may have.
            "th" | "ether" | "vlan" => None,
            protocol => Some((Field::Protocol, protocol)),
        },
        Expression::Exthdr(_) => Some((Field::Family, "ipv6")),
        _ => None,
    };
    let mut conditions =
        Vec::from_iter(header.map(|(field, name)| condition(field, false, Some(vec![word(name)]))));
    let field = if matches!(op, "==" | "!=" | "in") { nftables_field(left, right) } else { Field::Unknown };
    let all = match right {
        Expression::Set(all) | Expression::List(all) => all.as_slice(),
        one => std::slice::from_ref(one),
    };
    let values = all.iter().map(|one| match field {
        Field::Source | Field::Destination => nftables_addresses(one),
        _ => nftables_value(field, one).map(|one| vec![one]),
    });
    let values = values.collect::<Option<Vec<_>>>().map(|all| all.concat());
    conditions.push(condition(field, op == "!=", values));
    conditions
}

/// What a match compares.
fn nftables_field(left: &Expression, right: &Expression) -> Field {
    match left {
        Expression::Meta { key } => match key.as_str() {
            "nfproto" => Field::Family,
            "iifname" | "iif" => Field::Input,
            "oifname" | "oif" => Field::Output,
            "l4proto" => Field::Protocol,
            "mark" => Field::Mark,
            _ => Field::Unknown,
        },
        Expression::Ct { key, dir } => match (key.as_str(), right) {
            ("mark", _) => Field::Mark,
            ("state", _) => Field::State,
            ("status", Expression::Text(status)) if status == "dnat" || status == "snat" => Field::Translated,
            ("proto-dst", _) if dir.as_deref() == Some("original") => Field::Port,
            _ => Field::Unknown,
        },
        Expression::Payload { protocol: Some(protocol), field: Some(field), .. } => {
            match (protocol.as_str(), field.as_str()) {
                ("ip", "protocol") => Field::Protocol,
                ("ip" | "ip6", "saddr") => Field::Source,
                ("ip" | "ip6", "daddr") => Field::Destination,
                (_, "dport") => Field::Port,
                _ => Field::Unknown,
            }
        }
        Expression::Fib(Fib { result, flags }) if result == "type" && *flags == ["daddr"] => {
            Field::DestinationType
        }
        _ => Field::Unknown,
    }
}

fn nftables_network(value: &Expression) -> Option<IpNet> {
    match value {
        Expression::Prefix { addr, len } => network(&format!("{addr}/{len}")),
        Expression::Text(text) => network(text),
        _ => None,
    }
}

/// The networks of an address, a prefix or a range.
fn nftables_addresses(value: &Expression) -> Option<Vec<Value>> {
    let Expression::Range(first, last) = value else {
        return Some(vec![Value::Net(nftables_network(value)?)]);
    };
    let (Expression::Text(first), Expression::Text(last)) = (&**first, &**last) else { return None };
    let networks: IpSubnets = match (first.parse().ok()?, last.parse().ok()?) {
        (IpAddr::V4(first), IpAddr::V4(last)) => Ipv4Subnets::new(first, last, 0).into(),
        (IpAddr::V6(first), IpAddr::V6(last)) => Ipv6Subnets::new(first, last, 0).into(),
        _ => return None,
    };
    Some(networks.map(Value::Net).collect())
}

fn nftables_value(field: Field, value: &Expression) -> Option<Value> {
    match value {
        Expression::Range(first, last) => match (&**first, &**last) {
            (Expression::Number(first), Expression::Number(last)) => Some(Value::Range(*first, *last)),
            _ => None,
        },
        Expression::Number(number) => Some(Value::Range(*number, *number)),
        Expression::Text(text) if text.starts_with('@') || matches!(field, Field::Port | Field::Mark) => None,
        Expression::Text(text) => Some(word(text)),
        _ => None,
    }
}
