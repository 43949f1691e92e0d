//! Token webhook: asks another service whose a bearer token is, by TokenReviews.

use super::{jwt, with_authenticated_group};
use crate::metrics::digest;
use crate::recent::RecentAnswers;
use crate::reviewer::Reviewer;
use serde_json::{Value, json};
use skep_registry::request::UserInfo;
use skep_views::FromTree as _;
use skep_views::accounts::{Review, User};
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Timeout of one call.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of cached answers.
const MAX_ANSWERS: usize = 8192;

/// The token webhook, as kube-apiserver's `--authentication-token-webhook-*` flags have it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenWebhookSettings {
    /// A kubeconfig whose cluster is the webhook.
    pub kubeconfig: PathBuf,
    /// How long answers are used again.
    pub cache_ttl: Duration,
    /// Version of the TokenReviews: `v1` or `v1beta1`.
    pub version: String,
}

/// A user and the audiences that the token is valid for.
type Authenticated = (UserInfo, Vec<String>);

/// A token webhook.
pub(super) struct TokenWebhook {
    reviewer: Reviewer,
    version: String,
    cache_ttl: Duration,
    answers: RecentAnswers<Option<Authenticated>>,
}

impl TokenWebhook {
    /// Reads the kubeconfig.
    pub(super) fn open(settings: &TokenWebhookSettings) -> Result<Self, String> {
        if !["v1", "v1beta1"].contains(&settings.version.as_str()) {
            return Err(format!(
                "unsupported authentication webhook version {:?}, supported versions are \"v1\", \"v1beta1\"",
                settings.version
            ));
        }
        Ok(TokenWebhook {
            reviewer: Reviewer::open(&settings.kubeconfig, TIMEOUT)?,
            version: settings.version.clone(),
            cache_ttl: settings.cache_ttl,
            answers: RecentAnswers::new(MAX_ANSWERS),
        })
    }

    /// The user of a token, if the webhook knows it and the token is for one of the audiences. Errors are not cached.
    pub(super) async fn user(
        &self,
        token: &str,
        audiences: &[String],
    ) -> Result<Option<Authenticated>, String> {
        let spec = json!({"token": token, "audiences": audiences});
        let key = digest(spec.to_string().as_bytes());
        if let Some(known) = self.answers.get(&key, Instant::now()) {
            return Ok(known);
        }
        let api_version = format!("authentication.k8s.io/{}", self.version);
        let review = json!({"apiVersion": api_version, "kind": "TokenReview", "metadata": {}, "spec": spec, "status": {"user": {}}});
        let answered = self.reviewer.review(&review, |_, _| ()).await;
        let answer = answered.inspect_err(|error| tracing::error!(error, "token webhook failed"))?;
        let user = read(&answer, audiences)?;
        self.answers.put(key, user.clone(), Instant::now(), self.cache_ttl);
        Ok(user)
    }
}

/// Reads the answer for a token that must be for one of `audiences`.
fn read(answer: &Value, audiences: &[String]) -> Result<Option<Authenticated>, String> {
    let status = Review::from_tree(answer).status;
    // A webhook that names no audiences ignores them, so that the token is for the API server.
    let mut valid_for = status.audiences.into_vec();
    if valid_for.is_empty() {
        valid_for.push(jwt::ISSUER.to_owned());
    }
    valid_for.retain(|audience| audiences.contains(audience));
    if valid_for.is_empty() {
        return Ok(None);
    }
    if !status.authenticated {
        return if status.error.is_empty() { Ok(None) } else { Err(status.error) };
    }
    let User { name, uid, groups, extra } = status.user;
    let extra = extra.iter().filter_map(Value::as_object).flatten();
    let extra = extra.map(|(key, values)| (key.clone(), Box::<[String]>::from_tree(values).into())).collect();
    let user = UserInfo { name, uid, groups: groups.into(), extra };
    Ok(Some((with_authenticated_group(user), valid_for)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answer_becomes_a_user_for_the_common_audiences() {
        let own = [jwt::ISSUER.to_owned()];
        let user = json!({"username": "ann", "uid": "1", "groups": ["a"], "extra": {"k": ["v"]}});
        let read = |status: Value| read(&json!({ "status": status }), &own);
        let (found, audiences) = read(json!({"authenticated": true, "user": user})).unwrap().unwrap();
        assert_eq!((found.name.as_str(), audiences.as_slice()), ("ann", &own[..]));
        assert_eq!(found.groups, ["a", "system:authenticated"]);
        assert_eq!(found.extra["k"], ["v"]);
        assert_eq!(read(json!({"authenticated": true, "user": user, "audiences": ["other"]})), Ok(None));
        assert_eq!(read(json!({"authenticated": false})), Ok(None));
        assert_eq!(read(json!({"error": "revoked"})), Err("revoked".to_owned()));
        assert_eq!(read(Value::Null), Ok(None));
    }
}
