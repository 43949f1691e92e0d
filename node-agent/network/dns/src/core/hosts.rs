//! Names outside the cluster whose answers the administrator has set, as with CoreDNS' plugins `hosts` and `rewrite`.

use super::answer::{Answer, Domain, Reply, TTL};
use super::resolv;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::CNAME;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::str::FromStr;

/// One entry of the setting `dns-hosts`.
#[derive(Clone, Debug)]
pub struct Host {
    name: Name,
    /// Whether it stands for the names below [`Self::name`] instead.
    is_wildcard: bool,
    target: Target,
}

#[derive(Clone, Debug)]
enum Target {
    Addresses(Vec<IpAddr>),
    Alias(Name),
}

impl FromStr for Host {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let (name, target) = text.split_once('=')?;
            let target = match target.parse() {
                Ok(address) => Target::Addresses(vec![address]),
                // A mistyped address is no name.
                Err(_) if target.bytes().all(|byte| byte == b'.' || byte.is_ascii_digit()) => return None,
                Err(_) => Target::Alias(resolv::name(target)?),
            };
            let below = name.strip_prefix("*.");
            Some(Host { name: resolv::name(below.unwrap_or(name))?, is_wildcard: below.is_some(), target })
        };
        parse().ok_or("use a name with an IP address or another name, such as nas.example=192.0.2.7")
    }
}

/// All entries.
#[derive(Debug, Default)]
pub struct Hosts {
    /// By whether they are wildcards and by name.
    targets: HashMap<(bool, Name), Target>,
    /// The numbers of labels that wildcards have. Only these are looked up, so a long name costs no more than a short one.
    depths: BTreeSet<usize>,
}

impl Hosts {
    /// Joins the addresses of equal names.
    ///
    /// # Errors
    /// A name is in the cluster's domain, or has an alias and another target.
    pub fn new(entries: &[Host], domain: &Domain) -> Result<Self, String> {
        let mut hosts = HashMap::new();
        for Host { name, is_wildcard, target } in entries {
            if domain.holds(name) {
                return Err(format!(
                    "{name} is in the cluster's domain: create a Service of type ExternalName"
                ));
            }
            let key = (*is_wildcard, name.clone());
            match (hosts.get_mut(&key), target) {
                (None, _) => drop(hosts.insert(key, target.clone())),
                (Some(Target::Addresses(all)), Target::Addresses(more)) => all.extend(more),
                (Some(_), _) => return Err(format!("{name} leads to another name, so list it only once")),
            }
        }
        let wildcards = entries.iter().filter(|entry| entry.is_wildcard);
        Ok(Hosts { targets: hosts, depths: wildcards.map(|entry| entry.name.iter().len()).collect() })
    }

    /// The entry of the name itself, or else the nearest wildcard.
    fn find(&self, name: &Name) -> Option<&Target> {
        let above = self.depths.range(..name.iter().len()).rev().map(|depth| (true, name.trim_to(*depth)));
        std::iter::once((false, name.clone())).chain(above).find_map(|key| self.targets.get(&key))
    }

    /// Answers a query that would be forwarded. `in_cluster` answers for the target of an alias, for which no entry counts. Only
    /// addresses are replaced: TXT and SOA records, which cert-manager checks, still come from outside.
    pub fn answer(&self, name: &Name, kind: RecordType, in_cluster: impl FnOnce(&Name) -> Answer) -> Answer {
        let is_about_addresses = matches!(kind, RecordType::A | RecordType::AAAA | RecordType::HTTPS);
        if self.targets.is_empty() || !is_about_addresses {
            return Answer::Forward;
        }
        let record = |data| Record::from_rdata(name.clone(), TTL, data);
        match self.find(name) {
            None => Answer::Forward,
            Some(Target::Addresses(all)) => {
                let records = all.iter().map(|address| record(RData::from(*address)));
                let answers = records.filter(|record| record.record_type() == kind).collect();
                Answer::Reply(Reply::new(ResponseCode::NoError, answers))
            }
            Some(Target::Alias(target)) => {
                let alias = vec![record(RData::CNAME(CNAME(target.clone())))];
                match in_cluster(target) {
                    Answer::Reply(found) => {
                        Answer::Reply(Reply { answers: [alias, found.answers].concat(), ..found })
                    }
                    Answer::Chase(chain, last) => Answer::Chase([alias, chain].concat(), last),
                    Answer::Forward => Answer::Chase(alias, target.clone()),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts(entries: &str) -> Result<Hosts, String> {
        let entries: Vec<Host> = entries.split(',').map(str::parse).collect::<Result<_, _>>()?;
        Hosts::new(&entries, &Domain::default())
    }

    #[test]
    fn the_most_specific_entry_answers() {
        let hosts =
            hosts("a.test=192.0.2.1,A.test.=2001:db8::1,*.test=192.0.2.2,*.b.test=x.example").unwrap();
        let data = |records: Vec<Record>| {
            records.iter().map(|one| one.data.to_string()).collect::<Vec<_>>().join(" ")
        };
        for (name, kind, expected) in [
            ("A.Test.", RecordType::A, "192.0.2.1"),
            ("a.test.", RecordType::AAAA, "2001:db8::1"),
            ("x.a.test.", RecordType::A, "192.0.2.2"),
            ("b.test.", RecordType::A, "192.0.2.2"),
            ("b.test.", RecordType::AAAA, ""),
            ("b.test.", RecordType::HTTPS, ""),
            ("x.y.b.test.", RecordType::A, "x.example. and x.example. outside"),
            ("_acme-challenge.a.test.", RecordType::TXT, "outside"),
            ("test.", RecordType::A, "outside"),
            (".", RecordType::A, "outside"),
        ] {
            let found = match hosts.answer(&Name::from_ascii(name).unwrap(), kind, |_| Answer::Forward) {
                Answer::Reply(reply) => data(reply.answers),
                Answer::Chase(chain, last) => format!("{} and {last} outside", data(chain)),
                Answer::Forward => "outside".to_owned(),
            };
            assert_eq!(found, expected, "{name} {kind}");
        }
    }

    #[test]
    fn mistakes_are_refused() {
        for (entries, why) in [
            ("a.test", "such as"),
            ("a.test=", "such as"),
            ("a.test=192.0.2.256", "such as"),
            ("a.*.test=192.0.2.1", "such as"),
            ("*=192.0.2.1", "such as"),
            ("*.cluster.local=192.0.2.1", "ExternalName"),
            ("a.test=192.0.2.1,a.test=b.test", "only once"),
        ] {
            assert!(hosts(entries).unwrap_err().contains(why), "{entries}");
        }
    }
}
