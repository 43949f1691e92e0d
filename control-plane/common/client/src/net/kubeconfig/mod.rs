//! Kubeconfig files: their parts, and how several files become one configuration.

use super::config::{Config, ConfigError, Credentials};
use super::connect::{Connection, Trust};
use super::overrides::Overrides;
use super::plugin::{Plugin, Program};
use super::proxy::Proxy;
use super::request::quote;
use crate::text;
use base64::{Engine, engine::general_purpose::STANDARD};
use http::{HeaderMap, HeaderName, HeaderValue};
use rustls_pki_types::ServerName;
use serde::Deserialize;
use serde_json::{Map, Value};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The extension of a cluster that is passed to credential plugins.
const PLUGIN_EXTENSION: &str = "client.authentication.k8s.io/exec";

/// A kubeconfig, or several.
#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub(super) struct File {
    pub(super) current_context: Option<String>,
    contexts: Vec<Entry<Context>>,
    clusters: Vec<Entry<Cluster>>,
    users: Vec<Entry<User>>,
}

#[derive(Deserialize)]
struct Entry<T> {
    name: String,
    #[serde(default, alias = "context", alias = "cluster", alias = "user", alias = "extension")]
    body: T,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Context {
    cluster: Option<String>,
    user: Option<String>,
    namespace: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
struct Cluster {
    server: Option<String>,
    certificate_authority: Option<PathBuf>,
    certificate_authority_data: Option<String>,
    insecure_skip_tls_verify: Option<bool>,
    tls_server_name: Option<String>,
    proxy_url: Option<String>,
    disable_compression: Option<bool>,
    extensions: Vec<Entry<Value>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
struct User {
    client_certificate: Option<PathBuf>,
    client_certificate_data: Option<String>,
    client_key: Option<PathBuf>,
    client_key_data: Option<String>,
    token: Option<String>,
    #[serde(rename = "tokenFile")]
    token_file: Option<PathBuf>,
    username: Option<String>,
    password: Option<String>,
    exec: Option<Program>,
    auth_provider: Option<Value>,
    #[serde(rename = "as")]
    as_user: Option<String>,
    as_uid: Option<String>,
    as_groups: Vec<String>,
    as_user_extra: BTreeMap<String, Vec<String>>,
}

fn part(why: impl Into<String>) -> ConfigError {
    ConfigError::Part(why.into())
}

/// kubectl writes empty texts for fields that are not set.
fn given(text: Option<String>) -> Option<String> {
    text.filter(|text| !text.is_empty())
}

/// The names in a list, for messages.
fn names<T>(list: &[Entry<T>]) -> String {
    let names: BTreeSet<&str> = list.iter().map(|entry| entry.name.as_str()).collect();
    names.into_iter().map(|name| format!("{name:?}")).collect::<Vec<_>>().join(", ")
}

fn by_name<T>(list: Vec<Entry<T>>, what: &str, name: &str) -> Result<T, ConfigError> {
    let names = names(&list);
    let found = list.into_iter().find(|entry| entry.name == name).map(|entry| entry.body);
    found.ok_or_else(|| {
        let others = if names.is_empty() { names } else { format!(", which has {names}") };
        part(format!("{what} {name:?} is not defined in the file{others}"))
    })
}

/// Reads inline base64 data or a file; inline data takes precedence, as in kubectl.
fn read_data(
    data: Option<String>,
    file: Option<PathBuf>,
    what: &str,
) -> Result<Option<Vec<u8>>, ConfigError> {
    if let Some(data) = given(data) {
        // Long texts may be in several lines.
        let bytes = STANDARD.decode(data.split_whitespace().collect::<String>());
        return bytes.map(Some).map_err(|e| part(format!("{what}-data is not valid base64: {e}")));
    }
    file.map(|file| text::read_bytes(&file).map_err(|e| ConfigError::Read(file, e))).transpose()
}

fn read_token(file: PathBuf) -> Result<String, ConfigError> {
    match text::read(&file) {
        Ok(token) if token.trim().is_empty() => Err(part(format!("{} has no token", file.display()))),
        Ok(token) => Ok(token.trim().to_owned()),
        Err(error) => Err(ConfigError::Read(file, error)),
    }
}

impl File {
    /// Reads kubeconfig files, or the directory of a pod's ServiceAccount.
    pub(super) fn open(paths: &[PathBuf]) -> Result<Self, ConfigError> {
        match paths {
            [directory] if directory.is_dir() => {
                let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
                let (host, port) = (variable("KUBERNETES_SERVICE_HOST"), variable("KUBERNETES_SERVICE_PORT"));
                File::of_service_account(directory, host, port)
            }
            files => File::read(files),
        }
    }

    /// The ServiceAccount of a pod, for a server that its containers know by variables.
    pub(super) fn of_service_account(
        directory: &Path,
        host: Option<String>,
        port: Option<String>,
    ) -> Result<Self, ConfigError> {
        let host = host.ok_or_else(|| part("KUBERNETES_SERVICE_HOST is not set"))?;
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        let cluster = Cluster {
            server: Some(format!("https://{host}:{}", port.as_deref().unwrap_or("443"))),
            certificate_authority: Some(directory.join("ca.crt")),
            ..Cluster::default()
        };
        let user = User { token: Some(read_token(directory.join("token"))?), ..User::default() };
        let namespace = text::read(&directory.join("namespace")).ok().map(|text| text.trim().to_owned());
        let name = "service-account".to_owned();
        let context = Context { cluster: Some(name.clone()), user: Some(name.clone()), namespace };
        Ok(File {
            current_context: Some(name.clone()),
            contexts: vec![Entry { name: name.clone(), body: context }],
            clusters: vec![Entry { name: name.clone(), body: cluster }],
            users: vec![Entry { name, body: user }],
        })
    }

    /// Reads several files as one: the first that defines something decides.
    pub(super) fn read(paths: &[PathBuf]) -> Result<Self, ConfigError> {
        let (mut all, mut missing, mut are_missing) = (File::default(), None, true);
        for path in paths {
            let text = match text::read(path) {
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    missing = missing.or(Some(ConfigError::Read(path.clone(), error)));
                    continue;
                }
                text => text.map_err(|error| ConfigError::Read(path.clone(), error))?,
            };
            let file = File::parse(&text, path)?;
            all.current_context = all.current_context.or(file.current_context);
            all.contexts.extend(file.contexts);
            all.clusters.extend(file.clusters);
            all.users.extend(file.users);
            are_missing = false;
        }
        missing.filter(|_| are_missing).map_or(Ok(all), Err)
    }

    /// Parses the text of a file, to which paths in it are relative.
    fn parse(text: &str, path: &Path) -> Result<Self, ConfigError> {
        if text.trim().is_empty() {
            return Ok(File::default());
        }
        let parsed = text::parse::<File>(text);
        let mut file = parsed.map_err(|why| ConfigError::Parse(path.to_owned(), why))?;
        file.current_context = given(file.current_context);
        let base = path.parent().unwrap_or(Path::new("."));
        let resolve = |path: &mut Option<PathBuf>| {
            *path = path.take().filter(|path| !path.as_os_str().is_empty()).map(|path| base.join(path));
        };
        for cluster in &mut file.clusters {
            resolve(&mut cluster.body.certificate_authority);
        }
        for Entry { body: user, .. } in &mut file.users {
            resolve(&mut user.client_certificate);
            resolve(&mut user.client_key);
            resolve(&mut user.token_file);
            // Others are in the directories of $PATH.
            if let Some(program) = &mut user.exec
                && program.command.contains('/')
            {
                program.command = base.join(&program.command).to_string_lossy().into_owned();
            }
        }
        Ok(file)
    }

    /// The configuration of the current context, as far as the overrides say nothing else.
    pub(super) fn configuration(self, overrides: &Overrides) -> Result<Config, ConfigError> {
        let chosen = |name: &Option<String>| given(name.clone());
        let context = match (chosen(&overrides.context), self.current_context) {
            (Some(name), _) => by_name(self.contexts, "context", &name)?,
            (None, Some(name)) => by_name(self.contexts, "current-context", &name)?,
            (None, None) if chosen(&overrides.cluster).or(chosen(&overrides.server)).is_some() => {
                Context::default()
            }
            (None, None) => {
                let names = names(&self.contexts);
                return Err(part(match names.is_empty() {
                    true => "there is no context".to_owned(),
                    false => format!(
                        "there is no current-context: choose one of {names} with `kubectl config use-context NAME`"
                    ),
                }));
            }
        };
        let cluster = match chosen(&overrides.cluster).or(given(context.cluster)) {
            Some(name) => by_name(self.clusters, "cluster", &name)?,
            None => Cluster::default(),
        };
        let user = match chosen(&overrides.user).or(given(context.user)) {
            Some(name) => by_name(self.users, "user", &name)?,
            None => User::default(),
        };
        let (cluster, user) = (cluster.with(overrides), user.with(overrides));
        let (config, info) = cluster.configuration()?;
        let impersonation = user.impersonation()?;
        // As upstream, which sends no secrets in clear text.
        let scheme = config.server.split("://").next().unwrap_or_default();
        let (credentials, authorization) = match scheme.eq_ignore_ascii_case("https") {
            true => user.credentials(info)?,
            false => (Credentials::Anonymous, None),
        };
        let namespace = chosen(&overrides.namespace).or(given(context.namespace)).unwrap_or(config.namespace);
        let timeout = overrides.request_timeout.unwrap_or(config.timeout);
        Ok(Config { namespace, timeout, impersonation, credentials, authorization, ..config })
    }
}

impl Cluster {
    fn with(mut self, overrides: &Overrides) -> Self {
        let server = given(overrides.server.clone());
        let name = given(overrides.tls_server_name.clone());
        if server.is_some() || name.is_some() {
            // The name in the file is that of the file's server.
            self.tls_server_name = name;
        }
        self.server = server.or(self.server);
        if overrides.insecure_skip_tls_verify || overrides.certificate_authority.is_some() {
            self.insecure_skip_tls_verify = Some(overrides.insecure_skip_tls_verify);
            self.certificate_authority = overrides.certificate_authority.clone();
            self.certificate_authority_data = None;
        }
        self
    }

    /// The configuration without a user, and the cluster as it is passed to credential plugins.
    fn configuration(self) -> Result<(Config, Value), ConfigError> {
        let server = given(self.server).ok_or_else(|| part("the cluster has no server"))?;
        let server = if server.contains("://") { server } else { format!("https://{server}") };
        let is_insecure = self.insecure_skip_tls_verify.unwrap_or_default();
        let authority =
            read_data(self.certificate_authority_data, self.certificate_authority, "certificate-authority")?;
        let trust = match &authority {
            Some(_) if is_insecure => {
                return Err(part(
                    "insecure-skip-tls-verify contradicts certificate-authority: remove one of them",
                ));
            }
            Some(_) => Trust::Authority,
            None if is_insecure => Trust::Anything,
            None => Trust::System,
        };
        let (name, proxy) = (given(self.tls_server_name), given(self.proxy_url));

        let mut info = Map::new();
        info.insert("server".to_owned(), server.as_str().into());
        let mut add =
            |key: &str, value: Option<Value>| info.extend(value.map(|value| (key.to_owned(), value)));
        add("tls-server-name", name.as_deref().map(Value::from));
        add("insecure-skip-tls-verify", is_insecure.then_some(true.into()));
        add("certificate-authority-data", authority.as_ref().map(|pem| STANDARD.encode(pem).into()));
        add("proxy-url", proxy.as_deref().map(Value::from));
        add("disable-compression", self.disable_compression.filter(|is_set| *is_set).map(Value::from));
        let extension = self.extensions.into_iter().find(|extension| extension.name == PLUGIN_EXTENSION);
        add("config", extension.map(|extension| extension.body));

        let name = name.map(|name| {
            let parsed = ServerName::try_from(name.clone());
            parsed
                .map_err(|_| part(format!("tls-server-name {name:?} is neither a host name nor an address")))
        });
        let proxy = proxy.map(|url| Proxy::parse(&url).map_err(part));
        let connection = Connection { trust, name: name.transpose()?, proxy: proxy.transpose()? };
        let config = Config::new(server, authority.unwrap_or_default(), Credentials::Anonymous);
        Ok((Config { connection, ..config }, info.into()))
    }
}

impl User {
    fn with(mut self, overrides: &Overrides) -> Self {
        if let Some(token) = given(overrides.token.clone()) {
            (self.token, self.token_file) = (Some(token), None);
        }
        if let Some(file) = overrides.client_certificate.clone() {
            (self.client_certificate, self.client_certificate_data) = (Some(file), None);
        }
        if let Some(file) = overrides.client_key.clone() {
            (self.client_key, self.client_key_data) = (Some(file), None);
        }
        self.as_user = given(overrides.as_user.clone()).or(self.as_user);
        self.as_uid = given(overrides.as_uid.clone()).or(self.as_uid);
        if !overrides.as_groups.is_empty() {
            self.as_groups = overrides.as_groups.clone();
        }
        self.as_user_extra.extend(overrides.as_user_extra.clone());
        self
    }

    /// The headers by which requests are those of another user.
    fn impersonation(&self) -> Result<HeaderMap, ConfigError> {
        let mut headers = HeaderMap::new();
        let mut add = |name: &str, value: &str| {
            let (Ok(name), Ok(text)) =
                (HeaderName::from_bytes(name.as_bytes()), HeaderValue::from_bytes(value.as_bytes()))
            else {
                return Err(part(format!(
                    "the user cannot impersonate {value:?}: it has an invalid character"
                )));
            };
            headers.append(name, text);
            Ok(())
        };
        let uid = self.as_uid.as_ref().filter(|uid| !uid.is_empty());
        if let Some(user) = self.as_user.as_ref().filter(|user| !user.is_empty()) {
            add("Impersonate-User", user)?;
        } else if uid.is_some() || !self.as_groups.is_empty() || !self.as_user_extra.is_empty() {
            return Err(part("as-uid, as-groups and as-user-extra need `as` with the name of a user"));
        }
        if let Some(uid) = uid {
            add("Impersonate-Uid", uid)?;
        }
        self.as_groups.iter().try_for_each(|group| add("Impersonate-Group", group))?;
        for (key, values) in &self.as_user_extra {
            let name = format!("Impersonate-Extra-{}", quote(key));
            values.iter().try_for_each(|value| add(&name, value))?;
        }
        Ok(headers)
    }

    /// The credentials, and the header `Authorization` that is sent beside a certificate. Those in the file take precedence over a plugin,
    /// as in kubectl.
    fn credentials(self, cluster: Value) -> Result<(Credentials, Option<String>), ConfigError> {
        let certificate =
            read_data(self.client_certificate_data, self.client_certificate, "client-certificate")?;
        let key = read_data(self.client_key_data, self.client_key, "client-key")?;
        // The token file takes precedence over an inline token, as in kubectl.
        let token = match self.token_file.map(read_token) {
            Some(Err(error)) => Some(given(self.token).ok_or(error)?),
            Some(Ok(token)) => Some(token),
            None => given(self.token),
        };
        let login = match (token, given(self.username)) {
            (Some(token), _) => Some(Credentials::Token(token)),
            (None, Some(user)) => {
                Some(Credentials::Password { user, password: self.password.unwrap_or_default() })
            }
            (None, None) => None,
        };
        match (certificate, key) {
            // A proxy may ask for the certificate, and the API server behind it for the token.
            (Some(certificate), Some(key)) => {
                let authorization = login.and_then(|login| login.login().authorization);
                return Ok((Credentials::Certificate { certificate, key }, authorization));
            }
            (None, None) => {}
            _ => return Err(part("the user needs both client-certificate and client-key")),
        }
        if let Some(login) = login {
            return Ok((login, None));
        }
        if let Some(mut program) = self.exec {
            program.cluster = program.provide_cluster_info.then_some(cluster);
            return Ok((Credentials::Plugin(Arc::new(Plugin::new(program).map_err(part)?)), None));
        }
        match self.auth_provider {
            Some(provider) => Err(part(format!(
                "the auth-provider {} of the user is not supported: use a credential plugin (`exec`)",
                provider["name"]
            ))),
            None => Ok((Credentials::Anonymous, None)),
        }
    }
}

#[cfg(test)]
mod tests;
