//! The addresses of this machine.

use crate::record::Role;
use anyhow::{Context, Result, ensure};
pub use skep_base::addresses::{Local, default_interface, locals};
use skep_base::addresses::{choose, on_interface};
use skep_configuration::paths::Paths;
use skep_configuration::settings::Settings;
use std::net::IpAddr;
use std::time::Duration;

/// The setting with the interface whose addresses the node uses.
pub const INTERFACE: &str = "node-interface";
/// Longest wait of `skep init` and `skep join` for it. A VPN may have been started at the same time, as in a neighbouring container.
pub const AT_SETUP: Duration = Duration::from_secs(15);

/// The addresses of the interface in the settings, if one is set. `node-ip` chooses among them.
pub fn of_interface(settings: &Settings, previous: &[IpAddr], both: bool) -> Result<Option<Vec<IpAddr>>> {
    let Some(name) = settings.text(INTERFACE) else { return Ok(None) };
    among(&locals()?, &name, configured(settings, Role::Worker)?, previous, both).map(Some)
}

fn among(
    locals: &[Local],
    name: &str,
    chosen: Option<Vec<IpAddr>>,
    previous: &[IpAddr],
    both: bool,
) -> Result<Vec<IpAddr>> {
    let found = on_interface(locals, name, previous, both).ok().with_context(|| {
        format!("{INTERFACE} {name} is missing or has no IPv4 address: start it, or correct the setting (see `ip address`)")
    })?;
    for ip in chosen.iter().flatten() {
        let is_there = locals.iter().any(|local| local.interface == name && local.ip == *ip);
        ensure!(
            is_there,
            "node-ip {ip} is not an address of {INTERFACE} {name}: remove one of the two settings"
        );
    }
    Ok(chosen.unwrap_or(found))
}

/// Waits until the interface in the settings has its addresses, which a VPN gets some time after the boot.
pub fn await_interface(settings: &Settings, limit: Duration) -> Result<()> {
    let poll = || of_interface(settings, &[], false).map(drop).map_err(|error| format!("{error:#}"));
    crate::api::wait("the network", limit, poll)
}

/// The addresses of this machine's node in the settings, if there are any.
pub fn configured(settings: &Settings, role: Role) -> Result<Option<Vec<IpAddr>>> {
    // Workers may have the same settings file as the server, but not its address.
    let of_server = || settings.text("advertise-address").filter(|_| role == Role::Server);
    let Some(text) = settings.text("node-ip").or_else(of_server) else { return Ok(None) };
    let ips =
        text.split(',').map(|ip| ip.trim().parse::<IpAddr>().with_context(|| format!("address {ip:?}")));
    ips.collect::<Result<_>>().map(Some)
}

/// The addresses of this machine's node: those in the settings; the `previous` ones, if the machine still has them; or those of
/// the interface of the default route. With `both`, one of each family.
pub fn of_node(
    paths: &Paths,
    settings: &Settings,
    role: Role,
    previous: &[IpAddr],
    both: bool,
) -> Result<Vec<IpAddr>> {
    if let Some(ips) = of_interface(settings, previous, both)?.or(configured(settings, role)?) {
        return Ok(ips);
    }
    let routes = std::fs::read_to_string(paths.at("/proc/net/route")).unwrap_or_default();
    Ok(choose(&locals()?, default_interface(&routes), previous, both)?)
}

/// The addresses of a node that reaches its server from `own`, unless the settings name others. With `both`, one of each family.
pub fn of_joining(settings: &Settings, role: Role, own: IpAddr, both: bool) -> Result<Vec<IpAddr>> {
    if let Some(ips) = of_interface(settings, &[own], both)?.or(configured(settings, role)?) {
        return Ok(ips);
    }
    let locals = locals()?;
    match locals.iter().find(|local| local.ip == own) {
        Some(local) => Ok(on_interface(&locals, &local.interface, &[own], both)?),
        // A loopback address.
        None => Ok(vec![own]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn a_worker_ignores_the_servers_advertise_address() {
        let mut settings = Settings::default();
        settings.set("advertise-address", ["192.0.2.1"]).unwrap();
        let paths = Paths::below(std::path::Path::new("/nonexistent"));
        let addresses = |role| of_node(&paths, &settings, role, &[ip("192.0.2.7")], false).unwrap();
        assert_eq!(
            (addresses(Role::Server), addresses(Role::Worker)),
            (vec![ip("192.0.2.1")], vec![ip("192.0.2.7")])
        );
    }

    #[test]
    fn a_named_interface_is_never_replaced_by_another() {
        let local = |name, address: &str| Local::new(name, address.parse().unwrap());
        let locals =
            [local("eth0", "192.0.2.5/24"), local("vpn", "100.64.0.1/32"), local("vpn", "fd7a::1/128")];
        let (lan, vpn) = (ip("192.0.2.5"), ip("100.64.0.1"));
        assert_eq!(among(&locals, "vpn", None, &[lan], true).unwrap(), [vpn, ip("fd7a::1")]);
        assert_eq!(among(&locals, "vpn", Some(vec![vpn]), &[], true).unwrap(), [vpn]);
        let error = among(&locals, "vpn", Some(vec![lan]), &[], false).unwrap_err().to_string();
        assert!(error.contains("remove one of the two"), "{error}");

        let mut settings = Settings::default();
        settings.set(INTERFACE, ["absent0"]).unwrap();
        settings.set("advertise-address", ["192.0.2.1"]).unwrap();
        let paths = Paths::below(std::path::Path::new("/nonexistent"));
        for error in [
            of_node(&paths, &settings, Role::Server, &[lan], false).unwrap_err(),
            of_joining(&settings, Role::Worker, lan, false).unwrap_err(),
            await_interface(&settings, Duration::ZERO).unwrap_err(),
        ] {
            assert!(error.to_string().contains("node-interface absent0 is missing"), "{error}");
        }
    }

    #[test]
    fn an_unspecified_address_stands_for_the_default() {
        let paths = Paths::below(std::path::Path::new("/nonexistent"));
        for (key, address) in [("advertise-address", "0.0.0.0"), ("node-ip", "0.0.0.0"), ("node-ip", "::")] {
            let mut settings = Settings::default();
            settings.set(key, [address]).unwrap();
            let found = of_node(&paths, &settings, Role::Server, &[ip("192.0.2.7")], false).unwrap();
            assert_eq!(found, [ip("192.0.2.7")], "{key} {address}");
        }
    }
}
