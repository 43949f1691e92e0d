//! The target for the messages of a BGP router.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Instant;

use skep_bgp::{Failure, NextHops, Peer, Restart, Routes, Session};

/// What a router sends. A tilde stands for the marker of 16 bytes, so that most mutations change a field.
pub(crate) const SEEDS: &[&[u8]] = &[
    // OPEN with capabilities, KEEPALIVE, UPDATE, ROUTE-REFRESH.
    b"~\0\x37\x01\x04\xfd\xe8\0\x5a\xc0\0\x02\x01\x1a\x02\x18\x01\x04\0\x01\0\x01\x01\x04\0\x02\0\x01\x41\x04\0\0\xfd\xe8\x40\x02\0\x78\x02\0\
      ~\0\x13\x04~\0\x1f\x02\0\x02\x08\x0a\0\x04\x40\x01\x01\0\x08\x0b~\0\x17\x05\0\x01\0\x01",
    // OPEN with extended parameters, KEEPALIVE, End-of-RIB.
    b"~\0\x29\x01\x04\xfd\xe8\0\0\xc0\0\x02\x01\xff\xff\0\x09\x02\0\x06\x01\x04\0\x02\0\x01~\0\x13\x04~\0\x17\x02\0\0\0\0",
    // OPEN without capabilities, NOTIFICATION.
    b"~\0\x1d\x01\x04\xfd\xe8\0\x03\xc0\0\x02\x01\0~\0\x17\x03\x06\x02\x01x",
];

/// A session has the same outcome however its input is split. Inputs with a real tilde are tried, too.
pub(crate) fn run(bytes: &[u8]) {
    let expanded = bytes.split(|byte| *byte == b'~').collect::<Vec<_>>().join(&[0xff; 16][..]);
    for input in [&expanded, bytes] {
        assert_eq!(outcome(input, usize::MAX), outcome(input, 7));
    }
}

/// How a session ends that receives `input` in pieces of this size, and what it sends.
fn outcome(input: &[u8], size: usize) -> (Result<(), Failure>, Vec<u8>) {
    let (address, now) = (([192, 0, 2, 1], 179).into(), Instant::now());
    let peer = Peer {
        address,
        source: None,
        peer_as: 65000,
        local_as: 70000,
        password: None,
        hold_time: 9,
        restart_time: 120,
    };
    let node = NextHops { ipv4: Ipv4Addr::new(192, 0, 2, 2), ipv6: "2001:db8::2".parse().ok() };
    let restart = Restart { is_first: true, is_forwarding_kept: true };
    let mut session = Session::new(peer, node, node.ipv4.into(), restart, now);
    let prefixes = ["10.0.0.0/8", "2001:db8::/32"].into_iter().filter_map(|prefix| prefix.parse().ok());
    session.set_routes(Arc::new(prefixes.map(|prefix| (prefix, Arc::default())).collect::<Routes>()));
    let result = input.chunks(size).try_for_each(|piece| session.receive(piece, now));
    let mut sent = session.output().to_vec();
    if result.is_ok() {
        session.sent(sent.len(), now);
        assert!(session.advance(now).is_ok_and(|next| next > now));
        sent.extend(session.output());
    }
    (result, sent)
}
