//! The tables that traffic fills, and the shares of their owners ([`skep_abi::share`]).

mod accounts;
mod kinds;
mod ledger;
mod names;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_abi::{Owner, Shared};

pub(crate) use accounts::Accounts;
pub(crate) use names::Names;
pub use names::OwnerName;

use crate::cleaner::{Cleaner, ConntrackCleanup};
use crate::conntrack::monotonic;
use crate::error::Result;
use crate::pins::Pins;
use ledger::Ledger;
use table::Pinned;

/// What an owner has lacked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lack {
    /// Room for a new entry of a table.
    Room(Shared),
    /// Room for its present entries: the idlest were removed, because smaller owners needed it.
    Evicted(Shared),
    /// A port for SNAT to some destination.
    Port,
}

/// An owner that has reached a limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Excess {
    /// What it has lacked.
    pub lack: Lack,
    /// Who it is.
    pub owner: OwnerName,
    /// How often that has happened. The number changes with each time, and begins anew when the owner has had no entries for a while.
    pub times: u32,
    /// Who has the most entries of the table, if that is another one.
    pub largest: Option<OwnerName>,
}

/// Removes entries from all tables.
#[derive(Debug, Default)]
pub(crate) struct Cleaners([(Cleaner, Ledger); Shared::ALL.len()]);

impl Cleaners {
    /// See [`crate::Dataplane::remove_expired_connections`].
    pub(crate) fn run(&mut self, pins: &Pins, names: &Names<'_>) -> Result<ConntrackCleanup> {
        let (mut accounts, now) = (Accounts::open(pins)?, monotonic()?);
        let mut due = Vec::new();
        for (table, (cleaner, _)) in Shared::ALL.into_iter().zip(&self.0) {
            let (entries, size) = accounts.fill_level(table)?;
            due.push(cleaner.is_due(now, entries, size));
        }
        let mut sum = ConntrackCleanup::default();
        for (table, (cleaner, ledger)) in Shared::ALL.into_iter().zip(&mut self.0) {
            if due[table as usize] || !due.contains(&true) {
                let done = cleaner.run(&mut Pinned::open(pins, table, &mut accounts, ledger, names)?)?;
                (sum.checked, sum.removed) = (sum.checked + done.checked, sum.removed + done.removed);
            }
        }
        let now = monotonic()?;
        let pause = self.0.iter().map(|(cleaner, _)| cleaner.pause(now)).min().unwrap_or_default();
        Ok(ConntrackCleanup { pause, look: Some(self.look(pins)?.unwrap_or_default()), ..sum })
    }

    /// See [`crate::Dataplane::look_at_connections`].
    pub(crate) fn look(&self, pins: &Pins) -> Result<Option<Duration>> {
        let (accounts, mut shortest) = (Accounts::open(pins)?, Some(Duration::MAX));
        for (table, (cleaner, _)) in Shared::ALL.into_iter().zip(&self.0) {
            let (entries, size) = accounts.fill_level(table)?;
            shortest = shortest.min(cleaner.look(entries, size));
        }
        Ok(shortest)
    }

    /// See [`crate::Dataplane::excesses`].
    pub(crate) fn excesses(&self, pins: &Pins, names: &Names<'_>) -> Result<Vec<Excess>> {
        let (accounts, mut found) = (Accounts::open(pins)?, Vec::new());
        for (table, (_, ledger)) in Shared::ALL.into_iter().zip(&self.0) {
            let books = accounts.books(table)?;
            let largest = books.owners.iter().max_by_key(|(_, book)| book.entries()).map(|(owner, _)| *owner);
            for (owner, book) in &books.owners {
                let largest = largest.filter(|largest| largest != owner);
                found.push((Lack::Room(table), *owner, book.usage.refused, largest));
                found.push((Lack::Port, *owner, book.usage.without_port, None));
            }
            found.extend(ledger.evicted().map(|(owner, times)| (Lack::Evicted(table), owner, times, None)));
        }
        found.retain(|(_, _, times, _)| *times != 0);
        let owners: BTreeSet<Owner> = found.iter().flat_map(|it| [Some(it.1), it.3]).flatten().collect();
        let names: BTreeMap<Owner, OwnerName> = names.of(&owners)?;
        let name = |owner| names.get(&owner).cloned().unwrap_or(OwnerName::Gone);
        // The ports of a Service are several owners.
        let mut by_name = BTreeMap::new();
        for (lack, owner, times, largest) in found {
            let Some(owner) = names.get(&owner).cloned().filter(|name| *name != OwnerName::Gone) else {
                continue;
            };
            let largest = largest.map(name).filter(|largest| *largest != owner);
            let sum =
                by_name.entry((lack, owner.clone())).or_insert(Excess { lack, owner, times: 0, largest });
            sum.times = sum.times.wrapping_add(times);
        }
        Ok(by_name.into_values().collect())
    }
}
