//! Checks whether the node of a server can hold the API address, and whether that address is free.

use crate::Problems;
use skep_configuration::{Cluster, Paths, Settings};
use skep_local_node::address::{self, Local};
use skep_local_node::api_address;
use skep_settings::api_address::KEY;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

/// How long a machine on the same network may take to accept or refuse a connection.
const ANSWER: Duration = Duration::from_secs(1);
const CHOOSE: &str = "choose a free address on the servers' network, outside the range of DHCP";

/// The state of the server that is checked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// It creates a cluster.
    Founding,
    /// It joins a cluster that has the address.
    Joining,
    /// It is in a cluster, and its setting may be new.
    Running,
}

pub(super) fn check(
    paths: &Paths,
    settings: &Settings,
    cluster: &Cluster,
    stage: Stage,
    problems: &mut Problems,
) {
    let addresses = api_address::configured(settings);
    let bind = settings.text_or_default("bind-address").parse().unwrap_or(Ipv4Addr::UNSPECIFIED.into());
    if let Err(why) =
        skep_settings::api_address::check(&addresses, bind, &cluster.ranges().collect::<Vec<_>>())
    {
        return problems.error(why);
    }
    for address in addresses {
        let Some(locals) = problems.ok(address::locals().map_err(Into::into)) else { return };
        let at = SocketAddr::new(address, settings.port("secure-port"));
        let url = format!("https://{at}");
        let is_the_clusters = || match stage {
            Stage::Founding => false,
            Stage::Joining => true,
            Stage::Running => {
                api_address::url(paths).as_ref() == Some(&url) || api_address::is_served(paths, &url)
            }
        };
        match is_on_network(address, &locals) {
            Err(why) => problems.error(format!("{KEY} {address} {why}: {CHOOSE}")),
            Ok(true) if answers(at) && !is_the_clusters() => {
                problems.error(format!("{KEY} {address} is used by another machine: {CHOOSE}"));
            }
            Ok(true) => {}
            Ok(false) if stage == Stage::Founding => problems.error(format!(
                "{KEY} {address} is on no network of this machine: {CHOOSE}. To announce it by BGP instead, create the cluster without \
                 the setting, create a BGPPeer, and then add the setting"
            )),
            Ok(false) => problems.warning(format!(
                "{KEY} {address} is on no network of this machine, so its node can announce it only by BGP: that needs a BGPPeer"
            )),
        }
    }
}

/// Whether an address is on a network of this machine. The error says why no node can hold it.
fn is_on_network(address: IpAddr, locals: &[Local]) -> Result<bool, String> {
    if let Some(local) = locals.iter().find(|local| local.ip == address) {
        return Err(format!("is an address of this machine, at {}", local.interface));
    }
    let Some(network) = locals.iter().map(|local| local.network).find(|net| net.contains(&address)) else {
        return Ok(false);
    };
    if address.is_ipv4() && [network.network(), network.broadcast()].contains(&address) {
        return Err(format!("is reserved in the network {}", network.trunc()));
    }
    Ok(true)
}

/// Whether a machine has the address. One that drops the connection is found later, by the agent.
fn answers(at: SocketAddr) -> bool {
    TcpStream::connect_timeout(&at, ANSWER)
        .map_or_else(|error| error.kind() == ErrorKind::ConnectionRefused, |_| true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_api_address_must_be_a_free_one_on_a_network_of_the_machine() {
        let locals = ["192.0.2.1/24", "2001:db8::1/64"].map(|net| Local::new("eth0", net.parse().unwrap()));
        let place = |address: &str| is_on_network(address.parse().unwrap(), &locals);
        assert_eq!((place("192.0.2.9"), place("2001:db8::9")), (Ok(true), Ok(true)));
        assert_eq!((place("198.51.100.9"), place("2001:db8:1::9")), (Ok(false), Ok(false)));
        assert!(place("192.0.2.1").unwrap_err().contains("address of this machine, at eth0"));
        assert!(place("192.0.2.255").unwrap_err().contains("reserved in the network 192.0.2.0/24"));
    }
}
