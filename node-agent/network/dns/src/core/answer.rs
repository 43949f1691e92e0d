//! Answers queries for records in the cluster's zone.

use super::addresses::rotate;
use super::name::{QueryName, Selector, parse_labels};
use super::objects::{Port, Service};
use super::zone::{Entry, Zone};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::{CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use std::collections::HashSet;
use std::net::IpAddr;

/// Version of the Kubernetes DNS specification.
const VERSION: &str = "1.1.0";
/// TTL of the version record, as in the specification's example.
const VERSION_TTL: u32 = 28_800;
/// TTL of all other records, and of negative responses: CoreDNS' default.
pub const TTL: u32 = 5;
/// Total weight of the SRV records in a response.
const WEIGHT: usize = 100;
/// Maximum length of a CNAME chain.
const CHAIN: usize = 10;
/// Namespace and name of the Service of this DNS server.
pub(super) const SELF: (&str, &str) = ("kube-system", "kube-dns");

/// Names of the zone: origin, name server and mailbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Domain {
    apex: Name,
    text: String,
    server: Name,
    mailbox: Name,
}

/// Answer to a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// An authoritative response.
    Reply(Reply),
    /// CNAME records, and the name outside the zone that the last one points to.
    Chase(Vec<Record>, Name),
    /// The name is not in the zone: forward the query.
    Forward,
}

/// Code and sections of a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// NOERROR, NXDOMAIN or SERVFAIL.
    pub code: ResponseCode,
    /// Answers.
    pub answers: Vec<Record>,
    /// SOA record, if there are no answers.
    pub authorities: Vec<Record>,
    /// Address records of the answers' targets.
    pub additionals: Vec<Record>,
}

impl Reply {
    /// One with nothing but a code and answers.
    pub fn new(code: ResponseCode, answers: Vec<Record>) -> Self {
        Reply { code, answers, authorities: Vec::new(), additionals: Vec::new() }
    }

    /// SERVFAIL.
    pub fn failure() -> Self {
        Reply::new(ResponseCode::ServFail, Vec::new())
    }
}

/// An address that a Service name resolves to.
struct Item<'a> {
    address: IpAddr,
    port: Option<u16>,
    /// Hostname of the endpoint; `None` for a cluster IP.
    endpoint: Option<&'a str>,
}

enum Found<'a> {
    Items(Vec<Item<'a>>),
    Alias(&'a str),
    Missing,
}

impl Default for Domain {
    /// `cluster.local`.
    fn default() -> Self {
        let name = |text: &str| Name::from_ascii(text).unwrap_or_default();
        Domain {
            apex: name("cluster.local."),
            text: "cluster.local.".to_owned(),
            server: name("ns.dns.cluster.local."),
            mailbox: name("hostmaster.cluster.local."),
        }
    }
}

impl Domain {
    /// The zone of a domain such as `cluster.local`; `None` if it is not a valid name.
    pub fn new(domain: &str) -> Option<Self> {
        let mut apex = Name::from_ascii(domain.to_ascii_lowercase()).ok()?;
        apex.set_fqdn(true);
        let below = |text: &str| Name::from_ascii(text).ok()?.append_domain(&apex).ok();
        let (server, mailbox) = (below("ns.dns")?, below("hostmaster")?);
        (!apex.is_root()).then_some(Domain { text: apex.to_ascii(), apex, server, mailbox })
    }

    /// Whether a name is in the zone.
    pub fn holds(&self, name: &Name) -> bool {
        self.apex.zone_of(name)
    }

    /// The name of the zone, in lower case and with a dot at its end.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Whether a name has the form of a Service in an existing namespace.
    pub fn names_service(&self, zone: &Zone, name: &Name) -> bool {
        self.labels(name).is_some_and(
            |labels| matches!(&labels[..], [_, namespace, kind] if kind == "svc" && zone.has_namespace(namespace)),
        )
    }

    fn below(&self, labels: &[&str]) -> Option<Name> {
        let labels = labels.iter().map(|label| label.as_bytes());
        Name::from_labels(labels).ok()?.append_domain(&self.apex).ok()
    }

    fn service(&self, namespace: &str, service: &str) -> Option<Name> {
        self.below(&[service, namespace, "svc"])
    }

    fn endpoint(&self, namespace: &str, service: &str, endpoint: &str) -> Option<Name> {
        self.below(&[endpoint, service, namespace, "svc"])
    }

    fn soa(&self, serial: u32) -> Record {
        let soa = SOA::new(self.server.clone(), self.mailbox.clone(), serial, 7200, 1800, 86_400, TTL);
        Record::from_rdata(self.apex.clone(), TTL, RData::SOA(soa))
    }

    /// Labels of a name relative to the zone, in lower case; `None` if it is outside. Invalid UTF-8 is
    /// replaced, so that it matches no object.
    fn labels(&self, name: &Name) -> Option<Vec<String>> {
        if !self.holds(name) {
            return None;
        }
        let count = usize::from(name.num_labels().saturating_sub(self.apex.num_labels()));
        let lower = |label: &[u8]| String::from_utf8_lossy(label).to_ascii_lowercase();
        Some(name.iter().take(count).map(lower).collect())
    }
}

/// Answers a query. `turn` rotates the addresses in the response, so that clients that use the first one are
/// spread over all of them.
pub fn answer(zone: &Zone, domain: &Domain, name: &Name, kind: RecordType, turn: usize) -> Answer {
    match domain.labels(name) {
        Some(labels) => ZoneQuery { zone, domain, name, kind, turn }.answer(&labels),
        None if kind == RecordType::PTR => reverse(zone, domain, name),
        None => Answer::Forward,
    }
}

/// Answers a reverse lookup; addresses outside the cluster are forwarded.
fn reverse(zone: &Zone, domain: &Domain, name: &Name) -> Answer {
    let Ok(network) = name.parse_arpa_name() else { return Answer::Forward };
    if network.prefix_len() != network.max_prefix_len() {
        return Answer::Forward;
    }
    let address = network.addr();
    let names: Vec<Name> = match zone.by_cluster_address(address) {
        Some((namespace, service)) => domain.service(namespace, service).into_iter().collect(),
        None => {
            let all = zone.by_endpoint(address);
            all.iter().filter_map(|(host, (ns, service))| domain.endpoint(ns, service, host)).collect()
        }
    };
    if names.is_empty() {
        return Answer::Forward;
    }
    let records = names.into_iter().map(|to| Record::from_rdata(name.clone(), TTL, RData::PTR(PTR(to))));
    Answer::Reply(Reply {
        code: ResponseCode::NoError,
        answers: records.collect(),
        authorities: Vec::new(),
        additionals: Vec::new(),
    })
}

/// A query for a name in the zone.
struct ZoneQuery<'a> {
    zone: &'a Zone,
    domain: &'a Domain,
    name: &'a Name,
    kind: RecordType,
    turn: usize,
}

impl<'a> ZoneQuery<'a> {
    fn answer(&self, labels: &[String]) -> Answer {
        let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
        match parse_labels(&labels) {
            QueryName::Apex if labels.is_empty() => self.apex(),
            QueryName::Apex => self.no_data(),
            QueryName::Version if self.kind == RecordType::TXT => {
                let text = RData::TXT(TXT::new(vec![VERSION.to_owned()]));
                self.reply(vec![Record::from_rdata(self.name.clone(), VERSION_TTL, text)], Vec::new())
            }
            QueryName::Version => self.no_data(),
            QueryName::NameServer => {
                let own = self.own_addresses();
                self.reply(self.addresses(own.iter().copied()), Vec::new())
            }
            QueryName::Namespace(namespace) if self.zone.has_namespace(namespace) => self.no_data(),
            QueryName::Pod { namespace, address } if self.zone.has_namespace(namespace) => {
                self.reply(self.addresses([address].into_iter()), Vec::new())
            }
            QueryName::Service { namespace, service, part } => self.service(namespace, service, part),
            QueryName::Namespace(_) | QueryName::Pod { .. } | QueryName::Nothing => self.nx_domain(),
        }
    }

    fn reply(&self, answers: Vec<Record>, additionals: Vec<Record>) -> Answer {
        let authorities = match answers.is_empty() {
            true => vec![self.domain.soa(self.zone.serial())],
            false => Vec::new(),
        };
        Answer::Reply(Reply { code: ResponseCode::NoError, answers, authorities, additionals })
    }

    /// NODATA: the name exists, but has no record of this type.
    fn no_data(&self) -> Answer {
        self.reply(Vec::new(), Vec::new())
    }

    /// NXDOMAIN: the name does not exist.
    fn nx_domain(&self) -> Answer {
        let authorities = vec![self.domain.soa(self.zone.serial())];
        Answer::Reply(Reply {
            code: ResponseCode::NXDomain,
            answers: Vec::new(),
            authorities,
            additionals: Vec::new(),
        })
    }

    fn apex(&self) -> Answer {
        match self.kind {
            RecordType::SOA => self.reply(vec![self.domain.soa(self.zone.serial())], Vec::new()),
            RecordType::NS => {
                let own = self.own_addresses();
                let Some(server) = self.domain.service(SELF.0, SELF.1).filter(|_| !own.is_empty()) else {
                    return self.no_data();
                };
                let glue = own.iter().map(|ip| Record::from_rdata(server.clone(), TTL, RData::from(*ip)));
                let glue = glue.collect();
                let record = Record::from_rdata(self.domain.apex.clone(), TTL, RData::NS(NS(server.clone())));
                self.reply(vec![record], glue)
            }
            _ => self.no_data(),
        }
    }

    fn own_addresses(&self) -> Vec<IpAddr> {
        let service = self.zone.entry(SELF.0, SELF.1).and_then(Entry::service);
        match service {
            Some(Service::Cluster { addresses, .. }) => addresses.to_vec(),
            _ => Vec::new(),
        }
    }

    /// Unique address records of the requested type, rotated by `turn`.
    fn addresses(&self, all: impl Iterator<Item = IpAddr>) -> Vec<Record> {
        let mut seen = HashSet::new();
        let has_type = |ip: &IpAddr| match self.kind {
            RecordType::A => ip.is_ipv4(),
            RecordType::AAAA => ip.is_ipv6(),
            _ => false,
        };
        let record = |ip| Record::from_rdata(self.name.clone(), TTL, RData::from(ip));
        let mut records: Vec<Record> =
            all.filter(has_type).filter(|ip| seen.insert(*ip)).map(record).collect();
        rotate(&mut records, self.turn);
        records
    }

    fn service(&self, namespace: &str, service: &str, part: Selector<'_>) -> Answer {
        match find(self.zone, namespace, service, part) {
            Found::Missing => self.nx_domain(),
            Found::Alias(target) => self.alias(target),
            Found::Items(items) if self.kind == RecordType::SRV => {
                let (records, glue) = self.servers(namespace, service, &items);
                self.reply(records, glue)
            }
            Found::Items(items) => {
                self.reply(self.addresses(items.iter().map(|item| item.address)), Vec::new())
            }
        }
    }

    fn servers(&self, namespace: &str, service: &str, items: &[Item<'_>]) -> (Vec<Record>, Vec<Record>) {
        let weight = u16::try_from(WEIGHT / items.len().max(1)).unwrap_or(1).max(1);
        let (mut records, mut glue) = (Vec::new(), Vec::new());
        let (mut seen, mut glued) = (HashSet::new(), HashSet::new());
        for item in items {
            let Some(port) = item.port else { continue };
            let target = match item.endpoint {
                Some(endpoint) => self.domain.endpoint(namespace, service, endpoint),
                None => self.domain.service(namespace, service),
            };
            let Some(target) = target else { continue };
            if glued.insert((item.endpoint, item.address)) {
                glue.push(Record::from_rdata(target.clone(), TTL, RData::from(item.address)));
            }
            if seen.insert((item.endpoint, port)) {
                let data = RData::SRV(SRV::new(0, weight, port, target));
                records.push(Record::from_rdata(self.name.clone(), TTL, data));
            }
        }
        (records, glue)
    }

    /// Follows CNAMEs within the zone for address queries.
    fn alias(&self, target: &'a str) -> Answer {
        if !matches!(self.kind, RecordType::A | RecordType::AAAA | RecordType::CNAME) {
            return self.no_data();
        }
        let mut chain = Vec::new();
        let mut from = self.name.clone();
        let mut next = target;
        loop {
            let Ok(mut to) = Name::from_ascii(next) else { return self.no_data() };
            to.set_fqdn(true);
            chain.push(Record::from_rdata(from, TTL, RData::CNAME(CNAME(to.clone()))));
            if self.kind == RecordType::CNAME {
                return self.reply(chain, Vec::new());
            }
            let Some(labels) = self.domain.labels(&to) else { return Answer::Chase(chain, to) };
            if chain.len() > CHAIN {
                return self.no_data();
            }
            let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
            let here = ZoneQuery { name: &to, ..*self };
            let records = match parse_labels(&labels) {
                QueryName::Service { namespace, service, part } => {
                    match find(self.zone, namespace, service, part) {
                        Found::Alias(further) => {
                            (from, next) = (to, further);
                            continue;
                        }
                        Found::Items(items) => here.addresses(items.iter().map(|item| item.address)),
                        Found::Missing => Vec::new(),
                    }
                }
                QueryName::Pod { namespace, address } if self.zone.has_namespace(namespace) => {
                    here.addresses([address].into_iter())
                }
                _ => Vec::new(),
            };
            if records.is_empty() {
                return self.no_data();
            }
            chain.extend(records);
            return self.reply(chain, Vec::new());
        }
    }
}

fn matches(port: &Port, name: &str, protocol: &str) -> bool {
    (name.is_empty() || *port.name == *name) && (protocol.is_empty() || port.protocol.label() == protocol)
}

/// Resolves the name of a Service, or of one of its endpoints or ports.
fn find<'a>(zone: &'a Zone, namespace: &str, name: &str, part: Selector<'_>) -> Found<'a> {
    let Some(entry) = zone.entry(namespace, name) else { return Found::Missing };
    let (port, protocol) = match part {
        Selector::Port(port, protocol) => (port, protocol),
        Selector::Whole | Selector::Endpoint(_) => ("", ""),
    };
    let mut items = Vec::new();
    match (entry.service(), part) {
        (None, _) => {}
        (Some(Service::External(target)), Selector::Whole) => return Found::Alias(target),
        (Some(Service::External(_)), _) => {}
        (Some(Service::Cluster { addresses, ports, .. }), Selector::Whole | Selector::Port(..)) => {
            for known in ports.iter().filter(|known| matches(known, port, protocol)) {
                let item = |address: &IpAddr| Item { address: *address, port: known.number, endpoint: None };
                items.extend(addresses.iter().map(item));
            }
        }
        (Some(Service::Headless { .. } | Service::Cluster { .. }), _) => {
            for slice in entry.slices() {
                let numbers: Vec<Option<u16>> = match slice.ports.is_empty() {
                    // A slice without ports still has addresses, but no SRV records.
                    true if port.is_empty() && protocol.is_empty() => vec![None],
                    _ => {
                        slice.ports.iter().filter(|p| matches(p, port, protocol)).map(|p| p.number).collect()
                    }
                };
                let named = |label: &str| match part {
                    Selector::Endpoint(hostname) => label == hostname,
                    Selector::Whole | Selector::Port(..) => true,
                };
                for endpoint in entry.published_endpoints(slice).filter(|endpoint| named(&endpoint.hostname))
                {
                    let (address, hostname) = (endpoint.address, Some(&*endpoint.hostname));
                    items.extend(numbers.iter().map(|port| Item {
                        address,
                        port: *port,
                        endpoint: hostname,
                    }));
                }
            }
        }
    }
    if items.is_empty() { Found::Missing } else { Found::Items(items) }
}
