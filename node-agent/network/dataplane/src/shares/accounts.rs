//! The maps `USAGE` and `ALLOWANCES`.

use std::collections::BTreeMap;
use std::os::fd::AsFd as _;

use aya::maps::{HashMap, Map, MapData, MapError};
use skep_abi::{Account, Allowance, Owner, Shared, Usage};

use super::ledger::Books;
use crate::batch;
use crate::error::Result;
use crate::maps::{Raw, map_error, open, optional, removed};
use crate::pins::{Pins, open_pin, syscall};
use crate::sys;

/// The accounts of all tables.
pub(crate) struct Accounts<'a> {
    pins: &'a Pins,
    usage: HashMap<MapData, Raw<Account>, Raw<Usage>>,
    allowances: HashMap<MapData, Raw<Account>, Raw<Allowance>>,
}

/// The account of an owner, or of the whole table.
fn account(table: Shared, owner: Option<Owner>) -> Account {
    owner.map_or(Account::of(table, Owner::NODE).whole(), |owner| Account::of(table, owner))
}

impl<'a> Accounts<'a> {
    pub(crate) fn open(pins: &'a Pins) -> Result<Self> {
        Ok(Self {
            pins,
            usage: open!(pins, "USAGE", HashMap),
            allowances: open!(pins, "ALLOWANCES", HashMap),
        })
    }

    /// Tells the programs the sizes of the pinned tables.
    pub(crate) fn prepare(&mut self) -> Result<()> {
        for table in Shared::ALL {
            let Some(map) = open_pin(&self.pins.map(table.map()))? else { continue };
            let def = sys::map_def(map.as_fd()).map_err(syscall("BPF_OBJ_GET_INFO_BY_FD", table.map()))?;
            self.set(table, None, Allowance { limit: def.max_entries, ..self.allowance(table, None)? })?;
        }
        Ok(())
    }

    fn allowance(&self, table: Shared, owner: Option<Owner>) -> Result<Allowance> {
        let found = optional("ALLOWANCES", self.allowances.get(&Raw(account(table, owner)), 0))?;
        Ok(found.map(|found| found.0).unwrap_or_default())
    }

    pub(super) fn set(&mut self, table: Shared, owner: Option<Owner>, allowance: Allowance) -> Result<()> {
        match self.allowances.insert(Raw(account(table, owner)), Raw(allowance), 0) {
            // Like the programs, go on without that account. Those of whole tables are the oldest.
            Err(MapError::SyscallError(error)) if error.io_error.raw_os_error() == Some(libc::E2BIG) => {
                Ok(())
            }
            result => result.map_err(map_error("ALLOWANCES")),
        }
    }

    /// The number of entries of a table, and its size.
    pub(super) fn fill_level(&self, table: Shared) -> Result<(u32, u32)> {
        let usage = optional("USAGE", self.usage.get(&Raw(account(table, None)), 0))?;
        let Allowance { removed, limit } = self.allowance(table, None)?;
        Ok((usage.map(|usage| usage.0).unwrap_or_default().entries(removed), limit))
    }

    /// Counts entries that the agent has removed.
    pub(crate) fn count_removed(&mut self, table: Shared, by_owner: &BTreeMap<Owner, u32>) -> Result<()> {
        let owners = by_owner.iter().map(|(owner, count)| (Some(*owner), *count));
        for (owner, count) in [(None, by_owner.values().sum())].into_iter().chain(owners) {
            if count != 0 {
                let found = self.allowance(table, owner)?;
                self.set(table, owner, Allowance { removed: found.removed.wrapping_add(count), ..found })?;
            }
        }
        Ok(())
    }

    /// Removes the account of an owner.
    pub(super) fn close(&mut self, table: Shared, owner: Owner) -> Result<()> {
        let key = Raw(Account::of(table, owner));
        removed("USAGE", self.usage.remove(&key))?;
        removed("ALLOWANCES", self.allowances.remove(&key)).map(drop)
    }

    /// All accounts of a table.
    pub(super) fn books(&self, table: Shared) -> Result<Books> {
        let mut books = Books::default();
        batch::for_each::<Account, Usage>(self.pins, "USAGE", |account, usage| {
            if account.is_in(table) {
                books.of(account.owner()).usage = *usage;
            }
        })?;
        batch::for_each::<Account, Allowance>(self.pins, "ALLOWANCES", |account, allowance| {
            if account.is_in(table) {
                books.of(account.owner()).allowance = *allowance;
            }
        })?;
        Ok(books)
    }
}
