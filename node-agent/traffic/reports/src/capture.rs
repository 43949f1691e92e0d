//! The parameters of a request for a pod's packets: `/skep/capture/NAMESPACE/POD`.

use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;

use crate::filter::network;
use crate::query::{InvalidQuery, parse};

/// Which packets are captured, and how many. All conditions must hold. Of the values of one condition, one must match.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CaptureQuery {
    /// The capture ends after these seconds.
    pub seconds: u32,
    /// Or when it has this size.
    pub bytes: u32,
    /// Maximum number of bytes of a packet.
    pub snap_length: u32,
    /// The sender or the receiver.
    pub peers: Vec<IpNet>,
    /// The port of either.
    pub ports: Vec<u16>,
    /// Numbers of IP protocols.
    pub protocols: Vec<u8>,
    /// Leaves out all packets that Skep has not dropped.
    pub only_drops: bool,
}

impl Default for CaptureQuery {
    fn default() -> Self {
        let (peers, ports, protocols) = Default::default();
        Self {
            seconds: 60,
            bytes: 100_000_000,
            snap_length: Self::MAX_SNAP_LENGTH,
            peers,
            ports,
            protocols,
            only_drops: false,
        }
    }
}

impl CaptureQuery {
    /// The longest capture.
    pub const MAX_SECONDS: u32 = 3600;
    /// The largest one.
    pub const MAX_BYTES: u32 = 2_000_000_000;
    /// More than any packet has.
    pub const MAX_SNAP_LENGTH: u32 = 262_144;

    /// # Errors
    /// When a value is invalid or beyond its limit, or a parameter is unknown: a capture must not have more than was asked for.
    pub fn parse(text: &str) -> Result<Self, InvalidQuery> {
        let mut query = Self::default();
        for (name, value) in form_urlencoded::parse(text.as_bytes()) {
            let invalid = |expected| InvalidQuery { parameter: name.to_string(), expected };
            let up_to = |most, expected| {
                parse(&name, &value, expected)
                    .ok()
                    .filter(|number| (1..=most).contains(number))
                    .ok_or(invalid(expected))
            };
            match &*name {
                "seconds" => query.seconds = up_to(Self::MAX_SECONDS, "from 1 to 3600")?,
                "bytes" => query.bytes = up_to(Self::MAX_BYTES, "from 1 to 2000000000")?,
                "snap" => query.snap_length = up_to(Self::MAX_SNAP_LENGTH, "from 1 to 262144")?,
                "peer" => query.peers.push(network(&value).ok_or(invalid("an address or a CIDR"))?),
                "port" => query.ports.push(parse(&name, &value, "a port, such as 443")?),
                "protocol" => query.protocols.push(parse(&name, &value, "the number of an IP protocol")?),
                "drops" => query.only_drops = true,
                _ => return Err(invalid("left out: this agent does not know it")),
            }
        }
        Ok(query)
    }

    /// Whether it has conditions for the headers of packets.
    #[must_use]
    pub const fn has_filter(&self) -> bool {
        !(self.peers.is_empty() && self.ports.is_empty() && self.protocols.is_empty())
    }

    /// Whether a packet meets them.
    #[must_use]
    pub fn admits(&self, addresses: [IpAddr; 2], protocol: u8, ports: Option<[u16; 2]>) -> bool {
        (self.peers.is_empty()
            || self.peers.iter().any(|peer| addresses.iter().any(|one| peer.contains(one))))
            && (self.protocols.is_empty() || self.protocols.contains(&protocol))
            && (self.ports.is_empty() || ports.iter().flatten().any(|port| self.ports.contains(port)))
    }
}

impl fmt::Display for CaptureQuery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limits = [("seconds", self.seconds), ("bytes", self.bytes), ("snap", self.snap_length)];
        let mut text = form_urlencoded::Serializer::new(String::new());
        text.extend_pairs(limits.map(|(name, value)| (name, value.to_string())))
            .extend_pairs(self.peers.iter().map(|peer| ("peer", peer.to_string())))
            .extend_pairs(self.ports.iter().map(|port| ("port", port.to_string())))
            .extend_pairs(self.protocols.iter().map(|protocol| ("protocol", protocol.to_string())))
            .extend_pairs(self.only_drops.then_some(("drops", "")));
        f.write_str(&text.finish())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_passes_through_its_text_and_is_refused_beyond_its_limits() {
        let query = CaptureQuery::parse(
            "seconds=3600&bytes=1&snap=64&peer=::1&peer=10.0.0.0/8&port=1&protocol=6&drops",
        )
        .unwrap();
        assert_eq!(CaptureQuery::parse(&query.to_string()), Ok(query));
        for wrong in
            ["seconds=3601", "seconds=0", "bytes=2000000001", "snap=262145", "peer=web", "port=x", "host=a"]
        {
            assert!(CaptureQuery::parse(wrong).is_err(), "{wrong}");
        }
    }
}
