//! When a certificate is replaced. Pure: no clock or I/O.

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use x509_parser::extensions::GeneralName;

/// The Unix time at two thirds of the life of a chain's first certificate. `None` if it is invalid or lacks one of the hosts.
///
/// A certificate with further names is kept: it may be needed again in a moment, and servers limit the number of orders.
pub fn renewal_time(chain: &[u8], hosts: &[String]) -> Option<i64> {
    let der = CertificateDer::from_pem_slice(chain).ok()?;
    let (_, certificate) = x509_parser::parse_x509_certificate(&der).ok()?;
    let names = &certificate.subject_alternative_name().ok()??.value.general_names;
    let validity = certificate.validity();
    let (start, end) = (validity.not_before.timestamp(), validity.not_after.timestamp());
    hosts.iter().all(|host| names.contains(&GeneralName::DNSName(host))).then(|| end - (end - start) / 3)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    #[test]
    fn a_certificate_is_renewed_at_two_thirds_of_its_life_or_for_a_new_host() {
        let hosts = ["a.example", "b.example", "c.example"].map(str::to_owned);
        let mut params = CertificateParams::new(&hosts[..2]).unwrap();
        (params.not_before, params.not_after) = (date_time_ymd(1970, 1, 1), date_time_ymd(1970, 1, 4));
        let chain = params.self_signed(&KeyPair::generate().unwrap()).unwrap().pem();
        let times = [1, 2, 3].map(|count| renewal_time(chain.as_bytes(), &hosts[..count]));
        assert_eq!(times, [Some(2 * 86_400), Some(2 * 86_400), None]);
        assert_eq!(renewal_time(&chain.as_bytes()[..200], &hosts[..1]), None);
    }
}
