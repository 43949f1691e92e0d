//! Pure: all rules that may drop packets. A rule that drops does not end the search, so one more such rule never hides another.
//! Skep's own accept rule is left out.

use std::collections::{BTreeMap, HashMap};

use super::accept::is_own;
use super::evaluate::{MAX_DEPTH, POLICY, RuleLocation};
use super::flow::Packets;
use super::pod_traffic::PODS;
use super::rule::{Condition, Field, Rule, Value, Verdict};
use super::{Hook, IpFamily, Rules, Table, stock};

/// A rule that may drop packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Dropping<'a> {
    pub(super) rule: RuleLocation<'a>,
    /// The chain and the position at which packets can no longer avoid it: its own, or those of the jump to a chain that only drops.
    pub(super) entry: (&'a str, usize),
    /// The last rule on the way that has a condition, which may be the rule itself; `None` for the default verdict of a base chain.
    pub(super) selector: Option<RuleLocation<'a>>,
    /// A condition on the way names the packets' destination port, or in PREROUTING their destination address.
    pub(super) names_destination: bool,
}

/// What packets may meet in a chain.
#[derive(Clone, Debug, Default)]
struct Found<'a> {
    /// With each rule, whether all packets reach it that no other rule drops.
    drops: BTreeMap<Dropping<'a>, bool>,
    accepted: bool,
    returned: bool,
    /// The first rule that may change, log or count packets, other than the stock rules.
    acts: Option<RuleLocation<'a>>,
    /// A rule names pods, and may exempt their packets from a default verdict.
    admits_pods: bool,
}

impl Rules {
    /// The rules that may drop packets at a hook, and whether each would drop all of them if no other rule did.
    pub(super) fn drops<'a>(&'a self, packets: Packets<'_>, hook: Hook) -> Vec<(Dropping<'a>, bool)> {
        self.search(packets, hook).into_iter().flat_map(|found| found.drops).collect()
    }

    /// A rule that may change, log or count packets at a hook, other than the stock rules.
    pub(super) fn action<'a>(&'a self, packets: Packets<'_>, hook: Hook) -> Option<RuleLocation<'a>> {
        self.search(packets, hook).into_iter().find_map(|found| found.acts)
    }

    /// The rules that may drop forwarded packets in a base chain that accepts pods by name. Either the input or the output of the packets
    /// is [`PODS`].
    pub(super) fn drops_beside_allow_list<'a>(&'a self, packets: Packets<'_>) -> Vec<Dropping<'a>> {
        let lists = self.search(packets, Hook::Forward).into_iter().filter(|found| found.admits_pods);
        lists.flat_map(|found| found.drops.into_keys()).collect()
    }

    /// What packets may meet in each base chain of a hook, including its policy.
    fn search<'a>(&'a self, packets: Packets<'_>, hook: Hook) -> Vec<Found<'a>> {
        let family = IpFamily::of(packets.source.addr());
        let mut all = Vec::new();
        for (table, chains) in &self.tables {
            let mut search = Search { table, chains, packets, hook, known: HashMap::new() };
            for (name, chain) in chains.iter().filter(|(_, chain)| chain.is_passed(hook, family)) {
                let Some(mut found) = search.chain(name, 0) else { continue };
                if found.returned && chain.drops {
                    let rule = RuleLocation { table, chain: name, rule: POLICY };
                    found.drops.insert(
                        Dropping {
                            rule,
                            entry: (name, chain.rules.len()),
                            selector: None,
                            names_destination: false,
                        },
                        !found.accepted,
                    );
                }
                all.push(found);
            }
        }
        all
    }
}

/// The search in one table.
struct Search<'a, 'p> {
    table: &'a str,
    chains: &'a Table,
    packets: Packets<'p>,
    hook: Hook,
    known: HashMap<&'a str, Found<'a>>,
}

impl<'a> Search<'a, '_> {
    /// `None` for a target that is no chain.
    fn chain(&mut self, name: &'a str, depth: usize) -> Option<Found<'a>> {
        if let Some(known) = self.known.get(name) {
            return Some(known.clone());
        }
        let chain = self.chains.get(name).filter(|_| depth < MAX_DEPTH)?;
        let mut all = Found::default();
        let listed = chain.rules.iter().enumerate().filter(|(_, rule)| !is_own(rule));
        let mut rules = listed.flat_map(|(position, parts)| parts.iter().map(move |rule| (position, rule)));
        let reaches_end = rules.all(|rule| self.add(name, rule, depth, &mut all));
        all.returned |= reaches_end;
        self.known.insert(name, all.clone());
        Some(all)
    }

    /// Whether a rule that may match names the address or the interface at the pods' end of the packets.
    fn names_pods(&self, rule: &Rule) -> bool {
        let end = if self.packets.input == PODS {
            [Field::Source, Field::Input]
        } else {
            [Field::Destination, Field::Output]
        };
        let conditions = rule.conditions.iter().filter(|one| !one.negated && end.contains(&one.field));
        conditions.flat_map(|one| &one.values).any(|value| match value {
            Value::Net(net) => net.prefix_len() > 0,
            // The names of tunnels have a hyphen.
            Value::Word(name) => name.starts_with("skep") && !name.contains('-'),
            _ => false,
        })
    }

    /// Whether no rule before a position of a chain decides about packets.
    fn is_first_verdict(&self, (chain, position): (&str, usize)) -> bool {
        let earlier = self.chains[chain].rules[..position].iter().filter(|rule| !is_own(rule));
        earlier.flatten().all(|rule| rule.verdict == Verdict::Act)
    }

    /// Adds what packets meet at a rule. Returns whether the search continues with the next rule.
    fn add(
        &mut self,
        chain: &'a str,
        (position, rule): (usize, &'a Rule),
        depth: usize,
        all: &mut Found<'a>,
    ) -> bool {
        let here = RuleLocation { table: self.table, chain, rule: &rule.text };
        let (packets, hook) = (self.packets, self.hook);
        let matches = |one: &Condition| one.matches(&packets, hook);
        if rule.conditions.iter().any(|one| matches(one) == Some(false)) || stock::is_stock_drop(here, rule) {
            return true;
        }
        let dropping = |is_known: bool| {
            let drop = Dropping {
                rule: here,
                entry: (chain, position),
                selector: (!is_known).then_some(here),
                names_destination: false,
            };
            Found {
                drops: [(drop, is_known)].into(),
                accepted: !is_known,
                returned: true,
                ..Found::default()
            }
        };
        let acts = matches!(rule.verdict, Verdict::Act | Verdict::Translate(_) | Verdict::Masquerade);
        all.acts = all.acts.or((acts && !stock::is_stock_action(here, rule)).then_some(here));
        let one = match &rule.verdict {
            Verdict::Act => return true,
            Verdict::Accept | Verdict::Translate(_) | Verdict::Masquerade => {
                Found { accepted: true, ..Found::default() }
            }
            Verdict::Return => Found { returned: true, ..Found::default() },
            Verdict::Drop => dropping(true),
            Verdict::Unknown => dropping(false),
            Verdict::Jump(to) | Verdict::Goto(to) => {
                self.chain(to, depth + 1).unwrap_or_else(|| dropping(false))
            }
        };
        all.acts = all.acts.or(one.acts);
        let applies = rule.conditions.iter().all(|one| matches(one).is_some());
        let selects = !rule.conditions.is_empty() && !stock::selects_zone(here, rule);
        let names_destination =
            rule.conditions.iter().filter(|one| !one.negated).any(|one| match one.field {
                // At later hooks, addresses and named sets usually protect the host itself or its networks.
                _ if hook != Hook::Prerouting => one.field == Field::Port && one.values != [Value::Unknown],
                Field::Port => true,
                Field::Destination | Field::DestinationType => matches(one).is_some(),
                _ => false,
            });
        let exempts = one.accepted || rule.verdict == Verdict::Return && !applies;
        let admits_pods = one.admits_pods || exempts && self.names_pods(rule) && !stock::joins_zones(here);
        // No packet reaches a rule after a default verdict.
        all.admits_pods |= admits_pods && all.drops.keys().all(|drop| drop.selector.is_some());
        // A `goto` to a chain that drops everything is one more way to write a rule that drops.
        let drops_all = one.drops.keys().any(|drop| drop.selector.is_none());
        for (mut drop, is_certain) in one.drops {
            drop.selector = drop.selector.or(selects.then_some(here));
            let is_called =
                matches!(&rule.verdict, Verdict::Jump(to) | Verdict::Goto(to) if to == drop.entry.0);
            if is_called && drop.selector.is_none() && self.is_first_verdict(drop.entry) {
                drop.entry = (chain, position);
            }
            drop.names_destination |= names_destination;
            *all.drops.entry(drop).or_default() |= is_certain && applies && !all.accepted && !all.returned;
        }
        let leaves = matches!(rule.verdict, Verdict::Return | Verdict::Goto(_));
        all.accepted |= one.accepted;
        all.returned |= one.returned && leaves;
        !applies || one.returned && (!leaves || drops_all)
    }
}
