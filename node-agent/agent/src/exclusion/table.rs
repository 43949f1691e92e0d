//! Keeps the map `REMOTES` equal to the ranges and the verdicts.

use super::judge::{Judge, Probe, Time, Verdict};
use super::ranges::Owner;
use jiff::Timestamp;
use skep_abi::Remote;
use skep_dataplane::{Network, Remotes, Result};
use skep_reports::UnreachablePeer;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

/// How long an exclusion lasts in the kernel: longer than a restart of the agent.
const LIFETIME: Duration = Duration::from_secs(10);
/// Interval at which it is renewed.
const RENEWAL: Duration = Duration::from_secs(3);

/// How long a range stays after the API has stopped listing it. The endpoints of a deleted Node object remain for about a minute.
const AFTERLIFE: Duration = Duration::from_secs(120);

struct Machine {
    owner: Owner,
    ranges: BTreeSet<Network>,
}

/// The map, and what the agent knows about its entries.
pub(super) struct Table {
    map: Remotes,
    pub(super) judge: Judge,
    probes: BTreeMap<Network, Ipv4Addr>,
    machines: BTreeMap<Ipv4Addr, Machine>,
    /// The ranges that the API no longer lists, and when they are removed.
    unlisted: BTreeMap<Network, Time>,
    /// Since when machines are excluded; `None` for silent ones.
    unreachable: BTreeMap<Ipv4Addr, Option<Timestamp>>,
    /// When the exclusions have to be renewed, if there are any.
    renewal: Option<Time>,
    /// Whether [`Table::report`] has another result.
    pub(super) is_changed: bool,
}

impl Table {
    /// Continues with the entries of an earlier agent, which needs no API server.
    pub(super) fn open(map: Remotes, now: Time) -> Result<Self> {
        let entries = map.all()?;
        let (judge, probes, machines, unlisted, unreachable) = Default::default();
        let mut table = Self {
            map,
            judge,
            probes,
            machines,
            unlisted,
            unreachable,
            renewal: Some(now),
            is_changed: true,
        };
        for (range, remote) in entries {
            let probe = Ipv4Addr::from(remote.probe.to_ne_bytes());
            let verdict = match remote.has_answered {
                0 => Verdict::Untested,
                _ if remote.is_excluded(now.as_nanos() as u64) => Verdict::Excluded,
                _ => Verdict::Reachable,
            };
            table.judge.add(probe, verdict, now);
            if table.judge.verdict(probe) == Verdict::Excluded {
                table.unreachable.insert(probe, Some(Timestamp::now()));
            }
            table.insert(range, Owner { is_host: range == Network::host(range.addr), ..Owner::at(probe) });
        }
        Ok(table)
    }

    fn insert(&mut self, range: Network, owner: Owner) {
        self.probes.insert(range, owner.probe);
        self.is_changed |= self.unreachable.contains_key(&owner.probe);
        let new = || Machine { owner: owner.clone(), ranges: BTreeSet::new() };
        let machine = self.machines.entry(owner.probe).or_insert_with(new);
        machine.ranges.insert(range);
        machine.owner = owner;
    }

    /// Where a range is probed.
    pub(super) fn probe_of(&self, range: &Network) -> Option<Ipv4Addr> {
        self.probes.get(range).copied()
    }

    /// Sets or removes the owner of a range.
    pub(super) fn set(&mut self, range: Network, owner: Option<Owner>, now: Time) -> Result<()> {
        if self.unlisted.remove(&range).is_some() && owner.is_some() {
            // The range may belong to another machine now.
            self.set(range, None, now)?;
        }
        let (was, probe) = (self.probe_of(&range), owner.as_ref().map(|owner| owner.probe));
        if let Some(was) = was.filter(|was| Some(*was) != probe) {
            self.map.remove(&range)?;
            self.probes.remove(&range);
            self.is_changed |= self.unreachable.contains_key(&was);
            if self.machines.get_mut(&was).is_some_and(|it| it.ranges.remove(&range) && it.ranges.is_empty())
            {
                self.machines.remove(&was);
                self.unreachable.remove(&was);
                self.judge.remove(was);
            }
        }
        let Some(owner) = owner else { return Ok(()) };
        if was != probe {
            self.judge.add(owner.probe, Verdict::Untested, now);
            let new = Remote::new(u32::from_ne_bytes(owner.probe.octets()));
            self.map.set(&range, judged(new, self.judge.verdict(owner.probe), now))?;
        }
        self.insert(range, owner);
        Ok(())
    }

    /// Replaces all ranges; those that are left out stay for [`AFTERLIFE`]. A machine that keeps any range keeps its verdict.
    pub(super) fn set_all(&mut self, all: BTreeMap<Network, Owner>, now: Time) -> Result<()> {
        for range in self.probes.keys().filter(|range| !all.contains_key(range)) {
            self.unlisted.entry(*range).or_insert(now + AFTERLIFE);
        }
        all.into_iter().try_for_each(|(range, owner)| self.set(range, Some(owner), now))
    }

    /// Removes all ranges at once.
    pub(super) fn clear(mut self) -> Result<()> {
        self.probes.keys().try_for_each(|range| self.map.remove(range))
    }

    /// Whether a machine is probed at its own address.
    pub(super) fn is_host(&self, probe: Ipv4Addr) -> bool {
        self.machines.get(&probe).is_some_and(|machine| machine.owner.is_host)
    }

    /// The probes to send now.
    pub(super) fn step(&mut self, now: Time) -> Vec<Probe> {
        self.judge.step(now, |probe| {
            let ranges = self.machines.get(&probe).into_iter().flat_map(|machine| &machine.ranges);
            let times = ranges.filter_map(|range| Some(self.map.get(range).ok()??.heard_at));
            Time::from_nanos(times.max().unwrap_or(0))
        })
    }

    /// When [`Table::step`] or [`Table::write`] has something to do.
    pub(super) fn next_step(&self) -> Option<Time> {
        self.judge.next_step().into_iter().chain(self.renewal).chain(self.unlisted.values().copied()).min()
    }

    /// Writes new verdicts, renews exclusions and removes old ranges. Returns the machines that were excluded (true) or taken back.
    pub(super) fn write(&mut self, now: Time) -> Result<Vec<(Owner, bool)>> {
        let ended: Vec<_> = self.unlisted.extract_if(.., |_, end| *end <= now).collect();
        ended.into_iter().try_for_each(|(range, _)| self.set(range, None, now))?;
        let (mut due, mut changes) = (self.judge.take_changed(), Vec::new());
        if self.renewal.take_if(|at| *at <= now).is_some() {
            due.extend(self.unreachable.iter().filter(|(_, since)| since.is_some()).map(|(probe, _)| probe));
        }
        for probe in due {
            let Some(machine) = self.machines.get(&probe) else { continue };
            let (verdict, was) = (self.judge.verdict(probe), self.unreachable.remove(&probe));
            for range in &machine.ranges {
                if let Some(remote) = self.map.get(range)? {
                    self.map.set(range, judged(remote, verdict, now))?;
                }
            }
            let is = match verdict {
                Verdict::Excluded => Some(Some(was.flatten().unwrap_or_else(Timestamp::now))),
                Verdict::Silent => Some(None),
                Verdict::Untested | Verdict::Reachable => None,
            };
            self.unreachable.extend(is.map(|since| (probe, since)));
            self.is_changed |= is != was;
            if is.flatten().is_some() {
                self.renewal.get_or_insert(now + RENEWAL);
            }
            if is.flatten() != was.flatten() {
                changes.push((machine.owner.clone(), verdict == Verdict::Excluded));
            }
        }
        Ok(changes)
    }

    /// The machines that are excluded, or have never answered.
    pub(super) fn report(&self) -> Vec<UnreachablePeer> {
        let peer = |(probe, since): (&Ipv4Addr, &Option<Timestamp>)| {
            let Machine { owner, ranges } = self.machines.get(probe)?;
            Some(UnreachablePeer {
                node: owner.name.clone(),
                probe: probe.to_string(),
                is_host: owner.is_host,
                ranges: ranges.iter().map(ToString::to_string).collect(),
                excluded_since: since.map(|since| since.to_string()),
            })
        };
        self.unreachable.iter().filter_map(peer).collect()
    }
}

/// An entry with a verdict.
fn judged(remote: Remote, verdict: Verdict, now: Time) -> Remote {
    Remote {
        has_answered: matches!(verdict, Verdict::Reachable | Verdict::Excluded).into(),
        excluded_until: if verdict == Verdict::Excluded { (now + LIFETIME).as_nanos() as u64 } else { 0 },
        ..remote
    }
}
