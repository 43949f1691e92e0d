//! The Secrets and ConfigMaps that the table names, and what is made of them: configurations of TLS, and the users of basic authentication.

mod password;
mod users;
mod verifiers;

pub(crate) use users::Users;

use anyhow::Context as _;
use base64::Engine as _;
use parking_lot::{Mutex, RwLock};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{
    ClientHello, NoServerSessionStorage, ParsedCertificate, ResolvesServerCert, WebPkiClientVerifier,
};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ServerConfig};
use serde::Deserialize;
use skep_object::Object;
use skep_routes::table::{BackendTls, BasicAuth, Listener, Mode, Port, Trust};
use skep_routes::{Key, Kind, Name, pod};
use skep_tls::Authorities;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// So many configurations are kept; those of deleted routes go when the limit is reached.
const MAX_CONFIGURATIONS: usize = 1024;

/// A Secret or ConfigMap.
enum Content {
    Certificate(Arc<CertifiedKey>),
    Users { of_file: Arc<Users>, of_keys: Arc<Users> },
    Authorities(String),
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Data {
    data: Option<BTreeMap<String, String>>,
}

/// The texts in a Secret or ConfigMap.
fn texts(kind: Kind, object: &Object) -> BTreeMap<String, String> {
    let mut data = object.read::<Data>().unwrap_or_default().data.unwrap_or_default();
    for value in data.values_mut().filter(|_| kind == Kind::Secret) {
        let bytes = base64::engine::general_purpose::STANDARD.decode(&*value).unwrap_or_default();
        *value = String::from_utf8_lossy(&bytes).into_owned();
    }
    data
}

impl Content {
    fn of(kind: Kind, mut data: BTreeMap<String, String>, provider: &CryptoProvider) -> anyhow::Result<Self> {
        if kind == Kind::ConfigMap {
            return data.remove("ca.crt").map(Content::Authorities).context("the key ca.crt is missing");
        }
        let (Some(chain), Some(key)) = (data.get("tls.crt"), data.get("tls.key")) else {
            let lines = data.get("auth").into_iter().flat_map(|file| file.lines());
            let of_file = Users::new(lines.filter_map(|line| line.split_once(':')));
            let of_keys = Users::new(data.iter().map(|(user, hash)| (&**user, &**hash)));
            return Ok(Content::Users { of_file, of_keys });
        };
        let chain = CertificateDer::pem_slice_iter(chain.as_bytes()).collect::<Result<_, _>>();
        let key =
            PrivateKeyDer::from_pem_slice(key.as_bytes()).ok().context("tls.key is no private key in PEM")?;
        let key = provider
            .key_provider
            .load_private_key(key)
            .context("tls.key is not of RSA (2048 to 4096 bits), P-256, P-384 or Ed25519")?;
        let pair = CertifiedKey::new(chain.context("tls.crt is not in PEM")?, key);
        // The check fails in other ways for certificates of version 1, which clients may accept.
        match pair.keys_match() {
            Err(rustls::Error::InconsistentKeys(_)) => anyhow::bail!("tls.key does not belong to tls.crt"),
            Err(rustls::Error::NoCertificatesPresented) => anyhow::bail!("tls.crt has no certificate"),
            _ => Ok(Content::Certificate(Arc::new(pair))),
        }
    }
}

/// TLS to a backend.
pub(crate) struct Connector {
    pub(crate) config: Arc<ClientConfig>,
    pub(crate) name: ServerName<'static>,
}

/// What a [`Connector`] is made from: the policy, whether it is for HTTP/2, and the Secret of the gateway's certificate.
type ConnectorKey = (Arc<BackendTls>, bool, Option<Name>);

pub(crate) struct Secrets {
    provider: Arc<CryptoProvider>,
    contents: RwLock<HashMap<Key, Content>>,
    /// The answers to ACME challenges, by Secret.
    challenges: RwLock<HashMap<Key, String>>,
    /// For Ingresses without a certificate, so that a browser shows a warning that says so.
    placeholder: Arc<CertifiedKey>,
    /// For ports that ask for no client certificate.
    open: ServerConfig,
    /// For the other ports, by their CAs. Each has its own ticket key, so that no session of another one can be resumed.
    closed: Mutex<HashMap<(Vec<Name>, bool), ServerConfig>>,
    connectors: Mutex<HashMap<ConnectorKey, Arc<Connector>>>,
}

impl Secrets {
    pub(crate) fn new() -> anyhow::Result<Self> {
        let provider = skep_tls::provider();
        let mut params = rcgen::CertificateParams::new(["skep-gateway.invalid".to_owned()])?;
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, "Skep gateway: this host has no certificate");
        let key = rcgen::KeyPair::generate()?;
        let chain = vec![params.self_signed(&key)?.der().clone()];
        let placeholder =
            CertifiedKey::from_der(chain, PrivateKeyDer::Pkcs8(key.serialize_der().into()), &provider)?;
        let open = server(&provider, WebPkiClientVerifier::no_client_auth())?;
        let (contents, challenges, closed, connectors) = Default::default();
        Ok(Secrets {
            provider,
            contents,
            challenges,
            placeholder: Arc::new(placeholder),
            open,
            closed,
            connectors,
        })
    }

    /// Sets or removes an object. A certificate stays until it is deleted or replaced by a usable one.
    pub(crate) fn set(&self, key: &Key, object: Option<&Object>) {
        let mut data = object.map(|object| texts(key.kind, object));
        match data.as_mut().and_then(|data| data.remove(pod::CHALLENGES)) {
            Some(answers) => self.challenges.write().insert(key.clone(), answers),
            None => self.challenges.write().remove(key),
        };
        // Its first certificate is being ordered.
        let data = data.filter(|data| data.get("tls.crt").is_none_or(|chain| !chain.is_empty()));
        let content = data.map(|data| Content::of(key.kind, data, &self.provider)).transpose();
        match content.inspect_err(|error| tracing::warn!("cannot use {key}: {error}")) {
            Ok(Some(content)) => self.contents.write().insert(key.clone(), content),
            Err(_) if key.kind == Kind::Secret && self.certificate(&key.name).is_some() => return,
            _ => self.contents.write().remove(key),
        };
        let is_bundle = key.kind == Kind::ConfigMap;
        self.closed.lock().retain(|(bundles, _), _| !(is_bundle && bundles.contains(&key.name)));
        self.connectors.lock().retain(|(tls, _, own), _| match &tls.trust {
            Trust::ConfigMaps(bundles) if is_bundle => !bundles.contains(&key.name),
            _ => own.as_ref() != Some(&key.name),
        });
    }

    /// The answer to the ACME challenge with a token, if the Secret of a listener has one.
    pub(crate) fn challenge(&self, listener: &Listener, token: &str) -> Option<String> {
        let challenges = self.challenges.read();
        let answers =
            challenges.get(&Key { kind: Kind::Secret, name: listener.certificates.first()?.clone() })?;
        answers
            .lines()
            .find(|line| line.split_once('.').is_some_and(|(own, _)| own == token))
            .map(str::to_owned)
    }

    pub(crate) fn certificate(&self, name: &Name) -> Option<Arc<CertifiedKey>> {
        match self.contents.read().get(&Key { kind: Kind::Secret, name: name.clone() })? {
            Content::Certificate(pair) => Some(pair.clone()),
            _ => None,
        }
    }

    fn authorities(&self, bundles: &[Name]) -> Option<Authorities> {
        let contents = self.contents.read();
        let text = |name: &Name| match contents.get(&Key { kind: Kind::ConfigMap, name: name.clone() })? {
            Content::Authorities(text) => Some(text.as_str()),
            _ => None,
        };
        Authorities::from_pem(bundles.iter().filter_map(text).collect::<Vec<_>>().join("\n").as_bytes()).ok()
    }

    pub(crate) fn users(&self, auth: &BasicAuth) -> Option<Arc<Users>> {
        match self.contents.read().get(&Key { kind: Kind::Secret, name: auth.secret.clone() })? {
            Content::Users { of_file, of_keys } => Some(if auth.is_map { of_keys } else { of_file }.clone()),
            _ => None,
        }
    }

    /// The configuration for one handshake of a client; `None` if no client can be valid.
    pub(crate) fn acceptor(&self, port: &Port, listener: Option<&Listener>) -> Option<ServerConfig> {
        let is_http = listener.is_none_or(|listener| listener.mode == Mode::Http);
        let mut config = match port.clients.as_ref().filter(|_| is_http) {
            None => self.open.clone(),
            Some(clients) => {
                cached(&self.closed, (clients.authorities.clone(), clients.is_optional), || {
                    let verifier = match clients.is_optional {
                        true => Arc::new(verifiers::AnyClient),
                        false => {
                            verifiers::mandatory(self.authorities(&clients.authorities)?.of_clients().ok()?)
                        }
                    };
                    server(&self.provider, verifier).ok()
                })?
            }
        };
        let names = listener.iter().flat_map(|listener| &listener.certificates);
        let mut pairs: Vec<_> = names.filter_map(|name| self.certificate(name)).collect();
        if pairs.is_empty() && port.gateway.is_none() {
            pairs.push(self.placeholder.clone());
        }
        config.cert_resolver = Arc::new(Choice(pairs));
        if is_http {
            config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];
        }
        Some(config)
    }

    /// `own` is the Secret of the certificate for the backend. `None` if something is missing.
    pub(crate) fn connector(
        &self,
        tls: &Arc<BackendTls>,
        is_http2: bool,
        own: Option<&Name>,
    ) -> Option<Arc<Connector>> {
        cached(&self.connectors, (tls.clone(), is_http2, own.cloned()), || {
            let names = tls.alternative_names.clone();
            let builder = match &tls.trust {
                Trust::Anybody => skep_tls::client(skep_tls::AnyServer),
                Trust::ConfigMaps(bundles) => {
                    skep_tls::client(verifiers::Backend(self.authorities(bundles)?, names))
                }
            };
            let mut config = match own {
                Some(name) => builder
                    .ok()?
                    .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(self.certificate(name)?))),
                None => builder.ok()?.with_no_client_auth(),
            };
            config.enable_sni = !tls.server_name.is_empty();
            config.alpn_protocols = if is_http2 { vec![b"h2".to_vec()] } else { Vec::new() };
            let name = if config.enable_sni { &tls.server_name } else { "backend.invalid" };
            Some(Arc::new(Connector { config: Arc::new(config), name: name.to_owned().try_into().ok()? }))
        })
    }
}

/// `make` runs under the lock, so a value made from an old object is in the cache before [`Secrets::set`] removes it.
fn cached<K: std::hash::Hash + Eq, V: Clone>(
    cache: &Mutex<HashMap<K, V>>,
    key: K,
    make: impl FnOnce() -> Option<V>,
) -> Option<V> {
    let mut cache = cache.lock();
    if let Some(value) = cache.get(&key) {
        return Some(value.clone());
    }
    if cache.len() >= MAX_CONFIGURATIONS {
        cache.clear();
    }
    Some(cache.entry(key).or_insert(make()?).clone())
}

fn server(
    provider: &Arc<CryptoProvider>,
    clients: Arc<dyn ClientCertVerifier>,
) -> Result<ServerConfig, rustls::Error> {
    let builder =
        ServerConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions()?;
    let mut config =
        builder.with_client_cert_verifier(clients).with_cert_resolver(Arc::new(Choice(Vec::new())));
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.ticketer = rustls::crypto::ring::Ticketer::new()?;
    Ok(config)
}

/// The certificates of a listener. The first one that suits the client's algorithms and the name is used, or else the algorithms alone.
#[derive(Debug)]
struct Choice(Vec<Arc<CertifiedKey>>);

impl ResolvesServerCert for Choice {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if let [only] = &self.0[..] {
            return Some(only.clone());
        }
        let has_name = |pair: &CertifiedKey| {
            let parsed = ParsedCertificate::try_from(pair.cert.first()?).ok()?;
            rustls::client::verify_server_name(&parsed, &hello.server_name()?.try_into().ok()?).ok()
        };
        let usable = self.0.iter().filter(|pair| pair.key.choose_scheme(hello.signature_schemes()).is_some());
        usable.min_by_key(|pair| has_name(pair).is_none()).cloned()
    }
}
