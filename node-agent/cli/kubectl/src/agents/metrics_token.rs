//! Gets the token that agents beside a kubelet ask for.

use crate::agents::Failure;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::{HeaderName, HeaderValue};
use parking_lot::Mutex;
use skep_client::{Client as _, Collection, HttpClient};
use skep_reports::metrics_token::{HEADER, SECRET_TYPE, secret_in};
use skep_views::{Secret, View as _};

/// The token that was read last, so that the Secret is not read for each request.
static KNOWN: Mutex<Option<HeaderValue>> = Mutex::new(None);

/// The client that sends the token, if one is known.
fn sending_token(client: &HttpClient) -> HttpClient {
    match KNOWN.lock().clone() {
        Some(token) => client.clone().with_header(HeaderName::from_static(HEADER), token),
        None => client.clone(),
    }
}

async fn read(client: &HttpClient, namespace: &str, name: &str) -> Result<HeaderValue, Failure> {
    let needs = format!("the agent on this node needs the token in the Secret {namespace}/{name}");
    let secret = client.get(&Collection::core("secrets").within(namespace).object(name)).await;
    let secret = secret.map_err(|status| Failure {
        is_forbidden: status.code == 403,
        ..Failure::new(format!("{needs}, which cannot be read: {}", status.message))
    })?;
    let secret = Secret::decode(&secret);
    let encoded = secret.data.get("token").filter(|_| secret.kind == SECRET_TYPE);
    let token = encoded.and_then(|encoded| STANDARD.decode(encoded).ok());
    let token = token.and_then(|token| HeaderValue::from_bytes(token.trim_ascii()).ok());
    token.ok_or_else(|| {
        Failure::new(format!("{needs}, which is not of the type {SECRET_TYPE} or has no token"))
    })
}

/// Makes a request, and again with the token of the Secret that the agent names when it refuses.
pub(crate) async fn with_token<T, R>(
    client: &HttpClient,
    request: impl Fn(HttpClient) -> R,
) -> Result<T, Failure>
where
    R: Future<Output = Result<T, Failure>>,
{
    let failure = match request(sending_token(client)).await {
        Ok(response) => return Ok(response),
        Err(failure) => failure,
    };
    let Some((namespace, name)) = secret_in(&failure.message) else { return Err(failure) };
    let token = read(client, namespace, name).await?;
    *KNOWN.lock() = Some(token);
    // After a change of the Secret, the kubelet gives it to the agent within about a minute.
    request(sending_token(client)).await.map_err(|failure| Failure::new(failure.message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use http::{Method, Request, Response};
    use http_body_util::Full;
    use hyper::body::Incoming;
    use serde_json::json;
    use skep_reports::metrics_token::refusal;
    use std::convert::Infallible;

    /// An API server with the Secrets of three DaemonSets, and with an agent of each at the path of its name.
    async fn respond(request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
        let name = request.uri().path().rsplit('/').next().unwrap();
        let secret = |kind: &str, token: &str| {
            let metadata = json!({"name": name, "namespace": "n", "resourceVersion": "1"});
            let data = json!({"token": STANDARD.encode(token)});
            json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "type": kind, "data": data})
                .to_string()
        };
        let (code, body) = match name.strip_suffix("-metrics-token") {
            Some("hidden") => (403, "no right".to_owned()),
            Some("foreign") => (200, secret("Opaque", "foreign")),
            Some(daemonset) => (200, secret(SECRET_TYPE, daemonset)),
            None if request.headers().get(HEADER).is_some_and(|token| token == name) => (200, String::new()),
            None => (403, refusal(Some(("n", name)))),
        };
        Ok(Response::builder().status(code).body(Full::from(body)).unwrap())
    }

    #[tokio::test]
    async fn agents_get_the_token_that_they_name_but_no_other_secret() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let cluster = json!({"server": format!("http://{}", listener.local_addr().unwrap())});
        let config = json!({"current-context": "c", "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
            "clusters": [{"name": "c", "cluster": cluster}], "users": [{"name": "u", "user": {}}]});
        let file = std::env::temp_dir().join(format!("skep-metrics-token-{}", std::process::id()));
        std::fs::write(&file, config.to_string()).unwrap();
        let client = HttpClient::new(&skep_client::Config::from_file(&file).unwrap(), "test").unwrap();
        std::fs::remove_file(file).unwrap();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (stream, service) =
                    (hyper_util::rt::TokioIo::new(stream), hyper::service::service_fn(respond));
                tokio::spawn(hyper::server::conn::http1::Builder::new().serve_connection(stream, service));
            }
        });
        let ask = |path: &'static str| {
            with_token(&client, move |client| async move {
                let response = client.send(Method::GET, path, "", Bytes::new()).await;
                response.map(drop).map_err(|status| Failure::new(status.message))
            })
        };
        assert_eq!(ask("/one").await, Ok(()));
        assert_eq!(ask("/another").await, Ok(()));
        assert!(ask("/foreign").await.unwrap_err().message.contains("not of the type"));
        let hidden = ask("/hidden").await.unwrap_err();
        assert!(hidden.is_forbidden && hidden.message.contains("n/hidden-metrics-token"), "{hidden:?}");
    }
}
