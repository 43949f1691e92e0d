//! Image garbage collection: which images to remove when the disk fills up, and which because of their age. Source:
//! kubelet `images/image_gc_manager.go`.

use jiff::{SignedDuration, Timestamp};
use std::collections::{BTreeMap, BTreeSet};

/// Thresholds of image garbage collection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    /// Disk usage in percent that starts garbage collection; 100 disables it.
    pub high: u8,
    /// Disk usage in percent at which it stops.
    pub low: u8,
    /// Minimum age of images that are removed to free space.
    pub min_age: SignedDuration,
    /// Time without use after which images are removed whatever space there is.
    pub max_age: Option<SignedDuration>,
}

impl Default for Policy {
    fn default() -> Self {
        Self { high: 85, low: 80, min_age: SignedDuration::from_secs(120), max_age: None }
    }
}

/// An image in the runtime's list.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ImageInfo {
    /// Its identifier.
    pub id: String,
    /// Size in bytes.
    pub size: u64,
    /// Whether it must not be removed.
    pub pinned: bool,
}

#[derive(Debug, Clone)]
struct Record {
    found: Timestamp,
    used: Option<Timestamp>,
    size: u64,
    pinned: bool,
}

/// A file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Disk {
    /// Capacity in bytes.
    pub capacity: u64,
    /// Available bytes.
    pub available: u64,
}

impl Disk {
    /// Usage in percent, rounded up; 0 without capacity.
    pub fn used_percent(self) -> u64 {
        if self.capacity == 0 {
            return 0;
        }
        let free = u128::from(self.available.min(self.capacity)) * 100 / u128::from(self.capacity);
        100 - u64::try_from(free).unwrap_or(100)
    }
}

/// Known images, with the time of their last use.
#[derive(Debug, Clone, Default)]
pub struct Images {
    records: BTreeMap<String, Record>,
}

impl Images {
    /// Updates the known images; `in_use` contains the ids of images used by containers.
    pub fn update(&mut self, present: &[ImageInfo], in_use: &BTreeSet<String>, now: Timestamp) {
        let ids: BTreeSet<&str> = present.iter().map(|i| i.id.as_str()).collect();
        self.records.retain(|id, _| ids.contains(id.as_str()));
        for i in present {
            let r = self.records.entry(i.id.clone()).or_insert(Record {
                found: now,
                used: None,
                size: i.size,
                pinned: i.pinned,
            });
            (r.size, r.pinned) = (i.size, i.pinned);
            if in_use.contains(&i.id) {
                r.used = Some(now);
            }
        }
    }

    /// Number of bytes to free; 0 below the high threshold.
    pub fn bytes_to_free(disk: Disk, policy: &Policy) -> u64 {
        if policy.high >= 100 || disk.used_percent() < u64::from(policy.high) {
            return 0;
        }
        let keep_free = u128::from(disk.capacity) * u128::from(100 - policy.low.min(100)) / 100;
        u64::try_from(keep_free).unwrap_or(u64::MAX).saturating_sub(disk.available)
    }

    /// Forgets an image that was removed.
    pub fn forget(&mut self, id: &str) {
        self.records.remove(id);
    }

    /// Images that are neither pinned nor in use at `now`.
    fn unused(&self, now: Timestamp) -> impl Iterator<Item = (&String, &Record)> {
        self.records.iter().filter(move |(_, r)| !r.pinned && r.used.is_none_or(|t| t < now))
    }

    /// The images that were not used for longer than the maximum age, with their sizes. The time before the agent started does not count.
    pub fn expired(&self, policy: &Policy, now: Timestamp) -> Vec<(String, u64)> {
        let Some(age) = policy.max_age else { return Vec::new() };
        let is_old = |r: &Record| now.duration_since(r.used.unwrap_or(r.found)) > age;
        self.unused(now).filter(|(_, r)| is_old(r)).map(|(id, r)| (id.clone(), r.size)).collect()
    }

    /// The images to remove to free `bytes`, least recently used first, with their sizes. Images in use at
    /// `now` are excluded.
    pub fn images_to_remove(&self, bytes: u64, policy: &Policy, now: Timestamp) -> Vec<(String, u64)> {
        let mut candidates: Vec<(&String, &Record)> =
            self.unused(now).filter(|(_, r)| now.duration_since(r.found) >= policy.min_age).collect();
        candidates.sort_by_key(|(_, r)| (r.used, r.found));
        let mut freed = 0u64;
        let mut out = Vec::new();
        for (id, r) in candidates {
            if freed >= bytes {
                break;
            }
            freed = freed.saturating_add(r.size);
            out.push((id.clone(), r.size));
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn t(s: i64) -> Timestamp {
        Timestamp::from_second(s).unwrap()
    }

    fn present(names: &[&str]) -> Vec<ImageInfo> {
        names.iter().map(|n| ImageInfo { id: (*n).into(), size: 10, pinned: *n == "pinned" }).collect()
    }

    fn used(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|n| (*n).to_owned()).collect()
    }

    #[test]
    fn frees_space_from_the_high_to_the_low_threshold() {
        let p = Policy::default();
        let disk = |available| Disk { capacity: 1000, available };
        for (available, want) in [(1000, 0), (160, 0), (151, 49), (150, 50), (0, 200), (2000, 0)] {
            assert_eq!(Images::bytes_to_free(disk(available), &p), want, "{available}");
        }
        assert_eq!(Images::bytes_to_free(Disk { capacity: 0, available: 0 }, &p), 0);
        assert_eq!(Images::bytes_to_free(disk(0), &Policy { high: 100, ..p }), 0);
    }

    #[test]
    fn removes_images_that_were_not_used_for_too_long() {
        let age = |seconds: i64| Policy {
            max_age: Some(SignedDuration::from_secs(seconds)).filter(|age| !age.is_zero()),
            ..Policy::default()
        };
        let mut images = Images::default();
        images.update(&present(&["a", "b", "c", "pinned"]), &used(&["a", "b"]), t(0));
        images.update(&present(&["a", "b", "c", "pinned"]), &used(&["a"]), t(100));
        let ids = |policy: &Policy, now: i64| {
            images.expired(policy, t(now)).into_iter().map(|one| one.0).collect::<Vec<_>>()
        };
        assert_eq!(ids(&age(150), 150), Vec::<String>::new());
        assert_eq!(ids(&age(150), 151), ["b", "c"]);
        assert_eq!(ids(&age(150), 251), ["a", "b", "c"]);
        assert_eq!(ids(&age(0), 1_000_000), Vec::<String>::new());
        images.forget("b");
        assert_eq!(images.expired(&age(150), t(151)), [("c".to_owned(), 10)]);
    }

    #[test]
    fn removes_least_recently_used_images_first() {
        let p = Policy::default();
        let mut i = Images::default();
        i.update(&present(&["a", "b", "c", "pinned"]), &used(&["a", "b", "c"]), t(0));
        i.update(&present(&["a", "b", "c", "pinned"]), &used(&["a", "c"]), t(50));
        i.update(&present(&["a", "b", "c", "d", "pinned", "young"]), &used(&["c"]), t(100));
        i.update(&present(&["a", "b", "c", "d", "pinned", "young", "x"]), &used(&["c"]), t(210));
        // x is new, c is in use, d was never used.
        let ids = |bytes: u64, now: i64| {
            i.images_to_remove(bytes, &p, t(now)).into_iter().map(|x| x.0).collect::<Vec<_>>()
        };
        assert_eq!(ids(1000, 210), ["b", "a"], "younger than the minimum age");
        assert_eq!(ids(1000, 225), ["d", "young", "b", "a", "c"]);
        assert_eq!(ids(15, 225), ["d", "young"]);
        assert_eq!(ids(0, 225), Vec::<String>::new());
        i.update(&present(&["a"]), &used(&["a"]), t(300));
        assert_eq!(i.images_to_remove(1000, &p, t(300)), []);
        assert_eq!(i.images_to_remove(5, &p, t(301)), [("a".to_owned(), 10)]);
    }
}
