//! How an agent learns from its node's DNS server which addresses pods get for the DNS names in their network policies.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::IpAddr;

/// The names whose addresses matter.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DomainWatch {
    /// Names in lower case, and `*.` with a domain for all names below that.
    pub patterns: BTreeSet<Box<str>>,
    /// Addresses of clients without such names in their policies.
    pub exempt: BTreeSet<IpAddr>,
}

/// Request of the agent (`POST /domains`). The response waits until a client gets addresses for one of the names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DomainRequest {
    /// The names, which replace those of earlier requests.
    pub watch: DomainWatch,
    /// The [`ResolvedDomains::number`] up to which all addresses are allowed now.
    pub applied: Option<u64>,
}

/// The response to a [`DomainRequest`]. The request is repeated until the agent has applied it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ResolvedDomains {
    /// Grows with each name that is reported.
    pub number: u64,
    /// The names; none if no client asked for one in time.
    pub domains: Vec<ResolvedDomain>,
}

/// A name with its addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ResolvedDomain {
    /// The name, in lower case and without a dot at the end.
    pub name: Box<str>,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
    /// How long clients may use the addresses.
    pub seconds: u32,
}

/// Clients that may look up only some names outside the cluster. The agent sends a list of all of them (`POST /lookups`), and gets the
/// response when that is in force and saved.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LookupLimit {
    /// Addresses of clients.
    pub clients: BTreeSet<IpAddr>,
    /// The names that they may look up, as in [`DomainWatch::patterns`].
    pub patterns: BTreeSet<Box<str>>,
}
