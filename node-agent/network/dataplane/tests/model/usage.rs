//! Compares what the programs have counted with the entries of a table.

use std::collections::BTreeMap;

use aya::maps::{HashMap, Map, MapData};
use skep_abi::Shared;

use crate::common::Sandbox;

/// How `USAGE` differs from a table whose entries have these owners, if the agent has removed none.
pub fn difference(sandbox: &Sandbox, table: Shared, owners: impl Iterator<Item = u16>) -> Option<String> {
    const WHOLE: u32 = 1 << 16;
    let mut entries = BTreeMap::new();
    for account in owners.flat_map(|owner| [u32::from(owner), WHOLE]) {
        *entries.entry(account).or_insert(0) += 1;
    }
    let usage = Map::HashMap(MapData::from_pin(sandbox.map("USAGE")).unwrap());
    let usage: HashMap<_, u32, [u32; 4]> = usage.try_into().unwrap();
    let counted: BTreeMap<u32, i64> = (usage.iter().map(Result::unwrap))
        .filter(|(account, [added, deleted, ..])| account >> 24 == table as u32 && added != deleted)
        .map(|(account, [added, deleted, ..])| (account & 0xff_ffff, i64::from(added) - i64::from(deleted)))
        .collect();
    (counted != entries)
        .then(|| format!("USAGE has {counted:?} by owner, but {} has {entries:?}", table.map()))
}
