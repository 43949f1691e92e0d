//! The stored form of the cluster's settings, and the rules by which the flags of servers change them.

use serde::{Deserialize, Serialize};
use skep_settings::{KEYS, Key, Scope};
use skep_store::MemberId;
use std::collections::{BTreeMap, BTreeSet};

/// Values by the names of their settings, with commas between the items of a list. A missing setting has its default.
pub(crate) type Values = BTreeMap<String, String>;

/// Version of the format of [`Record`].
pub(super) const FORMAT: u32 = 1;
/// What the ConfigMap `skep-config` has besides the fixed and the inherited settings. Data from before 0.4.0 has these only there.
const PUBLISHED: [&str; 3] = ["acme-directory", "gateway", "load-balancer"];

/// What a server records at its start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Start {
    /// Identifies its data directory. The number of a member does not, because a restore uses it again.
    pub(crate) id: String,
    /// Address of its API.
    pub(crate) address: String,
    /// The settings on its command line.
    pub(crate) lines: Values,
    /// The cluster's settings with which it runs.
    pub(crate) running: Values,
}

/// The settings of a cluster, and the last start of each server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    format: u32,
    pub(crate) values: Values,
    pub(crate) servers: BTreeMap<MemberId, Start>,
    /// The servers that were members before the cluster had this record, and have not added their flags to it yet.
    pub(crate) older: BTreeSet<MemberId>,
}

/// The value of a setting, or else its default.
pub(crate) fn value<'a>(values: &'a Values, key: &Key) -> Option<&'a str> {
    values.get(key.name).map(String::as_str).or(key.default)
}

pub(crate) fn keys(scope: Scope) -> impl Iterator<Item = &'static Key> {
    KEYS.iter().filter(move |key| key.scope == scope)
}

/// Whether a setting is in the ConfigMap `skep-config`.
pub(crate) fn is_published(key: &Key) -> bool {
    matches!(key.scope, Scope::Fixed | Scope::Inherited) || PUBLISHED.contains(&key.name)
}

fn shown(value: Option<&str>) -> &str {
    value.map_or("not set", |value| if value.is_empty() { "empty" } else { value })
}

impl Record {
    /// The record of a cluster that had none.
    pub(crate) fn new(members: &[MemberId]) -> Record {
        Record { format: FORMAT, older: members.iter().copied().collect(), ..Record::default() }
    }

    /// Adds what an older leader has published. Defaults are left out, because that leader may just lack a line.
    pub(crate) fn inherit(&mut self, published: &Values) {
        for key in KEYS.iter().filter(|key| !self.older.is_empty() && is_published(key)) {
            if let Some(value) = published.get(key.name).filter(|value| key.default != Some(value.as_str())) {
                self.values.entry(key.name.to_owned()).or_insert_with(|| value.clone());
            }
        }
    }

    /// Records the start of the server `own`, and applies the lines that were edited since its previous start. Can be repeated.
    pub(crate) fn start(&mut self, own: MemberId, start: &Start, members: &[MemberId]) {
        let is_alone = members == [own];
        let previous = match is_alone {
            true => self.servers.values().find(|previous| previous.id == start.id),
            false => self.servers.get(&own),
        };
        let previous = previous.map(|previous| previous.lines.clone());
        let is_upgraded = self.older.remove(&own);
        self.older.retain(|member| members.contains(member));
        self.servers.retain(|member, _| members.contains(member));
        self.servers.insert(own, start.clone());
        let services = self.first_service_range();
        for key in KEYS.iter().filter(|key| key.scope.is_stored()) {
            let (line, stored) = (start.lines.get(key.name), self.values.get(key.name));
            let applies = match (previous.as_ref().map(|lines| lines.get(key.name)), line) {
                (Some(before), Some(_)) => before != line,
                (Some(before), None) => is_alone && before == stored,
                (None, Some(_)) if is_upgraded && !is_alone => {
                    let all_agree = self.servers.values().all(|other| other.lines.get(key.name) == line);
                    stored.is_none() && !is_published(key) || self.older.is_empty() && all_agree
                }
                // An only server has created or restored the cluster. Any other one has joined it.
                (None, Some(_)) => is_alone,
                (None, None) => false,
            };
            if applies {
                self.set(key.name, line.cloned());
            }
        }
        // That address was in the former range.
        if is_alone && services != self.first_service_range() && !start.lines.contains_key("cluster-dns") {
            self.set("cluster-dns", None);
        }
    }

    fn first_service_range(&self) -> Option<String> {
        let ranges = value(&self.values, skep_settings::find("service-cluster-ip-range")?)?;
        ranges.split(',').next().map(|range| range.trim().to_owned())
    }

    /// Gives a setting a value, or else its default.
    pub(crate) fn set(&mut self, name: &str, value: Option<String>) {
        match value {
            Some(value) => self.values.insert(name.to_owned(), value),
            None => self.values.remove(name),
        };
    }

    /// Where servers behave differently from each other, or from the cluster's settings.
    pub(crate) fn problems(&self) -> Vec<String> {
        let outdated = self.servers.values().filter_map(|server| {
            let differs = |key: &&Key| !key.is_live && value(&server.running, key) != value(&self.values, key);
            let names: Vec<&str> = keys(Scope::Cluster).filter(differs).map(|key| key.name).collect();
            (!names.is_empty()).then(|| {
                format!(
                    "the server {} started before the change of {}: run `systemctl restart skep-server` there",
                    server.address,
                    names.join(", ")
                )
            })
        });
        let unlike = keys(Scope::Alike).filter_map(|key| {
            let mut all = self.servers.values().map(|server| (shown(value(&server.lines, key)), &server.address));
            let (one, here) = all.next()?;
            let (other, there) = all.find(|(other, _)| *other != one)?;
            Some(format!(
                "{} is {one} on the server {here}, but {other} on {there}: give all servers the same setting, and run \
                 `systemctl restart skep-server` on each one after a change",
                key.name
            ))
        });
        outdated.chain(unlike).collect()
    }

    /// The lines of a server that have no effect, and the servers whose settings are unknown.
    pub(crate) fn warnings(&self, lines: &Values) -> Vec<String> {
        let stale = keys(Scope::Cluster).filter_map(|key| {
            let (name, line, stored) = (key.name, lines.get(key.name)?.as_str(), value(&self.values, key));
            (stored != Some(line)).then(|| {
                format!(
                    "{name} is {} in the cluster, so this server's own value ({}) has no effect: correct the setting here and \
                     restart the server, or change the cluster with `skep settings set`",
                    shown(stored),
                    shown(Some(line))
                )
            })
        });
        stale.chain(self.older_servers()).collect()
    }

    /// Names the servers whose first start with this record could undo a change.
    pub(crate) fn older_servers(&self) -> Option<String> {
        let ids: Vec<String> = self.older.iter().map(|member| format!("{member:016x}")).collect();
        (!ids.is_empty()).then(|| {
            format!(
                "some servers ({}) last ran a version before 0.4.0, so their settings are unknown: start them with this version, or \
                 remove them",
                ids.join(", ")
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: &[MemberId] = &[1, 2, 3];

    fn values(text: &str) -> Values {
        let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    impl Record {
        /// Starts a member in the data directory `id`, and returns the cluster's values.
        fn after(&mut self, own: MemberId, id: &str, lines: &str, members: &[MemberId]) -> Values {
            let start =
                Start { id: id.into(), address: id.into(), lines: values(lines), running: Values::new() };
            self.start(own, &start, members);
            let running = self.values.clone();
            self.start(own, &Start { running: running.clone(), ..start }, members);
            assert_eq!(self.values, running, "a repetition changes nothing");
            running
        }
    }

    #[test]
    fn only_an_edit_changes_a_setting() {
        for key in keys(Scope::Cluster).chain(keys(Scope::Inherited)) {
            let [a, b, c] = ["a", "b", "c"].map(|value| format!("{}={value}", key.name));
            let mut record = Record::new(&[1]);
            for (what, own, id, lines, members, expected) in [
                ("created", 1, "one", &*a, &[1][..], &*a),
                ("removed on the only server", 1, "one", "", &[1], ""),
                ("joined with a line", 2, "two", &b, ALL, ""),
                ("added", 1, "one", &a, ALL, &a),
                ("joined without a line", 3, "three", "", ALL, &a),
                ("restarted with a stale line", 2, "two", &b, ALL, &a),
                ("restarted without a line", 3, "three", "", ALL, &a),
                ("changed", 1, "one", &c, ALL, &c),
                ("removed on one of several", 1, "one", "", ALL, &c),
                ("recovered with a stale line", 1, "two", &b, &[1], &c),
                ("stale line removed", 1, "two", "", &[1], &c),
                ("restored with a line", 1, "new", &a, &[1], &a),
                ("restored without a line", 1, "newer", "", &[1], &a),
                ("restarted after that", 1, "newer", "", &[1], &a),
            ] {
                assert_eq!(record.after(own, id, lines, members), values(expected), "{what}");
            }
        }
    }

    #[test]
    fn an_upgrade_keeps_what_the_leader_had() {
        let mut record = Record::new(ALL);
        record.inherit(&values("gateway=true load-balancer=off scheduler=false version=0.3.0"));
        assert_eq!(record.after(2, "two", "gateway=false load-balancer=nodes", ALL), values("gateway=true"));
        record.inherit(&values("gateway=false"));
        let expected = values("gateway=true api-audiences=a");
        assert_eq!(record.after(3, "three", "api-audiences=a load-balancer=nodes", ALL), expected);
        assert!(record.older_servers().unwrap().contains("(0000000000000001)"));
        let expected = values("gateway=true api-audiences=a load-balancer=nodes");
        assert_eq!(record.after(1, "one", "api-audiences=b load-balancer=nodes", ALL), expected);
        record.inherit(&values("acme-directory=https://other"));
        assert_eq!((record.older_servers(), record.values), (None, expected));
    }

    #[test]
    fn the_address_of_dns_follows_another_range() {
        let mut record = Record::new(&[1]);
        record.inherit(&values("cluster-dns=10.96.0.53"));
        let mut has_dns = |ranges: &str| {
            record
                .after(1, "one", &format!("service-cluster-ip-range={ranges}"), &[1])
                .contains_key("cluster-dns")
        };
        assert!(has_dns("10.96.0.0/16,fd00::/112") && !has_dns("10.97.0.0/16"));
    }

    #[test]
    fn differences_are_reported_until_they_end() {
        let mut record = Record::new(&[1]);
        record.after(1, "one", "manifests-prune=false", &[1]);
        record.after(2, "two", "", ALL);
        record.after(2, "two", "gateway=true scheduler=false election-timeout=5s", ALL);
        let [restart, unlike] = &record.problems()[..] else { panic!("{:?}", record.problems()) };
        assert!(restart.starts_with("the server one started before the change of scheduler:"), "{restart}");
        assert!(unlike.starts_with("election-timeout is 650ms on the server one, but 5s on two"), "{unlike}");
        record.after(1, "one", "election-timeout=5s", ALL);
        assert!(record.problems().is_empty());
        assert_eq!(record.warnings(&values("gateway=false scheduler=false load-balancer=off")).len(), 1);
    }
}
