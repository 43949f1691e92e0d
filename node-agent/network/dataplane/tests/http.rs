//! Segments and turns of real connections, as the programs on the cgroup of a pod report them.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use common::connected::{links, pins};
use common::world::{Node, Plan, V4, WAIT, both, node};
use common::{Sandbox, sandboxed, wire};
use skep_abi::http::{REQUEST_HEAD, RESPONSE_HEAD};
use skep_abi::segment::{Hint, Segment, flags, part};
use skep_abi::turn::{TurnKey, TurnSums, bucket};
use skep_abi::{LAYOUT, limits};
use skep_dataplane::{Config, Dataplane, Observation, Segments, TcMode};

const REQUEST: &[u8] = b"GET /short HTTP/1.1\r\nHost: pod\r\n\r\n";
const RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\n\r\n";

/// A message with this beginning and size.
fn message(start: &[u8], size: usize) -> Vec<u8> {
    start.iter().copied().chain(std::iter::repeat(b'x')).take(size).collect()
}

/// The cgroup of a pod, which is removed at the end.
struct PodCgroup(PathBuf);

impl PodCgroup {
    fn new(sandbox: &Sandbox) -> Self {
        let path = sandbox.cgroup.join("pod");
        fs::create_dir(&path).unwrap();
        Self(path)
    }

    /// Loads the programs, and attaches them.
    fn observe(&self, sandbox: &Sandbox, dataplane: &Dataplane, observation: Observation) -> Segments {
        let segments = dataplane.segments(&sandbox.config().object).unwrap();
        dataplane.observe(&BTreeMap::from([(self.0.clone(), observation)])).unwrap();
        segments
    }
}

impl Drop for PodCgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}

/// A connection between the pods, of which only the second one's socket is in the cgroup: its ends in the first and in the second pod.
fn connection(
    sandbox: &Sandbox,
    pod: &PodCgroup,
    node: &Node,
    p: &'static Plan,
    is_server: bool,
) -> (TcpStream, TcpStream, TcpListener) {
    fn within<T>(sandbox: &Sandbox, pod: Option<&PodCgroup>, make: impl FnOnce() -> T) -> T {
        pod.inspect(|pod| fs::write(pod.0.join("cgroup.procs"), "0").unwrap());
        let made = make();
        sandbox.leave_cgroup();
        made
    }
    let server = usize::from(is_server);
    let listen = || node.pods[server].run(move || TcpListener::bind((p.pods[server], 0)).unwrap());
    let listener = within(sandbox, is_server.then_some(pod), listen);
    let at = listener.local_addr().unwrap();
    let connect =
        || node.pods[1 - server].run(move || TcpStream::connect_timeout(&at, WAIT.unwrap()).unwrap());
    let (opened, accepted) =
        (within(sandbox, (!is_server).then_some(pod), connect), listener.accept().unwrap().0);
    [&opened, &accepted].map(|stream| stream.set_nodelay(true)).into_iter().for_each(Result::unwrap);
    if is_server { (opened, accepted, listener) } else { (accepted, opened, listener) }
}

fn transfer(from: &mut TcpStream, to: &mut TcpStream, bytes: &[u8]) {
    to.set_read_timeout(WAIT).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| from.write_all(bytes).unwrap());
        to.read_exact(&mut vec![0; bytes.len()]).unwrap();
    });
}

/// The segments that wait, without those that TCP has repeated. `hint` is the answer to each.
fn reported_with(segments: &mut Segments, hint: Hint) -> Vec<(Segment, Vec<u8>)> {
    let mut all: Vec<(Segment, Vec<u8>)> = Vec::new();
    segments.read(usize::MAX, |segment, payload| {
        let is_repeated = |(known, _): &(Segment, Vec<u8>)| {
            (known.ends, known.flags, known.length == 0) == (segment.ends, segment.flags, segment.length == 0)
                && segment.seq.wrapping_sub(known.seq) < known.length.max(1)
        };
        if !all.iter().any(is_repeated) {
            all.push((*segment, payload.to_vec()));
        }
        hint
    });
    all
}

/// The same without a hint, and without the marks of progress in skipped bodies.
fn reported(segments: &mut Segments) -> Vec<(Segment, Vec<u8>)> {
    let mut all = reported_with(segments, Hint::default());
    all.retain(|(segment, _)| segment.length > 0 || segment.flags & !flags::HEADS != flags::SENT);
    all
}

fn hint(part: u8) -> Hint {
    Hint { part: part.into(), ..Hint::default() }
}

/// The payload of the client and of the server.
fn payload(all: &[(Segment, Vec<u8>)]) -> [Vec<u8>; 2] {
    [0, flags::SENT].map(|direction| {
        let mut parts: Vec<_> = all.iter().filter(|(one, _)| one.flags & flags::SENT == direction).collect();
        let first = parts.first().map_or(0, |(one, _)| one.seq);
        parts.sort_by_key(|(one, _)| one.seq.wrapping_sub(first).cast_signed());
        parts.into_iter().flat_map(|(_, bytes)| bytes.clone()).collect()
    })
}

fn all_flags(segments: &mut Segments) -> Vec<u32> {
    reported(segments).into_iter().map(|(segment, _)| segment.flags & !flags::HEADS).collect()
}

#[test]
fn of_http_the_heads_and_the_ends_are_reported_but_no_large_bodies() {
    both(|sandbox, p| {
        let (node, pod) = (node(sandbox, p, TcMode::Probe), PodCgroup::new(sandbox));
        for observation in [Observation::Http, Observation::Calls] {
            let mut segments = pod.observe(sandbox, &node.dataplane, observation);
            let (mut client, mut server, _) = connection(sandbox, &pod, &node, p, true);
            transfer(&mut client, &mut server, REQUEST);
            transfer(&mut server, &mut client, RESPONSE);
            let [(request, asked), (response, answered)] = &reported(&mut segments)[..] else { panic!() };
            assert_eq!((&asked[..], &answered[..]), (REQUEST, RESPONSE));
            assert_eq!((request.ends.peer, request.ends.pod), (p.pods[0].into(), p.pods[1].into()));
            assert!(response.at > request.at && response.seq == request.ack);

            // More than the buffer has room for, and an interim response that is longer than a head.
            let upload = message(b"POST /", 100_000);
            let [interim, download] =
                [20_000, 2 * limits::SEGMENTS as usize].map(|size| message(RESPONSE, size));
            transfer(&mut client, &mut server, &upload);
            transfer(&mut server, &mut client, &interim);
            transfer(&mut server, &mut client, &download);
            let [asked, answered] = payload(&reported(&mut segments));
            assert!(asked.starts_with(&upload[..REQUEST_HEAD as usize]) && asked.len() < upload.len());
            assert!(answered == download[..RESPONSE_HEAD as usize].repeat(2), "{} bytes", answered.len());
            assert_eq!(segments.take_lost().unwrap(), (0, 0));

            client.shutdown(Shutdown::Write).unwrap();
            assert_eq!(server.read(&mut [0]).unwrap(), 0);
            drop(server);
            assert_eq!(client.read(&mut [0]).unwrap(), 0);
            assert_eq!(all_flags(&mut segments), [flags::FIN, flags::SENT | flags::LAST]);
        }
    });
}

#[test]
fn pod_that_asks_only_for_http_has_no_other_payload_copied_and_no_turns() {
    sandboxed(|sandbox| {
        let (node, pod) = (node(sandbox, &V4, TcMode::Probe), PodCgroup::new(sandbox));
        let mut older = connection(sandbox, &pod, &node, &V4, true);
        let mut segments = pod.observe(sandbox, &node.dataplane, Observation::Http);
        for start in [&b"*1\r\n$4\r\nPING"[..], b"AMQP\0\0\x09\x01", b"\x16\x03\x01", b"PRI * HTTP/2.0"] {
            for is_server in [true, false] {
                let (mut client, mut server, _listener) = ends(sandbox, &pod, &node, &V4, is_server);
                transfer(&mut client, &mut server, &message(start, 100));
                transfer(&mut server, &mut client, RESPONSE);
            }
        }
        transfer(&mut older.0, &mut older.1, b"SELECT secret");
        assert_eq!((reported(&mut segments), node.dataplane.turns().unwrap().ended), (vec![], vec![]));
        transfer(&mut older.0, &mut older.1, REQUEST);
        assert_eq!(payload(&reported(&mut segments))[0], REQUEST);

        node.dataplane.observe(&BTreeMap::new()).unwrap();
        transfer(&mut older.0, &mut older.1, REQUEST);
        assert_eq!(reported(&mut segments), [], "it does not ask for it any more");
    });
}

#[test]
fn programs_stay_without_an_agent_are_replaced_by_another_version_and_end_with_the_pod() {
    sandboxed(|sandbox| {
        let (mut node, pod) = (node(sandbox, &V4, TcMode::Probe), PodCgroup::new(sandbox));
        let attached = || links(sandbox, LAYOUT).into_keys().filter(|name| name.starts_with("http_")).count();
        // The identifiers of the programs that are pinned and attached.
        let programs = |dataplane: &Dataplane| -> Vec<u32> {
            let all = dataplane.status().unwrap().programs.into_iter();
            all.filter(|one| one.name.starts_with("skep_calls") && !one.attach_points.is_empty())
                .map(|one| one.id)
                .collect()
        };
        drop(pod.observe(sandbox, &node.dataplane, Observation::Calls));
        let (mut client, mut server, _listener) = connection(sandbox, &pod, &node, &V4, true);
        let (first, unknown_map) = (programs(&node.dataplane), sandbox.map("UNKNOWN"));
        for is_upgrade in [false, true] {
            drop(node.dataplane);
            transfer(&mut client, &mut server, REQUEST);
            if is_upgrade {
                fs::remove_file(pins(sandbox, LAYOUT).join("programs/skep_connect4")).unwrap();
                fs::rename(sandbox.map("HINTS"), &unknown_map).unwrap();
            }
            let config = Config { uplinks: wire::uplinks("uplink"), ..sandbox.config() };
            node.dataplane = Dataplane::open(config).unwrap();
            let mut segments = pod.observe(sandbox, &node.dataplane, Observation::Calls);
            transfer(&mut server, &mut client, RESPONSE);
            assert_eq!(payload(&reported(&mut segments)), [REQUEST, RESPONSE], "the next agent reads them");
            let now = programs(&node.dataplane);
            assert_eq!((attached(), now.len(), now != first), (2, 2, is_upgrade));
        }
        assert!(!unknown_map.exists());

        let cgroups = BTreeMap::from([(pod.0.clone(), Observation::Calls)]);
        drop(pod);
        node.dataplane.observe(&cgroups).unwrap();
        assert_eq!(attached(), 0, "nothing is left of the pod");
    });
}

#[test]
fn payload_of_accepted_connections_is_reported_whole_until_the_agent_declines_it() {
    both(|sandbox, p| {
        let (node, pod) = (node(sandbox, p, TcMode::Probe), PodCgroup::new(sandbox));
        let (mut older_client, mut older_server, _listener) = connection(sandbox, &pod, &node, p, true);
        let (mut far_server, mut own_client, _far) = connection(sandbox, &pod, &node, p, false);
        let mut segments = pod.observe(sandbox, &node.dataplane, Observation::Calls);

        let (mut client, mut server, _) = connection(sandbox, &pod, &node, p, true);
        for length in [1, 64, 65, 256, 257, 1025, 4097, 8193, 16_384, 16_385, 200_000] {
            let bytes: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
            transfer(&mut client, &mut server, &bytes);
            transfer(&mut server, &mut client, &bytes);
            let all = reported(&mut segments);
            let first = all[0].0;
            assert_eq!((first.seq == first.origin, first.ends.pod), (length == 1, p.pods[1].into()));
            assert!(payload(&all).iter().all(|found| *found == bytes), "{length} bytes");
        }
        drop(server);
        assert_eq!(client.read(&mut [0]).unwrap(), 0);
        assert_eq!(all_flags(&mut segments), [flags::SENT | flags::LAST]);

        transfer(&mut far_server, &mut own_client, b"an answer to the pod");
        transfer(&mut older_client, &mut older_server, b"older");
        let [(older, payload)] = &reported_with(&mut segments, hint(part::NOTHING))[..] else {
            panic!("one segment is expected")
        };
        assert_eq!((older.origin, &payload[..]), (0, &b"older"[..]));
        transfer(&mut older_client, &mut older_server, b"declined");
        assert_eq!((reported(&mut segments), segments.take_lost().unwrap()), (vec![], (0, 0)));
    });
}

#[test]
fn agent_can_skip_a_body_and_ask_for_all_of_http() {
    sandboxed(|sandbox| {
        let (node, pod) = (node(sandbox, &V4, TcMode::Probe), PodCgroup::new(sandbox));
        let mut segments = pod.observe(sandbox, &node.dataplane, Observation::Calls);
        let (mut client, mut server, _) = connection(sandbox, &pod, &node, &V4, true);
        transfer(&mut client, &mut server, REQUEST);
        let body = 2 * limits::SEGMENTS;
        let skip_until = |request: &Segment| [0, request.ack.wrapping_add(body)];
        segments.read(usize::MAX, |request, _| Hint { skip_until: skip_until(request), ..hint(part::ALL) });
        let rest = message(b"the next message", 50_000);
        transfer(&mut server, &mut client, &[message(RESPONSE, body as usize), rest.clone()].concat());
        assert!(payload(&reported(&mut segments))[1].ends_with(&rest));
        assert_eq!(segments.take_lost().unwrap(), (0, 0));
    });
}

#[test]
fn large_data_frames_of_http2_are_skipped_wherever_the_segments_end() {
    sandboxed(|sandbox| {
        let (node, pod) = (node(sandbox, &V4, TcMode::Probe), PodCgroup::new(sandbox));
        let mut segments = pod.observe(sandbox, &node.dataplane, Observation::Calls);
        let (mut client, mut server, _) = connection(sandbox, &pod, &node, &V4, true);
        let frame = |kind: u8, size: usize| {
            message(&[0, (size >> 8) as u8, size as u8, kind, 4, 0, 0, 0, 1], 9 + size)
        };
        let (headers, small, large) = (frame(1, 300), frame(0, 100), frame(0, 16_384));
        transfer(&mut client, &mut server, b"PRI * HTTP/2.0");
        transfer(&mut server, &mut client, &[&headers[..], &large.repeat(500), &small].concat());
        let mut expected = [&headers[..], &large[..9].repeat(500), &small].concat();
        for end in 1..12 {
            transfer(&mut server, &mut client, &large[..end]);
            transfer(&mut server, &mut client, &large[end..]);
            expected.extend(&large[..9]);
        }
        assert!(payload(&reported(&mut segments))[1] == expected);
        assert_eq!(segments.take_lost().unwrap(), (0, 0));
    });
}

/// A connection as [`connection`] makes it: the ends of the client and of the server.
fn ends(
    sandbox: &Sandbox,
    pod: &PodCgroup,
    node: &Node,
    p: &'static Plan,
    is_server: bool,
) -> (TcpStream, TcpStream, TcpListener) {
    let (far, own, listener) = connection(sandbox, pod, node, p, is_server);
    if is_server { (far, own, listener) } else { (own, far, listener) }
}

#[test]
fn of_tls_only_the_beginning_is_reported_and_of_unknown_protocols_enough_to_count_them() {
    both(|sandbox, p| {
        let (node, pod) = (node(sandbox, p, TcMode::Probe), PodCgroup::new(sandbox));
        let mut segments = pod.observe(sandbox, &node.dataplane, Observation::Calls);
        let outgoing = flags::SENT | flags::CLIENT_HELLO | flags::LAST;
        for (is_server, expected) in [(true, (flags::LAST, 64)), (false, (outgoing, 502))] {
            for prelude in [&b""[..], b"\0\0\0\x08\x04\xd2\x16\x2f"] {
                let (mut client, mut server, _) = ends(sandbox, &pod, &node, p, is_server);
                transfer(&mut client, &mut server, prelude);
                reported(&mut segments);
                transfer(&mut client, &mut server, &message(b"\x16\x03\x01", 502));
                transfer(&mut server, &mut client, b"more");
                let found = reported(&mut segments).into_iter().map(|(one, _)| (one.flags, one.length));
                assert_eq!(found.collect::<Vec<_>>(), [expected]);
            }
        }
        let (mut client, mut server, _) = connection(sandbox, &pod, &node, p, true);
        transfer(&mut client, &mut server, b"AMQP\0\0\x09\x01");
        assert_eq!(payload(&reported(&mut segments))[0], b"AMQP\0\0\x09\x01");

        let (mut client, mut server, _) = connection(sandbox, &pod, &node, p, true);
        transfer(&mut server, &mut client, b"a greeting");
        let [(opened, _), (greeting, _)] = reported(&mut segments)[..] else { panic!() };
        assert_eq!(
            (opened.flags, opened.length, opened.seq, opened.ack),
            (0, 0, opened.origin, greeting.seq)
        );
        assert!(opened.at < greeting.at, "the client has waited since it has connected");
    });
}

#[test]
fn download_that_nobody_reads_leaves_room_for_calls() {
    sandboxed(|sandbox| {
        let (node, pod) = (node(sandbox, &V4, TcMode::Probe), PodCgroup::new(sandbox));
        let mut segments = pod.observe(sandbox, &node.dataplane, Observation::Calls);
        let (mut client, mut server, _) = connection(sandbox, &pod, &node, &V4, true);
        transfer(&mut server, &mut client, &vec![0; 2 * limits::SEGMENTS as usize]);
        transfer(&mut client, &mut server, b"call");
        assert!(matches!(segments.take_lost().unwrap(), (0, 1..)));
        assert!(reported(&mut segments).iter().any(|(_, payload)| payload == b"call"));

        let (mut client, mut server, _) = connection(sandbox, &pod, &node, &V4, true);
        let upload = message(b"POST /", REQUEST_HEAD as usize);
        (0..limits::SEGMENTS / REQUEST_HEAD + 1).for_each(|_| transfer(&mut client, &mut server, &upload));
        assert!(matches!(segments.take_lost().unwrap(), (1.., 0)), "losses of HTTP/1 have their own counter");
    });
}

/// The sums of a key.
fn sums(dataplane: &Dataplane, key: &TurnKey) -> TurnSums {
    let mut all = dataplane.turns().unwrap().ended.into_iter();
    all.find(|(of, _)| of == key).map_or(TurnSums::ZERO, |(_, sums)| sums)
}

#[test]
fn turns_are_timed_at_clients_and_at_servers_whose_calls_are_not_read() {
    const DELAY: Duration = Duration::from_millis(20);
    both(|sandbox, p| {
        let (node, pod) = (node(sandbox, p, TcMode::Probe), PodCgroup::new(sandbox));
        let older = ends(sandbox, &pod, &node, p, false);
        let _segments = pod.observe(sandbox, &node.dataplane, Observation::Calls);
        let (mut client, mut server, _) = ends(sandbox, &pod, &node, p, true);
        transfer(&mut client, &mut server, REQUEST);
        assert_eq!(node.dataplane.turns().unwrap().waiting, []);
        transfer(&mut server, &mut client, RESPONSE);
        assert_eq!(node.dataplane.turns().unwrap().ended, [], "the agent counts these requests");

        let [opened, accepted] = [false, true].map(|is_server| {
            let mut ends = ends(sandbox, &pod, &node, p, is_server);
            transfer(&mut ends.0, &mut ends.1, &message(b"\x16\x03\x01", 500));
            transfer(&mut ends.1, &mut ends.0, &message(b"\x16\x03\x03", 3000));
            ends
        });
        for ((mut client, mut server, listener), is_client) in [(older, 1), (opened, 1), (accepted, 0)] {
            let port = listener.local_addr().unwrap().port().to_be();
            let key = TurnKey { pod: p.pods[1].into(), peer: p.pods[0].into(), port, is_client };
            let waiting = || {
                node.dataplane.turns().unwrap().waiting.into_iter().map(|(key, _)| key).collect::<Vec<_>>()
            };
            let query = message(b"\x17\x03\x03", 100);
            let began = Instant::now();
            transfer(&mut client, &mut server, &query);
            assert_eq!(waiting(), [key]);
            sleep(DELAY);
            transfer(&mut server, &mut client, &message(b"\x17\x03\x03", 100_000));
            let took = began.elapsed();
            assert_eq!(waiting(), []);

            // The server ends without an answer.
            transfer(&mut client, &mut server, &query);
            drop(server);
            assert_eq!(client.read(&mut [0]).unwrap(), 0);
            let found = sums(&node.dataplane, &key);
            let mut expected = TurnSums { unanswered: 1, micros: found.micros, ..TurnSums::ZERO };
            expected.buckets[bucket(found.micros)] = 1;
            assert_eq!((found, waiting()), (expected, vec![]));
            assert!((DELAY..=took).contains(&Duration::from_micros(found.micros)), "{found:?}");
            node.dataplane.forget_turns(&[key]).unwrap();
        }
        assert_eq!(node.dataplane.turns().unwrap().ended, []);
    });
}

#[test]
fn turns_of_a_client_that_multiplexes_gives_up_or_is_not_observed_any_more_do_not_wait() {
    sandboxed(|sandbox| {
        let (node, pod) = (node(sandbox, &V4, TcMode::Probe), PodCgroup::new(sandbox));
        let _segments = pod.observe(sandbox, &node.dataplane, Observation::Calls);
        let waiting = || node.dataplane.turns().unwrap().waiting.len();
        let [mut multiplexed, mut impatient, mut cut_off, mut last] = [(); 4].map(|()| {
            let mut ends = ends(sandbox, &pod, &node, &V4, false);
            transfer(&mut ends.0, &mut ends.1, &[7; 100]);
            ends
        });
        transfer(&mut cut_off.1, &mut cut_off.0, &[7; 100]);
        assert_eq!(waiting(), 3);
        sleep(Duration::from_millis(110));
        transfer(&mut multiplexed.0, &mut multiplexed.1, &[7; 100]);
        impatient.0.shutdown(Shutdown::Both).unwrap();
        assert_eq!((impatient.1.read(&mut [0]).unwrap(), waiting()), (0, 1));
        transfer(&mut multiplexed.1, &mut multiplexed.0, &[7; 100]);
        let of = |listener: &TcpListener| {
            let port = listener.local_addr().unwrap().port().to_be();
            let key = TurnKey { pod: V4.pods[1].into(), peer: V4.pods[0].into(), port, is_client: 1 };
            sums(&node.dataplane, &key)
        };
        assert_eq!(of(&multiplexed.2), TurnSums { irregular: 1, ..TurnSums::ZERO });
        assert_eq!(of(&impatient.2), TurnSums { unanswered: 1, ..TurnSums::ZERO });

        node.dataplane.forget_waiting(|_| true).unwrap();
        assert_eq!(waiting(), 1);
        node.dataplane.forget_waiting(|_| false).unwrap();
        transfer(&mut last.1, &mut last.0, &[7; 100]);
        assert_eq!((waiting(), of(&last.2)), (0, TurnSums::ZERO));

        // The server is gone, so that the client's FIN stays behind its request.
        node.pods[0].run(|| wire::route(1, V4.pods[1], 32, None));
        cut_off.0.write_all(&[7; 20_000]).unwrap();
        assert_eq!(waiting(), 1);
        drop(cut_off.0);
        skep_testing::wait::blocking("the closed socket does not wait", || waiting() == 0);
    });
}
