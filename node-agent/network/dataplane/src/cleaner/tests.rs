//! The cleaner with a simulated table and clock.

use std::collections::BTreeMap;
use std::convert::Infallible;

use skep_abi::conntrack::state;
use skep_abi::{CtEntry, CtKey, CtKind, limits};

use super::*;
use crate::expiry::{Verdict, verdict};

const LIMIT: u64 = limits::CONNTRACK as u64;
const PARTS: usize = 64;
/// Buckets in a part of the table.
const PART: Cursor = limits::CONNTRACK / PARTS as Cursor;
/// Entries a second of 20,000 connections through a node port to endpoints on other nodes.
const BUSY_NODE_PORT: u64 = 4 * 20_000;

/// A table of connections that close at once, none with the address and port of another one.
struct Simulated {
    /// For each part of the table, the numbers of entries by the second in which they were last used.
    parts: Vec<BTreeMap<u32, u64>>,
    now: Duration,
    /// New entries a second.
    rate: u64,
    /// The time that a pass through the table takes.
    pass: Duration,
    /// The most entries that the table has had.
    most: u64,
}

impl Simulated {
    fn new(rate: u64, pass: Duration) -> Self {
        Self { parts: vec![BTreeMap::new(); PARTS], now: Duration::from_secs(1000), rate, pass, most: 0 }
    }

    fn entries(&self) -> u64 {
        self.parts.iter().flat_map(BTreeMap::values).sum()
    }

    /// Adds entries to each part.
    fn add(&mut self, entries: u64) {
        for part in &mut self.parts {
            *part.entry(self.now.as_secs() as u32).or_default() += entries;
        }
    }

    fn wait(&mut self, time: Duration) {
        let (end, rate) = (self.now + time, self.rate);
        let arrived = |at: Duration| at.as_micros() as u64 * rate / 1_000_000 / PARTS as u64;
        while self.now < end {
            let next = end.min(Duration::from_secs(self.now.as_secs() + 1));
            self.add(arrived(next) - arrived(self.now));
            self.now = next;
        }
        self.most = self.most.max(self.entries());
    }

    /// Calls the cleaner as the agent does, for this time.
    fn clean_for(&mut self, cleaner: &mut Cleaner, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            let ConntrackCleanup { pause, mut look, .. } = cleaner.run(self).unwrap();
            let mut next = self.now + pause;
            while let Some(interval) = look.filter(|interval| self.now + *interval < next) {
                self.wait(interval);
                look = cleaner.look(self.entries() as u32, limits::CONNTRACK);
                next = look.map_or(self.now, |_| next);
            }
            self.wait(next.saturating_sub(self.now));
        }
    }
}

impl Table for Simulated {
    fn fill_level(&self) -> Result<(u32, u32)> {
        Ok((self.entries() as u32, limits::CONNTRACK))
    }

    fn now(&self) -> Result<Duration> {
        Ok(self.now)
    }

    fn clean(&mut self, first: Option<Cursor>, now: u32, removal: Removal) -> Result<Cleaned> {
        self.wait(self.pass / PARTS as u32);
        let key = CtKey { kind: CtKind::Service as u8, proto: skep_abi::proto::TCP, ..CtKey::default() };
        let is_due = |last_seen| {
            let state = state::REPLIED | state::FIN | state::CLOSED;
            let entry = CtEntry { state, last_seen, ..CtEntry::default() };
            verdict(&key, &entry, now, removal, |_| Ok::<_, Infallible>(None)) != Ok(Verdict::Keep)
        };
        let first = first.unwrap_or(0);
        let part = &mut self.parts[(first / PART) as usize];
        let checked = part.values().sum::<u64>() as usize;
        let removed = part.extract_if(.., |used, _| is_due(*used)).map(|(_, n)| n as usize).sum();
        Ok(Cleaned { checked, removed, next: Some(first + PART).filter(|next| *next < limits::CONNTRACK) })
    }
}

#[test]
fn fuller_tables_are_checked_more_often() {
    let pauses = [0, 40, 60, 80, 100].map(|percent| {
        let (mut table, mut cleaner) = (Simulated::new(0, Duration::ZERO), Cleaner::default());
        table.add(u64::from(PART) * percent / 100);
        let mut cleanups = (0..PARTS).map(|_| (cleaner.run(&mut table).unwrap(), cleaner.pass.is_none()));
        cleanups.find(|(_, is_last)| *is_last).unwrap().0.pause.as_millis()
    });
    assert_eq!(pauses, [10_000, 10_000, 3000, 1000, 1000]);
}

#[test]
fn running_pass_is_restarted_when_the_table_becomes_nearly_full() {
    let (mut table, mut cleaner) = (Simulated::new(0, Duration::ZERO), Cleaner::default());
    table.add(u64::from(PART) / 2);
    table.wait(Duration::from_secs(5));
    assert_eq!(cleaner.run(&mut table).unwrap().removed, 0, "there is room");
    assert!(cleaner.pass.is_some());
    table.add(u64::from(PART) / 4);
    while cleaner.pass.is_some() {
        cleaner.run(&mut table).unwrap();
    }
    assert_eq!(table.entries(), LIMIT / 4, "only the new entries are left");
}

#[test]
fn short_connections_never_fill_the_table() {
    for pass in [160, 480, 960, 1440, 1920].map(Duration::from_millis) {
        let mut table = Simulated::new(BUSY_NODE_PORT, pass);
        table.clean_for(&mut Cleaner::default(), Duration::from_secs(600));
        assert!(table.most <= LIMIT, "{} entries if a pass takes {pass:?}", table.most);
    }
}

#[test]
fn busy_table_has_room_for_a_second_without_the_agent() {
    let (mut table, mut cleaner) =
        (Simulated::new(BUSY_NODE_PORT, Duration::from_millis(500)), Cleaner::default());
    // The agent stops at different points of a pass.
    for milliseconds in (5000..6000).step_by(20) {
        table.clean_for(&mut cleaner, Duration::from_millis(milliseconds));
        table.wait(Duration::from_secs(1));
    }
    assert!(table.most <= LIMIT, "{} entries", table.most);
}

#[test]
fn closed_connections_wait_for_their_timeout_again_when_the_load_has_ended() {
    let (mut table, mut cleaner) =
        (Simulated::new(BUSY_NODE_PORT, Duration::from_millis(500)), Cleaner::default());
    table.clean_for(&mut cleaner, Duration::from_secs(10));
    table.rate = 640;
    table.clean_for(&mut cleaner, Duration::from_secs(100));
    assert!(table.entries() >= 60 * table.rate, "{} entries", table.entries());
}

#[test]
fn full_table_of_open_connections_is_read_less_often() {
    let (mut table, mut cleaner) = (Simulated::new(0, Duration::ZERO), Cleaner::default());
    // They are in use until then.
    let end = table.now.as_secs() as u32 + 20;
    table.parts.fill(BTreeMap::from([(end, u64::from(PART))]));
    let mut next_pause = || {
        let mut pauses = (0..=PARTS).map(|_| cleaner.run(&mut table).unwrap().pause);
        let pause = pauses.find(|pause| pause.as_secs() != 0).unwrap();
        table.wait(pause);
        pause.as_secs()
    };
    assert_eq!([(); 6].map(|()| next_pause()), [1, 1, 1, 3, 3, 3]);
}
