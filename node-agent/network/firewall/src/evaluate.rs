//! Follows packets through chains as the kernel does. If a rule depends on something unknown, both of its results are followed.

use std::collections::HashMap;
use std::fmt;

use super::flow::Packets;
use super::rule::{Field, Verdict};
use super::{Hook, IpFamily, Rules, Table};

/// Maximum depth of jumps that is evaluated.
pub(super) const MAX_DEPTH: usize = 16;
/// How a policy that drops packets is shown in place of a rule.
pub(super) const POLICY: &str = "policy drop";

/// A rule, or the policy of a chain, and where it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RuleLocation<'a> {
    pub(super) table: &'a str,
    pub(super) chain: &'a str,
    pub(super) rule: &'a str,
}

impl fmt::Display for RuleLocation<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, chain {} of table {}", self.rule, self.chain, self.table)
    }
}

/// What may happen to packets in a chain.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Outcomes<'a> {
    pub(super) accepted: bool,
    /// The last rule that may drop a packet.
    pub(super) dropped: Option<RuleLocation<'a>>,
    /// A packet may leave the chain without a verdict.
    returned: bool,
    /// The first rule with a verdict of which it is unknown whether it applies.
    pub(super) unknown: Option<RuleLocation<'a>>,
    /// The first rule that may do anything else with a packet than accept or drop it.
    pub(super) acted: Option<RuleLocation<'a>>,
    /// The first rule that may apply NAT to it.
    pub(super) translated: Option<RuleLocation<'a>>,
    /// A rule that may apply asks for the state of the connection.
    pub(super) is_stateful: bool,
}

impl Rules {
    /// The outcomes of each base chain that packets pass at a hook.
    pub(super) fn outcomes<'a>(&'a self, packets: Packets<'_>, hook: Hook) -> Vec<Outcomes<'a>> {
        let family = IpFamily::of(packets.source.addr());
        let mut all = Vec::new();
        for (table, chains) in &self.tables {
            let mut walk = Walk { table, chains, packets, hook, known: HashMap::new() };
            for (name, chain) in chains.iter().filter(|(_, chain)| chain.is_passed(hook, family)) {
                let Some(mut outcomes) = walk.chain(name, 0) else { continue };
                if outcomes.returned && chain.drops {
                    outcomes.dropped = Some(RuleLocation { table, chain: name, rule: POLICY });
                }
                outcomes.accepted |= outcomes.returned && !chain.drops;
                all.push(outcomes);
            }
        }
        all
    }
}

/// The way of packets through one table.
struct Walk<'a, 'p> {
    table: &'a str,
    chains: &'a Table,
    packets: Packets<'p>,
    hook: Hook,
    /// The chains that were evaluated. Without them, the time would grow exponentially with the depth of jumps.
    known: HashMap<&'a str, Outcomes<'a>>,
}

impl<'a> Walk<'a, '_> {
    /// `None` for a target that is no chain.
    fn chain(&mut self, name: &'a str, depth: usize) -> Option<Outcomes<'a>> {
        if let Some(known) = self.known.get(name) {
            return Some(*known);
        }
        let outcomes = self.evaluate(name, depth)?;
        self.known.insert(name, outcomes);
        Some(outcomes)
    }

    fn evaluate(&mut self, name: &'a str, depth: usize) -> Option<Outcomes<'a>> {
        let chain = self.chains.get(name).filter(|_| depth < MAX_DEPTH)?;
        let (mut all, none) = (Outcomes::default(), Outcomes::default());
        for rule in chain.rules.iter().flatten() {
            let matches = || rule.conditions.iter().map(|one| one.matches(&self.packets, self.hook));
            if matches().any(|one| one == Some(false)) {
                continue;
            }
            let is_certain = matches().all(|one| one.is_some());
            let here = Some(RuleLocation { table: self.table, chain: name, rule: &rule.text });
            let anything = Outcomes { accepted: true, unknown: here, acted: here, ..none };
            let one = match &rule.verdict {
                Verdict::Accept => Outcomes { accepted: true, ..none },
                Verdict::Drop => Outcomes { dropped: here, ..none },
                Verdict::Return => Outcomes { returned: true, ..none },
                Verdict::Act => Outcomes { returned: true, acted: here, ..none },
                Verdict::Translate(_) | Verdict::Masquerade => {
                    Outcomes { accepted: true, acted: here, translated: here, ..none }
                }
                Verdict::Unknown => anything,
                Verdict::Jump(to) | Verdict::Goto(to) => self.chain(to, depth + 1).unwrap_or(anything),
            };
            all.acted = all.acted.or(one.acted);
            all.translated = all.translated.or(one.translated);
            all.is_stateful |= one.is_stateful || rule.conditions.iter().any(|one| one.field == Field::State);
            let continues = one.returned && matches!(rule.verdict, Verdict::Jump(_) | Verdict::Act);
            if continues && !one.accepted && one.dropped.is_none() {
                continue;
            }
            all = Outcomes {
                accepted: all.accepted || one.accepted,
                dropped: one.dropped.or(all.dropped),
                returned: all.returned || one.returned && !continues,
                unknown: all.unknown.or(if is_certain { one.unknown } else { here }),
                ..all
            };
            if is_certain && !continues {
                return Some(all);
            }
        }
        Some(Outcomes { returned: true, ..all })
    }
}
