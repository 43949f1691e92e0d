//! Certificates for connections between members, in the forms of both stores.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use rcgen::{BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};

/// The certificate of the CA.
const CA: &str = "ca.crt";
/// The certificate of all members, and its key.
const PEER: [&str; 2] = ["peer.crt", "peer.key"];

/// Writes a CA and one certificate for all members. It has the name by which Skep's members know each other, and the address by which
/// etcd's do.
pub(crate) fn write(dir: &Path) -> Result<()> {
    fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;
    let mut authority = CertificateParams::default();
    authority.distinguished_name.push(DnType::CommonName, "peers");
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority_key = KeyPair::generate()?;
    fs::write(dir.join(CA), authority.self_signed(&authority_key)?.pem())?;

    let mut peer = CertificateParams::new([skep_transport::SERVER_NAME.to_owned(), "127.0.0.1".to_owned()])?;
    peer.distinguished_name.push(DnType::CommonName, skep_transport::SERVER_NAME);
    peer.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
    let key = KeyPair::generate()?;
    let certificate = peer.signed_by(&key, &Issuer::new(authority, authority_key))?;
    fs::write(dir.join(PEER[0]), certificate.pem())?;
    fs::write(dir.join(PEER[1]), key.serialize_pem())?;
    Ok(())
}

/// Reads what [`write`] wrote.
pub(crate) fn read(dir: &Path) -> Result<skep_transport::Identity> {
    let text =
        |name: &str| fs::read_to_string(dir.join(name)).with_context(|| dir.join(name).display().to_string());
    Ok(skep_transport::Identity { cert_pem: text(PEER[0])?, key_pem: text(PEER[1])?, ca_pem: text(CA)? })
}
