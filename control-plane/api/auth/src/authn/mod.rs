//! Authentication: client certificates, service account tokens, bootstrap tokens, and the anonymous user; with [`Settings`] also
//! ID tokens of other issuers, a token webhook and front proxies.
//!
//! A certificate's common name is the user name, its organizations are the groups. A request without credentials is
//! `system:anonymous`, which by default may only read health and version. Invalid credentials are 401, never anonymous.

mod bootstrap;
pub mod browser;
mod certificate;
pub mod external;
mod frontproxy;
mod impersonate;
pub mod jwt;
mod key;
pub mod legacy;
pub mod oidc;
#[cfg(test)]
pub(crate) mod tests;
pub mod token;
mod token_file;
pub mod token_use;
mod tokenwebhook;

pub use external::Settings;
pub use frontproxy::FrontProxySettings;
pub use oidc::configuration::OidcSettings;
pub use token_file::check_token_file;
pub use tokenwebhook::TokenWebhookSettings;

use crate::authn::token_use::TokenUses;
use crate::authz::Rbac;
use crate::reload::SettingsError;
use certificate::{ClientAuthorities, expiry};
use external::ExternalUsers;
use frontproxy::FrontProxy;
use http::HeaderMap;
use http::header::AUTHORIZATION;
use impersonate::Impersonations;
use jiff::Timestamp;
use jwt::{Claims, Keys, Token};
use parking_lot::RwLock;
use rustls_pki_types::CertificateDer;
use skep_api::expressions::identity::IdentityCompiler;
use skep_macros::dyn_async;
use skep_metrics::Exposition;
use skep_object::{Meta, Object, Status};
use skep_pki::tls::TlsError;
use skep_pki::{KUBELET_CLIENT, certificate_user};
use skep_registry::annotations::annotate;
use skep_registry::cache::Caches;
use skep_registry::hooks::{Authenticator, CertificateIdentity, ImpersonatedUser};
use skep_registry::request::{RequestInfo, UserInfo};
use skep_views::{Secret, View as _};
use std::borrow::Cow;
use std::sync::Arc;

/// Authenticates users by certificate or token.
pub struct Authn {
    keys: Arc<Keys>,
    caches: Arc<Caches>,
    authorizer: Arc<Rbac>,
    impersonations: Impersonations,
    /// Verify client certificates.
    clients: RwLock<ClientAuthorities>,
    /// The CA of client certificates at the start, in PEM; may be empty.
    client_ca: String,
    /// Further CAs of client certificates, which a rotation does not replace, in PEM.
    further_cas: String,
    /// Knows users that the cluster itself does not know.
    external: Option<Arc<ExternalUsers>>,
    token_uses: TokenUses,
}

impl Authn {
    /// An authenticator that looks up bound objects in `caches` and asks `authorizer` whether a user may impersonate.
    pub fn new(keys: Arc<Keys>, caches: Arc<Caches>, authorizer: Arc<Rbac>) -> Self {
        Authn {
            keys,
            caches,
            authorizer,
            impersonations: Impersonations::default(),
            clients: RwLock::default(),
            client_ca: String::new(),
            further_cas: String::new(),
            external: None,
            token_uses: TokenUses::default(),
        }
    }

    /// Records uses of tokens in Secrets in `token_uses`.
    #[must_use]
    pub fn with_token_uses(self, token_uses: TokenUses) -> Self {
        Authn { token_uses, ..self }
    }

    /// Also accepts client certificates of other CAs than the cluster's; before [`Authn::with_client_ca`].
    #[must_use]
    pub fn with_further_cas(self, further_cas: String) -> Self {
        Authn { further_cas, ..self }
    }

    /// Also accepts client certificates of this CA.
    ///
    /// # Errors
    /// If the CA is invalid.
    pub fn with_client_ca(self, ca_pem: &str) -> Result<Self, TlsError> {
        self.set_client_ca(ca_pem)?;
        Ok(Authn { client_ca: format!("{ca_pem}\n{}", self.further_cas), ..self })
    }

    /// Accepts client certificates of these CAs instead of the cluster's former ones, also on connections that are open.
    pub fn set_client_ca(&self, ca_pem: &str) -> Result<(), TlsError> {
        let authorities = ClientAuthorities::new(&format!("{ca_pem}\n{}", self.further_cas))?;
        *self.clients.write() = authorities;
        Ok(())
    }

    /// Also authenticates users as the settings say; after [`Authn::with_client_ca`]. Needs a runtime, in which configuration files and keys are read again.
    ///
    /// # Errors
    /// If a setting is invalid.
    pub fn with_settings(
        self,
        settings: &Settings,
        compiler: Arc<dyn IdentityCompiler>,
    ) -> Result<Self, SettingsError> {
        if settings.is_empty() {
            return Ok(self);
        }
        if let Some(front_proxy) = &settings.front_proxy {
            front_proxy.check_clients(&self.client_ca).map_err(SettingsError)?;
        }
        let external = ExternalUsers::start(settings, compiler).map_err(SettingsError)?;
        Ok(Authn { external: Some(external), ..self })
    }

    /// The user of a token, and which of the given audiences it is valid for; or the reason why it is invalid.
    pub async fn token_user(
        &self,
        token: &str,
        audiences: &[String],
    ) -> Result<(UserInfo, Vec<String>), String> {
        let known = self.caches.store().revision();
        let mut own = self.own_token_user(token, audiences);
        // Another server may have created the objects of a token a moment ago.
        if own.is_err() && self.is_own(token) && self.caches.confirm().await.is_ok_and(|now| now > known) {
            own = self.own_token_user(token, audiences);
        }
        let Some(external) = self.external.as_ref().filter(|_| own.is_err()) else { return own };
        match external.user(token, audiences, self.api_audiences(audiences)).await {
            Ok(Some(found)) => Ok(found),
            Ok(None) => own,
            Err(other) => own.map_err(|why| format!("[{why}, {other}]")),
        }
    }

    /// The audiences of the API server.
    pub fn audiences(&self) -> Vec<String> {
        self.keys.names.api_audiences()
    }

    /// Which of these audiences a token is for that names none.
    fn api_audiences(&self, audiences: &[String]) -> Result<Vec<String>, String> {
        jwt::common_audiences(&self.audiences(), audiences).map_err(|e| e.to_string())
    }

    /// Whether the cluster may have issued a token.
    fn is_own(&self, token: &str) -> bool {
        bootstrap::split(token).is_some() || self.keys.read(token).is_ok()
    }

    /// The user of a token that the cluster issued.
    fn own_token_user(&self, token: &str, audiences: &[String]) -> Result<(UserInfo, Vec<String>), String> {
        let now = Timestamp::now();
        let find = |resource: &str, namespace: &str, name: &str| {
            let row = self.caches.row("", "v1", resource)?;
            self.caches.latest(&row, namespace, name).ok().flatten()
        };
        if let Some((id, secret)) = bootstrap::split(token) {
            let kept = find("secrets", bootstrap::NAMESPACE, &bootstrap::name(id));
            let user = kept.and_then(|kept| bootstrap::user(&Secret::decode(&kept), id, secret, now));
            let user = user.ok_or_else(|| "unknown bootstrap token".to_owned())?;
            return Ok((user, self.api_audiences(audiences)?));
        }
        match self.keys.read(token).map_err(|e| e.to_string())? {
            Token::Bound(claims) => {
                let valid_for = jwt::check_claims(&claims, audiences, now).map_err(|e| e.to_string())?;
                check_bound_objects(&claims, now, find)?;
                note_stale_token(&claims, now);
                Ok((account_user(&claims), valid_for))
            }
            Token::Legacy(claims) => {
                annotate("authentication.k8s.io/legacy-token".to_owned(), || claims.sub.clone());
                let valid_for = self.api_audiences(audiences)?;
                let secret = legacy::check(&claims, token, find)?;
                // Also if it is marked invalid: somebody still needs it.
                self.token_uses.record(&claims.namespace, &claims.secret);
                let account = find("serviceaccounts", &claims.namespace, &claims.account);
                legacy::note_secret(&claims, &secret, account.as_deref());
                legacy::check_mark(&claims, &secret)?;
                Ok((legacy::user(&claims), valid_for))
            }
        }
    }
}

#[dyn_async]
impl Authenticator for Authn {
    fn certificate_identity(&self, certificates: &[CertificateDer<'_>]) -> CertificateIdentity {
        let Some((own, issuers)) = certificates.split_first() else { return CertificateIdentity::Absent };
        let issuer = self.clients.read().issuer(own, issuers);
        let expires = expiry(own);
        let identity = match (certificate_user(own), expires, issuer) {
            (Some(user), Some(expires), Some(issuer)) => CertificateIdentity::User { user, expires, issuer },
            _ => CertificateIdentity::Invalid,
        };
        match expires.filter(|_| self.front_proxy().is_some_and(|proxy| proxy.trusts(certificates))) {
            Some(expires) => CertificateIdentity::FrontProxy { expires, own: Box::new(identity) },
            None => identity,
        }
    }

    async fn authenticate(
        &self,
        headers: &HeaderMap,
        certificate_identity: &CertificateIdentity,
    ) -> Result<UserInfo, Status> {
        self.authenticate_for(headers, certificate_identity, "").await
    }

    async fn authenticate_for(
        &self,
        headers: &HeaderMap,
        certificate_identity: &CertificateIdentity,
        path: &str,
    ) -> Result<UserInfo, Status> {
        match self.presented_user(headers, certificate_identity).await? {
            // That user is only for connections to agents, whose addresses nodes choose.
            Some(user) if user.name == KUBELET_CLIENT => Err(Status::unauthorized()),
            Some(user) => Ok(user),
            None if self.external.as_ref().is_none_or(|external| external.allows_anonymous(path)) => {
                Ok(anonymous())
            }
            None => Err(Status::unauthorized()),
        }
    }

    async fn impersonate(
        &self,
        user: &UserInfo,
        headers: &HeaderMap,
        info: &RequestInfo,
    ) -> Result<Option<ImpersonatedUser>, Status> {
        let Some(impersonation) = impersonate::requested(headers)? else { return Ok(None) };
        impersonation.authorize(user, info, &self.authorizer, &self.impersonations).await.map(Some)
    }

    fn remove_identity(&self, headers: &mut HeaderMap) {
        if let Some(front_proxy) = self.front_proxy() {
            front_proxy.remove_identity(headers);
        }
    }

    fn expose(&self, out: &mut Exposition) {
        self.impersonations.expose(out);
        if let Some(external) = &self.external {
            external.expose(out);
        }
    }
}

impl Authn {
    fn front_proxy(&self) -> Option<&FrontProxy> {
        self.external.as_ref()?.front_proxy.as_ref()
    }

    /// The user whose credentials a request has; none if it has none, 401 if they are invalid.
    async fn presented_user(
        &self,
        headers: &HeaderMap,
        certificate_identity: &CertificateIdentity,
    ) -> Result<Option<UserInfo>, Status> {
        // A connection may last longer than its certificate.
        let is_current = |expires: &Timestamp| Timestamp::now() <= *expires;
        let mut identity = certificate_identity;
        if let CertificateIdentity::FrontProxy { expires, own } = certificate_identity {
            let front_proxy = self.front_proxy().filter(|_| is_current(expires));
            let named = front_proxy.and_then(|proxy| proxy.user(headers));
            if let Some(user) = named {
                return Ok(Some(with_authenticated_group(user)));
            }
            identity = own;
        }
        if let CertificateIdentity::User { user, expires, issuer } = identity
            && is_current(expires)
            && self.clients.read().contains(issuer)
        {
            return Ok(Some(user.clone()));
        }
        let token = bearer(headers).map(Cow::Borrowed).or_else(|| browser::token(headers).map(Cow::Owned));
        let Some(token) = token else {
            let is_absent = matches!(identity, CertificateIdentity::Absent);
            return if is_absent { Ok(None) } else { Err(Status::unauthorized()) };
        };
        match self.token_user(&token, &self.keys.names.api_audiences()).await {
            Ok((user, _)) => Ok(Some(user)),
            Err(why) => {
                tracing::debug!(why, "bearer token rejected");
                Err(Status::unauthorized())
            }
        }
    }
}

/// Adds the group of all authenticated users, unless the user is in it or is anonymous.
fn with_authenticated_group(mut user: UserInfo) -> UserInfo {
    const GROUPS: [&str; 2] = ["system:authenticated", "system:unauthenticated"];
    if user.name != "system:anonymous" && !GROUPS.iter().any(|group| user.in_group(group)) {
        user.groups.push(GROUPS[0].to_owned());
    }
    user
}

/// Compares two secrets by their digests, so that the time taken reveals nothing about them.
fn same_secret(a: &[u8], b: &[u8]) -> bool {
    let digest = |bytes| ring::digest::digest(&ring::digest::SHA256, bytes);
    digest(a).as_ref() == digest(b).as_ref()
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    let text = headers.get(AUTHORIZATION)?.to_str().ok()?.trim();
    let (scheme, token) = text.split_once(' ')?;
    (scheme.eq_ignore_ascii_case("bearer") && !token.trim().is_empty()).then(|| token.trim())
}

/// The user of requests without credentials.
pub fn anonymous() -> UserInfo {
    UserInfo {
        name: "system:anonymous".into(),
        groups: vec!["system:unauthenticated".into()],
        ..UserInfo::default()
    }
}

/// The user of valid claims.
fn account_user(claims: &Claims) -> UserInfo {
    let bound = &claims.bound;
    let groups = ["system:serviceaccounts".to_owned(), format!("system:serviceaccounts:{}", bound.namespace)];
    let mut user = UserInfo::new(claims.user(), &[&groups[0], &groups[1]]);
    user.uid.clone_from(&bound.serviceaccount.uid);
    let mut add_extra = |key: &str, value: String| {
        user.extra.insert(format!("authentication.kubernetes.io/{key}"), vec![value]);
    };
    add_extra("credential-id", format!("JTI={}", claims.jti));
    for (kind, target) in [("pod", &bound.pod), ("node", &bound.node)] {
        if let Some(target) = target {
            add_extra(&format!("{kind}-name"), target.name.clone());
            if !target.uid.is_empty() {
                add_extra(&format!("{kind}-uid"), target.uid.clone());
            }
        }
    }
    user
}

/// Namespace, name and UID of the pod whose token a user has shown.
#[must_use]
pub fn bound_pod(user: &UserInfo) -> Option<[&str; 3]> {
    let extra = |key: &str| user.extra.get(&format!("authentication.kubernetes.io/pod-{key}"))?.first();
    Some([impersonate::service_account(&user.name)?.0, extra("name")?, extra("uid")?])
}

/// Checks that every object the token is bound to still exists with the same UID. `find` gets resource, namespace and name.
fn check_bound_objects(
    claims: &Claims,
    now: Timestamp,
    find: impl Fn(&str, &str, &str) -> Option<Arc<Object>>,
) -> Result<(), String> {
    const GONE: &str = "service account token has been invalidated";
    let bound = &claims.bound;
    let node = bound.node.as_ref().filter(|_| bound.pod.is_none());
    let (account, namespace) = (&bound.serviceaccount, &*bound.namespace);
    let found = find("serviceaccounts", namespace, &account.name)
        .ok_or_else(|| format!("serviceaccounts {:?} not found", account.name))?;
    if *found.meta().uid != *account.uid {
        let (uid, claimed) = (&found.meta().uid, &account.uid);
        return Err(format!("service account UID ({uid}) does not match claim ({claimed})"));
    }
    if long_deleted(found.meta(), now) {
        return Err(format!("service account {namespace}/{} has been deleted", account.name));
    }
    for (resource, what, target) in [
        ("secrets", "secret", bound.secret.as_ref()),
        ("pods", "pod", bound.pod.as_ref()),
        ("nodes", "node", node),
    ] {
        let Some(target) = target else { continue };
        let namespace = if resource == "nodes" { "" } else { namespace };
        let found = find(resource, namespace, &target.name).ok_or(GONE)?;
        if *found.meta().uid != *target.uid {
            let (uid, claimed) = (&found.meta().uid, &target.uid);
            return Err(format!(
                "{what} UID ({uid}) does not match service account {what} ref claim ({claimed})"
            ));
        }
        if long_deleted(found.meta(), now) {
            return Err(GONE.into());
        }
    }
    Ok(())
}

/// Notes in the audit log that a client should have loaded a newer token from its volume.
fn note_stale_token(claims: &Claims, now: Timestamp) {
    let late = claims.bound.warnafter.map(|due| now.as_second() - due).filter(|late| *late > 0);
    if let Some(late) = late {
        let text = || format!("subject: {}, seconds after warning threshold: {late}", claims.sub);
        annotate("authentication.k8s.io/stale-token".to_owned(), text);
    }
}

/// Whether an object's deletion was due longer ago than the allowed clock skew.
fn long_deleted(meta: &Meta, now: Timestamp) -> bool {
    let at = meta.deletion_timestamp.as_ref().and_then(|t| t.parse::<Timestamp>().ok());
    at.is_some_and(|at| at.as_second() < now.as_second() - jwt::LEEWAY)
}
