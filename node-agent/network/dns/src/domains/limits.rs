//! Pods that may look up only the names in their network policies, so that no data leaves in the names of queries. The limits are kept in a
//! file, and stay in force without an agent.

use super::plain;
use hickory_proto::rr::Name;
use parking_lot::RwLock;
use skep_base::file::{self, Durability};
use skep_object::domain;
use skep_reports::LookupLimit;
use std::collections::{BTreeSet, HashMap};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The patterns of each client that has a limit.
type Patterns = HashMap<IpAddr, Arc<BTreeSet<Box<str>>>>;

/// The limits of all clients.
pub struct Limits {
    patterns: RwLock<Patterns>,
    file: PathBuf,
}

fn by_client(limits: Vec<LookupLimit>) -> Patterns {
    let of_clients = |LookupLimit { clients, patterns }| {
        let patterns = Arc::new(patterns);
        clients.into_iter().map(move |client| (client, patterns.clone()))
    };
    limits.into_iter().flat_map(of_clients).collect()
}

impl Limits {
    /// Starts with the limits that an earlier process has left in a directory.
    pub(super) fn open(dir: &Path) -> Self {
        let file = dir.join("lookups.json");
        let limits = super::load(&file).unwrap_or_else(|error| {
            tracing::warn!(file = %file.display(), %error, "cannot read which names pods may look up; the agent will send that again");
            Vec::new()
        });
        Self { patterns: RwLock::new(by_client(limits)), file }
    }

    /// Whether a query of a client may go to an upstream server.
    pub(crate) fn allow(&self, client: IpAddr, name: &Name) -> bool {
        self.patterns.read().get(&client).is_none_or(|patterns| {
            plain(name).is_some_and(|name| {
                domain::patterns_of(&name).any(|pattern| patterns.contains(pattern.as_str()))
            })
        })
    }

    /// Replaces all limits. They are in force even if they cannot be saved.
    pub fn set(&self, limits: Vec<LookupLimit>) -> io::Result<()> {
        let json = serde_json::to_vec(&limits)?;
        let patterns = by_client(limits);
        *self.patterns.write() = patterns;
        if std::fs::read(&self.file).unwrap_or_else(|_| b"[]".to_vec()) == json {
            return Ok(());
        }
        file::replace(&self.file, &json, 0o600, Durability::Unsynced)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_apply_to_their_clients_also_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let (limited, other) = (IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2]));
        let patterns = ["api.example.com".into(), "*.example.org".into()].into();
        Limits::open(dir.path()).set(vec![LookupLimit { clients: [limited].into(), patterns }]).unwrap();
        let limits = Limits::open(dir.path());
        for (name, is_allowed) in [
            ("API.example.com.", true),
            ("a.b.example.org.", true),
            ("example.org.", false),
            ("data.api.example.com.", false),
            ("api.example.com.corp.example.", false),
            (r"data\.example.org.", false),
            (".", false),
        ] {
            let name = Name::from_ascii(name).unwrap();
            assert_eq!(
                [limited, other].map(|client| limits.allow(client, &name)),
                [is_allowed, true],
                "{name}"
            );
        }
        limits.set(Vec::new()).unwrap();
        assert!(Limits::open(dir.path()).allow(limited, &Name::root()));
    }
}
