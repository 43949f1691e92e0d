//! Who talks to whom: the connections that the programs count by client and server.

use std::collections::BTreeSet;
use std::net::IpAddr;

use aya::maps::{HashMap, Map, MapData};
use skep_abi::{Addr, Edge, EdgeKey};

use crate::batch;
use crate::error::{Error, Result};
use crate::maps::{Raw, map_error, open, optional, removed};
use crate::pins::Pins;

fn open_edges(pins: &Pins) -> Result<HashMap<MapData, Raw<EdgeKey>, Raw<Edge>>> {
    Ok(open!(pins, "EDGES", HashMap))
}

/// Inserts the all-zero edge, in which the programs count what does not fit into the map. Call it before they run.
pub(crate) fn prepare(pins: &Pins) -> Result<()> {
    let (mut edges, others) = (open_edges(pins)?, Raw(EdgeKey::default()));
    if optional("EDGES", edges.get(&others, 0))?.is_none() {
        edges.insert(others, Raw(Edge::default()), 0).map_err(map_error("EDGES"))?;
    }
    Ok(())
}

/// The entries of `EDGES` or `DATAGRAMS`.
pub(crate) fn read(pins: &Pins, map: &'static str) -> Result<Vec<(EdgeKey, Edge)>> {
    let mut edges = Vec::new();
    batch::for_each::<EdgeKey, Edge>(pins, map, |key, edge| {
        // Only the all-zero edge can be unused.
        if *edge != Edge::default() {
            edges.push((*key, *edge));
        }
    })?;
    Ok(edges)
}

/// See [`crate::Dataplane::forget_edges`].
pub(crate) fn forget(pins: &Pins, keys: &[EdgeKey]) -> Result<()> {
    let (mut edges, mut datagrams) = (open_edges(pins)?, open!(pins, "DATAGRAMS", HashMap));
    for key in keys.iter().filter(|key| **key != EdgeKey::default()) {
        let (name, map) =
            if key.is_of_datagrams() { ("DATAGRAMS", &mut datagrams) } else { ("EDGES", &mut edges) };
        removed(name, map.remove(&Raw(*key)))?;
    }
    Ok(())
}

/// See [`crate::Dataplane::sync_nodes`].
pub(crate) fn sync_nodes(pins: &Pins, addresses: &BTreeSet<IpAddr>) -> Result<usize> {
    let desired: BTreeSet<Addr> = addresses.iter().map(|ip| Addr::from(*ip)).collect();
    let mut known = BTreeSet::new();
    batch::for_each::<Addr, u32>(pins, "NODES", |addr, _| {
        known.insert(*addr);
    })?;
    let mut nodes: HashMap<MapData, Raw<Addr>, u32> = open!(pins, "NODES", HashMap);
    for addr in known.difference(&desired) {
        removed("NODES", nodes.remove(&Raw(*addr)))?;
    }
    for addr in desired.difference(&known) {
        let inserted = nodes.insert(Raw(*addr), 0_u32, 0).map_err(map_error("NODES"));
        inserted.map_err(|error| if error.is_full() { Error::TooManyNodes } else { error })?;
    }
    Ok(known.symmetric_difference(&desired).count())
}
