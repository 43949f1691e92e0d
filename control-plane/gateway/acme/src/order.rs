//! One order, which can be resumed.

use crate::{Account, Certificate, Failure, Fault, is_problem};
use anyhow::{Context as _, anyhow};
use http::Uri;
use instant_acme::{
    AuthorizationStatus, ChallengeType, Error, Identifier, NewOrder, OrderStatus, RetryPolicy,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::time::Instant;

/// How long the server may take to validate the hosts, and then to issue the certificate.
const PATIENCE: Duration = Duration::from_secs(90);
const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.5).timeout(PATIENCE);

/// What is stored of an order. A certificate that the server has issued counts against its limits, so it must not get lost.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Progress {
    url: String,
    /// The hosts.
    pub hosts: Vec<String>,
    /// The key of the certificate, in PEM.
    pub key: String,
}

/// An order that has no certificate yet.
pub struct Order {
    order: instant_acme::Order,
    /// What to store before it is completed.
    pub progress: Progress,
    /// The key authorizations that the hosts must serve, each at the token before its dot. Empty if the server has validated all hosts for
    /// this account recently.
    pub answers: Vec<String>,
}

/// The failure of an order, with the hosts for which the server issues no certificate.
fn refusal(error: Error, hosts: &[String]) -> Failure {
    let (is_of_hosts, mut failure) =
        (is_problem(&error, "rejectedIdentifier") || is_problem(&error, "caa"), Failure::from(error));
    let named = hosts.iter().filter(|host| is_of_hosts && failure.message.contains(&format!("\"{host}\"")));
    if let named @ [_, ..] = &named.cloned().collect::<Vec<_>>()[..] {
        failure.fault = Fault::Hosts(named.to_vec());
    }
    failure
}

/// Whether an order might succeed without naming the certificate that it replaces. Servers refuse that with various problems: for a
/// certificate of another account, one that is already replaced, or one with other hosts.
fn may_be_about_replacement(error: &Error) -> bool {
    let is_about_order =
        ["rateLimited", "rejectedIdentifier", "caa"].iter().any(|kind| is_problem(error, kind));
    // `Other` is a server that is busy or cannot be reached.
    !is_about_order && !matches!(error, Error::Other(_))
}

impl Order {
    /// Orders a certificate in place of another.
    ///
    /// # Errors
    /// With the server's reason, or if it cannot be reached.
    pub async fn begin(account: &Account, hosts: &[String], former: &Certificate) -> Result<Self, Failure> {
        let identifiers: Vec<Identifier> = hosts.iter().cloned().map(Identifier::Dns).collect();
        let new = || NewOrder::new(&identifiers);
        let order = match former.id.clone().filter(|_| former.advice.is_some()) {
            // That exempts it from rate limits.
            Some(id) => match account.inner.new_order(&new().replaces(id)).await {
                Err(error) if may_be_about_replacement(&error) => account.inner.new_order(&new()).await,
                outcome => outcome,
            },
            None => account.inner.new_order(&new()).await,
        };
        let order = order.map_err(|error| refusal(error, hosts))?;
        let key = KeyPair::generate().context("cannot make a key")?.serialize_pem();
        let progress = Progress { url: order.url().to_owned(), hosts: hosts.to_vec(), key };
        Order::with_answers(order, progress).await
    }

    /// Continues an order, unless it is void.
    ///
    /// # Errors
    /// If the server is busy or cannot be reached.
    pub async fn resume(account: &Account, progress: Progress) -> Result<Option<Self>, Failure> {
        // Whoever may edit the stored order must not choose where requests go.
        if !progress.url.parse::<Uri>().is_ok_and(|url| url.authority() == account.directory.authority()) {
            return Ok(None);
        }
        match account.inner.order(progress.url.clone()).await {
            Err(error @ Error::Other(_)) => Err(error.into()),
            Ok(mut order) => match order.state().status {
                OrderStatus::Invalid => Ok(None),
                _ => Order::with_answers(order, progress).await.map(Some),
            },
            Err(_) => Ok(None),
        }
    }

    async fn with_answers(mut order: instant_acme::Order, progress: Progress) -> Result<Self, Failure> {
        let (mut answers, mut authorizations) = (Vec::new(), order.authorizations());
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            if authorization.status == AuthorizationStatus::Pending {
                let challenge = authorization.challenge(ChallengeType::Http01);
                let challenge = challenge.context("the server does not offer the challenge HTTP-01")?;
                answers.push(challenge.key_authorization().as_str().to_owned());
            }
        }
        Ok(Order { order, progress, answers })
    }

    /// Lets the server check the answers, and returns the certificate with its chain, in PEM.
    ///
    /// # Errors
    /// With the server's reason, or if it cannot be reached.
    pub async fn complete(mut self) -> Result<String, Failure> {
        if self.order.state().status == OrderStatus::Pending {
            self.validate().await?;
            self.order.poll_ready(&POLLING).await?;
        }
        if self.order.state().status == OrderStatus::Ready {
            let request = || {
                let mut request = CertificateParams::new(&self.progress.hosts[..])?;
                request.distinguished_name = DistinguishedName::new();
                request.serialize_request(&KeyPair::from_pem(&self.progress.key)?)
            };
            match self.order.finalize_csr(request().context("cannot make a certificate request")?.der()).await
            {
                // The request was repeated.
                Err(error) if is_problem(&error, "orderNotReady") => {}
                outcome => outcome.map_err(|error| refusal(error, &self.progress.hosts))?,
            }
        }
        Ok(self.order.poll_certificate(&POLLING).await?)
    }

    /// Waits for the verdict about each host. The order itself does not say which have failed.
    async fn validate(&mut self) -> Result<(), Failure> {
        let mut authorizations = self.order.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            if authorization.status == AuthorizationStatus::Pending
                && let Some(mut challenge) = authorization.challenge(ChallengeType::Http01)
            {
                match challenge.set_ready().await {
                    // It has a verdict already, or is being checked.
                    Err(Error::Api(_)) => {}
                    outcome => outcome?,
                }
            }
        }
        let (end, mut failed, mut causes) = (Instant::now() + PATIENCE, Vec::new(), Vec::new());
        let mut authorizations = self.order.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            let mut pause = Duration::from_millis(200);
            while authorization.status == AuthorizationStatus::Pending
                && authorization.refresh().await?.status == AuthorizationStatus::Pending
            {
                if Instant::now() > end {
                    return Err(anyhow!(
                        "the server has not validated {} in time",
                        authorization.identifier()
                    )
                    .into());
                }
                tokio::time::sleep(pause).await;
                pause = (2 * pause).min(PATIENCE / 10);
            }
            if authorization.status != AuthorizationStatus::Valid {
                let host = authorization.identifier().to_string();
                let cause =
                    authorization.challenges.iter().find_map(|one| one.error.as_ref()?.detail.as_deref());
                causes.push(format!(
                    "the server cannot validate {host}: {}",
                    cause.unwrap_or("it gives no reason")
                ));
                failed.push(host);
            }
        }
        causes.truncate(3);
        if failed.is_empty() {
            Ok(())
        } else {
            Err(Failure { message: causes.join("; "), fault: Fault::Hosts(failed) })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_order_is_not_repeated_at_once_when_the_server_is_busy() {
        let problem = |kind: &str| {
            let problem = serde_json::json!({"type": format!("urn:ietf:params:acme:error:{kind}")});
            Error::Api(serde_json::from_value(problem).unwrap())
        };
        let busy = Error::Other(Box::new(crate::https::Busy {
            pause: None,
            is_rate_limit: true,
            detail: String::new(),
        }));
        let errors = [problem("alreadyReplaced"), problem("unauthorized"), problem("rateLimited"), busy];
        assert_eq!(errors.map(|error| may_be_about_replacement(&error)), [true, true, false, false]);
    }
}
