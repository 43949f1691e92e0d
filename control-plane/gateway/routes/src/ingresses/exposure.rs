//! Who reaches the backends of Ingresses, and how; for the check before a migration.

use super::Ingresses;
use super::ingress::is_challenge;
use crate::Key;
use crate::table::{Entry, Filter, PathMatch};
use std::collections::BTreeSet;

/// The Ingresses that are open in some way.
#[derive(Debug, Default)]
pub struct Exposure<'a> {
    /// Those with a backend that any client of the shared address reaches.
    pub unguarded: BTreeSet<&'a Key>,
}

/// Whether requests other than ACME challenges reach a backend.
fn is_forwarded(entry: &Entry) -> bool {
    use PathMatch::{Exact, Prefix, Start};
    !entry.rule.backends.is_empty()
        && !matches!(&entry.path, Exact(path) | Prefix(path) | Start(path) if is_challenge(path))
}

impl Ingresses {
    pub(crate) fn exposure(&self) -> Exposure<'_> {
        let mut found = Exposure::default();
        let ports = self.entrances.0.values().flat_map(|entrance| &entrance.ports);
        for (port, listener) in ports.flat_map(|port| port.listeners.values().map(move |one| (port, one))) {
            for entry in
                listener.hosts.values().flat_map(|host| host.iter()).filter(|entry| is_forwarded(entry))
            {
                let key = &entry.rule.route;
                if port.class.is_none() && !entry.rule.filters.iter().any(Filter::admits_only_known_clients) {
                    found.unguarded.insert(key);
                }
            }
        }
        found
    }
}
