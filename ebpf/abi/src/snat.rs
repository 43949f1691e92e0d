//! Port allocation for SNAT: candidates for the source port, or ICMP identifier, of a new connection.

use crate::config::{Config, flags};
use crate::proto;

/// How many of the common ports are tried for a new connection. The verifier walks each iteration; if half of the ports
/// are in use for one destination, all attempts fail for one connection in 16 million.
pub const ATTEMPTS: u32 = 24;

/// The attempts in the node's main range. If they fail, the others use [`MORE_PORTS`], which are most of the ports.
pub const MAIN_ATTEMPTS: u32 = 4;

/// From this attempt on, ports are scarce, and entries without a real exchange yield theirs.
pub const SCARCE: u32 = ATTEMPTS / 3;

/// Further attempts among the spare ports, which are a 32nd of the last range. They are for those who do not [`is_hog`].
pub const SPARE_ATTEMPTS: u32 = 4;

/// Whether an owner has a large part of the ports for a destination. The failed [`ATTEMPTS`] are a sample of these ports, and it has `own` of
/// those.
#[inline(always)]
pub const fn is_hog(own: u32) -> bool {
    own >= ATTEMPTS / 4
}

/// Ports below this one need privileges. Servers such as those of NFS accept only them, so they stay below it (RFC 4787, REQ-3).
const FIRST_UNPRIVILEGED: u16 = 1024;

/// 2^32 divided by the golden ratio, whose multiples are far apart from one another.
const GOLDEN_RATIO: u32 = 0x9e37_79b9;

/// A second range, for busy destinations ([`flags::MORE_SNAT_PORTS`]): 7000 to 29999, between those of the API server and
/// the NodePorts. Servers on the node may use these ports, too: their clients do not connect from the address and port of
/// a server that a pod is connected to.
pub const MORE_PORTS: PortRange = PortRange { first: 7_000, count: 23_000 };

/// The ports of connections to other nodes with [`flags::ENCRYPTED`]. All nodes must agree on them. By default, the kernel gives none of
/// them to the node's own connections.
pub const ENCRYPTED_PORTS: PortRange = PortRange::new(61_000, u16::MAX);

/// A range of ports, in machine order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortRange {
    first: u16,
    count: u32,
}

impl PortRange {
    /// The ports from `min` to `max`, inclusive; none if `min` is larger, or zero.
    #[inline(always)]
    pub const fn new(min: u16, max: u16) -> Self {
        Self { first: min, count: if min == 0 || min > max { 0 } else { (max - min) as u32 + 1 } }
    }

    /// Whether it has this port.
    #[inline(always)]
    pub const fn contains(&self, port: u16) -> bool {
        (port.wrapping_sub(self.first) as u32) < self.count
    }

    /// A port that follows from a random word.
    #[inline(always)]
    const fn pick(&self, random: u32) -> u16 {
        self.first.wrapping_add(((random as u64 * self.count as u64) >> 32) as u16)
    }

    /// The common ports, and the spare ones. A range of a few ports has only common ones.
    #[inline(always)]
    const fn split(&self) -> (Self, Self) {
        let (common, spare) = (self.count - self.count / 32, self.count / 32);
        let first = if spare == 0 { self.first } else { self.first + common as u16 };
        (Self { count: common, ..*self }, Self { first, count: spare })
    }
}

/// The ports for SNAT of one connection.
#[derive(Clone, Copy, Debug)]
pub struct Ports {
    /// The connection's own port, if it may keep that; otherwise zero.
    own: u16,
    main: PortRange,
    more: PortRange,
    spare: PortRange,
}

impl Ports {
    /// Those for a connection from `port` (machine order); none if the configuration has none. The ranges for privileged ports are those
    /// of netfilter.
    #[inline(always)]
    pub const fn of(config: &Config, protocol: u8, port: u16) -> Option<Self> {
        let mut main = PortRange::new(config.snat_port_min, config.snat_port_max);
        if main.count == 0 {
            return None;
        }
        let is_privileged = is_privileged(protocol, port);
        let own = if is_privileged || main.contains(port) { port } else { 0 };
        if is_privileged {
            main =
                if port < 512 { PortRange::new(1, 511) } else { PortRange::new(600, FIRST_UNPRIVILEGED - 1) };
        } else if config.flags & flags::MORE_SNAT_PORTS != 0 {
            let (more, spare) = MORE_PORTS.split();
            return Some(Self { own, main, more, spare });
        }
        let (main, spare) = main.split();
        Some(Self { own, main, more: main, spare })
    }

    /// Those of [`ENCRYPTED_PORTS`].
    #[inline(always)]
    pub const fn encrypted() -> Self {
        let (main, spare) = ENCRYPTED_PORTS.split();
        Self { own: 0, main, more: main, spare }
    }

    /// The same ports for a connection that must not keep its own.
    #[inline(always)]
    #[must_use]
    pub const fn without_own(self) -> Self {
        Self { own: 0, ..self }
    }

    /// The candidate number `attempt`: the connection's own port first if it may keep that, then ports derived from a random word.
    #[inline(always)]
    pub const fn candidate(&self, random: u32, attempt: u32) -> u16 {
        if attempt == 0 && self.own != 0 {
            return self.own;
        }
        // The distance between the candidates is random as well: with the same one for all connections, they would follow
        // one another along used ports. It also grows with each attempt, or a word near 0 or 2^31 would give one port only.
        let word =
            random.wrapping_mul(2 * attempt + 1).wrapping_add(GOLDEN_RATIO.wrapping_mul(attempt * attempt));
        match attempt {
            0..MAIN_ATTEMPTS => self.main.pick(word),
            MAIN_ATTEMPTS..ATTEMPTS => self.more.pick(word),
            _ => self.spare.pick(word),
        }
    }
}

/// Whether a port (machine order) needs privileges. Identifiers of ICMP do not.
#[inline(always)]
pub const fn is_privileged(protocol: u8, port: u16) -> bool {
    port < FIRST_UNPRIVILEGED && !proto::is_icmp(protocol)
}

/// Whether SNAT gives a port (machine order) to connections from unprivileged ports.
#[inline(always)]
pub const fn has_port(config: &Config, port: u16) -> bool {
    PortRange::new(config.snat_port_min, config.snat_port_max).contains(port)
        || config.flags & flags::MORE_SNAT_PORTS != 0 && MORE_PORTS.contains(port)
        || config.flags & flags::ENCRYPTED != 0 && ENCRYPTED_PORTS.contains(port)
}

/// Whether sockets or front ends of the node are likely to have a port (machine order) that SNAT uses.
#[inline(always)]
pub const fn is_contested(config: &Config, port: u16) -> bool {
    config.flags & flags::MORE_SNAT_PORTS == 0
        || !PortRange::new(config.snat_port_min, config.snat_port_max).contains(port)
}

/// Whether [`MORE_PORTS`] are outside the host's ephemeral range, which begins with `low`.
pub const fn has_more_ports(low: u16) -> bool {
    low as u32 >= MORE_PORTS.first as u32 + MORE_PORTS.count
}

/// The port range for SNAT, outside the host's ephemeral range `low..=high` (`net.ipv4.ip_local_port_range`): the ports
/// above it if there are at least 2,048, else those between the NodePort range (30000-32767) and it, else 20000 to
/// 29999.
pub const fn port_range(low: u16, high: u16) -> (u16, u16) {
    const ENOUGH: u16 = 2_048;
    if u16::MAX - high >= ENOUGH {
        (high + 1, u16::MAX)
    } else if low > 32_768 + ENOUGH {
        (32_768, low - 1)
    } else {
        (20_000, 29_999)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(min: u16, max: u16, flags: u32) -> Config {
        Config { snat_port_min: min, snat_port_max: max, flags, ..Config::default() }
    }

    fn of(config: &Config, port: u16) -> Ports {
        Ports::of(config, proto::TCP, port).unwrap()
    }

    #[test]
    fn privileged_ports_stay_privileged_and_spare_ports_stay_apart() {
        let config = config(61_000, 65_535, flags::MORE_SNAT_PORTS);
        let all = |ports: Ports, attempts: core::ops::Range<u32>| {
            let words = (0..=u32::MAX).step_by(1 << 16);
            let found =
                words.flat_map(|word| attempts.clone().map(move |attempt| ports.candidate(word, attempt)));
            found.fold((u16::MAX, 0), |(min, max), port| (min.min(port), max.max(port)))
        };
        let (common, spare) = (MAIN_ATTEMPTS..ATTEMPTS, ATTEMPTS..ATTEMPTS + SPARE_ATTEMPTS);
        for (port, expected) in [
            (511, [(1, 496), (497, 511)]),
            (512, [(600, 1010), (1011, 1023)]),
            (1023, [(600, 1010), (1011, 1023)]),
            (1024, [(7000, 29_281), (29_282, 29_999)]),
        ] {
            let ports = of(&config, port);
            assert_eq!([all(ports, common.clone()), all(ports, spare.clone())], expected);
            assert_eq!(ports.candidate(5, 0) == port, port < 1024);
        }
        assert!(Ports::of(&config, proto::ICMP, 7).unwrap().candidate(5, 0) >= 61_000);
    }

    #[test]
    fn candidates_stay_in_range_and_differ() {
        for (flags, later) in [(0, 61_000..=65_535), (flags::MORE_SNAT_PORTS, 7_000..=29_999)] {
            let config = config(61_000, 65_535, flags);
            let ports = of(&config, 40_000);
            let mut seen = std::collections::BTreeSet::new();
            for attempt in 0..ATTEMPTS {
                let port = ports.candidate(0xdead_beef, attempt);
                let range = if attempt < MAIN_ATTEMPTS { 61_000..=65_535 } else { later.clone() };
                assert!(range.contains(&port) && has_port(&config, port), "{port}");
                seen.insert(port);
            }
            assert_eq!(seen.len(), ATTEMPTS as usize);
            assert_eq!(of(&config, 62_000).candidate(1, 0), 62_000, "keeps its own port if it can");
        }
        assert!(Ports::of(&config(5, 4, 0), proto::TCP, 2000).is_none());
        assert!(Ports::of(&config(0, 0, 0), proto::TCP, 2000).is_none(), "no configuration, no port");
        let only = of(&config(65_535, 65_535, 0), 2000);
        assert!((0..ATTEMPTS + SPARE_ATTEMPTS).all(|attempt| only.candidate(u32::MAX, attempt) == 65_535));
    }

    #[test]
    fn no_random_word_tries_the_same_port_again_and_again() {
        let ports = of(&config(61_000, 65_535, flags::MORE_SNAT_PORTS), 2000);
        // Those with which candidates come in pairs, and others.
        let repeating = (0..64).map(|step| GOLDEN_RATIO.wrapping_mul(step).wrapping_neg() / 2);
        for random in repeating.chain((0..=u32::MAX).step_by(1 << 18)) {
            let later = (MAIN_ATTEMPTS..ATTEMPTS).map(|attempt| ports.candidate(random, attempt));
            let different = later.collect::<std::collections::BTreeSet<_>>().len();
            assert!(different >= 6, "{different} ports for {random:#x}");
        }
    }

    /// As the programs allocate ports. A client sends its first packet seven times (`net.ipv4.tcp_syn_retries`).
    #[test]
    fn there_are_ports_for_25000_connections_to_one_destination() {
        let config = config(61_000, 65_535, flags::MORE_SNAT_PORTS);
        let ports = of(&config, 40_000);
        let mut state = 1_u64;
        let mut random = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 32) as u32
        };
        let (mut used, mut at_once) = (std::collections::BTreeSet::new(), 0);
        for connection in 0..25_000 {
            let free = (0..7).find_map(|packet| {
                let word = random();
                let mut candidates = (0..ATTEMPTS).map(|attempt| ports.candidate(word, attempt));
                candidates.find(|port| !used.contains(port)).map(|port| (packet, port))
            });
            let Some((packet, port)) = free else { panic!("no port for connection {connection}") };
            used.insert(port);
            at_once += u32::from(packet == 0);
        }
        assert!(at_once > 24_000, "{at_once} with their first packet");
    }

    #[test]
    fn only_ports_for_snat_are_looked_up() {
        let (few, more) = (config(61_000, 65_535, 0), config(61_000, 65_535, flags::MORE_SNAT_PORTS));
        for (port, of_few, of_more) in [
            (61_000, true, true),
            (65_535, true, true),
            (60_999, false, false),
            (30_000, false, false),
            (29_999, false, true),
            (7_000, false, true),
            (6_999, false, false),
            (0, false, false),
        ] {
            assert_eq!((has_port(&few, port), has_port(&more, port)), (of_few, of_more), "{port}");
        }
        assert!(!has_port(&Config::default(), 0));
        assert!(has_more_ports(32_768) && has_more_ports(30_000) && !has_more_ports(29_999));
    }

    #[test]
    fn snat_range_excludes_ephemeral_ports() {
        for (low, high) in [(32_768, 60_999), (1_024, 65_535), (35_000, 65_000), (32_768, 65_535)] {
            let (min, max) = port_range(low, high);
            assert!(
                min <= max && (max < low || min > high || (low, high) == (1_024, 65_535)),
                "{low}-{high}"
            );
        }
    }
}
