//! The accounts at the ACME server, which limits how many one address may create.
//!
//! A server issues further certificates to an account without validating a host again. All Ingresses share one account, since the plan
//! gives each host to one namespace. Any Gateway may name any host, so the Gateways of each namespace have their own.

use super::secrets::{decoded, new_secret};
use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use skep_acme::{Account, Failure, Holder};
use skep_client::{Client, ClientExt as _, WriteOptions};
use skep_routes::{Name, pod};
use skep_views::collections::SECRETS;
use skep_views::{Secret, View};
use std::collections::HashMap;
use std::sync::Arc;

/// The Secret with the key of the Ingresses' account, and the name of the key. Those of Gateways have their namespace as a suffix; in
/// that namespace itself, its users could have an account created again and again.
const ACCOUNT: (&str, &str) = ("skep-acme-account", "account.key");
/// The Secret in which an administrator gives an e-mail address and an external account binding.
const HOLDER: &str = "skep-acme";

/// The accounts that are open, by the name of their Secret.
#[derive(Default)]
pub(super) struct Accounts(tokio::sync::Mutex<HashMap<String, (Holder, Account)>>);

fn secret_name(namespace: Option<&str>) -> String {
    namespace.map_or(ACCOUNT.0.to_owned(), |namespace| format!("{}.{namespace}", ACCOUNT.0))
}

impl Accounts {
    /// The account of the Gateways in a namespace, or that of the Ingresses.
    pub(super) async fn of(
        &self,
        client: &Arc<dyn Client>,
        directory: &str,
        namespace: Option<&str>,
    ) -> Result<Account, Failure> {
        let find = async |namespace: &str, name: &str| {
            let found = client
                .find(&SECRETS.item(namespace, name))
                .await
                .with_context(|| format!("cannot read the Secret {namespace}/{name}"));
            found.map(|found| found.map(|secret| Secret::decode(&secret)))
        };
        let settings = find(pod::NAMESPACE, HOLDER).await?.unwrap_or_default();
        let text = |key| {
            Some(String::from_utf8_lossy(&decoded(&settings, key)).trim().to_owned())
                .filter(|text| !text.is_empty())
        };
        let holder = Holder { email: text("email"), binding: text("eab-key-id").zip(text("eab-hmac-key")) };
        let (name, mut open) = (secret_name(namespace), self.0.lock().await);
        if let Some((_, account)) = open.get(&name).filter(|(known, _)| *known == holder) {
            return Ok(account.clone());
        }
        let stored = find(pod::NAMESPACE, &name).await?;
        // Earlier versions kept it in the namespace. That of kube-system has become the Ingresses' one.
        let earlier = match namespace.filter(|namespace| stored.is_none() && *namespace != pod::NAMESPACE) {
            Some(namespace) => find(namespace, ACCOUNT.0).await?,
            None => None,
        };
        let key =
            stored.as_ref().or(earlier.as_ref()).map(|secret| decoded(secret, ACCOUNT.1)).unwrap_or_default();
        let (account, new_key) = Account::open(directory, &key, &holder).await?;
        if let Some(key) = new_key {
            let tree = new_secret(
                &Name::new(pod::NAMESPACE, &name),
                "Opaque",
                json!({ACCOUNT.1: STANDARD.encode(key)}),
            );
            let written = match stored {
                Some(_) => {
                    client.update(&SECRETS.item(pod::NAMESPACE, &name), tree, &WriteOptions::default()).await
                }
                None => client.create(&SECRETS.within(pod::NAMESPACE), tree, &WriteOptions::default()).await,
            };
            written.with_context(|| format!("cannot write the Secret {}/{name}", pod::NAMESPACE))?;
        }
        open.insert(name, (holder, account.clone()));
        Ok(account)
    }

    /// Has an account opened again for its next order; the server may have lost it.
    pub(super) async fn forget(&self, namespace: Option<&str>) {
        self.0.lock().await.remove(&secret_name(namespace));
    }
}
