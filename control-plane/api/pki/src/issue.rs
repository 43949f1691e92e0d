//! Issues certificates, and checks whether existing ones can still be used.

use super::PkiError;
use jiff::{SignedDuration, Timestamp};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType, SignatureAlgorithm, SigningKey,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use std::collections::BTreeSet;
use std::net::IpAddr;
use time::OffsetDateTime;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

const DAY: SignedDuration = SignedDuration::from_hours(24);
/// Lifetime of the CA, in days.
const CA_DAYS: i32 = 3650;
/// Lifetime of other certificates, in days.
const LEAF_DAYS: i32 = 365;
/// Allowed clock skew of clients.
const SKEW: SignedDuration = SignedDuration::from_mins(5);

/// The beginning of 2026, before this release. A clock that is earlier is wrong.
const EARLIEST: Timestamp = Timestamp::constant(1_767_225_600, 0);

/// A certificate and its private key, both in PEM.
#[derive(Clone, PartialEq, Eq)]
pub struct Identity {
    /// The certificate.
    pub cert_pem: String,
    /// The key, PKCS#8.
    pub key_pem: String,
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Identity(..)")
    }
}

impl From<Identity> for skep_client::Credentials {
    fn from(identity: Identity) -> Self {
        Self::Certificate { certificate: identity.cert_pem.into_bytes(), key: identity.key_pem.into_bytes() }
    }
}

/// Subject alternative names of a serving certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServingNames {
    dns: BTreeSet<String>,
    ips: BTreeSet<IpAddr>,
}

impl ServingNames {
    /// Adds a DNS name or an IP address.
    pub fn add(&mut self, name: &str) -> &mut Self {
        match name.parse() {
            Ok(ip) => self.add_ip(ip),
            Err(_) => {
                self.dns.insert(name.to_ascii_lowercase());
                self
            }
        }
    }

    /// Adds an address.
    pub fn add_ip(&mut self, ip: IpAddr) -> &mut Self {
        self.ips.insert(ip);
        self
    }

    /// All names and addresses.
    pub fn texts(&self) -> Vec<String> {
        self.dns.iter().cloned().chain(self.ips.iter().map(IpAddr::to_string)).collect()
    }
}

/// A CA that signs. Certificates are in PEM.
pub(crate) struct Authority {
    pub(crate) pem: String,
    pub(crate) key: KeyPair,
    /// Its cross-certificate from the CA before it, which follows each certificate that it issues; may be empty.
    pub(crate) cross: String,
    /// The CAs that are trusted for its purpose, the newest first: two during a rotation.
    pub(crate) trusted: String,
}

/// Purpose of a leaf certificate.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Client,
    Server,
    /// A client and server of its peers.
    Peer,
}

/// A leaf certificate to issue.
pub(crate) struct Request {
    common_name: String,
    organizations: Vec<String>,
    names: ServingNames,
    purpose: Purpose,
}

impl Request {
    pub(crate) fn client(user: &str, groups: &[String]) -> Result<Request, PkiError> {
        check("user name", user)?;
        for group in groups {
            check("group", group)?;
        }
        if let Some(group) = groups.get(MAX_GROUPS) {
            let why = "a certificate holds at most 28 groups";
            return Err(PkiError::InvalidName { what: "group", text: group.clone(), why });
        }
        let (common_name, organizations) = (user.to_owned(), groups.to_vec());
        Ok(Request { common_name, organizations, names: ServingNames::default(), purpose: Purpose::Client })
    }

    pub(crate) fn serving(common_name: &str, names: &ServingNames) -> Result<Request, PkiError> {
        check("common name", common_name)?;
        let (common_name, names) = (common_name.to_owned(), names.clone());
        Ok(Request { common_name, organizations: Vec::new(), names, purpose: Purpose::Server })
    }

    pub(crate) fn peer(name: &str) -> Result<Request, PkiError> {
        let mut names = ServingNames::default();
        names.add(name);
        Ok(Request { purpose: Purpose::Peer, ..Request::serving(name, &names)? })
    }
}

fn check(what: &'static str, text: &str) -> Result<(), PkiError> {
    if text.is_empty() || text.len() > 256 || text.chars().any(char::is_control) {
        let why = "expected 1 to 256 bytes without control characters";
        return Err(PkiError::InvalidName { what, text: text.to_owned(), why });
    }
    Ok(())
}

fn instant(at: Timestamp) -> OffsetDateTime {
    OffsetDateTime::from_unix_timestamp(at.as_second()).unwrap_or(OffsetDateTime::UNIX_EPOCH)
}

/// Makes a certificate valid from `first` until `days` after `last`.
fn set_validity(params: &mut CertificateParams, (first, last): (Timestamp, Timestamp), days: i32) {
    params.not_before = instant(first.saturating_sub(SKEW).unwrap_or(first));
    params.not_after = instant(last.saturating_add(DAY * days).unwrap_or(last));
}

pub(crate) fn ca_params(name: &str, now: Timestamp) -> Result<CertificateParams, PkiError> {
    let mut params = CertificateParams::new(Vec::<String>::new())?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages =
        vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::CrlSign];
    // A CA is not renewed, so it must also be valid when a wrong clock has been corrected.
    set_validity(&mut params, (now.min(EARLIEST), now.max(EARLIEST)), CA_DAYS);
    Ok(params)
}

pub(crate) fn issue_leaf(
    authority: &Authority,
    request: &Request,
    now: Timestamp,
) -> Result<Identity, PkiError> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let mut params = CertificateParams::new(Vec::<String>::new())?;
    params.distinguished_name = DistinguishedName::new();
    for (i, group) in request.organizations.iter().enumerate() {
        params.distinguished_name.push(placeholder(i), group.as_str());
    }
    params.distinguished_name.push(DnType::CommonName, request.common_name.as_str());
    params.subject_alt_names.extend(request.names.ips.iter().map(|ip| SanType::IpAddress(*ip)));
    for name in &request.names.dns {
        let text = name.as_str().try_into();
        let text = text.map_err(|_| PkiError::InvalidName {
            what: "DNS name",
            text: name.clone(),
            why: "expected ASCII characters",
        })?;
        params.subject_alt_names.push(SanType::DnsName(text));
    }
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = request.purpose.extended();
    params.use_authority_key_identifier_extension = true;
    set_validity(&mut params, (now, now), LEAF_DAYS);
    let ca = Issuer::from_ca_cert_pem(&authority.pem, ManyOrganizations(&authority.key))?;
    let der = organizations(params.signed_by(&key, &ca)?.der().to_vec());
    Ok(Identity { cert_pem: pem(&der) + &authority.cross, key_pem: key.serialize_pem() })
}

/// Signs certificates with several organizations, one per group of a user. rcgen supports only one value per attribute type, so
/// groups are added under unassigned types of the same encoded length (from 2.5.4.100 on), which are replaced by 2.5.4.10
/// (organizationName) before signing and in the signed certificate.
struct ManyOrganizations<'a>(&'a KeyPair);

const FIRST_PLACEHOLDER: u8 = 100;
const MAX_GROUPS: usize = 28;

fn placeholder(i: usize) -> DnType {
    DnType::CustomDnType(vec![2, 5, 4, u64::from(FIRST_PLACEHOLDER) + i as u64])
}

/// Encoded object identifier 2.5.4.x without x. Names contain no control characters, so this cannot occur inside a name.
const ATTRIBUTE_TYPE: &[u8] = &[0x06, 0x03, 0x55, 0x04];

fn organizations(mut der: Vec<u8>) -> Vec<u8> {
    const ORGANIZATION: u8 = 10;
    let ends: Vec<usize> = der
        .windows(ATTRIBUTE_TYPE.len() + 2)
        .enumerate()
        // 0x0c: a UTF8String follows, as rcgen writes names.
        .filter(|(_, w)| {
            w.starts_with(ATTRIBUTE_TYPE) && (FIRST_PLACEHOLDER..128).contains(&w[4]) && w[5] == 0x0c
        })
        .map(|(at, _)| at + ATTRIBUTE_TYPE.len())
        .collect();
    for at in ends {
        der[at] = ORGANIZATION;
    }
    der
}

impl PublicKeyData for ManyOrganizations<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0.der_bytes()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        PublicKeyData::algorithm(self.0)
    }
}

impl SigningKey for ManyOrganizations<'_> {
    fn sign(&self, msg: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.0.sign(&organizations(msg.to_vec()))
    }
}

pub(crate) fn pem(der: &[u8]) -> String {
    skep_tls::pem_block("CERTIFICATE", der)
}

/// Validity period of a certificate, in Unix time.
pub(crate) fn validity(pem: &str) -> Option<(i64, i64)> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
    let (_, certificate) = x509_parser::parse_x509_certificate(&der).ok()?;
    let validity = certificate.validity();
    Some((validity.not_before.timestamp(), validity.not_after.timestamp()))
}

/// Whether an existing certificate has the requested subject and names, matches its key and the CA, is valid already, and is not due for renewal.
pub(crate) fn is_current(found: &Identity, request: &Request, ca_pem: &str, now: Timestamp) -> bool {
    matches_request(found, request, ca_pem, now).unwrap_or(false)
}

fn matches_request(found: &Identity, request: &Request, ca_pem: &str, now: Timestamp) -> Option<bool> {
    let der = CertificateDer::from_pem_slice(found.cert_pem.as_bytes()).ok()?;
    let (_, cert) = x509_parser::parse_x509_certificate(&der).ok()?;
    let ca_der = CertificateDer::from_pem_slice(ca_pem.as_bytes()).ok()?;
    let (_, ca) = x509_parser::parse_x509_certificate(&ca_der).ok()?;
    let key = PrivateKeyDer::from_pem_slice(found.key_pem.as_bytes()).ok()?;
    let key = rustls::crypto::ring::sign::any_supported_type(&key).ok()?;
    let mut names = ServingNames::default();
    if let Ok(Some(extension)) = cert.subject_alternative_name() {
        for name in &extension.value.general_names {
            match name {
                GeneralName::DNSName(text) => names.add(text),
                GeneralName::IPAddress([a, b, c, d]) => names.add_ip(IpAddr::from([*a, *b, *c, *d])),
                GeneralName::IPAddress(bytes) => names.add_ip(<[u8; 16]>::try_from(*bytes).ok()?.into()),
                _ => return None,
            };
        }
    }
    // The clock was ahead when it was issued. Before the beginning of the CA, the clock is behind now instead.
    let begins = |certificate: &X509Certificate<'_>| certificate.validity().not_before.timestamp();
    let is_early = (begins(&ca)..begins(&cert)).contains(&now.as_second());
    let subject = crate::certificate_user(&der)?;
    let expected: Vec<&str> = request.organizations.iter().map(String::as_str).collect();
    Some(
        subject.name == request.common_name
            && subject.groups == skep_registry::request::UserInfo::new("", &expected).groups
            && now < due(found)
            && !is_early
            && names == request.names
            && key.public_key().is_some_and(|public| public[..] == *cert.public_key().raw)
            && cert.verify_signature(Some(ca.public_key())).is_ok(),
    )
}

/// Whether a certificate belongs to a key.
pub(crate) fn matches_key(cert_pem: &str, key: &KeyPair) -> bool {
    let Ok(der) = CertificateDer::from_pem_slice(cert_pem.as_bytes()) else { return false };
    x509_parser::parse_x509_certificate(&der)
        .is_ok_and(|(_, cert)| cert.public_key().subject_public_key.data.as_ref() == key.public_key_raw())
}

/// Renewal time of a certificate; in the past if it cannot be parsed.
pub(crate) fn due(identity: &Identity) -> Timestamp {
    let seconds = validity(&identity.cert_pem).map_or(0, |(from, until)| renewal_time(from, until));
    Timestamp::from_second(seconds).unwrap_or_default()
}

/// Renewal time of a certificate with this validity period: two thirds of its lifetime.
pub(crate) fn renewal_time(not_before: i64, not_after: i64) -> i64 {
    not_before + (not_after - not_before) / 3 * 2
}
