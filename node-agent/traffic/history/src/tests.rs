//! From reports to responses, through a real database.

use super::*;
use skep_reports::{DnsReport, Figures, HttpReport, TrafficFilter};
use skep_testing::{Random, run};
use std::fs;

/// The beginning of an hour, in seconds since 1970.
const START: u32 = 1_800_000_000;

fn at(second: u32) -> Timestamp {
    Timestamp::from_second((START + second).into()).unwrap()
}

fn pod(name: &str, number: u32) -> Peer {
    let address = std::net::Ipv4Addr::from_bits(0x0af4_0000 + number).to_string();
    let (namespace, workload) = ("production".to_owned(), name.to_owned());
    Peer { address, namespace, pod: format!("{name}-7d9f8c6b5d-{number:05}"), workload, ..Peer::default() }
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

fn event(second: u32, kind: &str) -> FlowEvent {
    FlowEvent {
        at: format!("{:.6}", at(second)),
        kind: kind.into(),
        client: pod("front", 1),
        ..FlowEvent::default()
    }
}

fn total(history: &FlowHistory) -> Figures {
    let mut sum = Figures::default();
    history.timeline.iter().flat_map(Timeline::samples).for_each(|(.., figures)| sum.add(figures));
    sum
}

/// An agent with its data directory.
struct Node {
    dir: tempfile::TempDir,
    past: Past,
    now: u32,
}

impl Node {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Node { past: Past::new(dir.path()), dir, now: 0 }
    }

    fn restart(&mut self) {
        self.past = Past::new(self.dir.path());
    }

    fn read(&mut self, second: u32, report: &TrafficReport) {
        self.now = second;
        // A reading comes a moment late.
        let late = Duration::from_millis(7);
        self.past.record(report, at(second) + late, Duration::from_secs(second.into()) + late);
    }

    /// One request in each second, read at these times.
    fn serve(&mut self, seconds: impl IntoIterator<Item = u32>) {
        for second in seconds {
            self.read(second, &report([calls(1, second.into(), 0)]));
            self.past.save(false).unwrap();
        }
    }

    fn ask(&self, seconds: Range<u32>, step: u32) -> FlowHistory {
        let (since, until) = (seconds.end - seconds.start, Some(START + seconds.end));
        let query =
            HistoryQuery { since, until, step: Some(step), events: Events::All, ..HistoryQuery::default() };
        self.past.answer(&query, None, at(self.now))
    }

    fn count(&self, seconds: Range<u32>) -> u64 {
        total(&self.ask(seconds, 60)).count
    }

    fn file(&self) -> std::path::PathBuf {
        self.dir.path().join(DIRECTORY).join("history.db")
    }
}

#[test]
fn every_period_has_its_counts_whatever_the_readings_and_restarts() {
    for seed in 0..if run::is_long() { 100 } else { 3 } {
        let (mut random, mut node) = (Random::new(seed), Node::new());
        // By minute: the requests, failures and seconds that an agent has read.
        let mut minutes = [[0; 3]; 135];
        let (mut requests, mut unread) = (0, None::<[u64; 3]>);
        for second in 0..=60 * minutes.len() as u32 {
            let restarts = random.one_in(900);
            if second % 15 == 0 || restarts || random.one_in(20) {
                node.read(second, &report([calls(1, requests, 0)]));
                if let Some(new) = unread.replace([0; 3]) {
                    minutes[(second as usize - 1) / 60]
                        .iter_mut()
                        .zip(new)
                        .for_each(|(sum, new)| *sum += new);
                }
                node.past.save(restarts).unwrap();
            }
            if restarts {
                node.restart();
                unread = None;
            }
            let (new, fails) = (random.below(5_u64), random.one_in(30));
            requests += new;
            if let Some(unread) = &mut unread {
                *unread = [unread[0] + new, unread[1] + u64::from(fails), unread[2] + 1];
                let at = format!("{:.6}", at(second) + Duration::from_millis(500));
                fails.then(|| node.past.add(&FlowEvent { at, ..event(second, "failed") }));
            }
        }
        let last = minutes.len();
        let chosen = Vec::from_iter(
            (0..20).map(|_| random.below(last)).map(|first| first..last.min(first + 1 + first % 70)),
        );
        for range in chosen.into_iter().chain([0..last, 60..120, last - 1..last, last - 7..last]) {
            let sum = |index: usize| minutes[range.clone()].iter().map(|minute| minute[index]).sum::<u64>();
            for step in [4, 60, 3600, WEEK] {
                let history = node.ask(60 * range.start as u32..60 * range.end as u32, step);
                let known: f64 =
                    history.timeline.iter().flat_map(|one| &one.intervals).map(|one| one.known()).sum();
                let found = [
                    total(&history).count,
                    history.events.iter().map(FlowEvent::times).sum(),
                    known.round() as u64,
                ];
                assert_eq!(found, [0, 1, 2].map(sum), "seed {seed}, minutes {range:?}, step {step}");
            }
        }
    }
}

#[test]
fn minutes_stay_for_two_days_hours_for_a_week_and_single_connections_for_an_hour() {
    const DAY: u32 = 86_400;
    let mut node = Node::new();
    for second in (0..=8 * DAY).step_by(60) {
        node.past.add(&event(second, "opened"));
        node.read(second, &report([calls(1, second.into(), 0)]));
        if second % 1800 == 0 {
            node.past.save(false).unwrap();
        }
    }
    node.restart();
    let minute = |age: u32| node.ask(8 * DAY - age..8 * DAY - age + 60, 60);
    let found = [3600, 3 * 3600, 2 * DAY, 3 * DAY, 7 * DAY, 7 * DAY + 3600].map(minute);
    let found = found.map(|history| (total(&history).count, history.events.len()));
    assert_eq!(found, [(60, 1), (60, 0), (60, 0), (3600, 0), (3600, 0), (0, 0)]);
    assert_eq!(total(&node.ask(DAY..8 * DAY, WEEK)).count, u64::from(WEEK));
}

#[test]
fn the_oldest_minutes_make_room_and_their_hours_stay() {
    let mut node = Node::new();
    node.past.archive.lock().0.max_bytes = 48 << 10;
    node.serve((0..=6 * 3600).step_by(60));
    node.restart();
    assert!(fs::metadata(node.file()).unwrap().len() <= 56 << 10);
    assert_eq!(
        [0..60, 5 * 3600..5 * 3600 + 60, 0..6 * 3600].map(|range| node.count(range)),
        [3600, 60, 6 * 3600]
    );
}

#[test]
fn damage_anywhere_in_the_file_costs_only_history() {
    let mut whole = Node::new();
    whole.serve((0..=4200).step_by(60));
    whole.restart();
    let (bytes, mut random) = (fs::read(whole.file()).unwrap(), Random::new(1));
    for case in 0..if run::is_long() { 2000 } else { 40 } {
        let (mut node, mut damaged) = (Node::new(), bytes.clone());
        let place = if case % 4 == 0 { random.below(1024) } else { random.below(bytes.len()) };
        match case % 3 {
            0 => damaged.truncate(place),
            _ => damaged
                .iter_mut()
                .skip(place)
                .take(1 + random.below(40))
                .for_each(|byte| *byte = random.below(256_u16) as u8),
        }
        fs::create_dir(node.dir.path().join(DIRECTORY)).unwrap();
        fs::write(node.file(), damaged).unwrap();
        assert!(node.count(0..4200) <= 4200, "case {case}");
        node.serve([7200, 7260, 7320]);
        node.restart();
        assert_eq!(node.count(7260..7320), 60, "case {case}");
    }
}

#[test]
fn rows_wait_while_the_disk_refuses_and_answers_have_them() {
    let mut node = Node::new();
    let directory = node.dir.path().join(DIRECTORY);
    fs::write(&directory, "").unwrap();
    for second in (0..=1200).step_by(60) {
        node.read(second, &report([calls(1, second.into(), 0)]));
        assert_eq!(node.past.save(false).is_err(), second > 0);
    }
    assert_eq!(node.count(0..1200), 1200);
    fs::remove_file(directory).unwrap();
    node.past.save(false).unwrap();
    node.restart();
    assert_eq!(node.count(0..1200), 1200);
}

/// The file has four minutes around the end of an hour. Each has 60 requests with one error, a failure and a successful connection.
#[test]
fn a_database_of_format_1_opens_whole() {
    let node = Node::new();
    fs::create_dir(node.dir.path().join(DIRECTORY)).unwrap();
    fs::write(node.file(), include_bytes!("../fixtures/format-1.db")).unwrap();
    for (seconds, step, minutes) in [(3480..3720, 60, 4), (3660..3720, 60, 1), (0..3600, 3600, 2)] {
        let history = node.ask(seconds, step);
        let (sum, events) = (total(&history), history.events.iter().map(FlowEvent::times).sum());
        assert_eq!([sum.count, sum.errors, events], [60 * minutes, minutes, 2 * minutes]);
        assert_eq!(history.timeline.unwrap().subjects[0].client, pod("front", 1));
    }
}

#[test]
fn a_newer_format_is_left_alone() {
    let mut node = Node::new();
    node.serve([0, 60]);
    node.restart();
    rusqlite::Connection::open(node.file()).unwrap().execute_batch("PRAGMA user_version = 2").unwrap();
    let before = fs::read(node.file()).unwrap();
    [120, 180].into_iter().for_each(|second| node.read(second, &report([calls(1, second.into(), 0)])));
    assert!(format!("{:#}", node.past.save(false).unwrap_err()).contains("a newer version"));
    assert_eq!(fs::read(node.file()).unwrap(), before);
}

#[test]
fn jumps_of_the_clock_lose_and_repeat_nothing() {
    for jump in [-1800, 1800, 400 * 86_400] {
        let mut node = Node::new();
        node.serve((3000..=3900).step_by(15));
        let mut now = at(0);
        for second in (3915..=4800).step_by(15) {
            now = at(second) + jiff::SignedDuration::from_secs(jump);
            node.past.record(&report([calls(1, second.into(), 0)]), now, Duration::from_secs(second.into()));
            node.past.save(false).unwrap();
        }
        node.restart();
        let later = HistoryQuery { since: 7200, step: Some(3600), ..HistoryQuery::default() };
        let later = if jump > 7200 { total(&node.past.answer(&later, None, now)).count } else { 0 };
        assert_eq!(total(&node.ask(0..7200, 3600)).count + later, 1800, "{jump}");
    }
}

#[test]
fn the_present_has_short_intervals_and_what_waits() {
    let mut node = Node::new();
    let stuck = HttpReport { waiting: 2, waited_seconds: 9.0, ..calls(2, 5, 0) };
    for second in [0, 15, 30, 45, 47] {
        node.read(second, &report([calls(1, second.into(), 0), calls(3, 9, 1), stuck.clone()]));
    }
    let query = HistoryQuery { since: 10, step: Some(1), ..HistoryQuery::default() };
    let timeline = node.past.answer(&query, None, at(48)).timeline.unwrap();
    let found =
        timeline.samples().map(|(interval, _, one)| (interval.from.round() as u32, one.count, one.waiting));
    assert_eq!(Vec::from_iter(BTreeSet::from_iter(found)), [(3, 0, 2), (3, 2, 0), (18, 0, 2), (18, 15, 0)]);
}

#[test]
fn a_team_and_a_filter_get_only_their_part() {
    let mut node = Node::new();
    let of = |namespace: &str, count| {
        let [client, server] = [1, 2]
            .map(|side| Peer { namespace: namespace.into(), ..pod("a", side + 10 * namespace.len() as u32) });
        HttpReport { client, server, ..calls(0, count, 0) }
    };
    for second in [0, 60, 75] {
        let both = [of("shop", second.into()), of("other", 1000 * u64::from(second))];
        both.iter().for_each(|one| {
            node.past.add(&FlowEvent { client: one.client.clone(), ..event(second, "failed") })
        });
        let counted = both.iter().map(|one| one.server.clone()).collect();
        node.read(second, &TrafficReport { counted, ..report(both) });
        node.past.save(false).unwrap();
    }
    let query = HistoryQuery { since: 600, step: Some(60), ..HistoryQuery::default() };
    let filter = TrafficFilter { namespaces: vec!["shop".into()], ..TrafficFilter::default() };
    let of_team = node.past.answer(&query, Some(&Team("shop".into())), at(80));
    assert!(!serde_json::to_string(&of_team).unwrap().contains("other"));
    for history in [of_team, node.past.answer(&HistoryQuery { filter, ..query }, None, at(80))] {
        assert_eq!((total(&history).count, history.events.iter().map(FlowEvent::times).sum()), (75, 3));
    }
}

#[test]
fn an_idle_pod_is_counted_from_the_first_report_that_says_so() {
    let mut node = Node::new();
    for second in (0..=240).step_by(60) {
        let counted = Vec::from_iter((second >= 120).then(|| pod("idle", 1)));
        node.read(second, &TrafficReport { counted, ..report([]) });
    }
    assert_eq!([0..60, 120..180].map(|range| node.ask(range, 60).timeline.unwrap().counted.len()), [0, 1]);
}

#[test]
fn sums_of_a_program_that_was_silent_are_not_new_but_expired_ones_are() {
    let both = |count: u64| {
        let dns =
            DnsReport { client: pod("api", 0), responses: [("NXDOMAIN".into(), count)].into(), seconds: 0.0 };
        TrafficReport { dns: vec![dns], ..report([calls(1, count, 0)]) }
    };
    let mut node = Node::new();
    for (second, report) in [(0, both(100)), (15, report([])), (30, both(101))] {
        node.read(second, &report);
    }
    let sum = total(&node.ask(0..60, 60));
    assert_eq!((sum.count, sum.errors), (101 + 1, 1));
}

#[test]
fn a_large_response_has_longer_intervals_and_the_same_totals() {
    const CLIENTS: usize = 2000;
    let subject =
        |client| serde_json::to_vec(&Subject { client: pod("front", client), ..Subject::default() }).unwrap();
    let subjects = Vec::from_iter((0..CLIENTS as u32).map(subject));
    let sizes = |periods: Millis| {
        let mut builder = Builder::new(1, &|_| true);
        for from in (0..periods).map(|index| 15 * SECOND * index) {
            let samples =
                subjects.iter().map(|subject| (subject, Figures { count: 1, ..Figures::default() }));
            builder.add(period::Span { from, until: from + 15 * SECOND, ..Default::default() }, samples);
        }
        let timeline = builder.finish(HOUR);
        (timeline.intervals.len(), timeline.samples().map(|(.., one)| one.count).sum::<u64>())
    };
    assert_eq!([20, 21].map(sizes), [(timeline::MAX_SAMPLES / CLIENTS, 40_000), (11, 42_000)]);
}

#[test]
fn flood_of_clients_keeps_the_memory_the_totals_the_failures_and_other_namespaces() {
    const CLIENTS: u32 = 9000;
    let meter = skep_allocations::Meter::start(usize::MAX);
    let mut node = Node::new();
    let quiet = Peer { namespace: "other".into(), ..pod("quiet", 99_999) };
    for round in 0..5 {
        let flood = (1..CLIENTS).map(|client| calls(round * CLIENTS + client, 100, 0));
        let others = [
            calls(0, round.into(), round.into()),
            HttpReport { client: quiet.clone(), ..calls(0, round.into(), 0) },
        ];
        node.read(15 * round, &report(flood.chain(others)));
        assert!(meter.live() <= 10 << 20, "{}", meter.live());
    }
    let history = node.ask(0..60, 1);
    assert_eq!(total(&history).count, 4 * (100 * u64::from(CLIENTS - 1) + 2));
    let timeline = history.timeline.unwrap();
    let kept = |client: &Peer| timeline.samples().filter(|(_, subject, _)| subject.client == *client).count();
    assert_eq!([&pod("front", 0), &quiet].map(kept), [4, 4]);
    assert!(timeline.intervals.iter().all(|interval| interval.omitted > 0));
}
