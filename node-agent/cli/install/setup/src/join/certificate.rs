//! Requests the client certificate of a node with a bootstrap token.

use anyhow::{Context, Result};
use base64::{Engine, engine::general_purpose::STANDARD};
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, PKCS_ECDSA_P256_SHA256};
use serde_json::json;
use skep_client::node_keys::{MACHINE_ID, STILL_READY};
use skep_local_node::api::{self, Api};
use skep_views::certificates::SigningRequest;
use skep_views::{FromTree as _, Header};
use std::time::{Duration, Instant};

const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";

/// How long a Node may stay Ready after its agent has ended.
const READY_LIMIT: Duration = Duration::from_secs(90);
/// Delay between requests meanwhile.
const READY_PAUSE: Duration = Duration::from_secs(5);

/// The cluster's refusal of a request.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct Denial {
    reason: String,
    message: String,
}

/// A certificate and its key, PEM.
pub(super) struct Identity {
    pub(super) certificate: String,
    pub(super) key: String,
}

/// Requests the certificate of a node and waits for it. After a reset of the machine with the ID `machine`, that takes until its Node is
/// not Ready any more.
pub(super) fn of_node(api: &Api, name: &str, machine: &str) -> Result<Identity> {
    let (began, mut has_said) = (Instant::now(), false);
    loop {
        let issued = request(api, name, machine);
        let denial = issued.as_ref().err().and_then(|error| error.downcast_ref::<Denial>());
        if denial.is_none_or(|denial| denial.reason != STILL_READY) || began.elapsed() > READY_LIMIT {
            return issued;
        }
        if !std::mem::replace(&mut has_said, true) {
            eprintln!("  waiting until the cluster notices that the former agent of node {name} has exited");
        }
        std::thread::sleep(READY_PAUSE);
    }
}

fn request(api: &Api, name: &str, machine: &str) -> Result<Identity> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let mut params = CertificateParams::new(Vec::<String>::new())?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "system:nodes");
    params.distinguished_name.push(DnType::CommonName, format!("system:node:{name}"));
    let request = params.serialize_request(&key)?.pem()?;
    let object = json!({
        "apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest",
        "metadata": {"generateName": "node-csr-", "annotations": {MACHINE_ID: machine}},
        "spec": {
            "request": STANDARD.encode(request), "signerName": "kubernetes.io/kube-apiserver-client-kubelet",
            "usages": ["digital signature", "client auth"],
        },
    });
    let created =
        api.create(REQUESTS, &object).context("the server rejects the request for the node's certificate")?;
    let created = Header::from_tree(&created).metadata;
    let name = created.name.non_empty().context("the request has no name")?;
    let certificate = api::wait("the node's certificate", Duration::from_secs(60), || {
        match api.read(&format!("{REQUESTS}/{name}")) {
            Ok(request) => issued(&request, name),
            Err(refusal) => Err(refusal.message),
        }
    })??;
    Ok(Identity { certificate, key: key.serialize_pem() })
}

/// The certificate in a request. The outer error says why there is none yet, the inner one why there will be none.
fn issued(request: &SigningRequest, name: &str) -> Result<Result<String>, String> {
    if let Some(encoded) = request.status.certificate.non_empty() {
        let pem = STANDARD.decode(encoded).ok().and_then(|bytes| String::from_utf8(bytes).ok());
        return Ok(pem.with_context(|| format!("the certificate in request {name} is damaged: try again")));
    }
    let refused = request.status.conditions.iter().find(|one| one.kind == "Denied" || one.kind == "Failed");
    if let Some(refused) = refused {
        let why = refused.message.non_empty().unwrap_or("no reason given");
        let message = format!("the cluster denied the node's certificate (request {name}): {why}");
        return Ok(Err(Denial { reason: refused.reason.to_string(), message }.into()));
    }
    Err(format!("request {name} is not approved yet: approve it with `kubectl certificate approve {name}`"))
}
