//! Checkpoints: the live keys at one revision, stored in a sled database and updated incrementally.
//!
//! A version is stored under `key ++ revision` (8 bytes, big-endian), so that a new checkpoint overwrites no data of the previous
//! one. The file `current` holds the checkpoint's revision; later versions were left by an unfinished checkpoint and are ignored, and
//! a key's latest version up to it is valid. Superseded versions are removed only after `current` is durable.

mod current;
pub(crate) mod earlier;

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::ErrorKind,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use skep_base::file::sync_directory;

pub(crate) use self::current::Current;
use crate::{
    cipher::{CipherError, cipher_error},
    codec::{self, Reader, Values},
    error::StoreError,
    files::{io_error, replace_file},
    image::View,
    mvcc::{Dirty, Fingerprint, Machine},
    requests::Requests,
    shared::{Shared, State},
    types::{KeyValue, Revision, StoredMembership},
};

const TOMBSTONE: u8 = 0;
const VALUE: u8 = 1;
/// A database larger than this and than [`REWRITE_FACTOR`] times its live data is rewritten.
const REWRITE_MIN_BYTES: u64 = 8 << 20;
const REWRITE_FACTOR: u64 = 3;
/// Attempts to open a database that is still being closed, and the delay between them: ten seconds in total.
const LOCK_TRIES: u32 = 1000;
const LOCK_PAUSE: Duration = Duration::from_millis(10);

fn stored_key(key: &[u8], revision: Revision) -> Vec<u8> {
    [key, &revision.to_be_bytes()].concat()
}

fn split_key(stored: &[u8]) -> Option<(&[u8], Revision)> {
    let (key, revision) = stored.split_last_chunk::<8>()?;
    Some((key, Revision::from_be_bytes(*revision)))
}

fn stored_value(kv: &KeyValue, values: &Values) -> Result<Vec<u8>, CipherError> {
    let mut out = Vec::with_capacity(9 + kv.value.len());
    out.push(VALUE);
    codec::put_u64(&mut out, kv.create_revision);
    values.encode(&kv.key, &kv.value, &mut out)?;
    Ok(out)
}

/// Rounds in which the deferred work of a closed database is done; each does up to 500 pieces.
const FLUSHES: usize = 256;

/// The state for a checkpoint.
#[derive(Debug)]
struct Chosen {
    view: View,
    dirty: Dirty,
    live_bytes: u64,
}

impl Chosen {
    fn now(shared: &Arc<Shared>) -> Chosen {
        let (view, (dirty, live_bytes)) =
            View::with(shared, |machine| (machine.take_dirty(), machine.live_bytes()));
        Chosen { view, dirty, live_bytes }
    }
}

/// The checkpoint directory. Every method blocks on the disk.
#[derive(Debug)]
pub(crate) struct Checkpoints {
    dir: PathBuf,
    cache_bytes: u64,
    /// Encoding of the values in the next checkpoint.
    values: Values,
    current: Option<Current>,
    /// The state for the next checkpoint, if it was chosen in advance.
    chosen: Option<Chosen>,
    db: Option<sled::Db>,
    /// Superseded versions, to be removed with the next checkpoint.
    stale: Vec<Vec<u8>>,
    /// Tombstones whose superseded versions were removed, to be removed with the next checkpoint; they must stay until those removals
    /// are durable, or the key would reappear.
    tombstones: Vec<Vec<u8>>,
    /// The database has versions beyond `current`, from an interrupted checkpoint.
    unfinished: bool,
    /// The last checkpoint failed. The state of its database is unknown, so the next one creates a new database.
    failed: bool,
    /// Generation of the next database; never reused, even after a failure.
    next_generation: u64,
    /// The directory may belong to another store by now.
    closed: bool,
}

impl Checkpoints {
    /// Restores the state from the checkpoint in `dir`, if there is one.
    pub(crate) fn open(
        dir: &Path,
        cache_bytes: u64,
        history_limit: usize,
        values: &Values,
    ) -> Result<(Checkpoints, State), StoreError> {
        let path = dir.join("current");
        let corrupt = |what: String| StoreError::Corrupt { path: path.clone(), offset: 0, what };
        let Some(current) = Current::read(dir)? else {
            // A database that is there was not completed, and the next checkpoint removes it. If only the file `current` was lost, the log
            // begins later than this state, so the start fails and the database stays.
            let generation = Checkpoints::free_generation(dir)?;
            let checkpoints = Checkpoints::new(dir, cache_bytes, values, generation);
            let (machine, requests) = (Machine::new(history_limit), Requests::default());
            let membership = StoredMembership::default();
            return Ok((checkpoints, State { machine, requests, applied: None, membership }));
        };
        let mut checkpoints = Checkpoints::new(dir, cache_bytes, values, current.generation + 1);
        checkpoints.current = Some(current.clone());
        checkpoints.remove_other_generations()?;
        let db_path = checkpoints.db_path(current.generation);
        if !db_path.exists() {
            return Err(corrupt(format!("its database {} is missing", db_path.display())));
        }
        let Fingerprint { revision, compacted, .. } = current.fingerprint;
        let kvs = checkpoints.load(&current)?;
        // Closed until it is needed, so that an idle store does not have its cache.
        checkpoints.db = None;
        let machine = Machine::restore(history_limit, revision, compacted, kvs);
        if machine.fingerprint() != current.fingerprint {
            let what = format!(
                "the checkpoint was written with {:?}, but the database has {:?}",
                current.fingerprint,
                machine.fingerprint()
            );
            return Err(StoreError::Corrupt { path: db_path, offset: 0, what });
        }
        #[cfg(test)]
        let machine = {
            let mut machine = machine;
            if planted!(RevisionDecreases) {
                machine.forget_last_deletions();
            }
            machine
        };
        let Current { applied, membership, requests, last_changes, .. } = current;
        let machine = machine.with_last_changes(last_changes);
        Ok((checkpoints, State { machine, requests, applied, membership }))
    }

    /// A directory whose content is not used. The next checkpoint replaces it.
    pub(crate) fn new(dir: &Path, cache_bytes: u64, values: &Values, next_generation: u64) -> Checkpoints {
        Checkpoints {
            dir: dir.to_path_buf(),
            cache_bytes,
            values: values.clone(),
            current: None,
            chosen: None,
            db: None,
            stale: Vec::new(),
            tombstones: Vec::new(),
            unfinished: false,
            failed: false,
            next_generation,
            closed: false,
        }
    }

    /// The generation after all databases in a directory.
    pub(crate) fn free_generation(dir: &Path) -> Result<u64, StoreError> {
        let items = fs::read_dir(dir).map_err(|e| io_error("list", dir, &e))?;
        let generation = |item: fs::DirEntry| item.file_name().to_str()?.strip_prefix("db-")?.parse().ok();
        Ok(items.flatten().filter_map(generation).max().unwrap_or(0_u64).saturating_add(1))
    }

    /// The durable checkpoint.
    pub(crate) fn current(&self) -> Option<&Current> {
        self.current.as_ref()
    }

    fn db_path(&self, generation: u64) -> PathBuf {
        self.dir.join(format!("db-{generation}"))
    }

    fn db_error(&self, action: &'static str, generation: u64, error: &sled::Error) -> StoreError {
        let path = self.db_path(generation);
        match error {
            sled::Error::Io(e) if !matches!(e.kind(), ErrorKind::UnexpectedEof | ErrorKind::InvalidData) => {
                io_error(action, &path, e)
            }
            _ => {
                tracing::debug!(%error, action, "the database reports damage");
                StoreError::Corrupt { path, offset: 0, what: "the database cannot be read".into() }
            }
        }
    }

    /// Removes the databases that `current` does not name: they were left by an interrupted rewrite.
    fn remove_other_generations(&self) -> Result<(), StoreError> {
        let keep = self.current.as_ref().map(|current| format!("db-{}", current.generation));
        for item in fs::read_dir(&self.dir).map_err(|e| io_error("list", &self.dir, &e))? {
            let item = item.map_err(|e| io_error("list", &self.dir, &e))?;
            let name = item.file_name();
            let name = name.to_string_lossy();
            if name.starts_with("db-") && Some(name.as_ref()) != keep.as_deref() {
                fs::remove_dir_all(item.path()).map_err(|e| io_error("remove", &item.path(), &e))?;
            }
        }
        Ok(())
    }

    fn database(&mut self, generation: u64) -> Result<sled::Db, StoreError> {
        if let Some(db) = &self.db {
            return Ok(db.clone());
        }
        remove_unfinished_snapshots(&self.db_path(generation));
        let config = sled::Config::new()
            .path(self.db_path(generation))
            .cache_capacity(self.cache_bytes)
            .flush_every_ms(None);
        let mut tries = 0;
        let db = loop {
            match config.open() {
                Ok(db) => break db,
                // sled's threads keep the lock for a moment after the database was closed. No other process can hold it, because
                // the data directory is locked.
                Err(sled::Error::Io(e)) if tries < LOCK_TRIES && e.to_string().contains("acquire lock") => {
                    tries += 1;
                    std::thread::sleep(LOCK_PAUSE);
                }
                Err(e) => return Err(self.db_error("open", generation, &e)),
            }
        };
        self.db = Some(db.clone());
        Ok(db)
    }

    /// Reads the live keys of the checkpoint, in order, and finds the versions to be removed.
    fn load(&mut self, current: &Current) -> Result<Vec<KeyValue>, StoreError> {
        let generation = current.generation;
        let path = self.db_path(generation);
        let corrupt = |what: &str| StoreError::Corrupt { path: path.clone(), offset: 0, what: what.into() };
        let db = self.database(generation)?;
        let values = self.values.of_file(current.codec);
        let mut found: BTreeMap<Bytes, (Revision, Option<KeyValue>)> = BTreeMap::new();
        for item in db.iter() {
            let (stored, value) = item.map_err(|e| self.db_error("read", generation, &e))?;
            let (key, revision) = split_key(&stored).ok_or_else(|| corrupt("a key without revision"))?;
            if revision > current.fingerprint.revision {
                self.unfinished = true;
                continue;
            }
            let key = Bytes::copy_from_slice(key);
            let mut r = Reader(&value);
            let read = match r.u8().map_err(|e| corrupt(&e.to_string()))? {
                TOMBSTONE => None,
                VALUE => {
                    let read = r.u64().and_then(|create| Ok((create, values.decode(&key, r.0)?)));
                    let (create_revision, value) = read.map_err(|e| corrupt(&e.to_string()))?;
                    Some(KeyValue { key: key.clone(), value, create_revision, mod_revision: revision })
                }
                _ => return Err(corrupt("a value of unknown kind")),
            };
            // The revisions of a key are in ascending order.
            if let Some((old, was)) = found.insert(key.clone(), (revision, read)) {
                let list = if was.is_some() { &mut self.stale } else { &mut self.tombstones };
                list.push(stored_key(&key, old));
            }
        }
        let mut kvs = Vec::with_capacity(found.len());
        for (key, (revision, kv)) in found {
            match kv {
                Some(kv) => kvs.push(kv),
                None => self.tombstones.push(stored_key(&key, revision)),
            }
        }
        Ok(kvs)
    }

    /// Chooses the current state for the next checkpoint. The history from now on stays in memory until that is written.
    pub(crate) fn choose(&mut self, shared: &Arc<Shared>) {
        if !self.closed {
            self.chosen.get_or_insert_with(|| Chosen::now(shared));
        }
    }

    /// Writes a checkpoint of the chosen state, or else of the current one. If it fails, the previous one stays valid and the next one
    /// includes all changes.
    pub(crate) fn write(&mut self, shared: &Arc<Shared>) -> Result<(), StoreError> {
        if self.closed {
            return Err(StoreError::Closed);
        }
        let Chosen { view, dirty, live_bytes } = self.chosen.take().unwrap_or_else(|| Chosen::now(shared));
        // If most keys have changed, a new database takes less space, and less work.
        let factor = if 2 * dirty.len() as u64 > view.fingerprint.live { 1 } else { REWRITE_FACTOR };
        let rewrite = self.failed || self.needs_rewrite(live_bytes.saturating_mul(factor));
        // Reset on success, so that a panic counts as a failure.
        self.failed = true;
        let result = if rewrite { self.write_full(&view) } else { self.write_changes(&view, &dirty) };
        match &result {
            Ok(()) => self.failed = false,
            Err(_) => {
                self.db = None;
                shared.state.write().machine.return_dirty(dirty);
            }
        }
        result
    }

    /// Writes a checkpoint of a state that is unrelated to the previous one.
    pub(crate) fn replace(&mut self, shared: &Arc<Shared>) -> Result<(), StoreError> {
        if self.closed {
            return Err(StoreError::Closed);
        }
        self.chosen = None;
        // The log does not lead from the earlier state to this one. But without a valid checkpoint, there is no other until this one is
        // written.
        if self.is_valid() {
            earlier::remove(&self.dir)?;
        }
        let (view, _) = View::with(shared, Machine::take_dirty);
        self.failed = true;
        self.write_full(&view)?;
        self.failed = false;
        earlier::remove(&self.dir)
    }

    /// Whether the database certainly holds a checkpoint.
    fn is_valid(&self) -> bool {
        self.current.is_some() && !self.failed
    }

    /// Refuses further checkpoints, so that the directory can be opened again.
    pub(crate) fn close(&mut self) {
        self.db = None;
        self.chosen = None;
        self.closed = true;
    }

    /// Frees the database's cache until the next checkpoint. The seven threads for sled's I/O belong to the process and stay.
    pub(crate) fn close_database(&mut self) {
        self.db = None;
        // sled frees its pages and buffers during later operations, a few with each one.
        (0..FLUSHES).for_each(|_| sled::crossbeam_pin().flush());
    }

    fn needs_rewrite(&self, max_bytes: u64) -> bool {
        let Some(current) = &self.current else { return true };
        current.codec != self.values.codec()
            || dir_size(&self.db_path(current.generation)) > max_bytes.max(REWRITE_MIN_BYTES)
    }

    fn write_changes(&mut self, view: &View, dirty: &Dirty) -> Result<(), StoreError> {
        let Some(current) = self.current.clone() else { return self.write_full(view) };
        let generation = current.generation;
        let db = self.database(generation)?;
        let path = self.db_path(generation);
        let error =
            |e: sled::Error| StoreError::Io { action: "write", path: path.clone(), reason: e.to_string() };
        if self.unfinished {
            remove_beyond(&db, current.fingerprint.revision).map_err(error)?;
        }
        let mut stale = Vec::new();
        let mut tombstones = Vec::new();
        // In order, so that each page of the database is read once, and can leave its cache soon.
        for (key, on_disk) in dirty.iter().collect::<BTreeMap<_, _>>() {
            #[cfg(test)]
            if planted!(DeletionMissingInCheckpoint) && view.get(key)?.is_none() {
                continue;
            }
            match view.get(key)? {
                Some(kv) => {
                    let stored = stored_key(key, kv.mod_revision);
                    let value = stored_value(&kv, &self.values).map_err(|e| cipher_error(&path, &e))?;
                    db.insert(stored, value).map_err(error)?;
                }
                None if on_disk.is_some() => {
                    let stored = stored_key(key, view.revision());
                    db.insert(stored.as_slice(), &[TOMBSTONE]).map_err(error)?;
                    tombstones.push(stored);
                }
                None => {}
            }
            stale.extend(on_disk.map(|revision| stored_key(key, revision)));
        }
        db.flush().map_err(error)?;
        self.sync(generation)?;
        self.commit(view, generation)?;
        self.unfinished = false;
        // The new checkpoint is valid from here on. If the cleanup fails, the next one creates a new database.
        if self.stale.is_empty() {
            stale.append(&mut self.tombstones);
            self.tombstones = tombstones;
        } else {
            // Versions found when opening may still be on disk, so their tombstones stay until the next checkpoint.
            stale.append(&mut self.stale);
            self.tombstones.append(&mut tombstones);
        }
        for stored in stale {
            db.remove(stored).map_err(error)?;
        }
        // A loss of power can damage what is not on disk yet, and there may be no earlier state.
        db.flush().map_err(error)?;
        self.sync(generation)
    }

    /// Writes the whole state into a new database.
    fn write_full(&mut self, view: &View) -> Result<(), StoreError> {
        let generation = self.next_generation;
        self.next_generation += 1;
        self.db = None;
        if let Err(error) = self.fill(view, generation) {
            self.db = None;
            // Free the space, as the disk may be full; `current` does not name this database.
            let _ = fs::remove_dir_all(self.db_path(generation));
            return Err(error);
        }
        self.commit(view, generation)?;
        // While open, it keeps most of what was written in memory, and the next checkpoint needs little of that.
        self.db = None;
        self.unfinished = false;
        self.stale.clear();
        self.tombstones.clear();
        self.remove_other_generations()
    }

    fn fill(&mut self, view: &View, generation: u64) -> Result<(), StoreError> {
        let db = self.database(generation)?;
        // First the keys alone: a page that gets too many keys is divided and written again, with the values that it has.
        for has_values in [false, true] {
            let mut after: Option<Bytes> = None;
            loop {
                let kvs = view.walk(after.as_deref())?;
                let Some(last) = kvs.last() else { break };
                after = Some(last.key.clone());
                for kv in &kvs {
                    let stored = stored_key(&kv.key, kv.mod_revision);
                    let value = if has_values { stored_value(kv, &self.values) } else { Ok(Vec::new()) };
                    let value = value.map_err(|e| cipher_error(&self.db_path(generation), &e))?;
                    db.insert(stored, value).map_err(|e| self.db_error("write", generation, &e))?;
                }
            }
        }
        db.flush().map_err(|e| self.db_error("flush", generation, &e))?;
        self.sync(generation)
    }

    /// Syncs the database's files: sled's flush only writes to the page cache.
    fn sync(&self, generation: u64) -> Result<(), StoreError> {
        let path = self.db_path(generation);
        sync_tree(&path).and_then(|()| sync_directory(&self.dir)).map_err(|e| io_error("sync", &path, &e))
    }

    fn commit(&mut self, view: &View, generation: u64) -> Result<(), StoreError> {
        let current = Current {
            generation,
            codec: self.values.codec(),
            fingerprint: view.fingerprint,
            applied: view.applied,
            membership: view.membership.clone(),
            requests: view.requests.clone(),
            last_changes: view.last_changes.clone(),
        };
        let content = current.encode();
        #[cfg(test)]
        let content = current.encode_with_bugs(self.current.as_ref()).unwrap_or(content);
        replace_file(&self.dir.join("current"), &content)?;
        self.current = Some(current);
        Ok(())
    }
}

/// sled writes a file `snap.*.generating` when it opens a database. If that fails, as on a full disk, it takes the file for a complete one
/// the next time, and reports corruption.
fn remove_unfinished_snapshots(db: &Path) {
    let files = fs::read_dir(db).into_iter().flatten().flatten().map(|item| item.path());
    for path in files.filter(|path| path.extension().is_some_and(|end| end == "generating")) {
        // If the file stays, the database is reported as damaged.
        let _ = fs::remove_file(path);
    }
}

fn remove_beyond(db: &sled::Db, revision: Revision) -> Result<(), sled::Error> {
    for stored in db.iter().keys() {
        let stored = stored?;
        if split_key(&stored).is_some_and(|(_, found)| found > revision) {
            db.remove(stored)?;
        }
    }
    Ok(())
}

fn sync_tree(path: &Path) -> std::io::Result<()> {
    for item in fs::read_dir(path)? {
        let item = item?;
        if item.file_type()?.is_dir() {
            sync_tree(&item.path())?;
        } else {
            match File::open(item.path()) {
                Ok(file) => file.sync_data()?,
                // sled's threads may remove files meanwhile.
                Err(e) if e.kind() == ErrorKind::NotFound => {}
                Err(e) => return Err(e),
            }
        }
    }
    sync_directory(path)
}

fn dir_size(path: &Path) -> u64 {
    let Ok(items) = fs::read_dir(path) else { return 0 };
    let size = |item: fs::DirEntry| match item.metadata() {
        Ok(meta) if meta.is_dir() => dir_size(&item.path()),
        Ok(meta) => meta.len(),
        Err(_) => 0,
    };
    items.flatten().map(size).sum()
}

#[cfg(test)]
mod tests;
