//! Checks whether the machine has the addresses that its settings give to the node: the node's programs listen there.

use crate::{Part, Problems};
use skep_configuration::Settings;
use skep_local_node::address;
use skep_local_node::record::Role;
use std::io::ErrorKind;
use std::net::{IpAddr, UdpSocket};

pub(super) fn check(settings: &Settings, part: Part, problems: &mut Problems) {
    if let Some(origin) = settings.origin("node-external-ip")
        && settings.text_or_default("cloud-provider") == "external"
    {
        problems.error(format!(
            "{origin}: with cloud-provider, the cloud sets the node's addresses: remove node-external-ip"
        ));
    }
    if settings.text(address::INTERFACE).is_some() {
        problems.ok(address::of_interface(settings, &[], false));
        return;
    }
    let role = if part.has_server() { Role::Server } else { Role::Worker };
    let key = if settings.origin("node-ip").is_some() { "node-ip" } else { "advertise-address" };
    let (Some(Some(ips)), Some(origin)) =
        (problems.ok(address::configured(settings, role)), settings.origin(key))
    else {
        return;
    };
    for ip in ips.into_iter().filter(|ip| is_of_another_machine(*ip)) {
        let remedy = match key {
            "node-ip" => "correct it",
            _ => "correct it, or also set node-ip if another device forwards connections from there",
        };
        problems.error(format!("{origin}: {key} is {ip}, which is not an address of this machine: {remedy}"));
    }
}

/// Whether programs cannot listen on an address because this machine does not have it.
fn is_of_another_machine(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    #[test]
    fn addresses_that_the_machine_does_not_have_are_reported_with_their_setting() {
        let messages = |text: &str, part| {
            let (mut settings, mut problems) = (Settings::default(), Problems::default());
            settings.add_text(text, Path::new("/c")).unwrap();
            check(&settings, part, &mut problems);
            problems.0.into_iter().map(|problem| problem.message).collect::<Vec<_>>()
        };
        let public = "advertise-address: 192.0.2.77\n";
        let found = messages(public, Part::FirstServer);
        assert!(found[0].starts_with("/c line 1: advertise-address is 192.0.2.77, which is no"), "{found:?}");
        assert_eq!(messages(public, Part::Node).len(), 0, "it is that of the server");
        let both = format!("{public}node-ip: 127.0.0.1\n");
        assert_eq!(messages(&both, Part::FirstServer).len(), 0, "the server is behind a router");
        assert!(messages("node-ip: 192.0.2.77\n", Part::Node)[0].contains("node-ip is 192.0.2.77"));
        let external = "node-external-ip: 192.0.2.77\n";
        assert_eq!(messages(external, Part::Node).len(), 0);
        assert!(messages(&format!("{external}cloud-provider: external\n"), Part::Node)[0].contains("remove"));
        assert!(messages("node-interface: absent0\n", Part::Node)[0].contains("absent0 is missing"));
        assert_eq!(messages("", Part::FirstServer).len(), 0);
    }
}
