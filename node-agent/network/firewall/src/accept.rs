//! The only rule that Skep writes: it accepts forwarded packets from and to the pod CIDRs just before a blanket refusal, so that all
//! other rules come first. In a chain, it is one entry for each CIDR and direction, with the comment [`COMMENT`]. Beside
//! firewalld 2, the entries are in [a policy](super::firewalld).

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use ipnet::IpNet;

use super::rule::{Chain, Condition, Field, Rule, Value, Verdict, condition};
use super::{IpFamily, Rules, Table, programs, stock};

/// Marks the entries as Skep's.
pub(super) const COMMENT: &str = "managed-by-skep";

/// The address at the pods' end of the packets that an entry accepts.
pub(super) type End = (Field, IpNet);

/// The entries of a chain, each with the number of other rules before it.
type Entries = Vec<(usize, End)>;

/// Where the rule has to be.
#[derive(Clone, Debug, Default)]
pub struct Acceptance {
    /// By table and chain.
    entries: BTreeMap<(String, String), Entries>,
    /// One sentence for each chain with a refusal that Skep must not or cannot change, with the remedy.
    pub obstacles: Vec<String>,
}

/// One transaction for a chain.
#[derive(Debug)]
struct Change {
    /// The programs that can apply it, with their arguments. The first one that is installed does.
    commands: Vec<String>,
    input: String,
}

/// The sentence for a refusal before which there is no accept rule.
#[must_use]
pub fn explain_missing_rule(place: &str, cause: &str) -> String {
    format!(
        "the host's firewall refuses to forward packets of pods ({place}), and Skep cannot add its accept rule, because {cause}; or accept \
         packets from and to the pod CIDRs yourself; or, to ignore all rules, set `host-routing: ebpf`"
    )
}

impl Rules {
    /// Where these pod CIDRs need the rule.
    #[must_use]
    pub fn acceptance(&self, pods: &[IpNet], uplinks: &[String]) -> Acceptance {
        let (mut places, mut obstacles) = (BTreeSet::new(), BTreeSet::new());
        for net in pods {
            for refusal in self.blanket(&[*net], uplinks) {
                let (table, (name, index)) = (refusal.rule.table, refusal.entry);
                let chains = &self.tables[table];
                let in_policy = self.needs_policy(table);
                let cause = if in_policy && !stock::is_zone_verdict(refusal.rule) {
                    "a policy of firewalld comes first"
                } else if !in_policy && self.owned.contains(table) {
                    "only the program that made the chain may change it"
                } else if !stock::is_firewalld(refusal.rule) && is_shared(chains, name) {
                    "other rules lead to the same chain"
                } else {
                    places.insert((
                        table,
                        name,
                        before_logs(chains, &chains[name].rules[..index]),
                        net.trunc(),
                    ));
                    continue;
                };
                obstacles.insert(explain_missing_rule(&format!("chain {name} of table {table}"), cause));
            }
        }
        let mut entries = BTreeMap::<_, Entries>::new();
        for (table, name, others, net) in places {
            let ends = [Field::Source, Field::Destination].map(|field| (others, (field, net)));
            entries.entry((table.to_owned(), name.to_owned())).or_default().extend(ends);
        }
        Acceptance { entries, obstacles: obstacles.into_iter().collect() }
    }

    /// The rules as [`Self::keep`] leaves them, for their evaluation.
    pub(super) fn with(&self, acceptance: &Acceptance) -> Self {
        let mut rules = self.clone();
        for (table, chains) in &mut rules.tables {
            for (name, chain) in chains {
                chain.rules.retain(|rule| !is_own(rule));
                for &(at, (field, net)) in acceptance.of(table, name).iter().rev() {
                    let conditions = vec![condition(field, false, Some(vec![Value::Net(net)]))];
                    let rule = Rule { conditions, verdict: Verdict::Accept, text: COMMENT.to_owned() };
                    chain.rules.insert(at, vec![rule]);
                }
            }
        }
        rules
    }

    /// Adds, moves and deletes entries in this network namespace, whose rules these are, until they are those of `acceptance`. With
    /// [`Acceptance::default`], none is left. Returns each chain that could not be changed, with the cause. The
    /// [`Policy`](crate::Policy) is not changed.
    #[must_use]
    pub fn keep(&self, acceptance: &Acceptance) -> Vec<(String, String)> {
        let others = self.tables.iter().filter(|(table, _)| !self.needs_policy(table));
        let all = others.flat_map(|(table, chains)| chains.iter().map(move |chain| (table, chain)));
        let failure = |(table, (name, chain)): (&String, (&String, &Chain))| {
            let error = change(table, name, chain, acceptance.of(table, name))?.apply().err()?;
            Some((format!("chain {name} of table {table}"), error.to_string()))
        };
        all.filter_map(failure).collect()
    }

    /// Whether any entry exists.
    #[must_use]
    pub fn has_accept_rule(&self) -> bool {
        self.tables.values().flat_map(Table::values).flat_map(|chain| &chain.rules).any(|rule| is_own(rule))
    }
}

impl Acceptance {
    /// What the entries of a table accept.
    pub(super) fn ends(&self, table: &str) -> BTreeSet<End> {
        let entries = self.entries.iter().filter(|((other, _), _)| other == table);
        entries.flat_map(|(_, entries)| entries.iter().map(|(_, end)| *end)).collect()
    }

    fn of(&self, table: &str, chain: &str) -> &[(usize, End)] {
        self.entries.get(&(table.to_owned(), chain.to_owned())).map_or(&[], Vec::as_slice)
    }
}

/// Whether a listed rule is one of Skep's entries.
pub(super) fn is_own(rule: &[Rule]) -> bool {
    matches!(rule, [rule] if rule.verdict == Verdict::Accept && rule.text.contains(COMMENT))
}

/// What one of Skep's entries accepts.
pub(super) fn end(rule: &[Rule]) -> Option<End> {
    rule.first()?.conditions.iter().find_map(|one| match one.values[..] {
        [Value::Net(net)] => Some((one.field, net)),
        _ => None,
    })
}

fn target(rule: &Rule) -> Option<&str> {
    if let Verdict::Jump(to) | Verdict::Goto(to) = &rule.verdict { Some(to) } else { None }
}

/// Whether packets reach a chain in several ways. An entry there would also accept those that another rule sends to their end.
fn is_shared<'a>(chains: &'a Table, mut name: &'a str) -> bool {
    for _ in 0..chains.len() {
        let all = chains
            .iter()
            .flat_map(|(from, chain)| chain.rules.iter().flatten().map(move |rule| (from, rule)));
        match all.filter(|(_, rule)| target(rule) == Some(name)).collect::<Vec<_>>()[..] {
            [] => return false,
            [(from, _)] => name = from.as_str(),
            _ => break,
        }
    }
    true
}

/// How many of the rules before a refusal stay before the entries: all but those at the end that log what it drops.
fn before_logs(chains: &Table, rules: &[Vec<Rule>]) -> usize {
    let logs = |rule: &Vec<Rule>| {
        let names_log =
            |part: &Rule| ["-j LOG", "-j NFLOG", "`log`"].iter().any(|log| part.text.contains(log));
        // A rate limit is an unknown condition.
        let is_general = |part: &Rule| part.conditions.iter().all(|one| *one == Condition::UNKNOWN);
        rule.iter().any(names_log) && rule.iter().all(|part| part.verdict == Verdict::Act && is_general(part))
    };
    let others: Vec<&Vec<Rule>> = rules.iter().filter(|rule| !is_own(rule)).collect();
    let mut count = others.len();
    for (index, rule) in others.into_iter().enumerate().rev() {
        let called = match &rule[..] {
            [Rule { verdict: Verdict::Jump(to), conditions, .. }] if conditions.is_empty() => chains.get(to),
            _ => None,
        };
        match called.map_or(std::slice::from_ref(rule), |chain| chain.rules.as_slice()) {
            [] => {}
            rules if rules.iter().all(logs) => count = index,
            _ => break,
        }
    }
    count
}

/// The transaction that replaces the entries of a chain; `None` if they are the wanted ones.
fn change(table: &str, name: &str, chain: &Chain, wanted: &[(usize, End)]) -> Option<Change> {
    let (own, others): (Vec<usize>, Vec<usize>) =
        (0..chain.rules.len()).partition(|&at| is_own(&chain.rules[at]));
    let entry = |(earlier, &at): (usize, &usize)| Some((at - earlier, end(&chain.rules[at])?));
    if own.iter().enumerate().map(entry).eq(wanted.iter().copied().map(Some)) {
        return None;
    }
    let letter = |field| if field == Field::Source { 's' } else { 'd' };
    if !chain.is_of_iptables {
        let add = |&(at, (field, net)): &(usize, End)| {
            let family = IpFamily::of(net.addr()).name();
            let rule = format!("{family} {}addr {net} counter accept comment \"{COMMENT}\"", letter(field));
            match others.get(at) {
                Some(&next) => format!("insert rule {table} {name} handle {} {rule}\n", chain.handles[next]),
                None => format!("add rule {table} {name} {rule}\n"),
            }
        };
        let deleted =
            own.iter().map(|&at| format!("delete rule {table} {name} handle {}\n", chain.handles[at]));
        let input = deleted.chain(wanted.iter().map(add)).collect();
        return Some(Change { commands: vec!["nft -f -".to_owned()], input });
    }
    // By their text, since another program may have changed the positions.
    let deleted = own.iter().map(|&at| {
        format!("-D {name} {}\n", chain.rules[at][0].text.trim_start_matches("rule `").trim_end_matches('`'))
    });
    let added = wanted.iter().enumerate().map(|(earlier, &(at, (field, net)))| {
        let place =
            if at == others.len() { format!("-A {name}") } else { format!("-I {name} {}", at + earlier + 1) };
        format!("{place} -{} {net} -m comment --comment {COMMENT} -j ACCEPT\n", letter(field))
    });
    let (first, second) = table.split_once(' ')?;
    let (table, backend) = if second.ends_with("-legacy)") { (first, "legacy") } else { (second, "nft") };
    let tool = format!("{}tables", chain.family?.name());
    Some(Change {
        commands: [format!("{tool}-{backend}"), tool].map(|tool| tool + "-restore --noflush --wait=5").into(),
        input: format!("*{table}\n{}COMMIT\n", deleted.chain(added).collect::<String>()),
    })
}

impl Change {
    fn apply(&self) -> io::Result<()> {
        let mut result = Ok(());
        for command in &self.commands {
            let words: Vec<&str> = command.split(' ').collect();
            result = programs::run(words[0], &words[1..], &self.input).map(drop);
            if !result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
                break;
            }
        }
        result
    }
}
