//! Who an [`Owner`] is.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use skep_abi::{Owner, PodRecord};

use crate::batch;
use crate::error::Result;
use crate::pins::Pins;
use crate::pods::text;

/// The owner of entries in a table.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OwnerName {
    /// The node, and pods that it has not attached.
    Node,
    /// A pod.
    Pod {
        /// Its namespace.
        namespace: String,
        /// Its name.
        name: String,
        /// Its UID.
        uid: String,
    },
    /// A Service, as `namespace/name`.
    Service(String),
    /// A host port, a Service that was deleted, or a pod of another node that uses an egress address of this one.
    OtherFrontEnd,
    /// A pod that was deleted.
    Gone,
}

impl OwnerName {
    /// The namespace whose share includes this owner's.
    pub(super) fn namespace(&self) -> Option<&str> {
        match self {
            Self::Pod { namespace, .. } => Some(namespace),
            Self::Service(name) => name.split('/').next(),
            Self::Node | Self::OtherFrontEnd | Self::Gone => None,
        }
    }
}

impl fmt::Display for OwnerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node => f.write_str("the node's own network"),
            Self::Pod { namespace, name, .. } => write!(f, "pod {namespace}/{name}"),
            Self::Service(name) => write!(f, "Service {name}"),
            Self::OtherFrontEnd => f.write_str("a host port, a deleted Service or a pod of another node"),
            Self::Gone => f.write_str("a deleted pod"),
        }
    }
}

/// Finds the names of owners.
pub(crate) struct Names<'a> {
    pub(crate) pins: &'a Pins,
    /// The names of those of these owners that are Services.
    pub(crate) services: &'a dyn Fn(&BTreeSet<Owner>) -> BTreeMap<Owner, String>,
}

impl Names<'_> {
    /// All pods of the node.
    pub(super) fn pods(&self) -> Result<BTreeMap<Owner, OwnerName>> {
        let mut pods = BTreeMap::new();
        batch::for_each::<u32, PodRecord>(self.pins, "PODS", |ifindex, pod| {
            let (namespace, name, uid) = (text(&pod.namespace), text(&pod.name), text(&pod.uid));
            pods.insert(Owner::pod(*ifindex), OwnerName::Pod { namespace, name, uid });
        })?;
        Ok(pods)
    }

    /// The names of these owners.
    pub(super) fn of(&self, owners: &BTreeSet<Owner>) -> Result<BTreeMap<Owner, OwnerName>> {
        if owners.is_empty() {
            return Ok(BTreeMap::new());
        }
        let (mut pods, mut services) = (self.pods()?, (self.services)(owners));
        let mut name = |owner: Owner| match owner {
            Owner::NODE => OwnerName::Node,
            _ if owner.is_pod() => pods.remove(&owner).unwrap_or(OwnerName::Gone),
            _ => services.remove(&owner).map_or(OwnerName::OtherFrontEnd, OwnerName::Service),
        };
        Ok(owners.iter().map(|owner| (*owner, name(*owner))).collect())
    }
}
