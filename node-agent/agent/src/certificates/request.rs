//! Requests certificates from the API server: a new private key, a CertificateSigningRequest, and waiting until
//! it is signed.

use super::files::Identity;
use super::plan::Template;
use anyhow::{Context as _, bail};
use base64::{Engine, engine::general_purpose::STANDARD};
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, PKCS_ECDSA_P256_SHA256, SanType};
use serde_json::{Value, json};
use skep_base::Backoff;
use skep_client::{Client, WriteOptions};
use skep_macros::dyn_async;
use skep_object::Status;
use skep_views::certificates::SigningRequest;
use skep_views::collections::CERTIFICATE_SIGNING_REQUESTS;
use skep_views::{ConditionStatus, FromTree as _};
use std::sync::Arc;
use std::time::Duration;

/// How long to wait for a signed certificate before creating another request.
const TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Delays between two reads of a pending request.
const POLL: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(10));

/// The CertificateSigningRequests of the cluster.
#[dyn_async]
pub(crate) trait Requests: Send + Sync + 'static {
    /// Creates one.
    async fn create(&self, body: Value) -> Result<Value, Status>;

    /// Reads one.
    async fn get(&self, name: &str) -> Result<Value, Status>;
}

#[dyn_async]
impl Requests for Arc<dyn Client> {
    async fn create(&self, body: Value) -> Result<Value, Status> {
        let made =
            Client::create(&**self, &CERTIFICATE_SIGNING_REQUESTS, body, &WriteOptions::default()).await?;
        Ok(made.value())
    }

    async fn get(&self, name: &str) -> Result<Value, Status> {
        Ok(Client::get(&**self, &CERTIFICATE_SIGNING_REQUESTS.object(name)).await?.value())
    }
}

/// State of a CertificateSigningRequest.
#[derive(Debug, PartialEq, Eq)]
enum RequestState {
    Certificate(String),
    Refused(String),
    Pending,
}

fn state_of(request: &Value) -> RequestState {
    let status = SigningRequest::from_tree(request).status;
    for condition in status.conditions.iter().filter(|condition| condition.status != ConditionStatus::False) {
        let how = match &*condition.kind {
            "Denied" => "denied",
            "Failed" => "not signed",
            _ => continue,
        };
        return RequestState::Refused(format!("{how} ({}): {}", condition.reason, condition.message));
    }
    let certificate = Some(&*status.certificate).filter(|text| !text.is_empty());
    let pem = certificate.and_then(|text| String::from_utf8(STANDARD.decode(text).ok()?).ok());
    pem.map_or(RequestState::Pending, RequestState::Certificate)
}

fn parameters(template: &Template) -> anyhow::Result<CertificateParams> {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::OrganizationName, template.organization);
    parameters.distinguished_name.push(DnType::CommonName, template.common_name.as_str());
    for name in &template.names.dns {
        let text = name.as_str().try_into().with_context(|| format!("{name:?} is not a DNS name"))?;
        parameters.subject_alt_names.push(SanType::DnsName(text));
    }
    parameters.subject_alt_names.extend(template.names.ips.iter().map(|ip| SanType::IpAddress(*ip)));
    Ok(parameters)
}

/// A self-signed certificate, used until a signed one exists.
pub(super) fn self_signed(template: &Template) -> anyhow::Result<Identity> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let certificate = parameters(template)?.self_signed(&key)?.pem();
    Ok(Identity { certificate, key: key.serialize_pem() })
}

/// Requests a certificate for a new private key and waits until it is signed.
pub(super) async fn obtain(requests: &dyn Requests, template: &Template) -> anyhow::Result<Identity> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let pem = parameters(template)?.serialize_request(&key)?.pem()?;
    let body = json!({
        "apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest",
        "metadata": {"generateName": "csr-"},
        "spec": {
            "request": STANDARD.encode(pem), "signerName": template.signer,
            "usages": ["digital signature", template.usage],
        },
    });
    let mut request = requests.create(body).await.map_err(|e| anyhow::anyhow!(e.message))?;
    let name = SigningRequest::from_tree(&request).metadata.name.to_string();
    let until = tokio::time::Instant::now() + TIMEOUT;
    let mut delays = POLL.delays();
    loop {
        match state_of(&request) {
            RequestState::Certificate(certificate) => {
                let identity = Identity { certificate, key: key.serialize_pem() };
                if !identity.is_pair() {
                    bail!("CertificateSigningRequest {name} returned a certificate for another private key");
                }
                return Ok(identity);
            }
            RequestState::Refused(why) => bail!("CertificateSigningRequest {name} was {why}"),
            RequestState::Pending if tokio::time::Instant::now() >= until => bail!(
                "CertificateSigningRequest {name} is still pending; approve it with `kubectl certificate approve {name}`"
            ),
            RequestState::Pending => {}
        }
        tokio::time::sleep(delays.failed()).await;
        match requests.get(&name).await {
            Ok(now) => request = now,
            Err(status) if status.is_not_found() => bail!("CertificateSigningRequest {name} was deleted"),
            Err(status) => tracing::debug!(name, error = %status.message, "cannot read certificate request"),
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::plan::{Certificate, Kind, Names};
    use super::*;
    use parking_lot::Mutex;
    use rcgen::{CertificateSigningRequestParams, Issuer};
    use skep_object::Reason;
    use skep_views::NodeDetails;
    use std::sync::atomic::{AtomicBool, Ordering};

    /// Signs requests when they are read for the first time, or denies them.
    pub(in super::super) struct Signer {
        issuer: Issuer<'static, KeyPair>,
        pub(in super::super) asked: Mutex<Vec<Value>>,
        pub(in super::super) refuses: bool,
        pub(in super::super) is_down: AtomicBool,
    }

    impl Signer {
        pub(in super::super) fn new(refuses: bool) -> Self {
            let issuer = Issuer::new(CertificateParams::default(), KeyPair::generate().unwrap());
            Self { issuer, asked: Mutex::default(), refuses, is_down: AtomicBool::new(false) }
        }
    }

    #[dyn_async]
    impl Requests for Signer {
        async fn create(&self, mut body: Value) -> Result<Value, Status> {
            if self.is_down.load(Ordering::Relaxed) {
                return Err(Status::new(Reason::ServiceUnavailable, "the server is down"));
            }
            let mut asked = self.asked.lock();
            body["metadata"]["name"] = format!("csr-{}", asked.len()).into();
            asked.push(body.clone());
            Ok(body)
        }

        async fn get(&self, name: &str) -> Result<Value, Status> {
            let asked = self.asked.lock();
            let mut request = asked.iter().find(|one| one["metadata"]["name"] == name).unwrap().clone();
            if self.refuses {
                request["status"]["conditions"] =
                    json!([{"type": "Denied", "status": "True", "reason": "Policy", "message": "no"}]);
                return Ok(request);
            }
            let pem = STANDARD.decode(request["spec"]["request"].as_str().unwrap()).unwrap();
            let pem = String::from_utf8(pem).unwrap();
            let made =
                CertificateSigningRequestParams::from_pem(&pem).unwrap().signed_by(&self.issuer).unwrap();
            request["status"]["certificate"] = STANDARD.encode(made.pem()).into();
            Ok(request)
        }
    }

    #[tokio::test]
    async fn request_matches_the_signer() {
        let signer = Signer::new(false);
        let node = json!({"status": {"addresses": [
            {"type": "InternalIP", "address": "10.0.0.1"}, {"type": "Hostname", "address": "n1"}]}});
        let names = Names::of_node(&NodeDetails::from_tree(&node));
        let identity = obtain(&signer, &Template::new(Kind::Serving, "n1", names.clone())).await.unwrap();
        let certificate = Certificate::from_pem(identity.certificate.as_bytes()).unwrap();
        assert_eq!((certificate.common_name.as_str(), &certificate.names), ("system:node:n1", &names));
        let spec = signer.asked.lock()[0]["spec"].clone();
        let usages: Vec<&str> = spec["usages"].as_array().unwrap().iter().filter_map(Value::as_str).collect();
        let request = skep_object::certificates::Request::from_base64(spec["request"].as_str().unwrap());
        let signer = spec["signerName"].as_str().unwrap();
        let judged = skep_object::certificates::signers::judge(signer, &request.unwrap(), &usages);
        assert_eq!(judged, Some(Ok(())));
    }

    #[tokio::test]
    async fn denial_contains_the_reason() {
        let template = Template::new(Kind::Dns, "n1", Names::default());
        let error = obtain(&Signer::new(true), &template).await.err().unwrap().to_string();
        assert_eq!(error, "CertificateSigningRequest csr-0 was denied (Policy): no");
    }

    #[test]
    fn request_state_from_conditions() {
        assert_eq!(state_of(&json!({})), RequestState::Pending);
        let approved = json!({"status": {"conditions": [{"type": "Approved", "status": "True"}]}});
        assert_eq!(state_of(&approved), RequestState::Pending);
        let failed = json!({"status": {"conditions": [{"type": "Failed", "reason": "R", "message": "m"}]}});
        assert_eq!(state_of(&failed), RequestState::Refused("not signed (R): m".into()));
    }
}
