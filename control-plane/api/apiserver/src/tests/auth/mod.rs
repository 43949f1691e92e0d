//! Authentication and authorization in a server.

mod credentials;
mod impersonation;
mod issuers;
mod requests;
mod reviews;
mod token_use;
mod webhooks;

use skep_auth::authn::jwt::Keys;
use skep_pki::Pki;

fn keys() -> Keys {
    let dir = tempfile::tempdir().unwrap();
    Keys::from_pkcs8(
        &Pki::open_or_create(dir.path(), jiff::Timestamp::now()).unwrap().service_account_key().unwrap(),
    )
    .unwrap()
}
