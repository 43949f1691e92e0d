//! The Secrets and ConfigMaps that the table names, and what is made of them: configurations of TLS, and the users of basic authentication.

mod clients;
mod password;
mod users;
mod verifiers;

pub(crate) use clients::{ClientAuthority, ClientChain};
pub(crate) use users::Users;

use anyhow::Context as _;
use base64::Engine as _;
use parking_lot::{Mutex, RwLock};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{PrivateKeyDer, ServerName};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ServerConfig};
use serde::Deserialize;
use skep_object::Object;
use skep_routes::table::{AUTHORITY_KEYS, BackendTls, BasicAuth, Listener, Mode, Port, Trust};
use skep_routes::users::{Password, of_secret};
use skep_routes::{Key, Kind, Name, pod};
use skep_tls::{Authorities, Pair};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// So many configurations are kept; those of deleted routes go when the limit is reached.
const MAX_CONFIGURATIONS: usize = 1024;

/// So many CAs are named to a client, in a message of at most 64 KiB.
const MAX_HINTS: usize = 50;

/// A Secret or ConfigMap.
enum Content {
    Certificate(Pair),
    Users { of_file: Arc<Users>, of_keys: Arc<Users> },
    Authorities(String),
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Data {
    r#type: Option<String>,
    data: Option<BTreeMap<String, String>>,
}

/// The type of a Secret, and the texts in a Secret or ConfigMap.
fn texts(kind: Kind, object: &Object) -> (String, BTreeMap<String, String>) {
    let Data { r#type, data } = object.read().unwrap_or_default();
    let mut data = data.unwrap_or_default();
    for value in data.values_mut().filter(|_| kind == Kind::Secret) {
        let bytes = base64::engine::general_purpose::STANDARD.decode(&*value).unwrap_or_default();
        *value = String::from_utf8_lossy(&bytes).into_owned();
    }
    (r#type.unwrap_or_default(), data)
}

impl Content {
    fn of(kind: Kind, secret_type: &str, mut data: BTreeMap<String, String>) -> anyhow::Result<Self> {
        if kind == Kind::ConfigMap {
            return data.remove("ca.crt").map(Content::Authorities).context("the key ca.crt is missing");
        }
        let (Some(chain), Some(key)) = (data.get("tls.crt"), data.get("tls.key")) else {
            let of_file = Users::new(of_secret(secret_type, &data).into_iter());
            let of_keys = Users::new(data.iter().map(|(user, hash)| (&**user, Password::Hashed(hash))));
            return Ok(Content::Users { of_file, of_keys });
        };
        Pair::from_pem(chain.as_bytes(), key.as_bytes())
            .map(Content::Certificate)
            .map_err(|fault| anyhow::anyhow!("it {fault}"))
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
    /// The Secrets with `ca.crt`, which may have a certificate as well.
    client_authorities: RwLock<HashMap<Name, Arc<ClientAuthority>>>,
    /// For Ingresses without a certificate, so that a browser shows a warning that says so.
    placeholder: Pair,
    /// For ports that ask for no client certificate.
    open: ServerConfig,
    /// For the other ports and hosts, by the objects with their CAs, and whether a client may go without. Each has its own ticket key, so that no session of another one can be resumed.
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
        let (contents, challenges, client_authorities, closed, connectors) = Default::default();
        Ok(Secrets {
            provider,
            contents,
            challenges,
            client_authorities,
            placeholder: Pair(Arc::new(placeholder)),
            open,
            closed,
            connectors,
        })
    }

    /// Sets or removes an object. A certificate stays until it is deleted or replaced by a usable one.
    pub(crate) fn set(&self, key: &Key, object: Option<&Object>) {
        let (secret_type, mut data) = object.map(|object| texts(key.kind, object)).unzip();
        match data.as_mut().and_then(|data| data.remove(pod::CHALLENGES)) {
            Some(answers) => self.challenges.write().insert(key.clone(), answers),
            None => self.challenges.write().remove(key),
        };
        if key.kind == Kind::Secret {
            let read = |data: &BTreeMap<String, String>| {
                let pem = AUTHORITY_KEYS.into_iter().find_map(|key| data.get(key))?;
                ClientAuthority::new(pem, data.get("ca.crl").map_or("", |text| text))
            };
            match data.as_ref().and_then(read) {
                Some(authority) => {
                    self.client_authorities.write().insert(key.name.clone(), Arc::new(authority))
                }
                None => self.client_authorities.write().remove(&key.name),
            };
        }
        // Its first certificate is being ordered.
        let data = data.filter(|data| data.get("tls.crt").is_none_or(|chain| !chain.is_empty()));
        let content =
            data.map(|data| Content::of(key.kind, &secret_type.unwrap_or_default(), data)).transpose();
        match content.inspect_err(|error| tracing::warn!("cannot use {key}: {error}")) {
            Ok(Some(content)) => self.contents.write().insert(key.clone(), content),
            Err(_) if key.kind == Kind::Secret && self.certificate(&key.name).is_some() => None,
            _ => self.contents.write().remove(key),
        };
        self.closed.lock().retain(|(bundles, _), _| !bundles.contains(&key.name));
        self.connectors.lock().retain(|(tls, _, own), _| {
            let bundles = match &tls.trust {
                Trust::ConfigMaps(names) | Trust::Secrets(names) => &names[..],
                Trust::Anybody => &[],
            };
            !bundles.iter().chain(own).chain(&tls.certificate).any(|name| *name == key.name)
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

    pub(crate) fn certificate(&self, name: &Name) -> Option<Pair> {
        match self.contents.read().get(&Key { kind: Kind::Secret, name: name.clone() })? {
            Content::Certificate(pair) => Some(pair.clone()),
            _ => None,
        }
    }

    pub(crate) fn client_authority(&self, name: &Name) -> Option<Arc<ClientAuthority>> {
        self.client_authorities.read().get(name).cloned()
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
            None => {
                match listener.map(|listener| &listener.client_authorities).filter(|names| !names.is_empty())
                {
                    None => self.open.clone(),
                    // Each request is checked by its own rule.
                    Some(names) => cached(&self.closed, (names.clone(), true), || {
                        let authorities = names.iter().filter_map(|name| self.client_authority(name));
                        let subjects =
                            authorities.flat_map(|one| one.subjects().to_vec()).take(MAX_HINTS).collect();
                        server(&self.provider, Arc::new(verifiers::AnyClient(subjects))).ok()
                    })?,
                }
            }
            Some(clients) => {
                cached(&self.closed, (clients.authorities.clone(), clients.is_optional), || {
                    let verifier = match clients.is_optional {
                        true => Arc::new(verifiers::AnyClient(Vec::new())),
                        false => {
                            verifiers::mandatory(self.authorities(&clients.authorities)?.of_clients().ok()?)
                        }
                    };
                    server(&self.provider, verifier).ok()
                })?
            }
        };
        let names = listener.iter().flat_map(|listener| &listener.certificates).chain(&port.certificates);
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
                Trust::Secrets(secrets) => {
                    let texts =
                        secrets.iter().filter_map(|name| Some(self.client_authority(name)?.pem.clone()));
                    let all = Authorities::from_pem(texts.collect::<Vec<_>>().join("\n").as_bytes()).ok()?;
                    skep_tls::client(verifiers::Backend(all, names))
                }
            };
            let pair = match own {
                Some(name) => Some(self.certificate(name)?),
                None => tls.certificate.as_ref().and_then(|name| self.certificate(name)),
            };
            let mut config = match pair {
                Some(pair) => {
                    builder.ok()?.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(pair.0)))
                }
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
struct Choice(Vec<Pair>);

impl ResolvesServerCert for Choice {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if let [only] = &self.0[..] {
            return Some(only.0.clone());
        }
        let usable =
            self.0.iter().filter(|pair| pair.0.key.choose_scheme(hello.signature_schemes()).is_some());
        let name = hello.server_name().unwrap_or_default();
        usable.clone().find(|pair| pair.is_for(name)).or(usable.clone().next()).map(|pair| pair.0.clone())
    }
}
