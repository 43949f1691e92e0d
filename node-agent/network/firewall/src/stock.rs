//! Pure: the rules that Docker, ufw and firewalld install by themselves, as parts of their refusal to forward.

use super::evaluate::RuleLocation;
use super::rule::{Condition, Field, Rule, Value, Verdict, word};

/// The rule of ufw against a deprecated header of IPv6.
const ROUTING_HEADER: &str = "rule `-m rt --rt-type 0 -j DROP`";

pub(super) fn is_firewalld(at: RuleLocation<'_>) -> bool {
    at.table.ends_with(" firewalld")
}

/// Whether a rule without a condition is the default verdict of one of firewalld's zones.
pub(super) fn is_zone_verdict(at: RuleLocation<'_>) -> bool {
    is_firewalld(at) && at.chain.starts_with("filter_F") && !at.chain.contains("_policy_")
}

fn is_docker_bridge(name: &str) -> bool {
    name.starts_with("docker") || name.strip_prefix("br-").is_some_and(|id| id.len() == 12)
}

/// Whether a rule is ufw's log of what it refuses, or Docker's SNAT for containers, whose packets always pass netfilter.
pub(super) fn is_stock_action(at: RuleLocation<'_>, rule: &Rule) -> bool {
    match (&rule.verdict, &rule.conditions[..]) {
        (Verdict::Act, _) => {
            at.chain.starts_with("ufw") && at.chain.ends_with("-after-logging-forward")
                || rule.text == ROUTING_HEADER
        }
        (Verdict::Masquerade, [source, output]) => {
            (source.field, source.negated, output.field, output.negated)
                == (Field::Source, false, Field::Output, true)
                && matches!(&output.values[..], [Value::Word(name)] if is_docker_bridge(name))
        }
        _ => false,
    }
}

fn has_only_interfaces(rule: &Rule) -> bool {
    !rule.conditions.is_empty()
        && rule.conditions.iter().all(|one| matches!(one.field, Field::Input | Field::Output))
}

/// Whether a rule leads to the zone of an interface. In firewalld, each zone has its own default verdict. Version 2 repeats that for each
/// zone of the destination.
pub(super) fn selects_zone(at: RuleLocation<'_>, rule: &Rule) -> bool {
    let selects = |one: &Condition| {
        matches!(one.field, Field::Input | Field::Output | Field::Family | Field::Destination)
    };
    is_firewalld(at)
        && matches!(at.chain, "filter_FORWARD_ZONES" | "filter_FORWARD_POLICIES")
        && rule.conditions.iter().all(selects)
}

/// Whether a rule is in a chain in which firewalld repeats the sources of its zones as destinations.
pub(super) fn joins_zones(at: RuleLocation<'_>) -> bool {
    is_firewalld(at) && matches!(at.chain, "filter_FORWARD_POLICIES" | "filter_FWD_trusted_allow")
}

/// Whether a rule is in the chain in which ufw applies its default verdict to some ports without logging.
pub(super) fn silences_port(at: RuleLocation<'_>) -> bool {
    matches!(at.chain, "ufw-after-input" | "ufw6-after-input")
}

/// Whether a rule is one of those that drop malformed packets, or packets to ports that Docker has not published.
pub(super) fn is_stock_drop(at: RuleLocation<'_>, rule: &Rule) -> bool {
    if rule.verdict != Verdict::Drop {
        return false;
    }
    match (at.chain, &rule.conditions[..]) {
        ("DOCKER" | "DOCKER-ISOLATION-STAGE-2", _) => has_only_interfaces(rule),
        // Since Docker 28: for the address of each container, and for ports that are published on the loopback interface.
        ("PREROUTING", [a, b, rest @ ..]) if at.table.split(' ').any(|part| part == "raw") => {
            let (input, to) = if a.field == Field::Input { (a, b) } else { (b, a) };
            let ([Value::Word(name)], [Value::Net(net)]) = (&input.values[..], &to.values[..]) else {
                return false;
            };
            let is_container =
                is_docker_bridge(name) && rest.is_empty() && net.prefix_len() == net.max_prefix_len();
            (input.field, input.negated, to.field, to.negated)
                == (Field::Input, true, Field::Destination, false)
                && (is_container || net.addr().is_loopback())
        }
        ("ufw6-before-forward", _) => rule.text == ROUTING_HEADER,
        ("filter_FORWARD", [state]) => is_firewalld(at) && state.values == [word("invalid")],
        // The reverse path, and IPv4 addresses within IPv6 addresses.
        ("filter_PREROUTING" | "filter_FORWARD", [family, other]) => {
            let is_6to4 = |value: &Value| matches!(value, Value::Net(net) if net.to_string() == "2002::/24");
            is_firewalld(at)
                && family.values == [word("ipv6")]
                && (other.field == Field::Unknown || other.values.iter().any(is_6to4))
        }
        _ => false,
    }
}
