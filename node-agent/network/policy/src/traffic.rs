//! Sets of protocols and ports.

use skep_abi::proto;

/// The IP protocols with ports that policies know.
pub(crate) const PROTOCOLS: [u8; 3] = [proto::TCP, proto::UDP, proto::SCTP];

/// A range of ports: the first and the last one.
pub(crate) type Range = (u16, u16);

/// All ports.
pub(crate) const ALL_PORTS: Range = (0, u16::MAX);

/// A set of protocols and ports.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Traffic {
    /// Whether it has the other protocols, such as ICMP; policies do not distinguish them.
    pub(crate) others: bool,
    /// The ports of each of [`PROTOCOLS`]: sorted ranges with gaps between them.
    pub(crate) ports: [Vec<Range>; 3],
}

impl Traffic {
    /// Everything.
    pub(crate) fn all() -> Self {
        Self { others: true, ports: std::array::from_fn(|_| vec![ALL_PORTS]) }
    }

    /// A range of ports of one of [`PROTOCOLS`]; of another protocol, nothing.
    pub(crate) fn range(protocol: u8, range: Range) -> Self {
        let ports = PROTOCOLS.map(|known| if known == protocol { vec![range] } else { Vec::new() });
        Self { others: false, ports }
    }

    /// Whether it has a port of one of [`PROTOCOLS`], or another protocol.
    pub(crate) fn contains(&self, protocol: u8, port: u16) -> bool {
        match PROTOCOLS.iter().position(|known| *known == protocol) {
            Some(index) => contains(&self.ports[index], port),
            None => self.others,
        }
    }

    /// The number of its ranges.
    pub(crate) fn size(&self) -> usize {
        self.ports.iter().map(Vec::len).sum()
    }

    /// The union of any number of sets.
    pub(crate) fn union<'a>(sets: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut union = Self::default();
        for set in sets {
            union.others |= set.others;
            union.ports.iter_mut().zip(&set.ports).for_each(|(all, ranges)| all.extend(ranges));
        }
        for ranges in &mut union.ports {
            ranges.sort_unstable();
            ranges.dedup_by(|next, kept| {
                let joins = next.0 <= kept.1.saturating_add(1);
                kept.1 = if joins { kept.1.max(next.1) } else { kept.1 };
                joins
            });
        }
        union
    }

    /// The union of both sets.
    pub(crate) fn or(&self, other: &Self) -> Self {
        self.combine(other, |a, b| a || b)
    }

    /// What both have.
    pub(crate) fn and(&self, other: &Self) -> Self {
        self.combine(other, |a, b| a && b)
    }

    /// This set without the other set.
    pub(crate) fn without(&self, other: &Self) -> Self {
        self.combine(other, |a, b| a && !b)
    }

    fn combine(&self, other: &Self, keep: fn(bool, bool) -> bool) -> Self {
        let ports = std::array::from_fn(|index| combine(&self.ports[index], &other.ports[index], keep));
        Self { others: keep(self.others, other.others), ports }
    }
}

/// The ports that `keep` chooses by whether they are in `a` and in `b`; ports in neither are never kept.
pub(crate) fn combine(a: &[Range], b: &[Range], keep: fn(bool, bool) -> bool) -> Vec<Range> {
    if a.is_empty() || b.is_empty() {
        let (rest, is_kept) = if a.is_empty() { (b, keep(false, true)) } else { (a, keep(true, false)) };
        return if is_kept { rest.to_vec() } else { Vec::new() };
    }
    // Whether ranges have a port, and the next port for which that differs. Ranges before the port are removed.
    let at = |ranges: &mut &[Range], port: u32| {
        if ranges.first().is_some_and(|&(_, last)| u32::from(last) < port) {
            *ranges = &ranges[1..];
        }
        match ranges.first() {
            Some(&(first, last)) if u32::from(first) <= port => (true, u32::from(last) + 1),
            Some(&(first, _)) => (false, u32::from(first)),
            None => (false, 1 << u16::BITS),
        }
    };
    let (mut a, mut b, mut port) = (a, b, 0);
    let mut kept: Vec<Range> = Vec::new();
    while let Ok(first) = u16::try_from(port) {
        let ((in_a, next_a), (in_b, next_b)) = (at(&mut a, port), at(&mut b, port));
        port = next_a.min(next_b);
        match kept.last_mut() {
            _ if !(in_a || in_b) || !keep(in_a, in_b) => {}
            Some((_, end)) if *end + 1 == first => *end = (port - 1) as u16,
            _ => kept.push((first, (port - 1) as u16)),
        }
    }
    kept
}

fn contains(ranges: &[Range], port: u16) -> bool {
    let next = ranges.partition_point(|&(_, last)| last < port);
    ranges.get(next).is_some_and(|&(first, _)| first <= port)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_and_adjacent_ranges_are_merged() {
        let or = |a: &[Range], b: &[Range]| combine(a, b, |a, b| a || b);
        assert_eq!(or(&[(10, 20), (30, 40)], &[(15, 29)]), [(10, 40)]);
        assert_eq!(or(&[(10, 20)], &[(22, 30)]), [(10, 20), (22, 30)]);
        assert_eq!(or(&[(0, 9)], &[(10, u16::MAX)]), [ALL_PORTS]);
        assert_eq!(or(&[], &[]), []);
    }

    #[test]
    fn sets_are_combined_port_by_port() {
        let some = Traffic::range(proto::TCP, (80, 90)).or(&Traffic::range(proto::UDP, (53, 53)));
        let rest = Traffic::all().without(&some);
        assert_eq!(
            rest.ports,
            [vec![(0, 79), (91, u16::MAX)], vec![(0, 52), (54, u16::MAX)], vec![ALL_PORTS]]
        );
        assert!(rest.others && !some.others);
        assert_eq!(rest.and(&some), Traffic::default());
        assert_eq!(rest.or(&some), Traffic::all());
        assert!(
            some.contains(proto::TCP, 90) && !some.contains(proto::TCP, 91) && !some.contains(proto::ICMP, 0)
        );
    }

    #[test]
    fn unknown_protocols_have_no_ports() {
        assert_eq!(Traffic::range(proto::ICMP, (1, 2)), Traffic::default());
    }
}
