//! Chains and rules, independent of the program that lists them.

use std::net::IpAddr;

use ipnet::IpNet;

use super::flow::Packets;
use super::{Hook, IpFamily};

/// What a condition compares.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Field {
    Input,
    Output,
    Source,
    Destination,
    /// `ipv4` or `ipv6`.
    Family,
    Protocol,
    Port,
    /// State of the connection in conntrack.
    State,
    /// Whether the kernel applied NAT to the connection, which is false.
    Translated,
    /// Type of the destination address, `local` or `unicast`.
    DestinationType,
    /// Mark of the packet or of its connection. Only 0 is compared, so masks do not matter.
    Mark,
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Value {
    /// A word; with `*` at its end a prefix.
    Word(String),
    /// A network.
    Net(IpNet),
    /// An inclusive range of numbers.
    Range(u32, u32),
    /// Anything else, such as a named set.
    Unknown,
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
    /// Does something else, such as marking or logging, and continues with the next rule.
    Act,
    /// DNAT or SNAT to an address of this network; `None` if that is unknown.
    Translate(Option<IpNet>),
    /// NAT to an address of the host.
    Masquerade,
    /// May do anything.
    Unknown,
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
    /// `None` for a chain that sees both families.
    pub(super) family: Option<IpFamily>,
    pub(super) drops: bool,
    /// For each rule that a program lists, those that it amounts to.
    pub(super) rules: Vec<Vec<Rule>>,
    /// Indexes of the rules that use modules of iptables, whose options `nft` does not show.
    pub(super) with_modules: Vec<usize>,
    /// The handle of each rule, if `nft` has listed the chain.
    pub(super) handles: Vec<u64>,
    /// Whether `iptables-save` has listed all its rules.
    pub(super) is_of_iptables: bool,
}

impl Chain {
    /// Whether it is a base chain that packets of a family pass at a hook.
    pub(super) fn is_passed(&self, hook: Hook, family: IpFamily) -> bool {
        self.hook == Some(hook) && self.family.is_none_or(|own| own == family)
    }
}

impl Condition {
    /// A condition that may or may not hold.
    pub(super) const UNKNOWN: Self = Self { field: Field::Unknown, negated: false, values: Vec::new() };

    /// Whether packets match at a hook; `None` if that is unknown, or true only for some of them.
    pub(super) fn matches(&self, packets: &Packets<'_>, hook: Hook) -> Option<bool> {
        let word = |is: &str| self.any(|value| value.has_word(is));
        let numbers = |first, last| self.any(|value| value.has_numbers(first, last));
        let net = |is| self.any(|value| value.has_network(is));
        let found = match self.field {
            Field::Input => word(packets.input),
            Field::Output => word(packets.output.filter(|_| hook != Hook::Prerouting).unwrap_or_default()),
            Field::Source => net(packets.source),
            Field::Destination => net(packets.destination),
            Field::Family => word(if packets.source.addr().is_ipv4() { "ipv4" } else { "ipv6" }),
            Field::Protocol => word(packets.protocol?),
            Field::Port => numbers(packets.ports?.0.into(), packets.ports?.1.into()),
            Field::State => word(packets.state?),
            Field::Translated => Some(false),
            Field::DestinationType => word(if packets.output.is_none() { "local" } else { "unicast" }),
            Field::Mark => numbers(packets.mark?, packets.mark?),
            Field::Unknown => None,
        };
        Some(found? != self.negated)
    }

    fn any(&self, matches: impl Fn(&Value) -> Option<bool>) -> Option<bool> {
        let results = || self.values.iter().map(&matches);
        inclusion(results().any(|one| one == Some(true)), results().any(|one| one.is_none()))
    }
}

impl Value {
    /// Whether it includes a word, or all words with a prefix; `None` if it may include some of them.
    fn has_word(&self, is: &str) -> Option<bool> {
        // A number may stand for a protocol or an interface.
        let Self::Word(word) = self else { return None };
        let includes = |outer: &str, inner: &str| {
            outer.strip_suffix('*').map_or(outer == inner, |prefix| inner.starts_with(prefix))
        };
        inclusion(includes(word, is), includes(is, word))
    }

    /// Whether it includes all numbers of a range; `None` if it includes some of them.
    fn has_numbers(&self, first: u32, last: u32) -> Option<bool> {
        let Self::Range(from, to) = *self else { return None };
        inclusion(from <= first && last <= to, from <= last && first <= to)
    }

    /// Whether it includes all addresses of a network; `None` if it includes some of them.
    fn has_network(&self, is: IpNet) -> Option<bool> {
        let Self::Net(net) = self else { return None };
        inclusion(net.contains(&is), is.contains(net))
    }
}

fn inclusion(has_all: bool, has_some: bool) -> Option<bool> {
    (has_all || !has_some).then_some(has_all)
}

pub(super) fn hook(name: &str) -> Option<Hook> {
    match name.to_ascii_lowercase().as_str() {
        "prerouting" => Some(Hook::Prerouting),
        "input" => Some(Hook::Input),
        "forward" => Some(Hook::Forward),
        "output" => Some(Hook::Output),
        "postrouting" => Some(Hook::Postrouting),
        _ => None,
    }
}

pub(super) fn word(text: &str) -> Value {
    Value::Word(text.to_owned())
}

/// An address, or a network in CIDR notation.
pub(super) fn network(text: &str) -> Option<IpNet> {
    text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))
}

/// A condition; unknown if one of its values cannot be parsed.
pub(super) fn condition(field: Field, negated: bool, values: Option<Vec<Value>>) -> Condition {
    Condition { field, negated, values: values.unwrap_or_else(|| vec![Value::Unknown]) }
}
