//! The names by which pods find servers outside the cluster, on their way to the node's agent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// Maximum number of names that wait, for one client and for all.
const MAX_NAMES: (usize, usize) = (512, 4096);

/// A client knows an address by a name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OutsideName {
    /// The client's address.
    pub client: IpAddr,
    /// The server's address.
    pub address: IpAddr,
    /// The name, as the client has written it.
    pub name: Box<str>,
}

/// Names that the agent has not read yet. Further ones are dropped, so their servers are shown by address.
#[derive(Debug, Default)]
pub struct OutsideNames {
    by_client: BTreeMap<IpAddr, BTreeSet<(IpAddr, Box<str>)>>,
    count: usize,
}

impl OutsideNames {
    /// Adds a name, unless it is too long to be one.
    pub fn add(&mut self, client: IpAddr, address: IpAddr, name: &str) {
        if self.count < MAX_NAMES.1 && name.len() <= 254 {
            let names = self.by_client.entry(client).or_default();
            self.count += usize::from(names.len() < MAX_NAMES.0 && names.insert((address, name.into())));
        }
    }

    /// Removes and returns all.
    pub fn take(&mut self) -> Vec<OutsideName> {
        let all = std::mem::take(self).by_client.into_iter();
        all.flat_map(|(client, names)| {
            names.into_iter().map(move |(address, name)| OutsideName { client, address, name })
        })
        .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_leaves_room_for_others() {
        let (mut names, ip) = (OutsideNames::default(), |number: u32| IpAddr::from(number.to_be_bytes()));
        (0..50_000).for_each(|number| names.add(ip(0), ip(number), "example.com"));
        (1..50_000).for_each(|client| names.add(ip(client), ip(0), "example.com"));
        let all = names.take();
        assert_eq!((all.iter().filter(|name| name.client == ip(0)).count(), all.len()), MAX_NAMES);
        assert_eq!(names.take(), []);
    }
}
