//! Counts connections by client and server, in `EDGES`.

use aya_ebpf::bindings::BPF_NOEXIST;
use skep_abi::{Addr, Backend, Edge, EdgeKey, Event, EventKind, proto};

use crate::count::add;
use crate::maps::{EDGES, NAMESPACES, PODS, config};
use crate::packet::Packet;
use crate::{balance, dnat, event};

/// The key for connections whose own edge does not fit into the map; the agent inserts it.
pub(crate) static OTHERS: EdgeKey = EdgeKey {
    client: Addr { words: [0; 4] },
    server: Addr { words: [0; 4] },
    service: 0,
    port: 0,
    proto: 0,
    pad: 0,
};

/// A new edge. (In memory that all CPUs share: the callers have no stack to spare.)
pub(crate) static NEW: Edge = Edge {
    opened: 0,
    failed: 0,
    closed: 0,
    sent: 0,
    received: 0,
    retransmitted: 0,
    connect_micros: 0,
    rtt_micros: 0,
    last_seen: 0,
};

/// The edge with this key, or that of [`OTHERS`] if there is no room for a new one.
#[inline(always)]
fn find(key: &EdgeKey) -> Option<*mut Edge> {
    if let Some(edge) = EDGES.get_ptr_mut(key) {
        return Some(edge);
    }
    // Another CPU may insert it first.
    let _ = EDGES.insert(key, &NEW, u64::from(BPF_NOEXIST));
    EDGES.get_ptr_mut(key).or_else(|| EDGES.get_ptr_mut(&OTHERS))
}

/// Counts what happened to a TCP connection, and reports it.
#[inline(never)]
pub(crate) fn record(event: &Event) {
    if let Some(edge) = find(&event.edge) {
        // SAFETY: the agent removes only edges that were not used for minutes; one that is used again in that moment may
        // lose a connection. Two CPUs may write the time, and either value is right.
        unsafe {
            if event.kind == EventKind::Opened as u8 {
                add(&raw mut (*edge).opened, 1);
                add(&raw mut (*edge).connect_micros, u64::from(event.connect_micros));
            } else {
                if event.kind == EventKind::Failed as u8 {
                    add(&raw mut (*edge).failed, 1);
                } else {
                    add(&raw mut (*edge).closed, 1);
                    add(&raw mut (*edge).sent, event.sent);
                    add(&raw mut (*edge).received, event.received);
                    add(&raw mut (*edge).rtt_micros, u64::from(event.rtt_micros));
                }
                if event.retransmitted != 0 {
                    add(&raw mut (*edge).retransmitted, u64::from(event.retransmitted));
                }
            }
            (*edge).last_seen = event.at;
        }
    }
    let EdgeKey { client, server, port, .. } = &event.edge;
    if event::admits(event.is_failure(), event.at, client, server, *port) {
        event::write(|out| *out = *event);
    }
}

/// Counts segments that a server has sent again, of a connection that its client counts.
#[inline(always)]
pub(crate) fn retransmitted(key: &EdgeKey, segments: u32) {
    if let Some(edge) = find(key) {
        // SAFETY: as in `record`.
        unsafe {
            add(&raw mut (*edge).retransmitted, u64::from(segments));
            (*edge).last_seen = event::now();
        }
    }
}

/// Counts a UDP socket that has chosen a backend of a Service, if the client's address is known.
#[inline(never)]
pub(crate) fn udp(netns: u64, backend: &Backend) {
    let (server, port, service) = (backend.addr, backend.port, backend.service);
    let Some(client) = client(netns, server.is_v4()) else { return };
    opened(&EdgeKey { client, server, service, port, proto: proto::UDP, pad: 0 });
}

/// Counts the UDP socket that sent this packet, the first one to a backend of a Service. The packet has the backend's
/// address already.
#[inline(never)]
pub(crate) fn udp_packet(packet: &Packet) {
    let tuple = &packet.tuple;
    let Some(reply) = dnat::reply_entry_of(tuple) else { return };
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period.
    let service = unsafe { (*reply).service };
    if service == 0 {
        return; // a direct flow with another source port
    }
    let (client, server, port) = (tuple.src, tuple.dst, tuple.dport);
    opened(&EdgeKey { client, server, service, port, proto: proto::UDP, pad: 0 });
}

#[inline(always)]
fn opened(key: &EdgeKey) {
    if let Some(edge) = find(key) {
        // SAFETY: as in `record`.
        unsafe {
            add(&raw mut (*edge).opened, 1);
            (*edge).last_seen = event::now();
        }
    }
}

/// Counts a socket's call to a Service without backends, which is refused, if the client's address is known. The edge has no
/// server.
#[inline(never)]
pub(crate) fn refused(netns: u64, addr: &Addr, port: u16, protocol: u8) {
    let service = balance::service_at(addr, port, protocol);
    let Some(client) = client(netns, addr.is_v4()) else { return };
    let server = Addr { words: [0; 4] };
    let key = EdgeKey { client, server, service, port, proto: protocol, pad: 0 };
    if let Some(edge) = find(&key) {
        // SAFETY: as in `record`.
        unsafe {
            add(&raw mut (*edge).failed, 1);
            (*edge).last_seen = event::now();
        }
    }
}

/// The address of the client with this network namespace, which a socket has only when it is connected. `None` if that is
/// neither the node's nor that of an attached pod.
#[inline(always)]
pub(crate) fn client(netns: u64, v4: bool) -> Option<Addr> {
    let config = config()?;
    if netns == config.netns_cookie {
        return Some(if v4 { Addr::v4(config.node_addr) } else { config.node_addr6 });
    }
    // SAFETY: BPF_F_NO_PREALLOC: an element is freed only after a grace period.
    let pod = unsafe { PODS.get(NAMESPACES.get(netns)?) }?;
    let [first, second] = &pod.addrs;
    let addr = if first.is_v4() == v4 { first } else { second };
    (addr.is_v4() == v4 && !addr.is_zero()).then_some(*addr)
}
