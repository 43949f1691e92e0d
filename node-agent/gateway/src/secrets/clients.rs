//! The certificates of clients of Ingresses, and the CAs that judge them.

use base64::Engine as _;
use rustls::DistinguishedName;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use skep_tls::{Authorities, Revocations};
use std::cell::RefCell;
use std::fmt::Write as _;
use std::sync::Arc;
use x509_parser::objects::{oid_registry, oid2abbrev};
use x509_parser::x509::X509Name;

/// The content of a Secret with `ca.crt`.
pub(crate) struct ClientAuthority {
    /// The CAs, which may also judge servers.
    pub(super) pem: String,
    verifier: Arc<dyn ClientCertVerifier>,
    revocations: Revocations,
}

impl ClientAuthority {
    pub(super) fn new(certificates: &str, revocations: &str) -> Option<Self> {
        let verifier = Authorities::from_pem(certificates.as_bytes()).ok()?.of_clients().ok()?;
        Some(ClientAuthority {
            pem: certificates.to_owned(),
            verifier,
            revocations: Revocations::from_pem(revocations.as_bytes())?,
        })
    }

    /// The names by which a browser chooses a certificate.
    pub(super) fn subjects(&self) -> &[DistinguishedName] {
        self.verifier.root_hint_subjects()
    }
}

/// A chain whose key the client has. It is not verified yet.
pub(crate) struct ClientChain {
    chain: Vec<CertificateDer<'static>>,
    pub(crate) subject: String,
    pub(crate) issuer: String,
    /// The first certificate in PEM, percent-encoded.
    pub(crate) escaped: String,
    /// The last verdict, with what it depends on.
    verdict: RefCell<Option<(Arc<ClientAuthority>, u32, bool)>>,
}

/// A name in the form of RFC 2253, as OpenSSL writes it.
fn distinguished(name: &X509Name<'_>) -> String {
    let mut text = String::new();
    for part in name.iter_rdn().collect::<Vec<_>>().into_iter().rev() {
        for (at, attribute) in part.iter().enumerate() {
            let separator = if text.is_empty() {
                ""
            } else if at == 0 {
                ","
            } else {
                "+"
            };
            let kind = oid2abbrev(attribute.attr_type(), oid_registry());
            let kind = kind.map_or_else(
                |_| attribute.attr_type().to_id_string(),
                |kind| kind.replace("Email", "emailAddress"),
            );
            text.extend([separator, &kind, "="]);
            for byte in attribute.as_slice() {
                match byte {
                    b',' | b'+' | b'"' | b'\\' | b'<' | b'>' | b';' => text.extend(['\\', char::from(*byte)]),
                    // An expression for `CN=a` must not match within a value.
                    b'=' | ..b' ' | 0x7f.. => _ = write!(text, "\\{byte:02X}"),
                    _ => text.push(char::from(*byte)),
                }
            }
        }
    }
    text
}

impl ClientChain {
    pub(crate) fn new(chain: &[CertificateDer<'static>]) -> Option<Self> {
        let own = chain.first()?;
        let names = x509_parser::parse_x509_certificate(own)
            .map(|(_, parsed)| [parsed.subject(), parsed.issuer()].map(distinguished));
        let [subject, issuer] = names.unwrap_or_default();
        let encoded = base64::engine::general_purpose::STANDARD.encode(own);
        let lines = encoded
            .as_bytes()
            .chunks(64)
            .flat_map(|line| form_urlencoded::byte_serialize(line).chain(["%0A"]));
        let escaped = format!(
            "-----BEGIN%20CERTIFICATE-----%0A{}-----END%20CERTIFICATE-----%0A",
            lines.collect::<String>()
        );
        Some(ClientChain { chain: chain.to_vec(), subject, issuer, escaped, verdict: RefCell::default() })
    }

    /// Whether the chain leads to one of some CAs within `depth` intermediate certificates, none of which is revoked.
    pub(crate) fn is_valid(&self, authority: &Arc<ClientAuthority>, depth: u32) -> bool {
        let mut verdict = self.verdict.borrow_mut();
        verdict.take_if(|(judge, allowed, _)| !Arc::ptr_eq(judge, authority) || *allowed != depth);
        let verify = || {
            let chain = &self.chain[..self.chain.len().min(1 + depth as usize)];
            let is_issued =
                authority.verifier.verify_client_cert(&chain[0], &chain[1..], UnixTime::now()).is_ok();
            (
                authority.clone(),
                depth,
                is_issued && !chain.iter().any(|one| authority.revocations.include(one)),
            )
        };
        verdict.get_or_insert_with(verify).2
    }
}
