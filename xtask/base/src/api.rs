//! A small blocking client of the API server, for `up`, `status` and the tests.

use std::fs;
use std::io::BufReader;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use base64::Engine;
use serde_json::Value;
use ureq::http::{Method, Request, Response};
use ureq::tls::{Certificate, ClientCert, PrivateKey, RootCerts, TlsConfig};
use ureq::{Agent, BodyReader};

/// Limit of a response body, in bytes.
const LIMIT: u64 = 256 << 20;

/// A kubeconfig with one cluster and one user.
#[derive(Debug, PartialEq, Eq)]
pub struct Kubeconfig {
    /// `https://host:port`.
    pub server: String,
    /// Certificate authority, PEM.
    pub authority: Vec<u8>,
    /// Client certificate, PEM.
    pub certificate: Vec<u8>,
    /// Client key, PEM.
    pub key: Vec<u8>,
}

impl Kubeconfig {
    /// Reads a kubeconfig that Skep wrote, as YAML or JSON. Each field must occur once.
    ///
    /// # Errors
    /// When a field is missing or is not base64.
    pub fn parse(text: &str) -> Result<Self> {
        let field = |name: &str| {
            text.lines()
                .filter_map(|line| line.trim().trim_start_matches("- ").split_once(':'))
                .find(|(key, _)| key.trim().trim_matches('"') == name)
                .map(|(_, value)| value.trim().trim_end_matches(',').trim_matches('"').to_owned())
                .with_context(|| format!("the kubeconfig has no field {name}"))
        };
        let data = |name: &str| -> Result<Vec<u8>> {
            base64::engine::general_purpose::STANDARD.decode(field(name)?).with_context(|| name.to_owned())
        };
        Ok(Kubeconfig {
            server: field("server")?,
            authority: data("certificate-authority-data")?,
            certificate: data("client-certificate-data")?,
            key: data("client-key-data")?,
        })
    }
}

/// A response of the API server.
#[derive(Debug)]
pub struct ApiResponse {
    /// HTTP status code.
    pub status: u16,
    /// Body.
    pub body: Vec<u8>,
    /// `Warning` headers.
    pub warnings: Vec<String>,
}

impl ApiResponse {
    fn read(response: &mut Response<ureq::Body>) -> Result<Self> {
        let headers = response.headers().get_all("warning").iter();
        let warnings = headers.filter_map(|value| value.to_str().ok()).map(str::to_owned).collect();
        let body = response.body_mut().with_config().limit(LIMIT).read_to_vec()?;
        Ok(ApiResponse { status: response.status().as_u16(), body, warnings })
    }

    /// The body as JSON.
    ///
    /// # Errors
    /// When it is not JSON.
    pub fn json(&self) -> Result<Value> {
        serde_json::from_slice(&self.body).with_context(|| format!("status {}: not JSON", self.status))
    }

    /// The body as JSON if the request succeeded.
    ///
    /// # Errors
    /// Any other status code, with the message of the `Status` object.
    pub fn success(&self) -> Result<Value> {
        if self.status < 300 {
            return self.json();
        }
        let message = self.json().ok().and_then(|status| status["message"].as_str().map(str::to_owned));
        bail!(
            "{} (status {})",
            message.unwrap_or_else(|| "the API server rejected the request".to_owned()),
            self.status
        )
    }
}

/// A client of one API server with one identity.
#[derive(Clone)]
pub struct Api {
    agent: Agent,
    server: String,
    /// Further headers of [`Api::request`].
    headers: Vec<(&'static str, String)>,
}

impl Api {
    /// A client with the credentials of a kubeconfig.
    ///
    /// # Errors
    /// When the kubeconfig cannot be read.
    pub fn open(kubeconfig: &Path) -> Result<Self> {
        let text = fs::read_to_string(kubeconfig).with_context(|| format!("{}", kubeconfig.display()))?;
        Self::new(&Kubeconfig::parse(&text).with_context(|| format!("{}", kubeconfig.display()))?)
    }

    /// A client with these credentials.
    ///
    /// # Errors
    /// When a certificate or key is not PEM.
    pub fn new(config: &Kubeconfig) -> Result<Self> {
        let chain = [Certificate::from_pem(&config.certificate)?];
        let identity = ClientCert::new_with_certs(&chain, PrivateKey::from_pem(&config.key)?);
        let tls = TlsConfig::builder()
            .root_certs(RootCerts::new_with_certs(&[Certificate::from_pem(&config.authority)?]))
            .client_cert(Some(identity))
            .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .build();
        let agent = Agent::config_builder()
            .tls_config(tls)
            .proxy(None)
            .http_status_as_error(false)
            .timeout_global(Some(Duration::from_secs(30)))
            .build();
        Ok(Api { agent: agent.into(), server: config.server.clone(), headers: Vec::new() })
    }

    /// A client whose [`Api::request`] impersonates a user.
    #[must_use]
    pub fn impersonating(&self, user: &str, groups: &[&str]) -> Self {
        let groups = groups.iter().map(|group| ("Impersonate-Group", (*group).to_owned()));
        Api { headers: groups.chain([("Impersonate-User", user.to_owned())]).collect(), ..self.clone() }
    }

    /// Sends a request. A response with an error status is not an error here.
    ///
    /// # Errors
    /// When there is no response.
    pub fn request(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: Vec<u8>,
    ) -> Result<ApiResponse> {
        let name = format!("{method} {path}");
        let has_body = !body.is_empty() || [Method::POST, Method::PUT, Method::PATCH].contains(&method);
        let request = (self.headers.iter())
            .fold(Request::builder(), |request, (name, value)| request.header(*name, value))
            .method(method)
            .uri(format!("{}{path}", self.server))
            .header("Content-Type", content_type)
            .header("Accept", "application/json");
        let response =
            if has_body { self.agent.run(request.body(body)?) } else { self.agent.run(request.body(())?) };
        let mut response = response.with_context(|| name.clone())?;
        ApiResponse::read(&mut response).with_context(|| name)
    }

    /// GET.
    ///
    /// # Errors
    /// When there is no response.
    pub fn get(&self, path: &str) -> Result<ApiResponse> {
        let request = Request::builder()
            .uri(format!("{}{path}", self.server))
            .header("Accept", "application/json, */*")
            .body(())?;
        let mut response = self.agent.run(request).with_context(|| format!("GET {path}"))?;
        ApiResponse::read(&mut response)
    }

    /// Follows a collection, with an event of the watch in each line. Ends after 30 seconds.
    ///
    /// # Errors
    /// When the server rejects the request.
    pub fn watch(&self, collection: &str) -> Result<BufReader<BodyReader<'static>>> {
        let request = Request::builder().uri(format!("{}{collection}?watch=true", self.server)).body(())?;
        let mut response = self.agent.run(request).with_context(|| format!("watch of {collection}"))?;
        if response.status().as_u16() != 200 {
            ApiResponse::read(&mut response)?.success()?;
        }
        Ok(BufReader::new(response.into_body().into_reader()))
    }

    /// POST of an object to a collection.
    ///
    /// # Errors
    /// When there is no response.
    pub fn create(&self, collection: &str, object: &Value) -> Result<ApiResponse> {
        self.request(Method::POST, collection, "application/json", serde_json::to_vec(object)?)
    }

    /// JSON merge patch of an object.
    ///
    /// # Errors
    /// When there is no response.
    pub fn merge(&self, path: &str, patch: &Value) -> Result<ApiResponse> {
        self.request(Method::PATCH, path, "application/merge-patch+json", serde_json::to_vec(patch)?)
    }

    /// DELETE.
    ///
    /// # Errors
    /// When there is no response.
    pub fn delete(&self, path: &str) -> Result<ApiResponse> {
        let request =
            Request::builder().method(Method::DELETE).uri(format!("{}{path}", self.server)).body(())?;
        let mut response = self.agent.run(request).with_context(|| format!("DELETE {path}"))?;
        ApiResponse::read(&mut response)
    }

    /// Creates an object, or merges it into the existing one.
    ///
    /// # Errors
    /// When the server rejects the request.
    pub fn apply(&self, collection: &str, object: &Value) -> Result<Value> {
        let created = self.create(collection, object)?;
        if created.status != 409 {
            return created.success();
        }
        let name = object["metadata"]["name"].as_str().unwrap_or_default();
        self.merge(&format!("{collection}/{name}"), object)?.success()
    }

    /// Lists a collection.
    ///
    /// # Errors
    /// When the server rejects the request.
    pub fn list(&self, collection: &str) -> Result<Vec<Value>> {
        let mut list = self.get(collection)?.success().with_context(|| collection.to_owned())?;
        match list["items"].take() {
            Value::Array(items) => Ok(items),
            _ => Ok(Vec::new()),
        }
    }
}

/// The elements of a list in JSON. Anything else has none.
#[must_use]
pub fn elements(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Status of an object's condition, e.g. `True`.
#[must_use]
pub fn condition<'a>(object: &'a Value, kind: &str) -> Option<&'a str> {
    object["status"]["conditions"].as_array()?.iter().find(|c| c["type"] == kind)?["status"].as_str()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubeconfigs_are_read_from_yaml_and_json() {
        let yaml = "clusters:\n- cluster:\n    certificate-authority-data: YQ==\n    server: https://127.0.0.1:6443\n  name: skep\n\
                    users:\n- name: admin\n  user:\n    client-certificate-data: Yg==\n    client-key-data: Yw==\n";
        let json = "{\n \"certificate-authority-data\": \"YQ==\",\n \"server\": \"https://127.0.0.1:6443\",\n \
                    \"client-certificate-data\": \"Yg==\",\n \"client-key-data\": \"Yw==\"\n}";
        let parsed = Kubeconfig::parse(yaml).unwrap();
        assert_eq!(parsed.server, "https://127.0.0.1:6443");
        assert_eq!((parsed.authority.as_slice(), parsed.key.as_slice()), (b"a".as_slice(), b"c".as_slice()));
        assert_eq!(parsed, Kubeconfig::parse(json).unwrap());
        assert!(
            Kubeconfig::parse("server: x").unwrap_err().to_string().contains("certificate-authority-data")
        );
    }

    #[test]
    fn error_has_the_message_of_the_status() {
        let body = br#"{"kind":"Status","message":"pods \"x\" not found","code":404}"#.to_vec();
        let error =
            ApiResponse { status: 404, body, warnings: Vec::new() }.success().unwrap_err().to_string();
        assert!(error.contains("pods \"x\" not found") && error.contains("404"), "{error}");
    }
}
