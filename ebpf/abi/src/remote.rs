//! Other machines with backends: whether their traffic is answered, and whether they are excluded.
//!
//! `REMOTES` maps the address ranges of other machines to a [`Remote`]. The programs note there when they send a new connection or a
//! datagram to a range, and when an answer arrives. If answers are missing, the programs write the machine's probe address to the ring
//! buffer `DOUBTS`. Only the agent excludes a machine, after probes of its own, and only for some seconds at a time.
//!
//! Times are nanoseconds of `CLOCK_MONOTONIC`. Several CPUs write them without a lock; a lost write delays a doubt until the next packet.

use crate::service::{mix, select};

/// Time without an answer after which further traffic raises a doubt. TCP, too, waits at least this long before it sends again.
pub const PATIENCE: u64 = 200_000_000;
/// Minimum interval between the doubts about one range.
pub const DOUBT_INTERVAL: u64 = 250_000_000;
/// A UDP socket cannot connect to this port of an excluded address. So a proxy learns of exclusions without a packet.
pub const QUERY_PORT: u16 = 0;
/// Number of further backends that are drawn when the selected one is excluded.
const DRAWS: u32 = 4;
/// Number of consecutive slots that are looked at after the draws, so that no backend of a small Service is missed.
pub const CONSECUTIVE: u32 = 12;
/// Number of slots that are looked at in all.
pub const ALTERNATIVES: u32 = DRAWS + CONSECUTIVE;

/// Value of `SUBSTITUTES`, whose key is a [`crate::Service::id`]: backends for the case that all [`ALTERNATIVES`] are excluded, too. While
/// there are exclusions, the agent lists them for each Service with more than [`CONSECUTIVE`] slots.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Substitutes(pub [u32; Self::COUNT as usize]);

impl Substitutes {
    /// Number of keys of `BACKENDS` in a list. They repeat if fewer backends are left.
    pub const COUNT: u32 = 16;

    /// The backend for an attempt; `word` is as for [`alternative`].
    #[inline(always)]
    pub const fn get(&self, word: u32, attempt: u32) -> u32 {
        self.0[(word.wrapping_add(attempt) % Self::COUNT) as usize]
    }
}

/// Value of `REMOTES`, whose key is a network.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Remote {
    /// The IPv4 address at which the agent probes the machine, network byte order. It is also the record in `DOUBTS`.
    pub probe: u32,
    /// 1 if a probe has ever been answered. Not read by programs.
    pub has_answered: u32,
    /// Until when its backends get no new connections.
    pub excluded_until: u64,
    /// When the oldest traffic without an answer was sent; zero if there is none.
    pub awaited_since: u64,
    /// When the last answer to traffic arrived.
    pub heard_at: u64,
    /// When the last doubt was raised.
    pub doubted_at: u64,
}

impl Remote {
    /// A range whose first use raises a doubt, so that the agent finds out whether the machine answers probes.
    #[must_use]
    pub const fn new(probe: u32) -> Self {
        Self { probe, has_answered: 0, excluded_until: 0, awaited_since: 1, heard_at: 0, doubted_at: 0 }
    }

    /// Whether its backends are avoided.
    #[inline(always)]
    pub const fn is_excluded(&self, now: u64) -> bool {
        now < self.excluded_until
    }

    /// Notes traffic that should be answered. Returns whether to raise a doubt.
    #[inline(always)]
    pub const fn sent(&mut self, now: u64) -> bool {
        if self.awaited_since == 0 {
            self.awaited_since = now;
        }
        now >= self.awaited_since + PATIENCE && self.missed(now)
    }

    /// Notes that an answer is overdue. Returns whether to raise a doubt.
    #[inline(always)]
    pub const fn missed(&mut self, now: u64) -> bool {
        let is_due = now >= self.doubted_at + DOUBT_INTERVAL;
        if is_due {
            self.doubted_at = now;
        }
        is_due
    }

    /// Notes an answer.
    #[inline(always)]
    pub const fn heard(&mut self, now: u64) {
        (self.awaited_since, self.heard_at) = (0, now);
    }
}

/// Which of `count` slots replaces an excluded backend, at an attempt below [`ALTERNATIVES`]. With consistent hashing, `word` is the
/// client's hash, so that nodes with the same exclusions agree. `None` without slots.
#[inline(always)]
pub const fn alternative(word: u32, attempt: u32, count: u32) -> Option<u32> {
    let draw = if attempt < DRAWS { attempt } else { DRAWS };
    match select(mix(word, draw + 1), count) {
        Some(drawn) => Some((drawn + attempt - draw) % count),
        None => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: u64 = 1_000_000_000;

    #[test]
    fn only_unanswered_traffic_raises_doubts_and_only_at_intervals() {
        let mut remote = Remote::new(1);
        assert!(remote.sent(START), "the first use");
        let mut doubts = |from: u64, is_answered: bool| {
            let raises = |now: &u64| {
                let raises = remote.sent(*now);
                if is_answered {
                    remote.heard(now + 1);
                }
                raises
            };
            (from..from + START).step_by(10_000_000).filter(raises).map(|at| at - from).collect::<Vec<_>>()
        };
        assert_eq!(doubts(START + 1, true), []);
        assert_eq!(doubts(9 * START, false), [0, 1, 2, 3].map(|n| PATIENCE + n * DOUBT_INTERVAL));
    }

    #[test]
    fn alternatives_cover_small_services_and_share_the_load_evenly() {
        for count in 1..=ALTERNATIVES - DRAWS {
            for word in 0..100 {
                let seen =
                    (0..ALTERNATIVES).fold(0, |seen, at| seen | 1 << alternative(word, at, count).unwrap());
                assert_eq!(seen, (1 << count) - 1, "{count} slots");
            }
        }
        let mut chosen = [0_u32; 5];
        for word in 0..8000 {
            let slot = (0..ALTERNATIVES).filter_map(|at| alternative(word, at, 5)).find(|slot| *slot != 2);
            chosen[slot.unwrap() as usize] += 1;
        }
        assert!([0, 1, 3, 4].iter().all(|slot| chosen[*slot].abs_diff(2000) < 160), "{chosen:?}");
    }
}
