//! Signs the certificates and tokens that controllers issue.

use crate::own_keys::OwnKeys;
use anyhow::Context;
use skep_apiserver::rotation::Rotation;
use skep_auth::authn::jwt::{Keys, LEGACY_ISSUER, LegacyClaims};
use skep_controllers::{AccountToken, Authority};
use skep_object::certificates::Request;
use skep_pki::Pki;
use std::path::Path;
use std::sync::Arc;

/// The cluster's CA, as it is at the start, and the keys of service account tokens.
#[derive(Debug)]
pub(crate) struct Keyring {
    /// Signs certificates.
    pub(crate) pki: Arc<Pki>,
    /// Signs tokens.
    pub(crate) keys: Arc<Keys>,
}

impl Keyring {
    /// Opens the keys in a directory. A server that joins a cluster must have got its keys before; others create missing ones.
    pub(crate) fn open(dir: &Path, joins: bool, own: &OwnKeys) -> anyhow::Result<Keyring> {
        let pki = if joins {
            Pki::open(dir).context("the keys of the cluster are incomplete: run `skep-server join` again")?
        } else {
            Pki::open_or_create(dir, jiff::Timestamp::now())?
        };
        pki.write_copies()?;
        let mut keys = Keys::from_pkcs8(&pki.service_account_key()?)?;
        own.configure(&mut keys)?;
        keys.replace(&pki.service_account_keys()?)?;
        Ok(Keyring { pki: Arc::new(pki), keys: Arc::new(keys) })
    }
}

/// Signs with the keys that are in use.
#[derive(Debug)]
pub(crate) struct Signer(pub(crate) Arc<Rotation>);

impl Authority for Signer {
    fn token(&self, token: &AccountToken<'_>) -> Result<String, String> {
        let claims = LegacyClaims {
            iss: LEGACY_ISSUER.into(),
            namespace: token.namespace.into(),
            secret: token.secret.into(),
            account: token.account.into(),
            uid: token.uid.into(),
            sub: format!("system:serviceaccount:{}:{}", token.namespace, token.account),
        };
        self.0.keys.sign(&claims).map_err(|error| error.to_string())
    }

    fn certificate(
        &self,
        request: &Request,
        usages: &[&str],
        seconds: Option<i64>,
    ) -> Result<String, String> {
        let pki = self.0.certificates.pki();
        pki.certify(request, usages, seconds, jiff::Timestamp::now()).map_err(|error| error.to_string())
    }

    fn server_names(&self) -> Vec<String> {
        self.0.server_names()
    }
}
