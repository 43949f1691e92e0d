//! Pure: who has sent a request, also if it comes through trusted proxies.

use crate::headers::{self, FORWARDED_PROTO};
use http::HeaderMap;
use ppp::{PartialResult as _, v1, v2};
use skep_routes::table::{Port, Proxies};
use std::net::{IpAddr, SocketAddr};

/// The client of a request, and how it has reached the first proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    pub(crate) address: IpAddr,
    pub(crate) is_https: bool,
    pub(crate) port: u16,
}

impl Origin {
    /// That of a connection's peer.
    pub(crate) fn direct(address: IpAddr, port: &Port) -> Self {
        Origin { address, is_https: port.is_tls, port: port.number }
    }

    /// What the peer says, if it is trusted. Each proxy appends its own peer, so all before the last stranger is that stranger's word.
    pub(crate) fn behind(mut self, proxies: &Proxies, headers: &HeaderMap) -> Self {
        if !proxies.include(self.address) {
            return self;
        }
        let values = headers.get_all(&proxies.header).into_iter().rev();
        for element in values.flat_map(|value| value.as_bytes().rsplit(|byte| *byte == b',')) {
            let text = str::from_utf8(element.trim_ascii()).unwrap_or_default();
            let Ok(address) = text.parse().or_else(|_| text.parse().map(|both: SocketAddr| both.ip())) else {
                break;
            };
            self.address = IpAddr::to_canonical(&address);
            if !proxies.include(self.address) {
                break;
            }
        }
        match headers::elements(headers, FORWARDED_PROTO).last() {
            Some(b"https") if !self.is_https => Origin { is_https: true, port: 443, ..self },
            Some(b"http") if self.is_https => Origin { is_https: false, port: 80, ..self },
            _ => self,
        }
    }

    pub(crate) fn scheme(self) -> &'static str {
        if self.is_https { "https" } else { "http" }
    }
}

/// What the first bytes of a trusted proxy's connection are.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Preamble {
    /// Too few to tell.
    Incomplete,
    /// A header of the PROXY protocol, version 1 or 2, of this length; 0 if there is none. Health checks name no client.
    Header(usize, Option<IpAddr>),
    Malformed,
}

impl Preamble {
    pub(crate) fn of(bytes: &[u8]) -> Self {
        let may_begin = |signature: &[u8]| bytes.starts_with(signature) || signature.starts_with(bytes);
        if may_begin(v2::PROTOCOL_PREFIX) {
            match v2::Header::try_from(bytes) {
                Ok(header) => Preamble::Header(
                    header.len(),
                    match (header.command, header.addresses) {
                        (v2::Command::Proxy, v2::Addresses::IPv4(both)) => Some(both.source_address.into()),
                        (v2::Command::Proxy, v2::Addresses::IPv6(both)) => {
                            Some(both.source_address.to_canonical())
                        }
                        _ => None,
                    },
                ),
                Err(error) if error.is_incomplete() => Preamble::Incomplete,
                Err(_) => Preamble::Malformed,
            }
        } else if may_begin(b"PROXY ") {
            let Some(length) = bytes.iter().position(|byte| *byte == b'\n').map(|at| at + 1) else {
                return Preamble::Incomplete;
            };
            match v1::Header::try_from(&bytes[..length]).map(|header| header.addresses) {
                Ok(v1::Addresses::Tcp4(both)) => Preamble::Header(length, Some(both.source_address.into())),
                Ok(v1::Addresses::Tcp6(both)) => {
                    Preamble::Header(length, Some(both.source_address.to_canonical()))
                }
                Ok(v1::Addresses::Unknown) => Preamble::Header(length, None),
                Err(_) => Preamble::Malformed,
            }
        } else {
            Preamble::Header(0, None)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_word_of_trusted_proxies_counts() {
        let proxies = Proxies {
            trusted: vec!["10.0.0.0/8".parse().unwrap()],
            header: headers::FORWARDED_FOR,
            has_protocol: false,
        };
        for (peer, said, client) in [
            ("192.0.2.1", "10.0.0.2", "192.0.2.1"),
            ("10.0.0.1", "192.0.2.9, 192.0.2.1, 10.0.0.2", "192.0.2.1"),
            ("10.0.0.1", "[2001:db8::1]:80", "2001:db8::1"),
            ("10.0.0.1", "192.0.2.9, unknown", "10.0.0.1"),
            ("10.0.0.1", "10.0.0.3,10.0.0.2", "10.0.0.3"),
        ] {
            let headers = [(headers::FORWARDED_FOR, said), (FORWARDED_PROTO, "https")];
            let headers = headers.into_iter().map(|(name, value)| (name, value.parse().unwrap())).collect();
            let origin = Origin::direct(peer.parse().unwrap(), &Port::default()).behind(&proxies, &headers);
            assert_eq!(
                (origin.address, origin.is_https),
                (client.parse().unwrap(), peer == "10.0.0.1"),
                "{said}"
            );
        }
    }

    #[test]
    fn both_versions_of_the_proxy_protocol_are_read_however_they_arrive() {
        let binary =
            [v2::PROTOCOL_PREFIX, &[0x21, 0x11, 0, 12, 192, 0, 2, 1, 10, 0, 0, 1, 0, 1, 0, 80]].concat();
        for header in [&b"PROXY TCP4 192.0.2.1 10.0.0.1 1 80\r\n"[..], &binary] {
            assert!((1..header.len()).all(|end| Preamble::of(&header[..end]) == Preamble::Incomplete));
            assert_eq!(
                Preamble::of(&[header, b"GET"].concat()),
                Preamble::Header(header.len(), Some([192, 0, 2, 1].into()))
            );
        }
        assert_eq!(Preamble::of(b"PROPFIND /"), Preamble::Header(0, None));
        assert_eq!(Preamble::of(b"PROXY TCP4 a b 1 2\r\n"), Preamble::Malformed);
    }
}
