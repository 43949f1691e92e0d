//! The ledger with a simulated table, whose programs apply the real rule.

use std::convert::Infallible;

use skep_abi::share::has_room;

use super::*;

const SIZE: u32 = 4096;

#[derive(Default)]
struct Node {
    books: Books,
    /// The owner of each entry, the time of its last use, and whether it is tentative.
    entries: Vec<(Owner, u32, bool)>,
    ledger: Ledger,
    now: u32,
    /// Whether a pass removes the tentative entries.
    floods_expire: bool,
}

/// Pods 0 to 99 are in one namespace, and so on.
fn pod(number: u16) -> Owner {
    Owner(number + 1)
}

impl Node {
    fn new() -> Self {
        let mut node = Self { now: 1000, ..Self::default() };
        node.books.whole.allowance.limit = SIZE;
        node
    }

    fn count(&self, owner: Owner) -> u32 {
        self.entries.iter().filter(|entry| entry.0 == owner).count() as u32
    }

    /// Adds entries until the owner has this many, or is refused.
    fn grow(&mut self, owner: Owner, wanted: u32, is_tentative: bool) {
        for _ in self.count(owner)..wanted {
            let (used, book) = (self.books.whole.entries(), self.books.of(Some(owner)));
            if is_tight(SIZE, used) && !has_room(SIZE, used, book.entries(), book.allowance.limit) {
                book.usage.refused += 1;
                return;
            }
            book.usage.added += 1;
            self.books.whole.usage.added += 1;
            self.entries.push((owner, self.now, is_tentative));
        }
    }

    fn pass(&mut self) {
        self.now += 3;
        let Self { books, entries, ledger, now, floods_expire } = self;
        ledger.begin(books.clone(), |_| false);
        entries.retain(|&(owner, used, is_tentative)| {
            let (seen, removal) = (
                EntryFacts { owner, idle: *now - used, is_tentative },
                ledger.removal(owner, Removal::NearlyFull),
            );
            let is_due = matches!(removal, Removal::Idle(limit) if seen.idle >= limit)
                || is_tentative && *floods_expire;
            ledger.note(&seen, removal, is_due.into());
            for account in [Some(owner), None] {
                let removed = &mut books.of(account).allowance.removed;
                *removed = removed.wrapping_add(is_due.into());
            }
            !is_due
        });
        let namespaces = |owners: &BTreeSet<Owner>| {
            Ok::<_, Infallible>(
                owners.iter().map(|owner| (*owner, ((owner.0 - 1) / 100).to_string())).collect(),
            )
        };
        let Ok(settled) = ledger.settle(books.clone(), *now, namespaces);
        settled.allowances.into_iter().for_each(|(owner, allowance)| books.of(owner).allowance = allowance);
        books.owners.retain(|owner, _| !settled.unused.contains(owner));
    }

    /// Lets these owners ask for entries between 30 passes, the first one first.
    fn compete(&mut self, owners: &[(Owner, u32)]) {
        for _ in 0..30 {
            owners.iter().for_each(|(owner, wanted)| self.grow(*owner, *wanted, false));
            self.pass();
        }
    }
}

#[test]
fn one_pod_keeps_nearly_all_until_another_needs_room() {
    for neighbor in [pod(1), pod(100)] {
        let mut node = Node::new();
        node.compete(&[(pod(0), SIZE), (neighbor, 50)]);
        assert_eq!((node.count(pod(0)), node.count(neighbor)), (SIZE / 16 * 15, 50));
        assert_eq!(node.ledger.evicted().count(), 0);
        for _ in 0..10 {
            node.grow(pod(0), SIZE, false);
            node.grow(neighbor, 1000, false);
            node.pass();
        }
        assert_eq!(node.count(neighbor), 1000);
        assert!(node.count(pod(0)) > SIZE / 2);
        assert_eq!(node.ledger.evicted().map(|(owner, _)| owner).collect::<Vec<_>>(), [pod(0)]);
    }
}

#[test]
fn many_pods_of_one_namespace_get_no_more_than_one_pod_of_another() {
    let mut node = Node::new();
    let mut owners: Vec<_> = (0..40).map(|number| (pod(number), SIZE)).collect();
    owners.push((pod(100), SIZE));
    node.compete(&owners);
    let single = node.count(pod(100));
    assert!((SIZE * 2 / 5..=SIZE * 3 / 5).contains(&single), "{single}");
}

#[test]
fn the_idlest_entries_go_first() {
    let mut node = Node::new();
    node.grow(pod(0), 1000, false);
    node.now += 500;
    let recent = node.now;
    node.grow(pod(0), SIZE, false);
    node.compete(&[(pod(100), 300)]);
    assert_eq!(node.count(pod(100)), 300);
    let kept = node.entries.iter().filter(|entry| entry.0 == pod(0) && entry.1 == recent).count();
    assert_eq!(kept as u32, SIZE / 16 * 15 - 1000);
}

#[test]
fn a_flood_without_answers_evicts_nothing() {
    let mut node = Node::new();
    node.grow(pod(0), SIZE, false);
    for _ in 0..10 {
        node.grow(pod(100), SIZE, true);
        node.pass();
    }
    assert_eq!(node.count(pod(0)), SIZE / 16 * 15);
}

#[test]
fn only_large_owners_lose_entries_that_may_be_in_use() {
    let mut node = Node::new();
    node.grow(pod(1), 20, true);
    node.grow(pod(0), SIZE, true);
    node.ledger.begin(node.books.clone(), |owner| owner == pod(1));
    assert_eq!(node.ledger.removal(pod(1), Removal::Expired), Removal::Abandoned(ABANDONED));
    node.ledger.begin(node.books.clone(), |_| false);
    let removals = |of_pass| [pod(0), pod(1)].map(|owner| node.ledger.removal(owner, of_pass));
    assert_eq!(removals(Removal::NearlyFull), [Removal::NearlyFull, Removal::Unused]);
    assert_eq!(removals(Removal::Expired), [Removal::Expired; 2]);
}

#[test]
fn a_pass_corrects_wrong_counts_and_closes_unused_accounts() {
    let mut node = Node::new();
    node.grow(pod(0), 100, false);
    node.grow(pod(1), 10, false);
    // Nobody has counted these changes.
    node.entries.retain(|entry| entry.0 == pod(0));
    node.entries.extend([(pod(2), node.now, false); 7]);
    node.pass();
    let counts = [Some(pod(0)), Some(pod(1)), Some(pod(2)), None].map(|owner| node.books.of(owner).entries());
    assert_eq!(counts, [100, 0, 7, 107]);
    node.pass();
    assert_eq!(node.books.owners.keys().copied().collect::<Vec<_>>(), [pod(0), pod(2)]);
}

#[test]
fn a_refusal_of_an_owner_without_entries_can_be_read_for_half_a_minute() {
    let mut node = Node::new();
    node.pass();
    node.books.of(Some(pod(0))).usage.refused = 1;
    let refused = |node: &mut Node| {
        node.pass();
        node.books.owners.get(&pod(0)).map(|book| book.usage.refused)
    };
    assert_eq!([(); 10].map(|()| refused(&mut node)), [Some(1); 10]);
    assert_eq!(refused(&mut node), None);
}

#[test]
fn a_flood_evicts_nothing_after_its_entries_are_gone() {
    let mut node = Node { floods_expire: true, ..Node::new() };
    node.grow(pod(0), SIZE, false);
    let held = node.count(pod(0));
    for _ in 0..5 {
        node.grow(pod(100), SIZE, true);
        node.pass();
    }
    // The next agent finds the refusals.
    node.ledger = Ledger::default();
    node.compete(&[]);
    assert_eq!(node.count(pod(0)), held);
}
