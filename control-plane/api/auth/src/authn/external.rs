//! The configured ways to authenticate beyond the cluster's own certificates and tokens: issuers, static tokens, the token
//! webhook, front proxies, and limits for anonymous requests.

use super::frontproxy::{FrontProxy, FrontProxySettings};
use super::oidc::Issuers;
use super::oidc::configuration::{Anonymous, Configuration, OidcSettings};
use super::oidc::signature::ALGORITHMS;
use super::token_file::TokenFile;
use super::tokenwebhook::{TokenWebhook, TokenWebhookSettings};
use super::with_authenticated_group;
use crate::metrics::Calls;
use crate::reload::{self, ConfigurationFile};
use parking_lot::RwLock;
use skep_api::expressions::identity::IdentityCompiler;
use skep_metrics::Exposition;
use skep_registry::request::UserInfo;
use std::path::PathBuf;
use std::sync::Arc;

/// Settings of authentication. Without any, clients use the cluster's certificates and tokens.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// File with an AuthenticationConfiguration, which is read again when it changes.
    pub configuration: Option<PathBuf>,
    /// One issuer, instead of those of a file.
    pub oidc: Option<OidcSettings>,
    /// File with static tokens, which is read once.
    pub token_file: Option<PathBuf>,
    /// The token webhook.
    pub webhook: Option<TokenWebhookSettings>,
    /// Trusted front proxies.
    pub front_proxy: Option<FrontProxySettings>,
    /// The only paths for requests without credentials, unless the file decides on those; none for all paths.
    pub anonymous_paths: Option<Vec<String>>,
}

impl Settings {
    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.configuration.is_none()
            && self.oidc.is_none()
            && self.token_file.is_none()
            && self.webhook.is_none()
            && self.front_proxy.is_none()
            && self.anonymous_paths.is_none()
    }
}

/// Authenticates users whom the cluster itself does not know.
pub struct ExternalUsers {
    issuers: RwLock<Arc<Issuers>>,
    /// Accepted signature algorithms.
    algorithms: Vec<String>,
    compiler: Arc<dyn IdentityCompiler>,
    file: Option<ConfigurationFile>,
    anonymous: Option<Anonymous>,
    anonymous_paths: Option<Vec<String>>,
    token_file: TokenFile,
    webhook: Option<TokenWebhook>,
    /// Trusted front proxies.
    pub(super) front_proxy: Option<FrontProxy>,
    calls: Calls,
}

impl ExternalUsers {
    /// Applies the settings and watches the configuration file. Needs a runtime.
    pub fn start(settings: &Settings, compiler: Arc<dyn IdentityCompiler>) -> Result<Arc<Self>, String> {
        if settings.configuration.is_some() && settings.oidc.is_some() {
            return Err("authentication-config file and oidc-* flags are mutually exclusive".to_owned());
        }
        let algorithms = match &settings.oidc {
            Some(oidc) => signing_algorithms(&oidc.signing_algorithms)?,
            None => ALGORITHMS.map(str::to_owned).to_vec(),
        };
        let issuers = |configuration: &Configuration| {
            Issuers::new(configuration, &algorithms, &*compiler, &Issuers::default())
        };
        let (file, configuration, issuers) = match (&settings.configuration, &settings.oidc) {
            (Some(path), _) => {
                let (file, (configuration, issuers)) =
                    ConfigurationFile::open(path.clone(), "authentication", |text| {
                        let configuration = Configuration::read(text)?;
                        let issuers = issuers(&configuration)?;
                        Ok((configuration, issuers))
                    })?;
                (Some(file), configuration, issuers)
            }
            (None, Some(oidc)) => {
                let configuration = Configuration::from(oidc);
                let issuers = issuers(&configuration).map_err(|why| format!("oidc-* flags: {why}"))?;
                (None, configuration, issuers)
            }
            (None, None) => (None, Configuration::default(), Issuers::default()),
        };
        let external = Arc::new(ExternalUsers {
            issuers: RwLock::new(Arc::new(issuers)),
            algorithms,
            compiler,
            file,
            anonymous: configuration.anonymous,
            anonymous_paths: settings.anonymous_paths.clone(),
            token_file: settings.token_file.as_deref().map(TokenFile::open).transpose()?.unwrap_or_default(),
            webhook: settings.webhook.as_ref().map(TokenWebhook::open).transpose()?,
            front_proxy: settings.front_proxy.as_ref().map(FrontProxy::new).transpose()?,
            calls: Calls::new(&["jwt_issuer_hash", "result"]),
        });
        if external.file.is_some() {
            reload::follow(&external, ExternalUsers::reload);
        }
        Ok(external)
    }

    /// Reads the configuration file again if it has changed.
    pub fn reload(&self) {
        let Some(file) = &self.file else { return };
        file.reload(|text| {
            let configuration = Configuration::read(text)?;
            if configuration.anonymous != self.anonymous {
                let why = "anonymous: Forbidden: changed from initial configuration file: restart the server to apply it";
                return Err(why.to_owned());
            }
            let before = self.issuers.read().clone();
            let issuers = Issuers::new(&configuration, &self.algorithms, &*self.compiler, &before)?;
            *self.issuers.write() = Arc::new(issuers);
            Ok(())
        });
    }

    /// Whether a request without credentials for this path is allowed.
    pub(super) fn allows_anonymous(&self, path: &str) -> bool {
        let has_it = |paths: &Vec<String>| paths.iter().any(|one| one == path);
        match &self.anonymous {
            Some(anonymous) => anonymous.enabled && (anonymous.paths.is_empty() || has_it(&anonymous.paths)),
            None => self.anonymous_paths.as_ref().is_none_or(has_it),
        }
    }

    /// The user of a token that is not the cluster's own, and its audiences; none if nobody knows it. `of_api` are those of `audiences`
    /// that name the API server.
    pub async fn user(
        &self,
        token: &str,
        audiences: &[String],
        of_api: Result<Vec<String>, String>,
    ) -> Result<Option<(UserInfo, Vec<String>)>, String> {
        if let Some(user) = self.token_file.user(token) {
            return Ok(Some((user, of_api?)));
        }
        let issuers = self.issuers.read().clone();
        let found = issuers.user(token, &self.calls).await;
        let failure = match found {
            Some(Ok(user)) => return Ok(Some((with_authenticated_group(user), of_api?))),
            Some(Err(why)) => Some(why),
            None => None,
        };
        let asked = match &self.webhook {
            Some(webhook) => webhook.user(token, audiences).await,
            None => Ok(None),
        };
        match (asked, failure) {
            (Ok(Some(user)), _) => Ok(Some(user)),
            (Ok(None), None) => Ok(None),
            (Ok(None), Some(why)) | (Err(why), None) => Err(why),
            (Err(why), Some(first)) => Err(format!("[{first}, {why}]")),
        }
    }

    /// Appends the metrics.
    pub(super) fn expose(&self, out: &mut Exposition) {
        if let Some(file) = &self.file {
            file.expose(out);
        }
        self.issuers.read().expose(out);
        self.calls.expose_durations(
            out,
            "apiserver_authentication_jwt_authenticator_latency_seconds",
            "Time to authenticate the token of an issuer, in seconds.",
        );
    }
}

/// The accepted algorithms: RS256 if none are named.
fn signing_algorithms(named: &[String]) -> Result<Vec<String>, String> {
    if let Some(unknown) = named.iter().find(|name| !ALGORITHMS.contains(&name.as_str())) {
        let known = ALGORITHMS.join(", ");
        return Err(format!(
            "oidc: unsupported signing alg: {unknown:?}: --oidc-signing-algs may have {known}"
        ));
    }
    Ok(if named.is_empty() { vec!["RS256".to_owned()] } else { named.to_vec() })
}
