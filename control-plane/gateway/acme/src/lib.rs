//! Certificates from an ACME server (RFC 8555), by the challenge HTTP-01, with the server's advice on renewals (RFC 9773).

mod https;
mod order;
mod renewal;

pub use order::{Order, Progress};
pub use renewal::{Certificate, Setback};

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use http::{Request, Uri};
use instant_acme::{Error, ExternalAccountKey, Key, NewAccount};
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject as _;
use serde_json::Value;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

/// Why there is no certificate.
#[derive(Debug)]
pub struct Failure {
    /// For people.
    pub message: String,
    /// For the next attempt.
    pub fault: Fault,
}

/// The kind of a [`Failure`].
#[derive(Debug, PartialEq, Eq)]
pub enum Fault {
    /// The server is busy or a rate limit is reached, perhaps for a known time.
    Busy(Option<Duration>),
    /// The server cannot validate these hosts, or issues no certificates for them.
    Hosts(Vec<String>),
    /// Anything else.
    Other,
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Failure { message: format!("{error:#}"), fault: Fault::Other }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let busy = if let Error::Other(other) = &error { other.downcast_ref::<https::Busy>() } else { None };
        Failure {
            message: error.to_string(),
            fault: busy.map_or(Fault::Other, |busy| Fault::Busy(busy.pause)),
        }
    }
}

/// Whether the server has answered with a problem of a type.
fn is_problem(error: &Error, kind: &str) -> bool {
    matches!(error, Error::Api(problem) if problem.r#type.as_ref().and_then(|own| own.rsplit(':').next()) == Some(kind))
}

/// Who holds the accounts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Holder {
    /// An e-mail address.
    pub email: Option<String>,
    /// For servers that demand an external account binding: the key's id, and the key in base64url.
    pub binding: Option<(String, String)>,
}

/// An account at an ACME server.
#[derive(Clone)]
pub struct Account {
    inner: instant_acme::Account,
    directory: Uri,
}

impl Account {
    /// The account of a key in PEM. If there is none, creates one, which accepts the server's terms of service, and returns its key as well.
    ///
    /// # Errors
    /// With the server's reason, or if it cannot be reached.
    pub async fn open(url: &str, key: &[u8], holder: &Holder) -> Result<(Self, Option<String>), Failure> {
        let directory: Uri = url.parse().context("acme-directory is no URL")?;
        let client = https::Client::new(&directory)?;
        let builder = || instant_acme::Account::builder_with_http(Box::new(client.clone()));
        let contact = holder.email.as_ref().map(|email| format!("mailto:{email}"));
        let contact: Vec<&str> = contact.as_deref().into_iter().collect();
        let der = PrivatePkcs8KeyDer::from_pem_slice(key).ok();
        if let Some(key) = der.and_then(|der| Some((Key::from_pkcs8_der(der.clone_key()).ok()?, der.into())))
        {
            match builder().from_key(key, url.to_owned()).await {
                Err(error)
                    if is_problem(&error, "accountDoesNotExist") || is_problem(&error, "unauthorized") => {}
                found => {
                    let (inner, _) = found?;
                    if !contact.is_empty() {
                        inner.update_contacts(&contact).await?;
                    }
                    return Ok((Account { inner, directory }, None));
                }
            }
        }
        let binding = holder.binding.as_ref().map(|(id, key)| {
            let key = URL_SAFE_NO_PAD.decode(key.trim_end_matches('=').replace('+', "-").replace('/', "_"));
            key.map(|key| ExternalAccountKey::new(id.clone(), &key))
                .context("the key of the external account binding is not in base64url")
        });
        let new =
            NewAccount { contact: &contact, terms_of_service_agreed: true, only_return_existing: false };
        let (inner, credentials) =
            builder().create(&new, url.to_owned(), binding.transpose()?.as_ref()).await?;
        let encoded = STANDARD.encode(credentials.private_key().secret_pkcs8_der());
        let key = format!("-----BEGIN PRIVATE KEY-----\n{encoded}\n-----END PRIVATE KEY-----\n");
        Ok((Account { inner, directory }, Some(key)))
    }
}

/// The time at which the issuer of a certificate wants it to be renewed, and after how long it should be asked again. None if it gives
/// no advice, or cannot be reached.
pub async fn advice(directory: &str, certificate: &Certificate) -> Option<(i64, Option<Duration>)> {
    let (id, client) =
        (certificate.id.as_ref()?.to_string(), https::Client::new(&directory.parse().ok()?).ok()?);
    let get = async |url: &str| {
        let response = client
            .send(Request::get(url).header("user-agent", "skep").body(Bytes::new()).ok()?)
            .await
            .ok()?;
        Some((
            serde_json::from_slice::<Value>(response.body()).ok()?,
            skep_http_client::retry_after(response.headers()),
        ))
    };
    let (answer, pause) = get(&format!("{}/{id}", get(directory).await?.0["renewalInfo"].as_str()?)).await?;
    let time = |field: &str| {
        Some(answer["suggestedWindow"][field].as_str()?.parse::<jiff::Timestamp>().ok()?.as_second())
    };
    let (start, end) = (time("start")?, time("end")?);
    // Spread over the window, and the same for each leader.
    let offset = BuildHasherDefault::<DefaultHasher>::new()
        .hash_one(&id)
        .checked_rem((end - start).try_into().ok()?)?;
    Some((start + offset as i64, pause))
}
