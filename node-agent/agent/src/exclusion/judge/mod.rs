//! Decides which machines are probed when, and which are excluded. Pure: no clock or I/O.
//!
//! A verdict counts unanswered probes and not elapsed time, so an agent that gets no CPU time only decides later.
//!
//! Until its first answer arrives, a machine behind a full queue looks like a lost one. So a verdict takes more probes if the link was
//! slow or lossy a short time ago, or if nothing recent is known about it. Answers to real traffic prevent an exclusion, and a late answer
//! to a probe ends it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

/// A reading of a monotonic clock.
pub(super) type Time = Duration;

/// Number of consecutive probes without an answer that exclude a machine on a good link. With 5 % loss in each direction, that happens by
/// chance once in 10¹⁴ doubts.
const MISSES: u8 = 14;
/// The same on the worst link.
const MOST_MISSES: u8 = 200;
/// A queue may have filled since a machine was last heard: one more probe is sent for each such time, up to this number.
const UNOBSERVED: (Duration, u8) = (Duration::from_millis(200), 20);
/// For each probe that a recent doubt took beyond the first, so many more are sent.
const MARGIN: u8 = 3;
/// How long such a doubt is remembered.
const MEMORY: Duration = Duration::from_secs(60);
/// Interval between those probes.
const INTERVAL: Duration = Duration::from_millis(50);
/// How long the answer to the last one is awaited, beyond twice the usual round trip.
const GRACE: Duration = Duration::from_millis(300);
/// The longest round trip that counts as usual.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(400);
/// Interval between the probes of an excluded machine that does not answer, and of one that does.
const RECHECK: (Duration, Duration) = (Duration::from_secs(1), Duration::from_millis(200));
/// Number of consecutive probes without an answer after which such a machine has to begin again.
const GAP: u8 = 4;
/// How long it has to answer steadily; the second time if it had returned less than [`RELAPSE`] before.
const STEADY: (Duration, Duration) = (Duration::from_secs(3), Duration::from_secs(6));
const RELAPSE: Duration = Duration::from_secs(60);
/// The first and the longest interval between the probes of a machine that has never answered.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// Number of such probes after which it is reported.
const TRIES: u8 = 4;
/// So many machines get their first probe at once, and all others when traffic is sent to them.
const SURVEYED: usize = 128;

/// A probe to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Probe {
    pub(super) address: Ipv4Addr,
    /// Whether a TCP connection accompanies the ping, since a firewall may have begun to drop pings. Any response to it is an answer.
    pub(super) connects: bool,
}

/// What is known about a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// No probe has been answered yet, so probes say nothing about it.
    Untested,
    /// The same after several probes.
    Silent,
    Reachable,
    Excluded,
}

/// Why a probe is sent. Each purpose has a rate of its own, so that none delays another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    /// To learn whether a machine answers probes at all.
    Survey,
    /// The first one after a doubt.
    Doubt,
    /// Further ones until a verdict changes.
    Confirmation,
    /// To notice that an excluded machine has returned.
    Recheck,
}

impl Purpose {
    const ALL: [Self; 4] = [Self::Survey, Self::Doubt, Self::Confirmation, Self::Recheck];

    /// The minimum interval between probes, and how much of an unused time may be caught up with. Only the first two purposes occur while
    /// all is well, with 8 and 12 probes a second.
    const fn pace(self) -> (Duration, Duration) {
        match self {
            Self::Survey => (Duration::from_millis(125), Duration::ZERO),
            Self::Doubt => (Duration::from_millis(84), Duration::ZERO),
            Self::Confirmation | Self::Recheck => (Duration::from_millis(5), INTERVAL),
        }
    }
}

/// The purpose and the earliest time of a machine's next step.
type Turn = (Purpose, Time);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Untested {
        probes: u8,
    },
    Reachable,
    /// Waits for its first probe.
    Doubted {
        since: Time,
    },
    Probed {
        /// Answers to real traffic count from this time on.
        since: Time,
        misses: u8,
        /// The number of misses at which the verdict is due.
        limit: u8,
    },
    Excluded {
        answers_since: Option<Time>,
        misses: u8,
        steady: Duration,
    },
}

#[derive(Debug)]
struct Machine {
    state: State,
    turn: Option<Turn>,
    probed_at: Option<Time>,
    answered_at: Time,
    excluded_at: Time,
    returned_at: Option<Time>,
    round_trip: Option<Duration>,
    slowness: Slowness,
}

/// The most probes that a recent doubt took beyond the first, whether they were delayed or lost.
#[derive(Debug, Default)]
struct Slowness {
    probes: u8,
    until: Time,
}

impl Slowness {
    fn at(&self, now: Time) -> u8 {
        if now < self.until { self.probes } else { 0 }
    }

    /// Notes an answer after some further probes. Its round trip only prolongs the memory, because it includes any time for which the
    /// agent did not run.
    fn note(&mut self, probes: u8, round_trip: Duration, now: Time) {
        self.probes = self.at(now).max(probes);
        if probes.max(intervals(round_trip, INTERVAL)) >= self.probes.div_ceil(2) {
            self.until = now + MEMORY;
        }
    }
}

/// How many intervals fit into a time.
fn intervals(time: Duration, interval: Duration) -> u8 {
    u8::try_from(time.as_millis() / interval.as_millis()).unwrap_or(u8::MAX)
}

impl Machine {
    fn verdict(&self) -> Verdict {
        match self.state {
            State::Untested { probes } if probes > TRIES => Verdict::Silent,
            State::Untested { .. } => Verdict::Untested,
            State::Reachable | State::Doubted { .. } | State::Probed { .. } => Verdict::Reachable,
            State::Excluded { .. } => Verdict::Excluded,
        }
    }

    /// See [`Probe::connects`]. Connections cost more than pings, and the failed ones appear among the node's flows.
    fn needs_connection(&self) -> bool {
        match self.state {
            State::Probed { misses, .. } => misses % 3 == 0,
            State::Excluded { answers_since: Some(_), misses, .. } => misses > 1,
            State::Excluded { misses, .. } => misses % 16 == 1,
            State::Untested { .. } | State::Reachable | State::Doubted { .. } => false,
        }
    }

    /// The machine whose last probe is the oldest comes first. Traffic that is never answered, such as logs over UDP, raises doubts all
    /// the time, and must not delay a new one.
    fn doubt(&mut self, now: Time) {
        match self.state {
            State::Untested { .. } => {
                self.turn = Some((Purpose::Survey, self.probed_at.map_or(Time::ZERO, |at| at + RETRY.0)));
            }
            State::Reachable => {
                self.state = State::Doubted { since: now };
                self.turn = Some((Purpose::Doubt, self.probed_at.unwrap_or_default()));
            }
            State::Doubted { .. } | State::Probed { .. } | State::Excluded { .. } => {}
        }
    }

    /// The number of misses that exclude the machine if nothing was heard of it for some time before the doubt.
    fn patience(&self, unobserved: Duration, now: Time) -> u8 {
        let for_unknown = intervals(unobserved, UNOBSERVED.0).min(UNOBSERVED.1);
        let for_known = self.slowness.at(now).saturating_mul(MARGIN);
        MISSES.saturating_add(for_unknown.max(for_known)).min(MOST_MISSES)
    }

    fn answered(&mut self, sent: Time, now: Time) {
        let round_trip = now.saturating_sub(sent);
        self.answered_at = now;
        // A single late answer has little effect, and a full queue none.
        self.round_trip = Some(match self.round_trip {
            None => round_trip.min(MAX_ROUND_TRIP),
            Some(usual) if round_trip > MAX_ROUND_TRIP => usual,
            Some(usual) => round_trip.min(usual + INTERVAL),
        });
        let delay = intervals(round_trip, INTERVAL);
        // No queue holds a probe for longer. A machine that was frozen may answer it.
        let was_only_slow = sent < self.excluded_at && delay <= MOST_MISSES;
        let further = match self.state {
            State::Probed { misses, .. } => misses - 1,
            State::Excluded { .. } if was_only_slow => delay.max(MISSES),
            _ => 0,
        };
        self.slowness.note(further, round_trip, now);
        if let State::Excluded { answers_since, steady, .. } = self.state
            && !was_only_slow
        {
            let since = answers_since.unwrap_or(now);
            if now < since + steady {
                self.state = State::Excluded { answers_since: Some(since), misses: 0, steady };
                if answers_since.is_none() {
                    self.turn = Some((Purpose::Confirmation, now + RECHECK.1));
                }
                return;
            }
            self.returned_at = Some(now);
        }
        (self.state, self.turn) = (State::Reachable, None);
    }

    /// Takes the machine's turn. Returns whether to send a probe.
    fn step(&mut self, now: Time, heard_at: impl Fn() -> Time) -> bool {
        let wait = 2 * self.round_trip.unwrap_or_default();
        let probed = |since, misses, limit| {
            let delay = match misses {
                1 => INTERVAL + wait,
                _ if misses == limit => GRACE + wait,
                _ => INTERVAL,
            };
            (State::Probed { since, misses, limit }, Some((Purpose::Confirmation, delay)))
        };
        let (state, next) = match self.state {
            State::Untested { probes } => {
                let delay = RETRY.0.saturating_mul(2_u32.saturating_pow(probes.into())).min(RETRY.1);
                (State::Untested { probes: probes.saturating_add(1) }, Some((Purpose::Survey, delay)))
            }
            State::Reachable => (State::Reachable, None),
            State::Doubted { since } => {
                let heard_at = heard_at();
                if heard_at > since {
                    (State::Reachable, None)
                } else {
                    probed(since, 1, self.patience(since.saturating_sub(heard_at.max(self.answered_at)), now))
                }
            }
            State::Probed { since, misses, limit } if misses < limit => probed(since, misses + 1, limit),
            State::Probed { since, misses, .. } if heard_at() > since + wait => {
                // The machine lived after the doubt, so the probes before that answer do not count. Further ones also show how slow its
                // link is.
                let heard_at = heard_at();
                let limit = misses.saturating_add(intervals(heard_at.saturating_sub(since), INTERVAL).max(1));
                if limit <= MOST_MISSES {
                    probed(heard_at, misses + 1, limit)
                } else {
                    (State::Reachable, None)
                }
            }
            State::Probed { .. } => {
                self.excluded_at = now;
                let is_relapse = self.returned_at.is_some_and(|at| now < at + RELAPSE);
                excluded(0, if is_relapse { STEADY.1 } else { STEADY.0 })
            }
            State::Excluded { answers_since: since @ Some(_), misses, steady } if misses < GAP => {
                let state = State::Excluded { answers_since: since, misses: misses + 1, steady };
                (state, Some((Purpose::Confirmation, RECHECK.1)))
            }
            State::Excluded { misses, steady, .. } => excluded(misses.wrapping_add(1), steady),
        };
        (self.state, self.turn) = (state, next.map(|(purpose, delay)| (purpose, now + delay)));
        if next.is_some() {
            self.probed_at = Some(now);
        }
        next.is_some()
    }
}

/// The state of an excluded machine that does not answer, and the delay of its next probe.
fn excluded(misses: u8, steady: Duration) -> (State, Option<(Purpose, Duration)>) {
    (State::Excluded { answers_since: None, misses, steady }, Some((Purpose::Recheck, RECHECK.0)))
}

/// The machines that wait for a probe with one purpose.
#[derive(Debug, Default)]
struct Queue {
    waiting: BTreeSet<(Time, Ipv4Addr)>,
    /// When the next probe may be sent.
    free_at: Time,
}

impl Queue {
    fn next(&self) -> Option<(Time, Ipv4Addr)> {
        self.waiting.first().map(|(due, machine)| (self.free_at.max(*due), *machine))
    }
}

/// All other machines, by the addresses of their probes.
#[derive(Debug, Default)]
pub(super) struct Judge {
    machines: BTreeMap<Ipv4Addr, Machine>,
    queues: [Queue; Purpose::ALL.len()],
    changed: BTreeSet<Ipv4Addr>,
}

impl Judge {
    /// Adds a machine, unless it is known. The verdict may be that of an earlier agent.
    pub(super) fn add(&mut self, address: Ipv4Addr, verdict: Verdict, now: Time) {
        if self.machines.contains_key(&address) {
            return;
        }
        let (state, purpose) = match verdict {
            Verdict::Untested | Verdict::Silent => {
                (State::Untested { probes: 0 }, (self.machines.len() < SURVEYED).then_some(Purpose::Survey))
            }
            Verdict::Reachable => (State::Reachable, None),
            Verdict::Excluded => (excluded(0, STEADY.0).0, Some(Purpose::Recheck)),
        };
        let machine = Machine {
            state,
            turn: None,
            probed_at: None,
            answered_at: Time::ZERO,
            excluded_at: Time::ZERO,
            returned_at: None,
            round_trip: None,
            slowness: Slowness::default(),
        };
        self.machines.insert(address, machine);
        self.update(address, |machine| machine.turn = purpose.map(|purpose| (purpose, now)));
    }

    pub(super) fn remove(&mut self, address: Ipv4Addr) {
        self.update(address, |machine| machine.turn = None);
        self.machines.remove(&address);
    }

    pub(super) fn verdict(&self, address: Ipv4Addr) -> Verdict {
        self.machines.get(&address).map_or(Verdict::Untested, Machine::verdict)
    }

    /// Notes that traffic to a machine is not answered.
    pub(super) fn doubt(&mut self, address: Ipv4Addr, now: Time) {
        self.update(address, |machine| machine.doubt(now));
    }

    /// Notes the answer to a probe.
    pub(super) fn answered(&mut self, address: Ipv4Addr, sent: Time, now: Time) {
        self.update(address, |machine| machine.answered(sent, now));
    }

    /// The probes to send now. All answers that had arrived at `now` must have been noted. `heard_at` tells when a machine has last
    /// answered real traffic.
    pub(super) fn step(&mut self, now: Time, heard_at: impl Fn(Ipv4Addr) -> Time) -> Vec<Probe> {
        let mut probes = Vec::new();
        for purpose in Purpose::ALL {
            let (interval, unused) = purpose.pace();
            while let Some((_, address)) = self.queues[purpose as usize].next().filter(|(at, _)| *at <= now) {
                let step = |machine: &mut Machine| {
                    machine.step(now, || heard_at(address)).then(|| machine.needs_connection())
                };
                if let Some(connects) = self.update(address, step).flatten() {
                    let free_at = &mut self.queues[purpose as usize].free_at;
                    *free_at = now.saturating_sub(unused).max(*free_at) + interval;
                    probes.push(Probe { address, connects });
                }
            }
        }
        probes
    }

    /// When [`Judge::step`] has something to do; never while no machine is in doubt.
    pub(super) fn next_step(&self) -> Option<Time> {
        self.queues.iter().filter_map(|queue| Some(queue.next()?.0)).min()
    }

    /// The machines whose verdict may have changed since the last call.
    pub(super) fn take_changed(&mut self) -> BTreeSet<Ipv4Addr> {
        std::mem::take(&mut self.changed)
    }

    /// Changes a machine, and its place in the queues.
    fn update<T>(&mut self, address: Ipv4Addr, change: impl FnOnce(&mut Machine) -> T) -> Option<T> {
        let machine = self.machines.get_mut(&address)?;
        let (turn, verdict) = (machine.turn, machine.verdict());
        let result = change(machine);
        if let Some((purpose, due)) = turn {
            self.queues[purpose as usize].waiting.remove(&(due, address));
        }
        if let Some((purpose, due)) = machine.turn {
            self.queues[purpose as usize].waiting.insert((due, address));
        }
        if machine.verdict() != verdict {
            self.changed.insert(address);
        }
        Some(result)
    }
}

#[cfg(test)]
mod tests;
