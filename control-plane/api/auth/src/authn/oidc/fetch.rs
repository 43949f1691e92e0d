//! Reads documents over HTTPS.

use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, HOST, USER_AGENT};
use http::{Request, Uri};
use http_body_util::{BodyExt, Limited};
use rustls_pki_types::ServerName;
use skep_dial::redirect::{MAX_REDIRECTS, is_same_server, location};
use skep_registry::hooks::full;
use std::time::Duration;
use tokio_rustls::TlsConnector;

/// Timeout for one document.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a document, in bytes.
const MAX_SIZE: usize = 4 << 20;

enum Answer {
    Document(Bytes),
    Moved(Uri),
}

/// The document at a URL. The error names the URL. Only the server of that URL gets the access token.
pub(super) async fn get(tls: &TlsConnector, url: &str, access_token: Option<&str>) -> Result<Bytes, String> {
    let following = async {
        let first: Uri = url.parse().map_err(|why| format!("Get {url:?}: {why}"))?;
        let mut at = first.clone();
        for _ in 0..MAX_REDIRECTS {
            let access_token = access_token.filter(|_| is_same_server(&at, &first));
            let answer = exchange(tls, &at, access_token).await;
            match answer.map_err(|why| format!("Get \"{at}\": {why}"))? {
                Answer::Document(document) => return Ok(document),
                Answer::Moved(to) => at = to,
            }
        }
        Err(format!("Get {url:?}: stopped after {MAX_REDIRECTS} redirects"))
    };
    let late = |_| Err(format!("Get {url:?}: no answer within {} s", TIMEOUT.as_secs()));
    tokio::time::timeout(TIMEOUT, following).await.unwrap_or_else(late)
}

async fn exchange(tls: &TlsConnector, uri: &Uri, access_token: Option<&str>) -> Result<Answer, String> {
    let (Some("https"), Some(authority)) = (uri.scheme_str(), uri.authority()) else {
        return Err("the URL must begin with https:// and name a host".to_owned());
    };
    let mut request = Request::get(uri.path_and_query().map_or("/", |path| path.as_str()))
        .header(HOST, authority.as_str())
        .header(ACCEPT, "application/json, application/jwt")
        .header(USER_AGENT, "kube-apiserver");
    if let Some(token) = access_token {
        request = request.header(AUTHORIZATION, format!("Bearer {token}"));
    }
    let request = request.body(full(Bytes::new())).map_err(|why| why.to_string())?;
    let host = authority.host().trim_matches(['[', ']']).to_owned();
    let stream =
        skep_dial::tcp(&host, authority.port_u16().unwrap_or(443)).await.map_err(|why| why.to_string())?;
    let name = ServerName::try_from(host).map_err(|why| why.to_string())?;
    let response =
        skep_dial::exchange_tls(tls, name, stream, request).await.map_err(|why| why.to_string())?;
    let status = response.status();
    if status.is_redirection() {
        return location(uri, response.headers())
            .map(Answer::Moved)
            .ok_or_else(|| format!("{status} without a location"));
    }
    let body = Limited::new(response.into_body(), MAX_SIZE).collect().await;
    let body = body.map_err(|why| why.to_string())?.to_bytes();
    if status.as_u16() == 200 { Ok(Answer::Document(body)) } else { Err(status.to_string()) }
}
