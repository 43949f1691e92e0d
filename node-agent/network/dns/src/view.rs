//! The data of the zone, kept in sync with the API server, and its snapshot on disk.

use crate::core::zone::Key;
use crate::core::{Service, Slice, Snapshot, Zone, objects};
use crate::sources::Sources;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use skep_base::file::{self, Durability};
use skep_client::{Change, Collection, HttpClient, Informer};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::Notify;
use tokio::time::timeout;

/// Delay before a change is written, so that several changes are written at once.
const WRITE_DELAY: Duration = Duration::from_secs(1);
/// Minimum interval between snapshots.
const WRITE_INTERVAL: Duration = Duration::from_secs(4);
/// Average number of bytes that snapshots write in a second at most: in a large cluster, something changes all the time.
const WRITE_RATE: usize = 64 << 10;
/// Maximum number of changes applied at once, so that queries are not delayed.
const BATCH: usize = 256;

/// Interval of warnings while there is no response from the API server.
const WARNING_INTERVAL: Duration = Duration::from_secs(15);

/// Source of the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// None yet.
    Nothing,
    /// Snapshot of an earlier process.
    Snapshot,
    /// The API server.
    Api,
}

struct State {
    source: Source,
    zone: Zone,
}

/// Data of the zone.
pub struct View {
    pub(crate) sources: Sources,
    state: RwLock<State>,
    changed: Notify,
    file: PathBuf,
    /// Locked while the snapshot is written: when the server stops, another one may be under way.
    writing: Mutex<()>,
}

/// Read guard of the zone.
pub struct ZoneGuard<'a>(RwLockReadGuard<'a, State>);

impl ZoneGuard<'_> {
    /// The zone; `None` before there is any data.
    pub fn zone(&self) -> Option<&Zone> {
        (self.0.source != Source::Nothing).then_some(&self.0.zone)
    }
}

impl View {
    /// Starts with the snapshot in a directory, if there is a valid one.
    pub fn open(dir: &Path) -> Self {
        let file = dir.join("names.json");
        let (source, zone) = match load(&file) {
            Ok(Some(zone)) => (Source::Snapshot, zone),
            Ok(None) => (Source::Nothing, Zone::default()),
            Err(error) => {
                tracing::warn!(file = %file.display(), %error, "cannot use the zone snapshot");
                (Source::Nothing, Zone::default())
            }
        };
        View {
            sources: Sources::new(),
            state: RwLock::new(State { source, zone }),
            changed: Notify::new(),
            file,
            writing: Mutex::default(),
        }
    }

    /// Locks the zone for reading.
    pub fn lock(&self) -> ZoneGuard<'_> {
        ZoneGuard(self.state.read())
    }

    /// Source of the data.
    pub fn source(&self) -> Source {
        self.state.read().source
    }

    /// Replaces the zone with complete data from the API server.
    pub fn publish(&self, zone: Zone) {
        *self.state.write() = State { source: Source::Api, zone };
        self.changed.notify_one();
    }

    fn change(&self, change: impl FnOnce(&mut Zone)) {
        change(&mut self.state.write().zone);
        self.changed.notify_one();
    }

    /// Writes the snapshot atomically, and returns its size.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save(&self) -> std::io::Result<usize> {
        let _turn = self.writing.lock();
        let snapshot = {
            let state = self.state.read();
            if state.source != Source::Api {
                return Ok(0);
            }
            state.zone.snapshot()
        };
        let json = serde_json::to_vec(&snapshot)?;
        file::replace(&self.file, &json, 0o600, Durability::OldOrNew)?;
        Ok(json.len())
    }

    /// Writes a snapshot after changes, forever.
    pub async fn keep(self: Arc<Self>) {
        loop {
            self.changed.notified().await;
            tokio::time::sleep(WRITE_DELAY).await;
            let view = self.clone();
            let saved = tokio::task::spawn_blocking(move || view.save()).await;
            let size = saved.unwrap_or(Ok(0)).unwrap_or_else(|error| {
                tracing::warn!(file = %self.file.display(), %error, "cannot write the zone snapshot; retrying at the next change");
                0
            });
            tokio::time::sleep(pause_after(size)).await;
        }
    }

    /// Follows the cluster, forever.
    pub async fn follow(self: Arc<Self>, client: HttpClient) {
        let namespaces = Informer::all(Arc::new(client.clone()), Collection::core("namespaces"));
        tokio::select! {
            () = self.sources.follow(&client) => {}
            () = self.apply_changes(namespaces) => {}
        }
    }

    /// Makes the zone of the objects once all are known, and then applies their changes.
    async fn apply_changes(&self, namespaces: Informer) {
        let (services, slices) = (self.sources.services(), self.sources.slices());
        for (informer, what) in
            [(&namespaces, "namespaces"), (services, "services"), (slices, "endpointslices")]
        {
            while timeout(WARNING_INTERVAL, informer.synced()).await.is_err() {
                tracing::warn!(
                    what,
                    names_from = ?self.source(),
                    "no data from the API server yet; check that it runs and the credentials are valid (--kubeconfig)"
                );
            }
        }
        // Subscriptions start with all existing objects.
        let mut changes = [namespaces.subscribe(), services.subscribe(), slices.subscribe()];
        let kinds: [fn(&Change) -> Option<Update>; 3] = [namespace, service, slice];
        let mut zone = Zone::default();
        for (changes, read) in changes.iter_mut().zip(kinds) {
            while let Ok(change) = changes.try_recv() {
                if let Some(update) = read(&change) {
                    update.apply(&mut zone);
                }
            }
        }
        zone.set_serial(now());
        self.publish(zone);
        tracing::info!("zone is in sync with the API server");
        let [mut a, mut b, mut c] = changes;
        loop {
            let (first, read) = tokio::select! {
                change = a.recv() => (change, kinds[0]),
                change = b.recv() => (change, kinds[1]),
                change = c.recv() => (change, kinds[2]),
            };
            // The informers live as long as this function.
            let Some(first) = first else { return };
            // Decoded before the zone is locked, since queries wait for that.
            let mut updates: Vec<Update> = read(&first).into_iter().collect();
            for (changes, read) in [&mut a, &mut b, &mut c].into_iter().zip(kinds) {
                let more = std::iter::from_fn(|| changes.try_recv().ok()).take(BATCH);
                updates.extend(more.filter_map(|change| read(&change)));
            }
            self.change(|zone| {
                updates.into_iter().for_each(|update| update.apply(zone));
                zone.set_serial(now());
            });
        }
    }
}

fn now() -> u32 {
    let seconds = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    u32::try_from(seconds).unwrap_or(u32::MAX)
}

fn load(file: &Path) -> Result<Option<Zone>, Box<dyn std::error::Error>> {
    match std::fs::read(file) {
        Ok(json) => Ok(Some(Snapshot::parse(&json)?.into_zone())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// The pause after a snapshot of this size.
fn pause_after(size: usize) -> Duration {
    WRITE_INTERVAL.max(Duration::from_secs((size / WRITE_RATE) as u64))
}

/// A change of the zone: the new state of an object, or none if it was deleted.
enum Update {
    Namespace(Box<str>, bool),
    Service(Key, Option<Service>),
    Slice(Key, Option<Slice>),
}

impl Update {
    fn apply(self, zone: &mut Zone) {
        match self {
            Self::Namespace(name, exists) => zone.set_namespace(&name, exists),
            Self::Service((namespace, name), service) => zone.set_service(&namespace, &name, service),
            Self::Slice((namespace, name), slice) => zone.set_slice(&namespace, &name, slice),
        }
    }
}

fn namespace(change: &Change) -> Option<Update> {
    Some(Update::Namespace(change.latest()?.meta().name.clone(), change.new.is_some()))
}

fn service(change: &Change) -> Option<Update> {
    let meta = change.latest()?.meta();
    let new = change.new.as_ref().and_then(|new| read(objects::service(new.body()), &meta.name));
    Some(Update::Service((meta.namespace.clone(), meta.name.clone()), new))
}

fn slice(change: &Change) -> Option<Update> {
    let meta = change.latest()?.meta();
    let new = change.new.as_ref().and_then(|new| read(objects::slice(new), &meta.name));
    Some(Update::Slice((meta.namespace.clone(), meta.name.clone()), new))
}

/// An invalid object must not affect the others.
fn read<T>(object: Result<Option<T>, serde_json::Error>, name: &str) -> Option<T> {
    object.unwrap_or_else(|error| {
        tracing::warn!(%name, %error, "ignoring an object that cannot be decoded");
        None
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_is_read_by_the_next_process() {
        let dir = std::env::temp_dir().join(format!("skep-dns-view-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let view = View::open(&dir);
        assert!(view.source() == Source::Nothing && view.lock().zone().is_none());
        view.save().unwrap();
        assert_eq!(View::open(&dir).source(), Source::Nothing, "no snapshot without data");
        let mut zone = Zone::default();
        zone.set_namespace("default", true);
        view.publish(zone.clone());
        view.save().unwrap();
        let again = View::open(&dir);
        assert_eq!((again.source(), again.lock().zone()), (Source::Snapshot, Some(&zone)));
        std::fs::write(dir.join("names.json"), b"{\"format\": 1, \"nam").unwrap();
        assert_eq!(View::open(&dir).source(), Source::Nothing, "a truncated snapshot is ignored");
        std::fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn snapshots_are_written_one_after_the_other() {
        let dir = tempfile::tempdir().unwrap();
        let view = View::open(dir.path());
        view.publish(Zone::default());
        let save_often = || (0..50).try_for_each(|_| view.save().map(drop));
        std::thread::scope(|threads| {
            for saved in [(); 4].map(|()| threads.spawn(save_often)) {
                saved.join().unwrap().unwrap();
            }
        });
        assert_eq!(View::open(dir.path()).source(), Source::Snapshot);
    }

    #[test]
    fn large_snapshots_are_written_less_often() {
        assert_eq!(pause_after(100 << 10), WRITE_INTERVAL);
        assert_eq!(pause_after(4 << 20), Duration::from_secs(64));
    }
}
