//! Port allocation for SNAT: candidates for the source port, or ICMP identifier, of a new connection.

use crate::config::{Config, flags};

/// How many ports are tried before a new connection is refused. The verifier walks each iteration; if half of the ports
/// are in use for one destination, all attempts fail for one connection in 65,536.
pub const ATTEMPTS: u32 = 16;

/// The attempts in the node's main range. If they fail, the others use [`MORE_PORTS`], which are most of the ports.
const MAIN_ATTEMPTS: u32 = ATTEMPTS / 4;

/// 2^32 divided by the golden ratio, whose multiples are far apart from one another.
const GOLDEN_RATIO: u32 = 0x9e37_79b9;

/// A second range, for busy destinations ([`flags::MORE_SNAT_PORTS`]): 7000 to 29999, between those of the API server and
/// the NodePorts. Servers on the node may use these ports, too: their clients do not connect from the address and port of
/// a server that a pod is connected to.
pub const MORE_PORTS: PortRange = PortRange { first: 7_000, count: 23_000 };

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
        self.first + ((random as u64 * self.count as u64) >> 32) as u16
    }
}

/// The ports for SNAT on a node.
#[derive(Clone, Copy, Debug)]
pub struct Ports {
    main: PortRange,
    more: PortRange,
}

impl Ports {
    /// Those of this configuration; none if it has none.
    #[inline(always)]
    pub const fn of(config: &Config) -> Option<Self> {
        let main = PortRange::new(config.snat_port_min, config.snat_port_max);
        if main.count == 0 {
            return None;
        }
        Some(Self { main, more: if config.flags & flags::MORE_SNAT_PORTS == 0 { main } else { MORE_PORTS } })
    }

    /// The candidate number `attempt` for a connection from `source_port` (machine order): its own port first if it is
    /// in the main range, then ports derived from a random word.
    #[inline(always)]
    pub const fn candidate(&self, source_port: u16, random: u32, attempt: u32) -> u16 {
        if attempt == 0 && self.main.contains(source_port) {
            return source_port;
        }
        // The distance between the candidates is random as well: with the same one for all connections, they would follow
        // one another along used ports. It also grows with each attempt, or a word near 0 or 2^31 would give one port only.
        let word =
            random.wrapping_mul(2 * attempt + 1).wrapping_add(GOLDEN_RATIO.wrapping_mul(attempt * attempt));
        if attempt < MAIN_ATTEMPTS { self.main.pick(word) } else { self.more.pick(word) }
    }
}

/// Whether SNAT uses a port (machine order).
#[inline(always)]
pub const fn has_port(config: &Config, port: u16) -> bool {
    PortRange::new(config.snat_port_min, config.snat_port_max).contains(port)
        || config.flags & flags::MORE_SNAT_PORTS != 0 && MORE_PORTS.contains(port)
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

    #[test]
    fn candidates_stay_in_range_and_differ() {
        for (flags, later) in [(0, 61_000..=65_535), (flags::MORE_SNAT_PORTS, 7_000..=29_999)] {
            let config = config(61_000, 65_535, flags);
            let ports = Ports::of(&config).unwrap();
            let mut seen = std::collections::BTreeSet::new();
            for attempt in 0..ATTEMPTS {
                let port = ports.candidate(40_000, 0xdead_beef, attempt);
                let range = if attempt < ATTEMPTS / 4 { 61_000..=65_535 } else { later.clone() };
                assert!(range.contains(&port) && has_port(&config, port), "{port}");
                seen.insert(port);
            }
            assert_eq!(seen.len(), ATTEMPTS as usize);
            assert_eq!(ports.candidate(62_000, 1, 0), 62_000, "keeps its own port if it can");
        }
        assert!(Ports::of(&config(5, 4, 0)).is_none());
        assert!(Ports::of(&config(0, 0, 0)).is_none(), "no configuration, no port");
        assert_eq!(Ports::of(&config(65_535, 65_535, 0)).unwrap().candidate(1, u32::MAX, 15), 65_535);
    }

    #[test]
    fn no_random_word_tries_the_same_port_again_and_again() {
        let ports = Ports::of(&config(61_000, 65_535, flags::MORE_SNAT_PORTS)).unwrap();
        // Those with which candidates come in pairs, and others.
        let repeating = (0..64).map(|step| GOLDEN_RATIO.wrapping_mul(step).wrapping_neg() / 2);
        for random in repeating.chain((0..=u32::MAX).step_by(1 << 18)) {
            let later = (MAIN_ATTEMPTS..ATTEMPTS).map(|attempt| ports.candidate(1, random, attempt));
            let different = later.collect::<std::collections::BTreeSet<_>>().len();
            assert!(different >= 6, "{different} ports for {random:#x}");
        }
    }

    /// As the programs allocate ports. A client sends its first packet seven times (`net.ipv4.tcp_syn_retries`).
    #[test]
    fn there_are_ports_for_25000_connections_to_one_destination() {
        let config = config(61_000, 65_535, flags::MORE_SNAT_PORTS);
        let ports = Ports::of(&config).unwrap();
        let mut state = 1_u64;
        let mut random = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 32) as u32
        };
        let (mut used, mut at_once) = (std::collections::BTreeSet::new(), 0);
        for connection in 0..25_000 {
            let free = (0..7).find_map(|packet| {
                let word = random();
                let mut candidates = (0..ATTEMPTS).map(|attempt| ports.candidate(40_000, word, attempt));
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
