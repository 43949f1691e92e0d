//! The names by which the pods of this node know servers outside the cluster. Pure: no clock or I/O.

use crate::recent::Recent;
use skep_object::domain;
use skep_reports::{OutsideName, Peer};
use std::net::IpAddr;

/// Maximum number of names. Those of open connections are used at each reading, and stay.
const MAX_NAMES: usize = 16_384;
/// Maximum number of names of one address. The sites of one provider may share it.
const MAX_OF_ADDRESS: usize = 8;

/// Where a name comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// The node's DNS server has answered with the address, so network policies can allow the name.
    Dns,
    /// The client has sent it in a TLS handshake.
    Tls,
}

type Names = Vec<(Origin, Box<str>)>;

/// Names by the addresses of client and server, the latest last.
pub(super) struct Domains(Recent<(IpAddr, IpAddr), Names>);

impl Default for Domains {
    fn default() -> Self {
        Self(Recent::new(MAX_NAMES, Vec::len))
    }
}

fn key(client: &Peer, server: &Peer) -> Option<(IpAddr, IpAddr)> {
    let has_no_name = server.namespace.is_empty() && server.node.is_empty();
    Some((client.address.parse().ok()?, server.address.parse().ok()?)).filter(|_| has_no_name)
}

impl Domains {
    /// Adds those of these names that are valid host names.
    pub(super) fn add(&mut self, origin: Origin, all: impl IntoIterator<Item = OutsideName>) {
        for OutsideName { client, address, name } in all {
            let Some(name) = domain::pattern(&name).filter(|name| !name.starts_with('*')) else { continue };
            self.0.update((client, address), Vec::new, |names| {
                let new = (origin, name);
                names.retain(|known| *known != new);
                names.drain(..(names.len() + 1).saturating_sub(MAX_OF_ADDRESS));
                names.push(new);
            });
        }
    }

    /// Gives a server without a name the latest one by which the client knows it.
    pub(super) fn complete(&self, client: &Peer, server: &mut Peer) {
        if let Some((_, name)) = key(client, server).and_then(|key| self.0.get(&key)?.last()) {
            server.domain = name.to_string();
        }
    }

    /// All names that the client has looked up and got the server's address for. They are kept for longer after this.
    pub(super) fn resolved(&mut self, client: &Peer, server: &Peer) -> Vec<String> {
        let Some(key) = key(client, server).filter(|key| self.0.get(key).is_some()) else {
            return Vec::new();
        };
        self.0.update(key, Vec::new, |names| {
            names
                .iter()
                .filter(|(origin, _)| *origin == Origin::Dns)
                .map(|(_, name)| name.to_string())
                .collect()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_has_the_valid_names_that_its_client_has_used() {
        let at = |address: &str| Peer { address: address.into(), ..Peer::default() };
        let named = |name: &str| OutsideName {
            client: [10, 0, 0, 1].into(),
            address: [192, 0, 2, 1].into(),
            name: name.into(),
        };
        let mut domains = Domains::default();
        domains.add(Origin::Dns, ["A.example.com.", "b.example.com", "a.example.com"].map(named));
        domains.add(
            Origin::Tls,
            ["c.example.com", "*.example.com", "<b>.example.com", "a\x1b.b", "192.0.2.1"].map(named),
        );
        assert_eq!(domains.resolved(&at("10.0.0.1"), &at("192.0.2.1")), ["b.example.com", "a.example.com"]);
        for (client, expected) in [("10.0.0.1", "c.example.com"), ("10.0.0.2", "")] {
            let mut server = at("192.0.2.1");
            domains.complete(&at(client), &mut server);
            assert_eq!(server.domain, expected);
        }
        domains.add(Origin::Dns, (0..1000).map(|number| named(&format!("n{number}.example.com"))));
        assert_eq!(domains.resolved(&at("10.0.0.1"), &at("192.0.2.1")).len(), MAX_OF_ADDRESS);
    }
}
