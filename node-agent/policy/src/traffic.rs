//! Sets of protocols and ports.

use skep_abi::proto;

/// The IP protocols with ports that policies know.
pub(crate) const PROTOCOLS: [u8; 3] = [proto::TCP, proto::UDP, proto::SCTP];

/// A range of ports: the first and the last one.
pub(crate) type Range = (u16, u16);

/// All ports.
pub(crate) const ALL_PORTS: Range = (0, u16::MAX);

/// A set of protocols and ports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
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
    // Between two of these ports, membership does not change.
    let bounds = a.iter().chain(b).flat_map(|&(first, last)| [u32::from(first), u32::from(last) + 1]);
    let mut bounds: Vec<u32> = bounds.collect();
    bounds.sort_unstable();
    bounds.dedup();
    let mut kept: Vec<Range> = Vec::new();
    for part in bounds.windows(2) {
        let (first, last) = (part[0] as u16, (part[1] - 1) as u16);
        if !keep(contains(a, first), contains(b, first)) {
            continue;
        }
        match kept.last_mut() {
            Some((_, end)) if u32::from(*end) + 1 == part[0] => *end = last,
            _ => kept.push((first, last)),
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
