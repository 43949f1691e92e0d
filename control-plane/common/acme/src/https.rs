//! Requests to the ACME server, which must have a certificate that this machine trusts.

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::{self, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a response in bytes.
const MAX_RESPONSE: usize = 256 << 10;

pub(crate) struct Client(legacy::Client<HttpsConnector<HttpConnector>, BodyWrapper<Bytes>>);

impl Client {
    pub(crate) fn new() -> anyhow::Result<Self> {
        let bundle = skep_tls::Authorities::system_bundle();
        anyhow::ensure!(
            !bundle.is_empty(),
            "the server's machine trusts no CA; install ca-certificates there"
        );
        let tls = skep_tls::client(skep_tls::Authorities::from_pem(&bundle)?)?.with_no_client_auth();
        let connector = HttpsConnectorBuilder::new().with_tls_config(tls).https_only().enable_http1().build();
        Ok(Client(legacy::Client::builder(TokioExecutor::new()).build(connector)))
    }
}

impl HttpClient for Client {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let (url, response) = (request.uri().clone(), self.0.request(request));
        let whole = async {
            let (head, body) = response.await?.into_parts();
            let body = Limited::new(body, MAX_RESPONSE).collect().await.map_err(anyhow::Error::from_boxed)?;
            anyhow::Ok(Response::from_parts(head, Full::new(body.to_bytes())).into())
        };
        Box::pin(async move {
            let outcome = tokio::time::timeout(TIMEOUT, whole).await.unwrap_or_else(|late| Err(late.into()));
            outcome.map_err(|error| Error::Other(format!("{url}: {}", error.root_cause()).into()))
        })
    }
}
