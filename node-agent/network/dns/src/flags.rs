//! Command-line flags of skep-dns.

use crate::core::{Domain, Host, resolv};
use crate::user::User;
use anyhow::ensure;
use clap::Parser;
use hickory_proto::rr::Name;
use skep_base::cidr::IpNet;
use skep_settings::{Daemon, default_of, describe};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

/// DNS server of one node: answers names of Services and pods from the API server's data and forwards all other queries.
#[derive(Debug, Clone, Parser)]
#[command(name = "skep-dns", version, mut_args = describe(Daemon::Dns))]
#[allow(missing_docs, reason = "fields without a comment are settings, which skep-settings describes")]
pub struct Flags {
    /// Kubeconfig with the API server's address and the DNS server's credentials
    #[arg(long, value_name = "FILE")]
    pub kubeconfig: PathBuf,
    /// Directory for a snapshot of the zone, which answers queries while the API server is unavailable
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// IP address of the node to listen on (repeatable)
    #[arg(long = "bind-address", value_name = "IP", required = true)]
    pub bind_addresses: Vec<IpAddr>,
    /// UDP and TCP port to listen on; the same as --cluster-dns-port of skep-server. Port 53 may be in use by the machine's own
    /// resolver
    #[arg(long, value_name = "PORT", default_value = default_of("cluster-dns-port"))]
    pub port: u16,
    #[arg(long, value_parser = domain)]
    pub cluster_domain: Domain,
    /// Pod CIDR of the cluster (repeatable). Only clients in these CIDRs, in added ones and on this machine are answered
    #[arg(long = "cluster-cidr", value_name = "CIDR", default_value = default_of("cluster-cidr"), value_parser = range)]
    pub cluster_cidrs: Vec<IpNet>,
    #[arg(long = "upstream", value_parser = server)]
    pub upstreams: Vec<SocketAddr>,
    #[arg(long, value_delimiter = ',', value_parser = stub_domain)]
    pub stub_domains: Vec<(Name, SocketAddr)>,
    #[arg(long, value_delimiter = ',')]
    pub dns_hosts: Vec<Host>,
    #[arg(long, default_value = "/etc/resolv.conf")]
    pub resolv_conf: PathBuf,
    #[arg(long)]
    pub http_address: IpAddr,
    #[arg(long)]
    pub http_port: u16,
    #[arg(long)]
    pub cache_mib: usize,
    /// User and group to run as, without capabilities, after root has opened the ports. The user must be able to read --kubeconfig
    /// and --resolv-conf, and to write in --data-dir
    #[arg(long, value_name = "UID:GID")]
    pub user: Option<User>,
    #[arg(short, long, action = clap::ArgAction::Count)]
    pub verbose: u8,
}

impl Flags {
    /// The servers of each stub domain.
    ///
    /// # Errors
    /// One is in the cluster's domain.
    pub fn servers_of_stub_domains(&self) -> anyhow::Result<BTreeMap<Name, Vec<SocketAddr>>> {
        let mut servers: BTreeMap<Name, Vec<SocketAddr>> = BTreeMap::new();
        for (zone, server) in &self.stub_domains {
            ensure!(
                !self.cluster_domain.holds(zone),
                "invalid --stub-domains: {zone} is in the cluster's domain, whose names come from the API server"
            );
            servers.entry(zone.clone()).or_default().push(*server);
        }
        Ok(servers)
    }
}

fn domain(text: &str) -> Result<Domain, String> {
    Domain::new(text).ok_or_else(|| format!("invalid domain {text:?}; use one such as cluster.local"))
}

fn range(text: &str) -> Result<IpNet, String> {
    resolv::range(text).ok_or_else(|| format!("invalid CIDR range {text:?}; use one such as 10.244.0.0/16"))
}

fn server(text: &str) -> Result<SocketAddr, String> {
    resolv::parse(text)
        .ok_or_else(|| format!("invalid address {text:?}; use one such as 192.0.2.53 or 192.0.2.53:5353"))
}

fn stub_domain(text: &str) -> Result<(Name, SocketAddr), String> {
    resolv::stub_domain(text).ok_or_else(|| {
        format!("invalid stub domain {text:?}; use a zone and a server, such as corp.example=192.0.2.53")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn command_line_is_valid_and_errors_name_the_flag() {
        Flags::command().debug_assert();
        let with = |more: &[&str]| {
            let base = ["skep-dns", "--kubeconfig", "k", "--data-dir", "d", "--bind-address", "10.0.0.1"];
            Flags::try_parse_from(base.iter().chain(more)).map_err(|e| e.to_string())
        };
        assert_eq!(with(&[]).unwrap().port, 10053);
        let two = with(&["--upstream", "192.0.2.1", "--upstream", "192.0.2.2:5353"]).unwrap().upstreams;
        assert_eq!(two.iter().map(SocketAddr::port).collect::<Vec<_>>(), [53, 5353]);
        assert!(with(&["--upstream", "dns.example"]).unwrap_err().contains("invalid address"));
        assert!(with(&["--cluster-cidr", "pods"]).unwrap_err().contains("invalid CIDR range"));
        for user in ["dns", "7", "0:7", "7:0", "4294967295:7"] {
            assert!(with(&["--user", user]).unwrap_err().contains("other than root"), "{user}");
        }
        assert!(with(&["--cluster-domain", "a..b"]).unwrap_err().contains("invalid domain"));
        assert!(with(&["--stub-domains", "a=1.2.3.4,b"]).unwrap_err().contains("invalid stub domain \"b\""));
    }

    #[test]
    fn stub_domains_are_outside_of_the_cluster() {
        let servers = |stub_domains: &str| {
            let flags = ["skep-dns", "--kubeconfig", "k", "--data-dir", "d", "--bind-address", "10.0.0.1"];
            let flags = Flags::try_parse_from(flags.iter().chain(&["--stub-domains", stub_domains])).unwrap();
            flags.servers_of_stub_domains().map_err(|error| error.to_string())
        };
        let several = servers("corp.example=192.0.2.1,b.test=192.0.2.2,Corp.Example=192.0.2.3:5353").unwrap();
        let several = several.into_iter().map(|(zone, servers)| format!("{zone} {servers:?}"));
        assert_eq!(
            several.collect::<Vec<_>>(),
            ["corp.example. [192.0.2.1:53, 192.0.2.3:5353]", "b.test. [192.0.2.2:53]"]
        );
        for zone in ["cluster.local", "a.cluster.local"] {
            let error = servers(&format!("{zone}=192.0.2.1")).unwrap_err();
            assert!(error.contains(&format!("{zone}. is in the cluster's domain")), "{error}");
        }
    }
}
