//! The figures of the last hour, for `/skep/flows?since=&step=`: the differences between reports, with the names of their time. Older
//! ones are merged. If the memory does not suffice, the least active subjects lose their client, and then their figures. Pure: no clock or
//! I/O.

use foldhash::fast::RandomState;
use prost::encoding::{decode_varint, encode_varint};
use skep_reports::{Figures, Interval, Measure, Peer, Subject, Timeline, TrafficReport};
use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::Duration;

/// Maximum age of figures.
const MAX_AGE: Duration = Duration::from_secs(3600);
/// Periods from an age on are merged until they have about this length.
const LENGTHS: [(Duration, Duration); 2] =
    [(Duration::from_secs(300), Duration::from_secs(55)), (Duration::from_secs(60), Duration::from_secs(12))];
/// Maximum size of all periods and their subjects. That is enough for about 4,000 subjects that are always active.
const MAX_BYTES: usize = 7 << 20;
/// Maximum number of subjects of a period.
const MAX_SUBJECTS: usize = 8192;
/// Maximum number of figures in a response. Beyond it, the intervals are longer than asked for.
const MAX_SAMPLES: usize = 40_000;
/// How long the sums of another program are remembered while it does not answer. Otherwise, all of them would be new afterwards.
const SILENCE: Duration = Duration::from_secs(600);

/// A [`Subject`] as JSON, which has a third of the size.
type Stored = Arc<Box<[u8]>>;
type Samples = HashMap<Stored, Figures, RandomState>;

/// Appends figures as numbers of variable length, after a bit for each that is not zero.
fn encode(mut figures: Figures, out: &mut Vec<u8>) {
    let micros = |seconds: f64| (seconds * 1e6).round() as u64;
    let lengths = [figures.last_error.len(), figures.durations.0.len()].map(|length| length as u64);
    let others = [micros(figures.seconds), figures.waiting, micros(figures.waited_seconds)];
    let numbers = figures.counters().map(|counter| *counter).into_iter().chain(others).chain(lengths);
    encode_varint(numbers.clone().rev().fold(0, |bits, number| bits << 1 | u64::from(number != 0)), out);
    numbers.filter(|number| *number != 0).for_each(|number| encode_varint(number, out));
    out.extend_from_slice(figures.last_error.as_bytes());
    for (micros, count) in figures.durations.0 {
        encode_varint(micros.into(), out);
        encode_varint(count, out);
    }
}

/// Takes what [`encode`] has appended.
fn decode(bytes: &mut &[u8]) -> Option<Figures> {
    let (mut bits, mut figures) = (decode_varint(bytes).ok()?, Figures::default());
    let mut others = [0; 5];
    for number in figures.counters().into_iter().chain(&mut others) {
        *number = if bits & 1 == 0 { 0 } else { decode_varint(bytes).ok()? };
        bits >>= 1;
    }
    let [micros, waiting, waited, code, durations] = others;
    (figures.seconds, figures.waiting, figures.waited_seconds) =
        (micros as f64 / 1e6, waiting, waited as f64 / 1e6);
    figures.last_error = String::from_utf8_lossy(bytes.split_off(..code as usize)?).into_owned();
    for _ in 0..durations {
        figures.durations.0.insert(decode_varint(bytes).ok()? as u32, decode_varint(bytes).ok()?);
    }
    Some(figures)
}

/// The figures of some time.
#[derive(Default)]
struct Period {
    from: Duration,
    until: Duration,
    subjects: Box<[Stored]>,
    /// Those of each subject, encoded.
    figures: Box<[u8]>,
    omitted: u64,
}

impl Period {
    fn set(&mut self, samples: Samples) {
        let mut bytes = Vec::new();
        let subjects = samples.into_iter().map(|(subject, figures)| {
            encode(figures, &mut bytes);
            subject
        });
        self.subjects = subjects.collect();
        self.figures = bytes.into();
    }

    fn samples(&self) -> impl Iterator<Item = (Stored, Figures)> {
        let mut bytes = &*self.figures;
        self.subjects.iter().map_while(move |subject| Some((subject.clone(), decode(&mut bytes)?)))
    }

    fn bytes(&self) -> usize {
        size_of_val(&*self.subjects) + self.figures.len()
    }
}

/// The sums of consecutive periods, and the most subjects that one of them lacks.
fn merged(periods: &[Period]) -> (Samples, u64) {
    let mut sums = Samples::default();
    for (subject, figures) in periods.iter().flat_map(Period::samples) {
        sums.entry(subject).or_default().append(&figures);
    }
    (sums, periods.iter().map(|period| period.omitted).max().unwrap_or_default())
}

/// One copy of each subject.
#[derive(Default)]
struct Subjects(HashSet<Stored, RandomState>);

impl Subjects {
    fn store(&mut self, subject: &Subject) -> Stored {
        let new: Stored = Arc::new(serde_json::to_vec(subject).unwrap_or_default().into());
        self.0.get(&new).cloned().unwrap_or_else(|| {
            self.0.insert(new.clone());
            new
        })
    }

    /// Removes those that no period has, and returns the size of the others.
    fn shrink(&mut self) -> usize {
        /// Two allocations, and a place in the set.
        const OVERHEAD: usize = 80;
        self.0.retain(|subject| Arc::strong_count(subject) > 1);
        self.0.shrink_to(2 * self.0.len());
        self.0.iter().map(|subject| subject.len() + OVERHEAD).sum()
    }

    /// Reduces samples to at most `limit`, and returns how many have lost their client or are missing. Failures stay longest. The other
    /// clients of a server are summed, so that its totals stay right as long as possible.
    fn reduce(&mut self, samples: &mut Samples, limit: usize) -> u64 {
        if samples.len() <= limit {
            return 0;
        }
        let mut all: Vec<(Stored, Figures)> = samples.drain().collect();
        all.sort_by_key(|(_, one)| Reverse((one.errors > 0 || one.waiting > 0, one.count, one.segments)));
        let rest = all.split_off(limit / 4 * 3);
        samples.extend(all);
        for (subject, figures) in &rest {
            let subject: Subject = serde_json::from_slice(subject).unwrap_or_default();
            let others = self.store(&Subject { client: Peer::default(), ..subject });
            if samples.len() < limit || samples.contains_key(&others) {
                samples.entry(others).or_default().add(figures);
            }
        }
        rest.len() as u64
    }
}

/// What a node keeps. Times are those of the programs' clock.
#[derive(Default)]
pub(super) struct LastHour {
    /// The time of the last report.
    pub(super) read: Option<Duration>,
    /// Its sums, encoded, by a hash of their addresses; each with the time until which it is remembered.
    sums: HashMap<u64, (Box<[u8]>, Duration), RandomState>,
    counted: Vec<Peer>,
    /// The oldest one first.
    periods: Vec<Period>,
    subjects: Subjects,
}

impl LastHour {
    /// Adds what is new in a report. The first one has sums of an unknown time, and is only remembered.
    pub(super) fn record(&mut self, report: &TrafficReport, now: Duration) {
        let mut samples = Samples::default();
        for (number, subject, total) in report.figures() {
            let Subject { measure, client, server, port, protocol, name, .. } = &subject;
            let identity = (number, measure, &client.address, &server.address, port, protocol, name);
            let is_own = !matches!(measure, Measure::Routed | Measure::Lookups);
            let mut bytes = Vec::new();
            encode(total, &mut bytes);
            // Decoded again, so that both sums are rounded alike.
            let total = decode(&mut &*bytes).unwrap_or_default();
            let kept = (bytes.into(), if is_own { now } else { now + SILENCE });
            let before = self.sums.insert(self.sums.hasher().hash_one(identity), kept);
            let new = total.since(&before.and_then(|(bytes, _)| decode(&mut &*bytes)).unwrap_or_default());
            if new != Figures::default() && self.read.is_some() {
                samples.entry(self.subjects.store(&subject)).or_default().add(&new);
            }
        }
        self.sums.retain(|_, (_, until)| *until >= now);
        self.sums.shrink_to(2 * self.sums.len());
        self.counted.clone_from(&report.counted);
        if let Some(from) = self.read.replace(now) {
            let period = self.period(from, now, (samples, 0), MAX_SUBJECTS);
            self.periods.push(period);
            self.merge_old(now);
            self.make_room();
        }
    }

    fn period(&mut self, from: Duration, until: Duration, sums: (Samples, u64), limit: usize) -> Period {
        let (mut samples, omitted) = sums;
        let omitted = omitted + self.subjects.reduce(&mut samples, limit);
        let mut period = Period { from, until, omitted, ..Period::default() };
        period.set(samples);
        period
    }

    fn merge_old(&mut self, now: Duration) {
        self.periods.retain(|period| now.saturating_sub(period.until) < MAX_AGE);
        let mut at = 0;
        while let Some(pair @ [first, second]) = self.periods.get(at..at + 2) {
            let is_short = |(age, length): &(Duration, Duration)| {
                now.saturating_sub(second.until) >= *age && first.until.saturating_sub(first.from) < *length
            };
            if LENGTHS.iter().any(is_short) {
                let both = self.period(first.from, second.until, merged(pair), MAX_SUBJECTS);
                self.periods.splice(at..at + 2, [both]);
            } else {
                at += 1;
            }
        }
    }

    /// Reduces the largest periods until all fit.
    fn make_room(&mut self) {
        while self.subjects.shrink() + self.periods.iter().map(Period::bytes).sum::<usize>() > MAX_BYTES {
            let sizes = self.periods.iter().map(|period| period.subjects.len());
            let Some((at, size)) = sizes.enumerate().max_by_key(|(at, size)| (*size, Reverse(*at))) else {
                return;
            };
            let Some(one @ [largest]) = self.periods.get(at..=at) else { return };
            let smaller = self.period(largest.from, largest.until, merged(one), size / 4 * 3);
            self.periods.splice(at..=at, [smaller]);
        }
    }

    /// The figures of this time before now, in intervals of at least `step`.
    pub(super) fn timeline(&self, since: Duration, mut step: Duration, now: Duration) -> Timeline {
        let first = self.periods.partition_point(|period| now.saturating_sub(period.until) >= since);
        let wanted = self.periods.get(first..).unwrap_or_default();
        let size = |group: &&[Period]| {
            let subjects = group.iter().flat_map(|period| &period.subjects);
            subjects.map(Arc::as_ptr).collect::<HashSet<_, RandomState>>().len()
        };
        let mut groups = in_steps(wanted, step);
        while groups.len() > 1 && groups.iter().map(size).sum::<usize>() > MAX_SAMPLES {
            step = (2 * step).max(Duration::from_secs(15));
            groups = in_steps(wanted, step);
        }
        let mut timeline = Timeline { counted: self.counted.clone(), ..Timeline::default() };
        let mut indexes: HashMap<Stored, usize, RandomState> = HashMap::default();
        let age = |at: Duration| now.saturating_sub(at).as_millis() as f64 / 1e3;
        for group in groups {
            let (Some(first), Some(last)) = (group.first(), group.last()) else { continue };
            let (samples, omitted) = merged(group);
            let figures = samples.into_iter().map(|(subject, figures)| {
                let index = indexes.entry(subject).or_insert_with_key(|subject| {
                    timeline.subjects.push(serde_json::from_slice(subject).unwrap_or_default());
                    timeline.subjects.len() - 1
                });
                (*index, figures)
            });
            let figures = figures.collect();
            timeline.intervals.push(Interval {
                from: age(first.from),
                until: age(last.until),
                figures,
                omitted,
            });
        }
        timeline
    }
}

/// Groups of at least this length, counted from the end; the oldest one, which comes first, may be shorter.
fn in_steps(mut periods: &[Period], step: Duration) -> Vec<&[Period]> {
    let mut groups = Vec::new();
    while let Some(last) = periods.last() {
        let start = periods.iter().rposition(|period| last.until.saturating_sub(period.from) >= step);
        groups.extend(periods.split_off(start.unwrap_or(0)..));
    }
    groups.reverse();
    groups
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_reports::{DnsReport, HttpReport};

    const HOUR: Duration = MAX_AGE;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(100_000 + seconds)
    }

    fn pod(name: &str, number: u32) -> Peer {
        let address = std::net::Ipv4Addr::from_bits(0x0af4_0000 + number).to_string();
        let (namespace, workload) = ("production".to_owned(), name.to_owned());
        Peer {
            address,
            namespace,
            pod: format!("{name}-7d9f8c6b5d-{number:05}"),
            workload,
            ..Peer::default()
        }
    }

    fn calls(client: u32, requests: u64, errors: u64) -> HttpReport {
        let (client, server, seconds) = (pod("front", client), pod("api", 0), requests as f64 / 7.0);
        HttpReport {
            client,
            server,
            port: 80,
            requests,
            errors,
            timed: requests,
            seconds,
            ..HttpReport::default()
        }
    }

    fn report(http: impl IntoIterator<Item = HttpReport>) -> TrafficReport {
        TrafficReport { http: http.into_iter().collect(), ..TrafficReport::default() }
    }

    fn total(timeline: &Timeline) -> Figures {
        let mut sum = Figures::default();
        timeline.samples().for_each(|(.., figures)| sum.add(figures));
        sum
    }

    #[test]
    fn figures_are_the_same_after_they_were_stored() {
        let durations = vec![(16, 1), (u32::MAX, u64::MAX)].into();
        let mut all = Figures {
            seconds: 1.5,
            waiting: 3,
            waited_seconds: 0.25,
            last_error: "57014".into(),
            durations,
            ..Figures::default()
        };
        all.counters().into_iter().zip(1..).for_each(|(counter, number)| *counter = number * 1000);
        let mut bytes = Vec::new();
        [all.clone(), Figures::default()].into_iter().for_each(|figures| encode(figures, &mut bytes));
        let mut bytes = &*bytes;
        assert_eq!([(); 3].map(|()| decode(&mut bytes)), [Some(all), Some(Figures::default()), None]);
    }

    #[test]
    fn outage_stays_for_an_hour_with_the_names_of_its_time() {
        let mut kept = LastHour::default();
        let mut record = |from: u64, until: u64| {
            for second in (from..=until).step_by(2) {
                // The first report has 50 errors of an earlier time. Later, another pod gets the address.
                let mut sums = calls(1, 1000 + 10 * second, 50 + second.clamp(600, 660) - 600);
                sums.server.pod = if second <= 700 { "old" } else { "new" }.to_owned();
                kept.record(&report([sums]), at(second));
            }
            (kept.timeline(HOUR, Duration::ZERO, at(until)), kept.periods.len())
        };
        let (timeline, _) = record(0, 1800);
        assert_eq!((total(&timeline).count, total(&timeline).errors), (18_000, 60));
        for (interval, subject, _) in timeline.samples().filter(|(.., figures)| figures.errors > 0) {
            assert_eq!(subject.server.pod, "old");
            assert!(interval.from < 1270.0 && interval.until > 1070.0, "{interval:?}");
        }
        let (timeline, periods) = record(1802, 4400);
        assert_eq!(total(&timeline).errors, 0);
        assert!(timeline.intervals[0].from >= 3600.0 && periods < 120, "{periods}");
    }

    #[test]
    fn intervals_cover_the_time_that_is_asked_for() {
        let mut kept = LastHour::default();
        [0, 15, 30, 45, 47]
            .into_iter()
            .for_each(|second| kept.record(&report([calls(1, second, 0)]), at(second)));
        let ages = |since, step| -> Vec<(f64, f64, u64)> {
            let timeline = kept.timeline(Duration::from_secs(since), Duration::from_secs(step), at(48));
            timeline
                .samples()
                .map(|(interval, _, figures)| (interval.from, interval.until, figures.count))
                .collect()
        };
        assert_eq!(ages(10, 10), [(18.0, 1.0, 17)]);
        assert_eq!(ages(10, 0), [(18.0, 3.0, 15), (3.0, 1.0, 2)]);
        assert_eq!(ages(600, 30), [(48.0, 33.0, 15), (33.0, 1.0, 32)]);
    }

    #[test]
    fn a_large_response_has_longer_intervals_and_the_same_totals() {
        const CLIENTS: usize = 2000;
        let mut kept = LastHour::default();
        let subject = |client| Subject { client: pod("front", client), ..Subject::default() };
        let subjects =
            Vec::from_iter((0..CLIENTS as u32).map(|client| kept.subjects.store(&subject(client))));
        let mut add_period = |index: usize| {
            let one = |subject: &Stored| (subject.clone(), Figures { count: 1, ..Figures::default() });
            let (from, until) = (at(15 * index as u64), at(15 * index as u64 + 15));
            let period = kept.period(from, until, (subjects.iter().map(one).collect(), 0), MAX_SUBJECTS);
            kept.periods.push(period);
            (index + 1 >= MAX_SAMPLES / CLIENTS).then(|| kept.timeline(HOUR, Duration::ZERO, until))
        };
        let timelines = Vec::from_iter((0..=MAX_SAMPLES / CLIENTS).filter_map(&mut add_period));
        let sizes =
            timelines.iter().map(|one| (one.intervals.len(), one.samples().count(), total(one).count));
        assert_eq!(Vec::from_iter(sizes), [(20, 40_000, 40_000), (11, 22_000, 42_000)]);
        assert!(timelines[1].intervals.iter().all(|interval| interval.omitted == 0));
        assert_eq!(timelines[1].intervals[0].from, 315.0);
    }

    #[test]
    fn idle_sums_take_no_room_but_waiting_calls_do() {
        let mut kept = LastHour::default();
        let stuck = HttpReport { waiting: 2, waited_seconds: 9.0, ..calls(2, 5, 0) };
        (0..3).for_each(|n| kept.record(&report([calls(1, 5, 1), stuck.clone()]), at(15 * n)));
        let timeline = kept.timeline(HOUR, HOUR, at(30));
        let [(_, subject, figures)] = timeline.samples().collect::<Vec<_>>()[..] else {
            panic!("{timeline:?}")
        };
        assert_eq!((&subject.client, figures.count, figures.waiting), (&stuck.client, 0, 2));
    }

    #[test]
    fn sums_of_a_program_that_was_silent_are_not_new_but_expired_ones_are() {
        let both = |count: u64| {
            let dns = DnsReport {
                client: pod("api", 0),
                responses: [("NXDOMAIN".into(), count)].into(),
                seconds: 0.0,
            };
            TrafficReport { dns: vec![dns], ..report([calls(1, count, 0)]) }
        };
        let mut kept = LastHour::default();
        for (second, report) in [(0, both(100)), (15, report([])), (30, both(101))] {
            kept.record(&report, at(second));
        }
        let sum = total(&kept.timeline(HOUR, HOUR, at(30)));
        assert_eq!((sum.count, sum.errors), (101 + 1, 1));
    }

    #[test]
    fn flood_of_clients_keeps_the_memory_the_totals_and_the_failures() {
        const CLIENTS: u32 = 9000;
        let meter = skep_allocations::Meter::start(usize::MAX);
        let mut kept = LastHour::default();
        for round in 0..5 {
            let flood = (1..CLIENTS).map(|client| calls(round * CLIENTS + client, 100, 0));
            kept.record(
                &report(flood.chain([calls(0, round.into(), round.into())])),
                at(15 * u64::from(round)),
            );
            assert!(meter.live() <= 10 << 20, "{}", meter.live());
        }
        let timeline = kept.timeline(HOUR, Duration::ZERO, at(60));
        assert_eq!(total(&timeline).count, 4 * (100 * u64::from(CLIENTS - 1) + 1));
        let failed = timeline
            .samples()
            .filter(|(_, subject, figures)| figures.errors == 1 && subject.client == pod("front", 0));
        assert_eq!(failed.count(), 4);
        assert!(timeline.intervals.iter().all(|interval| interval.omitted > 0));
    }
}
