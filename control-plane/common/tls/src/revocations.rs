//! Revoked certificates.

use crate::pair::unmarked;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer};
use std::collections::HashSet;

/// The issuers and serial numbers in some revocation lists. Signatures and dates are not checked: the lists come from whoever names the CAs.
#[derive(Debug)]
pub struct Revocations(HashSet<(Vec<u8>, Vec<u8>)>);

impl Revocations {
    /// The lists in a PEM text, which may be empty. None if it has something else, or a damaged one.
    pub fn from_pem(pem: &[u8]) -> Option<Self> {
        let lists = CertificateRevocationListDer::pem_slice_iter(unmarked(pem))
            .collect::<Result<Vec<_>, _>>()
            .ok()?;
        let mut revoked = HashSet::new();
        for der in &lists {
            let (_, list) = x509_parser::parse_x509_crl(der).ok()?;
            let serials = list.iter_revoked_certificates().map(|one| one.raw_serial().to_vec());
            revoked.extend(serials.map(|serial| (list.issuer().as_raw().to_vec(), serial)));
        }
        (!lists.is_empty() || pem.trim_ascii().is_empty()).then_some(Revocations(revoked))
    }

    /// Whether a certificate is revoked.
    pub fn include(&self, certificate: &CertificateDer<'_>) -> bool {
        let parsed = x509_parser::parse_x509_certificate(certificate);
        parsed.is_ok_and(|(_, one)| {
            self.0.contains(&(one.issuer().as_raw().to_vec(), one.raw_serial().to_vec()))
        })
    }
}
