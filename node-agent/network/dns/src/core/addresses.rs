//! The addresses that a response has for a name, and their order.

use hickory_proto::rr::{Name, RData, Record};
use std::net::IpAddr;

/// Maximum number of CNAME records that are followed; resolvers give up earlier.
const CHAIN: usize = 20;

/// The addresses to which a name leads, sorted, with the number of seconds for which that is valid. Without addresses that no other machine
/// has; `None` if there are no others.
pub fn addresses_of(name: &Name, answers: &[Record]) -> Option<(Vec<IpAddr>, u32)> {
    let (mut name, mut seconds) = (name, u32::MAX);
    for _ in 0..CHAIN {
        let alias = answers.iter().find_map(|record| match &record.data {
            RData::CNAME(target) if record.name == *name => Some((&target.0, record.ttl)),
            _ => None,
        });
        let Some((target, ttl)) = alias else { break };
        (name, seconds) = (target, seconds.min(ttl));
    }
    let mut addresses = Vec::new();
    for record in answers.iter().filter(|record| record.name == *name) {
        let address = record.data.ip_addr().map(|address| address.to_canonical());
        if let Some(address) = address.filter(|address| !address.is_unspecified() && !address.is_loopback()) {
            addresses.push(address);
            seconds = seconds.min(record.ttl);
        }
    }
    addresses.sort_unstable();
    addresses.dedup();
    (!addresses.is_empty()).then_some((addresses, seconds))
}

/// Rotates the address records of a response by the number of a query, so that clients that use the first one are spread over all of them.
pub fn rotate(answers: &mut [Record], turn: usize) {
    let is_address = |record: &Record| record.data.ip_addr().is_some();
    let Some(from) = answers.iter().position(is_address) else { return };
    let count = answers.iter().skip(from).take_while(|record| is_address(record)).count();
    // Clients ask for A and AAAA records in turn, so those of one type have every second number. The fractions of multiples of the
    // golden ratio are spread evenly nevertheless.
    let fraction = (turn as u32).wrapping_mul(0x9E37_79B9);
    let first = (u64::from(fraction) * count as u64) >> 32;
    answers[from..from + count].rotate_left(first as usize);
}

#[cfg(test)]
mod tests {
    use super::*;
    use hickory_proto::rr::rdata::CNAME;

    fn name(text: &str) -> Name {
        Name::from_ascii(text).unwrap()
    }

    fn alias(from: &str, to: &str, ttl: u32) -> Record {
        Record::from_rdata(name(from), ttl, RData::CNAME(CNAME(name(to))))
    }

    fn address(of: &str, address: &str, ttl: u32) -> Record {
        Record::from_rdata(name(of), ttl, RData::from(address.parse::<IpAddr>().unwrap()))
    }

    #[test]
    fn aliases_are_followed_as_long_as_each_of_them_is_valid() {
        let answers = [
            address("b.example.", "192.0.2.2", 60),
            address("b.example.", "2001:db8::2", 90),
            address("b.example.", "192.0.2.1", 60),
            address("other.example.", "192.0.2.9", 60),
            alias("a.example.", "B.example.", 30),
            alias("www.example.", "a.example.", 300),
        ];
        let found = |of| addresses_of(&name(of), &answers);
        let all: Vec<IpAddr> = ["192.0.2.1", "192.0.2.2", "2001:db8::2"]
            .map(|address| address.parse::<IpAddr>().unwrap())
            .into();
        assert_eq!(found("WWW.example."), Some((all.clone(), 30)));
        assert_eq!(found("b.example."), Some((all, 60)));
        assert_eq!(found("c.example."), None);
    }

    #[test]
    fn every_address_comes_first_for_clients_that_ask_for_two_types_in_turn() {
        let one = [
            alias("www.example.", "a.example.", 1),
            address("a.example.", "192.0.2.1", 1),
            address("a.example.", "192.0.2.2", 1),
            address("a.example.", "192.0.2.3", 1),
            address("a.example.", "192.0.2.4", 1),
            alias("other.example.", "b.example.", 1),
        ];
        for parity in [0, 1] {
            let mut first = std::collections::BTreeSet::new();
            for pair in 0..10 {
                let mut answers = one.clone();
                rotate(&mut answers, 2 * pair + parity);
                assert_eq!((&answers[0], &answers[5]), (&one[0], &one[5]));
                assert!(one.iter().all(|record| answers.contains(record)));
                first.extend(answers[1].data.ip_addr());
            }
            assert_eq!(first.len(), 4, "{first:?}");
        }
        rotate(&mut [], 1);
    }

    #[test]
    fn circles_and_addresses_of_the_client_itself_lead_nowhere() {
        let answers = [
            alias("a.example.", "b.example.", 1),
            alias("b.example.", "a.example.", 1),
            address("blocked.example.", "0.0.0.0", 1),
            address("blocked.example.", "::ffff:127.0.0.1", 1),
        ];
        assert_eq!(addresses_of(&name("a.example."), &answers), None);
        assert_eq!(addresses_of(&name("blocked.example."), &answers), None);
    }
}
