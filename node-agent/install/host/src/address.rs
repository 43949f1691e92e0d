//! The addresses of this machine.

use crate::record::Role;
use anyhow::{Context, Result};
pub use skep_base::addresses::{Local, default_interface, locals};
use skep_base::addresses::{choose, on_interface};
use skep_machine::paths::Paths;
use skep_machine::settings::Settings;
use std::net::IpAddr;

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
    if let Some(ips) = configured(settings, role)? {
        return Ok(ips);
    }
    let routes = std::fs::read_to_string(paths.at("/proc/net/route")).unwrap_or_default();
    Ok(choose(&locals()?, default_interface(&routes), previous, both)?)
}

/// The addresses of a node that reaches its server from `own`, with `both` one of each family.
pub fn on_connection(own: IpAddr, both: bool) -> Result<Vec<IpAddr>> {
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
