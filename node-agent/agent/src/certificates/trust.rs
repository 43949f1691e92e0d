//! Changes of the CAs that a node trusts. Pure: no clock or I/O.

use rustls_pki_types::{CertificateDer, pem::PemObject};
use skep_pods_volumes::pem::encode;
use x509_parser::parse_x509_certificate;

type Der = CertificateDer<'static>;

/// The first certificate in a text.
pub(super) fn parse(pem: &str) -> Result<Der, String> {
    Der::from_pem_slice(pem.as_bytes())
        .map_err(|why| format!("the request has an invalid certificate: {why}"))
}

fn all(pem: &[u8]) -> Vec<Der> {
    Der::pem_slice_iter(pem).flatten().collect()
}

/// Whether a text consists of certificates.
pub(super) fn is_intact(pem: &[u8]) -> bool {
    let is_certificate = |der: Result<Der, _>| der.is_ok_and(|der| parse_x509_certificate(&der).is_ok());
    !all(pem).is_empty() && Der::pem_slice_iter(pem).all(is_certificate)
}

/// Whether a CA has signed a certificate.
pub(super) fn has_issued(ca: &[u8], certificate: &[u8]) -> bool {
    match (parse_x509_certificate(ca), parse_x509_certificate(certificate)) {
        (Ok((_, ca)), Ok((_, certificate))) => certificate.verify_signature(Some(ca.public_key())).is_ok(),
        _ => false,
    }
}

/// Checks that a CA is one of `trusted`, or that one of these has certified its key as that of a CA, in `cross`.
pub(super) fn check_successor(trusted: &[u8], ca: &Der, cross: &Der) -> Result<(), String> {
    let certifies = match (parse_x509_certificate(ca), parse_x509_certificate(cross)) {
        (Ok((_, ca)), Ok((_, cross))) => cross.is_ca() && cross.public_key().raw == ca.public_key().raw,
        _ => false,
    };
    if all(trusted).iter().any(|known| known == ca || (certifies && has_issued(known, cross))) {
        return Ok(());
    }
    Err("no CA that this node trusts has certified the new CA".to_owned())
}

/// The CAs with one more in front; `None` if they have it.
pub(super) fn with(trusted: &[u8], ca: &Der) -> Option<String> {
    let known = all(trusted);
    (!known.contains(ca)).then(|| encode(std::slice::from_ref(ca)) + &encode(&known))
}

/// The CAs without one; `None` if they lack it.
pub(super) fn without(trusted: &[u8], ca: &Der) -> Option<String> {
    let (gone, kept): (Vec<Der>, Vec<Der>) = all(trusted).into_iter().partition(|known| known == ca);
    (!gone.is_empty()).then(|| encode(&kept))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};

    fn certificate(key: &KeyPair, signer: &KeyPair, is_ca: bool) -> Der {
        let mut params = CertificateParams::default();
        if is_ca {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        params.signed_by(key, &Issuer::new(CertificateParams::default(), signer)).unwrap().der().clone()
    }

    #[test]
    fn only_a_trusted_ca_can_name_its_successor() {
        let [old, new, other] = [(); 3].map(|()| KeyPair::generate().unwrap());
        let (trusted, ca) = (encode(&[certificate(&old, &old, true)]), certificate(&new, &new, true));
        for (what, cross, expected) in [
            ("a cross-certificate", certificate(&new, &old, true), true),
            ("a client's certificate", certificate(&new, &old, false), false),
            ("one for another key", certificate(&other, &old, true), false),
            ("one of another CA", certificate(&new, &other, true), false),
            ("its own", ca.clone(), false),
        ] {
            assert_eq!(check_successor(trusted.as_bytes(), &ca, &cross).is_ok(), expected, "{what}");
        }
    }

    #[test]
    fn other_cas_stay_and_a_repeated_change_does_nothing() {
        let [old, new, own] =
            [(); 3].map(|()| KeyPair::generate().unwrap()).map(|key| certificate(&key, &key, true));
        let both = with(encode(&[old.clone(), own.clone()]).as_bytes(), &new).unwrap();
        assert_eq!(with(both.as_bytes(), &new), None);
        let left = without(both.as_bytes(), &old).unwrap();
        assert_eq!(without(left.as_bytes(), &old), None);
        assert_eq!(all(left.as_bytes()), [new, own]);
    }
}
