//! The addresses of a network between nodes.

use std::fmt;
use std::fs;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::cluster::config::Config;

/// A network between nodes: an IPv4 range such as `10.245.3.0/24` with the IPv6 range `fd00:10:245:3::/64`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Lan([u8; 3]);

impl Lan {
    /// Number of addresses for nodes.
    pub const NODES: u8 = 200;
    /// The host numbers of servers are their own numbers after this one.
    const SERVERS: u8 = 240;
    const API_ADDRESS: u8 = 250;
    pub(super) const EXTERNAL_SERVER: u8 = 251;
    pub(super) const EXTERNAL_CLIENT: u8 = 252;
    pub(super) const GATEWAY: u8 = 253;
    pub(super) const MACHINE: u8 = 254;

    /// The first of `networks` consecutive networks of 10.245.0.0/16 that none of the `others` has, and to which this network namespace
    /// has no routes.
    ///
    /// # Errors
    /// When there are not enough.
    pub(in crate::cluster) fn free(networks: u8, others: &[Config]) -> Result<Self> {
        let routes = fs::read_to_string("/proc/thread-self/net/route").context("cannot read the routes")?;
        // This file does not exist on a kernel without IPv6.
        let routes6 = fs::read_to_string("/proc/thread-self/net/ipv6_route").unwrap_or_default();
        Self::first_free(networks, others, |lan| lan.overlaps(&routes) || lan.overlaps_ipv6(&routes6))
    }

    fn first_free(networks: u8, others: &[Config], has_route: impl Fn(Lan) -> bool) -> Result<Self> {
        let free =
            |lan: Lan| !has_route(lan) && !others.iter().flat_map(Config::lans).any(|used| used == lan);
        let mut all = (0..=255 - networks.saturating_sub(1)).map(|third| Lan([10, 245, third]));
        all.find(|lan| (0..networks).all(|number| free(lan.nth(number)))).context(
            "no subnet of 10.245.0.0/16 is free for the nodes: remove a cluster with `cargo xtask down`",
        )
    }

    /// Whether the network overlaps with a route in the content of `/proc/net/route`, apart from the default route.
    fn overlaps(self, table: &str) -> bool {
        let word = |text: &str| Some(u32::from_str_radix(text, 16).ok()?.swap_bytes());
        table.lines().skip(1).any(|line| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let at = |field: usize| fields.get(field).copied().and_then(word);
            let (Some(to), Some(mask)) = (at(1), at(7)) else { return false };
            let common = mask & 0xffff_ff00;
            mask != 0 && to & common == u32::from(self.host(0)) & common
        })
    }

    /// The same for `/proc/net/ipv6_route`, whose lines begin with destination and prefix length in hexadecimal.
    fn overlaps_ipv6(self, table: &str) -> bool {
        let own = self.host6(0).to_bits();
        table.lines().any(|line| {
            let mut fields = line.split(' ');
            let mut hex = || u128::from_str_radix(fields.next()?, 16).ok();
            let (Some(to), Some(prefix)) = (hex(), hex()) else { return false };
            let common = u128::MAX.checked_shl(128 - prefix.min(64) as u32).unwrap_or(0);
            common != 0 && to & common == own & common
        })
    }

    /// The network with this index, counted from this one.
    #[must_use]
    pub fn nth(self, number: u8) -> Self {
        let [a, b, c] = self.0;
        Lan([a, b, c.wrapping_add(number)])
    }

    fn host(self, last: u8) -> Ipv4Addr {
        let [a, b, c] = self.0;
        Ipv4Addr::new(a, b, c, last)
    }

    /// The IPv6 address of a host. Its hexadecimal groups look like the decimal numbers of the IPv4 address.
    pub(super) fn host6(self, last: u8) -> Ipv6Addr {
        let group = |number: u8| {
            u16::from(number / 100) << 8 | u16::from(number / 10 % 10) << 4 | u16::from(number % 10)
        };
        let [a, b, c] = self.0.map(group);
        Ipv6Addr::new(0xfd00, a, b, c, 0, 0, 0, group(last))
    }

    /// The IPv4 address of a node, counted from 1.
    #[must_use]
    pub fn node(self, number: u8) -> Ipv4Addr {
        self.host(number)
    }

    /// The IPv6 address of a node.
    #[must_use]
    pub fn node6(self, number: u8) -> Ipv6Addr {
        self.host6(number)
    }

    /// The IPv4 and the IPv6 address with a host number.
    #[must_use]
    pub fn host_pair(self, number: u8) -> [std::net::IpAddr; 2] {
        [self.host(number).into(), self.host6(number).into()]
    }

    /// Host number of a server in a network namespace, counted from 1. The first server has none: it has the machine's address.
    pub(super) const fn server_host(number: u8) -> u8 {
        Self::SERVERS + number
    }

    /// The IPv4 address of a server in a network namespace.
    #[must_use]
    pub fn server(self, number: u8) -> Ipv4Addr {
        self.host(Self::server_host(number))
    }

    /// The API address of a cluster that has one.
    pub fn api_address(self) -> Ipv4Addr {
        self.host(Self::API_ADDRESS)
    }

    /// The address of the bridge, which is the nodes' default gateway.
    pub(super) fn gateway(self) -> Ipv4Addr {
        self.host(Self::GATEWAY)
    }

    /// The addresses of host number `last` in each family of the cluster, with prefix lengths.
    pub(super) fn addresses(self, config: &Config, last: u8) -> Vec<String> {
        let v6 = config.ipv6.as_ref().map(|_| format!("{}/64", self.host6(last)));
        [format!("{}/24", self.host(last))].into_iter().chain(v6).collect()
    }

    /// The first and the last IPv4 address for load balancers.
    #[must_use]
    pub fn pool(self) -> (Ipv4Addr, Ipv4Addr) {
        (self.host(Self::NODES + 1), self.host(Self::NODES + 30))
    }

    /// The IPv4 address of the client outside the cluster.
    #[must_use]
    pub fn external_client(self) -> Ipv4Addr {
        self.host(Self::EXTERNAL_CLIENT)
    }

    /// The IPv6 address of the client outside the cluster.
    #[must_use]
    pub fn external_client6(self) -> Ipv6Addr {
        self.host6(Self::EXTERNAL_CLIENT)
    }

    /// The IPv4 address of the server outside the cluster.
    pub fn external_server(self) -> Ipv4Addr {
        self.host(Self::EXTERNAL_SERVER)
    }

    /// The machine's IPv4 address.
    #[must_use]
    pub fn machine(self) -> Ipv4Addr {
        self.host(Self::MACHINE)
    }
}

impl fmt::Display for Lan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/24", self.host(0))
    }
}

impl FromStr for Lan {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let address =
            text.strip_suffix(".0/24").and_then(|begin| format!("{begin}.0").parse::<Ipv4Addr>().ok());
        let [a, b, c, _] =
            address.with_context(|| format!("{text:?} is not a network like 10.245.0.0/24"))?.octets();
        Ok(Lan([a, b, c]))
    }
}

impl TryFrom<String> for Lan {
    type Error = anyhow::Error;

    fn try_from(text: String) -> Result<Self> {
        text.parse()
    }
}

impl From<Lan> for String {
    fn from(lan: Lan) -> Self {
        lan.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_is_parsed_and_has_addresses_for_all_hosts() {
        let lan: Lan = "10.245.3.0/24".parse().unwrap();
        assert_eq!(lan.to_string(), "10.245.3.0/24");
        assert_eq!(lan.node(2), Ipv4Addr::new(10, 245, 3, 2));
        assert_eq!(lan.nth(2).to_string(), "10.245.5.0/24");
        assert_eq!(lan.node6(12), "fd00:10:245:3::12".parse::<Ipv6Addr>().unwrap());
        let others = [lan.external_client(), lan.gateway(), lan.machine()];
        assert!(others.iter().all(|ip| *ip > lan.server(5)) && lan.server(1) > lan.node(Lan::NODES));
        for bad in ["10.245.3.1/24", "10.245.3.0/16", "10.245.0/24", ""] {
            assert!(bad.parse::<Lan>().is_err(), "{bad}");
        }
    }

    #[test]
    fn network_with_a_route_of_the_machine_is_not_free() {
        let table = |destination: &str, mask: &str| {
            format!(
                "Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\neth0\t{destination}\t0\t1\t0\t0\t0\t{mask}\n"
            )
        };
        let lan: Lan = "10.245.3.0/24".parse().unwrap();
        for (destination, mask, overlaps) in [
            ("00000000", "00000000", false),
            ("0003F50A", "00FFFFFF", true),
            ("0004F50A", "00FFFFFF", false),
            ("0000F50A", "0000FFFF", true),
            ("0000000A", "000000FF", true),
            ("0703F50A", "FFFFFFFF", true),
            ("0000F40A", "0000FFFF", false),
        ] {
            assert_eq!(lan.overlaps(&table(destination, mask)), overlaps, "{destination} {mask}");
        }
        for (destination, prefix, overlaps) in [
            ("00000000000000000000000000000000", "00", false),
            ("fd000010024500030000000000000000", "40", true),
            ("fd000010024500030000000000000007", "80", true),
            ("fd000010024500040000000000000000", "40", false),
            ("fd000010000000000000000000000000", "20", true),
            ("fe800000000000000000000000000000", "0a", false),
        ] {
            let line = format!("{destination} {prefix} {destination} 00 {destination} 00000400 1 0 1 eth0\n");
            assert_eq!(lan.overlaps_ipv6(&line), overlaps, "{destination} {prefix}");
        }
    }

    #[test]
    fn networks_of_other_clusters_are_not_free_even_without_a_route() {
        let lan = |third: u8| Lan([10, 245, third]);
        let others = [Config::new("/a".as_ref()).unwrap().with_agents(2, lan(1), 2).unwrap()];
        assert_eq!(Lan::first_free(1, &others, |_| false).unwrap(), lan(0));
        assert_eq!(Lan::first_free(2, &others, |_| false).unwrap(), lan(3));
        assert_eq!(Lan::first_free(2, &others, |one| one == lan(4)).unwrap(), lan(5));
    }
}
