//! Decides which certificates a node needs and when to renew them. Pure functions.

use jiff::{SignedDuration, Timestamp};
use rustls_pki_types::{CertificateDer, pem::PemObject};
use skep_base::Backoff;
use skep_object::certificates::signers;
use skep_views::NodeDetails;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;
use x509_parser::extensions::GeneralName;

/// A certificate that the agent manages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Client certificate of the agent.
    Client,
    /// Serving certificate of the agent's HTTPS server.
    Serving,
    /// Client certificate of the node's DNS server.
    Dns,
}

/// The names and addresses that a serving certificate is valid for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Names {
    pub(super) dns: BTreeSet<String>,
    pub(super) ips: BTreeSet<IpAddr>,
}

impl Names {
    fn add(&mut self, text: &str) {
        match text.parse() {
            Ok(ip) => self.ips.insert(ip),
            Err(_) => self.dns.insert(text.to_owned()),
        };
    }

    /// The names and addresses of a Node object.
    pub(crate) fn of_node(node: &NodeDetails) -> Self {
        const KINDS: [&str; 5] = ["Hostname", "InternalDNS", "ExternalDNS", "InternalIP", "ExternalIP"];
        let mut names = Self::default();
        for one in &node.status.addresses {
            if KINDS.contains(&&*one.kind) && !one.address.is_empty() {
                names.add(&one.address);
            }
        }
        names
    }

    /// A name or address in `other` that is missing here.
    fn lacks(&self, other: &Self) -> Option<String> {
        let ip = other.ips.difference(&self.ips).next().map(ToString::to_string);
        ip.or_else(|| other.dns.difference(&self.dns).next().cloned())
    }
}

/// Contents of a certificate request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Template {
    pub(super) common_name: String,
    pub(super) organization: &'static str,
    pub(super) names: Names,
    pub(super) signer: &'static str,
    pub(super) usage: &'static str,
}

impl Template {
    /// The certificate of that kind for a node; only a serving certificate has `names`.
    pub(crate) fn new(kind: Kind, node: &str, names: Names) -> Self {
        let agent = format!("system:node:{node}");
        let (common_name, organization, names, signer, usage) = match kind {
            Kind::Client => (agent, "system:nodes", Names::default(), signers::KUBELET_CLIENT, "client auth"),
            Kind::Serving => (agent, "system:nodes", names, signers::KUBELET_SERVING, "server auth"),
            Kind::Dns => {
                (format!("skep:dns:{node}"), "skep:dns", Names::default(), signers::CLIENT, "client auth")
            }
        };
        Self { common_name, organization, names, signer, usage }
    }
}

/// The fields of a certificate that matter here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Certificate {
    pub(super) common_name: String,
    pub(super) names: Names,
    pub(super) starts: i64,
    pub(super) expires: i64,
    pub(super) public_key: Vec<u8>,
    /// A byte that differs between certificates, for jitter.
    pub(super) salt: u8,
    pub(super) der: Vec<u8>,
}

impl Certificate {
    /// Reads the first certificate of a chain in PEM.
    pub(crate) fn from_pem(pem: &[u8]) -> Result<Self, String> {
        let der = CertificateDer::from_pem_slice(pem).map_err(|e| e.to_string())?;
        let (_, it) = x509_parser::parse_x509_certificate(&der).map_err(|e| e.to_string())?;
        let mut names = Names::default();
        let listed = it.subject_alternative_name().ok().flatten();
        for name in listed.iter().flat_map(|extension| &extension.value.general_names) {
            match name {
                GeneralName::DNSName(text) => names.add(text),
                GeneralName::IPAddress(bytes) => {
                    let four = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
                    names.ips.extend(four.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)));
                }
                _ => {}
            }
        }
        let common_name = it.subject().iter_common_name().find_map(|name| name.as_str().ok());
        Ok(Self {
            common_name: common_name.unwrap_or_default().to_owned(),
            names,
            starts: it.validity().not_before.timestamp(),
            expires: it.validity().not_after.timestamp(),
            public_key: it.public_key().subject_public_key.data.to_vec(),
            salt: der.last().copied().unwrap_or_default(),
            der: der.to_vec(),
        })
    }

    /// Time of expiry.
    pub(crate) fn end(&self) -> Timestamp {
        Timestamp::from_second(self.expires).unwrap_or(Timestamp::MAX)
    }

    /// Whether it is valid at a time.
    pub(crate) fn is_valid(&self, now: Timestamp) -> bool {
        (self.starts..=self.expires).contains(&now.as_second())
    }

    /// Time of renewal: at two thirds of the lifetime, minus a jitter of up to a tenth of that, so that nodes
    /// which joined together do not renew together.
    pub(crate) fn renewal(&self) -> Timestamp {
        let third = (self.expires - self.starts).max(0) / 3;
        let early = third / 5 * i64::from(self.salt) / 255;
        Timestamp::from_second(self.starts + 2 * third - early).unwrap_or(Timestamp::MAX)
    }
}

/// What to do with a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// It is valid and not due for renewal.
    Keep,
    /// Request a new one, for this reason.
    Renew(String),
    /// It belongs to another identity, so the agent does not manage it.
    Foreign(String),
}

/// Decides what to do with the certificate in a file, if there is one.
pub(crate) fn decide(found: Option<&Certificate>, template: &Template, now: Timestamp) -> Decision {
    let Some(found) = found else { return Decision::Renew("there is no certificate yet".to_owned()) };
    if found.common_name != template.common_name {
        return Decision::Foreign(found.common_name.clone());
    }
    if let Some(name) = found.names.lacks(&template.names) {
        return Decision::Renew(format!(
            "the current certificate is not valid for the node's address {name}"
        ));
    }
    // `Certificates::lost` handles the agent's client certificate, because the server's clock may be the wrong one.
    if now.as_second() < found.starts && template.signer != signers::KUBELET_CLIENT {
        return Decision::Renew("the current certificate is not valid yet".to_owned());
    }
    if now >= found.renewal() {
        return Decision::Renew(format!("the current certificate expires at {}", found.end()));
    }
    Decision::Keep
}

/// Delays between failed requests for a certificate that is needed now.
pub(crate) const URGENT_RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(32));
/// Delays between failed renewals of a certificate that still works. Each attempt can leave a CertificateSigningRequest behind.
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(600));

/// The delays between failed attempts to replace the certificate in a file, if there is one.
pub(crate) fn retry(found: Option<&Certificate>, template: &Template, now: Timestamp) -> Backoff {
    let works = found.is_some_and(|it| it.is_valid(now) && it.names.lacks(&template.names).is_none());
    if works { RETRY } else { URGENT_RETRY }
}

/// Time until a certificate expires.
pub(crate) fn remaining(expires: i64, now: Timestamp) -> SignedDuration {
    SignedDuration::from_secs(expires.saturating_sub(now.as_second()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_views::FromTree as _;

    const DAY: i64 = 86_400;

    fn at(day: i64) -> Timestamp {
        Timestamp::from_second(day * DAY).unwrap()
    }

    /// One that lasts for ninety days from the epoch.
    fn certificate(salt: u8) -> Certificate {
        let mut names = Names::default();
        names.add("n1");
        names.add("10.0.0.1");
        let common_name = "system:node:n1".to_owned();
        Certificate {
            common_name,
            names,
            starts: 0,
            expires: 90 * DAY,
            public_key: Vec::new(),
            salt,
            der: Vec::new(),
        }
    }

    #[test]
    fn renewal_at_two_thirds_of_the_lifetime_with_jitter() {
        assert_eq!(certificate(0).renewal(), at(60));
        assert_eq!(certificate(255).renewal(), at(54));
        assert!((at(54)..at(60)).contains(&certificate(100).renewal()));
        let template = Template::new(Kind::Client, "n1", Names::default());
        assert_eq!(decide(Some(&certificate(0)), &template, at(59)), Decision::Keep);
        assert!(matches!(decide(Some(&certificate(0)), &template, at(60)), Decision::Renew(_)));
        assert!(matches!(decide(None, &template, at(0)), Decision::Renew(_)));
        assert_eq!(decide(Some(&certificate(0)), &template, at(-1)), Decision::Keep);
        let serving = Template::new(Kind::Serving, "n1", Names::default());
        assert!(matches!(decide(Some(&certificate(0)), &serving, at(-1)), Decision::Renew(_)));
    }

    #[test]
    fn certificate_of_another_identity_is_not_renewed() {
        let mut other = certificate(0);
        other.common_name = "kubernetes-admin".into();
        let template = Template::new(Kind::Client, "n1", Names::default());
        assert_eq!(decide(Some(&other), &template, at(100)), Decision::Foreign("kubernetes-admin".into()));
    }

    #[test]
    fn changed_node_address_renews_the_serving_certificate() {
        let node = |ip: &str| {
            Names::of_node(&NodeDetails::from_tree(&json!({"status": {"addresses": [
                {"type": "InternalIP", "address": ip}, {"type": "Hostname", "address": "n1"}]}})))
        };
        let verdict =
            |names: Names| decide(Some(&certificate(0)), &Template::new(Kind::Serving, "n1", names), at(1));
        assert_eq!(verdict(node("10.0.0.1")), Decision::Keep);
        let Decision::Renew(why) = verdict(node("10.0.0.2")) else { panic!("kept") };
        assert!(why.contains("10.0.0.2"), "{why}");
        assert_eq!(Names::of_node(&NodeDetails::default()), Names::default());
    }

    #[test]
    fn backoff_is_at_most_ten_minutes_and_shorter_without_a_working_certificate() {
        let waits = |found: Option<&Certificate>, address: &str, day| {
            let mut names = Names::default();
            names.add(address);
            let backoff = retry(found, &Template::new(Kind::Serving, "n1", names), at(day));
            [0, 1, 2, 8, 9, 1000].map(|failures| backoff.delay(failures).as_secs())
        };
        let own = certificate(0);
        assert_eq!(waits(Some(&own), "10.0.0.1", 70), [2, 4, 8, 512, 600, 600]);
        for (found, address, day) in [
            (None, "10.0.0.1", 70),
            (Some(&own), "10.0.0.2", 70),
            (Some(&own), "10.0.0.1", 91),
            (Some(&own), "10.0.0.1", -1),
        ] {
            assert_eq!(waits(found, address, day), [2, 4, 8, 32, 32, 32], "{address} on day {day}");
        }
    }
}
