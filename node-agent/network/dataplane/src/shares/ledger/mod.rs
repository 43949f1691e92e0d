//! Decides whose entries make room in a table, and recounts them. Pure: no clock or I/O.
//!
//! The programs let each owner take nearly all that is free. When a smaller owner then needs room, the largest namespace gets a limit,
//! or the largest owners in the same namespace. What they have beyond it is removed, the idlest entries first.

use std::collections::{BTreeMap, BTreeSet};

use skep_abi::share::is_tight;
use skep_abi::{Allowance, Owner, Usage};

use crate::expiry::Removal;

/// Seconds for which limits stay after the last need.
const LIMITS_LAST: u32 = 60;
/// Seconds for which the account of an owner without entries stays after a refusal, so that the agent reports it.
const REFUSALS_LAST: u32 = 30;
/// Seconds without packets after which the entries of a deleted pod are removed.
const ABANDONED: u32 = 60;
/// Classes of idle times: entries of class `n` were idle for at least 2^n seconds. Those of class 0 are in use, and are never removed.
const CLASSES: usize = 18;

/// An account.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Book {
    pub(super) usage: Usage,
    pub(super) allowance: Allowance,
}

impl Book {
    pub(super) const fn entries(&self) -> u32 {
        self.usage.entries(self.allowance.removed)
    }

    const fn refusals(&self) -> (u32, u32) {
        (self.usage.refused, self.usage.without_port)
    }

    /// Brings the count within the range that a pass allows. The programs have gone on since `before`, and the pass may have seen their
    /// changes or not.
    fn correct(&mut self, before: &Self, tally: &Tally) {
        let added = self.usage.added.wrapping_sub(before.usage.added);
        let deleted = self.usage.deleted.wrapping_sub(before.usage.deleted);
        let net = self.usage.added.wrapping_sub(self.usage.deleted);
        let least = tally.kept.saturating_sub(tally.removed.saturating_add(deleted));
        let entries = self.entries().clamp(least, tally.kept.saturating_add(added));
        self.allowance.removed = net.wrapping_sub(entries);
    }
}

/// The accounts of a table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Books {
    pub(super) whole: Book,
    pub(super) owners: BTreeMap<Owner, Book>,
}

impl Books {
    pub(super) fn of(&mut self, owner: Option<Owner>) -> &mut Book {
        match owner {
            Some(owner) => self.owners.entry(owner).or_default(),
            None => &mut self.whole,
        }
    }

    const fn size(&self) -> u32 {
        self.whole.allowance.limit
    }
}

/// An entry that a pass has seen.
#[derive(Clone, Copy, Debug)]
pub(super) struct EntryFacts {
    pub(super) owner: Owner,
    /// Seconds since its last use.
    pub(super) idle: u32,
    /// Whether it has the state of a connection without a real exchange.
    pub(super) is_tentative: bool,
}

/// What a pass has found of an owner.
#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    kept: u32,
    removed: u32,
    /// Entries without a real exchange, kept or removed.
    tentative: u32,
    /// Kept entries by their class.
    idle: [u32; CLASSES],
}

/// What the next pass removes of an owner beyond its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Eviction {
    entries: u32,
    idle: u32,
}

/// What to write after a pass.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Settled {
    /// Changed allowances of owners, and of the whole table.
    pub(super) allowances: Vec<(Option<Owner>, Allowance)>,
    /// Owners that need no account.
    pub(super) unused: Vec<Owner>,
}

/// The state of a table between passes.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// The accounts after the last pass, and at the beginning of this one.
    last: Books,
    start: Books,
    tallies: BTreeMap<Owner, Tally>,
    large: BTreeSet<Owner>,
    gone: BTreeSet<Owner>,
    evictions: BTreeMap<Owner, Eviction>,
    evicted: BTreeMap<Owner, u32>,
    /// When each owner was last refused, within [`REFUSALS_LAST`].
    refused_at: BTreeMap<Owner, u32>,
    /// When a smaller owner last needed room.
    needed_at: u32,
}

impl Ledger {
    /// Begins a pass.
    pub(super) fn begin(&mut self, books: Books, is_gone: impl Fn(Owner) -> bool) {
        let count = books.owners.values().filter(|book| book.entries() != 0).count() as u32;
        let average = books.owners.values().map(Book::entries).sum::<u32>() / count.max(1);
        // In a tight table, somebody has to make room.
        let is_tight = is_tight(books.size(), books.whole.entries());
        let large = (books.size() / 64).min(if is_tight { average } else { u32::MAX });
        self.large =
            books.owners.iter().filter(|(_, book)| book.entries() >= large).map(|(it, _)| *it).collect();
        self.gone = books.owners.keys().copied().filter(|owner| is_gone(*owner)).collect();
        if self.last.size() == 0 {
            // What has happened before this agent is no need of now.
            self.last = books.clone();
        }
        self.start = books;
        self.tallies.clear();
    }

    /// Which of an owner's entries a pass removes.
    pub(super) fn removal(&self, owner: Owner, of_pass: Removal) -> Removal {
        let removed = || self.tallies.get(&owner).map_or(0, |tally| tally.removed);
        let is_gone = self.gone.contains(&owner);
        match self.evictions.get(&owner) {
            _ if is_gone && of_pass == Removal::NearlyFull => Removal::Abandoned(2),
            _ if is_gone => Removal::Abandoned(ABANDONED),
            Some(eviction) if removed() < eviction.entries => Removal::Idle(eviction.idle),
            _ if of_pass == Removal::NearlyFull && !self.large.contains(&owner) => Removal::Unused,
            _ => of_pass,
        }
    }

    /// Notes an entry, for which `removed` entries were removed by this rule.
    pub(super) fn note(&mut self, seen: &EntryFacts, removal: Removal, removed: u32) {
        let tally = self.tallies.entry(seen.owner).or_default();
        tally.removed += removed;
        tally.tentative += if seen.is_tentative { removed.max(1) } else { 0 };
        if removed == 0 {
            tally.kept += 1;
            tally.idle[(seen.idle.max(1).ilog2() as usize).min(CLASSES - 1)] += 1;
        } else if matches!(removal, Removal::Idle(_)) && !seen.is_tentative {
            let evicted = self.evicted.entry(seen.owner).or_default();
            *evicted = evicted.wrapping_add(1);
        }
    }

    /// How many entries each owner has lost to its limit.
    pub(super) fn evicted(&self) -> impl Iterator<Item = (Owner, u32)> {
        self.evicted.iter().map(|(owner, times)| (*owner, *times))
    }

    /// Ends a pass. `namespaces` is asked only if an owner needs room.
    pub(super) fn settle<E>(
        &mut self,
        found: Books,
        now: u32,
        namespaces: impl FnOnce(&BTreeSet<Owner>) -> Result<BTreeMap<Owner, String>, E>,
    ) -> Result<Settled, E> {
        let mut books = self.recount(found.clone());
        let needy = self.needy(&books);
        if !needy.is_empty() {
            let entries = books.owners.iter().map(|(owner, book)| (*owner, book.entries())).collect();
            let namespaces = namespaces(&books.owners.keys().copied().collect())?;
            let limits = limits(&entries, &namespaces, &needy, books.size());
            if !limits.is_empty() {
                self.needed_at = now;
                for (owner, limit) in needy.iter().map(|owner| (*owner, 0)).chain(limits) {
                    books.of(Some(owner)).allowance.limit = limit;
                }
            }
        }
        if now.saturating_sub(self.needed_at) >= LIMITS_LAST || !is_tight(books.size(), books.whole.entries())
        {
            books.owners.values_mut().for_each(|book| book.allowance.limit = 0);
        }
        self.evictions = books
            .owners
            .iter()
            .filter_map(|(owner, book)| Some((*owner, self.eviction(*owner, book)?)))
            .collect();
        let mut settled = Settled::default();
        self.refused_at.retain(|_, at| now.saturating_sub(*at) < REFUSALS_LAST);
        for (owner, book) in &books.owners {
            let last = self.last.owners.get(owner);
            if book.refusals() != last.map_or((0, 0), Book::refusals) {
                self.refused_at.insert(*owner, now);
            }
            if book.entries() == 0 && last == Some(book) && !self.refused_at.contains_key(owner) {
                settled.unused.push(*owner);
                self.evicted.remove(owner);
            } else if found.owners.get(owner).map(|it| it.allowance).unwrap_or_default() != book.allowance {
                settled.allowances.push((Some(*owner), book.allowance));
            }
        }
        settled.allowances.extend((found.whole != books.whole).then_some((None, books.whole.allowance)));
        books.owners.retain(|owner, _| settled.unused.binary_search(owner).is_err());
        self.last = books;
        Ok(settled)
    }

    fn recount(&self, mut books: Books) -> Books {
        let mut all = Tally::default();
        for (owner, tally) in &self.tallies {
            (all.kept, all.removed) = (all.kept + tally.kept, all.removed + tally.removed);
            books.of(Some(*owner));
        }
        books.whole.correct(&self.start.whole, &all);
        for (owner, book) in &mut books.owners {
            let before = self.start.owners.get(owner).copied().unwrap_or_default();
            book.correct(&before, &self.tallies.get(owner).copied().unwrap_or_default());
        }
        books
    }

    /// The owners that were refused since the last pass, or soon will be. Floods without answers give no claim to room.
    fn needy(&self, books: &Books) -> BTreeSet<Owner> {
        let (size, used) = (books.size(), books.whole.entries());
        let is_needy = |(owner, book): &(&Owner, &Book)| {
            let last = self.last.owners.get(owner).copied().unwrap_or_default();
            let is_near = book.entries() > last.entries() && book.entries() > size.saturating_sub(used) / 2;
            let is_flood =
                self.tallies.get(owner).is_some_and(|it| it.tentative > (it.kept + it.removed) / 8);
            (book.usage.refused != last.usage.refused || is_near) && !is_flood
        };
        books
            .owners
            .iter()
            .filter(|_| is_tight(size, used))
            .filter(is_needy)
            .map(|(owner, _)| *owner)
            .collect()
    }

    fn eviction(&self, owner: Owner, book: &Book) -> Option<Eviction> {
        let entries = book.entries().checked_sub(book.allowance.limit).filter(|over| *over != 0)?;
        let tally = self.tallies.get(&owner).filter(|_| book.allowance.limit != 0)?;
        let idler = |class: usize| tally.idle[class..].iter().sum::<u32>();
        let class = (1..CLASSES).rev().find(|class| idler(*class) >= entries).unwrap_or(1);
        Some(Eviction { entries, idle: 1 << class })
    }
}

/// Limits for the owners that have much more than a needy one. They free a sixteenth of the table, but at most half of the difference.
fn limits(
    entries: &BTreeMap<Owner, u32>,
    namespaces: &BTreeMap<Owner, String>,
    needy: &BTreeSet<Owner>,
    size: u32,
) -> Vec<(Owner, u32)> {
    let mut groups: BTreeMap<Result<&String, Owner>, Vec<Owner>> = BTreeMap::new();
    for owner in entries.keys() {
        groups.entry(namespaces.get(owner).ok_or(*owner)).or_default().push(*owner);
    }
    let total = |owners: &[Owner]| owners.iter().map(|owner| entries[owner]).sum::<u32>();
    let Some(largest) = groups.values().max_by_key(|owners| total(owners)) else { return Vec::new() };
    let with_need = || groups.values().filter(|owners| owners.iter().any(|owner| needy.contains(owner)));
    let between = with_need().map(|owners| (largest, total(largest) - total(owners)));
    let within = with_need().map(|owners| {
        let most = owners.iter().map(|owner| entries[owner]).max();
        let least = owners.iter().filter(|owner| needy.contains(owner)).map(|owner| entries[owner]).min();
        (owners, most.unwrap_or(0) - least.unwrap_or(0))
    });
    let is_large = |(_, difference): &(_, u32)| *difference > size / 32;
    let found = between
        .filter(is_large)
        .max_by_key(|it| it.1)
        .or_else(|| within.filter(is_large).max_by_key(|it| it.1));
    let Some((owners, difference)) = found else { return Vec::new() };
    let is_between = with_need().any(|other| other != owners && total(owners) > total(other) + size / 32);
    let wanted = (difference / 2).min(size / 16);
    // The highest level at which the largest owners give up that much.
    let freed = |level: u32| owners.iter().map(|owner| entries[owner].saturating_sub(level)).sum::<u32>();
    let level = (0..u32::BITS)
        .rev()
        .fold(0, |level, bit| if freed(level | 1 << bit) >= wanted { level | 1 << bit } else { level });
    // What becomes free is for the other namespace.
    let growth = if is_between { wanted / 2 / owners.len() as u32 } else { size };
    owners.iter().map(|owner| (*owner, level.min(entries[owner] + growth).max(1))).collect()
}

#[cfg(test)]
mod tests;
