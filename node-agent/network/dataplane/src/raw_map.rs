//! Reads the entries of any map as bytes.

use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};

use aya_obj::generated::bpf_map_type::{
    self, BPF_MAP_TYPE_ARRAY, BPF_MAP_TYPE_HASH, BPF_MAP_TYPE_LRU_HASH, BPF_MAP_TYPE_LRU_PERCPU_HASH,
    BPF_MAP_TYPE_PERCPU_ARRAY, BPF_MAP_TYPE_PERCPU_HASH,
};

use skep_abi::{Plain, bytes_of};

use crate::error::{Error, Result};
use crate::pins::syscall;
use crate::sys::MapDef;
use crate::{batch, sys};

/// Types with a value per CPU.
const PER_CPU: &[bpf_map_type] =
    &[BPF_MAP_TYPE_PERCPU_HASH, BPF_MAP_TYPE_LRU_PERCPU_HASH, BPF_MAP_TYPE_PERCPU_ARRAY];

/// Types that support batches.
const BATCHED: &[bpf_map_type] = &[
    BPF_MAP_TYPE_ARRAY,
    BPF_MAP_TYPE_HASH,
    BPF_MAP_TYPE_LRU_HASH,
    BPF_MAP_TYPE_PERCPU_HASH,
    BPF_MAP_TYPE_LRU_PERCPU_HASH,
];

/// An open map.
pub(crate) struct RawMap {
    name: &'static str,
    map: OwnedFd,
    def: MapDef,
    values: usize,
}

impl RawMap {
    /// Reads the map's definition from the kernel.
    pub(crate) fn new(name: &'static str, map: OwnedFd) -> Result<Self> {
        let def = sys::map_def(map.as_fd()).map_err(syscall("BPF_OBJ_GET_INFO_BY_FD", name))?;
        let is_per_cpu = PER_CPU.iter().any(|kind| *kind as u32 == def.kind);
        let values = if is_per_cpu {
            aya::util::nr_cpus().map_err(|(path, source)| Error::File {
                action: "cannot read",
                path: path.into(),
                source,
            })?
        } else {
            1
        };
        Ok(Self { name, map, def, values })
    }

    /// Its name.
    pub(crate) const fn name(&self) -> &'static str {
        self.name
    }

    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.map.as_fd()
    }

    /// Type and sizes.
    pub(crate) const fn def(&self) -> &MapDef {
        &self.def
    }

    /// Number of values per entry: one, or one per CPU.
    pub(crate) const fn values(&self) -> usize {
        self.values
    }

    /// Size of an entry's value as the kernel returns it: per-CPU values are aligned to eight bytes.
    pub(crate) const fn width(&self) -> usize {
        let size = self.def.value_size as usize;
        if self.values == 1 { size } else { size.next_multiple_of(8) * self.values }
    }

    /// Whether it is a table. A ring buffer has neither keys nor values.
    const fn has_entries(&self) -> bool {
        self.def.key_size != 0
    }

    /// All entries.
    pub(crate) fn entries(&self) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        if !self.has_entries() {
            return Ok(Vec::new());
        }
        let mut all = Vec::new();
        self.walk(|keys, values| {
            let values = values.chunks_exact(self.width()).map(<[u8]>::to_vec);
            all.extend(keys.chunks_exact(self.def.key_size as usize).map(<[u8]>::to_vec).zip(values));
        })?;
        Ok(all)
    }

    /// Removes all entries of a hash map.
    pub(crate) fn clear(&self) -> Result<()> {
        for (key, _) in self.entries()? {
            sys::delete(self.fd(), &key).map_err(syscall("BPF_MAP_DELETE_ELEM", self.name))?;
        }
        Ok(())
    }

    /// Number of entries; for an array, of those that are not all zero.
    pub(crate) fn count(&self) -> Result<u64> {
        if !self.has_entries() {
            return Ok(0);
        }
        let mut count = 0;
        if !self.has_batches() {
            self.walk_keys(|_| {
                count += 1;
                Ok(())
            })?;
            return Ok(count);
        }
        let is_array = self.def.kind == BPF_MAP_TYPE_ARRAY as u32;
        let counts = |value: &&[u8]| !is_array || value.iter().any(|byte| *byte != 0);
        self.walk(|_, values| count += values.chunks_exact(self.width()).filter(counts).count() as u64)?;
        Ok(count)
    }

    fn has_batches(&self) -> bool {
        BATCHED.iter().any(|kind| *kind as u32 == self.def.kind)
    }

    /// Calls a function for all keys and values, in batches.
    fn walk(&self, mut take: impl FnMut(&[u8], &[u8])) -> Result<()> {
        let key_size = self.def.key_size as usize;
        if self.has_batches() {
            let mut at = None;
            loop {
                let (keys, values, next) = batch::raw(self.fd(), at, batch::SIZE, key_size, self.width())
                    .map_err(syscall("BPF_MAP_LOOKUP_BATCH", self.name))?;
                take(&keys, &values);
                if next.is_none() {
                    return Ok(());
                }
                at = next;
            }
        }
        self.walk_keys(|key| {
            let value = sys::lookup(self.fd(), key, self.width())
                .map_err(syscall("BPF_MAP_LOOKUP_ELEM", self.name))?;
            if let Some(value) = value {
                take(key, &value);
            }
            Ok(())
        })
    }

    /// Calls a function for all keys, one by one.
    fn walk_keys(&self, mut take: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        let mut key: Option<Vec<u8>> = None;
        // If a key is removed meanwhile, the kernel starts from the beginning, so the number of steps is limited.
        for _ in 0..u64::from(self.def.max_entries) * 2 {
            let next = sys::next_key(self.fd(), key.as_deref(), self.def.key_size as usize)
                .map_err(syscall("BPF_MAP_GET_NEXT_KEY", self.name))?;
            let Some(next) = next else { break };
            take(&next)?;
            key = Some(next);
        }
        Ok(())
    }
}

/// The value of a key in a map of this name.
pub(crate) fn get<K: Plain, V: Plain>(map: BorrowedFd<'_>, name: &str, key: &K) -> Result<Option<V>> {
    let found =
        sys::lookup(map, bytes_of(key), size_of::<V>()).map_err(syscall("BPF_MAP_LOOKUP_ELEM", name))?;
    Ok(found.map(|bytes| batch::read(&bytes)))
}

/// Removes an entry; false if it is missing.
pub(crate) fn remove<K: Plain>(map: BorrowedFd<'_>, name: &str, key: &K) -> Result<bool> {
    sys::delete(map, bytes_of(key)).map_err(syscall("BPF_MAP_DELETE_ELEM", name))
}

/// Removes an entry that was read some time ago, unless programs have used or replaced it since.
pub(crate) fn remove_unchanged<K: Plain, V: Plain>(
    map: BorrowedFd<'_>,
    name: &str,
    key: &K,
    value: &V,
) -> Result<bool> {
    let is_same = get::<K, V>(map, name, key)?.is_some_and(|fresh| bytes_of(&fresh) == bytes_of(value));
    Ok(is_same && remove(map, name, key)?)
}

/// Adds an entry, unless its key exists or the map is full.
pub(crate) fn add<K: Plain, V: Plain>(map: BorrowedFd<'_>, name: &str, key: &K, value: &V) -> Result<()> {
    const NO_EXIST: u64 = 1;
    match sys::update(map, bytes_of(key), bytes_of(value), NO_EXIST) {
        Err(error) if matches!(error.raw_os_error(), Some(libc::EEXIST | libc::E2BIG)) => Ok(()),
        result => result.map_err(syscall("BPF_MAP_UPDATE_ELEM", name)),
    }
}
