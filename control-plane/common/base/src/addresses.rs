//! The addresses of this machine, and which of them a node uses.

use crate::cidr::IpNet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::time::Duration;

/// The variable with the addresses that `skep run` has chosen for a program, separated by commas. It is missing if settings name them.
pub const CHOSEN: &str = "SKEP_CHOSEN_ADDRESSES";
/// Interval between checks of these addresses.
const CHECK: Duration = Duration::from_secs(5);

/// An address of an interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Local {
    /// Name of the interface.
    pub interface: String,
    /// The address.
    pub ip: IpAddr,
    /// The address with its prefix length.
    pub network: IpNet,
    /// Whether it is an IPv6 address that the machine will lose.
    is_temporary: bool,
}

impl Local {
    /// Whether its prefix contains no other address, as that of a virtual IP, which may move to another machine.
    fn is_alone(&self) -> bool {
        self.network.prefix_len() == self.network.max_prefix_len()
    }

    /// A lasting address with its prefix length.
    pub fn new(interface: &str, network: IpNet) -> Self {
        Local { interface: interface.into(), ip: network.addr(), network, is_temporary: false }
    }
}

/// All addresses that other machines could reach, in the kernel's order.
pub fn locals() -> io::Result<Vec<Local>> {
    let all = nix::ifaddrs::getifaddrs()
        .map_err(|error| io::Error::other(format!("cannot list the addresses of this machine: {error}")))?;
    let ip_of = |address: &nix::sys::socket::SockaddrStorage| -> Option<IpAddr> {
        let v4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
    };
    let usable = |ip: &IpAddr| match ip {
        IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_link_local(),
        IpAddr::V6(ip) => !ip.is_loopback() && !ip.is_unicast_link_local() && !ip.is_multicast(),
    };
    let temporary = temporary_addresses(&std::fs::read_to_string("/proc/net/if_inet6").unwrap_or_default());
    let local = |one: nix::ifaddrs::InterfaceAddress| {
        let ip = ip_of(one.address.as_ref()?)?;
        let network = IpNet::with_netmask(ip, one.netmask.as_ref().and_then(ip_of)?).ok()?;
        Some(Local { interface: one.interface_name, ip, network, is_temporary: temporary.contains(&ip) })
    };
    Ok(all.filter_map(local).filter(|local| usable(&local.ip)).collect())
}

/// The temporary (RFC 8981) and deprecated addresses in the text of `/proc/net/if_inet6`.
fn temporary_addresses(text: &str) -> Vec<IpAddr> {
    /// `IFA_F_TEMPORARY` and `IFA_F_DEPRECATED`.
    const FLAGS: u32 = 0x01 | 0x20;
    let address = |line: &str| {
        let mut fields = line.split_whitespace();
        let ip = u128::from_str_radix(fields.next()?, 16).ok()?;
        let flags = u32::from_str_radix(fields.nth(3)?, 16).ok()?;
        (flags & FLAGS != 0).then(|| IpAddr::V6(Ipv6Addr::from_bits(ip)))
    };
    text.lines().filter_map(address).collect()
}

/// The interface of the IPv4 default route with the lowest metric. `routes` is the text of `/proc/net/route`.
pub fn default_interface(routes: &str) -> Option<&str> {
    let default_metric = |line: &'_ str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, to, _, _, _, _, metric, mask, ..] = fields[..] else { return None };
        (to == "00000000" && mask == "00000000").then(|| metric.parse::<u32>().unwrap_or(u32::MAX))
    };
    let lines = routes.lines().skip(1).filter_map(|line| Some((default_metric(line)?, line)));
    lines.min_by_key(|(metric, _)| *metric).and_then(|(_, line)| line.split_whitespace().next())
}

/// The addresses of a node: the `previous` ones, if the machine still has them, or those of the interface of the `default` route. With
/// `both`, one of each family.
pub fn choose(
    locals: &[Local],
    default: Option<&str>,
    previous: &[IpAddr],
    both: bool,
) -> io::Result<Vec<IpAddr>> {
    let kept: Vec<&Local> = locals.iter().filter(|local| previous.contains(&local.ip)).collect();
    if !previous.is_empty() && previous.iter().all(|ip| kept.iter().any(|local| local.ip == *ip)) {
        return Ok(previous.to_vec());
    }
    // One of them may have changed alone, such as an IPv6 address with the prefix of the provider.
    let interface = kept.first().map(|local| local.interface.as_str()).or(default);
    let Some(interface) = interface else {
        if !previous.is_empty() {
            // The network is not up yet.
            return Ok(previous.to_vec());
        }
        return Err(io::Error::other(
            "cannot determine the address of this machine, because it has no default route: set --node-ip, or --advertise-address on a server",
        ));
    };
    on_interface(locals, interface, previous, both)
}

/// The addresses of a node on an interface, `preferred` ones if it has them.
pub fn on_interface(
    locals: &[Local],
    interface: &str,
    preferred: &[IpAddr],
    both: bool,
) -> io::Result<Vec<IpAddr>> {
    let of_family = |v4: bool| {
        let all = locals.iter().filter(|local| local.interface == interface && local.ip.is_ipv4() == v4);
        // The kernel prefers temporary addresses for connections.
        let rank = |local: &&Local| (local.is_temporary, !preferred.contains(&local.ip), local.is_alone());
        all.min_by_key(rank).map(|local| local.ip)
    };
    let v4 = of_family(true).ok_or_else(|| {
        io::Error::other(format!(
            "{interface}, the interface of the node, has no IPv4 address: set one with --node-ip"
        ))
    })?;
    Ok([Some(v4), both.then(|| of_family(false)).flatten()].into_iter().flatten().collect())
}

/// Whether the machine has an address. Unlike `bind`, this does not depend on `ip_nonlocal_bind`. It sends nothing.
fn is_own(ip: IpAddr) -> bool {
    let any: IpAddr = if ip.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let source =
        UdpSocket::bind((any, 0)).and_then(|socket| socket.connect((ip, 9)).and(socket.local_addr()));
    source.is_ok_and(|source| source.ip() == ip)
}

/// The addresses that take the place of `used`, if the machine has lost one of these and has others.
fn successors(used: &[IpAddr]) -> Option<Vec<IpAddr>> {
    if used.iter().copied().all(is_own) {
        return None;
    }
    let routes = std::fs::read_to_string("/proc/thread-self/net/route").ok()?;
    choose(&locals().ok()?, default_interface(&routes), used, used.len() > 1).ok().filter(|new| new != used)
}

/// Completes when the machine has replaced an address in [`CHOSEN`]; never without that variable. The program should exit then, so that it
/// is started with the new address.
pub async fn replaced() -> io::Error {
    let text = std::env::var(CHOSEN).unwrap_or_default();
    let used: Vec<IpAddr> = text.split(',').filter_map(|ip| ip.parse().ok()).collect();
    if used.is_empty() {
        return std::future::pending().await;
    }
    loop {
        tokio::time::sleep(CHECK).await;
        if let Some(new) = successors(&used) {
            return io::Error::other(format!(
                "this machine has the addresses {new:?} instead of {used:?}; exiting to start with them"
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUTES: &str = "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n\
        tun0\t00000000\t0100000A\t0003\t0\t0\t0\t00000080\t0\t0\t0\n\
        wlan0\t00000000\t0100000A\t0003\t0\t0\t600\t00000000\t0\t0\t0\n\
        eth0\t00000000\t0100000A\t0003\t0\t0\t100\t00000000\t0\t0\t0\n\
        eth0\t0000000A\t00000000\t0001\t0\t0\t100\t00FFFFFF\t0\t0\t0\n";

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn local(interface: &str, address: &str) -> Local {
        Local::new(interface, format!("{address}/24").parse().unwrap())
    }

    #[test]
    fn an_address_of_the_machine_has_no_successor() {
        assert!(is_own(ip("127.0.0.1")) && !is_own(ip("127.0.0.2")));
        assert_eq!(successors(&[ip("127.0.0.1")]), None);
    }

    #[test]
    fn routes_of_a_vpn_are_no_default_route() {
        assert_eq!(default_interface(ROUTES), Some("eth0"));
        assert_eq!(default_interface("Iface\n"), None);
    }

    #[test]
    fn a_node_keeps_its_address_as_long_as_the_machine_has_it() {
        let locals = [local("eth1", "10.0.0.5"), local("eth0", "192.0.2.5"), local("eth0", "2001:db8::5")];
        let choose = |default, before: &[IpAddr], both| choose(&locals, default, before, both);
        assert_eq!(choose(Some("eth0"), &[], false).unwrap(), [ip("192.0.2.5")]);
        assert_eq!(choose(Some("eth0"), &[], true).unwrap(), [ip("192.0.2.5"), ip("2001:db8::5")]);
        assert_eq!(choose(Some("eth0"), &[ip("10.0.0.5")], false).unwrap(), [ip("10.0.0.5")]);
        assert_eq!(choose(Some("eth0"), &[ip("10.0.0.9")], false).unwrap(), [ip("192.0.2.5")]);
        assert_eq!(choose(None, &[ip("10.0.0.9")], false).unwrap(), [ip("10.0.0.9")]);
        assert!(choose(None, &[], false).unwrap_err().to_string().contains("--node-ip"));
        let former_prefix = [ip("192.0.2.5"), ip("2001:db8:9::5")];
        assert_eq!(choose(Some("eth1"), &former_prefix, true).unwrap(), [ip("192.0.2.5"), ip("2001:db8::5")]);
    }

    #[test]
    fn a_joining_node_has_addresses_of_both_families() {
        let locals = [
            local("eth1", "10.0.0.5"),
            local("eth0", "192.0.2.4"),
            local("eth0", "192.0.2.5"),
            local("eth0", "2001:db8::5"),
        ];
        let addresses = |own, both| on_interface(&locals, "eth0", &[ip(own)], both).unwrap();
        assert_eq!(addresses("192.0.2.5", true), [ip("192.0.2.5"), ip("2001:db8::5")]);
        assert_eq!(addresses("2001:db8::5", true), [ip("192.0.2.4"), ip("2001:db8::5")]);
        assert_eq!(addresses("192.0.2.5", false), [ip("192.0.2.5")]);
    }

    #[test]
    fn addresses_that_a_machine_may_lose_are_the_last_choice() {
        let virtual_ip = Local::new("eth0", "192.0.2.100/32".parse().unwrap());
        let temporary = Local { is_temporary: true, ..local("eth0", "2001:db8::aaaa") };
        let locals = [virtual_ip, local("eth0", "192.0.2.5"), temporary, local("eth0", "2001:db8::5")];
        let stable = [ip("192.0.2.5"), ip("2001:db8::5")];
        assert_eq!(choose(&locals, Some("eth0"), &[], true).unwrap(), stable);
        assert_eq!(on_interface(&locals, "eth0", &[ip("2001:db8::aaaa")], true).unwrap(), stable);
        assert_eq!(choose(&locals[..1], Some("eth0"), &[], false).unwrap(), [ip("192.0.2.100")]);
    }

    #[test]
    fn temporary_and_deprecated_addresses_are_read() {
        let text = "20010db800000000000000000000aaaa 02 40 00 01     eth0\n\
            20010db800000000000000000000bbbb 02 40 00 20     eth0\n\
            20010db8000000000000000000000005 02 40 00 80     eth0\n";
        assert_eq!(temporary_addresses(text), [ip("2001:db8::aaaa"), ip("2001:db8::bbbb")]);
    }
}
