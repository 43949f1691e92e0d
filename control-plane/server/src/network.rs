//! The addresses of the cluster and of this server, as the flags give them.

use crate::flags::Serve;
use anyhow::Context;
use skep_apiserver::administrators::KUBECONFIG;
use skep_apiserver::alloc::Ranges;
use skep_controllers::ClusterDns;
use skep_pki::{AdminKubeconfig, ServingNames};
use skep_settings::{KEYS, api_address};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

/// The cluster DNS gets the tenth address of the first Service CIDR by default.
const CLUSTER_DNS_OFFSET: u64 = 9;

/// The addresses of the cluster and of this server.
#[derive(Clone)]
pub(crate) struct Network {
    /// Address at which nodes and pods reach this server.
    pub(crate) advertise: IpAddr,
    pub(crate) service_ranges: Ranges,
    /// None if the cluster has another DNS server.
    pub(crate) cluster_dns: Option<ClusterDns>,
}

impl Network {
    pub(crate) fn new(flags: &Serve) -> anyhow::Result<Network> {
        let service_ranges: Ranges =
            flags.service_cluster_ip_range.parse().context("--service-cluster-ip-range")?;
        let node_masks = (flags.node_cidr_mask_size_ipv4, flags.node_cidr_mask_size_ipv6);
        skep_controllers::check_cluster_cidr(&flags.cluster_cidr, node_masks).map_err(anyhow::Error::msg)?;
        let cluster_dns = cluster_dns(flags, &service_ranges)?;
        // As upstream, 0.0.0.0 stands for the default.
        let chosen = flags.advertise_address.filter(|address| !address.is_unspecified());
        let advertise = chosen.unwrap_or_else(|| default_advertise_address(flags.bind_address));
        let network = Network { advertise, service_ranges, cluster_dns };
        anyhow::ensure!(
            advertise.is_ipv4() == network.service_ip().is_ipv4(),
            "--advertise-address {advertise} and the first CIDR of --service-cluster-ip-range, {}, must be of the same IP family",
            network.service_ranges.first
        );
        check_api_address(flags, advertise)?;
        Ok(network)
    }

    /// The ClusterIP of the Service `kubernetes`.
    pub(crate) fn service_ip(&self) -> IpAddr {
        self.service_ranges.first.first()
    }

    /// The names and addresses in the serving certificate.
    pub(crate) fn serving_names(&self, flags: &Serve) -> ServingNames {
        let mut names = ServingNames::default();
        for name in [
            "kubernetes",
            "kubernetes.default",
            "kubernetes.default.svc",
            &format!("kubernetes.default.svc.{}", flags.cluster_domain),
            "localhost",
            "127.0.0.1",
        ] {
            names.add(name);
        }
        names.add_ip(self.advertise).add_ip(self.service_ip());
        if !flags.bind_address.is_unspecified() {
            names.add_ip(flags.bind_address);
        }
        if let Ok(host) = std::fs::read_to_string("/proc/sys/kernel/hostname") {
            // Clients cannot connect to a host name that is not a valid DNS name.
            let host = host.trim();
            if skep_object::names::dns1123_subdomain(&host.to_ascii_lowercase(), false).is_empty() {
                names.add(host);
            }
        }
        for address in &flags.api_address {
            names.add_ip(*address);
        }
        for name in &flags.tls_sans {
            names.add(name);
        }
        names
    }

    /// The administrator's kubeconfig, for a server with this port.
    pub(crate) fn admin_kubeconfig(&self, flags: &Serve, port: u16) -> AdminKubeconfig {
        let url = |ip| format!("https://{}", SocketAddr::new(ip, port));
        let named = flags.kubeconfig_host.as_ref().map(|host| format!("https://{host}:{port}"));
        let (path, own) = (flags.data_dir.join(KUBECONFIG), named.unwrap_or_else(|| url(self.advertise)));
        match flags.api_address.first() {
            Some(shared) => {
                AdminKubeconfig::new(path, &url(*shared)).with_context(api_address::DIRECT_CONTEXT, &own)
            }
            None => AdminKubeconfig::new(path, &own),
        }
    }

    /// The settings that must be the same on all machines of the cluster, or on all of its servers, by flag name. Joining nodes read
    /// them from a ConfigMap.
    pub(crate) fn shared_settings(&self, flags: &Serve) -> BTreeMap<String, String> {
        let published = KEYS.iter().filter(|key| crate::stored_settings::is_published(key));
        let mut settings: BTreeMap<_, _> =
            published.filter_map(|key| Some((key.name.to_owned(), flags.text(key)?))).collect();
        let dns = self.cluster_dns.as_ref().map(|dns| dns.address.to_string());
        settings.insert("cluster-dns".to_owned(), dns.unwrap_or_default());
        // Also if there is none, because the keys of the ConfigMap are only overwritten.
        let addresses: Vec<String> = flags.api_address.iter().map(IpAddr::to_string).collect();
        settings.insert(api_address::KEY.to_owned(), addresses.join(","));
        settings.insert("version".to_owned(), env!("CARGO_PKG_VERSION").to_owned());
        settings
    }
}

fn check_api_address(flags: &Serve, advertise: IpAddr) -> anyhow::Result<()> {
    anyhow::ensure!(
        !flags.api_address.contains(&advertise),
        "api-address {advertise} is the address of this server: choose a free one on the servers' network"
    );
    let ranges: Vec<&str> =
        flags.cluster_cidr.split(',').chain(flags.service_cluster_ip_range.split(',')).collect();
    api_address::check(&flags.api_address, flags.bind_address, &ranges).map_err(anyhow::Error::msg)
}

fn cluster_dns(flags: &Serve, ranges: &Ranges) -> anyhow::Result<Option<ClusterDns>> {
    let port = flags.cluster_dns_port;
    let tenth = (ranges.first.size() > CLUSTER_DNS_OFFSET).then(|| ranges.first.nth(CLUSTER_DNS_OFFSET));
    let address: IpAddr = match flags.cluster_dns.as_deref() {
        None => tenth.with_context(|| {
            format!(
                "--service-cluster-ip-range {} has no tenth address for the cluster DNS: choose a larger range, or set --cluster-dns",
                ranges.first
            )
        })?,
        Some("") => return Ok(None),
        Some(text) => text.parse().with_context(|| format!("--cluster-dns {text:?}"))?,
    };
    anyhow::ensure!(
        ranges.iter().any(|range| range.contains(address)),
        "--cluster-dns {address} is outside --service-cluster-ip-range {}: choose an address in it{}",
        flags.service_cluster_ip_range,
        tenth.map(|tenth| format!(", or omit the flag to use {tenth}")).unwrap_or_default()
    );
    Ok(Some(ClusterDns { address, port }))
}

/// The bind address, or the source address of the default route if the server listens on all addresses.
fn default_advertise_address(bind: IpAddr) -> IpAddr {
    if !bind.is_unspecified() {
        return bind;
    }
    // Connecting a datagram socket sends nothing; it only looks up the route (192.0.2.0/24 is for documentation).
    let routed = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).and_then(|socket| {
        socket.connect((Ipv4Addr::new(192, 0, 2, 1), 9)).and_then(|()| socket.local_addr())
    });
    routed.map_or_else(
        |_| {
            tracing::warn!("no default route, so pods cannot reach this server: set --advertise-address");
            IpAddr::V4(Ipv4Addr::LOCALHOST)
        },
        |address| address.ip(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joining_nodes_get_the_settings_of_the_server() {
        let settings = |arguments: &[&str]| {
            let arguments = [&["skep-server", "--advertise-address", "192.0.2.1"], arguments].concat();
            let flags = crate::flags::Cli::read(arguments).unwrap().serve;
            Network::new(&flags).unwrap().shared_settings(&flags)
        };
        let defaults = settings(&[]);
        for (name, value) in [
            ("cluster-cidr", "10.244.0.0/16"),
            ("service-cluster-ip-range", "10.96.0.0/16"),
            ("cluster-dns", "10.96.0.10"),
            ("cluster-dns-port", "10053"),
            ("cluster-domain", "cluster.local"),
        ] {
            assert_eq!(defaults[name], value, "{name}");
        }
        let without_dns = settings(&["--cluster-dns", "", "--cluster-domain", "example.com"]);
        assert_eq!((&*without_dns["cluster-dns"], &*without_dns["cluster-domain"]), ("", "example.com"));
    }

    #[test]
    fn the_api_address_is_neither_the_servers_own_nor_that_of_a_service() {
        let settings = |address: &str| {
            let line = ["skep-server", "--advertise-address", "192.0.2.1", "--api-address", address];
            let flags = crate::flags::Cli::read(line).unwrap().serve;
            Network::new(&flags)
                .map(|network| network.shared_settings(&flags))
                .map_err(|error| error.to_string())
        };
        assert_eq!(settings("192.0.2.9").unwrap()["api-address"], "192.0.2.9");
        assert!(settings("192.0.2.1").unwrap_err().contains("the address of this server"));
        assert!(settings("10.96.0.7").unwrap_err().contains("in the range 10.96.0.0/16"));
    }

    #[test]
    fn a_service_range_of_eight_addresses_needs_another_address_for_dns() {
        let network = |more: &[&str]| {
            let line =
                ["skep-server", "--advertise-address=192.0.2.1", "--service-cluster-ip-range=10.96.0.0/29"];
            Network::new(&crate::flags::Cli::read([&line[..], more].concat()).unwrap().serve).map(drop)
        };
        assert!(network(&[]).unwrap_err().to_string().contains("or set --cluster-dns"));
        network(&["--cluster-dns", "10.96.0.2"]).unwrap();
        network(&["--cluster-dns", ""]).unwrap();
    }

    #[test]
    fn an_unspecified_address_stands_for_the_default() {
        for address in ["0.0.0.0", "::"] {
            let line = ["skep-server", "--bind-address", "192.0.2.1", "--advertise-address", address];
            let network = Network::new(&crate::flags::Cli::read(line).unwrap().serve).unwrap();
            assert_eq!(network.advertise.to_string(), "192.0.2.1", "{address}");
        }
    }

    #[test]
    fn ranges_without_room_for_nodes_are_refused() {
        let network = |range: &str| {
            let line = ["skep-server", "--advertise-address", "192.0.2.1", "--cluster-cidr", range];
            Network::new(&crate::flags::Cli::read(line).unwrap().serve).map(drop)
        };
        for good in ["10.244.0.0/16", "10.0.0.0/8, fd00::/56", "fd00::/48,10.244.0.0/24"] {
            network(good).unwrap();
        }
        for bad in [
            "",
            "10.244.0.0",
            "10.244.0.0/25",
            "10.0.0.0/7",
            "10.0.0.0/40",
            "x/16",
            "fd00::/65",
            "10.0.0.0/16,10.1.0.0/16",
        ] {
            assert!(network(bad).unwrap_err().to_string().contains("--cluster-cidr"), "{bad:?}");
        }
    }
}
