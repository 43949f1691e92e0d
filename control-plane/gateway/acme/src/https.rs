//! Requests to the ACME server, which must have a certificate that this machine trusts. They are repeated while the server is busy.

use anyhow::Result;
use backon::{ExponentialBuilder, Retryable as _};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient, Problem};
use skep_http_client::{Limits, Proxy, is_temporary, retry_after};
use std::time::Duration;

const LIMITS: Limits = Limits::new(Duration::from_secs(30), 256 << 10);
const RETRY: ExponentialBuilder =
    ExponentialBuilder::new().with_min_delay(Duration::from_millis(250)).with_max_times(6);
/// After a longer pause, the caller repeats the request.
const LONGEST_PAUSE: Duration = Duration::from_secs(20);

/// The server asks for a pause.
#[derive(Debug, thiserror::Error)]
#[error("{detail}")]
pub(crate) struct Busy {
    pub(crate) pause: Option<Duration>,
    pub(crate) is_rate_limit: bool,
    pub(crate) detail: String,
}

#[derive(Clone)]
pub(crate) struct Client(skep_http_client::Client);

impl Client {
    /// A client for the server of a directory, by the proxy in `HTTPS_PROXY`.
    pub(crate) fn new(directory: &Uri) -> Result<Self> {
        let bundle = skep_tls::Authorities::system_bundle();
        anyhow::ensure!(
            !bundle.is_empty(),
            "the server's machine trusts no CA; install ca-certificates there"
        );
        let proxy = Proxy::of_environment(directory.host().unwrap_or_default())?;
        let tls = skep_tls::client(skep_tls::Authorities::from_pem(&bundle)?)?.with_no_client_auth();
        Ok(Client(skep_http_client::Client::new(Some(tls), proxy, |builder| builder.https_only(true))?))
    }

    async fn attempt(&self, request: &Request<Bytes>) -> Result<Response<Bytes>> {
        let response = self.0.send(request.clone(), LIMITS).await;
        let response = response.map_err(|error| anyhow::anyhow!("{}: {error}", request.uri()))?;
        let status = response.status();
        if !is_temporary(status) {
            return Ok(response);
        }
        let detail =
            serde_json::from_slice::<Problem>(response.body()).ok().and_then(|problem| problem.detail);
        anyhow::bail!(Busy {
            pause: retry_after(response.headers()),
            is_rate_limit: status == StatusCode::TOO_MANY_REQUESTS,
            detail: detail.unwrap_or_else(|| status.to_string()),
        })
    }

    /// Sends a request. If the server has seen its nonce before, it says so, and the caller signs the request again.
    pub(crate) async fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, Error> {
        let mut attempts = 0;
        let pause = |error: &anyhow::Error, usual: Option<Duration>| {
            attempts += 1;
            match error.downcast_ref::<Busy>() {
                Some(Busy { pause: Some(asked), .. }) => {
                    usual.and((*asked <= LONGEST_PAUSE).then_some(*asked))
                }
                Some(busy) => usual.filter(|_| !busy.is_rate_limit),
                // A connection may have been closed while it was idle.
                None => (attempts == 1).then_some(Duration::ZERO),
            }
        };
        let sent = (|| self.attempt(&request)).retry(RETRY).adjust(pause).await;
        sent.map_err(|error| Error::Other(error.reallocate_into_boxed_dyn_error_without_backtrace()))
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
