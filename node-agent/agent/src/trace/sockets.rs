//! Whether a server's port is open, from the kernel's socket tables (proc_net(5)).

use skep_dataplane::Protocol;
use skep_pod_interfaces::netns;
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

/// State of a TCP socket that accepts connections, as the tables have it.
const LISTEN: &str = "0A";
/// State of a UDP socket that gets datagrams from all addresses.
const UNCONNECTED: &str = "07";

/// The sockets that are bound to a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Port {
    /// One of them gets packets to the address.
    Open,
    /// They have only these other addresses.
    Elsewhere(BTreeSet<IpAddr>),
    /// There are none; these other ports are open at the address.
    Closed(BTreeSet<u16>),
}

/// Looks for the socket of a server at an address in a network namespace, or in that of this thread. `None` for protocols whose
/// sockets are not listed.
pub(super) fn find(
    namespace: Option<&Path>,
    protocol: Protocol,
    address: IpAddr,
    port: u16,
) -> io::Result<Option<Port>> {
    let files = match protocol {
        Protocol::Tcp => ["tcp", "tcp6"],
        Protocol::Udp => ["udp", "udp6"],
        Protocol::Sctp => return Ok(None),
    };
    let read = move || files.map(|file| std::fs::read_to_string(format!("/proc/thread-self/net/{file}")));
    let [v4, v6] = match namespace {
        Some(path) => netns::within(path, read)?,
        None => read(),
    };
    // Without IPv6, the second file does not exist.
    let table = v4? + &v6.unwrap_or_default();
    Ok(Some(state(&table, protocol, address, port)))
}

fn state(table: &str, protocol: Protocol, address: IpAddr, port: u16) -> Port {
    let servers = table.lines().filter_map(|line| server(line, protocol));
    let bound: BTreeSet<IpAddr> =
        servers.clone().filter(|bound| bound.port() == port).map(|bound| bound.ip()).collect();
    let accepts = |bound: &IpAddr| match bound {
        IpAddr::V4(ip) if ip.is_unspecified() => address.is_ipv4(),
        // Usually also for IPv4.
        IpAddr::V6(ip) if ip.is_unspecified() => true,
        bound => *bound == address,
    };
    if bound.is_empty() {
        Port::Closed(servers.filter(|other| accepts(&other.ip())).map(|other| other.port()).collect())
    } else if bound.iter().any(accepts) {
        Port::Open
    } else {
        Port::Elsewhere(bound)
    }
}

/// The address and port of a server's socket; `None` for other sockets.
pub(crate) fn server(line: &str, protocol: Protocol) -> Option<SocketAddr> {
    let wanted = match protocol {
        Protocol::Tcp => LISTEN,
        Protocol::Udp => UNCONNECTED,
        Protocol::Sctp => return None,
    };
    let mut words = line.split_whitespace().skip(1);
    let (local, _, state) = (words.next()?, words.next()?, words.next()?);
    if state != wanted {
        return None;
    }
    let (address, port) = local.split_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;
    // Each word is printed as a number of the machine.
    let word =
        |at: usize| Some(u32::from_str_radix(address.get(at * 8..at * 8 + 8)?, 16).ok()?.to_ne_bytes());
    if address.len() == 8 {
        return Some(SocketAddr::new(Ipv4Addr::from(word(0)?).into(), port));
    }
    let octets: [u8; 16] = [word(0)?, word(1)?, word(2)?, word(3)?].concat().try_into().ok()?;
    Some(SocketAddr::new(Ipv6Addr::from(octets).to_canonical(), port))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, UdpSocket};

    #[test]
    fn open_ports_of_this_machine_are_found() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let find = |protocol, ip: &str, port| find(None, protocol, ip.parse().unwrap(), port).unwrap();
        assert_eq!(find(Protocol::Tcp, "127.0.0.1", port), Some(Port::Open));
        let elsewhere = find(Protocol::Tcp, "192.0.2.1", port);
        let loopback = IpAddr::from([127, 0, 0, 1]);
        assert!(
            matches!(&elsewhere, Some(Port::Elsewhere(found)) if found.contains(&loopback)),
            "{elsewhere:?}"
        );
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        let port = socket.local_addr().unwrap().port();
        assert_eq!(find(Protocol::Udp, "192.0.2.1", port), Some(Port::Open));
        drop(socket);
        assert_eq!(find(Protocol::Sctp, "192.0.2.1", port), None);
    }

    #[test]
    fn tables_are_parsed() {
        let word = |bytes: [u8; 4]| format!("{:08X}", u32::from_ne_bytes(bytes));
        let v4 = word([10, 0, 0, 1]);
        let any = "0".repeat(32);
        let line = |address: &str, port: u16, state: &str| {
            format!("   0: {address}:{port:04X} 00000000:0000 {state} 00000000:00000000 00:00000000\n")
        };
        let table = "  sl  local_address rem_address   st\n".to_owned()
            + &line(&v4, 80, LISTEN)
            + &line(&v4, 81, "01")
            + &line(&any, 82, LISTEN);
        let state = |ip: &str, port| state(&table, Protocol::Tcp, ip.parse().unwrap(), port);
        assert_eq!(state("10.0.0.1", 80), Port::Open);
        assert_eq!(state("10.0.0.2", 80), Port::Elsewhere(BTreeSet::from([IpAddr::from([10, 0, 0, 1])])));
        assert_eq!(state("10.0.0.1", 81), Port::Closed([80, 82].into()), "a connection, not a server");
        assert_eq!((state("10.0.0.2", 82), state("fd00::1", 82)), (Port::Open, Port::Open));
        assert_eq!(state("10.0.0.2", 83), Port::Closed([82].into()));
    }
}
