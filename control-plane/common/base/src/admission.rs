//! A limit of connections, of which no client gets all, in memory of a fixed size.

use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

/// Clients share so many counters of connections, by a secret hash.
const COUNTERS: usize = 4096;

/// What counts as one client: an IPv4 address, or the /64 of an IPv6 address, all of which one machine can use.
pub fn client(address: IpAddr) -> u128 {
    match address.to_canonical() {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits() | u128::from(u64::MAX),
    }
}

/// Counts connections. The second half of the limit is reserved for clients that have few.
pub struct Admission {
    limit: u32,
    open: AtomicU32,
    hasher: RandomState,
    by_client: Box<[AtomicU32]>,
}

/// Counts a connection while it exists.
pub struct Slot(Arc<Admission>, usize);

impl Admission {
    /// At most `limit` connections.
    pub fn new(limit: u32) -> Arc<Self> {
        let by_client = (0..COUNTERS).map(|_| AtomicU32::new(0)).collect();
        Arc::new(Admission { limit, open: AtomicU32::new(0), hasher: RandomState::new(), by_client })
    }

    /// The number of connections.
    pub fn open(&self) -> u32 {
        self.open.load(Relaxed)
    }

    /// Whether more than half of the limit is in use.
    pub fn is_crowded(&self) -> bool {
        self.open() > self.limit / 2
    }

    /// Counts a further connection, unless its client has used up its share.
    pub fn admit(self: &Arc<Self>, from: IpAddr) -> Option<Slot> {
        let counter = self.hasher.hash_one(client(from)) as usize % COUNTERS;
        let (own, all) = (self.by_client[counter].fetch_add(1, Relaxed), self.open.fetch_add(1, Relaxed));
        let slot = Slot(self.clone(), counter);
        (all < self.limit && (all < self.limit / 2 || own <= self.limit / 100)).then_some(slot)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.by_client[self.1].fetch_sub(1, Relaxed);
        self.0.open.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ipv4(number: u32) -> IpAddr {
        IpAddr::V4(number.into())
    }

    #[test]
    fn ipv4_clients_of_an_ipv6_socket_are_told_apart() {
        let [one, two] = ["::ffff:0.0.0.1", "::ffff:0.0.0.2"].map(|address| client(address.parse().unwrap()));
        assert_eq!((one, two), (client(ipv4(1)), client(ipv4(2))));
    }

    #[test]
    fn one_client_gets_half_of_the_connections_and_all_clients_the_limit() {
        let admission = Admission::new(200);
        let mut slots: Vec<Slot> = (0..300).filter_map(|_| admission.admit(ipv4(1))).collect();
        assert_eq!((slots.len(), admission.is_crowded()), (100, false));
        slots.extend((2..300).filter_map(|other| admission.admit(ipv4(other))));
        assert_eq!((admission.open(), admission.is_crowded()), (200, true));
        slots.clear();
        assert_eq!(admission.open(), 0);
    }
}
