//! The entries of `SERVICES` for addresses that have front ends, see [`ServiceKey::of_address`]. They are not part of
//! [`Tables`]: they follow from the front ends.
//!
//! An address with an entry refuses connections to ports without a front end. So the entry is written when an update is
//! complete: clients of a new Service wait until all of its ports are known.

use std::collections::BTreeSet;

use skep_abi::{Addr, Service, ServiceKey};

use crate::batch;
use crate::error::Result;
use crate::maps::Maps;
use crate::pins::Pins;
use crate::tables::{Tables, Write};

/// Addresses that have front ends, but no entry yet.
#[derive(Debug, Default)]
pub(crate) struct NewAddresses(BTreeSet<Addr>);

impl NewAddresses {
    /// Compares the entries with `tables`, the front ends in the map, because an agent may have been killed between
    /// their updates. Removes entries of other addresses.
    pub(crate) fn find(pins: &Pins, maps: &mut Maps, tables: &Tables) -> Result<Self> {
        let mut known = BTreeSet::new();
        batch::for_each::<ServiceKey, Service>(pins, "SERVICES", |key, _| {
            if *key == ServiceKey::of_address(key.addr) {
                known.insert(key.addr);
            }
        })?;
        let desired: BTreeSet<Addr> = tables.services.keys().map(|key| key.addr).collect();
        for addr in known.difference(&desired) {
            maps.set_service_address(*addr, false)?;
        }
        Ok(Self(desired.difference(&known).copied().collect()))
    }

    /// Records a write that was applied to the map; `before` are the front ends before it. Returns an address that has
    /// lost its last one, and whose entry must be removed.
    pub(crate) fn record(&mut self, before: &Tables, write: &Write) -> Option<Addr> {
        match write {
            Write::PutService(key, _) if before.front_ends_at(key.addr) == 0 => {
                self.0.insert(key.addr);
                None
            }
            Write::DeleteService(key)
                if before.front_ends_at(key.addr) == 1 && before.services.contains_key(key) =>
            {
                (!self.0.remove(&key.addr)).then_some(key.addr)
            }
            _ => None,
        }
    }

    /// Writes the entries. After an error, the next call continues.
    pub(crate) fn write(&mut self, maps: &mut Maps) -> Result<()> {
        while let Some(addr) = self.0.first().copied() {
            maps.set_service_address(addr, true)?;
            self.0.remove(&addr);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    #[test]
    fn address_has_an_entry_while_it_has_front_ends() {
        let key = |last: u8, port: u16| {
            ServiceKey::new(Addr::from(Ipv4Addr::new(10, 96, 0, last)), port.to_be(), skep_abi::proto::TCP)
        };
        let put = |last, port| Write::PutService(key(last, port), Service::default());
        let remove = |last, port| Write::DeleteService(key(last, port));
        let [one, two] = [1, 2].map(|last| key(last, 0).addr);
        let (mut tables, mut new) = (Tables::default(), NewAddresses::default());
        let mut removed = |new: &mut NewAddresses, writes: &[Write]| -> Vec<Addr> {
            let record = |write: &Write| {
                let unused = new.record(&tables, write);
                tables.apply(write);
                unused
            };
            writes.iter().filter_map(record).collect()
        };
        assert_eq!(removed(&mut new, &[put(1, 80), put(1, 80), put(1, 443), put(2, 80)]), []);
        assert_eq!(new.0, BTreeSet::from([one, two]));
        new.0.remove(&one); // its entry is written
        assert_eq!(removed(&mut new, &[remove(1, 80), remove(1, 80), Write::DeleteBackend(7)]), []);
        assert_eq!(removed(&mut new, &[remove(2, 80), remove(1, 443)]), [one], "the other one has no entry");
        assert_eq!(removed(&mut new, &[put(1, 81)]), []);
        assert_eq!(new.0, BTreeSet::from([one]));
    }
}
