//! Requests to the ACME server, which must have a certificate that this machine trusts. They are repeated while the server is busy.

use anyhow::{Context as _, Result};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::{self, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient, Problem};
use skep_client::headers::retry_after;
use skep_client::net::{Dialer, Proxy};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a response in bytes.
const MAX_RESPONSE: usize = 256 << 10;
/// So many times a request is repeated, each time after at most so long.
const REPEATS: (u32, Duration) = (6, Duration::from_secs(20));

/// The server asks for a pause.
#[derive(Debug)]
pub(crate) struct Busy {
    pub(crate) pause: Option<Duration>,
    pub(crate) detail: String,
}

impl std::fmt::Display for Busy {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(&self.detail)
    }
}

impl std::error::Error for Busy {}

#[derive(Clone)]
pub(crate) struct Client(legacy::Client<HttpsConnector<Dialer>, Full<Bytes>>);

impl Client {
    /// A client for the server of a directory, by the proxy in `HTTPS_PROXY`.
    pub(crate) fn new(directory: &Uri) -> Result<Self> {
        let bundle = skep_tls::Authorities::system_bundle();
        anyhow::ensure!(
            !bundle.is_empty(),
            "the server's machine trusts no CA; install ca-certificates there"
        );
        let proxy =
            Proxy::of_environment(directory.host().unwrap_or_default()).map_err(anyhow::Error::msg)?;
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        let tls = skep_tls::client(skep_tls::Authorities::from_pem(&bundle)?)?.with_no_client_auth();
        let connector = HttpsConnectorBuilder::new().with_tls_config(tls).https_only().enable_http1();
        Ok(Client(
            legacy::Client::builder(TokioExecutor::new())
                .build(connector.wrap_connector(Dialer::new(tcp, proxy.as_ref()))),
        ))
    }

    async fn once(&self, request: Request<Bytes>) -> Result<Response<Bytes>> {
        let whole = async {
            let (head, body) = self.0.request(request.map(Full::new)).await?.into_parts();
            let body = Limited::new(body, MAX_RESPONSE).collect().await.map_err(anyhow::Error::from_boxed)?;
            Ok(Response::from_parts(head, body.to_bytes()))
        };
        tokio::time::timeout(TIMEOUT, whole).await.context("no answer")?
    }

    /// Sends a request. If the server has seen its nonce before, it says so, and the caller signs the request again.
    pub(crate) async fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, Error> {
        let mut repeats = 0;
        loop {
            let outcome = self.once(request.clone()).await;
            let response = outcome
                .map_err(|error| Error::Other(format!("{}: {}", request.uri(), error.root_cause()).into()));
            let (is_limited, pause) = match &response {
                Ok(response) if matches!(response.status().as_u16(), 429 | 502..=504) => {
                    (response.status() == StatusCode::TOO_MANY_REQUESTS, retry_after(response.headers()))
                }
                // A connection may have been closed while it was idle.
                Err(_) if repeats == 0 => (false, Some(Duration::ZERO)),
                _ => return response,
            };
            match pause.or((!is_limited).then(|| Duration::from_millis(250 << repeats))) {
                Some(pause) if repeats < REPEATS.0 && pause <= REPEATS.1 => tokio::time::sleep(pause).await,
                _ => {
                    let response = response?;
                    let detail = serde_json::from_slice::<Problem>(response.body())
                        .ok()
                        .and_then(|problem| problem.detail);
                    return Err(Error::Other(Box::new(Busy {
                        pause,
                        detail: detail.unwrap_or_else(|| response.status().to_string()),
                    })));
                }
            }
            repeats += 1;
        }
    }
}

impl HttpClient for Client {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let (client, (head, body)) = (self.clone(), request.into_parts());
        Box::pin(async move {
            let Ok(body) = body.collect().await;
            Ok(client.send(Request::from_parts(head, body.to_bytes())).await?.map(Full::new).into())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_is_in_seconds_or_until_a_date() {
        let pause = |text: &str| {
            retry_after(&[(http::header::RETRY_AFTER, text.parse().unwrap())].into_iter().collect())
        };
        assert_eq!(
            [pause("7"), pause("Sun, 06 Nov 1994 08:49:37 GMT"), pause("soon")],
            [Some(Duration::from_secs(7)), Some(Duration::ZERO), None]
        );
    }
}
