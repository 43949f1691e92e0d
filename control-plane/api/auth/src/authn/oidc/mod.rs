//! OpenID Connect: users of other issuers, by their ID tokens.

pub mod configuration;
mod distributed;
mod fetch;
mod mapping;
mod provider;
pub(crate) mod signature;
mod validation;

use super::jwt;
use crate::document::joined;
use crate::metrics::{Calls, digest_label};
use configuration::Configuration;
use jiff::Timestamp;
use mapping::Rules;
use parking_lot::Mutex;
use provider::Provider;
use serde_json::{Map, Value};
use signature::SignedToken;
use skep_api::expressions::identity::IdentityCompiler;
use skep_metrics::{Exposition, Kind};
use skep_registry::request::UserInfo;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

/// The issuers whose tokens are accepted.
#[derive(Default)]
pub(crate) struct Issuers {
    issuers: Vec<Issuer>,
    /// The accepted signature algorithms.
    algorithms: Vec<String>,
}

struct Issuer {
    url: String,
    rules: Rules,
    provider: Arc<Provider>,
    /// The keys of other issuers, for distributed claims.
    others: Mutex<BTreeMap<String, Arc<Provider>>>,
}

/// The issuer of a token.
fn issuer_of(claims: &Map<String, Value>) -> Option<&str> {
    match claims.get("iss").and_then(Value::as_str)? {
        // Google's tokens may lack the scheme.
        "accounts.google.com" => Some("https://accounts.google.com"),
        other => Some(other),
    }
}

impl Issuers {
    /// The issuers of a configuration. Those that `before` has too keep their keys. Needs a runtime.
    pub(crate) fn new(
        configuration: &Configuration,
        algorithms: &[String],
        compiler: &dyn IdentityCompiler,
        before: &Issuers,
    ) -> Result<Self, String> {
        let own = [jwt::ISSUER, jwt::LEGACY_ISSUER];
        let rules = validation::compile(configuration, &own, compiler).map_err(|errors| joined(&errors))?;
        let mut issuers = Vec::new();
        for (authenticator, rules) in configuration.jwt.iter().zip(rules) {
            let issuer = &authenticator.issuer;
            let known = before.issuers.iter().map(|known| &known.provider).find(|known| known.serves(issuer));
            let provider = match known {
                Some(known) => known.clone(),
                None => Provider::start(issuer).map_err(|why| format!("issuer {}: {why}", issuer.url))?,
            };
            issuers.push(Issuer { url: issuer.url.clone(), rules, provider, others: Mutex::default() });
        }
        Ok(Issuers { issuers, algorithms: algorithms.to_vec() })
    }

    /// The user of a token; none if it is from none of the issuers.
    pub(crate) async fn user(&self, token: &str, calls: &Calls) -> Option<Result<UserInfo, String>> {
        if self.issuers.is_empty() {
            return None;
        }
        let token = SignedToken::parse(token)?;
        let from = issuer_of(&token.claims)?;
        let issuer = self.issuers.iter().find(|issuer| issuer.url == from)?;
        let began = Instant::now();
        let user = self.verified_user(issuer, &token).await;
        let result = if user.is_ok() { "success" } else { "failure" };
        let label = digest_label(issuer.url.as_bytes());
        calls.observe(&[label.as_str(), result], began.elapsed());
        Some(user)
    }

    async fn verified_user(&self, issuer: &Issuer, token: &SignedToken<'_>) -> Result<UserInfo, String> {
        let verified = self.verify(token, &issuer.provider, &issuer.rules.audiences).await;
        let mut claims = verified.map_err(|why| format!("oidc: verify token: {why}"))?;
        let expanded = self.expand(issuer, &mut claims).await;
        expanded.map_err(|why| format!("oidc: could not expand distributed claims: {why}"))?;
        mapping::user(&issuer.rules, &claims)
    }

    /// The claims of a token, if it is valid, for one of the audiences and signed with a key of `provider`.
    async fn verify(
        &self,
        token: &SignedToken<'_>,
        provider: &Provider,
        audiences: &[String],
    ) -> Result<Value, String> {
        if !self.algorithms.contains(&token.algorithm) {
            return Err(format!(
                "oidc: id token signed with unsupported algorithm, expected {:?} got {:?}",
                self.algorithms, token.algorithm
            ));
        }
        // Before the signature, so that old tokens cause no request to the issuer.
        let claims = Value::Object(token.claims.clone());
        mapping::check(&claims, audiences, Timestamp::now())?;
        provider.verify(token).await?;
        Ok(claims)
    }

    /// Appends the metrics of key fetches.
    pub(crate) fn expose(&self, out: &mut Exposition) {
        if self.issuers.is_empty() {
            return;
        }
        let mut family = out.family(
            "apiserver_authentication_jwt_authenticator_jwks_fetch_last_timestamp_seconds",
            Kind::Gauge,
            "Time of the last fetch of an issuer's keys, in seconds since 1970.",
        );
        for issuer in &self.issuers {
            issuer.provider.expose(&mut family);
        }
    }
}
