//! Certificates from an ACME server (RFC 8555), by the challenge HTTP-01. Nothing of an order is stored: after an interruption, the next
//! order starts again.

mod https;
mod renewal;

pub use renewal::renewal_time;

use anyhow::{Context as _, Result, anyhow};
use instant_acme::{
    Account, AuthorizationStatus, ChallengeType, Identifier, Key, NewOrder, OrderStatus, RetryPolicy,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject as _;
use std::time::Duration;

/// How long the server may take to validate the hosts, and then to issue the certificate.
const PATIENCE: RetryPolicy = RetryPolicy::new().backoff(1.5).timeout(Duration::from_secs(90));

/// A new key for an account, in PEM.
///
/// # Errors
/// If the system has no random numbers.
pub fn new_key() -> Result<String> {
    Ok(KeyPair::generate()?.serialize_pem())
}

/// A certificate with its chain, and its key, in PEM.
pub struct Issued {
    /// The certificate, and then those of its issuers.
    pub chain: String,
    /// The private key.
    pub key: String,
}

/// An order whose challenges the server has not been asked to check yet.
pub struct Order {
    order: instant_acme::Order,
    hosts: Vec<String>,
    /// The key authorizations that the hosts must serve, each at the token before its dot. Empty if the server has validated all hosts for
    /// this account recently.
    pub answers: Vec<String>,
}

impl Order {
    /// Orders a certificate. The account of the key is created if it does not exist, which accepts the server's terms of service.
    ///
    /// # Errors
    /// With the server's reason, or if it cannot be reached.
    pub async fn begin(directory: &str, account_key: &[u8], hosts: &[String]) -> Result<Self> {
        let der = PrivatePkcs8KeyDer::from_pem_slice(account_key).ok();
        let key = der.and_then(|der| Some((Key::from_pkcs8_der(der.clone_key()).ok()?, der.into())));
        let key = key.context("the account's key is invalid")?;
        let builder = Account::builder_with_http(Box::new(https::Client::new()?));
        let (account, _) = builder.create_from_key(key, directory.to_owned()).await?;
        let identifiers: Vec<Identifier> = hosts.iter().cloned().map(Identifier::Dns).collect();
        let mut order = account.new_order(&NewOrder::new(&identifiers)).await?;
        let (mut answers, mut authorizations) = (Vec::new(), order.authorizations());
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            if authorization.status == AuthorizationStatus::Pending {
                let challenge = authorization.challenge(ChallengeType::Http01);
                let challenge = challenge.context("the server does not offer the challenge HTTP-01")?;
                answers.push(challenge.key_authorization().as_str().to_owned());
            }
        }
        Ok(Order { order, hosts: hosts.to_vec(), answers })
    }

    /// Lets the server check the answers, and gets the certificate for a new key.
    ///
    /// # Errors
    /// With the server's reason, or if it cannot be reached.
    pub async fn complete(mut self) -> Result<Issued> {
        let mut authorizations = self.order.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            if authorization.status == AuthorizationStatus::Pending
                && let Some(mut challenge) = authorization.challenge(ChallengeType::Http01)
            {
                challenge.set_ready().await?;
            }
        }
        match self.order.poll_ready(&PATIENCE).await {
            Ok(OrderStatus::Ready) => {}
            outcome => {
                let general = outcome.map_or_else(Into::into, |_| anyhow!("the order is invalid"));
                return Err(self.failed_challenge().await.unwrap_or(general));
            }
        }
        let (key, mut request) = (KeyPair::generate()?, CertificateParams::new(self.hosts)?);
        request.distinguished_name = DistinguishedName::new();
        self.order.finalize_csr(request.serialize_request(&key)?.der()).await?;
        Ok(Issued { chain: self.order.poll_certificate(&PATIENCE).await?, key: key.serialize_pem() })
    }

    /// The first host that the server could not validate, with the cause. The order itself does not say that.
    async fn failed_challenge(&mut self) -> Option<anyhow::Error> {
        let mut authorizations = self.order.authorizations();
        loop {
            let mut authorization = authorizations.next().await?.ok()?;
            let state = authorization.refresh().await.ok()?;
            if let Some(cause) = state.challenges.iter().find_map(|one| one.error.as_ref()?.detail.as_ref()) {
                return Some(anyhow!("the server cannot validate {}: {cause}", state.identifier()));
            }
        }
    }
}
