//! Tests of the planner: during an update, a connection has no verdict that neither the old nor the new tables give it.

use std::net::Ipv4Addr;

use skep_abi::policy::verdict_prefix::{CLASS, PORT, PROTO};
use skep_abi::proto;
use skep_testing::Random;

use super::*;

/// Number of addresses; the even ones are pods.
const ADDRESSES: u8 = 8;
const PODS: [u32; 3] = [1, 2, 3];
/// Ports that rules name, each with the length of its prefix. The second prefix contains port 81, too.
const PORTS: [(u16, u32); 3] = [(0, PROTO), (80, PORT - 1), (443, PORT)];

fn address(last: u8) -> Addr {
    Ipv4Addr::new(10, 0, 0, last).into()
}

fn key(set: u64, class: u64, port: u16, prefix: u32) -> (VerdictKey, u32) {
    let free = PORT - prefix.max(PROTO);
    let port = (u32::from(port) >> free << free) as u16;
    let proto = if prefix == CLASS { 0 } else { proto::TCP };
    (VerdictKey { set, class, proto, port: port.to_be_bytes(), pad: [0; 5] }, prefix)
}

/// Whether a TCP connection to a pod is allowed, read as the programs do.
fn allows(tables: &PolicyTables, pod: u32, from: u8, port: u16) -> bool {
    let set = match tables.pods.get(&pod).map_or(rule_set::OPEN, |policies| policies.ingress) {
        rule_set::OPEN => return true,
        rule_set::CLOSED => return false,
        set => set,
    };
    let block = |free: u32| tables.blocks.get(&(address(from >> free << free), 128 - free));
    let class = tables.classes.get(&address(from)).or_else(|| (0..=3).find_map(block));
    let verdict = |class| {
        let entry = |prefix| tables.verdicts.get(&key(set, class, port, prefix));
        [PORT, PORT - 1, PROTO, CLASS].into_iter().find_map(entry)
    };
    let verdict = verdict(class.copied().unwrap_or(ANY_CLASS)).or_else(|| verdict(ANY_CLASS));
    verdict == Some(&verdict::ALLOW)
}

/// Whether each connection is allowed.
fn allowed(tables: &PolicyTables) -> Vec<bool> {
    let mut all = Vec::new();
    for pod in PODS {
        for from in 0..ADDRESSES {
            all.extend([22, 80, 81, 443].map(|port| allows(tables, pod, from, port)));
        }
    }
    all
}

/// Rules of policies: each bit allows one of [`PORTS`] to the members of an atom, or to everybody.
type Rules = u32;

/// Atoms: three selectors of pods, and two ranges. Everybody is the sixth.
const SELECTORS: u32 = 3;
const ATOMS: u32 = 5;

#[derive(Clone, Copy, Debug)]
struct Cluster {
    /// The rules of each pod; none for a pod that is not isolated.
    rules: [Option<Rules>; PODS.len()],
    /// The addresses that each selector selects, one bit each.
    selected: [u8; SELECTORS as usize],
}

impl Cluster {
    fn random(random: &mut Random) -> Self {
        let rules = [(); PODS.len()].map(|()| {
            // Few rules, so that connections differ.
            let (a, b, c) = (random.below(18_u64), random.below(18_u64), random.below(18_u64));
            (!random.one_in(4)).then_some(1 << a | 1 << b | 1 << c)
        });
        Self { rules, selected: [(); SELECTORS as usize].map(|()| random.number() as u8 & 0b0101_0101) }
    }

    /// The atoms that rules name, one bit each.
    fn atoms(&self) -> u64 {
        let named = |atom: &u32| self.rules.iter().flatten().any(|rules| rules >> (atom * 3) & 7 != 0);
        (0..ATOMS).filter(named).map(|atom| 1_u64 << atom).sum()
    }

    /// The tables with these atoms. The class of an address is the set of its atoms.
    fn tables(&self, atoms: u64) -> PolicyTables {
        let mut tables = PolicyTables::default();
        // 10.0.0.0/29 except 10.0.0.2/31, and 10.0.0.0/30, with the atoms of what only they contain.
        let ranges = [(0, 125, 0b01000, 0b01000), (2, 127, 0b01000, 0b10000), (0, 126, 0b10000, 0b11000)];
        for (last, prefix, named_by, within) in ranges {
            if atoms & named_by != 0 {
                tables.blocks.insert((address(last), prefix), atoms & within);
            }
        }
        for last in (0..ADDRESSES).step_by(2) {
            let mut class = if last == 2 { 0 } else { 0b01000 } | if last < 4 { 0b10000 } else { 0 };
            for (atom, selected) in self.selected.iter().enumerate() {
                class |= u64::from(selected >> last & 1) << atom;
            }
            if class & atoms != 0 {
                tables.classes.insert(address(last), class & atoms);
            }
        }
        let classes: BTreeSet<u64> =
            tables.classes.values().chain(tables.blocks.values()).copied().chain([ANY_CLASS]).collect();
        for (pod, rules) in PODS.into_iter().zip(self.rules) {
            let Some(rules) = rules else {
                tables.pods.insert(pod, PodPolicies::default());
                continue;
            };
            let set = rule_set::FIRST + u64::from(rules);
            tables.pods.insert(pod, PodPolicies { ingress: set, ..PodPolicies::default() });
            for class in &classes {
                for bit in (0..18).filter(|bit| rules >> bit & 1 != 0) {
                    let (atom, (port, prefix)) = (bit / 3, PORTS[bit % 3]);
                    let is_member = if atom == 5 { *class == ANY_CLASS } else { class >> atom & 1 != 0 };
                    if is_member {
                        tables.verdicts.insert(key(set, *class, port, prefix), verdict::ALLOW);
                    }
                }
            }
        }
        tables
    }

    /// The tables of an update, in which only classes or only rule sets change at a time.
    fn steps(&self, next: &Self) -> [PolicyTables; 3] {
        let atoms = self.atoms() | next.atoms();
        let relabeled = Self { rules: self.rules, ..*next };
        [relabeled.tables(atoms), next.tables(atoms), next.tables(next.atoms())]
    }
}

fn writes(maps: &PolicyTables, desired: &PolicyTables, sizes: Sizes) -> Vec<Write> {
    let plan = plan(maps, desired, &desired.pods, sizes);
    [plan.first, plan.last].concat()
}

#[test]
fn connections_have_their_old_or_new_verdict_during_an_update() {
    let mut random = Random::new(1);
    let mut maps = PolicyTables::default();
    let mut cluster = Cluster { rules: [None; PODS.len()], selected: [0; SELECTORS as usize] };
    let mut changed = 0;
    for _ in 0..40 {
        let next = Cluster::random(&mut random);
        for desired in cluster.steps(&next) {
            let (before, after) = (allowed(&maps), allowed(&desired));
            changed += usize::from(before != after);
            for write in writes(&maps, &desired, Sizes::LIMITS) {
                maps.apply(&write);
                for (i, now) in allowed(&maps).into_iter().enumerate() {
                    assert!(now == before[i] || now == after[i], "{write:?}: {cluster:?} to {next:?}");
                }
            }
            assert_eq!(maps, desired);
        }
        cluster = next;
    }
    assert!(changed > 40, "the updates change verdicts: {changed}");
}

#[test]
fn unchanged_tables_need_no_writes() {
    let cluster = Cluster { rules: [Some(1), Some(7), None], selected: [1, 4, 16] };
    let tables = cluster.tables(cluster.atoms());
    assert_ne!(writes(&PolicyTables::default(), &tables, Sizes::LIMITS), []);
    assert_eq!(writes(&tables, &tables, Sizes::LIMITS), []);
}

#[test]
fn interrupted_update_is_completed() {
    let mut random = Random::new(2);
    let [first, second] = [(); 2].map(|()| Cluster::random(&mut random));
    let (old, new) = (first.tables(first.atoms()), second.tables(second.atoms()));
    let all = writes(&old, &new, Sizes::LIMITS);
    for killed_after in 0..=all.len() {
        let mut maps = old.clone();
        all[..killed_after].iter().for_each(|write| maps.apply(write));
        writes(&maps, &new, Sizes::LIMITS).iter().for_each(|write| maps.apply(write));
        assert_eq!(maps, new);
    }
}

#[test]
fn update_without_room_for_both_tables_opens_no_pod() {
    let mut random = Random::new(3);
    let mut cluster = Cluster::random(&mut random);
    let mut maps = cluster.tables(cluster.atoms());
    for _ in 0..30 {
        let next = Cluster::random(&mut random);
        for desired in cluster.steps(&next) {
            let sizes = Sizes {
                classes: maps.classes.len().max(desired.classes.len()),
                blocks: maps.blocks.len().max(desired.blocks.len()),
                verdicts: maps.verdicts.len().max(desired.verdicts.len()),
            };
            let (before, after) = (allowed(&maps), allowed(&desired));
            for write in writes(&maps, &desired, sizes) {
                maps.apply(&write);
                assert!(maps.classes.len() <= sizes.classes && maps.blocks.len() <= sizes.blocks);
                assert!(maps.verdicts.len() <= sizes.verdicts);
                for (i, now) in allowed(&maps).into_iter().enumerate() {
                    assert!(!now || before[i] || after[i], "{write:?}: {cluster:?} to {next:?}");
                }
            }
            assert_eq!(maps, desired);
        }
        cluster = next;
    }
}

/// Any tables, with denials and with ranges inside one another.
fn random_tables(random: &mut Random) -> PolicyTables {
    let mut tables = PolicyTables::default();
    for last in 0..ADDRESSES {
        if random.one_in(2) {
            tables.classes.insert(address(last), 1 + random.below(4));
        }
        let free = last.trailing_zeros().min(3);
        if !random.one_in(3) {
            tables.blocks.insert((address(last), 128 - free), random.below(5));
        }
    }
    for _ in 0..30 {
        let (port, prefix) = PORTS[random.below(3_usize)];
        let prefix = if random.one_in(4) { CLASS } else { prefix };
        let verdict = if random.one_in(3) { verdict::DENY } else { verdict::ALLOW };
        tables
            .verdicts
            .insert(key(rule_set::FIRST + random.below(3), random.below(5), port, prefix), verdict);
    }
    for pod in PODS {
        let ingress = rule_set::FIRST + random.below(3);
        tables.pods.insert(pod, PodPolicies { ingress, ..PodPolicies::default() });
    }
    tables
}

#[test]
fn part_that_fits_allows_nothing_that_is_denied() {
    let mut random = Random::new(4);
    let (mut same, mut fewer) = (0, 0);
    for _ in 0..500 {
        let tables = random_tables(&mut random);
        let mut size = |needed: usize| if random.one_in(2) { needed } else { random.below(30_usize) };
        let sizes = Sizes {
            classes: size(tables.classes.len()),
            blocks: size(tables.blocks.len()),
            verdicts: size(tables.verdicts.len()),
        };
        let (part, error) = fit(&tables, sizes);
        assert!(part.classes.len() <= sizes.classes && part.blocks.len() <= sizes.blocks);
        assert!(part.verdicts.len() <= sizes.verdicts);
        assert_eq!(error.is_none(), *part == tables);
        let (all, kept) = (allowed(&tables), allowed(&part));
        assert!(kept.iter().zip(&all).all(|(kept, all)| !kept || *all), "{sizes:?} {tables:#?}");
        if kept == all {
            same += 1;
        } else {
            fewer += 1;
        }
    }
    assert!(same > 50 && fewer > 50, "{same} {fewer}");
}

#[test]
fn error_names_the_full_map_and_its_size() {
    let cluster = Cluster { rules: [Some(0b111), None, None], selected: [0b101, 0, 0] };
    let tables = cluster.tables(cluster.atoms());
    let sizes = Sizes { classes: 1, ..Sizes::LIMITS };
    let (part, error) = fit(&tables, sizes);
    let text = error.unwrap().to_string();
    assert!(text.contains("PEER_CLASSES has room for 1 entries") && text.contains("need 2"), "{text}");
    assert_eq!([0, 2].map(|from| allows(&part, 1, from, 80)), [true, false], "the rest is in force");
    assert!(fit(&tables, Sizes::LIMITS).1.is_none());
}

#[test]
fn pods_without_known_policies_are_closed() {
    let policies = |set| PodPolicies { ingress: set, ..PodPolicies::default() };
    let current = BTreeMap::from([(1, policies(7)), (2, policies(8)), (9, policies(9))]);
    let desired = BTreeMap::from([(1, policies(0)), (4, policies(5))]);
    let sets = rule_sets([1, 2, 3], &current, &desired);
    assert_eq!(sets, BTreeMap::from([(1, policies(0)), (2, policies(8)), (3, CLOSED)]));
}
