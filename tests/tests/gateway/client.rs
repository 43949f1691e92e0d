//! A client outside the cluster, which sends each request once, and a backend that returns what it receives.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::client::Resumption;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::{Value, json};
use skep_tests::TestCluster;
use xtask::cluster::lan;
use xtask::kernel::in_netns;

const TIMEOUT: Duration = Duration::from_secs(20);

/// A request or response of HTTP/1.1.
#[derive(Debug, Default)]
pub(super) struct Message {
    /// The first line and the headers.
    pub head: Vec<String>,
    pub body: String,
}

impl Message {
    pub(super) fn read(from: &mut impl BufRead) -> Result<Self> {
        let mut message = Message::default();
        loop {
            let mut line = String::new();
            ensure!(from.read_line(&mut line)? > 0, "the connection was closed");
            match line.trim_end() {
                "" => break,
                line => message.head.push(line.to_owned()),
            }
        }
        let mut body = vec![0; message.header("content-length").map_or(Ok(0), str::parse)?];
        from.read_exact(&mut body)?;
        Ok(Message { body: String::from_utf8(body)?, ..message })
    }

    pub(super) fn header(&self, name: &str) -> Option<&str> {
        let mut fields = self.head.iter().filter_map(|line| line.split_once(':'));
        fields.find(|(field, _)| field.eq_ignore_ascii_case(name)).map(|(_, value)| value.trim())
    }

    pub(super) fn status(&self) -> &str {
        self.head.first().and_then(|line| line.split(' ').nth(1)).unwrap_or_default()
    }
}

/// Starts a backend that answers with its name in the header `Backend` and the request as the body. Returns its port.
pub(super) fn echo(address: IpAddr, name: String) -> Result<u16> {
    let listener = TcpListener::bind((address, 0))?;
    let port = listener.local_addr()?.port();
    let serve = |stream: TcpStream, name: String| -> Result<()> {
        let mut stream = BufReader::new(stream);
        while let Ok(request) = Message::read(&mut stream) {
            let body = format!("{}\r\n\r\n", request.head.join("\r\n"));
            let head =
                format!("Backend: {name}\r\nContent-Type: text/plain\r\nContent-Length: {}", body.len());
            stream.get_mut().write_all(format!("HTTP/1.1 200 OK\r\n{head}\r\n\r\n{body}").as_bytes())?;
        }
        Ok(())
    };
    thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            let name = name.clone();
            thread::spawn(move || serve(stream, name));
        }
    });
    Ok(port)
}

/// A certificate authority.
pub(super) struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    pub(super) fn new() -> Result<Self> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "authority");
        Ok(Self(CertifiedIssuer::self_signed(params, KeyPair::generate()?)?))
    }

    /// A Secret with a new certificate for a host, and that certificate.
    pub(super) fn secret(&self, name: &str, host: &str) -> Result<(Value, Vec<u8>)> {
        let key = KeyPair::generate()?;
        let certificate = CertificateParams::new([host.to_owned()])?.signed_by(&key, &self.0)?;
        let secret = json!({
            "apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls", "metadata": {"name": name},
            "stringData": {"tls.crt": certificate.pem(), "tls.key": key.serialize_pem()},
        });
        Ok((secret, certificate.der().to_vec()))
    }
}

/// A certificate in PEM.
pub(super) fn root(pem: &str) -> Result<CertificateDer<'static>> {
    Ok(CertificateDer::from_pem_slice(pem.as_bytes())?)
}

trait Stream: Read + Write {}
impl<T: Read + Write> Stream for T {}

/// A connection to the gateway.
pub(super) struct Connection {
    stream: BufReader<Box<dyn Stream>>,
    /// The gateway's certificate.
    pub certificate: Option<Vec<u8>>,
}

impl Connection {
    pub(super) fn send(&mut self, method: &str, host: &str, path: &str) -> Result<Message> {
        // A client cannot choose the address that backends see.
        let headers = format!("Host: {host}\r\nUser-Agent: test\r\nX-Forwarded-For: 192.0.2.1");
        self.stream
            .get_mut()
            .write_all(format!("{method} {path} HTTP/1.1\r\n{headers}\r\n\r\n").as_bytes())?;
        Message::read(&mut self.stream)
    }
}

/// A machine on the nodes' network.
pub(super) struct Client {
    /// The address of the Ingresses.
    pub gateway: IpAddr,
    namespace: PathBuf,
    tls: Arc<ClientConfig>,
}

impl Client {
    /// Waits until an Ingress in the namespace `default` has an address.
    pub(super) fn of(cluster: &TestCluster, ingress: &str, authority: &Authority) -> Result<Self> {
        Self::trusting(cluster, ingress, authority.0.der().clone())
    }

    /// The same for any CA.
    pub(super) fn trusting(
        cluster: &TestCluster,
        ingress: &str,
        root: CertificateDer<'static>,
    ) -> Result<Self> {
        let mut gateway = None;
        cluster.wait("the address of the Ingress", || {
            gateway = super::address(cluster, ingress);
            gateway.is_some()
        })?;
        let mut roots = RootCertStore::empty();
        roots.add(root)?;
        let tls = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let mut tls =
            tls.with_safe_default_protocol_versions()?.with_root_certificates(roots).with_no_client_auth();
        // Each handshake shows the current certificate.
        tls.resumption = Resumption::disabled();
        let namespace = lan::external_client(&cluster.config)?;
        Ok(Client { gateway: gateway.context("no address")?, namespace, tls: Arc::new(tls) })
    }

    /// Connects to port 80, or with TLS to port 443, where it verifies the name `secure`.
    pub(super) fn connect(&self, secure: Option<&str>) -> Result<Connection> {
        let address = (self.gateway, if secure.is_some() { 443 } else { 80 }).into();
        let mut tcp = in_netns(Some(&self.namespace), || TcpStream::connect_timeout(&address, TIMEOUT))??;
        tcp.set_read_timeout(Some(TIMEOUT))?;
        tcp.set_nodelay(true)?;
        let Some(name) = secure else {
            return Ok(Connection { stream: BufReader::new(Box::new(tcp)), certificate: None });
        };
        let mut tls = ClientConnection::new(self.tls.clone(), name.to_owned().try_into()?)?;
        tls.complete_io(&mut tcp)?;
        let certificate = tls.peer_certificates().and_then(|chain| Some(chain.first()?.to_vec()));
        Ok(Connection { stream: BufReader::new(Box::new(StreamOwned::new(tls, tcp))), certificate })
    }

    /// Sends a GET request on a new connection. Returns the name of the backend that has answered, or else the status.
    pub(super) fn get(&self, url: &str) -> Result<String> {
        let (host, path) = url.split_at(url.find('/').context("no path")?);
        let response = self.connect(None)?.send("GET", host, path)?;
        Ok(response.header("backend").unwrap_or(response.status()).to_owned())
    }
}
