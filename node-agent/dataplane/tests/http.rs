//! HTTP/1 messages and segments of real connections, as the programs on the cgroup of a pod report them.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::thread::JoinHandle;

use common::connected::links;
use common::world::{Node, Plan, V4, WAIT, both, node};
use common::{Netns, Sandbox, sandboxed, wire};
use skep_abi::http::TEXT_LEN;
use skep_abi::segment::{Segment, flags};
use skep_abi::{Addr, HttpMessage, LAYOUT};
use skep_dataplane::{Config, Dataplane, Observation, Segments, TcMode};

/// The response to every request, which is too long for the linear part of a packet.
fn response() -> Vec<u8> {
    let mut text = b"HTTP/1.1 200 OK\r\nContent-Length: 50000\r\n\r\n".to_vec();
    text.resize(text.len() + 50_000, b'x');
    text
}

/// Accepts a connection, and answers this number of requests.
fn server(at: IpAddr, requests: usize) -> JoinHandle<()> {
    let listener = TcpListener::bind((at, 8080)).unwrap();
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let mut lines = BufReader::new(stream.try_clone().unwrap()).lines().map(Result::unwrap);
        for _ in 0..requests {
            assert!(lines.by_ref().any(|line| line.is_empty()), "the client has closed the connection");
            stream.write_all(&response()).unwrap();
        }
    })
}

/// Sends requests for these paths over one connection.
fn ask(to: SocketAddr, paths: &[String]) {
    let mut stream = TcpStream::connect_timeout(&to, WAIT.unwrap()).unwrap();
    stream.set_read_timeout(WAIT).unwrap();
    let mut text = vec![0; response().len()];
    for path in paths {
        let request = format!("GET {path} HTTP/1.1\r\nHost: pod\r\n\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        stream.read_exact(&mut text).unwrap();
    }
}

/// The cgroup of a pod, which is removed at the end.
struct PodCgroup(PathBuf);

impl PodCgroup {
    fn new(sandbox: &Sandbox) -> Self {
        let path = sandbox.cgroup.join("pod");
        fs::create_dir(&path).unwrap();
        Self(path)
    }

    /// Requests from the first pod to a server of the second one, whose sockets are in this cgroup.
    fn serve(&self, sandbox: &Sandbox, pods: &[Netns; 2], p: &'static Plan, paths: Vec<String>) {
        fs::write(self.0.join("cgroup.procs"), "0").unwrap();
        let requests = paths.len();
        let server = pods[1].run(move || server(p.pods[1], requests));
        // The sockets stay in the cgroup, but that of the client is created outside.
        sandbox.leave_cgroup();
        pods[0].run(move || ask((p.pods[1], 8080).into(), &paths));
        server.join().unwrap();
    }
}

impl Drop for PodCgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}

#[test]
fn requests_to_a_pod_and_its_responses_are_reported() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        let pod = PodCgroup::new(sandbox);
        let mut messages = node.dataplane.http_messages().unwrap();
        pod.serve(sandbox, &node.pods, p, vec!["/before".to_owned()]);
        assert_eq!(messages.next(), None, "the pod has not asked for it");

        node.dataplane.observe(&BTreeMap::from([(pod.0.clone(), Observation::Http)])).unwrap();
        pod.serve(sandbox, &node.pods, p, vec!["/short".to_owned(), format!("/{}", "long".repeat(100))]);
        let all: Vec<HttpMessage> = messages.by_ref().collect();
        let [short, first, long, second] = all[..] else { panic!("{all:?}") };
        assert_eq!(short.text(), b"GET /short HTTP/1.1\r\nHost: pod\r\n\r\n");
        assert_eq!(long.text().len(), TEXT_LEN);
        assert!(long.text().starts_with(b"GET /longlong"));
        for (request, response) in [(short, first), (long, second)] {
            assert!(response.text().starts_with(b"HTTP/1.1 200 OK\r\n"), "{response:?}");
            assert!(response.at > request.at);
            assert_eq!(response.seq, request.ack, "the client has received everything before");
        }
        for message in all {
            let ends = (message.client, message.server);
            assert_eq!(ends, (Addr::from(p.pods[0]), Addr::from(p.pods[1])));
            assert_eq!((message.client_port, message.server_port), (short.client_port, 8080_u16.to_be()));
        }
        assert_eq!(messages.take_omitted().unwrap(), 0);

        node.dataplane.observe(&BTreeMap::new()).unwrap();
        pod.serve(sandbox, &node.pods, p, vec!["/after".to_owned()]);
        assert_eq!(messages.next(), None, "it does not ask for it any more");
    });
}

#[test]
fn programs_stay_without_an_agent_and_end_with_the_pod() {
    sandboxed(|sandbox| {
        let Node { dataplane, world: _world, pods, .. } = node(sandbox, &V4, TcMode::Probe);
        let attached = || links(sandbox, LAYOUT).into_keys().filter(|name| name.starts_with("http_")).count();
        let pod = PodCgroup::new(sandbox);
        let cgroups = BTreeMap::from([(pod.0.clone(), Observation::Http)]);
        dataplane.observe(&cgroups).unwrap();
        assert_eq!(attached(), 2);
        drop(dataplane);

        pod.serve(sandbox, &pods, &V4, vec!["/".to_owned()]);
        let config = Config { uplinks: wire::uplinks("uplink"), ..sandbox.config() };
        let dataplane = Dataplane::open(config).unwrap();
        assert_eq!(dataplane.http_messages().unwrap().count(), 2, "the next agent reads them");
        dataplane.observe(&cgroups).unwrap();
        assert_eq!(attached(), 2);

        drop(pod);
        dataplane.observe(&cgroups).unwrap();
        assert_eq!(attached(), 0, "nothing is left of the pod");
    });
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
    if is_server { (opened, accepted, listener) } else { (accepted, opened, listener) }
}

fn transfer(from: &mut TcpStream, to: &mut TcpStream, bytes: &[u8]) {
    to.set_read_timeout(WAIT).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| from.write_all(bytes).unwrap());
        to.read_exact(&mut vec![0; bytes.len()]).unwrap();
    });
}

/// The segments that wait, without those that TCP has repeated. `wants_more` is the answer to each.
fn reported(segments: &mut Segments, wants_more: bool) -> Vec<(Segment, Vec<u8>)> {
    let mut all: Vec<(Segment, Vec<u8>)> = Vec::new();
    segments.read(usize::MAX, |segment, payload| {
        let is_repeated = |(known, _): &(Segment, Vec<u8>)| {
            (known.ends, known.flags) == (segment.ends, segment.flags)
                && segment.seq.wrapping_sub(known.seq) < known.length.max(1)
        };
        if !all.iter().any(is_repeated) {
            all.push((*segment, payload.to_vec()));
        }
        wants_more
    });
    all
}

#[test]
fn payload_of_accepted_connections_is_reported_whole_until_the_agent_declines_it() {
    both(|sandbox, p| {
        let (node, pod) = (node(sandbox, p, TcMode::Probe), PodCgroup::new(sandbox));
        let (mut older_client, mut older_server, _listener) = connection(sandbox, &pod, &node, p, true);
        let (mut far_server, mut own_client, _far) = connection(sandbox, &pod, &node, p, false);
        let mut segments = node.dataplane.segments(&sandbox.config().object).unwrap();
        node.dataplane.observe(&BTreeMap::from([(pod.0.clone(), Observation::Calls)])).unwrap();

        let (mut client, mut server, _) = connection(sandbox, &pod, &node, p, true);
        for length in [1, 64, 65, 256, 257, 1025, 4097, 16_384, 16_385, 200_000] {
            let bytes: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
            transfer(&mut client, &mut server, &bytes);
            transfer(&mut server, &mut client, &bytes);
            let mut all = reported(&mut segments, true);
            let first = all[0].0;
            assert_eq!((first.seq == first.origin, first.ends.pod), (length == 1, p.pods[1].into()));
            for (direction, start) in [(0, first.seq), (flags::SENT, first.ack)] {
                all.sort_by_key(|(segment, _)| segment.seq.wrapping_sub(start));
                let parts = all.iter().filter(|(segment, _)| segment.flags == direction);
                assert!(parts.flat_map(|(_, payload)| payload).eq(&bytes), "{length} bytes");
            }
        }
        drop(server);
        assert_eq!(client.read(&mut [0]).unwrap(), 0);
        assert_eq!(reported(&mut segments, true)[0].0.flags, flags::SENT | flags::LAST);

        transfer(&mut far_server, &mut own_client, b"an answer to the pod");
        transfer(&mut older_client, &mut older_server, b"older");
        let [(older, payload)] = &reported(&mut segments, false)[..] else {
            panic!("one segment is expected")
        };
        assert_eq!((older.origin, &payload[..]), (0, &b"older"[..]));
        transfer(&mut older_client, &mut older_server, b"declined");
        assert_eq!((reported(&mut segments, true), segments.take_lost().unwrap()), (vec![], 0));
    });
}

#[test]
fn of_tls_only_the_beginning_is_reported_and_of_http_only_the_messages() {
    both(|sandbox, p| {
        let (node, pod) = (node(sandbox, p, TcMode::Probe), PodCgroup::new(sandbox));
        let mut segments = node.dataplane.segments(&sandbox.config().object).unwrap();
        node.dataplane.observe(&BTreeMap::from([(pod.0.clone(), Observation::Calls)])).unwrap();
        let hello = [&[0x16, 3][..], &[1; 500]].concat();
        let outgoing = flags::SENT | flags::CLIENT_HELLO | flags::LAST;
        for (is_server, expected) in [(true, (flags::LAST, 64)), (false, (outgoing, 502))] {
            let (far, own, _) = connection(sandbox, &pod, &node, p, is_server);
            let (mut client, mut server) = if is_server { (far, own) } else { (own, far) };
            transfer(&mut client, &mut server, &hello);
            transfer(&mut server, &mut client, b"more");
            let found =
                reported(&mut segments, true).into_iter().map(|(segment, _)| (segment.flags, segment.length));
            assert_eq!(found.collect::<Vec<_>>(), [expected]);
        }
        pod.serve(sandbox, &node.pods, p, vec!["/".to_owned()]);
        assert_eq!(reported(&mut segments, true), []);
        assert_eq!(node.dataplane.http_messages().unwrap().count(), 2);
    });
}

#[test]
fn download_that_nobody_reads_leaves_room_for_calls() {
    sandboxed(|sandbox| {
        let (node, pod) = (node(sandbox, &V4, TcMode::Probe), PodCgroup::new(sandbox));
        let mut segments = node.dataplane.segments(&sandbox.config().object).unwrap();
        node.dataplane.observe(&BTreeMap::from([(pod.0.clone(), Observation::Calls)])).unwrap();
        let (mut client, mut server, _) = connection(sandbox, &pod, &node, &V4, true);
        transfer(&mut server, &mut client, &vec![0; 2 * skep_abi::limits::SEGMENTS as usize]);
        transfer(&mut client, &mut server, b"call");
        assert!(segments.take_lost().unwrap() > 0);
        assert!(reported(&mut segments, true).iter().any(|(_, payload)| payload == b"call"));
    });
}
