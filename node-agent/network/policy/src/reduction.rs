//! Makes tables smaller without knowing their policies, for updates during which old and new entries do not fit together.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use skep_abi::policy::{ANY_CLASS, rule_set};
use skep_abi::{Addr, PodPolicies, VerdictKey};
use skep_dataplane::{PolicyRoom, PolicyTables};

use crate::blocks::{Block, BlockMap};

/// An entry of [`PolicyTables::verdicts`].
pub(crate) type Verdict = ((VerdictKey, u32), u32);

/// Finds classes as the programs do.
pub(crate) struct ClassMap<'a> {
    pub(crate) tables: &'a PolicyTables,
    blocks: BlockMap<u64>,
}

impl<'a> ClassMap<'a> {
    pub(crate) fn new(tables: &'a PolicyTables) -> Self {
        let mut blocks = BlockMap::new();
        for (&key, &class) in &tables.blocks {
            blocks.insert(Block::from_key(key), class);
        }
        Self { tables, blocks }
    }

    pub(crate) fn of_address(&self, address: Addr) -> u64 {
        let own = self.tables.classes.get(&address).copied();
        own.unwrap_or_else(|| self.of_block((address, Addr::BITS)))
    }

    pub(crate) fn of_block(&self, block: (Addr, u32)) -> u64 {
        self.blocks.get(Block::from_key(block)).copied().unwrap_or(ANY_CLASS)
    }

    /// The class that a block would have without its own entry.
    fn around(&self, (base, length): (Addr, u32)) -> u64 {
        length.checked_sub(1).map_or(ANY_CLASS, |shorter| self.of_block((base, shorter)))
    }
}

/// The verdicts of some rule sets for each class, without the number of the class.
pub(crate) struct ByClass(BTreeMap<u64, Vec<Verdict>>);

impl ByClass {
    pub(crate) fn new(tables: &PolicyTables, sets: &BTreeSet<u64>) -> Self {
        let mut by_class: BTreeMap<u64, Vec<Verdict>> = BTreeMap::new();
        for ((key, length), verdict) in sets.iter().flat_map(|set| verdicts_of(tables, *set)) {
            by_class
                .entry(key.class)
                .or_default()
                .push(((VerdictKey { class: ANY_CLASS, ..key }, length), verdict));
        }
        Self(by_class)
    }

    /// Those that set a class apart from all other addresses.
    pub(crate) fn of(&self, class: u64) -> &[Verdict] {
        self.0.get(&class).filter(|_| class != ANY_CLASS).map(Vec::as_slice).unwrap_or_default()
    }

    /// Those for all addresses.
    pub(crate) fn defaults(&self) -> &[Verdict] {
        self.0.get(&ANY_CLASS).map(Vec::as_slice).unwrap_or_default()
    }

    /// Maps each class to the first one with the same verdicts.
    fn representatives(&self) -> impl Fn(u64) -> u64 + use<> {
        let mut first: HashMap<&[Verdict], u64> = HashMap::new();
        let classes = self.0.keys().filter(|class| **class != ANY_CLASS);
        let chosen: HashMap<u64, u64> =
            classes.map(|&class| (class, *first.entry(self.of(class)).or_insert(class))).collect();
        move |class| chosen.get(&class).copied().unwrap_or(ANY_CLASS)
    }
}

/// The verdicts of a rule set.
pub(crate) fn verdicts_of(tables: &PolicyTables, set: u64) -> impl Iterator<Item = Verdict> {
    let from_first = tables.verdicts.range((VerdictKey { set, ..VerdictKey::default() }, 0)..);
    from_first.map(|(key, verdict)| (*key, *verdict)).take_while(move |((key, _), _)| key.set == set)
}

/// The rule sets of these pods.
pub(crate) fn rule_sets(pods: &BTreeMap<u32, PodPolicies>) -> BTreeSet<u64> {
    let sets = pods.values().flat_map(|pod| [pod.ingress, pod.egress]);
    sets.filter(|set| *set >= rule_set::FIRST).collect()
}

/// The tables for pods with these rule sets, with the same verdict for each connection and with a part of the keys: classes that the rule
/// sets treat alike are one, and entries without effect are left out.
pub(crate) fn reduced(tables: &PolicyTables, pods: BTreeMap<u32, PodPolicies>) -> PolicyTables {
    let sets = rule_sets(&pods);
    let (map, chosen) = (ClassMap::new(tables), ByClass::new(tables, &sets).representatives());
    let classes = tables.classes.iter().map(|(address, class)| (*address, chosen(*class)));
    let blocks = tables.blocks.iter().map(|(block, class)| (*block, chosen(*class)));
    let verdicts = sets.iter().flat_map(|set| verdicts_of(tables, *set));
    PolicyTables {
        classes: classes
            .filter(|(address, class)| *class != chosen(map.of_block((*address, Addr::BITS))))
            .collect(),
        blocks: blocks.filter(|(block, class)| *class != chosen(map.around(*block))).collect(),
        verdicts: verdicts.filter(|((key, _), _)| chosen(key.class) == key.class).collect(),
        pods,
    }
}

/// For each rule set, how many times it would fit into the maps without the others.
pub(crate) fn times(tables: &PolicyTables, room: PolicyRoom) -> BTreeMap<u64, usize> {
    // The numbers of addresses and of blocks, by their class and the class around them.
    let mut entries: BTreeMap<(u64, u64), [usize; 2]> = BTreeMap::new();
    let map = ClassMap::new(tables);
    for (&address, &class) in &tables.classes {
        entries.entry((class, map.of_block((address, Addr::BITS)))).or_default()[0] += 1;
    }
    for (&block, &class) in &tables.blocks {
        entries.entry((class, map.around(block))).or_default()[1] += 1;
    }
    let of_set = |set: u64| {
        let verdicts = ByClass::new(tables, &BTreeSet::from([set]));
        let chosen = verdicts.representatives();
        let needed = entries.iter().filter(|((class, around), _)| chosen(*class) != chosen(*around));
        let [addresses, blocks] =
            needed.fold([0, 0], |sum, (_, count)| [sum[0] + count[0], sum[1] + count[1]]);
        let distinct = verdicts.0.iter().filter(|(class, _)| chosen(**class) == **class);
        let verdicts: usize = distinct.map(|(_, verdicts)| verdicts.len()).sum();
        (room.classes / addresses.max(1))
            .min(room.blocks / blocks.max(1))
            .min(room.verdicts / verdicts.max(1))
    };
    rule_sets(&tables.pods).into_iter().map(|set| (set, of_set(set))).collect()
}
