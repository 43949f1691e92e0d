//! What the volumes of a node were promised and what they use, and what follows from that. Pure: no clock or I/O.

use skep_object::Quantity;
use skep_object::local_volumes::Terms;
use skep_object::quantity::QuantityFormat;
use skep_pods_host::disk_usage::DiskUsage;
use skep_pods_host::machine::Level;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::{Duration, Instant};

/// Space beside the eviction threshold that is never promised, for the store, images and logs; at most a tenth of the disk.
const ROOM: u64 = 2 << 30;
/// The smallest limit: an empty directory uses space, too.
const LEAST_LIMIT: u64 = 1 << 20;
/// Interval between measurements of a volume in use, and of one that has to shrink.
const INTERVAL: Duration = Duration::from_secs(60);
const SHORT_INTERVAL: Duration = Duration::from_secs(5);
/// How many bytes the disk takes between measurements of a volume that is above its size already.
const STEP: u64 = 64 << 20;
/// For how long a volume counts as growing.
const GROWING: Duration = Duration::from_secs(300);
/// How long evictions get to end a shortage that the data of deleted claims is too small to end.
const EVICTIONS: Duration = Duration::from_secs(60);

/// A number of bytes for people: in three digits or four, rounded up.
fn size_text(bytes: u64) -> String {
    let unit = 1 << (10 * (bytes / 10).max(1).ilog(1024));
    let rounded = bytes.checked_next_multiple_of(unit).and_then(|bytes| bytes.try_into().ok());
    Quantity::new(rounded.unwrap_or(i64::MAX), QuantityFormat::BinarySi).to_string()
}

/// The bytes that a volume may use, if it has a limit.
pub(super) fn limit(terms: &Terms) -> Option<u64> {
    terms.is_limited.then(|| terms.size.max(LEAST_LIMIT))
}

/// The result of a measurement.
#[derive(Clone, Copy, Debug)]
pub(super) struct Measured {
    pub(super) usage: DiskUsage,
    /// [`Book::written`] at its beginning.
    pub(super) written: u64,
    /// When it ended, and how long it took.
    pub(super) at: Instant,
    pub(super) took: Duration,
}

/// What is known of a volume.
#[derive(Clone, Debug, Default)]
pub(super) struct Account {
    pub(super) terms: Option<Terms>,
    pub(super) measured: Option<Measured>,
    /// Whether a pod has had it since it was measured.
    pub(super) was_used: bool,
    /// When its quota last counted all that its files use.
    pub(super) agreed_at: Option<Instant>,
    grew_at: Option<Instant>,
}

impl Account {
    fn used(&self) -> u64 {
        self.measured.map_or(0, |measured| measured.usage.bytes)
    }

    /// The part of its size that the node keeps free for it.
    fn unused(&self) -> u64 {
        let promised = self.terms.as_ref().filter(|terms| terms.is_promised && !terms.is_released);
        promised.map_or(0, |terms| terms.size.saturating_sub(self.used()))
    }

    /// Notes a measurement.
    pub(super) fn note(&mut self, measured: Measured) {
        if self.measured.is_some() && measured.usage.bytes > self.used() {
            self.grew_at = Some(measured.at);
        }
        self.measured = Some(measured);
    }

    /// Whether it has to be measured. It cannot have grown by more than the disk has taken, unless others have made room meanwhile.
    fn is_due(&self, written: u64, now: Instant) -> bool {
        let Some(last) = self.measured else { return true };
        let age = now.saturating_duration_since(last.at);
        let room = self.terms.as_ref().and_then(|terms| terms.size.checked_sub(self.used()));
        let is_stopped =
            room.is_none() && self.terms.as_ref().is_some_and(|terms| terms.is_limited && !terms.is_released);
        let may_exceed = self.was_used && written - last.written > room.unwrap_or(STEP);
        // Large trees take only a part of a processor.
        (may_exceed || is_stopped && age >= SHORT_INTERVAL) && age >= last.took * 4
            || self.was_used && age >= INTERVAL.max(last.took * 20)
    }
}

/// How full a volume is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Filling {
    /// The name of its PersistentVolume.
    pub volume: String,
    /// What it gets.
    pub terms: Terms,
    /// What it uses.
    pub used: DiskUsage,
    /// Whether it has grown in the last minutes.
    pub is_growing: bool,
}

impl Filling {
    /// The bytes beyond its size.
    pub fn excess(&self) -> u64 {
        self.used.bytes.saturating_sub(self.terms.size.max(LEAST_LIMIT))
    }

    /// Whether no pod may write to it.
    pub fn is_over_limit(&self) -> bool {
        self.terms.is_limited && self.excess() > 0
    }

    /// Whether it is above its size, or has less than a tenth left of its limit.
    fn is_remarkable(&self) -> bool {
        let is_nearly_full =
            self.terms.is_limited && self.used.bytes > self.terms.size.max(LEAST_LIMIT) / 10 * 9;
        !self.terms.is_released && (is_nearly_full || self.excess() > 0)
    }
}

impl fmt::Display for Filling {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { volume, terms: Terms { claim, size, .. }, used, .. } = self;
        let effect = match (self.terms.is_limited, self.excess()) {
            (true, 0) => "beyond that, pods that write to it are stopped",
            (true, _) => "its data is kept, but no pod may write to it",
            (false, _) => "pods that write to it are stopped if the disk gets full",
        };
        let (used, size) = (size_text(used.bytes), size_text(*size));
        write!(
            f,
            "claim {claim} uses {used} of its {size} (volume {volume}): {effect}. Request more storage in the claim"
        )
    }
}

/// The volumes of a node and their disk.
#[derive(Debug, Default)]
pub(super) struct Book {
    pub(super) accounts: BTreeMap<String, Account>,
    disk: Level,
    /// The free space below which pods are evicted; `None` if the volumes have a disk of their own.
    threshold: Option<u64>,
    /// The sum of all decreases of the free space.
    pub(super) written: u64,
    /// The first and the last survey of the present shortage.
    shortage: Option<(Instant, Instant)>,
}

impl Book {
    /// Notes the volumes that exist, and the state of their disk.
    pub(super) fn survey(
        &mut self,
        names: BTreeSet<String>,
        disk: Level,
        threshold: Option<u64>,
        now: Instant,
    ) {
        self.accounts.retain(|name, _| names.contains(name));
        for name in names {
            self.accounts.entry(name).or_default();
        }
        self.written += self.disk.available.saturating_sub(disk.available);
        (self.disk, self.threshold) = (disk, threshold);
        let since = self.shortage.map_or(now, |(since, _)| since);
        self.shortage = (disk.available < self.reserve()).then_some((since, now));
    }

    /// The volumes that have to be measured.
    pub(super) fn due(&self, now: Instant) -> impl Iterator<Item = &String> {
        self.accounts
            .iter()
            .filter(move |(_, account)| account.is_due(self.written, now))
            .map(|(name, _)| name)
    }

    fn sum(&self, of: impl Fn(&Account) -> u64) -> u64 {
        self.accounts.values().map(of).fold(0, u64::saturating_add)
    }

    /// The data of deleted claims.
    fn released(&self) -> u64 {
        self.sum(|it| if it.terms.as_ref().is_some_and(|terms| terms.is_released) { it.used() } else { 0 })
    }

    fn reserve(&self) -> u64 {
        self.threshold.unwrap_or(0).saturating_add(ROOM.min(self.disk.capacity / 10))
    }

    /// The space that can be promised.
    pub(super) fn free(&self) -> u64 {
        (self.disk.available + self.released())
            .saturating_sub(self.reserve())
            .saturating_sub(self.sum(Account::unused))
    }

    /// Whether the data of deleted claims has to go. That is so only when its space is really needed, not when it is promised. If a pod
    /// has to be evicted in any case, that comes first, since it may free enough.
    pub(super) fn needs_room(&self) -> bool {
        let afterwards = (self.disk.available + self.released()).saturating_sub(self.sum(Account::unused));
        let averts_eviction = afterwards >= self.threshold.unwrap_or(0);
        self.released() > 0
            && self.shortage.is_some_and(|(since, last)| averts_eviction || last - since >= EVICTIONS)
    }

    /// Why a volume cannot get these terms. One that exists has its present size in any case.
    pub(super) fn refusal(&self, name: &str, terms: &Terms) -> Option<String> {
        let present =
            self.accounts.get(name).map_or(0, |it| it.terms.as_ref().unwrap_or(terms).size.max(it.used()));
        let more = terms.size.saturating_sub(present);
        (terms.is_promised && more > self.free()).then(|| {
            let (free, more) = (size_text(self.free()), size_text(more));
            format!("it needs {more}, but only {free} is not promised to other claims: free some space, or request less")
        })
    }

    /// The part of the node's free space that other files must not take, because it belongs to volumes with a limit.
    pub(super) fn withheld(&self) -> u64 {
        let unused = |it: &Account| {
            let Some(last) = it.measured.filter(|_| it.terms.as_ref().is_some_and(|terms| terms.is_limited))
            else {
                return 0;
            };
            // What the disk has taken since the measurement may be in this volume.
            it.unused().saturating_sub(if it.was_used { self.written - last.written } else { 0 })
        };
        self.threshold.map_or(0, |_| self.sum(unused).saturating_sub(self.released()))
    }

    /// Whether the volumes share the disk of the node.
    pub(super) fn shares_disk(&self) -> bool {
        self.threshold.is_some()
    }

    /// How full a volume is; `None` if that is not known.
    pub(super) fn filling(&self, name: &str, now: Instant) -> Option<Filling> {
        let account = self.accounts.get(name)?;
        let is_growing = account.grew_at.is_some_and(|at| now.saturating_duration_since(at) < GROWING);
        Some(Filling {
            volume: name.to_owned(),
            terms: account.terms.clone()?,
            used: account.measured?.usage,
            is_growing,
        })
    }

    /// The volumes that are nearly full, or above their size.
    pub(super) fn remarkable(&self, now: Instant) -> Vec<Filling> {
        self.accounts
            .keys()
            .filter_map(|name| self.filling(name, now))
            .filter(Filling::is_remarkable)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn terms(gib: u64) -> Terms {
        Terms {
            claim: "d/c".into(),
            size: gib * GIB,
            is_limited: true,
            is_promised: true,
            is_released: false,
        }
    }

    /// A disk of 200 GiB with a threshold of 10 GiB, and volumes in use with their terms and GiB.
    fn book(available: u64, volumes: &[(Terms, u64)], at: Instant) -> Book {
        let mut book = Book::default();
        set_available(&mut book, available * GIB);
        for (number, (terms, used)) in volumes.iter().enumerate() {
            let mut account = Account { terms: Some(terms.clone()), was_used: true, ..Account::default() };
            let usage = DiskUsage { bytes: used * GIB, inodes: 1 };
            account.note(Measured { usage, written: 0, at, took: Duration::from_millis(100) });
            book.accounts.insert(format!("pvc-{number}"), account);
        }
        book
    }

    fn set_available(book: &mut Book, available: u64) {
        survey_at(book, available, Instant::now());
    }

    fn survey_at(book: &mut Book, available: u64, at: Instant) {
        let names = book.accounts.keys().cloned().collect();
        book.survey(names, Level { available, capacity: 200 * GIB }, Some(10 * GIB), at);
    }

    #[test]
    fn only_space_that_exists_is_promised() {
        let book =
            book(100, &[(terms(50), 10), (Terms { is_promised: false, ..terms(500) }, 0)], Instant::now());
        assert_eq!(book.free(), 48 * GIB);
        assert_eq!([48, 49].map(|size| book.refusal("pvc-new", &terms(size)).is_some()), [false, true]);
        assert_eq!([98, 99].map(|size| book.refusal("pvc-0", &terms(size)).is_some()), [false, true]);
        assert_eq!(book.refusal("pvc-new", &Terms { is_promised: false, ..terms(900) }), None);
    }

    #[test]
    fn a_volume_that_exists_gets_its_terms_on_a_full_disk() {
        let mut book = book(0, &[(terms(50), 10)], Instant::now());
        book.accounts.insert("pvc-1".into(), Account::default());
        assert_eq!((book.refusal("pvc-0", &terms(50)), book.refusal("pvc-1", &terms(50))), (None, None));
    }

    #[test]
    fn the_data_of_deleted_claims_is_offered_but_goes_only_when_the_disk_is_full() {
        let volumes = [(Terms { is_released: true, ..terms(60) }, 40), (terms(45), 0)];
        let mut book = book(20, &volumes, Instant::now());
        assert_eq!((book.free(), book.needs_room(), book.withheld()), (3 * GIB, false, 5 * GIB));
        book.accounts.get_mut("pvc-1").unwrap().measured.as_mut().unwrap().usage.bytes = 9 * GIB;
        set_available(&mut book, 11 * GIB);
        assert!(book.needs_room());
    }

    #[test]
    fn the_data_of_deleted_claims_outlasts_a_shortage_that_only_an_eviction_ends() {
        let at = Instant::now();
        let mut book = book(100, &[(Terms { is_released: true, ..terms(2) }, 1)], at);
        let mut needs_room = |seconds, available| {
            survey_at(&mut book, available * GIB, at + Duration::from_secs(seconds));
            book.needs_room()
        };
        assert_eq!([needs_room(1, 5), needs_room(50, 5), needs_room(55, 100)], [false; 3]);
        assert_eq!([needs_room(70, 5), needs_room(130, 5)], [false, true], "no eviction has helped");
    }

    #[test]
    fn a_volume_that_fills_its_own_size_causes_no_shortage() {
        let mut book =
            book(62, &[(terms(50), 0), (Terms { is_limited: false, ..terms(900) }, 0)], Instant::now());
        for available in [62, 40, 12] {
            set_available(&mut book, available * GIB);
            assert_eq!(available * GIB - book.withheld(), 12 * GIB);
        }
    }

    #[test]
    fn a_volume_is_measured_when_it_may_have_reached_its_size() {
        let at = Instant::now();
        let mut book = book(100, &[(terms(2), 1), (terms(50), 1), (terms(1), 2)], at);
        book.accounts.get_mut("pvc-2").unwrap().was_used = false;
        let due =
            |book: &Book, millis| book.due(at + Duration::from_millis(millis)).cloned().collect::<Vec<_>>();
        assert!(due(&book, 1000).is_empty());
        assert_eq!((due(&book, 5000), due(&book, 60_000).len()), (vec!["pvc-2".to_owned()], 3));
        set_available(&mut book, 98 * GIB);
        assert_eq!((due(&book, 100).len(), due(&book, 1000)), (0, vec!["pvc-0".to_owned()]));
    }

    #[test]
    fn volumes_near_and_above_their_size_are_named() {
        let (at, old) = (Instant::now(), |size| Terms { is_limited: false, ..terms(size) });
        let found =
            book(100, &[(terms(20), 18), (terms(20), 19), (terms(20), 21), (old(20), 19), (old(20), 21)], at)
                .remarkable(at);
        let over: Vec<_> = found.iter().map(|it| (it.volume.as_str(), it.is_over_limit())).collect();
        assert_eq!(over, [("pvc-1", false), ("pvc-2", true), ("pvc-4", false)]);
        assert!(
            found[1].to_string().starts_with("claim d/c uses 21Gi of its 20Gi (volume pvc-2)"),
            "{}",
            found[1]
        );
        assert_eq!([0, 4096, GIB, GIB + 1].map(size_text), ["0", "4Ki", "1Gi", "1025Mi"]);
    }
}
