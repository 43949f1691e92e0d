//! A seeded simulation of one node: its programs ([`Remote`]), its [`Judge`], and a network to other machines.

use super::*;
use skep_abi::Remote;
use skep_testing::Random;
use std::ops::Range;

/// The simulated time passes in steps of this many milliseconds. The clock begins at [`BOOT`].
const TICK: u64 = 10;
const BOOT: u64 = 100_000;
const SECOND: u64 = 1000;
const SEEDS: Range<u64> = 1..11;

/// Whether something holds for a machine at a time in milliseconds.
type When = fn(usize, u64) -> bool;

#[derive(Clone, Copy)]
struct World {
    machines: usize,
    seconds: u64,
    /// New connections in each tick.
    rate: u64,
    /// Percentage of lost packets in each direction.
    loss: u64,
    round_trip: u64,
    /// At a time, the delay in a queue on the way to the machines, and the percentage of packets that it drops.
    queue: fn(u64) -> (u64, u64),
    /// Whether there are new connections at a time.
    has_traffic: fn(u64) -> bool,
    is_down: When,
    drops_pings: When,
    /// Its kernel answers, but its pods do not, as under a policy that denies all.
    is_mute: When,
    /// Whether the agent gets no CPU time.
    is_stalled: fn(u64) -> bool,
}

/// Two other nodes, and 100 connections a second.
const WORLD: World = World {
    machines: 2,
    seconds: 30,
    rate: 1,
    loss: 0,
    round_trip: 0,
    queue: |_| (0, 0),
    has_traffic: |_| true,
    is_down: |_, _| false,
    drops_pings: |_, _| false,
    is_mute: |_, _| false,
    is_stalled: |_| false,
};

enum Packet {
    Answer,
    Retransmission,
    Echo(Time),
}

#[derive(Default)]
struct Outcome {
    /// The times of all probes.
    probes: Vec<u64>,
    /// When a machine was excluded (true) or taken back.
    changes: Vec<(u64, usize, bool)>,
    judge: Judge,
}

impl Outcome {
    fn most_probes_in_a_second(&self) -> usize {
        let from =
            |(at, time): (usize, &u64)| self.probes.partition_point(|later| *later < time + SECOND) - at;
        self.probes.iter().enumerate().map(from).max().unwrap_or(0)
    }

    /// The times of the changes, which must be the exclusion and the return of machine 0.
    fn loss_and_return(&self) -> (u64, u64) {
        let [(lost, 0, true), (returned, 0, false)] = self.changes[..] else { panic!("{:?}", self.changes) };
        (lost, returned)
    }
}

fn address(machine: usize) -> Ipv4Addr {
    Ipv4Addr::from_bits(machine as u32)
}

fn clock(millis: u64) -> Time {
    Time::from_millis(BOOT + millis)
}

impl World {
    fn run(self, seed: u64) -> Outcome {
        let (mut random, mut out) = (Random::new(seed), Outcome::default());
        let mut remotes = vec![Remote::new(0); self.machines];
        (0..self.machines).for_each(|machine| out.judge.add(address(machine), Verdict::Untested, clock(0)));
        let mut in_flight: BTreeMap<u64, Vec<(usize, Packet)>> = BTreeMap::new();
        let (mut doubts, mut echoes) = (Vec::new(), Vec::new());
        for at in (0..self.seconds * SECOND).step_by(TICK as usize) {
            let (now, nanos, (delay, drops)) = (clock(at), clock(at).as_nanos() as u64, (self.queue)(at));
            let back = at + (self.round_trip + delay).next_multiple_of(TICK) + TICK;
            let passes = |random: &mut Random, machine| {
                let mut losses = [self.loss, self.loss, drops].into_iter();
                !(self.is_down)(machine, at) && !losses.any(|loss| random.percent(loss))
            };
            for (machine, packet) in in_flight.remove(&at).unwrap_or_default() {
                match packet {
                    Packet::Answer => remotes[machine].heard(nanos),
                    Packet::Retransmission => {
                        doubts.extend(remotes[machine].missed(nanos).then_some(machine))
                    }
                    Packet::Echo(sent) => echoes.push((machine, sent)),
                }
            }
            for _ in (0..self.rate).filter(|_| (self.has_traffic)(at)) {
                let machine = random.below(self.machines);
                if !remotes[machine].is_excluded(nanos) {
                    doubts.extend(remotes[machine].sent(nanos).then_some(machine));
                    let is_answered = passes(&mut random, machine) && !(self.is_mute)(machine, at);
                    if is_answered {
                        in_flight.entry(back).or_default().push((machine, Packet::Answer));
                    }
                    if !is_answered || back > at + SECOND {
                        in_flight.entry(at + SECOND).or_default().push((machine, Packet::Retransmission));
                    }
                }
            }
            if (self.is_stalled)(at) {
                continue;
            }
            doubts.drain(..).for_each(|machine| out.judge.doubt(address(machine), now));
            echoes.drain(..).for_each(|(machine, sent)| out.judge.answered(address(machine), sent, now));
            let heard_at = |address: Ipv4Addr| Time::from_nanos(remotes[address.to_bits() as usize].heard_at);
            for probe in out.judge.step(now, heard_at) {
                let machine = probe.address.to_bits() as usize;
                out.probes.push(at);
                if passes(&mut random, machine) && (probe.connects || !(self.drops_pings)(machine, at)) {
                    in_flight.entry(back).or_default().push((machine, Packet::Echo(now)));
                }
            }
            assert!(out.judge.next_step().is_none_or(|next| next > now), "the agent would not sleep");
            for changed in out.judge.take_changed() {
                let (machine, is_excluded) =
                    (changed.to_bits() as usize, out.judge.verdict(changed) == Verdict::Excluded);
                if is_excluded != remotes[machine].is_excluded(nanos) {
                    remotes[machine].excluded_until = if is_excluded { u64::MAX } else { 0 };
                    out.changes.push((at, machine, is_excluded));
                }
            }
        }
        out
    }
}

#[test]
fn a_lost_machine_is_excluded_after_a_second_and_taken_back_when_it_answers_steadily() {
    let is_down: When = |machine, at| machine == 0 && (5000..15_000).contains(&at);
    for seed in SEEDS {
        let (lost, returned) = World { is_down, ..WORLD }.run(seed).loss_and_return();
        assert!((5900..6300).contains(&lost) && (18_000..19_300).contains(&returned), "{lost} {returned}");
        let (lost, returned) =
            World { is_down, loss: 5, round_trip: 80, ..WORLD }.run(seed).loss_and_return();
        assert!(lost < 7000 && returned < 25_000, "seed {seed}: {lost} {returned}");
    }
}

#[test]
fn loss_delay_policies_and_a_starved_agent_exclude_nothing() {
    let world = World { seconds: 240, loss: 5, ..WORLD };
    let worlds = [
        world,
        World { round_trip: 700, ..world },
        World { is_mute: |_, _| true, ..world },
        World { is_mute: |_, _| true, is_stalled: |at| at % 3000 > 20, ..world },
        World { is_down: |_, at| at % 5000 < 400, ..world },
        World { drops_pings: |_, at| at > 5000, ..world },
        World { drops_pings: |_, at| at > 5000, is_mute: |_, _| true, loss: 0, ..world },
    ];
    for (seed, world) in SEEDS.flat_map(|seed| worlds.map(|world| (seed, world))) {
        let outcome = world.run(seed);
        assert_eq!(outcome.changes, [], "seed {seed}");
        assert_eq!(outcome.judge.verdict(address(0)), Verdict::Reachable, "it could have been excluded");
    }
}

/// One other node, whose link is quick for the first five seconds.
const SLOW_LINK: World = World { machines: 1, seconds: 60, ..WORLD };

/// A queue that grows by a tenth of the time, and drops packets once it is full.
fn filling(at: u64, full: u64, drops: u64) -> (u64, u64) {
    let delay = at.saturating_sub(5000) / 10;
    if delay < full { (delay, 0) } else { (full, drops) }
}

#[test]
fn a_full_queue_excludes_nothing() {
    let all: fn(u64) -> bool = |_| true;
    let few: fn(u64) -> bool = |at| at % 2000 == 0;
    let few_when_full: fn(u64) -> bool = |at| at < 1000 || (at >= 20_000 && at % 2000 == 0);
    let all_when_full: fn(u64) -> bool = |at| !(1000..20_000).contains(&at);
    let world = |has_traffic, queue| World { has_traffic, queue, ..SLOW_LINK };
    let worlds = [
        // 11 Mbit/s into a link with 10 Mbit/s and room for 1,000 packets.
        world(all, |at| filling(at, 1150, 40)),
        world(few, |at| filling(at, 1150, 40)),
        world(few_when_full, |at| filling(at, 1150, 40)),
        world(all_when_full, |at| filling(at, 1150, 40)),
        World { is_mute: |_, _| true, ..world(all, |at| filling(at, 1150, 40)) },
        // Much longer queues.
        world(all, |at| filling(at, 5000, 10)),
        world(few, |at| filling(at, 5000, 10)),
        // Floods that fill the queue at once, and again and again.
        world(all, |at| if at > 5000 { (1100, 10) } else { (0, 0) }),
        world(few, |at| if at > 5000 { (1100, 10) } else { (0, 0) }),
        world(all, |at| if at % 10_000 > 5000 { (1100, 10) } else { (0, 0) }),
        // A flood with ten times the link's rate.
        world(all, |at| if at > 5000 { (100, 90) } else { (0, 0) }),
        world(few, |at| if at > 5000 { (100, 70) } else { (0, 0) }),
    ];
    for (seed, (index, world)) in SEEDS.flat_map(|seed| worlds.iter().enumerate().map(move |it| (seed, it))) {
        let outcome = world.run(seed);
        assert_eq!(outcome.changes, [], "seed {seed}, world {index}");
        assert_eq!(outcome.judge.verdict(address(0)), Verdict::Reachable, "it could have been excluded");
    }
}

#[test]
fn the_first_late_answer_ends_an_exclusion_and_the_same_delay_causes_no_other() {
    let steady: fn(u64) -> (u64, u64) = |at| if at > 5000 { (4000, 20) } else { (0, 0) };
    let repeated: fn(u64) -> (u64, u64) = |at| if at % 15_000 > 5000 { (4000, 20) } else { (0, 0) };
    for (seed, queue) in SEEDS.flat_map(|seed| [(seed, steady), (seed, repeated)]) {
        let (_, returned) = World { queue, seconds: 200, ..SLOW_LINK }.run(seed).loss_and_return();
        assert!(returned < 9500, "seed {seed}: {returned}");
    }
}

#[test]
fn a_lost_machine_is_excluded_whatever_its_link_was_like() {
    let lost = World { is_down: |_, at| at >= 100_000, seconds: 120, ..SLOW_LINK };
    let worlds = [
        // The flood has ended more than a minute ago, or it lasts.
        (
            World {
                queue: |at| if at < 30_000 { filling(at, 1150, 40) } else { (0, 0) },
                has_traffic: |at| at > 30_000 || at % 2000 == 0,
                ..lost
            },
            1300,
        ),
        (World { queue: |at| filling(at, 1150, 40), has_traffic: |at| at % 2000 == 0, ..lost }, 7000),
        // The first traffic after a long time.
        (World { has_traffic: |at| !(1000..100_000).contains(&at), ..lost }, 2300),
        // An agent that did not run has read answers late.
        (World { is_mute: |_, _| true, is_stalled: |at| at < 95_000 && at % 3000 > 0, ..lost }, 1300),
    ];
    for (seed, (world, most)) in SEEDS.flat_map(|seed| worlds.map(|world| (seed, world))) {
        let changes = world.run(seed).changes;
        let is_in_time = matches!(changes[..], [(at, 0, true)] if (100_000..100_000 + most).contains(&at));
        assert!(is_in_time, "seed {seed}: {changes:?} within {most}");
    }
}

#[test]
fn a_machine_that_was_frozen_and_then_answers_old_probes_has_to_answer_steadily() {
    let frozen = |at| (if (5000..25_000).contains(&at) { 25_000 - at } else { 0 }, 0);
    let (lost, returned) = World { queue: frozen, ..SLOW_LINK }.run(1).loss_and_return();
    assert!(lost < 6300 && (28_000..29_000).contains(&returned), "{lost} {returned}");
}

#[test]
fn a_machine_that_has_never_answered_a_probe_is_reported_but_not_judged() {
    let outcome = World { drops_pings: |_, _| true, is_down: |_, at| at > 5000, ..WORLD }.run(1);
    assert_eq!((outcome.judge.verdict(address(0)), &outcome.changes[..]), (Verdict::Silent, &[][..]));
    let later = World { drops_pings: |_, at| at < 20_000, seconds: 90, ..WORLD }.run(1);
    assert_eq!(later.judge.verdict(address(0)), Verdict::Reachable);
}

#[test]
fn a_machine_that_returns_behind_a_firewall_against_pings_is_taken_back() {
    let is_down: When = |machine, at| machine == 0 && (5000..15_000).contains(&at);
    let world = World { is_down, drops_pings: |_, at| at > 5000, seconds: 40, ..WORLD };
    assert!(world.run(1).loss_and_return().1 < 35_000);
}

#[test]
fn a_flapping_link_causes_few_changes() {
    let flaps: [(When, usize); 3] = [
        (|machine, at| machine == 0 && at > 5000 && at % 2000 < 1000, 1),
        (|machine, at| machine == 0 && at > 5000 && at % 2600 < 1300, 1),
        (|machine, at| machine == 0 && at > 5000 && at % 8000 < 2000, 3),
    ];
    for (seed, (is_down, most)) in SEEDS.flat_map(|seed| flaps.map(|flap| (seed, flap))) {
        let changes = World { is_down, seconds: 120, ..WORLD }.run(seed).changes;
        assert!(changes.len() <= most, "seed {seed}: {changes:?}");
    }
}

#[test]
fn an_idle_node_probes_a_bounded_number_of_machines_once_and_then_sleeps() {
    for (machines, probes) in [(4, 4), (5000, SURVEYED)] {
        let outcome = World { machines, rate: 0, ..WORLD }.run(1);
        assert_eq!((outcome.probes.len(), outcome.judge.next_step()), (probes, None));
    }
}

#[test]
fn among_5000_machines_at_most_20_probes_are_sent_in_a_second_and_a_lost_one_is_found() {
    let world = World { machines: 5000, rate: 20, seconds: 90, ..WORLD };
    for world in
        [world, World { is_mute: |machine, _| machine > 0, ..world }, World { round_trip: 300, ..world }]
    {
        let outcome = world.run(1);
        assert!(
            (8..=20).contains(&outcome.most_probes_in_a_second()),
            "{}",
            outcome.most_probes_in_a_second()
        );
        assert_eq!(outcome.changes, []);
    }
    // The others get traffic that is never answered.
    let is_down: When = |machine, at| machine == 0 && (40_000..70_000).contains(&at);
    let (lost, returned) =
        World { is_down, is_mute: |machine, _| machine > 0, ..world }.run(1).loss_and_return();
    assert!(lost < 55_000 && returned < 75_000, "{lost} {returned}");
}

#[test]
fn a_node_that_loses_its_own_link_takes_all_machines_back() {
    let world = World {
        machines: 40,
        rate: 5,
        seconds: 40,
        is_down: |_, at| (10_000..25_000).contains(&at),
        ..WORLD
    };
    let changes = world.run(1).changes;
    assert_eq!(changes.iter().filter(|(.., is_excluded)| *is_excluded).count(), 40);
    assert!(changes.len() == 80 && changes.iter().all(|(at, ..)| *at < 35_000), "{changes:?}");
}

#[test]
fn verdicts_of_an_earlier_agent_hold_and_removed_machines_are_forgotten() {
    let mut judge = Judge::default();
    judge.add(address(0), Verdict::Excluded, clock(0));
    judge.add(address(1), Verdict::Reachable, clock(0));
    judge.add(address(0), Verdict::Untested, clock(0));
    assert_eq!(judge.step(clock(0), |_| Time::ZERO), [Probe { address: address(0), connects: true }]);
    judge.answered(address(0), clock(0), clock(1));
    assert_eq!(judge.verdict(address(0)), Verdict::Excluded, "one answer is not enough");
    judge.remove(address(0));
    judge.doubt(address(0), clock(2));
    assert_eq!(judge.next_step(), None);
}
