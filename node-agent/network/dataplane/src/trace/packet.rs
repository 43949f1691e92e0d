//! Packets for [`super::DryRun`]: the first one of a connection, as it is on a pod's interface. Pure: no clock or I/O.

use std::net::{IpAddr, SocketAddr};

use skep_abi::conntrack::tcp_flags;
use skep_abi::proto;
use skep_abi::sctp::chunk;

use super::FirstPacket;
use crate::error::{Error, Result};
use crate::model::Protocol;

/// The client's port. No real connection uses this port, so the packet matches no existing connection.
const CLIENT_PORT: [u8; 2] = [0, 0];
/// Length of an Ethernet header.
const ETHERNET: usize = 14;
const ETHERTYPE_V4: [u8; 2] = [0x08, 0x00];
const ETHERTYPE_V6: [u8; 2] = [0x86, 0xdd];
const TTL: u8 = 64;

/// The packet with its Ethernet header. Its checksums are zero: programs only update them.
pub(super) fn build(packet: &FirstPacket) -> Result<Vec<u8>> {
    let payload = transport(packet.protocol, packet.destination.port());
    let protocol = packet.protocol.number();
    // Locally administered addresses.
    let mut bytes = vec![2, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 2];
    match (packet.source, packet.destination.ip()) {
        (IpAddr::V4(source), IpAddr::V4(destination)) => {
            let length = 20 + payload.len() as u16;
            bytes.extend(ETHERTYPE_V4);
            bytes.extend([0x45, 0]);
            bytes.extend(length.to_be_bytes());
            // Identification, and "don't fragment".
            bytes.extend([0, 0, 0x40, 0, TTL, protocol, 0, 0]);
            bytes.extend(source.octets());
            bytes.extend(destination.octets());
        }
        (IpAddr::V6(source), IpAddr::V6(destination)) => {
            bytes.extend(ETHERTYPE_V6);
            bytes.extend([0x60, 0, 0, 0]);
            bytes.extend((payload.len() as u16).to_be_bytes());
            bytes.extend([protocol, TTL]);
            bytes.extend(source.octets());
            bytes.extend(destination.octets());
        }
        (source, destination) => {
            let why = format!("{source} and {destination} are addresses of different IP versions");
            return Err(Error::Invalid(why));
        }
    }
    bytes.extend(payload);
    Ok(bytes)
}

/// A TCP segment with SYN, an empty datagram, or an SCTP packet with INIT.
fn transport(protocol: Protocol, port: u16) -> Vec<u8> {
    let ports = [CLIENT_PORT, port.to_be_bytes()].concat();
    let rest: &[u8] = match protocol {
        Protocol::Tcp => &[0, 0, 0, 0, 0, 0, 0, 0, 0x50, tcp_flags::SYN, 0xff, 0xff, 0, 0, 0, 0],
        Protocol::Udp => &[0, 8, 0, 0],
        Protocol::Sctp => {
            &[0, 0, 0, 0, 0, 0, 0, 0, chunk::INIT, 0, 0, 20, 0, 0, 0, 1, 0, 1, 0, 0, 0, 1, 0, 1, 0, 0, 0, 1]
        }
    };
    [&ports[..], rest].concat()
}

/// The destination of a packet that a program may have changed; `None` for one that is not of this form any more.
pub(super) fn destination(bytes: &[u8]) -> Option<SocketAddr> {
    let ethertype: [u8; 2] = bytes.get(12..ETHERNET)?.try_into().ok()?;
    let (ip, protocol, ports): (IpAddr, u8, usize) = match ethertype {
        ETHERTYPE_V4 => {
            let address: [u8; 4] = bytes.get(ETHERNET + 16..ETHERNET + 20)?.try_into().ok()?;
            (address.into(), *bytes.get(ETHERNET + 9)?, ETHERNET + 20)
        }
        ETHERTYPE_V6 => {
            let address: [u8; 16] = bytes.get(ETHERNET + 24..ETHERNET + 40)?.try_into().ok()?;
            (address.into(), *bytes.get(ETHERNET + 6)?, ETHERNET + 40)
        }
        _ => return None,
    };
    let port: [u8; 2] = bytes.get(ports + 2..ports + 4)?.try_into().ok()?;
    matches!(protocol, proto::TCP | proto::UDP | proto::SCTP)
        .then(|| SocketAddr::new(ip, u16::from_be_bytes(port)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packet(source: &str, destination: &str, protocol: Protocol) -> FirstPacket {
        let (source, destination) = (source.parse().unwrap(), destination.parse().unwrap());
        FirstPacket { source, destination, protocol }
    }

    #[test]
    fn packets_have_the_length_that_their_headers_say() {
        for (protocol, length) in [(Protocol::Tcp, 20), (Protocol::Udp, 8), (Protocol::Sctp, 32)] {
            let v4 = build(&packet("10.244.0.5", "10.244.0.6:8080", protocol)).unwrap();
            assert_eq!((v4.len(), v4[16..18].to_vec()), (34 + length, vec![0, 20 + length as u8]));
            let v6 = build(&packet("fd00::5", "[fd00::6]:8080", protocol)).unwrap();
            assert_eq!((v6.len(), v6[18..20].to_vec()), (54 + length, vec![0, length as u8]));
        }
        assert!(build(&packet("10.244.0.5", "[fd00::6]:80", Protocol::Tcp)).is_err());
    }

    #[test]
    fn destination_is_read_back() {
        for (source, to) in [("10.244.0.5", "10.96.0.10:53"), ("fd00::5", "[fd00::96:10]:53")] {
            let bytes = build(&packet(source, to, Protocol::Udp)).unwrap();
            assert_eq!(destination(&bytes), Some(to.parse().unwrap()));
            for cut in 0..bytes.len() - 4 {
                assert_eq!(destination(&bytes[..cut]), None, "{cut}");
            }
        }
    }
}
