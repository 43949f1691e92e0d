//! The index of names, updated object by object.

use super::objects::{Endpoint, Service, Slice};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

/// Namespace and name of a Service.
pub type Key = (Box<str>, Box<str>);

/// Index of all names in the cluster's zone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Zone {
    spaces: HashMap<Box<str>, Space>,
    clusters: HashMap<IpAddr, Key>,
    /// Services by endpoint address, one entry per endpoint.
    endpoints: HashMap<IpAddr, Vec<Key>>,
    serial: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Space {
    exists: bool,
    entries: HashMap<Box<str>, Entry>,
    /// Service of each slice by name, as last seen.
    owners: HashMap<Box<str>, Box<str>>,
}

/// A Service and its slices; either may be known without the other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    service: Option<Service>,
    slices: BTreeMap<Box<str>, Slice>,
}

impl Entry {
    /// The Service, if known.
    pub fn service(&self) -> Option<&Service> {
        self.service.as_ref()
    }

    /// Its slices.
    pub fn slices(&self) -> impl Iterator<Item = &Slice> {
        self.slices.values()
    }

    /// Endpoints with records: the ready ones, or all if the Service publishes those that are not ready.
    pub fn published_endpoints<'a>(&self, slice: &'a Slice) -> impl Iterator<Item = &'a Endpoint> {
        let all = self.service.as_ref().is_some_and(Service::unready);
        slice.endpoints.iter().filter(move |endpoint| all || endpoint.ready)
    }
}

/// Serialized form of a [`Zone`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    format: u32,
    serial: u32,
    namespaces: Vec<Box<str>>,
    services: Vec<(Box<str>, Box<str>, Service)>,
    slices: Vec<(Box<str>, Box<str>, Slice)>,
}

/// Format version of [`Snapshot`].
const FORMAT: u32 = 1;

/// Why a snapshot cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// It is not JSON with the expected fields.
    #[error("not a snapshot of the DNS zone: {0}")]
    Json(#[from] serde_json::Error),
    /// It was written by another version.
    #[error("snapshot format {0} is not supported; expected {FORMAT}")]
    Format(u32),
}

impl Zone {
    /// Serial number of the zone: time of its last change in seconds since the epoch.
    pub fn serial(&self) -> u32 {
        self.serial
    }

    /// Sets the serial number.
    pub fn set_serial(&mut self, seconds: u32) {
        self.serial = seconds;
    }

    /// Whether a namespace exists.
    pub fn has_namespace(&self, name: &str) -> bool {
        self.spaces.get(name).is_some_and(|space| space.exists)
    }

    /// A Service and its slices; `None` if its namespace does not exist.
    pub fn entry(&self, namespace: &str, name: &str) -> Option<&Entry> {
        self.spaces.get(namespace).filter(|space| space.exists)?.entries.get(name)
    }

    /// The Service with a cluster IP.
    pub fn by_cluster_address(&self, address: IpAddr) -> Option<&Key> {
        self.clusters.get(&address)
    }

    /// Hostnames and Services of the endpoints with an address.
    pub fn by_endpoint(&self, address: IpAddr) -> Vec<(&str, &Key)> {
        let mut out: Vec<(&str, &Key)> = Vec::new();
        for key in self.endpoints.get(&address).into_iter().flatten() {
            let Some(entry) = self.entry(&key.0, &key.1) else { continue };
            for slice in entry.slices() {
                for endpoint in entry.published_endpoints(slice).filter(|e| e.address == address) {
                    let found = (&*endpoint.hostname, key);
                    if !out.contains(&found) {
                        out.push(found);
                    }
                }
            }
        }
        out
    }

    /// Adds or removes a namespace.
    pub fn set_namespace(&mut self, name: &str, exists: bool) {
        self.spaces.entry(name.into()).or_default().exists = exists;
        self.remove_empty_namespace(name);
    }

    /// Adds, replaces or (with `None`) removes a Service.
    pub fn set_service(&mut self, namespace: &str, name: &str, service: Option<Service>) {
        let space = self.spaces.entry(namespace.into()).or_default();
        let entry = space.entries.entry(name.into()).or_default();
        let old = std::mem::replace(&mut entry.service, service);
        let key: Key = (namespace.into(), name.into());
        if let Some(Service::Cluster { addresses, .. }) = &old {
            for address in addresses {
                // The address may already belong to another Service.
                if self.clusters.get(address) == Some(&key) {
                    self.clusters.remove(address);
                }
            }
        }
        if let Some(Service::Cluster { addresses, .. }) = &entry.service {
            self.clusters.extend(addresses.iter().map(|address| (*address, key.clone())));
        }
        self.remove_empty_entry(namespace, name);
    }

    /// Adds, replaces or (with `None`) removes a slice.
    pub fn set_slice(&mut self, namespace: &str, name: &str, slice: Option<Slice>) {
        let space = self.spaces.entry(namespace.into()).or_default();
        if let Some(owner) = space.owners.remove(name) {
            let old = space.entries.get_mut(&owner).and_then(|entry| entry.slices.remove(name));
            let key: Key = (namespace.into(), owner);
            for endpoint in old.iter().flat_map(|slice| slice.endpoints.iter()) {
                if let Some(keys) = self.endpoints.get_mut(&endpoint.address) {
                    if let Some(at) = keys.iter().position(|one| *one == key) {
                        keys.swap_remove(at);
                    }
                    if keys.is_empty() {
                        self.endpoints.remove(&endpoint.address);
                    }
                }
            }
            self.remove_empty_entry(namespace, &key.1);
        }
        if let Some(slice) = slice {
            let space = self.spaces.entry(namespace.into()).or_default();
            let key: Key = (namespace.into(), slice.service.clone());
            space.owners.insert(name.into(), slice.service.clone());
            for endpoint in &slice.endpoints {
                self.endpoints.entry(endpoint.address).or_default().push(key.clone());
            }
            space.entries.entry(slice.service.clone()).or_default().slices.insert(name.into(), slice);
        }
        self.remove_empty_namespace(namespace);
    }

    fn remove_empty_entry(&mut self, namespace: &str, name: &str) {
        if let Some(space) = self.spaces.get_mut(namespace)
            && space.entries.get(name).is_some_and(|e| e.service.is_none() && e.slices.is_empty())
        {
            space.entries.remove(name);
        }
        self.remove_empty_namespace(namespace);
    }

    fn remove_empty_namespace(&mut self, namespace: &str) {
        let empty = |space: &Space| !space.exists && space.entries.is_empty() && space.owners.is_empty();
        if self.spaces.get(namespace).is_some_and(empty) {
            self.spaces.remove(namespace);
        }
    }

    /// Serializable form, with a deterministic order.
    pub fn snapshot(&self) -> Snapshot {
        let mut out = Snapshot { format: FORMAT, serial: self.serial, ..Snapshot::default() };
        for (namespace, space) in &self.spaces {
            if space.exists {
                out.namespaces.push(namespace.clone());
            }
            for (name, entry) in &space.entries {
                if let Some(service) = &entry.service {
                    out.services.push((namespace.clone(), name.clone(), service.clone()));
                }
                for (slice, content) in &entry.slices {
                    out.slices.push((namespace.clone(), slice.clone(), content.clone()));
                }
            }
        }
        out.namespaces.sort_unstable();
        out.services.sort_unstable_by(|a, b| (&a.0, &a.1).cmp(&(&b.0, &b.1)));
        out.slices.sort_unstable_by(|a, b| (&a.0, &a.1).cmp(&(&b.0, &b.1)));
        out
    }
}

impl Snapshot {
    /// Parses a serialized snapshot.
    ///
    /// # Errors
    /// Invalid JSON or another format version.
    pub fn parse(json: &[u8]) -> Result<Self, SnapshotError> {
        #[derive(Deserialize)]
        struct Head {
            format: u32,
        }
        let Head { format } = serde_json::from_slice(json)?;
        if format != FORMAT {
            return Err(SnapshotError::Format(format));
        }
        Ok(serde_json::from_slice(json)?)
    }

    /// Converts the snapshot to an index.
    pub fn into_zone(self) -> Zone {
        let mut zone = Zone { serial: self.serial, ..Zone::default() };
        for name in self.namespaces {
            zone.set_namespace(&name, true);
        }
        for (namespace, name, service) in self.services {
            zone.set_service(&namespace, &name, Some(service));
        }
        for (namespace, name, slice) in self.slices {
            zone.set_slice(&namespace, &name, Some(slice));
        }
        zone
    }
}
