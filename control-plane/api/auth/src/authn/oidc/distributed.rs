//! Distributed claims: instead of the groups, a token names the endpoint that returns them, in a token of their own (OpenID Connect
//! Core 1.0, section 5.6.2). Error messages are upstream's.

use super::mapping::ClaimSource;
use super::provider::Provider;
use super::signature::SignedToken;
use super::{Issuer, Issuers, issuer_of};
use serde_json::Value;
use std::sync::Arc;

/// Maximum number of issuers whose keys are kept besides the configured ones.
const MAX_ISSUERS: usize = 16;

/// Where a claim is.
#[derive(Debug, PartialEq)]
struct Endpoint<'a> {
    url: &'a str,
    access_token: Option<&'a str>,
}

/// The endpoint for a claim; none if the token has the claim, or if nobody has it.
fn endpoint<'a>(claims: &'a Value, claim: &str) -> Result<Option<Endpoint<'a>>, String> {
    let names = claims.get("_claim_names").filter(|_| claims.get(claim).is_none());
    let Some(names) = names else { return Ok(None) };
    let names = names.as_object().ok_or("oidc: error parsing distributed claim names: not an object")?;
    let sources = claims.get("_claim_sources").ok_or("oidc: no claim sources")?;
    let Some(source) = names.get(claim).and_then(Value::as_str) else { return Ok(None) };
    let found = sources.get(source).ok_or_else(|| {
        format!("id token _claim_names contained a source {source} missing in _claims_sources")
    })?;
    let text = |key: &str| found.get(key).and_then(Value::as_str).filter(|text| !text.is_empty());
    Ok(text("endpoint").map(|url| Endpoint { url, access_token: text("access_token") }))
}

impl Issuers {
    /// Adds the groups to verified claims that only name their endpoint.
    pub(super) async fn expand(&self, issuer: &Issuer, claims: &mut Value) -> Result<(), String> {
        let Some(ClaimSource::Claim { name: claim, .. }) = &issuer.rules.groups else { return Ok(()) };
        let Some(Endpoint { url, access_token }) = endpoint(claims, claim)? else { return Ok(()) };
        let answer = issuer.provider.get(url, access_token).await;
        let answer = answer.map_err(|why| format!("while getting distributed claim {claim:?}: {why}"))?;
        let token = str::from_utf8(&answer).ok().and_then(|text| SignedToken::parse(text.trim()));
        let token = token.ok_or_else(|| {
            format!(
                "getting untrusted issuer from endpoint {url} failed for claim {claim:?}: malformed token"
            )
        })?;
        let keys = issuer.keys_of(issuer_of(&token.claims).unwrap_or_default());
        let verified = self.verify(&token, &keys, &issuer.rules.audiences).await;
        let mut found = verified.map_err(|why| format!("verify distributed claim token: {why}"))?;
        let value = found.get_mut(claim).map(Value::take).ok_or_else(|| {
            format!("jwt returned by distributed claim endpoint {url:?} did not contain claim: {claim}")
        })?;
        claims[claim.as_str()] = value;
        Ok(())
    }
}

impl Issuer {
    /// The keys of an issuer of such tokens, which is reached with the same authorities.
    fn keys_of(&self, url: &str) -> Arc<Provider> {
        if url == self.url {
            return self.provider.clone();
        }
        let mut others = self.others.lock();
        if others.len() >= MAX_ISSUERS && !others.contains_key(url) {
            others.clear();
        }
        others.entry(url.to_owned()).or_insert_with(|| self.provider.of_issuer(url)).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn endpoint_is_that_of_the_claims_source() {
        let sources = json!({"s": {"endpoint": "https://a/b", "access_token": "t"}, "inline": {"JWT": "x"}});
        let names = json!({"groups": "s", "roles": "none", "other": "inline"});
        let claims = json!({"sub": "ann", "_claim_names": names, "_claim_sources": sources});
        let wanted = Endpoint { url: "https://a/b", access_token: Some("t") };
        assert_eq!(endpoint(&claims, "groups"), Ok(Some(wanted)));
        for claim in ["sub", "absent", "other"] {
            assert_eq!(endpoint(&claims, claim), Ok(None), "{claim}");
        }
        assert!(endpoint(&claims, "roles").unwrap_err().contains("a source none missing"));
        assert_eq!(endpoint(&json!({"sub": "ann"}), "groups"), Ok(None));
        let incomplete = json!({"_claim_names": names});
        assert_eq!(endpoint(&incomplete, "groups").unwrap_err(), "oidc: no claim sources");
    }
}
