//! Chains and rules, independent of the program that lists them.

use std::net::IpAddr;

use super::{Flow, Hook};

/// What a condition compares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Field {
    Input,
    Output,
    Source,
    Destination,
    /// `ipv4` or `ipv6`.
    Family,
    Protocol,
    Port,
    /// State of the connection, which is `new`.
    State,
    /// Whether the kernel applied NAT to the connection, which is false.
    Translated,
    /// Type of the destination address, `local` or `unicast`.
    DestinationType,
    /// Mark of the packet, which is 0.
    Mark,
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Value {
    /// A word; with `*` at its end a prefix.
    Word(String),
    /// A network.
    Net(IpAddr, u8),
    /// An inclusive range of numbers.
    Range(u32, u32),
}

/// A condition: true if one of the values matches, or, if negated, none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Condition {
    pub(super) field: Field,
    pub(super) negated: bool,
    pub(super) values: Vec<Value>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Accept,
    Drop,
    Return,
    Jump(String),
    Goto(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Rule {
    pub(super) conditions: Vec<Condition>,
    pub(super) verdict: Verdict,
    /// The rule as its tool shows it.
    pub(super) text: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Chain {
    /// The hook, for a base chain.
    pub(super) hook: Option<Hook>,
    pub(super) drops: bool,
    pub(super) rules: Vec<Rule>,
}

impl Condition {
    /// Whether a connection matches; `None` if that is unknown.
    pub(super) fn matches(&self, flow: &Flow) -> Option<bool> {
        let word = |is: &str| {
            self.values.iter().any(|value| match value {
                Value::Word(word) => match word.strip_suffix('*') {
                    Some(start) => is.starts_with(start),
                    None => word == is,
                },
                _ => false,
            })
        };
        let number =
            |is: u32| self.values.iter().any(|v| matches!(v, Value::Range(a, b) if (*a..=*b).contains(&is)));
        let net = |is| {
            self.values.iter().any(|v| matches!(v, Value::Net(ip, prefix) if contains(*ip, *prefix, is)))
        };
        let found = match self.field {
            Field::Input => word(&flow.input),
            Field::Output => flow.hook == Hook::Forward && word(&flow.output),
            Field::Source => net(flow.source),
            Field::Destination => net(flow.destination),
            Field::Family => word(if flow.source.is_ipv4() { "ipv4" } else { "ipv6" }),
            Field::Protocol => word(flow.protocol),
            Field::Port => number(flow.port.into()),
            Field::State => word("new"),
            Field::Translated => false,
            Field::DestinationType => word(if flow.hook == Hook::Input { "local" } else { "unicast" }),
            Field::Mark => number(0),
            Field::Unknown => return None,
        };
        Some(found != self.negated)
    }
}

fn contains(net: IpAddr, prefix: u8, ip: IpAddr) -> bool {
    let (a, b, width) = match (net, ip) {
        (IpAddr::V4(a), IpAddr::V4(b)) => (u128::from(a.to_bits()), u128::from(b.to_bits()), 32),
        (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits(), b.to_bits(), 128),
        _ => return false,
    };
    let rest = u32::from(width - prefix.min(width));
    (a ^ b).checked_shr(rest).unwrap_or(0) == 0
}

pub(super) fn hook(name: &str) -> Option<Hook> {
    match name.to_ascii_lowercase().as_str() {
        "input" => Some(Hook::Input),
        "forward" => Some(Hook::Forward),
        _ => None,
    }
}

pub(super) fn word(text: &str) -> Value {
    Value::Word(text.to_owned())
}

pub(super) fn network(text: &str) -> Option<Value> {
    let (ip, prefix) = text.split_once('/').map_or((text, None), |(ip, prefix)| (ip, Some(prefix)));
    let ip: IpAddr = ip.parse().ok()?;
    let whole = if ip.is_ipv4() { 32 } else { 128 };
    Some(Value::Net(ip, prefix.map_or(Some(whole), |prefix| prefix.parse().ok())?))
}

/// A condition; unknown if one of its values cannot be parsed.
pub(super) fn condition(field: Field, negated: bool, values: Option<Vec<Value>>) -> Condition {
    match values {
        Some(values) => Condition { field, negated, values },
        None => Condition { field: Field::Unknown, negated: false, values: Vec::new() },
    }
}
