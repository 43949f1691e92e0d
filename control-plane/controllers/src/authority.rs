//! Signing with the cluster's keys, which controllers never hold.

use skep_object::certificates::Request;
use std::fmt;

/// The service account that a token Secret belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AccountToken<'a> {
    /// Namespace of the Secret and the account.
    pub namespace: &'a str,
    /// Name of the Secret.
    pub secret: &'a str,
    /// Name of the account.
    pub account: &'a str,
    /// Uid of the account.
    pub uid: &'a str,
}

/// Signs with the cluster's keys. Error texts are shown to users.
pub trait Authority: fmt::Debug + Send + Sync {
    /// Issues a service account token that does not expire.
    fn token(&self, token: &AccountToken<'_>) -> Result<String, String>;

    /// Issues a certificate, in PEM, for the subject, alternative names and public key of a request. It is valid for `seconds`,
    /// at most one year.
    fn certificate(&self, request: &Request, usages: &[&str], seconds: Option<i64>)
    -> Result<String, String>;

    /// The names and addresses in the serving certificates of all API servers.
    fn server_names(&self) -> Vec<String>;
}
