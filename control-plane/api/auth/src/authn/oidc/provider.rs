//! The keys of an issuer: found by discovery, fetched over HTTPS and kept, also while the issuer is down.

use super::configuration::Issuer;
use super::fetch;
use super::signature::{KeySet, SignedToken};
use crate::metrics::{digest_label, server_label};
use bytes::Bytes;
use parking_lot::Mutex;
use serde_json::Value;
use skep_metrics::Family;
use skep_pki::tls;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_rustls::TlsConnector;

/// Number of fetches that unknown keys can cause at once.
const BURST: u32 = 5;
/// Time after which unknown keys can cause another fetch.
const REFILL: Duration = Duration::from_secs(10);
/// Delay before the first fetch is tried again.
const RETRY: Duration = Duration::from_secs(10);

/// An issuer's keys.
pub(super) struct Provider {
    /// What the issuer is reached by.
    issuer: Issuer,
    tls: TlsConnector,
    state: Mutex<State>,
    /// Held during a fetch, so that there is one at a time.
    fetching: tokio::sync::Mutex<()>,
}

struct State {
    keys: Arc<KeySet>,
    /// URL of the keys, once discovery has found it.
    keys_url: Option<String>,
    /// Number of fetches so far, failed ones included.
    fetches: u64,
    /// The error of the last fetch.
    failure: Option<String>,
    allowance: Allowance,
    /// Time of the last success and of the last failure, in seconds.
    times: [Option<i64>; 2],
}

/// How many fetches are allowed at present.
struct Allowance {
    left: u32,
    since: Instant,
}

impl Allowance {
    fn take(&mut self, now: Instant) -> bool {
        let due = now.saturating_duration_since(self.since).as_secs() / REFILL.as_secs();
        if due > 0 {
            let due = u32::try_from(due).unwrap_or(BURST);
            *self = Allowance { left: self.left.saturating_add(due).min(BURST), since: now };
        }
        let allowed = self.left > 0;
        self.left = self.left.saturating_sub(1);
        allowed
    }
}

impl Provider {
    /// The keys of an issuer, which are fetched in the background. Needs a runtime.
    pub(super) fn start(issuer: &Issuer) -> Result<Arc<Self>, String> {
        let tls = tls::verifying_client(issuer.certificate_authority.as_bytes());
        let provider = Provider::new(issuer.clone(), tls.map_err(|why| why.to_string())?.into());
        let weak = Arc::downgrade(&provider);
        tokio::spawn(async move {
            while let Some(provider) = weak.upgrade() {
                let (fetches, _) = provider.keys();
                match provider.refresh(fetches).await {
                    Ok(()) => return,
                    Err(error) => {
                        let issuer = &provider.issuer.url;
                        tracing::warn!(
                            issuer,
                            error,
                            "cannot fetch the issuer's keys, so its tokens are rejected; retrying"
                        );
                    }
                }
                drop(provider);
                tokio::time::sleep(RETRY).await;
            }
        });
        Ok(provider)
    }

    fn new(issuer: Issuer, tls: TlsConnector) -> Arc<Self> {
        let state = State {
            keys: Arc::default(),
            keys_url: None,
            fetches: 0,
            failure: None,
            allowance: Allowance { left: BURST, since: Instant::now() },
            times: [None; 2],
        };
        let fetching = tokio::sync::Mutex::default();
        Arc::new(Provider { issuer, tls, state: Mutex::new(state), fetching })
    }

    /// The keys of another issuer with the same authorities, which are fetched when a token needs them.
    pub(super) fn of_issuer(&self, url: &str) -> Arc<Self> {
        let (url, discovery_url) = (url.to_owned(), String::new());
        Provider::new(Issuer { url, discovery_url, ..self.issuer.clone() }, self.tls.clone())
    }

    /// Reads a document from a server with the issuer's authorities.
    pub(super) async fn get(&self, url: &str, access_token: Option<&str>) -> Result<Bytes, String> {
        fetch::get(&self.tls, url, access_token).await
    }

    /// Whether this is the provider of an issuer that is reached in the same way.
    pub(super) fn serves(&self, issuer: &Issuer) -> bool {
        let route =
            |of: &Issuer| (of.url.clone(), of.discovery_url.clone(), of.certificate_authority.clone());
        route(&self.issuer) == route(issuer)
    }

    /// The number of fetches and the known keys.
    fn keys(&self) -> (u64, Arc<KeySet>) {
        let state = self.state.lock();
        (state.fetches, state.keys.clone())
    }

    /// Verifies a token's signature. If no known key fits, the keys are fetched again, at a limited rate.
    pub(super) async fn verify(&self, token: &SignedToken<'_>) -> Result<(), String> {
        let (fetches, keys) = self.keys();
        if keys.verifies(token) {
            return Ok(());
        }
        let refreshed = self.refresh(fetches).await;
        if self.keys().1.verifies(token) {
            return Ok(());
        }
        refreshed.map_err(|why| format!("failed to verify signature: fetching keys {why}"))?;
        Err("failed to verify signature: failed to verify id token signature".to_owned())
    }

    /// Fetches the keys, unless another request has done so since there were `seen` fetches.
    async fn refresh(&self, seen: u64) -> Result<(), String> {
        let _only = self.fetching.lock().await;
        let keys_url = {
            let mut state = self.state.lock();
            if state.fetches != seen {
                return state.failure.clone().map_or(Ok(()), Err);
            }
            if !state.allowance.take(Instant::now()) {
                let wait = REFILL.as_secs();
                return Err(format!("too often: the keys are fetched again in at most {wait} s"));
            }
            state.keys_url.clone()
        };
        let fetched = self.fetch(keys_url).await;
        let now = jiff::Timestamp::now().as_second();
        let mut state = self.state.lock();
        state.fetches += 1;
        match fetched {
            Ok((keys_url, keys)) => {
                state.keys = Arc::new(keys);
                state.keys_url = Some(keys_url);
                state.failure = None;
                state.times[0] = Some(now);
                Ok(())
            }
            Err(why) => {
                // The issuer may have moved its keys.
                state.keys_url = None;
                state.failure = Some(why.clone());
                state.times[1] = Some(now);
                Err(why)
            }
        }
    }

    async fn fetch(&self, keys_url: Option<String>) -> Result<(String, KeySet), String> {
        let keys_url = match keys_url {
            Some(known) => known,
            None => {
                let url = self.issuer.discovery_document();
                let document = self.get(&url, None).await?;
                keys_url_of(&document, &self.issuer.url).map_err(|why| format!("{url}: {why}"))?
            }
        };
        let keys = self.get(&keys_url, None).await?;
        let keys = KeySet::parse(&keys).map_err(|why| format!("{keys_url}: {why}"))?;
        Ok((keys_url, keys))
    }

    /// Appends the times of the last fetches to a metric.
    pub(super) fn expose(&self, family: &mut Family<'_>) {
        let (issuer, server) = (digest_label(self.issuer.url.as_bytes()), server_label());
        let times = self.state.lock().times;
        for (result, time) in ["success", "failure"].into_iter().zip(times) {
            if let Some(time) = time {
                let hashes = [("apiserver_id_hash", server.as_str()), ("jwt_issuer_hash", issuer.as_str())];
                family.sample(&[hashes[0], hashes[1], ("result", result)], time);
            }
        }
    }
}

/// The URL of the keys in the discovery document of `issuer`.
fn keys_url_of(document: &[u8], issuer: &str) -> Result<String, String> {
    let document: Value = serde_json::from_slice(document)
        .map_err(|why| format!("oidc: failed to decode provider discovery object: {why}"))?;
    let text = |name: &str| skep_object::go::field(&document, name).as_str().unwrap_or_default();
    if text("issuer") != issuer {
        return Err(format!(
            "oidc: issuer did not match the issuer returned by provider, expected {issuer:?} got {:?}",
            text("issuer")
        ));
    }
    match text("jwks_uri") {
        "" => Err("provider did not return JWKS URL".to_owned()),
        url => Ok(url.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fetches_are_limited_to_a_burst_and_then_one_each_ten_seconds() {
        let start = Instant::now();
        let mut allowance = Allowance { left: BURST, since: start };
        let allowed = |allowance: &mut Allowance, seconds: u64| {
            let now = start + Duration::from_secs(seconds);
            (0..100).filter(|_| allowance.take(now)).count()
        };
        assert_eq!(allowed(&mut allowance, 0), 5);
        assert_eq!(allowed(&mut allowance, 9), 0);
        assert_eq!(allowed(&mut allowance, 10), 1);
        assert_eq!(allowed(&mut allowance, 1000), 5);
    }

    #[test]
    fn discovery_document_of_another_issuer_is_rejected() {
        let document = br#"{"issuer": "https://a", "jwks_uri": "https://a/keys"}"#;
        assert_eq!(keys_url_of(document, "https://a").as_deref(), Ok("https://a/keys"));
        assert!(
            keys_url_of(document, "https://b")
                .unwrap_err()
                .contains("expected \"https://b\" got \"https://a\"")
        );
        assert!(keys_url_of(br#"{"issuer": "https://a"}"#, "https://a").unwrap_err().contains("JWKS URL"));
        assert!(keys_url_of(b"<html>", "https://a").is_err());
    }
}
