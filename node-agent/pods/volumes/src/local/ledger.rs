//! Keeps the [`Book`] of the local volumes up to date, and their terms on disk.

use super::book::{self, Book, Filling, Measured};
use super::directory::Directory;
use super::plan::{Work, offer};
use super::quota;
use crate::mounts_below;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skep_base::file::Durability;
use skep_object::local_volumes::{LocalVolumes, Terms};
use skep_pods_host::disk_usage::{DiskUsage, tree};
use skep_pods_host::machine::Level;
use skep_pods_host::record::replace;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Name of the file with the [`Record`], in the agent's data directory. Without it, the control plane is asked again.
const FILE: &str = "local-volume-terms.json";
const FORMAT: u32 = 1;
/// Interval between readings of the free space while pods have volumes, and otherwise.
const PERIOD: Duration = Duration::from_secs(1);
const IDLE_PERIOD: Duration = Duration::from_secs(5);
/// For how long the count of a quota replaces a walk through the files. Their owner can take them out of its project.
const TRUST: Duration = Duration::from_secs(600);
/// Maximum number of volumes that are measured at once.
const MEASUREMENTS: usize = 8;

#[derive(Serialize, Deserialize)]
struct Record {
    format: u32,
    volumes: BTreeMap<String, Terms>,
}

/// The free space below which pods are evicted, for a disk of this size.
pub type Threshold = Box<dyn Fn(u64) -> u64 + Send + Sync>;

/// What the node offers, or why it offers nothing.
pub(super) type Offer = Result<Option<LocalVolumes>, String>;

/// The local volumes of a node; clones share them.
#[derive(Clone)]
pub struct Ledger(Arc<Shared>);

struct Shared {
    directory: Option<Directory>,
    data_dir: PathBuf,
    threshold: Threshold,
    book: Mutex<Book>,
    /// Locked while volumes are listed or get terms.
    turn: Mutex<()>,
    offer: watch::Sender<Offer>,
    remarkable: watch::Sender<Vec<Filling>>,
}

impl Ledger {
    /// For the volumes in `directory`; without one, this node has none. `data_dir` is the agent's data directory.
    pub fn open(directory: Option<PathBuf>, data_dir: &Path, threshold: Threshold) -> Self {
        let record = std::fs::read(data_dir.join(FILE))
            .ok()
            .and_then(|text| serde_json::from_slice::<Record>(&text).ok());
        let mut book = Book::default();
        for (name, terms) in record.filter(|it| it.format == FORMAT).into_iter().flat_map(|it| it.volumes) {
            book.accounts.entry(name).or_default().terms = Some(terms);
        }
        Self(Arc::new(Shared {
            directory: directory.map(|path| Directory::new(path, data_dir)),
            data_dir: data_dir.to_owned(),
            threshold,
            book: Mutex::new(book),
            turn: Mutex::default(),
            offer: watch::Sender::new(Ok(None)),
            remarkable: watch::Sender::default(),
        }))
    }

    /// For a node without local volumes.
    pub fn none(data_dir: &Path) -> Self {
        Self::open(None, data_dir, Box::new(|_| 0))
    }

    /// How full a volume is; `None` for other volumes, and before it is measured.
    pub fn filling(&self, name: &str) -> Option<Filling> {
        self.0.book.lock().filling(name, Instant::now())
    }

    /// The volume that uses most of the node's own disk.
    pub fn largest(&self) -> Option<Filling> {
        let (book, now) = (self.0.book.lock(), Instant::now());
        book.accounts
            .keys()
            .filter_map(|name| book.filling(name, now))
            .max_by_key(|it| it.used.bytes)
            .filter(|_| book.shares_disk())
    }

    /// Whether it is one of these volumes.
    pub fn has(&self, name: &str) -> bool {
        self.0.book.lock().accounts.contains_key(name)
    }

    /// The volumes that are nearly full, or above their size.
    pub fn remarkable(&self) -> watch::Receiver<Vec<Filling>> {
        self.0.remarkable.subscribe()
    }

    /// The part of the free space on the node's own disk that belongs to volumes.
    pub fn withheld(&self) -> u64 {
        self.0.book.lock().withheld()
    }

    /// Whether the volumes are on the node's own disk.
    pub fn shares_disk(&self) -> bool {
        self.0.book.lock().shares_disk()
    }

    pub(super) fn offer(&self) -> watch::Receiver<Offer> {
        self.0.offer.subscribe()
    }

    pub(super) fn directory(&self) -> Result<&Directory, &'static str> {
        self.0.directory.as_ref().ok_or("this node has no local volumes: set --local-volumes-dir")
    }

    /// The bytes that the volumes use, as far as they are measured.
    pub fn uses(&self) -> BTreeMap<String, u64> {
        let book = self.0.book.lock();
        book.accounts.iter().filter_map(|(name, it)| Some((name.clone(), it.measured?.usage.bytes))).collect()
    }

    /// Notes that something other than a pod writes to a volume.
    pub(super) fn note_use(&self, name: &str) {
        if let Some(account) = self.0.book.lock().accounts.get_mut(name) {
            account.was_used = true;
        }
    }

    /// Fails unless there is room for a volume that comes from another node. With `arrival`, it gets these terms and that directory.
    pub(super) fn admit(
        &self,
        name: &str,
        needed: &Terms,
        arrival: Option<(&Terms, &Path)>,
    ) -> Result<(), String> {
        let (directory, _turn) = (self.directory()?, self.0.turn.lock());
        self.read_disk(directory)?;
        self.0.book.lock().refusal(name, needed).map_or(Ok(()), Err)?;
        let Some((terms, path)) = arrival else { return Ok(()) };
        let create = || directory.adopt().and_then(|()| quota::create(path, name));
        self.store(name, terms, || create().map_err(|error| format!("{}: {error}", path.display())))
    }

    /// Sets the hard limit of a volume again, since a loss of power may have undone its last change.
    fn restore_limit(&self, directory: &Directory, name: &str) {
        let (path, _turn) = (directory.path().join(name), self.0.turn.lock());
        let terms = self
            .0
            .book
            .lock()
            .accounts
            .get(name)
            .filter(|it| it.measured.is_none())
            .and_then(|it| it.terms.clone());
        if let Some(Err(error)) =
            terms.filter(|_| path.exists()).map(|terms| quota::limit(&path, name, book::limit(&terms)))
        {
            tracing::warn!(volume = name, %error, "cannot set the quota of a local volume");
        }
    }

    /// Carries out a request. Blocks, and can be repeated.
    pub(super) fn carry_out(&self, name: &str, work: &Work) -> Result<(), String> {
        let directory = self.directory()?;
        let done = match work {
            Work::Remove => directory.carry_out(name, work),
            Work::Create(terms) | Work::Change(terms) => {
                let _turn = self.0.turn.lock();
                self.read_disk(directory)?;
                let refusal = self.0.book.lock().refusal(name, terms);
                refusal.map_or_else(|| self.store(name, terms, || directory.carry_out(name, work)), Err)
            }
        };
        self.survey();
        done
    }

    /// Gives a volume its terms, if `apply` succeeds.
    fn store(
        &self,
        name: &str,
        terms: &Terms,
        apply: impl FnOnce() -> Result<(), String>,
    ) -> Result<(), String> {
        let known = |book: &Book| {
            book.accounts.iter().filter_map(|(name, it)| Some((name.clone(), it.terms.clone()?))).collect()
        };
        let mut record = Record { format: FORMAT, volumes: known(&self.0.book.lock()) };
        record.volumes.insert(name.to_owned(), terms.clone());
        // First, so that a new volume is never without them.
        let file = self.0.data_dir.join(FILE);
        replace(&file, &record, Durability::New).map_err(|error| format!("{}: {error}", file.display()))?;
        apply()?;
        self.0.book.lock().accounts.entry(name.to_owned()).or_default().terms = Some(terms.clone());
        Ok(())
    }

    fn read_disk(&self, directory: &Directory) -> Result<(), String> {
        let found = directory.survey();
        let (names, disk) = found.map_err(|error| {
            format!("cannot use the directory {} of --local-volumes-dir: {error}", directory.path().display())
        })?;
        // Subvolumes of btrfs have devices and ids of their own, so the disk is known by its size.
        let is_shared = Level::of_disk(&self.0.data_dir).is_ok_and(|own| own.capacity == disk.capacity);
        let threshold = is_shared.then(|| (self.0.threshold)(disk.capacity));
        self.0.book.lock().survey(names, disk, threshold, Instant::now());
        Ok(())
    }

    /// Reads the disk, and publishes what has changed. Blocks.
    pub(super) fn survey(&self) {
        let Some(directory) = &self.0.directory else { return };
        let _turn = self.0.turn.lock();
        let read = self.read_disk(directory);
        let book = self.0.book.lock();
        let last = self.0.offer.borrow().clone().ok().flatten();
        publish(&self.0.offer, read.map(|()| Some(offer(directory.path(), &book, last.as_ref()))));
        publish(&self.0.remarkable, book.remarkable(Instant::now()));
    }

    /// Measures a volume. Blocks.
    pub(super) fn measure(&self, name: &str) {
        let Some(directory) = &self.0.directory else { return };
        let (began, written) = (Instant::now(), self.0.book.lock().written);
        self.restore_limit(directory, name);
        let agreed_at = self.0.book.lock().accounts.get_mut(name).and_then(|account| {
            account.was_used = false;
            account.agreed_at.filter(|at| at.elapsed() < TRUST)
        });
        let path = directory.find(name);
        let walk = || {
            path.canonicalize().map_or(DiskUsage::default(), |path| tree(&path, None, &mounts_below(&path)))
        };
        let (usage, agreed_at) = quota::used(&path, name).zip(agreed_at).map_or_else(
            || {
                let found = walk();
                (
                    found,
                    quota::used(&path, name)
                        .is_some_and(|counted| counted.bytes >= found.bytes)
                        .then_some(began),
                )
            },
            |(counted, at)| (counted, Some(at)),
        );
        let mut book = self.0.book.lock();
        if let Some(account) = book.accounts.get_mut(name) {
            account.note(Measured { usage, written, at: Instant::now(), took: began.elapsed() });
            account.agreed_at = agreed_at;
        }
        publish(&self.0.remarkable, book.remarkable(Instant::now()));
    }

    /// Measures the volumes until the agent exits. `in_use` returns the names of those that pods have.
    pub(super) async fn follow(self, in_use: impl Fn() -> BTreeSet<String>) {
        let (mut running, mut tasks) = (BTreeSet::new(), JoinSet::new());
        while self.0.directory.is_some() {
            let ledger = self.clone();
            let _ = tokio::task::spawn_blocking(move || ledger.survey()).await;
            while let Some(done) = tasks.try_join_next() {
                running.remove(&done.unwrap_or_default());
            }
            let used = in_use();
            let due: Vec<String> = {
                let mut book = self.0.book.lock();
                book.accounts.iter_mut().for_each(|(name, account)| account.was_used |= used.contains(name));
                let mut due: Vec<_> =
                    book.due(Instant::now()).filter(|name| !running.contains(*name)).collect();
                due.sort_by_key(|name| book.accounts[*name].measured.map(|last| last.at));
                due.into_iter().cloned().collect()
            };
            let is_idle = self.0.book.lock().accounts.is_empty();
            for name in due {
                if tasks.len() >= MEASUREMENTS
                    && let Ok(Some(done)) = tokio::time::timeout(PERIOD, tasks.join_next()).await
                {
                    running.remove(&done.unwrap_or_default());
                }
                if tasks.len() >= MEASUREMENTS {
                    break;
                }
                running.insert(name.clone());
                let ledger = self.clone();
                tasks.spawn_blocking(move || {
                    ledger.measure(&name);
                    name
                });
            }
            tokio::time::sleep(if is_idle { IDLE_PERIOD } else { PERIOD }).await;
        }
    }
}

fn publish<T: PartialEq>(sender: &watch::Sender<T>, new: T) {
    if *sender.borrow() != new {
        sender.send_replace(new);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::mount::{MsFlags, mount};
    use skep_testing::mounts::isolated;

    fn open(dir: &Path) -> Ledger {
        let ledger = Ledger::open(Some(dir.join("volumes")), dir, Box::new(|_| 10 << 20));
        ledger.survey();
        ledger
    }

    fn terms(mib: u64) -> Terms {
        Terms { size: mib << 20, is_limited: true, is_promised: true, ..Terms::default() }
    }

    #[test]
    fn claims_at_the_same_time_get_only_the_space_that_exists() {
        isolated(|dir| {
            mount(None::<&str>, dir, None::<&str>, MsFlags::MS_REMOUNT, Some("size=100m")).unwrap();
            let ledger = open(dir);
            let granted: Vec<bool> = std::thread::scope(|threads| {
                let create = |number: u8| {
                    let ledger = &ledger;
                    threads.spawn(move || {
                        ledger.carry_out(&format!("pvc-{number}"), &Work::Create(terms(30))).is_ok()
                    })
                };
                [0, 1, 2, 3].map(create).map(|thread| thread.join().unwrap()).into()
            });
            assert_eq!(granted.iter().filter(|it| **it).count(), 2);
            let name = format!("pvc-{}", granted.iter().position(|it| *it).unwrap());
            let next = open(dir);
            assert_eq!(next.offer().borrow().clone().unwrap().unwrap().free, "19Mi", "the terms were stored");
            assert!(next.carry_out(&name, &Work::Change(terms(50))).unwrap_err().contains("request less"));
            next.carry_out(&name, &Work::Change(terms(49))).unwrap();
            std::fs::write(dir.join("volumes").join(&name).join("file"), vec![1; 50 << 20]).unwrap();
            next.measure(&name);
            assert!(next.remarkable().borrow()[0].is_over_limit());
        });
    }

    #[test]
    fn the_control_plane_is_asked_for_terms_that_were_lost() {
        let root = tempfile::tempdir().unwrap();
        let work = Work::Create(Terms::default());
        for damage in skep_testing::damage::Damage::ALL {
            open(root.path()).carry_out("pvc-1", &work).unwrap();
            let unknown = || open(root.path()).offer().borrow().clone().unwrap().unwrap().without_terms;
            assert!(unknown().is_empty());
            damage.apply(&root.path().join(FILE)).unwrap();
            assert_eq!(unknown(), ["pvc-1"], "{damage:?}");
        }
        let lost = open(root.path()).carry_out("pvc-2", &Work::Change(Terms::default()));
        assert!(
            lost.is_err() && !root.path().join("volumes/pvc-2").exists(),
            "no empty volume replaces a lost one"
        );
    }
}
