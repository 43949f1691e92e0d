//! The certificates that objects ask for by ACME.

use super::{Cluster, addresses, has_ready_pod, services};
use crate::gateways::gateway::{Gateway, Listener, Protocol};
use crate::inputs::is_exact;
use crate::table::Mode;
use crate::{Key, Kind, Name, Plan};
use std::collections::BTreeSet;

/// The limit of Let's Encrypt.
const MAX_HOSTS: usize = 100;

/// The certificate that a Secret should have.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Order {
    /// Its names, sorted.
    pub hosts: Vec<String>,
    /// The objects that ask for it.
    pub requesters: BTreeSet<Key>,
    /// Why the challenges could not be answered now.
    pub obstacle: Option<String>,
}

/// The Secret into which the certificate of a listener goes. The pods find the answers to challenges by the listeners on port 443.
pub(super) fn secret_of(listener: &Listener) -> Option<&Name> {
    let terminates = matches!(listener.protocol, Some(Protocol::Tls(Mode::Http | Mode::Terminate)));
    let secret = listener.certificates.first()?.as_ref().ok()?;
    let is_own = secret.namespace == listener.owner.name.namespace;
    (listener.is_acme && terminates && listener.port == 443 && is_exact(&listener.hostname) && is_own)
        .then_some(secret)
}

/// The Service by which an ACME server reaches a Gateway.
fn entrance(name: &Name, gateway: &Gateway) -> Option<Name> {
    let is_plain = |(_, one): (usize, &Listener)| one.port == 80 && one.protocol == Some(Protocol::Http);
    let service = services::of(name, gateway).into_iter().find(|service| service.is_proxied)?;
    gateway.accepted().any(is_plain).then_some(service.name)
}

impl Plan {
    /// The Secrets for which an Ingress, a Gateway or a ListenerSet orders certificates.
    pub fn ordered_by(&self, key: &Key) -> BTreeSet<&Name> {
        let listeners = self.gateways.of(key).into_iter().flat_map(|(_, gateway)| gateway.accepted());
        let of_listeners =
            listeners.filter(|(_, one)| one.owner == *key).filter_map(|(_, one)| secret_of(one));
        self.ingresses.ordered(key).map(|(_, secret)| secret).chain(of_listeners).collect()
    }

    /// The order for a Secret, if there is one. It has only hosts that the objects serve.
    pub fn order(&self, secret: &Name, cluster: &dyn Cluster) -> Option<Order> {
        let (mut hosts, mut requesters, mut entrances) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        for reader in self.named_by(&Key { kind: Kind::Secret, name: secret.clone() }) {
            for (host, _) in self.ingresses.ordered(reader).filter(|(_, own)| *own == secret) {
                hosts.insert(host);
                requesters.insert(reader.clone());
                entrances.insert(Some(self.ingresses.service(reader)));
            }
            let Some((name, gateway)) = self.gateways.of(reader) else { continue };
            for (_, listener) in gateway.accepted().filter(|(_, one)| secret_of(one) == Some(secret)) {
                hosts.insert(&listener.hostname);
                requesters.insert(listener.owner.clone());
                entrances.insert(entrance(name, gateway));
            }
        }
        let obstacle = if hosts.len() > MAX_HOSTS {
            Some(format!("it is for more than {MAX_HOSTS} hosts; use several Secrets"))
        } else if entrances.contains(&None) {
            Some("the Gateway has no listener for HTTP on port 80; add one".to_owned())
        } else if let Some(service) =
            entrances.iter().flatten().find(|one| addresses(cluster, one).is_empty())
        {
            Some(format!("the Service {service} has no address yet"))
        } else {
            (!has_ready_pod(cluster)).then(|| "no pod of the gateway is ready yet".to_owned())
        };
        let hosts: Vec<String> = hosts.into_iter().map(str::to_owned).collect();
        (!hosts.is_empty()).then_some(Order { hosts, requesters, obstacle })
    }
}
