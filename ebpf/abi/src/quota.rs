//! Limits the events that the programs write while nobody watches. So a flood costs the agent little, and hides neither the events of
//! other clients nor those of the same client with other servers. Failures and successful connections have separate quotas.

use crate::Addr;

/// Events in a period for one client, server and port.
pub const PER_EDGE: u64 = 16;
/// Events in a period for one client.
pub const PER_CLIENT: u64 = 64;
/// Events in a period for the node.
pub const PER_NODE: u64 = 512;

/// A period has 2^30 nanoseconds, about a second.
const PERIOD_BITS: u32 = 30;
const EDGE_BITS: u32 = 10;

/// Value of `QUOTAS`. Each number counts events, and begins a period at the period's number times its limit. Edges with the same hash
/// share a number, and so do clients whose addresses have the same last byte.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct Quotas {
    node: u64,
    clients: [u64; 256],
    edges: [u64; 1 << EDGE_BITS],
}

impl Quotas {
    /// Whether an event at this time, in nanoseconds, is within all limits; then it is counted. CPUs that count at the same moment may
    /// exceed the limits a little.
    #[inline(always)]
    pub fn admit(&mut self, at: u64, client: &Addr, server: &Addr, port: u16) -> bool {
        /// 2^64 divided by the golden ratio.
        const MIX: u64 = 0x9e37_79b9_7f4a_7c15;
        let period = at >> PERIOD_BITS;
        let (client, server) = (u32::from_be(client.words[3]), u32::from_be(server.words[3]));
        let hash = ((u64::from(client) << 32 | u64::from(server)) ^ u64::from(port) << 16).wrapping_mul(MIX);
        let edge = &mut self.edges[(hash >> (u64::BITS - EDGE_BITS)) as usize];
        let client = &mut self.clients[usize::from(client as u8)];
        let has_room = |count: u64, limit: u64| count / limit <= period;
        if !(has_room(*edge, PER_EDGE) && has_room(*client, PER_CLIENT) && has_room(self.node, PER_NODE)) {
            return false;
        }
        *edge = (*edge).max(period * PER_EDGE) + 1;
        *client = (*client).max(period * PER_CLIENT) + 1;
        self.node = self.node.max(period * PER_NODE) + 1;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_leaves_room_for_other_servers_and_other_clients() {
        let mut quotas = Quotas { node: 0, clients: [0; _], edges: [0; _] };
        let addr = |last: u32| Addr::v4((0x0a00_0000 | last).to_be());
        let mut admitted = |period: u64, flood: fn(u16) -> (u32, u16)| {
            let mut admit =
                |(client, port)| quotas.admit(period << PERIOD_BITS, &addr(client), &addr(9), port);
            (0..10_000).filter(|number| admit(flood(*number))).count() as u64
        };
        assert_eq!(admitted(5, |_| (1, 80)), PER_EDGE);
        assert_eq!(admitted(5, |port| (1, port)), PER_CLIENT - PER_EDGE, "a scan of ports");
        assert_eq!(admitted(5, |_| (2, 80)), PER_EDGE);
        assert_eq!(admitted(6, |_| (1, 80)), PER_EDGE, "the next period");
        assert_eq!(admitted(90, |client| (client.into(), 80)), PER_NODE, "quiet periods save nothing up");
    }
}
