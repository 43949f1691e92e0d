//! Single events about connections and dropped packets.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use std::io::Read as _;
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsFd as _;
use std::time::Instant;

use aya::programs::SchedClassifier;
use common::node::{run, run_program};
use common::packet::{Ip, Packet};
use common::world::{Node, Plan, V4, ask, both, node, service, tcp_server};
use common::{sandboxed, wire};
use nix::poll::{PollFd, PollFlags, poll};
use skep_abi::{Addr, Event, EventKind, limits, quota};
use skep_dataplane::{Config, Dataplane, DropReason, Events, Protocol, TcMode};

/// More connections than the quota of their edge has.
const FLOOD: usize = 50;

/// Whether the file descriptor is readable.
fn has_events(events: &Events) -> bool {
    poll(&mut [PollFd::new(events.as_fd(), PollFlags::POLLIN)], 0_u16).unwrap() == 1
}

fn read(events: &mut Events) -> Vec<Event> {
    let mut seen = Vec::new();
    events.read(&mut |event| seen.push(event)).unwrap();
    seen
}

#[test]
fn failures_are_reported_within_quotas_while_nobody_watches() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        node.dataplane.sync_services(&service(p, Protocol::Tcp, &[])).unwrap();
        let mut events = node.dataplane.events().unwrap();
        let program = SchedClassifier::from_pin(sandbox.program("skep_from_pod")).unwrap();
        let packet = Packet::tcp(Ip::new(p.pods[0], p.vip), 40_000, 80, 0x02);
        let (flood, began) = (1000, Instant::now());
        for _ in 0..flood {
            run_program(&program, node.veths[0], &packet);
        }
        let periods = began.elapsed().as_secs() + 2;
        let reported = read(&mut events).len() as u64;
        assert!((quota::PER_EDGE..=quota::PER_EDGE * periods).contains(&reported), "{reported}");
        assert_eq!(events.take_omitted().unwrap(), flood - reported);

        sandbox.enter_cgroup();
        let listener = node.pods[1].run(move || TcpListener::bind((p.pods[1], 8080)).unwrap());
        let connect = |port| node.pods[0].run(move || TcpStream::connect((p.pods[1], port)));
        connect(9).unwrap_err();
        let mut client = connect(8080).unwrap();
        // Resets the connection, which it has not accepted.
        drop(listener);
        client.read(&mut [0]).unwrap_err();
        let seen: Vec<_> = read(&mut events).iter().map(|event| (event.kind, event.reason)).collect();
        let [failed, opened, closed] =
            [EventKind::Failed, EventKind::Opened, EventKind::Closed].map(|kind| kind as u8);
        assert_eq!(seen, [(failed, 0), (opened, 0), (closed, Event::RESET)]);
    });
}

#[test]
fn connections_are_reported_within_quotas_and_all_while_somebody_watches() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        sandbox.enter_cgroup();
        let server = node.pods[1].run(move || tcp_server(p.pods[1], 8080, 2 * FLOOD + 1));
        let connect = || node.pods[0].run(move || ask((p.pods[1], 8080).into(), 1000));
        let mut events = node.dataplane.events().unwrap();
        assert!(node.dataplane.events().is_err(), "two readers would each miss events");
        let began = Instant::now();
        (0..FLOOD).for_each(|_| drop(connect()));
        let (reported, periods) = (read(&mut events).len() as u64, began.elapsed().as_secs() + 2);
        assert!((quota::PER_EDGE..=quota::PER_EDGE * periods).contains(&reported), "{reported}");
        assert_eq!(events.take_omitted().unwrap(), 0, "no failure is missing");
        node.dataplane.watch_events(true).unwrap();
        (0..FLOOD).for_each(|_| drop(connect()));
        assert_eq!(read(&mut events).len(), 2 * FLOOD);
        connect();
        node.pods[0].run(move || TcpStream::connect((p.pods[1], 9)).unwrap_err());
        server.join().unwrap();
        assert!(has_events(&events));
        let seen = read(&mut events);
        assert!(!has_events(&events));
        let [opened, closed, failed] = seen[..] else { panic!("{seen:?}") };
        let what = |event: Event| (EventKind::from_number(event.kind), u16::from_be(event.edge.port));
        assert_eq!(what(opened), (Some(EventKind::Opened), 8080));
        assert_eq!(what(closed), (Some(EventKind::Closed), 8080));
        assert_eq!(what(failed), (Some(EventKind::Failed), 9));
        for event in [opened, closed, failed] {
            let ends = (event.edge.client, event.edge.server);
            assert_eq!(ends, (Addr::from(p.pods[0]), Addr::from(p.pods[1])), "{event:?}");
        }
        assert_eq!((closed.edge, closed.client_port), (opened.edge, opened.client_port));
        assert_ne!(opened.client_port, 0);
        assert!(closed.at > opened.at && failed.at > closed.at);
        assert_eq!((opened.sent, closed.sent), (0, 1000));
        assert_eq!((closed.answers, failed.answers), (0, 1), "the server has refused the last one");
        drop(events);
        assert!(node.dataplane.events().is_ok());
    });
}

#[test]
fn refused_calls_and_dropped_packets_are_reported_with_client_and_service() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        node.dataplane.sync_services(&service(p, Protocol::Tcp, &[])).unwrap();
        node.dataplane.add_namespace(node.veths[0], &node.pods[0].path()).unwrap();
        let mut events = node.dataplane.events().unwrap();
        node.dataplane.watch_events(true).unwrap();
        sandbox.enter_cgroup();
        node.pods[0].run(move || TcpStream::connect((p.vip, 80)).unwrap_err());
        let packet = Packet::tcp(Ip::new(p.pods[0], p.vip), 40_000, 80, 0x02);
        run(sandbox, "skep_from_pod", node.veths[0], &packet);
        let seen = read(&mut events);
        let [call, dropped] = seen[..] else { panic!("{seen:?}") };
        for event in [call, dropped] {
            let what = (EventKind::from_number(event.kind), event.reason);
            assert_eq!(what, (Some(EventKind::Dropped), DropReason::NoBackend as u8));
            let ends = (event.edge.client, event.edge.server, event.edge.port);
            assert_eq!(ends, (Addr::from(p.pods[0]), Addr::from(p.vip), 80_u16.to_be()), "{event:?}");
            assert_eq!(node.dataplane.service_name(event.edge.service).as_deref(), Some("default/web"));
        }
        assert_eq!((call.ifindex, call.client_port, call.sent), (0, 0, 0));
        let at = (dropped.ifindex, dropped.client_port, dropped.sent);
        assert_eq!(at, (node.veths[0], 40_000_u16.to_be(), packet.0.len() as u64));
    });
}

#[test]
fn events_that_nobody_reads_in_time_are_counted() {
    sandboxed(|sandbox| {
        let p: &'static Plan = &V4;
        let node = node(sandbox, p, TcMode::Probe);
        node.dataplane.sync_services(&service(p, Protocol::Tcp, &[])).unwrap();
        let mut events = node.dataplane.events().unwrap();
        node.dataplane.watch_events(true).unwrap();
        let program = SchedClassifier::from_pin(sandbox.program("skep_from_pod")).unwrap();
        let packet = Packet::tcp(Ip::new(p.pods[0], p.vip), 40_000, 80, 0x02);
        let drop_one = || run_program(&program, node.veths[0], &packet);
        // Each record has a header, so the last of these do not fit.
        let dropped = limits::EVENTS as usize / size_of::<Event>();
        for _ in 0..dropped {
            drop_one();
        }
        let omitted = events.take_omitted().unwrap();
        assert!(omitted > 0);
        assert_eq!(read(&mut events).len(), dropped - omitted as usize);
        drop_one();
        assert_eq!((read(&mut events).len(), events.take_omitted().unwrap()), (1, 0));
    });
}

#[test]
fn another_agent_keeps_the_edges_and_gets_only_new_events() {
    sandboxed(|sandbox| {
        let p: &'static Plan = &V4;
        let Node { dataplane, world: _world, pods, .. } = node(sandbox, p, TcMode::Probe);
        sandbox.enter_cgroup();
        let server = pods[1].run(move || tcp_server(p.pods[1], 8080, 2));
        let connect = || pods[0].run(move || ask((p.pods[1], 8080).into(), 1000));
        dataplane.watch_events(true).unwrap();
        connect();
        let before = dataplane.edges().unwrap();
        assert_eq!(before.len(), 1);
        drop(dataplane);

        let config = Config { uplinks: wire::uplinks("uplink"), ..sandbox.config() };
        let dataplane = Dataplane::open(config).unwrap();
        assert_eq!(dataplane.edges().unwrap(), before);
        let mut events = dataplane.events().unwrap();
        assert_eq!(read(&mut events), []);
        connect();
        server.join().unwrap();
        assert_eq!(read(&mut events).len(), 2);
        assert_eq!(dataplane.edges().unwrap()[0].1.opened, 2);
    });
}
