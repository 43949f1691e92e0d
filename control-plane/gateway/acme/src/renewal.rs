//! When a certificate is ordered, and for which hosts. Pure: no clock or I/O. Times are seconds since 1970.

use crate::{Failure, Fault};
use instant_acme::CertificateIdentifier;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, Der};
use serde::{Deserialize, Serialize};
use x509_parser::extensions::{GeneralName, ParsedExtension};

/// The first pause after a failure and the longest one, in seconds. Let's Encrypt allows five failed validations of a host in an hour,
/// and blocks a host that fails hourly for weeks.
const PAUSES: (i64, i64) = (120, 86_400);
/// The longest pause that a server may ask for.
const MAX_PAUSE: i64 = 7 * 86_400;

/// What decides about the renewal of a certificate.
#[derive(Clone, Debug, Default)]
pub struct Certificate {
    hosts: Vec<String>,
    start: i64,
    /// When it expires.
    pub end: i64,
    /// When its issuer wants it to be renewed.
    pub advice: Option<i64>,
    pub(crate) id: Option<CertificateIdentifier<'static>>,
}

impl Certificate {
    /// The first one of a chain in PEM. An invalid one has no hosts.
    pub fn new(chain: &[u8]) -> Self {
        let read = || {
            let der = CertificateDer::from_pem_slice(chain).ok()?;
            let (_, parsed) = x509_parser::parse_x509_certificate(&der).ok()?;
            let names = parsed.subject_alternative_name().ok()??.value.general_names.iter();
            let hosts = names.filter_map(|name| {
                if let GeneralName::DNSName(host) = name { Some((*host).to_owned()) } else { None }
            });
            let id = parsed.extensions().iter().find_map(|extension| {
                let ParsedExtension::AuthorityKeyIdentifier(issuer) = extension.parsed_extension() else {
                    return None;
                };
                Some(CertificateIdentifier::new(
                    Der::from_slice(issuer.key_identifier.as_ref()?.0),
                    Der::from_slice(parsed.raw_serial()),
                ))
            });
            let (start, end) =
                (parsed.validity().not_before.timestamp(), parsed.validity().not_after.timestamp());
            Some(Certificate { hosts: hosts.collect(), start, end, advice: None, id })
        };
        read().unwrap_or_default()
    }

    /// Whether it names some hosts. One with further names is kept: they may be needed again, and servers limit the number of orders.
    pub fn covers(&self, hosts: &[String]) -> bool {
        hosts.iter().all(|host| self.hosts.contains(host))
    }

    /// The time at which so many sixths of its life are left.
    fn before_end(&self, sixths: i64) -> i64 {
        self.end - (self.end - self.start) * sixths / 6
    }

    /// When some hosts need a new certificate: at two thirds of its life, unless its issuer advises otherwise.
    fn due(&self, hosts: &[String]) -> i64 {
        let time = self.advice.map_or(self.before_end(2), |advice| advice.min(self.before_end(1)));
        if self.covers(hosts) { time } else { i64::MIN }
    }

    /// The other hosts than those that have failed, and when they get a certificate of their own. While this one serves a failed host,
    /// that waits until a sixth of its life is left, since the host may only be down for an hour.
    pub fn without(&self, hosts: &[String], failed: &[String]) -> Option<(Vec<String>, i64)> {
        let others: Vec<String> = hosts.iter().filter(|host| !failed.contains(host)).cloned().collect();
        let can_wait = self.advice.is_none_or(|advice| advice > self.before_end(3)) && self.covers(&others);
        let serves_failed = failed.iter().any(|host| self.hosts.contains(host));
        let time = if can_wait && serves_failed { self.before_end(1) } else { self.due(&others) };
        (!others.is_empty() && others.len() < hosts.len()).then_some((others, time))
    }

    /// When the next order for some hosts is to be made.
    pub fn next_order(&self, hosts: &[String], setback: Option<&Setback>, now: i64) -> i64 {
        // The clock may have been ahead.
        let Some(setback) = setback.filter(|setback| setback.hosts == hosts && setback.at <= now + 60) else {
            return self.due(hosts);
        };
        let for_others =
            self.without(hosts, &setback.failed).map(|(_, time)| time).filter(|time| *time > setback.at);
        self.due(hosts).max(for_others.unwrap_or(i64::MAX).min(setback.until))
    }
}

/// The failure of the last order. It is stored, so that a new leader keeps the pause.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setback {
    hosts: Vec<String>,
    /// The hosts that the server could not validate.
    failed: Vec<String>,
    /// The failures in a row.
    pub count: u32,
    at: i64,
    /// The end of the pause.
    pub until: i64,
}

impl Setback {
    /// The one after a further failure.
    pub fn new(last: Option<&Setback>, hosts: &[String], failure: &Failure, now: i64) -> Self {
        let count = last.filter(|last| last.hosts == hosts).map_or(0, |last| last.count);
        let usual = (PAUSES.0 << count.min(16)).min(PAUSES.1);
        let (pause, failed) = match &failure.fault {
            Fault::Busy(Some(pause)) => (pause.as_secs().min(MAX_PAUSE as u64) as i64, Vec::new()),
            Fault::Hosts(failed) => (usual, failed.clone()),
            // The server has not counted the attempt, and may be back soon.
            Fault::Busy(None) | Fault::Other => (usual.min(3600), Vec::new()),
        };
        Setback {
            hosts: hosts.to_vec(),
            failed,
            count: count.saturating_add(1),
            at: now,
            until: now.saturating_add(pause.max(1)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};
    use std::time::Duration;

    const DAY: i64 = 86_400;

    fn hosts(count: usize) -> Vec<String> {
        ["a.example", "b.example", "c.example"][..count].iter().map(|host| (*host).to_owned()).collect()
    }

    /// For two hosts and six days.
    fn certificate() -> Certificate {
        let mut params = CertificateParams::new(hosts(2)).unwrap();
        (params.not_before, params.not_after) = (date_time_ymd(1970, 1, 1), date_time_ymd(1970, 1, 7));
        Certificate::new(params.self_signed(&KeyPair::generate().unwrap()).unwrap().pem().as_bytes())
    }

    fn failure(fault: Fault) -> Failure {
        Failure { message: String::new(), fault }
    }

    #[test]
    fn a_certificate_is_renewed_at_two_thirds_of_its_life_by_advice_or_for_a_new_host() {
        assert_eq!(
            [1, 2, 3].map(|count| certificate().next_order(&hosts(count), None, 0)),
            [4 * DAY, 4 * DAY, i64::MIN]
        );
        let advised =
            |time| Certificate { advice: Some(time), ..certificate() }.next_order(&hosts(2), None, 0);
        assert_eq!([advised(DAY), advised(9 * DAY)], [DAY, 5 * DAY]);
        assert_eq!(Certificate::new(b"damaged").next_order(&hosts(1), None, 0), i64::MIN);
    }

    #[test]
    fn a_dead_host_is_tried_ever_less_often_and_dropped_before_the_others_expire() {
        let (certificate, hosts) = (certificate(), hosts(2));
        let (dead, mut setback, mut times) =
            (failure(Fault::Hosts(hosts[1..].to_vec())), None, vec![4 * DAY]);
        while let Some(&now) =
            times.last().filter(|now| **now < certificate.without(&hosts, &hosts[1..]).unwrap().1)
        {
            setback = Some(Setback::new(setback.as_ref(), &hosts, &dead, now));
            times.push(certificate.next_order(&hosts, setback.as_ref(), now));
        }
        assert_eq!(
            (times.last(), times.iter().filter(|time| **time < 4 * DAY + 3600).count()),
            (Some(&(5 * DAY)), 5)
        );
        // A host that never had a certificate delays no other.
        assert_eq!(
            Certificate::default().without(&hosts, &hosts[1..]),
            Some((hosts[..1].to_vec(), i64::MIN))
        );
        assert_eq!(certificate.without(&hosts, &hosts), None);
    }

    #[test]
    fn the_pause_of_the_server_holds_unless_the_hosts_change_or_the_clock_was_wrong() {
        let setback =
            Setback::new(None, &hosts(3), &failure(Fault::Busy(Some(Duration::from_secs(34 * 3600)))), DAY);
        let next = |count, now| Certificate::default().next_order(&hosts(count), Some(&setback), now);
        assert_eq!([next(3, DAY), next(2, DAY), next(3, 0)], [DAY + 34 * 3600, i64::MIN, i64::MIN]);
    }
}
