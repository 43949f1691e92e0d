//! Connections to the API server that is used at present. They are replaced when the kubeconfig changes and when the server fails.

use super::choice::Servers;
use super::config::{Config, ConfigError, Credentials};
use super::connect::{CONNECT_TIMEOUT, Connector, Identity, Limits};
use super::failover::Failure;
use super::plugin::{Plugin, TemporaryLogin};
use super::tls;
use bytes::Bytes;
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue};
use http_body_util::Full;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use parking_lot::{Mutex, RwLock};
use rustls::ClientConfig;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Interval and timeout of HTTP/2 pings to the only server, so that watches do not hang if it is dead.
const PING_INTERVAL: Duration = Duration::from_secs(15);

/// Times that differ in tests.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timing {
    /// Minimum time between two reads of the kubeconfig. It is read only when there are requests.
    pub(super) read_interval: Duration,
    /// Time limit for a connection while there is another server to try.
    pub(super) connect: Duration,
    /// Interval of HTTP/2 pings if there are several servers, so that there is always something for the other machine to acknowledge.
    pub(super) ping: Duration,
    /// Timeout of the answers to these pings. They come from the server itself, which is slow when it has much to do: if its clients left it
    /// for that, the others would soon be as slow.
    pub(super) pong: Duration,
    /// How long the other machine may take to acknowledge what the kernel has sent again, usually 400 ms after the first time. So a
    /// request to one without power or network goes on at another server after 0.7 s.
    pub(super) acknowledgement: Duration,
    /// A request that its author gives up after this time counts as a failure of the server, even if that answers pings.
    pub(super) answer: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Timing {
            read_interval: crate::KUBECONFIG_INTERVAL,
            connect: Duration::from_secs(1),
            ping: Duration::from_millis(500),
            pong: Duration::from_secs(5),
            acknowledgement: Duration::from_millis(300),
            answer: Duration::from_secs(5),
        }
    }
}

/// A pool of connections to one server, with the same credentials.
pub(super) struct Session {
    pub(super) client: Client<Connector, Full<Bytes>>,
    pub(super) server: String,
    /// Headers of all requests: `Authorization` and `Impersonate-*`.
    pub(super) headers: HeaderMap,
    /// The credentials, if a plugin has printed them.
    pub(super) login: Option<Arc<TemporaryLogin>>,
    /// Closed when the client moves to another server.
    stay: watch::Receiver<()>,
}

impl Session {
    /// Completes when the client has moved to another server.
    pub(super) fn left(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut stay = self.stay.clone();
        async move { while stay.changed().await.is_ok() {} }
    }
}

/// A configuration with the credentials of its plugin, if it has one that has run.
struct Setup {
    config: Config,
    login: Option<Arc<TemporaryLogin>>,
    tls: Arc<ClientConfig>,
    headers: HeaderMap,
}

impl Setup {
    fn new(config: Config, login: Option<Arc<TemporaryLogin>>) -> Result<Self, ConfigError> {
        let presented =
            login.as_ref().map_or_else(|| config.credentials.login(), |login| login.login.clone());
        let mut tls = tls::configuration(&config, &presented)?;
        tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let mut headers = config.impersonation.clone();
        if let Some(text) = presented.authorization.or_else(|| config.authorization.clone()) {
            let value = HeaderValue::try_from(text);
            let invalid = |_| ConfigError::Part("the token has an invalid character".to_owned());
            headers.insert(AUTHORIZATION, value.map_err(invalid)?);
        }
        Ok(Setup { config, login, tls: Arc::new(tls), headers })
    }
}

/// What sessions are created from.
struct Access {
    setup: Setup,
    servers: Servers,
    timing: Timing,
}

impl Access {
    fn session(&self, server: &str, stay: &watch::Sender<()>) -> Arc<Session> {
        let are_several = self.servers.are_several();
        // The last one that is left may need more time, since the clients of all others come to it.
        let connect = if self.servers.is_last_resort(server) { CONNECT_TIMEOUT } else { self.timing.connect };
        let limits = Limits { connect, acknowledgement: self.timing.acknowledgement };
        let (ping, pong) =
            if are_several { (self.timing.ping, self.timing.pong) } else { (PING_INTERVAL, PING_INTERVAL) };
        let Setup { config, login, tls, headers } = &self.setup;
        let identity = match &config.connection.name {
            _ if server != self.servers.own() => Identity::ApiServer,
            Some(name) => Identity::Name(name.clone()),
            None => Identity::Host,
        };
        let proxy = config.connection.proxy.as_ref();
        let connector = Connector::new(tls.clone(), identity, proxy, are_several.then_some(limits));
        let client = Client::builder(TokioExecutor::new())
            .timer(TokioTimer::new())
            .http2_keep_alive_interval(ping)
            .http2_keep_alive_timeout(pong)
            .http2_keep_alive_while_idle(are_several)
            .http2_adaptive_window(true)
            .build(connector);
        let (server, headers, login) = (server.to_owned(), headers.clone(), login.clone());
        Arc::new(Session { client, server, headers, login, stay: stay.subscribe() })
    }
}

struct State {
    access: Access,
    session: Arc<Session>,
    /// Replaced when the client moves to another server, which ends the watches on the former one.
    stay: watch::Sender<()>,
}

impl State {
    /// The session, or the plugin that first has to print credentials for it.
    fn session(&self) -> Result<Arc<Session>, Arc<Plugin>> {
        match &self.access.setup.config.credentials {
            Credentials::Plugin(plugin) => Err(plugin.clone()),
            _ => Ok(self.session.clone()),
        }
    }

    fn move_to(&mut self, server: &str) {
        self.stay = watch::channel(()).0;
        self.session = self.access.session(server, &self.stay);
    }

    /// Uses a changed kubeconfig or other credentials for new requests.
    fn configure(&mut self, setup: Setup) {
        let (own, are_verified) = (url(&setup.config), setup.config.verifies_servers());
        let servers = &mut self.access.servers;
        let (stays, were_several) = (own == servers.own() && are_verified, servers.are_several());
        let server = if stays { self.session.server.clone() } else { own.to_owned() };
        servers.set_own(own, are_verified);
        if servers.are_several() != were_several {
            // The watches move, too, as in `Sessions::set_servers`.
            self.stay = watch::channel(()).0;
        }
        self.access.setup = setup;
        self.session = self.access.session(&server, &self.stay);
    }
}

/// The current session, and the kubeconfig it is created from.
pub(super) struct Sessions {
    state: RwLock<State>,
    kubeconfig: Option<Kubeconfig>,
}

/// The kubeconfig files of a session.
struct Kubeconfig {
    files: Vec<PathBuf>,
    interval: Duration,
    state: Mutex<FileState>,
}

struct FileState {
    /// Next time to read the files.
    due: Instant,
    /// Their last valid content.
    config: Config,
    /// The error of the last read.
    failure: Option<String>,
}

impl Sessions {
    pub(super) fn new(config: &Config, timing: Timing) -> Result<Self, ConfigError> {
        let (files, interval) = (config.files.clone(), timing.read_interval);
        let state = FileState { due: Instant::now() + interval, config: config.clone(), failure: None };
        let kubeconfig =
            (!files.is_empty()).then(|| Kubeconfig { files, interval, state: Mutex::new(state) });
        let setup = Setup::new(config.clone(), None)?;
        let access = Access { setup, servers: Servers::new(url(config), config.verifies_servers()), timing };
        let stay = watch::channel(()).0;
        let session = access.session(url(config), &stay);
        Ok(Sessions { state: RwLock::new(State { access, session, stay }), kubeconfig })
    }

    /// Reads the kubeconfig if that is due. While one request does it, others use the current session.
    fn reload(&self) {
        if let Some(kubeconfig) = &self.kubeconfig
            && let Some(mut state) = kubeconfig.state.try_lock()
            && state.due <= Instant::now()
        {
            state.due = Instant::now() + kubeconfig.interval;
            if let Some(setup) = kubeconfig.read(&mut state) {
                self.state.write().configure(setup);
            }
        }
    }

    /// The session for a new request. Gets credentials from the kubeconfig's plugin, if it has one and they are missing or no longer
    /// valid. Active requests keep their connection, which is closed after the last of them.
    pub(super) async fn log_in(&self) -> Result<Arc<Session>, ConfigError> {
        self.reload();
        loop {
            let plugin = match self.state.read().session() {
                Ok(session) => return Ok(session),
                Err(plugin) => plugin,
            };
            let login = plugin.log_in().await.map_err(ConfigError::Login)?;
            if let Some(session) = self.session_with(plugin, login)? {
                return Ok(session);
            }
        }
    }

    /// The session with these credentials; none if the kubeconfig has got others while the plugin ran.
    fn session_with(
        &self,
        plugin: Arc<Plugin>,
        login: Arc<TemporaryLogin>,
    ) -> Result<Option<Arc<Session>>, ConfigError> {
        let mut state = self.state.write();
        let Setup { config, login: known, .. } = &state.access.setup;
        if config.credentials != Credentials::Plugin(plugin) {
            return Ok(None);
        }
        if known.as_ref().is_none_or(|known| !Arc::ptr_eq(known, &login)) {
            let setup = Setup::new(config.clone(), Some(login))?;
            state.configure(setup);
        }
        Ok(Some(state.session.clone()))
    }

    /// The session for another attempt of a request.
    pub(super) fn current(&self) -> Arc<Session> {
        self.state.read().session.clone()
    }

    /// Sets the name of the client and the members of the control plane.
    pub(super) fn set_servers(&self, client: &str, addresses: &[SocketAddr]) {
        let mut state = self.state.write();
        let were_several = state.access.servers.are_several();
        state.access.servers.set_members(client, addresses);
        if state.access.servers.are_several() != were_several {
            // The interval of pings is fixed for a connection, so its watches move to a new one.
            let server = state.session.server.clone();
            state.move_to(&server);
        }
    }

    /// Whether there is another server that has not failed lately.
    pub(super) fn has_alternative(&self, session: &Session) -> bool {
        self.state.read().access.servers.has_alternative(&session.server, Instant::now())
    }

    /// Moves to another server after a failure of `session`, if there is one.
    pub(super) fn leave(&self, session: &Arc<Session>, failure: Failure) {
        let mut state = self.state.write();
        // Of the requests that fail together, the first one moves the client.
        if !Arc::ptr_eq(&state.session, session) {
            return;
        }
        let servers = &mut state.access.servers;
        let Some(next) = servers.replace(&session.server, failure, Instant::now()) else { return };
        if !servers.has_failed(&next) {
            tracing::warn!(server = %session.server, %next, ?failure, "the API server has failed; using another one");
        }
        state.move_to(&next);
    }

    /// Notes that the author of a request has given it up after waiting for an answer since this time.
    pub(super) fn give_up(&self, session: &Arc<Session>, since: Instant) {
        let limit = self.state.read().access.timing.answer;
        if since.elapsed() >= limit {
            self.leave(session, Failure::OutOfService);
        }
    }
}

impl Kubeconfig {
    /// Reads the files. Returns the new configuration if it has changed and is valid.
    fn read(&self, state: &mut FileState) -> Option<Setup> {
        let files = &self.files;
        let read = state.config.reread().and_then(|config| {
            let changed = config != state.config;
            changed.then(|| Setup::new(config, None)).transpose()
        });
        match read {
            Ok(setup) => {
                if let Some(setup) = &setup {
                    tracing::info!(?files, "kubeconfig changed; new connections use its credentials");
                    state.config = setup.config.clone();
                }
                state.failure = None;
                setup
            }
            Err(error) => {
                let failure = error.to_string();
                if state.failure.as_ref() != Some(&failure) {
                    tracing::warn!(
                        ?files,
                        error = failure,
                        "cannot use the changed kubeconfig, keeping the previous credentials: correct the file"
                    );
                }
                state.failure = Some(failure);
                None
            }
        }
    }
}

/// The URL of the kubeconfig's server, to which a path can be appended.
fn url(config: &Config) -> &str {
    config.server.trim_end_matches('/')
}

#[cfg(test)]
mod tests;
