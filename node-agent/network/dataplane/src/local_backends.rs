//! The backends that are pods of this node, by Service, address and port: the programs accept direct server return only for these.

use std::collections::BTreeMap;

use aya::maps::{HashMap, Map, MapData};
use skep_abi::Backend;
use skep_abi::service::backend_flags;

use crate::batch;
use crate::error::Result;
use crate::maps::{Maps, Raw, map_error, open, removed};
use crate::pins::Pins;
use crate::tables::{Tables, Write};

const NAME: &str = "LOCAL_BACKENDS";

/// The map, and a copy of its entries.
pub(crate) struct LocalBackends {
    map: HashMap<MapData, Raw<Backend>, u32>,
    known: BTreeMap<Backend, u32>,
}

impl std::fmt::Debug for LocalBackends {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LocalBackends")
    }
}

fn key(backend: &Backend) -> Backend {
    Backend::local_key(backend.addr, backend.port, backend.service)
}

impl LocalBackends {
    /// Opens the map, and updates it to the backends that an earlier agent has written.
    pub(crate) fn open(pins: &Pins, maps: &Maps, tables: &Tables) -> Result<Self> {
        let mut this = Self { map: open!(pins, "LOCAL_BACKENDS", HashMap), known: BTreeMap::new() };
        batch::for_each::<Backend, u32>(pins, NAME, |key, id| {
            this.known.insert(*key, *id);
        })?;
        for (found, id) in this.known.clone() {
            if tables.backends.get(&id).map(key) != Some(found) {
                this.remove(&found)?;
            }
        }
        tables.backends.iter().try_for_each(|(id, backend)| this.put(maps, *id, backend))?;
        Ok(this)
    }

    /// Follows a write to the Service maps, whose entries before it are `tables`.
    pub(crate) fn apply(&mut self, maps: &Maps, tables: &Tables, write: &Write) -> Result<()> {
        match write {
            Write::PutBackend(id, backend) => self.put(maps, *id, backend),
            Write::DeleteBackend(id) => match tables.backends.get(id).map(key) {
                Some(key) if self.known.get(&key) == Some(id) => self.remove(&key),
                _ => Ok(()),
            },
            _ => Ok(()),
        }
    }

    fn put(&mut self, maps: &Maps, id: u32, backend: &Backend) -> Result<()> {
        let key = key(backend);
        if self.known.get(&key) == Some(&id) {
            return Ok(());
        }
        // EndpointSlices that people write need not name the node.
        if backend.flags & backend_flags::LOCAL != 0 || maps.endpoint(backend.addr)?.is_some() {
            self.map.insert(Raw(key), id, 0).map_err(map_error(NAME))?;
            self.known.insert(key, id);
        }
        Ok(())
    }

    fn remove(&mut self, key: &Backend) -> Result<()> {
        removed(NAME, self.map.remove(&Raw(*key)))?;
        self.known.remove(key);
        Ok(())
    }
}
