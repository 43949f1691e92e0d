//! Sends reviews to the webhook that a kubeconfig names.

use bytes::Bytes;
use http::Method;
use serde_json::Value;
use skep_client::net::collect;
use skep_client::{Config, HttpClient};
use skep_dial::webhook::MAX_RESPONSE;
use skep_object::Status;
use std::path::Path;
use std::time::{Duration, Instant};

/// Delay before the first retry; each further delay is 1.5 times as long.
const FIRST_DELAY: Duration = Duration::from_millis(500);
/// Maximum number of calls for one review.
const ATTEMPTS: u32 = 5;

/// The outcome of one call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallResult {
    /// The webhook answered.
    Success,
    /// It did not answer in time.
    Timeout,
    /// The call failed.
    Error,
}

impl CallResult {
    /// The label in upstream's metrics.
    pub(crate) fn label(self) -> &'static str {
        match self {
            CallResult::Success => "success",
            CallResult::Timeout => "timeout",
            CallResult::Error => "error",
        }
    }
}

/// Whether no other machine can read or change what is sent to a URL.
fn is_private(url: &str) -> bool {
    let Ok(url) = url.parse::<http::Uri>() else { return false };
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_loopback =
        host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback());
    url.scheme_str() == Some("https") || (url.scheme_str() == Some("http") && is_loopback)
}

/// A client of the webhook that is the current cluster of a kubeconfig. Changes of the file take effect by themselves.
pub fn webhook_client(kubeconfig: &Path, user_agent: &str) -> Result<HttpClient, String> {
    let named = |why: &dyn std::fmt::Display| format!("{}: {why}", kubeconfig.display());
    let config = Config::from_file(kubeconfig).map_err(|why| named(&why))?;
    if !is_private(&config.server) {
        let url = &config.server;
        return Err(named(&format!(
            "the webhook's URL {url:?} must begin with https://, or name a loopback address"
        )));
    }
    let client = HttpClient::new(&config, user_agent).map_err(|why| named(&why))?;
    Ok(client.with_max_response(MAX_RESPONSE))
}

/// A webhook that answers reviews.
pub(crate) struct Reviewer {
    client: HttpClient,
    timeout: Duration,
}

impl Reviewer {
    /// The webhook that a kubeconfig names.
    pub(crate) fn open(kubeconfig: &Path, timeout: Duration) -> Result<Self, String> {
        Ok(Reviewer { client: webhook_client(kubeconfig, "kube-apiserver")?, timeout })
    }

    /// Calls the webhook once. The inner error is that of a successful response whose body is unusable.
    async fn call(&self, review: Bytes) -> Result<Result<Value, String>, Status> {
        let response = self.client.send(Method::POST, "", "application/json", review).await?;
        Ok(match collect(response, MAX_RESPONSE).await {
            Ok(body) => {
                serde_json::from_slice(&body).map_err(|why| format!("the response is not valid JSON: {why}"))
            }
            Err(status) => Err(status.message),
        })
    }

    /// Sends a review and returns the answer. Overload and internal errors of the webhook are tried again. `observe` gets each
    /// call with its duration.
    pub(crate) async fn review(
        &self,
        review: &Value,
        observe: impl Fn(CallResult, Duration) + Send + Sync,
    ) -> Result<Value, String> {
        let review = Bytes::from(review.to_string());
        let (mut delay, mut attempt) = (FIRST_DELAY, 1);
        loop {
            let began = Instant::now();
            let status = match tokio::time::timeout(self.timeout, self.call(review.clone())).await {
                Ok(Ok(answer)) => {
                    observe(
                        if answer.is_ok() { CallResult::Success } else { CallResult::Error },
                        began.elapsed(),
                    );
                    return answer;
                }
                Ok(Err(status)) => status,
                Err(_) => {
                    observe(CallResult::Timeout, began.elapsed());
                    return Err(format!("no answer within {:?}", self.timeout));
                }
            };
            let result = if status.code == 504 { CallResult::Timeout } else { CallResult::Error };
            observe(result, began.elapsed());
            if attempt >= ATTEMPTS || !matches!(status.code, 429 | 500 | 504) {
                return Err(status.message);
            }
            tokio::time::sleep(delay).await;
            (delay, attempt) = (delay * 3 / 2, attempt + 1);
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn plain_http_is_only_for_this_machine() {
        for url in ["https://192.0.2.1", "http://127.0.0.1:8765/audit", "http://[::1]", "http://localhost:1"]
        {
            assert!(super::is_private(url), "{url}");
        }
        for url in
            ["http://192.0.2.1", "http://localhost.example", "http://127.0.0.1@a.example", "127.0.0.1", ""]
        {
            assert!(!super::is_private(url), "{url}");
        }
    }
}
