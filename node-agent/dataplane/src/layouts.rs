//! How the maps changed from layout to layout, and how to convert their entries. Pure: a table with a row for each
//! changed map, and the plan that follows from it.
//!
//! An unchanged map without a row is not copied but shared: the newer layout pins the same map, so old and new programs
//! see one another's entries. So a new layout should change as few maps as possible.

use skep_abi::TcpPeer;

use crate::sys::MapDef;

/// The oldest layout that can be taken over.
pub(crate) const OLDEST: u32 = 1;

/// Converts an entry to the next layout; `None` drops it.
pub(crate) type Convert = fn(&[u8], &[u8]) -> Option<(Vec<u8>, Vec<u8>)>;

/// How a map changed from one layout to the next.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Change {
    /// The map starts empty, and the agent fills it.
    Empty,
    /// The entries are converted one by one. For a per-CPU map, each CPU's value is converted separately.
    Convert(Convert),
}

/// The changes from layout `OLDEST + index` to the next one.
const STEPS: &[&[(&str, Change)]] = &[
    // 1 to 2: Services have the first slot for a `Cluster` policy; the configuration has the network namespace's
    // cookie.
    &[("CONFIG", Change::Empty), ("SERVICES", Change::Convert(service_with_cluster_start))],
    // 2 to 3: the configuration has IPv6; conntrack is not an LRU map, and fragments have a map of their own.
    &[("CONFIG", Change::Empty), ("CONNTRACK", Change::Convert(without_fragments))],
    // 3 to 4: peers of TCP sockets are in an array.
    &[("TCP_PEERS", Change::Convert(peer_by_index))],
];

const _: () = assert!(STEPS.len() as u32 == skep_abi::LAYOUT - OLDEST, "each layout needs a row");

/// Maps whose contents belong to one layout only.
const PER_LAYOUT: &[&str] = &["META"];

/// How a map of this layout gets its entries.
#[derive(Clone, Debug)]
pub(crate) enum Origin {
    /// The map of the older layout is reused.
    Shared,
    /// They are copied from the older layout, converted by each of these in order.
    Copied(Vec<Convert>),
    /// The map starts empty.
    Empty,
}

/// How this map, defined as `new`, gets its entries from layout `layout`, where it is defined as `old`, if it exists.
pub(crate) fn origin(name: &str, layout: u32, old: Option<MapDef>, new: MapDef) -> Origin {
    follow(STEPS.get((layout - OLDEST) as usize..).unwrap_or_default(), name, old, new)
}

fn follow(steps: &[&[(&str, Change)]], name: &str, old: Option<MapDef>, new: MapDef) -> Origin {
    let Some(old) = old.filter(|_| !PER_LAYOUT.contains(&name)) else { return Origin::Empty };
    let mut converts = Vec::new();
    for (_, change) in steps.iter().copied().flatten().filter(|(changed, _)| *changed == name) {
        match change {
            Change::Empty => return Origin::Empty,
            Change::Convert(step) => converts.push(*step),
        }
    }
    if !converts.is_empty() {
        Origin::Copied(converts)
    } else if old == new {
        Origin::Shared
    } else if new.key_size != 0 && (old.key_size, old.value_size) == (new.key_size, new.value_size) {
        Origin::Copied(Vec::new())
    } else {
        // A ring buffer has no entries, or the table lacks a row, and entries of another size cannot be used.
        Origin::Empty
    }
}

/// Converts an entry by all steps in order.
pub(crate) fn convert(steps: &[Convert], key: &[u8], value: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    steps.iter().try_fold((key.to_vec(), value.to_vec()), |(key, value), step| step(&key, &value))
}

/// The fifth word was the affinity, and is now the first slot for a `Cluster` policy: zero, since all slots were used
/// for it.
fn service_with_cluster_start(key: &[u8], value: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    const AT: usize = 16;
    let (head, tail) = value.split_at_checked(AT)?;
    let kept = tail.get(..tail.len().checked_sub(4)?)?;
    Some((key.to_vec(), [head, &[0; 4], kept].concat()))
}

/// Fragments were in the same map. They are dropped: at most, a datagram in flight is lost.
fn without_fragments(key: &[u8], value: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    /// Offset of the kind in a key.
    const KIND: usize = 37;
    const FRAGMENT: u8 = 6;
    (*key.get(KIND)? != FRAGMENT).then(|| (key.to_vec(), value.to_vec()))
}

/// The old key, which begins with the socket's cookie, is part of the value now.
fn peer_by_index(key: &[u8], value: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    let index = TcpPeer::index(u64::from_ne_bytes(*key.first_chunk()?));
    Some((index.to_ne_bytes().to_vec(), [key, value].concat()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::read;
    use skep_abi::conntrack::CtKind;
    use skep_abi::{Addr, CtEntry, CtKey, Frontend, Service, SocketKey, limits, proto};

    fn bytes<T: skep_abi::Plain>(value: &T) -> Vec<u8> {
        skep_abi::bytes_of(value).to_vec()
    }

    fn def(kind: u32, key_size: u32, value_size: u32, max_entries: u32) -> MapDef {
        MapDef { kind, key_size, value_size, max_entries, flags: 0 }
    }

    #[test]
    fn service_of_layout_1_keeps_its_slots() {
        // Number, generation, count, local count, affinity, flags, and two reserved words.
        let old: Vec<u8> = [7_u32, 3, 5, 2, 600, 1, 0, 0].iter().flat_map(|w| w.to_ne_bytes()).collect();
        let (key, value) = convert(&[service_with_cluster_start], &[9; 20], &old).unwrap();
        let service: Service = read(&value);
        let desired = Service {
            id: 7,
            generation: 3,
            count: 5,
            local_count: 2,
            cluster_start: 0,
            affinity_seconds: 600,
            flags: skep_abi::service::flags::LOCAL_ONLY,
            reserved: 0,
        };
        assert_eq!((key, service), (vec![9; 20], desired));
        assert_eq!(service_with_cluster_start(&[], &[1; 7]), None, "invalid entries are dropped");
    }

    #[test]
    fn conntrack_of_layout_2_is_kept_without_fragments() {
        let addr = |last| Addr::from(std::net::Ipv4Addr::new(10, 0, 0, last));
        let entry = CtEntry { addr: addr(3), port: 80, last_seen: 5, backend: 7, ..CtEntry::default() };
        for kind in [CtKind::Service, CtKind::ServiceReply, CtKind::Snat, CtKind::SnatReply, CtKind::Direct] {
            let key = CtKey::new(kind, addr(1), addr(2), 1, 2, proto::TCP);
            let converted = convert(&[without_fragments], &bytes(&key), &bytes(&entry)).unwrap();
            assert_eq!((read::<CtKey>(&converted.0), read::<CtEntry>(&converted.1)), (key, entry));
        }
        let key = CtKey { kind: 6, ..CtKey::new(CtKind::Direct, addr(1), addr(2), 1, 0, proto::UDP) };
        assert_eq!(convert(&[without_fragments], &bytes(&key), &bytes(&entry)), None);
    }

    #[test]
    fn tcp_peer_of_layout_3_is_found_by_its_cookie() {
        let peer = SocketKey::new(5 + u64::from(limits::TCP_PEERS) * 3, Addr::default(), 80);
        let frontend = Frontend { port: 443, service: 7, ..Frontend::default() };
        let (place, value) = convert(&[peer_by_index], &bytes(&peer), &bytes(&frontend)).unwrap();
        assert_eq!((read::<u32>(&place), read::<TcpPeer>(&value)), (5, TcpPeer { peer, frontend }));
    }

    #[test]
    fn unchanged_maps_are_shared_and_larger_ones_copied() {
        let same = def(1, 4, 8, 10);
        let of = |name, layout, found, desired| origin(name, layout, found, desired);
        assert!(matches!(of("PODS", 2, Some(same), same), Origin::Shared));
        assert!(matches!(of("PODS", 1, Some(same), def(1, 4, 8, 20)), Origin::Copied(by) if by.is_empty()));
        assert!(
            matches!(of("PODS", 1, Some(same), def(1, 4, 9, 10)), Origin::Empty),
            "there is no conversion"
        );
        assert!(matches!(of("PODS", 1, None, same), Origin::Empty));
        assert!(matches!(of("CONFIG", 2, Some(same), same), Origin::Empty), "the agent writes it");
        assert!(matches!(of("META", 2, Some(same), same), Origin::Empty));
        assert!(matches!(of("CONNTRACK", 1, Some(same), same), Origin::Copied(by) if by.len() == 1));
        assert!(matches!(of("SERVICES", 2, Some(same), same), Origin::Shared), "it changed earlier");
        let ring = |bytes| def(27, 0, 0, bytes);
        assert!(matches!(of("EVENTS", 1, Some(ring(4096)), ring(4096)), Origin::Shared));
        assert!(matches!(of("EVENTS", 1, Some(ring(4096)), ring(8192)), Origin::Empty));
    }

    #[test]
    fn conversions_are_applied_in_order() {
        fn longer(key: &[u8], value: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
            Some(([key, &[1]].concat(), value.to_vec()))
        }
        fn doubled(key: &[u8], value: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
            Some((key.repeat(2), [value, &[9]].concat()))
        }
        let steps: [&[(&str, Change)]; 3] = [
            &[("A", Change::Convert(longer)), ("B", Change::Empty)],
            &[("B", Change::Convert(longer))],
            &[("A", Change::Convert(doubled))],
        ];
        let (old, new) = (def(1, 1, 1, 10), def(1, 4, 2, 10));
        let Origin::Copied(by) = follow(&steps, "A", Some(old), new) else { panic!("it is copied") };
        assert_eq!(convert(&by, &[5], &[6]), Some((vec![5, 1, 5, 1], vec![6, 9])));
        assert!(matches!(follow(&steps, "B", Some(old), new), Origin::Empty));
        assert!(matches!(follow(&steps[1..], "B", Some(old), old), Origin::Copied(by) if by.len() == 1));
    }
}
