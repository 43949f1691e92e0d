//! Follows packets through chains as the kernel does. If a rule depends on something unknown, both of its results are followed.

use std::fmt;

use super::rule::Verdict;
use super::{Flow, Rules};

/// A rule, or the policy of a chain, and where it is.
#[derive(Clone, Copy, Debug)]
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

/// What may happen to a packet in a chain: one of these, unless a rule depends on something unknown.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Outcomes<'a> {
    pub(super) accepted: bool,
    /// The last rule that may drop the packet.
    pub(super) dropped: Option<RuleLocation<'a>>,
    /// The packet may leave the chain without a verdict.
    pub(super) returned: bool,
    /// The first rule of which it is unknown whether it applies.
    pub(super) unknown: Option<RuleLocation<'a>>,
}

/// Maximum depth of jumps that is evaluated.
const MAX_DEPTH: usize = 16;

impl Rules {
    /// The outcomes of each base chain that a connection passes.
    pub(super) fn outcomes<'a>(&'a self, flow: &'a Flow) -> impl Iterator<Item = Outcomes<'a>> {
        let entries = self.chains.iter().filter(|(_, chain)| chain.hook == Some(flow.hook));
        entries.filter_map(|((table, name), chain)| {
            let mut outcomes = self.evaluate(table, name, flow, 0)?;
            if outcomes.returned && chain.drops {
                outcomes.dropped = Some(RuleLocation { table, chain: name, rule: "policy drop" });
            }
            outcomes.accepted |= outcomes.returned && !chain.drops;
            Some(outcomes)
        })
    }

    /// `None` for a target that is no chain.
    fn evaluate<'a>(
        &'a self,
        table: &'a str,
        name: &'a str,
        flow: &Flow,
        depth: usize,
    ) -> Option<Outcomes<'a>> {
        let chain = self.chains.get(&(table.to_owned(), name.to_owned())).filter(|_| depth < MAX_DEPTH)?;
        let (mut all, none) = (Outcomes::default(), Outcomes::default());
        for rule in &chain.rules {
            let matches: Vec<Option<bool>> = rule.conditions.iter().map(|c| c.matches(flow)).collect();
            if matches.contains(&Some(false)) {
                continue;
            }
            let here = Some(RuleLocation { table, chain: name, rule: &rule.text });
            let one = match &rule.verdict {
                Verdict::Accept => Outcomes { accepted: true, ..none },
                Verdict::Drop => Outcomes { dropped: here, ..none },
                Verdict::Return => Outcomes { returned: true, ..none },
                Verdict::Jump(to) | Verdict::Goto(to) => {
                    let unknown = Outcomes { accepted: true, unknown: here, ..none };
                    self.evaluate(table, to, flow, depth + 1).unwrap_or(unknown)
                }
            };
            let continues = one.returned && matches!(rule.verdict, Verdict::Jump(_));
            if continues && !one.accepted && one.dropped.is_none() {
                continue;
            }
            let is_certain = !matches.contains(&None);
            all = Outcomes {
                accepted: all.accepted || one.accepted,
                dropped: one.dropped.or(all.dropped),
                returned: all.returned || one.returned && !continues,
                unknown: all.unknown.or(if is_certain { one.unknown } else { here }),
            };
            if is_certain && !continues {
                return Some(all);
            }
        }
        Some(Outcomes { returned: true, ..all })
    }
}
