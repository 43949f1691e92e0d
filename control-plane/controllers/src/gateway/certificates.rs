//! Gets and renews the certificates that Ingresses and Gateways ask for, each in its Secret.
//!
//! The answers to an order's challenges are in that Secret as well, so all gateway pods serve them, and only for the Secret's hosts. Each
//! namespace has an account of its own: an ACME server issues further certificates to an account without validating a host again.

use super::Controller;
use crate::runtime::{Key, Outcome};
use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_base::Backoff;
use skep_client::{ClientExt as _, Reference, WriteOptions};
use skep_object::Object;
use skep_object::well_known::GATEWAY_MANAGED;
use skep_routes::control::{Order, is_managed};
use skep_routes::{Name, pod};
use skep_views::collections::SECRETS;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The Secret with the key of a namespace's account, and the name of the key.
const ACCOUNT: (&str, &str) = ("skep-acme-account", "account.key");
/// The annotation of a Secret with the ACME server that has issued its certificate.
const ISSUER: &str = "gateway.skep.dev/acme-directory";
/// Let's Encrypt allows five failed validations of a host in an hour.
const RETRY: Backoff = Backoff::new(Duration::from_secs(120), Duration::from_secs(3600));
/// How often an obstacle is checked.
const WAIT: Duration = Duration::from_secs(2);
/// The time in which the gateway pods get the answers, and a new address is announced.
const PROPAGATION: Duration = Duration::from_secs(3);
/// The longest time without a look at the clock, which may jump.
const MAX_SLEEP: Duration = Duration::from_secs(3600);
/// The shortest time between two certificates for the same hosts, whatever their dates say.
const MIN_LIFE: Duration = Duration::from_secs(10);

/// The last order for a Secret.
#[derive(Clone)]
pub(super) struct Attempt {
    hosts: Vec<String>,
    /// Whether the order got as far as writing the Secret. A user who deletes that Secret wants a new order at once.
    has_secret: bool,
    /// The delay after the order, if it has failed.
    delay: Option<Duration>,
    next: Instant,
}

fn decoded(secret: &Value, key: &str) -> Vec<u8> {
    STANDARD.decode(secret["data"][key].as_str().unwrap_or_default()).unwrap_or_default()
}

fn new_secret(name: &Name, kind: &str, data: Value) -> Value {
    let labels = json!({GATEWAY_MANAGED.0: GATEWAY_MANAGED.1});
    let metadata = json!({"namespace": *name.namespace, "name": *name.name, "labels": labels});
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "type": kind, "data": data})
}

impl Controller {
    pub(super) async fn certify(self: Arc<Self>, key: Key) -> Outcome {
        let name = Name::new(&key.namespace, &key.name);
        let Some(order) = self.updated().order(&name, &*self) else {
            self.attempts.lock().remove(&key);
            self.waiting.lock().remove(&key);
            return Ok(None);
        };
        // The informer may not have the last certificate yet.
        let secret = self.client.find(&SECRETS.item(&key.namespace, &key.name)).await?;
        let time_left = self.time_left(secret.as_deref(), &order.hosts);
        let is_foreign = secret.as_deref().is_some_and(|secret| !is_managed(secret));
        let foreign =
            is_foreign.then(|| "it belongs to somebody else; delete it, or name another".to_owned());
        if let Some(obstacle) = foreign.or(order.obstacle.clone().filter(|_| time_left.is_zero())) {
            if self.waiting.lock().insert(key, obstacle.clone()).as_ref() != Some(&obstacle) {
                let message = format!("No certificate is ordered for the Secret {}: {obstacle}", name.name);
                self.tell(&order, |about| self.recorder.warning(about, "CertificatePending", &message));
            }
            return Ok((!is_foreign).then_some(WAIT));
        }
        self.waiting.lock().remove(&key);
        let last = self.attempts.lock().get(&key).cloned();
        let last = last.filter(|last| last.hosts == order.hosts && (secret.is_some() || !last.has_secret));
        let rest = last.as_ref().map(|last| last.next.saturating_duration_since(Instant::now()));
        let wait = time_left.max(rest.unwrap_or_default());
        if !wait.is_zero() {
            return Ok(Some(wait.min(MAX_SLEEP)));
        }

        let mut secret = secret.map(|secret| secret.value());
        let outcome = self.obtain(&name, &order.hosts, &mut secret).await;
        let delay = outcome.is_err().then(|| RETRY.after(last.and_then(|last| last.delay)));
        let (hosts, pause) = (order.hosts.join(", "), delay.unwrap_or(MIN_LIFE));
        self.tell(&order, |about| match &outcome {
            Ok(()) => {
                let message = format!("The Secret {} has a new certificate for {hosts}", name.name);
                self.recorder.normal(about, "CertificateIssued", message);
            }
            Err(error) => {
                let message = format!(
                    "No certificate from {}: {error:#}. The hosts must lead to port 80 of this object's address. \
                     The next attempt is in {} minutes",
                    self.acme_directory,
                    pause.as_secs() / 60
                );
                self.recorder.warning(about, "CertificateFailed", message);
            }
        });
        let next = Instant::now() + pause;
        self.attempts
            .lock()
            .insert(key, Attempt { hosts: order.hosts, has_secret: secret.is_some(), delay, next });
        Ok(Some(pause))
    }

    /// The time until a Secret needs a new certificate.
    fn time_left(&self, secret: Option<&Object>, hosts: &[String]) -> Duration {
        let secret = secret.map(Object::value).unwrap_or_default();
        let renewal = skep_acme::renewal_time(&decoded(&secret, "tls.crt"), hosts)
            .filter(|_| secret["metadata"]["annotations"][ISSUER] == *self.acme_directory);
        let left = renewal.and_then(|renewal| u64::try_from(renewal - Timestamp::now().as_second()).ok());
        Duration::from_secs(left.unwrap_or_default())
    }

    fn tell(&self, order: &Order, record: impl Fn(&Reference)) {
        order.requesters.iter().filter_map(|key| self.reference(key)).for_each(|about| record(&about));
    }

    /// Carries out an order. `secret` is kept up to date; the former certificate stays in it until there is a new one.
    async fn obtain(&self, name: &Name, hosts: &[String], secret: &mut Option<Value>) -> Result<()> {
        let account_key = self.account_key(&name.namespace).await?;
        let order = skep_acme::Order::begin(&self.acme_directory, &account_key, hosts).await?;
        // Also without answers: a certificate that cannot be stored would count against the server's limits.
        let answers = STANDARD.encode(order.answers.join("\n"));
        self.store(name, secret, |tree| tree["data"][pod::CHALLENGES] = answers.into()).await?;
        if !order.answers.is_empty() {
            tokio::time::sleep(PROPAGATION).await;
        }
        let issued = order.complete().await?;
        let is_usable = skep_acme::renewal_time(issued.chain.as_bytes(), hosts).is_some();
        ensure!(is_usable, "the server's certificate is not for these hosts");
        // Others may have added labels meanwhile.
        let current = self.client.find(&SECRETS.item(&name.namespace, &name.name)).await?;
        ensure!(current.as_deref().is_none_or(is_managed), "somebody has replaced the Secret {name}");
        *secret = current.map(|current| current.value());
        self.store(name, secret, |tree| {
            tree["data"] =
                json!({"tls.crt": STANDARD.encode(&issued.chain), "tls.key": STANDARD.encode(&issued.key)});
            tree["metadata"]["annotations"][ISSUER] = self.acme_directory.as_str().into();
        })
        .await
    }

    /// Changes a Secret of TLS, or creates it.
    async fn store(
        &self,
        name: &Name,
        secret: &mut Option<Value>,
        change: impl FnOnce(&mut Value),
    ) -> Result<()> {
        let empty = || new_secret(name, "kubernetes.io/tls", json!({"tls.crt": "", "tls.key": ""}));
        let (mut tree, options) = (secret.clone().unwrap_or_else(empty), WriteOptions::default());
        change(&mut tree);
        let written = match secret {
            Some(_) => self.client.update(&SECRETS.item(&name.namespace, &name.name), tree, &options).await,
            None => self.client.create(&SECRETS.within(&*name.namespace), tree, &options).await,
        };
        *secret = Some(written.with_context(|| format!("cannot write the Secret {name}"))?.value());
        Ok(())
    }

    async fn account_key(&self, namespace: &str) -> Result<Vec<u8>> {
        let (name, target) = (Name::new(namespace, ACCOUNT.0), SECRETS.item(namespace, ACCOUNT.0));
        if self.client.find(&target).await?.is_none() {
            let tree =
                new_secret(&name, "Opaque", json!({ACCOUNT.1: STANDARD.encode(skep_acme::new_key()?)}));
            match self.client.create(&SECRETS.within(namespace), tree, &WriteOptions::default()).await {
                Err(status) if status.is_already_exists() => {}
                created => _ = created.with_context(|| format!("cannot create the Secret {name}"))?,
            }
        }
        Ok(decoded(&self.client.get(&target).await?.value(), ACCOUNT.1))
    }
}
