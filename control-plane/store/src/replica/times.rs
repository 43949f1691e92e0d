//! Timeouts of elections: from the times of the last messages, whether a member starts or permits one. Without a clock.

use std::time::Duration;

use tokio::time::Instant;

use crate::{config::Timing, mvcc::mix, types::MemberId};

/// How long after the last message of a leader no member wants to lead, or lets another one, unless the leader has ended. So a leader that
/// a quorum has answered can assume for this time that there is no other. Only the start and end of its tasks rely on that, since a
/// firewall can refuse connections in its name: a quorum confirms each read, and what only a leader may write is bound to its term.
pub(super) fn lease(timing: &Timing) -> Duration {
    timing.election.1 + timing.election.0
}

/// A number that differs among members and attempts.
fn scatter(member: MemberId, attempt: u64) -> u64 {
    mix(member.wrapping_add(attempt.wrapping_mul(0x9e37_79b9_7f4a_7c15)))
}

/// How long a member misses the leader before it wants to lead. It differs, so that one is usually the first.
pub(super) fn patience(timing: &Timing, member: MemberId, attempt: u64) -> Duration {
    let (shortest, longest) = timing.election;
    let range = longest.saturating_sub(shortest).as_micros().max(1) as u64;
    lease(timing) + Duration::from_micros(scatter(member, attempt) % range)
}

/// How long the member `own` waits before an election after the leader has exited. Members with greater IDs go first, because raft
/// prefers their votes to others of the same term.
pub(super) fn turn(
    timing: &Timing,
    voters: impl Iterator<Item = MemberId>,
    former: MemberId,
    own: MemberId,
) -> Duration {
    let earlier = voters.filter(|id| *id > own && *id != former).count();
    timing.heartbeat / 2 * earlier as u32
}

/// What a member remembers.
#[derive(Debug)]
pub(super) struct Times {
    /// When this member last heard from a leader, or was the leader.
    pub(super) leader: Instant,
    /// When it last voted, for itself or another member.
    pub(super) voted: Instant,
    /// When there was a quorum with a leader, as far as it knows.
    pub(super) quorum: Instant,
    /// When a quorum was last within reach, with or without a leader.
    pub(super) reached: Instant,
    /// When this member checked for a quorum. A process that gets no CPU time sees no quorum, although there may be one.
    checked: Instant,
    /// Since when it leads.
    pub(super) leading: Option<Instant>,
    /// Whether a snapshot from the leader is being installed. Raft is inactive until the snapshot is on disk.
    pub(super) installing: bool,
    /// When the first sign appeared that the leader may have exited. The leader is probed before any action is taken.
    pub(super) doubt: Option<Instant>,
    /// The leader is known to have exited, and no leader has sent a message since.
    pub(super) ended: bool,
    /// When this member starts an election to replace a leader that has exited.
    turn: Option<Instant>,
}

impl Times {
    /// A member that has just started gives the leader time to find it.
    pub(super) fn new(now: Instant) -> Times {
        Times {
            leader: now,
            voted: now,
            quorum: now,
            reached: now,
            checked: now,
            leading: None,
            installing: false,
            doubt: None,
            ended: false,
            turn: None,
        }
    }

    /// Records a message of a leader, or that this member is one.
    pub(super) fn hear(&mut self, now: Instant) {
        self.leader = now;
        self.ended = false;
        self.turn = None;
    }

    /// Records that the leader has exited. This member starts an election after `turn`, or not at all.
    pub(super) fn end(&mut self, now: Instant, turn: Option<Duration>) {
        if !self.ended {
            self.ended = true;
            self.turn = turn.map(|turn| now + turn);
        }
    }

    /// Since when there is a doubt for which the leader must be asked now whether it is there.
    pub(super) fn take_doubt(&mut self, now: Instant, timing: &Timing) -> Option<Instant> {
        let doubt = self.doubt.take()?;
        // At the end of the lease, the answer would come too late to be of use.
        let is_early = now.duration_since(self.leader) + timing.heartbeat / 2 < lease(timing);
        // The leader may be heard, but not reached.
        let is_recent = now.duration_since(doubt) < lease(timing);
        (is_early && is_recent && !self.ended).then_some(doubt)
    }

    /// Whether it has a leader.
    pub(super) fn follows(&self, now: Instant, timing: &Timing) -> bool {
        self.installing || (!self.ended && now.duration_since(self.leader) <= lease(timing))
    }

    /// Whether this member should start an election: after `patience` without a leader, or after the leader has exited. An election in
    /// which it has voted gets time to finish.
    pub(super) fn wants_to_lead(&self, now: Instant, timing: &Timing, patience: Duration) -> bool {
        let since_vote = now.duration_since(self.voted);
        let misses_leader = now.duration_since(self.leader) >= patience
            && since_vote >= patience.saturating_sub(timing.election.0);
        let has_turn = self.turn.is_some_and(|turn| now >= turn) && since_vote > timing.election.1;
        !self.installing && (misses_leader || has_turn)
    }

    /// Whether another one may lead.
    pub(super) fn permits_election(&self, now: Instant, timing: &Timing) -> bool {
        !self.follows(now, timing) && now.duration_since(self.voted) > timing.election.1
    }

    /// Time until the next look at the others. It is short for a while when there may be no leader.
    pub(super) fn pause(&self, now: Instant, timing: &Timing) -> Duration {
        let silence = now.duration_since(self.leader);
        let is_open = self.doubt.is_some() || self.ended || silence + timing.heartbeat / 2 > lease(timing);
        if is_open && silence < lease(timing) * 4 { timing.heartbeat / 8 } else { timing.heartbeat / 2 }
    }

    /// Begins a check of the other members.
    pub(super) fn check(&mut self, now: Instant, timing: &Timing) {
        let gap = now.duration_since(self.checked);
        if gap > timing.heartbeat * 2 {
            // This process has not run, so it could not reach anybody.
            self.reached += gap;
        }
        self.checked = now;
    }

    /// Whether there has been no quorum for so long that writes fail.
    pub(super) fn lacks_quorum(&self, timing: &Timing) -> bool {
        self.checked.duration_since(self.quorum) > timing.outage
            || self.checked.duration_since(self.reached) > timing.isolation
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn members_differ_in_their_patience_beyond_the_lease() {
        let timing = Timing::default();
        let (lease, longest) = (lease(&timing), timing.election.1 * 2);
        for attempt in 0..100 {
            let times: BTreeSet<Duration> = (1..6).map(|member| patience(&timing, member, attempt)).collect();
            assert_eq!(times.len(), 5, "attempt {attempt}");
            assert!(times.iter().all(|time| *time >= lease && *time <= longest));
        }
    }

    #[test]
    fn members_take_turns_after_the_end_of_a_leader() {
        let timing = Timing::default();
        let turns = |former| {
            let others = (1..=5).filter(move |own| *own != former);
            others.map(|own| turn(&timing, 1..=5, former, own).as_millis()).collect::<Vec<_>>()
        };
        assert_eq!(turns(5), [300, 200, 100, 0]);
        assert_eq!(turns(1), [300, 200, 100, 0]);
        assert_eq!(turns(3), [300, 200, 100, 0]);
    }

    #[test]
    fn no_election_begins_while_a_leader_or_an_earlier_election_can_succeed() {
        let timing = Timing::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let patience = Duration::from_millis(700);
        let mut times = Times::new(start);
        let wants = |times: &Times, ms| times.wants_to_lead(at(ms), &timing, patience);
        let permits = |times: &Times, ms| times.permits_election(at(ms), &timing);
        assert!(times.follows(at(650), &timing) && !permits(&times, 650) && !wants(&times, 699));
        assert!(!times.follows(at(651), &timing) && permits(&times, 651) && wants(&times, 700));
        // The election of the member that it votes for takes a moment.
        times.voted = at(700);
        assert!(!permits(&times, 1100) && !wants(&times, 1149));
        assert!(permits(&times, 1101) && wants(&times, 1150));
        times.installing = true;
        assert!(times.follows(at(9000), &timing) && !permits(&times, 9000) && !wants(&times, 9000));
    }

    #[test]
    fn nobody_waits_for_a_leader_that_has_ended_until_one_is_heard_again() {
        let timing = Timing::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let patience = Duration::from_secs(60);
        let mut times = Times::new(start);
        times.hear(at(1000));
        times.end(at(1010), Some(Duration::from_millis(100)));
        // That it is noticed again changes nothing.
        times.end(at(1050), Some(Duration::from_millis(100)));
        assert!(!times.follows(at(1010), &timing) && times.permits_election(at(1010), &timing));
        assert!(!times.wants_to_lead(at(1109), &timing, patience));
        assert!(times.wants_to_lead(at(1110), &timing, patience));
        times.voted = at(1110);
        assert!(!times.permits_election(at(1510), &timing));
        assert!(!times.wants_to_lead(at(1510), &timing, patience));
        assert!(times.wants_to_lead(at(1511), &timing, patience));
        times.hear(at(1520));
        assert!(times.follows(at(1520), &timing) && !times.permits_election(at(1520), &timing));
        assert!(!times.wants_to_lead(at(1620), &timing, patience));
        // A leader that resigns leaves its place to the others.
        times.end(at(2000), None);
        assert!(times.permits_election(at(2000), &timing));
        assert!(!times.wants_to_lead(at(9000), &timing, patience));
    }

    #[test]
    fn a_leader_in_doubt_is_asked_once_and_only_while_the_answer_helps() {
        let timing = Timing::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        // The doubt of a member, which begins at 10 ms, in a later look.
        let take = |times: &mut Times, ms| {
            times.doubt = Some(at(10));
            times.take_doubt(at(ms), &timing)
        };
        let mut times = Times::new(start);
        assert_eq!(times.take_doubt(at(10), &timing), None);
        assert_eq!(take(&mut times, 20), Some(at(10)));
        assert_eq!(times.take_doubt(at(21), &timing), None);
        assert_eq!(take(&mut times, 550), None, "the lease ends soon");
        times.hear(at(600));
        assert_eq!(take(&mut times, 659), Some(at(10)));
        assert_eq!(take(&mut times, 660), None, "there is no answer");
        times.end(at(610), None);
        assert_eq!(take(&mut times, 611), None, "it has ended");
    }

    #[test]
    fn a_member_looks_more_often_for_a_while_when_the_leader_is_silent() {
        let timing = Timing::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut times = Times::new(start);
        let pause = |times: &Times, ms| times.pause(at(ms), &timing).as_millis();
        assert_eq!([550, 551, 2599, 2600].map(|ms| pause(&times, ms)), [100, 25, 25, 100]);
        times.doubt = Some(start);
        assert_eq!(pause(&times, 10), 25);
    }

    #[test]
    fn writes_fail_sooner_without_a_quorum_than_without_a_leader() {
        let timing = Timing::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        // The time of the last look at which writes succeed.
        let last = |reaches_others: bool| {
            let mut times = Times::new(start);
            let mut looks = (0..10_000).step_by(100).skip_while(|ms| {
                times.check(at(*ms), &timing);
                if reaches_others {
                    times.reached = at(*ms);
                }
                !times.lacks_quorum(&timing)
            });
            looks.next()
        };
        assert_eq!((last(false), last(true)), (Some(1100), Some(3100)));
    }

    #[test]
    fn a_process_that_did_not_run_has_not_lost_the_others() {
        let timing = Timing::default();
        let start = Instant::now();
        let mut times = Times::new(start);
        times.check(start + Duration::from_millis(2500), &timing);
        assert!(!times.lacks_quorum(&timing));
    }
}
