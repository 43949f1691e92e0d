//! What the agent does about credentials that a wrong clock or a damaged file has made useless.

use super::plan::Kind;
use super::{Certificates, files, trust};
use jiff::{SignedDuration, Timestamp};
use skep_base::clock::JUMP_CHECK;
use skep_client::{Config, text};
use std::path::PathBuf;

/// After this time without a renewal of the node's lease, the API server counts as out of reach.
pub(super) const CONTACT: SignedDuration = SignedDuration::from_secs(20);

/// Whether a start at `now` may bring another certificate than that at `issued`. The clock may have been set before the agent was ready to
/// notice it. With a right clock, this makes the agent try again every ten minutes; pods are not affected.
fn is_other_time(issued: Timestamp, now: Timestamp) -> bool {
    now.duration_since(issued).abs() > SignedDuration::from_mins(10)
}

impl Certificates {
    /// Writes the CAs for clients again if their file is missing or damaged. The kubeconfig has the same ones.
    pub(super) fn restore_client_authority(&self) -> anyhow::Result<()> {
        let file = &self.serving.client_authority;
        // Another file may have had other CAs.
        let is_of_cluster = *file == self.kubeconfig.with_file_name("ca.crt");
        if !is_of_cluster || std::fs::read(file).is_ok_and(|pem| trust::is_intact(&pem)) {
            return Ok(());
        }
        tracing::warn!(file = %file.display(), "writing the cluster's CA again, because its file is missing or damaged");
        let pem = Config::from_file(&self.kubeconfig)?.certificate_authority;
        files::replace(file, &String::from_utf8_lossy(&pem), 0o644)
    }

    /// The kubeconfig from before the last renewal.
    fn former(&self) -> PathBuf {
        self.kubeconfig.with_added_extension("former")
    }

    /// Saves the kubeconfig before a renewal: a server whose clock is ahead issues a certificate that nobody accepts once that is corrected.
    pub(super) fn keep_former(&self) -> anyhow::Result<()> {
        files::replace(&self.former(), &text::read(&self.kubeconfig)?, 0o600)
    }

    /// Goes back to the former certificate if only that one is valid at `now`. Returns whether the agent has a valid one.
    pub(super) fn use_valid(&self, now: Timestamp) -> anyhow::Result<bool> {
        let _alone = self.writing.lock();
        if self.read(Kind::Client)?.is_none_or(|own| own.is_valid(now)) {
            return Ok(true);
        }
        if !files::client_certificate(&self.former())?.is_some_and(|former| former.is_valid(now)) {
            return Ok(false);
        }
        tracing::warn!(
            "using the former client certificate, because the present one is not valid at this time"
        );
        // Both stay, since this machine's clock may be the wrong one.
        let (former, present) = (text::read(&self.former())?, text::read(&self.kubeconfig)?);
        files::replace(&self.kubeconfig, &former, 0o600)?;
        files::replace(&self.former(), &present, 0o600)?;
        Ok(true)
    }

    /// Checks the client certificate regularly, also while a connection from before a jump of the clock still works. Completes if the agent
    /// should exit, because it gets a new certificate at its start.
    pub(crate) async fn lost(&self) -> anyhow::Error {
        let issued = std::env::var(skep_settings::ISSUED_AT_START).ok();
        let issued = issued.map(|time| time.parse().unwrap_or_else(|_| Timestamp::now()));
        let now = || self.clocks.of_server(CONTACT).unwrap_or_else(Timestamp::now);
        let is_valid = || self.use_valid(now()).unwrap_or(false);
        // If the start has brought no valid one, another start helps only at another time.
        let (mut was_valid, began) = (is_valid(), skep_base::clock::Clocks::now());
        loop {
            tokio::time::sleep(JUMP_CHECK).await;
            if is_valid() {
                was_valid = true;
            } else if issued
                .is_some_and(|at| was_valid || began.has_jumped() || is_other_time(at, Timestamp::now()))
            {
                return anyhow::anyhow!(
                    "the certificate in {} is not valid; exiting to get a new one",
                    self.kubeconfig.display()
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_clock_that_was_set_during_the_start_causes_another_one() {
        let at = |minutes: i64| jiff::Timestamp::from_second(minutes * 60).unwrap();
        assert_eq!(
            [0, 100, 105, 999].map(|now| super::is_other_time(at(100), at(now))),
            [true, false, false, true]
        );
    }
}
