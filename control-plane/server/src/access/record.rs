//! The stored form of the shared flags, and the rules by which servers change them. They are those of the cluster's settings.

use super::files::Group;
use crate::stored_settings::{self, keys};
use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use skep_settings::Scope;
use skep_settings::shared::{AUDIT_DESTINATION, AUDIT_POLICY};
use skep_store::{KeyValue, MemberId};
use std::collections::{BTreeMap, BTreeSet};

/// Version of the format of [`Record`].
const FORMAT: u32 = 1;

/// Groups of flags by their names.
pub(super) type Groups = BTreeMap<String, Group>;
/// Their digests.
pub(super) type Digests = BTreeMap<String, String>;

pub(super) fn digest(group: &Group) -> String {
    skep_auth::digest_label(json!(group).to_string().as_bytes())
}

pub(super) fn digests(groups: &Groups) -> Digests {
    groups.iter().map(|(name, group)| (name.clone(), digest(group))).collect()
}

/// What a server has and uses.
#[derive(Clone, Debug, Default)]
pub(super) struct Own {
    /// Identifies its data directory.
    pub(super) id: String,
    pub(super) member: MemberId,
    pub(super) address: String,
    pub(super) groups: Groups,
    /// The cluster's groups with which it runs.
    pub(super) running: Digests,
}

/// What is stored of an [`Own`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Server {
    member: MemberId,
    address: String,
    own: Digests,
    running: Digests,
    /// Its groups that have differed from the cluster's since they were given or edited.
    unused: BTreeSet<String>,
}

/// The shared flags of a cluster, and its servers by their IDs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    format: u32,
    pub(super) groups: Groups,
    servers: BTreeMap<String, Server>,
}

impl Record {
    /// Reads a version of the key.
    pub(super) fn decode(stored: Option<&KeyValue>) -> Result<Record> {
        const DAMAGED: &str = "the cluster's files for access are damaged: restore a snapshot";
        let Some(stored) = stored else {
            return Ok(Record { format: FORMAT, groups: Groups::new(), servers: BTreeMap::new() });
        };
        let record: Value = serde_json::from_slice(&stored.value).context(DAMAGED)?;
        ensure!(
            record["format"].as_u64() <= Some(FORMAT.into()),
            "the cluster's files for access were written by a newer version of Skep: install that version"
        );
        // The cause could quote a key.
        serde_json::from_value(record).ok().context(DAMAGED)
    }

    /// Records a server, and applies the groups that it has edited since its last report. Can be repeated.
    pub(super) fn report(&mut self, own: &Own, members: &[MemberId]) {
        let (is_alone, present, stored) =
            (members == [own.member], digests(&own.groups), digests(&self.groups));
        let previous = self.servers.remove(&own.id);
        let mut unused = BTreeSet::new();
        let is_elsewhere = |name: &String, value: Option<&String>| {
            let mut others = self
                .servers
                .values()
                .filter(|other| other.member != own.member && members.contains(&other.member));
            others.any(|other| other.own.get(name) == value)
        };
        for name in present.keys().chain(stored.keys()).collect::<BTreeSet<_>>() {
            let (line, value) = (present.get(name), stored.get(name));
            let applies = match (previous.as_ref().map(|previous| previous.own.get(name)), line) {
                // An edit of a file that has no effect must not replace the one that has.
                (Some(before), Some(_)) => {
                    before != line && (before == value || before.is_none() || value.is_none() || is_alone)
                }
                // Credentials are revoked by removing their flag from all servers.
                (Some(before), None) => before == value && !is_elsewhere(name, value),
                (None, Some(_)) => is_alone || value.is_none(),
                (None, None) => false,
            };
            // Without a policy, the flags for audit events have no destination.
            if applies
                && (name != AUDIT_DESTINATION || line.is_none() || own.groups.contains_key(AUDIT_POLICY))
            {
                self.groups.remove(name);
                self.groups.extend(own.groups.get(name).map(|group| (name.clone(), group.clone())));
            } else if line.is_some()
                && line != value
                && previous
                    .as_ref()
                    .is_none_or(|previous| previous.unused.contains(name) || previous.own.get(name) != line)
            {
                unused.insert(name.clone());
            }
        }
        self.servers.retain(|_, other| other.member != own.member && members.contains(&other.member));
        let (address, running) = (own.address.clone(), own.running.clone());
        self.servers
            .insert(own.id.clone(), Server { member: own.member, address, own: present, running, unused });
    }

    /// The groups of a server that is new to the record, if the cluster has others in their place.
    pub(super) fn overridden(&self, groups: &Groups) -> Option<String> {
        let (own, stored) = (digests(groups), digests(&self.groups));
        let is_reported =
            |name: &String| self.servers.values().any(|server| server.own.get(name) == own.get(name));
        listed(
            own.keys()
                .filter(|name| stored.get(*name).is_some_and(|it| *it != own[*name]) && !is_reported(name)),
        )
    }

    /// The settings that the cluster lacks, although servers had them before they could share them.
    pub(super) fn unshared(&self, settings: &stored_settings::Record) -> Vec<&'static str> {
        let older: Vec<_> =
            settings.servers.values().filter(|start| !self.servers.contains_key(&start.id)).collect();
        let names = keys(Scope::Shared).map(|key| key.name).filter(|name| !self.groups.contains_key(*name));
        names.filter(|name| older.iter().any(|start| start.lines.contains_key(*name))).collect()
    }

    /// Where servers decide differently from each other, or from what was asked for.
    pub(crate) fn problems(&self, settings: &stored_settings::Record) -> Vec<String> {
        let (stored, mut problems) = (digests(&self.groups), Vec::new());
        let servers = self.servers.values().filter(|server| settings.servers.contains_key(&server.member));
        for Server { address, running, unused, .. } in servers {
            let all: BTreeSet<&String> = stored.keys().chain(running.keys()).collect();
            let outdated = all.into_iter().filter(|name| stored.get(*name) != running.get(*name));
            problems.extend(listed(outdated).map(|names| {
                format!("the server {address} started before the change of {names}: run `systemctl restart skep-server` there")
            }));
            problems.extend(listed(unused.iter()).map(|names| {
                format!(
                    "the server {address} uses the cluster's {names}, and not its own, which differs: remove the setting there or \
                     give it the cluster's value, and restart the server"
                )
            }));
        }
        let unshared = self.unshared(settings).join(", ");
        problems.extend((!unshared.is_empty()).then(|| {
            format!("only some servers have {unshared}: start them with this version, which shares that")
        }));
        problems
    }

    /// The groups of a server that a later change of the cluster has replaced.
    pub(crate) fn warning(&self, id: &str) -> Option<String> {
        let (server, stored) = (self.servers.get(id)?, digests(&self.groups));
        let stale = server
            .own
            .keys()
            .filter(|name| server.own.get(*name) != stored.get(*name) && !server.unused.contains(*name));
        listed(stale).map(|names| {
            format!("{names} was changed on another server or unset, so this server's own has no effect: remove the setting here, and restart the server")
        })
    }
}

/// The names for a message; none if there are none. Each server may have its own destination for audit events.
fn listed<'a>(names: impl Iterator<Item = &'a String>) -> Option<String> {
    let names: Vec<&str> = names.map(String::as_str).filter(|name| *name != AUDIT_DESTINATION).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::files::Item;

    const NAME: &str = "anonymous-paths";

    fn groups(text: &str) -> Groups {
        let group = Group::from([(NAME.to_owned(), vec![Item::Text(text.to_owned())])]);
        (!text.is_empty()).then(|| (NAME.to_owned(), group)).into_iter().collect()
    }

    #[test]
    fn only_an_edit_changes_the_cluster_and_differences_are_reported() {
        const ALL: &[MemberId] = &[1, 2, 3];
        let mut record = Record::decode(None).unwrap();
        for (what, member, id, text, members, expected, problems) in [
            ("created", 1, "one", "a", &[1][..], "a", 0),
            ("removed on the only server", 1, "one", "", &[1], "", 0),
            ("the first one to have it joins", 2, "two", "b", ALL, "b", 1),
            ("restarted", 1, "one", "", ALL, "b", 0),
            ("joined with another one", 3, "three", "c", ALL, "b", 1),
            ("restarted with that", 3, "three", "c", ALL, "b", 1),
            ("edited while it has no effect", 3, "three", "e", ALL, "b", 1),
            ("given the cluster's", 3, "three", "b", ALL, "b", 0),
            ("edited", 3, "three", "d", ALL, "d", 2),
            ("restarted with a stale one", 2, "two", "b", ALL, "d", 1),
            ("given to a second one", 1, "one", "d", ALL, "d", 0),
            ("removed on one of several", 3, "three", "", ALL, "d", 0),
            ("recovered with a stale one", 1, "two", "b", &[1], "d", 0),
            ("restored without", 1, "new", "", &[1], "d", 0),
            ("restored with another one", 1, "newer", "a", &[1], "a", 0),
            ("joined with the same", 2, "other", "a", ALL, "a", 0),
            ("removed on the first", 1, "newer", "", ALL, "a", 0),
            ("removed on the last that has it", 2, "other", "", ALL, "", 1),
        ] {
            let running = digests(&groups(expected));
            let own = Own { id: id.into(), member, groups: groups(text), running, ..Own::default() };
            let mut settings = stored_settings::Record::new(&[]);
            settings
                .servers
                .extend(members.iter().map(|member| (*member, stored_settings::Start::default())));
            for _ in 0..2 {
                record.report(&own, members);
                assert_eq!(
                    (&record.groups, record.problems(&settings).len()),
                    (&groups(expected), problems),
                    "{what}"
                );
            }
            assert_eq!(record.warning(id).is_some(), what.contains("stale"), "{what}");
        }
    }

    #[test]
    fn an_upgrade_does_not_override_a_server_s_own_file() {
        let mut record = Record::decode(None).unwrap();
        assert_eq!(record.overridden(&groups("strict")), None, "the first server");
        record.report(&Own { member: 1, groups: groups("lax"), ..Own::default() }, &[1, 2]);
        let found = ["strict", "lax", ""].map(|own| record.overridden(&groups(own)));
        assert_eq!(found, [Some(NAME.to_owned()), None, None]);
    }

    #[test]
    fn what_a_server_of_0_4_0_had_is_missed_until_the_cluster_has_it() {
        let (mut record, mut settings) = (Record::decode(None).unwrap(), stored_settings::Record::new(&[]));
        let lines = [(NAME.to_owned(), String::new())].into();
        settings.servers.insert(1, stored_settings::Start { id: "old".into(), lines, ..Default::default() });
        assert_eq!(record.unshared(&settings), [NAME]);
        record.report(&Own { member: 1, groups: groups("a"), ..Own::default() }, &[1]);
        assert!(record.unshared(&settings).is_empty());
    }
}
