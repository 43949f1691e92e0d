//! Gets and renews the certificates that Ingresses and Gateways ask for, each in its Secret.
//!
//! The answers to an order's challenges are in that Secret as well, so all gateway pods serve them, and only for the Secret's hosts. So are
//! the order in progress and the last failure, with which a new leader goes on.

use super::Controller;
use super::accounts::Accounts;
use super::secrets::{decoded, new_secret};
use anyhow::{Context as _, anyhow};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::{Value, json};
use skep_acme::{Account, Certificate, Failure, Fault, Progress, Setback};
use skep_client::{ClientExt as _, Reference, WriteOptions};
use skep_controllers::{Key, Outcome};
use skep_metrics::Exposition;
use skep_routes::control::{Order, is_managed};
use skep_routes::{Kind, Name, pod};
use skep_views::collections::SECRETS;
use skep_views::{Secret, View};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// The annotations of a Secret with the ACME server that has issued its certificate, and with the [`Setback`].
const ISSUER: &str = "gateway.skep.dev/acme-directory";
const SETBACK: &str = "gateway.skep.dev/acme-retry";
/// Its key with the [`Progress`].
const PROGRESS: &str = "acme-order";
/// How often an obstacle is checked.
const WAIT: Duration = Duration::from_secs(2);
/// The time in which the gateway pods get the answers, and a new address is announced.
const PROPAGATION: Duration = Duration::from_secs(3);
/// The longest time without a look at the clock, which may jump.
const MAX_SLEEP: Duration = Duration::from_secs(3600);
/// The shortest time between two orders for a Secret, whatever its content says.
const MIN_PAUSE: Duration = Duration::from_secs(10);
/// The shortest and the longest time between two requests for the issuer's advice.
const ADVICE: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(12 * 3600));
/// So many orders of one namespace in so long a time: a fifth of what Let's Encrypt allows the account that all Ingresses share.
const SHARE: (usize, Duration) = (60, Duration::from_secs(3 * 3600));

/// The state of the leader, for the metrics.
static RUNNING: Mutex<Weak<Certificates>> = Mutex::new(Weak::new());

/// What the leader knows besides the Secrets.
#[derive(Default)]
pub(super) struct Certificates {
    accounts: Accounts,
    secrets: Mutex<BTreeMap<Name, Known>>,
    /// The times of the recent orders of each namespace.
    recent: Mutex<BTreeMap<Arc<str>, VecDeque<Instant>>>,
}

/// The same about one Secret.
#[derive(Clone, Default)]
struct Known {
    /// The end of its certificate, and the failures in a row.
    end: i64,
    failures: u32,
    /// The issuer's advice about that certificate, and when to ask again.
    advice: Option<(Option<i64>, Instant)>,
    obstacle: Option<String>,
    ordered: Option<Instant>,
}

impl Certificates {
    pub(super) fn new() -> Arc<Self> {
        let certificates = Arc::default();
        *RUNNING.lock() = Arc::downgrade(&certificates);
        certificates
    }

    /// Counts an order of a namespace, unless that has had its share.
    fn admit(&self, namespace: &Arc<str>) -> bool {
        let mut recent = self.recent.lock();
        recent.retain(|_, times| times.back().is_some_and(|last| last.elapsed() < SHARE.1));
        let times = recent.entry(namespace.clone()).or_default();
        times.retain(|time| time.elapsed() < SHARE.1);
        let has_room = times.len() < SHARE.0;
        times.extend(has_room.then(Instant::now));
        has_room
    }
}

/// Appends the state of the certificates that this server orders.
pub fn expose_certificates(out: &mut Exposition) {
    let all = RUNNING.lock().upgrade().map(|running| running.secrets.lock().clone()).unwrap_or_default();
    let mut gauge = |name, help, value: fn(&Known) -> Option<i64>| {
        let mut family = out.family(name, skep_metrics::Kind::Gauge, help);
        for (name, value) in all.iter().filter_map(|(name, known)| Some((name, value(known)?))) {
            family.sample(&[("secret_namespace", &name.namespace), ("secret", &name.name)], value);
        }
    };
    let help = "When a certificate of ACME expires, since 1970.";
    gauge("skep_certificate_expiration_timestamp_seconds", help, |known| {
        Some(known.end).filter(|end| *end > 0)
    });
    gauge("skep_certificate_order_failures", "Orders for a Secret that have failed in a row.", |known| {
        Some(known.failures.into())
    });
}

fn remove(map: &mut Value, keys: &[&str]) {
    map.as_object_mut().into_iter().for_each(|map| map.retain(|key, _| !keys.contains(&&**key)));
}

fn forget_failure(secret: &mut Value) {
    remove(&mut secret["metadata"]["annotations"], &[SETBACK, pod::ACME_FAILURE]);
}

/// The cause of a failure with its remedy.
fn explained(failure: &Failure, directory: &str) -> String {
    let remedy = match failure.fault {
        Fault::Hosts(_) => {
            "Each host must be a public name that leads to port 80 of this object's address; correct or remove it"
        }
        Fault::Busy(_) => "The ACME server is busy, or one of its rate limits is reached",
        Fault::Other => {
            "Check that the servers reach it, and the Secret kube-system/skep-acme if it demands an account binding"
        }
    };
    format!("No certificate from {directory}: {:.600}. {remedy}", failure.message.trim_end_matches('.'))
}

/// Resumes a stored order, or makes a new one.
async fn begin(
    account: Result<Account, Failure>,
    stored: Option<Progress>,
    hosts: &[String],
    former: &Certificate,
) -> Result<skep_acme::Order, Failure> {
    let account = account?;
    if let Some(progress) = stored
        && let Some(resumed) = skep_acme::Order::resume(&account, progress).await?
    {
        return Ok(resumed);
    }
    skep_acme::Order::begin(&account, hosts, former).await
}

impl Controller {
    pub(super) async fn certify(self: Arc<Self>, key: Key) -> Outcome {
        let name = Name::new(&key.namespace, &key.name);
        let order = self.updated().order(&name, &*self);
        // The informer may not have the last certificate yet.
        let secret = self.client.find(&SECRETS.item(&key.namespace, &key.name)).await?;
        let is_foreign = secret.as_deref().is_some_and(|secret| !is_managed(secret));
        let secret = secret.filter(|_| !is_foreign).map(|secret| Secret::decode(&secret)).unwrap_or_default();
        let setback: Option<Setback> =
            secret.metadata.annotations.get(SETBACK).and_then(|text| serde_json::from_str(text).ok());
        let forget = || async {
            let stored = self.store(&name, forget_failure).await;
            stored.map_err(|failure| skep_object::Status::internal(failure.message))
        };
        let Some(order) = order else {
            self.certificates.secrets.lock().remove(&name);
            if setback.is_some() {
                forget().await?;
            }
            return Ok(None);
        };
        let mut known = self.certificates.secrets.lock().get(&name).cloned().unwrap_or_default();
        let certificate = self.certificate(&secret, &mut known).await;
        let now = Timestamp::now().as_second();
        // The host that failed is gone.
        let is_needless = setback.is_some() && certificate.next_order(&order.hosts, None, now) > now;
        let setback = setback.filter(|_| !is_needless);
        if is_needless {
            forget().await?;
        }
        known.failures = setback.as_ref().map_or(0, |setback| setback.count);
        let left = certificate.next_order(&order.hosts, setback.as_ref(), now).saturating_sub(now);
        let rest = known.ordered.map_or(Duration::ZERO, |at| MIN_PAUSE.saturating_sub(at.elapsed()));
        let wait = Duration::from_secs(left.try_into().unwrap_or_default()).max(rest);
        let obstacle = match &order.obstacle {
            _ if is_foreign => Some("it belongs to somebody else; delete it, or name another".to_owned()),
            _ if !wait.is_zero() => None,
            None if !self.certificates.admit(&name.namespace) => {
                Some(format!("the namespace has had {} orders within three hours", SHARE.0))
            }
            obstacle => obstacle.clone(),
        };
        if let Some(obstacle) = obstacle.as_ref().filter(|_| obstacle != known.obstacle) {
            let message = format!("No certificate is ordered for the Secret {}: {obstacle}", name.name);
            self.tell(&order, |about| self.recorder.warning(about, "CertificatePending", &message));
        }
        let until_advice =
            known.advice.map_or(MAX_SLEEP, |(_, next)| next.saturating_duration_since(Instant::now()));
        let next = match obstacle {
            Some(_) => (!is_foreign).then_some(WAIT),
            None if !wait.is_zero() => Some(wait.min(until_advice).min(MAX_SLEEP)),
            None => {
                self.attempt(&name, &order, &secret, certificate, setback).await;
                known.ordered = Some(Instant::now());
                Some(WAIT)
            }
        };
        self.certificates.secrets.lock().insert(name, Known { obstacle, ..known });
        Ok(next)
    }

    /// The certificate in a Secret with its issuer's advice, if the present ACME server has issued it.
    async fn certificate(&self, secret: &Secret, known: &mut Known) -> Certificate {
        let is_own = secret.metadata.annotations.get(ISSUER) == Some(&*self.acme_directory);
        let mut certificate =
            if is_own { Certificate::new(&decoded(secret, "tls.crt")) } else { Certificate::default() };
        let is_same = std::mem::replace(&mut known.end, certificate.end) == certificate.end;
        if !is_same || known.advice.is_none_or(|(_, next)| next <= Instant::now()) {
            let (time, pause) = skep_acme::advice(&self.acme_directory, &certificate).await.unzip();
            let earlier = known.advice.filter(|_| is_same).and_then(|(time, _)| time);
            known.advice = Some((
                time.or(earlier),
                Instant::now() + pause.flatten().unwrap_or(ADVICE.1).clamp(ADVICE.0, ADVICE.1),
            ));
        }
        certificate.advice = known.advice.and_then(|(time, _)| time);
        certificate
    }

    fn tell(&self, order: &Order, record: impl Fn(&Reference)) {
        order.requesters.iter().filter_map(|key| self.reference(key)).for_each(|about| record(&about));
    }

    /// Orders a certificate for all hosts, and if some of them fail, one for the others in time. Records a failure.
    async fn attempt(
        &self,
        name: &Name,
        order: &Order,
        secret: &Secret,
        former: Certificate,
        last: Option<Setback>,
    ) {
        let of_gateways =
            order.requesters.iter().any(|key| key.kind != Kind::Ingress).then_some(&*name.namespace);
        let account = || self.certificates.accounts.of(&self.client, &self.acme_directory, of_gateways);
        // The stored order may be the one without the hosts that fail.
        let stored: Option<Progress> = serde_json::from_slice(&decoded(secret, PROGRESS)).ok();
        let stored = stored.filter(|progress| progress.hosts.iter().all(|host| order.hosts.contains(host)));
        let Err(mut failure) =
            self.obtain(name, order, begin(account().await, stored, &order.hosts, &former).await).await
        else {
            return;
        };
        if let Fault::Hosts(failed) = &failure.fault
            && let Some((others, _)) =
                former.without(&order.hosts, failed).filter(|(_, time)| *time <= Timestamp::now().as_second())
        {
            failure = self
                .obtain(name, order, begin(account().await, None, &others, &former).await)
                .await
                .err()
                .unwrap_or(failure);
        }
        if failure.fault == Fault::Other {
            self.certificates.accounts.forget(of_gateways).await;
        }
        let setback = Setback::new(last.as_ref(), &order.hosts, &failure, Timestamp::now().as_second());
        let (cause, until) = (
            explained(&failure, &self.acme_directory),
            Timestamp::from_second(setback.until).unwrap_or_default(),
        );
        self.tell(order, |about| {
            self.recorder.warning(
                about,
                "CertificateFailed",
                format!("{cause}. The next attempt is by {until}"),
            )
        });
        let stored = self.store(name, |tree| {
            tree["metadata"]["annotations"][SETBACK] = json!(setback).to_string().into();
            tree["metadata"]["annotations"][pod::ACME_FAILURE] = cause.as_str().into();
            if matches!(failure.fault, Fault::Hosts(_)) {
                remove(&mut tree["data"], &[PROGRESS, pod::CHALLENGES]);
            }
        });
        if let Err(failure) = stored.await {
            tracing::warn!("gateway: {}", failure.message);
        }
    }

    /// Completes an order. The former certificate stays in the Secret until there is a new one.
    async fn obtain(
        &self,
        name: &Name,
        order: &Order,
        begun: Result<skep_acme::Order, Failure>,
    ) -> Result<(), Failure> {
        let begun = begun?;
        let progress = begun.progress.clone();
        // Also without answers: a certificate that cannot be stored would count against the server's limits.
        self.store(name, |tree| {
            tree["data"][pod::CHALLENGES] = STANDARD.encode(begun.answers.join("\n")).into();
            tree["data"][PROGRESS] = STANDARD.encode(json!(progress).to_string()).into();
        })
        .await?;
        if !begun.answers.is_empty() {
            tokio::time::sleep(PROPAGATION).await;
        }
        let chain = begun.complete().await?;
        let is_usable = skep_tls::Pair::from_pem(chain.as_bytes(), progress.key.as_bytes()).is_ok()
            && Certificate::new(chain.as_bytes()).covers(&progress.hosts);
        self.store(name, |tree| {
            remove(&mut tree["data"], &[PROGRESS, pod::CHALLENGES]);
            if is_usable {
                tree["data"] =
                    json!({"tls.crt": STANDARD.encode(&chain), "tls.key": STANDARD.encode(&progress.key)});
                tree["metadata"]["annotations"][ISSUER] = self.acme_directory.as_str().into();
            }
            if is_usable && progress.hosts == order.hosts {
                forget_failure(tree);
            }
        })
        .await?;
        if !is_usable {
            return Err(anyhow!("the server's certificate is not for these hosts and their key").into());
        }
        let message =
            format!("The Secret {} has a new certificate for {}", name.name, progress.hosts.join(", "));
        self.tell(order, |about| self.recorder.normal(about, "CertificateIssued", &message));
        Ok(())
    }

    /// Changes a Secret of TLS, or creates it. Others may have added labels.
    async fn store(&self, name: &Name, change: impl FnOnce(&mut Value)) -> Result<(), Failure> {
        let (target, options) = (SECRETS.item(&name.namespace, &name.name), WriteOptions::default());
        let current =
            self.client.find(&target).await.with_context(|| format!("cannot read the Secret {name}"))?;
        if !current.as_deref().is_none_or(is_managed) {
            return Err(anyhow!("somebody has replaced the Secret {name}").into());
        }
        let empty = || new_secret(name, "kubernetes.io/tls", json!({"tls.crt": "", "tls.key": ""}));
        let mut tree = current.as_ref().map_or_else(empty, |current| current.value());
        change(&mut tree);
        let written = match current {
            Some(_) => self.client.update(&target, tree, &options).await,
            None => self.client.create(&SECRETS.within(&*name.namespace), tree, &options).await,
        };
        Ok(written.map(drop).with_context(|| format!("cannot write the Secret {name}"))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_namespace_cannot_use_up_the_orders_of_all() {
        let (certificates, [one, other]) = (Certificates::default(), ["one", "other"].map(Arc::from));
        assert_eq!((0..100).filter(|_| certificates.admit(&one)).count(), SHARE.0);
        assert!(certificates.admit(&other));
        tokio::time::advance(SHARE.1).await;
        assert!(certificates.admit(&one) && certificates.recent.lock().len() == 1);
    }
}
