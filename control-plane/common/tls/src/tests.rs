//! Certificates as `openssl` makes them, and handshakes with its client and its server.

use super::*;
use rustls::CertificateError;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::time::Duration;

const CA: &str = "basicConstraints=critical,CA:TRUE";
const NAME: &str = "subjectAltName=DNS:hook.d.svc";
const P256: &str = "ec -pkeyopt ec_paramgen_curve:P-256";
const P384: &str = "ec -pkeyopt ec_paramgen_curve:P-384";
const P521: &str = "ec -pkeyopt ec_paramgen_curve:P-521";

/// A folder with certificates and keys.
struct Pki(tempfile::TempDir);

impl Pki {
    fn new() -> Self {
        Pki(tempfile::tempdir().unwrap())
    }

    fn openssl(&self, line: &str) -> Command {
        let mut openssl = Command::new("openssl");
        openssl.current_dir(self.0.path()).args(line.split(' '));
        openssl
    }

    fn run(&self, line: &str) {
        let output = self.openssl(line).output().unwrap();
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// Makes a certificate that `issuer` signs, which may be itself. Without extensions it has version 1.
    fn issue(&self, name: &str, issuer: &str, (key, hash): (&str, &str), extensions: &[&str]) {
        self.run(&format!("req -new -nodes -newkey {key} -subj /CN={name} -keyout {name}.key -out request"));
        std::fs::write(self.0.path().join("extensions"), extensions.join("\n")).unwrap();
        let signer = if name == issuer {
            format!("-key {name}.key")
        } else {
            format!("-CA {issuer}.crt -CAkey {issuer}.key")
        };
        let extensions = if extensions.is_empty() { "" } else { " -extfile extensions" };
        self.run(&format!("x509 -req -in request -days 2 -{hash} {signer} -out {name}.crt{extensions}"));
    }

    fn plain(&self, name: &str, issuer: &str, extensions: &[&str]) {
        self.issue(name, issuer, (P256, "sha256"), extensions);
    }

    fn pem(&self, name: &str) -> Vec<u8> {
        std::fs::read(self.0.path().join(name)).unwrap()
    }

    fn der(&self, name: &str) -> CertificateDer<'static> {
        CertificateDer::from_pem_slice(&self.pem(&format!("{name}.crt"))).unwrap()
    }

    fn root(&self) -> Authorities {
        Authorities::from_pem(&self.pem("root.crt")).unwrap()
    }

    /// How a chain is judged in `days` days: as that of a client, and as that of the server `hook.d.svc`.
    fn verify(&self, chain: &[&str], days: i64) -> [Result<(), rustls::Error>; 2] {
        let chain: Vec<_> = chain.iter().map(|name| self.der(name)).collect();
        let now = UnixTime::since_unix_epoch(Duration::from_secs(
            UnixTime::now().as_secs().strict_add_signed(days * 86_400),
        ));
        let name = ServerName::try_from("hook.d.svc").unwrap();
        [
            self.root().of_clients().unwrap().verify_client_cert(&chain[0], &chain[1..], now).map(drop),
            self.root().verify_server_cert(&chain[0], &chain[1..], &name, &[], now).map(drop),
        ]
    }

    fn accepts(&self, chain: &[&str]) -> [bool; 2] {
        self.verify(chain, 0).map(|verified| verified.is_ok())
    }

    /// Whether a verifying client and an unverifying one can download a file from a server with these options.
    fn downloads(&self, options: &str) -> [bool; 2] {
        let file: Vec<u8> = (0..40_000_u32).map(|index| index as u8).collect();
        std::fs::write(self.0.path().join("file"), &file).unwrap();
        let line =
            format!("s_server -accept 127.0.0.1:0 -naccept 2 -WWW -cert root.crt -key root.key {options}");
        let mut server = self.openssl(&line).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let mut lines = BufReader::new(server.stdout.take().unwrap()).lines();
        let address = lines.find_map(|line| Some(line.ok()?.strip_prefix("ACCEPT ")?.to_owned())).unwrap();
        let verifying = Arc::new(client(self.root()).unwrap().with_no_client_auth());
        let downloads = [verifying, unverified().unwrap()].map(|config| {
            let client = rustls::ClientConnection::new(config, "hook.d.svc".try_into().unwrap()).unwrap();
            let mut stream = rustls::StreamOwned::new(client, TcpStream::connect(&address).unwrap());
            let mut answer = Vec::new();
            let _ = stream
                .write_all(b"GET /file HTTP/1.0\r\n\r\n")
                .and_then(|()| stream.read_to_end(&mut answer));
            answer.ends_with(&file)
        });
        server.wait().unwrap();
        downloads
    }
}

#[test]
fn every_curve_signs_with_every_hash() {
    for key in [P256, P384, P521, "rsa:2048"] {
        let (pki, stranger) = (Pki::new(), Pki::new());
        pki.issue("root", "root", (key, "sha256"), &[CA]);
        stranger.issue("root", "root", (key, "sha256"), &[CA]);
        for (hash, extensions) in [("sha256", &[NAME][..]), ("sha384", &[NAME, CA]), ("sha512", &[NAME])] {
            pki.issue("own", "root", (P256, hash), extensions);
            assert_eq!(pki.accepts(&["own"]), [true; 2], "{key} {hash}");
            std::fs::write(stranger.0.path().join("own.crt"), pki.pem("own.crt")).unwrap();
            assert_eq!(stranger.accepts(&["own"]), [false; 2], "{key} {hash}");
        }
        pki.issue("own", "root", (P256, "sha1"), &[NAME, CA]);
        assert_eq!(pki.accepts(&["own"]), [false; 2], "{key}");
    }
}

#[test]
fn the_form_of_a_certificate_does_not_matter_but_its_restrictions_do() {
    let pki = Pki::new();
    pki.plain("root", "root", &[CA, NAME]);
    assert_eq!(pki.accepts(&["root"]), [true; 2]);
    for (extensions, accepted) in [
        (&[][..], [true, false]),
        (&[CA, NAME], [true, true]),
        (&[CA, "subjectAltName=DNS:other.d.svc"], [true, false]),
        (&[CA, NAME, "extendedKeyUsage=clientAuth"], [true, false]),
        (&[CA, NAME, "extendedKeyUsage=serverAuth"], [false, true]),
        (&[CA, NAME, "1.2.3.4=critical,ASN1:NULL"], [false, false]),
    ] {
        pki.plain("own", "root", extensions);
        assert_eq!(pki.accepts(&["own"]), accepted, "{extensions:?}");
    }
    pki.plain("own", "root", &[CA, NAME]);
    for (days, why) in [(3, CertificateError::Expired), (-1, CertificateError::NotValidYet)] {
        for name in ["own", "root"] {
            assert_eq!(pki.verify(&[name], days), [Err(why.clone().into()), Err(why.clone().into())]);
        }
    }
}

#[test]
fn only_a_ca_without_restrictions_passes_trust_on() {
    let pki = Pki::new();
    pki.plain("root", "root", &[CA]);
    for (extensions, accepted) in [
        (&[CA][..], true),
        (&[], false),
        (&[NAME], false),
        (&["basicConstraints=CA:FALSE"], false),
        (&[CA, "keyUsage=digitalSignature"], false),
        (&[CA, "extendedKeyUsage=codeSigning"], false),
        (&[CA, "nameConstraints=permitted;DNS:example.com"], false),
    ] {
        pki.plain("middle", "root", extensions);
        pki.plain("own", "middle", &[CA, NAME]);
        assert_eq!(pki.accepts(&["own", "middle"]), [accepted; 2], "{extensions:?}");
        assert_eq!(pki.accepts(&["own"]), [false; 2]);
    }
    // A CA of the same name with another key, one that has signed itself, and a root that allows none below it.
    pki.plain("middle", "root", &[CA]);
    assert_eq!(pki.accepts(&["own", "middle"]), [false; 2]);
    pki.plain("middle", "middle", &[CA]);
    pki.plain("own", "middle", &[CA, NAME]);
    assert_eq!(pki.accepts(&["own", "middle"]), [false; 2]);
    pki.plain("root", "root", &["basicConstraints=CA:TRUE,pathlen:0"]);
    pki.plain("middle", "root", &[CA]);
    pki.plain("own", "middle", &[CA, NAME]);
    assert_eq!(pki.accepts(&["own", "middle"]), [false; 2]);
}

#[test]
fn damaged_certificates_of_a_bundle_are_skipped() {
    let pki = Pki::new();
    pki.plain("root", "root", &[CA]);
    let damaged = b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    assert!(Authorities::from_pem(damaged).is_err());
    assert!(Authorities::from_pem(b"text").unwrap().of_clients().is_err());
    assert!(
        Authorities::from_pem(&[damaged, &pki.pem("root.crt")[..]].concat()).unwrap().of_clients().is_ok()
    );
}

#[test]
fn clients_prove_their_keys_in_both_versions_of_tls() {
    let pki = Pki::new();
    pki.plain("root", "root", &[CA]);
    let key = rustls_pki_types::PrivateKeyDer::from_pem_slice(&pki.pem("root.key")).unwrap();
    let config = rustls::ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .unwrap();
    let config = config.with_client_cert_verifier(pki.root().of_clients().unwrap());
    let config = Arc::new(config.with_single_cert(vec![pki.der("root")], key).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    for key in [P256, P521, "rsa:2048", "ed25519"] {
        pki.issue("own", "root", (key, "sha256"), &[]);
        for version in ["tls1_2", "tls1_3"] {
            let line = format!(
                "s_client -connect {} -{version} -cert own.crt -key own.key",
                listener.local_addr().unwrap()
            );
            let mut client = pki.openssl(&line);
            let mut client =
                client.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
            let (mut stream, mut server) =
                (listener.accept().unwrap().0, rustls::ServerConnection::new(config.clone()).unwrap());
            server.complete_io(&mut stream).unwrap_or_else(|why| panic!("{key} {version}: {why}"));
            assert_eq!(server.peer_certificates(), Some(&[pki.der("own")][..]), "{key} {version}");
            drop(stream);
            client.wait().unwrap();
        }
    }
}

#[test]
fn tokens_are_verified_with_p521() {
    use p521::ecdsa::signature::Signer;
    let key = p521::ecdsa::SigningKey::from_slice(&[1; 66]).unwrap();
    let signed: p521::ecdsa::Signature = key.sign(b"token");
    let point = key.verifying_key().to_sec1_point(false);
    assert!(signature::is_es512(point.as_bytes(), b"token", &signed.to_bytes()));
    assert!(!signature::is_es512(point.as_bytes(), b"other", &signed.to_bytes()));
}

#[test]
fn all_clients_reach_servers_with_only_p521() {
    let pki = Pki::new();
    for key in [P521, "rsa:2048"] {
        pki.issue("root", "root", (key, "sha512"), &[CA, NAME]);
        for version in ["tls1_2", "tls1_3"] {
            assert_eq!(pki.downloads(&format!("-{version} -groups P-521")), [true; 2], "{key} {version}");
        }
    }
}

#[test]
fn only_clients_that_verify_nothing_accept_cbc() {
    let pki = Pki::new();
    for (key, signature) in [(P256, "ECDSA"), ("rsa:2048", "RSA")] {
        pki.issue("root", "root", (key, "sha256"), &[CA, NAME]);
        for (cipher, downloads) in [
            ("AES128-GCM-SHA256", [true, true]),
            ("AES128-SHA", [false, true]),
            ("AES256-SHA", [false, true]),
            // Go's client does not offer it either.
            ("AES128-SHA256", [false, false]),
        ] {
            let options = format!("-tls1_2 -cipher ECDHE-{signature}-{cipher}");
            assert_eq!(pki.downloads(&options), downloads, "{options}");
        }
    }
}
