//! Certificates and keys in PEM. Pure: no clock or I/O.

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::{Error, PemObject};
pub(crate) use skep_tls::pem_block as block;

/// A block for each certificate.
pub fn encode(certificates: &[CertificateDer<'_>]) -> String {
    certificates.iter().map(|der| block("CERTIFICATE", der)).collect()
}

/// The certificates in a text, without the headers of blocks and the text between blocks.
pub(crate) fn decode(text: &str) -> Result<Vec<CertificateDer<'static>>, Error> {
    let plain: String = text.split_inclusive('\n').filter(|line| !line.contains(':')).collect();
    CertificateDer::pem_slice_iter(plain.as_bytes()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_and_comments_are_dropped_and_a_damaged_block_is_an_error() {
        let certificates = [vec![1; 100], vec![2; 48]].map(CertificateDer::from);
        let plain = encode(&certificates);
        assert_eq!(plain.lines().map(str::len).max(), Some(64));
        let begin = "-----BEGIN CERTIFICATE-----\n";
        let annotated = plain.replace(begin, &format!("a comment\n{begin}Issuer: a\n\n"));
        assert_eq!(decode(&annotated).unwrap(), certificates);
        assert!(decode(&plain.replacen("AQEB", "A!EB", 1)).is_err());
    }
}
