//! The address at which other servers reach that of this machine.

use super::member;
use crate::record::Record;
use anyhow::{Context, Result};
use skep_configuration::{Paths, Settings};
use skep_settings::PEER_PORT;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::time::Duration;

const SETTING: &str = "peer-address";
/// Time limit for a connection to another machine.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Where other servers reach that of a node with this address; none if the setting turns that off.
fn address(settings: &Settings, node: IpAddr) -> Option<SocketAddr> {
    let Some(text) = settings.text(SETTING) else { return Some(SocketAddr::new(node, PEER_PORT)) };
    let without_port = text.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, PEER_PORT));
    text.parse::<SocketAddr>().or(without_port).ok()
}

/// The port for connections between servers; none if the setting turns them off.
pub fn port(settings: &Settings) -> Option<u16> {
    address(settings, Ipv4Addr::UNSPECIFIED.into()).map(|at| at.port())
}

/// Fails where other servers could not reach one that joins them.
pub fn check(settings: &Settings, node: IpAddr) -> Result<()> {
    let at = address(settings, node).with_context(|| {
        format!("{SETTING} is empty, but the other servers must reach this one: remove the setting")
    })?;
    TcpListener::bind(at).map(drop).with_context(|| {
        format!("this server cannot listen on {at} for the others: set {SETTING} to an address of this machine, with a free port")
    })
}

/// Why this machine cannot reach the port for connections between servers on the machine of another one, whose URL is `server`.
pub fn obstacle(settings: &Settings, server: &str) -> Option<String> {
    let (host, _) = server.trim_start_matches("https://").rsplit_once(':')?;
    let at = format!("{host}:{}", port(settings)?);
    let error = TcpStream::connect_timeout(&at.to_socket_addrs().ok()?.next()?, TIMEOUT).err()?;
    // Where nothing listens, that server has another port.
    (error.kind() != io::ErrorKind::ConnectionRefused).then(|| {
        format!(
            "{at} cannot be reached ({error}), but all servers must reach each other there: allow the port in the firewalls of their \
             machines"
        )
    })
}

/// Adds the setting where the user has not set it, so that other servers can join without a restart of this one.
pub fn add(paths: &Paths, settings: &mut Settings, record: &Record) -> Result<()> {
    let is_argument = |argument: &String| argument.starts_with("--peer-address");
    if settings.text(SETTING).is_some() || settings.values("server-args").iter().any(is_argument) {
        return Ok(());
    }
    let Some(ip) = record.node.ips.first() else { return Ok(()) };
    let has_others = record.joined.is_some() || member::is_replicated(paths);
    match default(*ip, has_others, |at| TcpListener::bind(at).map(drop)) {
        Ok(Some(ip)) => settings.set(SETTING, [ip.to_string()]),
        Ok(None) => Ok(()),
        Err(error) => {
            eprintln!(
                "other servers cannot join, because this one cannot listen on port {PEER_PORT} of {ip} ({error}): free the port, or set \
                 {SETTING} to an address of this machine, then run `systemctl restart skep-server`"
            );
            Ok(())
        }
    }
}

/// The default on a machine with this address. A server without others starts also where it cannot listen for them, because it works
/// without that.
fn default(
    ip: IpAddr,
    has_others: bool,
    listen: impl FnOnce(SocketAddr) -> io::Result<()>,
) -> io::Result<Option<IpAddr>> {
    if ip.is_loopback() {
        return Ok(None);
    }
    if !has_others {
        listen(SocketAddr::new(ip, PEER_PORT))?;
    }
    Ok(Some(ip))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_without_others_starts_where_it_cannot_listen_for_them() {
        let ip: IpAddr = "192.0.2.1".parse().unwrap();
        let in_use = |_: SocketAddr| -> io::Result<()> { Err(io::ErrorKind::AddrInUse.into()) };
        assert_eq!(default(ip, false, |_| Ok(())).unwrap(), Some(ip));
        assert!(default(ip, false, in_use).is_err());
        assert_eq!(default(ip, true, in_use).unwrap(), Some(ip), "the others wait for it");
        assert_eq!(default(Ipv4Addr::LOCALHOST.into(), true, in_use).unwrap(), None);
    }

    #[test]
    fn a_port_that_is_in_use_is_reported_with_the_setting() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let at = listener.local_addr().unwrap();
        let mut settings = Settings::default();
        assert_eq!(port(&settings), Some(PEER_PORT));
        settings.set(SETTING, [at.to_string()]).unwrap();
        assert_eq!(port(&settings), Some(at.port()));
        let error = check(&settings, at.ip()).unwrap_err().to_string();
        assert!(error.contains(&at.to_string()) && error.contains("set peer-address"), "{error}");
        settings.set(SETTING, [""]).unwrap();
        assert_eq!(port(&settings), None);
        assert!(check(&settings, at.ip()).unwrap_err().to_string().contains("remove the setting"));
    }
}
