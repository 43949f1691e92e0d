//! Resolves a DNS name as a pod's C library would, with the pod's name servers and search domains (resolv.conf(5)).

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use skep_pods_lifecycle::pod::dns::Resolver;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

/// How long a name server may take.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Number of queries before a name server counts as dead.
const ATTEMPTS: usize = 2;
/// Maximum size of a response over UDP (RFC 1035).
const MAX_RESPONSE: usize = 512;

/// A response of a name server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Response {
    pub(super) code: ResponseCode,
    pub(super) addresses: Vec<IpAddr>,
}

/// An IP address and the FQDN that resolved to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Resolved {
    pub(super) name: String,
    pub(super) address: IpAddr,
}

/// The complete names to try for a name, in this order.
fn candidates(name: &str, resolver: &Resolver) -> Vec<String> {
    if let Some(absolute) = name.strip_suffix('.') {
        return vec![absolute.to_owned()];
    }
    let option = resolver.options.iter().find_map(|option| option.strip_prefix("ndots:"));
    let ndots = option.and_then(|number| number.parse().ok()).unwrap_or(1);
    let searched = resolver.searches.iter().map(|domain| format!("{name}.{domain}"));
    let itself = [name.to_owned()];
    if name.matches('.').count() >= ndots {
        itself.into_iter().chain(searched).collect()
    } else {
        searched.chain(itself).collect()
    }
}

/// Resolves a name; `ask` sends a query to the name servers. Prefers addresses of one IP version.
///
/// # Errors
/// When no name server responds, or none of the names has an address, with the reason.
pub(super) fn resolve(
    name: &str,
    resolver: &Resolver,
    prefers_ipv6: bool,
    mut ask: impl FnMut(&str, RecordType) -> Result<Response, String>,
) -> Result<Resolved, String> {
    let records =
        if prefers_ipv6 { [RecordType::AAAA, RecordType::A] } else { [RecordType::A, RecordType::AAAA] };
    let candidates = candidates(name, resolver);
    let missing =
        |count: usize| format!("no DNS name has an address among {}", candidates[..count].join(", "));
    let after = |count, why| if count == 0 { why } else { format!("{}, and {why}", missing(count)) };
    let mut failure = None;
    for (tried, candidate) in candidates.iter().enumerate() {
        for record in records {
            let response = ask(candidate, record).map_err(|why| after(tried, why))?;
            if let Some(&address) = response.addresses.first() {
                return Ok(Resolved { name: candidate.clone(), address });
            }
            if !matches!(response.code, ResponseCode::NoError | ResponseCode::NXDomain) {
                let why = format!("the name server responded {} for {candidate}", response.code);
                failure.get_or_insert(after(tried, why));
            }
        }
    }
    Err(failure.unwrap_or_else(|| missing(candidates.len())))
}

/// Whether the upstream servers are the reason for this result: the name is outside the cluster's `domain`, and the name server still
/// answers for a name inside.
pub(super) fn is_failure_of_upstream(
    (name, result): (&str, &Result<Response, String>),
    domain: &str,
    ask: impl FnOnce(&str, RecordType) -> Result<Response, String>,
) -> bool {
    let domain = domain.trim_end_matches('.');
    let has_failed = result.as_ref().ok().is_none_or(|response| response.code == ResponseCode::ServFail);
    has_failed
        && Name::from_ascii(name).is_ok()
        && !name.ends_with(&format!(".{domain}"))
        && ask(&format!("kubernetes.default.svc.{domain}"), RecordType::A)
            .is_ok_and(|response| response.code == ResponseCode::NoError)
}

/// Asks a name server over UDP.
///
/// # Errors
/// When it does not respond, with the reason.
pub(super) fn query(server: SocketAddr, name: &str, record: RecordType) -> Result<Response, String> {
    let invalid = |why: &dyn std::fmt::Display| format!("{name} is not a valid DNS name: {why}");
    let mut absolute = Name::from_ascii(name).map_err(|why| invalid(&why))?;
    absolute.set_fqdn(true);
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(absolute, record));
    let bytes = message.to_vec().map_err(|why| invalid(&why))?;
    exchange(server, message.metadata.id, &bytes).map_err(|why| match why.kind() {
        std::io::ErrorKind::WouldBlock => format!("the name server {server} does not respond in time"),
        _ => format!("the name server {server} does not respond: {why}"),
    })
}

fn exchange(server: SocketAddr, id: u16, query: &[u8]) -> std::io::Result<Response> {
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(server)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    let mut buffer = [0; MAX_RESPONSE];
    let mut failure = None;
    for _ in 0..ATTEMPTS {
        socket.send(query)?;
        match socket.recv(&mut buffer) {
            Ok(length) => {
                let message = Message::from_vec(&buffer[..length]).map_err(std::io::Error::other)?;
                if message.metadata.id == id {
                    let addresses = message.answers.iter().filter_map(|record| record.data.ip_addr());
                    let addresses = addresses.collect();
                    return Ok(Response { code: message.metadata.response_code, addresses });
                }
            }
            Err(error) => failure = Some(error),
        }
    }
    Err(failure.unwrap_or_else(|| std::io::Error::other("its responses belong to other queries")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hickory_proto::rr::rdata::A;
    use hickory_proto::rr::{RData, Record};

    fn resolver() -> Resolver {
        Resolver::parse(
            "nameserver 10.96.0.10\nsearch default.svc.cluster.local svc.cluster.local\noptions ndots:5\n",
        )
    }

    #[test]
    fn search_domains_come_first_for_names_with_few_dots() {
        let all = ["web.default.svc.cluster.local", "web.svc.cluster.local", "web"];
        assert_eq!(candidates("web", &resolver()), all);
        assert_eq!(candidates("a.example.", &resolver()), ["a.example"]);
        let host = Resolver { options: Vec::new(), ..resolver() };
        assert_eq!(candidates("a.example", &host)[0], "a.example");
    }

    #[test]
    fn first_name_with_an_address_counts() {
        let address = IpAddr::from([10, 96, 0, 7]);
        let respond = |code, addresses: &[IpAddr]| Ok(Response { code, addresses: addresses.to_vec() });
        let mut asked = Vec::new();
        let found = resolve("web.other", &resolver(), false, |name, record| {
            asked.push(format!("{name} {record}"));
            match name {
                "web.other.svc.cluster.local" => respond(ResponseCode::NoError, &[address]),
                _ => respond(ResponseCode::NXDomain, &[]),
            }
        });
        assert_eq!(found, Ok(Resolved { name: "web.other.svc.cluster.local".into(), address }));
        assert_eq!(asked.len(), 3, "{asked:?}");
        let refused = resolve("a.", &resolver(), false, |_, _| respond(ResponseCode::ServFail, &[]));
        assert!(refused.unwrap_err().contains("for a"));
        let missing = resolve("web", &resolver(), false, |_, _| respond(ResponseCode::NXDomain, &[]));
        assert!(missing.unwrap_err().contains("web.svc.cluster.local, web"));
        let mut count = 0;
        let dead = resolve("web", &resolver(), false, |_, _| {
            count += 1;
            Err("no response".to_owned())
        });
        assert_eq!((dead, count), (Err("no response".to_owned()), 1), "the search ends");
    }

    #[test]
    fn upstream_servers_are_blamed_only_while_names_of_the_cluster_work() {
        let (silent, works) =
            (Err(String::new()), Ok(Response { code: ResponseCode::NoError, addresses: Vec::new() }));
        for (name, result, inside, expected) in [
            ("a.example", &silent, &works, true),
            ("a.example", &silent, &silent, false),
            ("a.example", &works, &works, false),
            ("a.svc.cluster.local", &silent, &works, false),
        ] {
            assert_eq!(
                is_failure_of_upstream((name, result), "cluster.local", |_, _| inside.clone()),
                expected
            );
        }
    }

    #[test]
    fn responses_of_a_name_server_are_read() {
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = server.local_addr().unwrap();
        std::thread::spawn(move || {
            let mut buffer = [0; MAX_RESPONSE];
            while let Ok((length, from)) = server.recv_from(&mut buffer) {
                let mut message = Message::from_vec(&buffer[..length]).unwrap();
                let name = message.queries[0].name().clone();
                message.answers.push(Record::from_rdata(name, 5, RData::A(A::new(192, 0, 2, 7))));
                server.send_to(&message.to_vec().unwrap(), from).unwrap();
            }
        });
        let response = query(address, "a.example", RecordType::A).unwrap();
        assert_eq!(response.addresses, [IpAddr::from([192, 0, 2, 7])]);
        assert!(query(address, "a..example", RecordType::A).unwrap_err().contains("not a valid DNS name"));
    }
}
