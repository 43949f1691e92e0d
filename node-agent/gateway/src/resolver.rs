//! The addresses of servers of authentication and of ExternalNames.

use crate::endpoints::Endpoint;
use std::cell::RefCell;
use std::collections::HashMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// How long addresses are used. A failure is kept until the next sweep.
const LIFETIME: Duration = Duration::from_secs(10);

/// The endpoints of a host, and when they expire.
type Found = (Rc<[Arc<Endpoint>]>, Instant);

/// A lookup, which all requests for its host share.
type Lookup = watch::Receiver<Option<Found>>;

/// The lookups of one worker.
pub(crate) struct Resolver {
    lookups: RefCell<HashMap<(String, u16), Lookup>>,
    /// Whether a host may have a loopback or link-local address; for tests.
    allows_local: bool,
}

/// The author of a route reaches neither the gateway's own loopback ports nor the metadata service of a cloud.
fn is_local(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => address.is_loopback() || address.is_link_local() || address.octets()[0] == 0,
        IpAddr::V6(address) => {
            address.is_loopback() || address.is_unicast_link_local() || address.is_unspecified()
        }
    }
}

impl Resolver {
    pub(crate) fn new(allows_local: bool) -> Self {
        Resolver { lookups: RefCell::default(), allows_local }
    }

    /// The endpoints of a host; those of IPv6 only if it has none of IPv4.
    pub(crate) async fn resolve(&self, host: &str, port: u16) -> Rc<[Arc<Endpoint>]> {
        let start = |key: &(String, u16)| {
            let (key, allows_local, (sender, receiver)) =
                (key.clone(), self.allows_local, watch::channel(None));
            tokio::task::spawn_local(async move {
                let found = tokio::net::lookup_host((&*key.0, key.1)).await;
                let found =
                    found.inspect_err(|error| tracing::debug!(host = key.0, %error, "cannot resolve a name"));
                let mut addresses: Vec<_> = found
                    .into_iter()
                    .flatten()
                    .filter(|address| allows_local || !is_local(address.ip()))
                    .collect();
                if addresses.iter().any(|address| address.is_ipv4()) {
                    addresses.retain(|address| address.is_ipv4());
                }
                let lifetime = if addresses.is_empty() { Duration::ZERO } else { LIFETIME };
                sender.send_replace(Some((
                    addresses.into_iter().map(Endpoint::new).collect(),
                    Instant::now() + lifetime,
                )));
            });
            receiver
        };
        let mut lookup =
            self.lookups.borrow_mut().entry((host.to_owned(), port)).or_insert_with_key(start).clone();
        let found = lookup.wait_for(Option::is_some).await.ok().and_then(|found| found.clone());
        found.map(|(endpoints, _)| endpoints).unwrap_or_default()
    }

    /// Forgets what has expired.
    pub(crate) fn sweep(&self) {
        self.lookups
            .borrow_mut()
            .retain(|_, lookup| lookup.borrow().as_ref().is_none_or(|(_, expiry)| *expiry > Instant::now()));
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn loopback_and_link_local_addresses_are_local() {
        let is_local = |address: &str| super::is_local(address.parse().unwrap());
        assert_eq!(
            ["127.0.0.2", "0.0.0.0", "169.254.0.9", "::1", "::", "::ffff:127.0.0.1", "fe80::1"].map(is_local),
            [true; 7]
        );
        assert_eq!(["10.96.0.9", "fd00::1"].map(is_local), [false; 2]);
    }
}
