//! The removal of a dataplane while clients outside the cluster use its node port.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use crate::common;

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Shutdown, TcpListener, TcpStream};

use common::world::{NODE_PORT, Plan, WAIT, both, far_pod, node, service};
use common::{Netns, Sandbox};
use skep_dataplane::{Dataplane, Drain, Error, Protocol, TcMode, remove_all, status_from_pins};
use skep_testing::wait;

const NODE: (&str, &str) = ("test", "n1.example.org");

/// Answers each byte with its name, until the client closes.
fn serve(at: IpAddr, port: u16, name: u8) {
    let listener = TcpListener::bind((at, port)).unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            std::thread::spawn(move || {
                while stream.read_exact(&mut [0]).is_ok() {
                    stream.write_all(&[name]).unwrap();
                }
            });
        }
    });
}

/// Connects to the node port from outside.
fn connect(world: &Netns, p: &'static Plan) -> TcpStream {
    world.run(move || {
        let stream = TcpStream::connect_timeout(&(p.node, NODE_PORT).into(), WAIT.unwrap()).unwrap();
        stream.set_read_timeout(WAIT).unwrap();
        stream
    })
}

/// The name of the server at the other end.
fn server(stream: &mut TcpStream) -> char {
    let mut name = [0_u8];
    stream.write_all(b"?").unwrap();
    stream.read_exact(&mut name).unwrap();
    name[0].into()
}

/// Closes both directions.
fn close(mut stream: TcpStream) {
    stream.shutdown(Shutdown::Write).unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap(), 0);
}

/// Number of entries in the conntrack table.
fn tracked(sandbox: &Sandbox) -> u64 {
    let maps = status_from_pins(&sandbox.dir, NODE.0, NODE.1).unwrap().maps;
    maps.iter().find(|map| map.name == "CONNTRACK").unwrap().entries
}

#[test]
fn open_connections_can_end_while_new_ones_reach_the_network_stack() {
    both(|sandbox, p| {
        let node = node(sandbox, p, TcMode::Probe);
        far_pod(&node, p);
        node.pods[0].run(move || serve(p.pods[0], 8080, b'p'));
        node.world.run(move || serve(p.far_pod, 8080, b'f'));
        // In place of another proxy.
        serve(p.node, NODE_PORT, b'n');
        let mut open = Vec::new();
        for (backend, name) in [(p.pods[0], 'p'), (p.far_pod, 'f')] {
            node.dataplane.sync_services(&service(p, Protocol::Tcp, &[backend])).unwrap();
            close(connect(&node.world, p));
            let mut stream = connect(&node.world, p);
            assert_eq!(server(&mut stream), name);
            open.push((stream, name));
        }
        drop(node.dataplane);

        let drain = Drain::begin(&sandbox.dir, NODE.0, NODE.1).unwrap();
        assert_eq!(drain.open_connections().unwrap(), 2);
        assert_eq!(tracked(sandbox), 6, "two entries for each connection, and two for SNAT");
        assert_eq!(server(&mut connect(&node.world, p)), 'n');
        assert!(matches!(Dataplane::open(sandbox.config()), Err(Error::Locked { .. })));
        for (mut stream, name) in open {
            assert_eq!(server(&mut stream), name);
            close(stream);
        }
        // The last packet of a connection may arrive while its entry is removed.
        // After a minute, their entries would have expired by themselves.
        assert!(wait::within(std::time::Duration::from_secs(30), || drain.open_connections().unwrap() == 0));
        assert!(remove_all(&sandbox.dir, NODE.0, NODE.1).unwrap());
        assert_eq!(server(&mut connect(&node.world, p)), 'n');
    });
}
