//! TLS with clients and with backends.

use super::*;
use rcgen::{CertificateParams, CertifiedIssuer, KeyPair};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::client::TlsStream;

pub(super) struct Authority(pub(super) CertifiedIssuer<'static, KeyPair>);

/// A certificate and its key, in PEM.
pub(super) struct Pair(pub(super) String, pub(super) String);

impl Authority {
    pub(super) fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        Authority(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    pub(super) fn issue(&self, name: &str) -> Pair {
        let (mut params, key) =
            (CertificateParams::new([name.to_owned()]).unwrap(), KeyPair::generate().unwrap());
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.subject_alt_names.push(rcgen::SanType::URI(format!("spiffe://{name}").try_into().unwrap()));
        Pair(params.signed_by(&key, &self.0).unwrap().pem(), key.serialize_pem())
    }

    /// A revocation list in PEM.
    pub(super) fn revoke(&self, pair: &Pair) -> String {
        let (chain, time) = (pair.der().0, rcgen::date_time_ymd(2020, 1, 1));
        let serial_number =
            x509_parser::parse_x509_certificate(&chain[0]).unwrap().1.raw_serial().to_vec().into();
        let revoked = rcgen::RevokedCertParams {
            serial_number,
            revocation_time: time,
            reason_code: None,
            invalidity_date: None,
        };
        let list = rcgen::CertificateRevocationListParams {
            this_update: time,
            next_update: rcgen::date_time_ymd(2021, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![revoked],
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        list.signed_by(&self.0).unwrap().pem().unwrap()
    }

    fn trusted(&self) -> skep_tls::Authorities {
        skep_tls::Authorities::from_pem(self.0.pem().as_bytes()).unwrap()
    }

    /// Connects to a server whose certificate this CA must have issued.
    pub(super) async fn connect(
        &self,
        gateway: &Gateway,
        name: &str,
        own: Option<&Pair>,
        protocol: &str,
    ) -> std::io::Result<TlsStream<TcpStream>> {
        let builder = skep_tls::client(self.trusted()).unwrap();
        let mut config = match own.map(Pair::der) {
            Some((chain, key)) => builder.with_client_auth_cert(chain, key).unwrap(),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![protocol.into()];
        tokio_rustls::TlsConnector::from(Arc::new(config))
            .connect(name.to_owned().try_into().unwrap(), gateway.connect().await)
            .await
    }

    pub(super) async fn get(&self, gateway: &Gateway, name: &str, own: Option<&Pair>) -> Answer {
        match self.connect(gateway, name, own, "http/1.1").await {
            Ok(mut stream) => exchange(&mut stream, &GET.replace("site", name)).await,
            Err(_) => Answer::default(),
        }
    }
}

impl Pair {
    fn der(&self) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
        (
            vec![CertificateDer::from_pem_slice(self.0.as_bytes()).unwrap()],
            PrivateKeyDer::from_pem_slice(self.1.as_bytes()).unwrap(),
        )
    }

    pub(super) fn store(&self, gateway: &Gateway, name: &str) {
        gateway.store(Kind::Secret, name, &[("tls.crt", &self.0), ("tls.key", &self.1)]);
    }

    fn acceptor(&self) -> tokio_rustls::TlsAcceptor {
        self.acceptor_for(None)
    }

    /// With a CA, clients need a certificate of it.
    pub(super) fn acceptor_for(&self, clients: Option<&Authority>) -> tokio_rustls::TlsAcceptor {
        use rustls::server::WebPkiClientVerifier;
        let verifier = clients.map_or_else(WebPkiClientVerifier::no_client_auth, |ca| {
            let mut roots = rustls::RootCertStore::empty();
            roots.add(ca.0.der().clone()).unwrap();
            WebPkiClientVerifier::builder_with_provider(roots.into(), skep_tls::provider()).build().unwrap()
        });
        let ((chain, key), builder) =
            (self.der(), rustls::ServerConfig::builder_with_provider(skep_tls::provider()));
        let builder =
            builder.with_safe_default_protocol_versions().unwrap().with_client_cert_verifier(verifier);
        Arc::new(builder.with_single_cert(chain, key).unwrap()).into()
    }
}

fn secured(mode: Mode, secrets: &[&str], service: &str) -> Listener {
    Listener {
        mode,
        certificates: secrets.iter().map(|name| Name::new("n", name)).collect(),
        ..listener([("", rule(service))])
    }
}

#[tokio::test]
async fn the_server_name_chooses_certificate_mode_and_listener() {
    let (mut gateway, ca) = (Gateway::new(), Authority::new("first"));
    let (_echo, own) =
        (gateway.echo("web").await, Echo::start("own", Some(ca.issue("passed").acceptor())).await);
    gateway.endpoints("own", &[own.address]);
    ["site", "a.wild", "b.wild", "stream"].iter().for_each(|name| ca.issue(name).store(&gateway, name));
    let listeners = port([
        ("site", secured(Mode::Http, &["site"], "web")),
        ("*.wild", secured(Mode::Http, &["missing", "a.wild", "b.wild"], "web")),
        ("stream", secured(Mode::Terminate, &["stream"], "web")),
        ("passed", secured(Mode::Passthrough, &[], "own")),
    ]);
    gateway.serve(Port { is_tls: true, ..listeners });
    for (name, proto) in
        [("site", Some("https")), ("b.wild", Some("https")), ("stream", None), ("passed", None)]
    {
        assert_eq!(
            ca.get(&gateway, name, None).await.seen()["headers"]["x-forwarded-proto"].as_str(),
            proto,
            "{name}"
        );
    }
    assert_eq!((own.count(), ca.get(&gateway, "unknown", None).await.status), (1, 0));
    assert_eq!(exchange(&mut gateway.connect().await, GET).await.status, 0);

    let kept = http2(ca.connect(&gateway, "a.wild", None, "h2").await.unwrap()).await;
    let next = Authority::new("second");
    next.issue("a.wild").store(&gateway, "a.wild");
    assert_eq!(
        (ca.get(&gateway, "a.wild", None).await.status, next.get(&gateway, "a.wild", None).await.status),
        (0, 200)
    );
    for (host, status) in
        [("a.wild", 200), ("B.wild.:443", 200), ("site", 421), ("passed", 421), ("unknown", 404)]
    {
        assert_eq!(send(&kept, Request::get(format!("https://{host}/")), "").await.status, status, "{host}");
    }
}

#[tokio::test]
async fn a_port_may_demand_certificates_of_clients() {
    let (mut gateway, ca) = (Gateway::new(), Authority::new("ours"));
    let _echo = gateway.echo("web").await;
    ca.issue("site").store(&gateway, "site");
    let (ours, foreign) = (ca.issue("client"), Authority::new("theirs").issue("client"));
    for (is_optional, bundle, expected) in
        [(false, "", [0; 3]), (false, &*ca.0.pem(), [200, 0, 0]), (true, "", [200; 3])]
    {
        gateway.store(Kind::ConfigMap, "ca", &[("ca.crt", bundle)]);
        let clients = Some(ClientValidation { authorities: vec![Name::new("n", "ca")], is_optional });
        gateway.serve(Port { is_tls: true, clients, ..port([("", secured(Mode::Http, &["site"], "web"))]) });
        for (own, status) in [Some(&ours), Some(&foreign), None].into_iter().zip(expected) {
            assert_eq!(ca.get(&gateway, "site", own).await.status, status, "{is_optional} {expected:?}");
        }
    }
}

#[tokio::test]
async fn a_backend_needs_the_issuer_and_a_name_of_its_policy() {
    let (mut gateway, ca) = (Gateway::new(), Authority::new("ours"));
    let echo = Echo::start("web", Some(ca.issue("web").acceptor())).await;
    gateway.endpoints("web", &[echo.address]);
    let (ours, theirs) = (ca.0.pem(), Authority::new("theirs").0.pem());
    let (dns, uri) = (
        |name: &str| AlternativeName::Dns(name.to_owned()),
        |name: &str| AlternativeName::Uri(name.to_owned()),
    );
    for (bundle, name, alternative_names, status) in [
        (&*ours, "web", vec![], 200),
        (&theirs, "web", vec![], 502),
        ("", "web", vec![], 502),
        (&ours, "other", vec![], 502),
        (&ours, "other", vec![dns("x"), dns("web")], 200),
        (&ours, "other", vec![uri("spiffe://web")], 200),
        (&theirs, "other", vec![uri("spiffe://web")], 502),
        (&ours, "web", vec![dns("other"), uri("spiffe://other")], 502),
    ] {
        gateway.store(Kind::ConfigMap, "ca", &[("ca.crt", bundle)]);
        let tls = BackendTls {
            server_name: name.to_owned(),
            alternative_names,
            trust: Trust::ConfigMaps(vec![Name::new("n", "ca")]),
            certificate: None,
        };
        gateway.route([("", to(Upstream { tls: Some(Arc::new(tls.clone())), ..upstream("web") }, []))]);
        assert_eq!(gateway.ask("GET /", "").await.status, status, "{tls:?}");
    }
}
