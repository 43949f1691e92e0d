//! Reads and writes the conntrack table in tests.
#![allow(unsafe_code)] // types of maps for the loader library

use aya::Pod;
use aya::maps::{HashMap, Map, MapData};
use skep_abi::{CtEntry, CtKey};

use super::Sandbox;

#[derive(Clone, Copy)]
#[repr(transparent)]
pub struct Key(pub CtKey);
#[derive(Clone, Copy)]
#[repr(transparent)]
pub struct Entry(pub CtEntry);
// SAFETY: plain bytes without padding, as required by `skep_abi::Plain`.
unsafe impl Pod for Key {}
// SAFETY: as above.
unsafe impl Pod for Entry {}

pub type Table = HashMap<MapData, Key, Entry>;

/// The conntrack table of a sandbox's node.
pub fn connections(sandbox: &Sandbox) -> Table {
    Map::HashMap(MapData::from_pin(sandbox.map("CONNTRACK")).unwrap()).try_into().unwrap()
}

/// Makes all connections older by this many seconds.
pub fn age(sandbox: &Sandbox, seconds: u32) {
    let mut table = connections(sandbox);
    for (key, Entry(mut entry)) in table.iter().collect::<Result<Vec<_>, _>>().unwrap() {
        entry.last_seen -= seconds;
        // TCP has a sequence number there.
        entry.created -= if key.0.proto == skep_abi::proto::TCP { 0 } else { seconds };
        table.insert(key, Entry(entry), 0).unwrap();
    }
}
