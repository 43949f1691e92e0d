//! A pinned table as its [`Cleaner`](crate::cleaner::Cleaner) sees it.

use std::collections::BTreeMap;
use std::os::fd::{AsFd as _, OwnedFd};
use std::time::Duration;

use skep_abi::{Affinity, CtEntry, KeptFlow, Shared, SocketPeer};

use super::kinds::Entry;
use super::ledger::Ledger;
use super::{Accounts, Names};
use crate::batch::{self, Cursor};
use crate::cleaner::{Cleaned, Table};
use crate::conntrack::monotonic;
use crate::error::Result;
use crate::expiry::Removal;
use crate::pins::{Pins, syscall};
use crate::sys;

pub(super) struct Pinned<'a, 'p> {
    table: Shared,
    map: OwnedFd,
    accounts: &'a mut Accounts<'p>,
    ledger: &'a mut Ledger,
    names: &'a Names<'a>,
}

impl<'a, 'p> Pinned<'a, 'p> {
    pub(super) fn open(
        pins: &Pins,
        table: Shared,
        accounts: &'a mut Accounts<'p>,
        ledger: &'a mut Ledger,
        names: &'a Names<'a>,
    ) -> Result<Self> {
        let map = sys::obj_get(&pins.map(table.map())).map_err(syscall("BPF_OBJ_GET", table.map()))?;
        Ok(Self { table, map, accounts, ledger, names })
    }

    fn clean_as<E: Entry>(&mut self, first: Option<Cursor>, now: u32, removal: Removal) -> Result<Cleaned> {
        let (found, next) = batch::next::<E::Key, E>(self.map.as_fd(), first, batch::SIZE)
            .map_err(syscall("BPF_MAP_LOOKUP_BATCH", self.table.map()))?;
        let mut by_owner = BTreeMap::new();
        for (key, entry) in &found {
            let seen = entry.seen(key, now);
            let removal = self.ledger.removal(seen.owner, removal);
            let removed = entry.remove_if_due(self.map.as_fd(), key, now, removal)?;
            self.ledger.note(&seen, removal, removed);
            *by_owner.entry(seen.owner).or_default() += removed;
        }
        self.accounts.count_removed(self.table, &by_owner)?;
        Ok(Cleaned { checked: found.len(), removed: by_owner.values().sum::<u32>() as usize, next })
    }

    /// Corrects the accounts after a pass, and sets the limits of owners.
    fn settle(&mut self, now: u32) -> Result<()> {
        let settled = self.ledger.settle(self.accounts.books(self.table)?, now, |owners| {
            let names = self.names.of(owners)?;
            Result::<_>::Ok(
                names
                    .iter()
                    .filter_map(|(owner, name)| Some((*owner, name.namespace()?.to_owned())))
                    .collect(),
            )
        })?;
        for owner in settled.unused {
            self.accounts.close(self.table, owner)?;
        }
        settled.allowances.into_iter().try_for_each(|(owner, it)| self.accounts.set(self.table, owner, it))
    }
}

impl Table for Pinned<'_, '_> {
    fn fill_level(&self) -> Result<(u32, u32)> {
        self.accounts.fill_level(self.table)
    }

    fn now(&self) -> Result<Duration> {
        monotonic()
    }

    fn clean(&mut self, first: Option<Cursor>, now: u32, removal: Removal) -> Result<Cleaned> {
        if first.is_none() {
            let books = self.accounts.books(self.table)?;
            let has_pods = books.owners.keys().any(|owner| owner.is_pod());
            let pods = if has_pods { self.names.pods()? } else { BTreeMap::new() };
            self.ledger.begin(books, |owner| owner.is_pod() && !pods.contains_key(&owner));
        }
        let cleaned = match self.table {
            Shared::Connections => self.clean_as::<CtEntry>(first, now, removal),
            Shared::Flows => self.clean_as::<KeptFlow>(first, now, removal),
            Shared::Affinities => self.clean_as::<Affinity>(first, now, removal),
            Shared::Sockets => self.clean_as::<SocketPeer>(first, now, removal),
        }?;
        if cleaned.next.is_none() {
            self.settle(now)?;
        }
        Ok(cleaned)
    }
}
