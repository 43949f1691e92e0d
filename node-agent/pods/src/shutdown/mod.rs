//! Shutdown of the machine: it waits until the pods have ended, the critical ones last.

pub mod plan;

use crate::shutdown::plan::{MESSAGE, Policy, REASON};
use crate::systemd::logind::Logind;
use crate::workers::Pods;
use crate::workers::admission::has_released_volumes;
use crate::workers::worker::{Message, Termination};
use futures::StreamExt as _;
use skep_client::Severity;
use skep_pods_lifecycle::pod::admit::{NODE_SHUTDOWN, is_static};
use skep_pods_lifecycle::pod::rules::terminal_phase;
use skep_pods_lifecycle::pod::sandbox::id;
use std::io;
use std::time::Duration;
use tokio::sync::watch;

/// Time until the next attempt to reach systemd-logind.
const RETRY: Duration = Duration::from_secs(10);
/// Interval between questions for the time that systemd-logind grants.
const RECHECK: Duration = Duration::from_secs(60);
/// How long to wait until the API server has the status of the ended pods.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Ends the node's pods when the machine shuts down.
pub struct ShutdownWatcher {
    /// The pods.
    pub pods: Pods,
    /// How long to wait for them.
    pub policy: Policy,
    /// Whether the machine is shutting down.
    pub state: watch::Sender<bool>,
    /// Why pods would get less time than the policy says, with the remedy.
    pub shortfall: watch::Sender<Option<String>>,
}

impl ShutdownWatcher {
    /// Spawns the task, which runs until the agent exits, unless shutdowns are not to wait.
    pub fn spawn(self) {
        tokio::spawn(self.run());
    }

    async fn run(self) {
        if self.policy.total() == 0 {
            return;
        }
        loop {
            let error = match self.follow().await {
                Ok(()) => "the connection was lost".to_owned(),
                Err(error) => error.to_string(),
            };
            self.report(Some(format!(
                "a shutdown does not wait for pods: start systemd-logind ({error}), or remove shutdown-grace-period"
            )));
            tokio::time::sleep(RETRY).await;
        }
    }

    fn report(&self, shortfall: Option<String>) {
        if self.shortfall.send_replace(shortfall.clone()) != shortfall {
            match shortfall {
                Some(why) => tracing::warn!("{why}"),
                None => tracing::info!("a shutdown of the machine waits for pods again"),
            }
        }
    }

    /// The seconds for which logind delays a shutdown now.
    async fn granted(&self, logind: &Logind) -> io::Result<u64> {
        let (granted, wanted) = (logind.longest_delay().await?.as_secs(), self.policy.total());
        self.report((granted < wanted).then(|| {
            format!(
                "a shutdown waits only {granted} of {wanted} s for pods: raise the last InhibitDelayMaxSec in \
                 `systemd-analyze cat-config systemd/logind.conf`, and run `systemctl kill -s HUP systemd-logind`"
            )
        }));
        Ok(granted)
    }

    /// Follows shutdowns until the connection is lost.
    async fn follow(&self) -> io::Result<()> {
        let (logind, seconds) = (&Logind::find().await?, self.policy.total());
        // First, so that no announcement is missed.
        let mut announcements = logind.announcements().await?;
        let lock = logind.lock().await?;
        if let Err(error) = logind.allow_delay(seconds).await {
            tracing::warn!(%error, "cannot raise the time for which systemd-logind delays a shutdown");
        }
        let (mut lock, mut granted) = (Some(lock), self.granted(logind).await?);
        tracing::info!(seconds = seconds.min(granted), "a shutdown of the machine waits for pods");
        loop {
            let begins = match tokio::time::timeout(RECHECK, announcements.next()).await {
                Ok(Some(begins)) => begins,
                Ok(None) => return Ok(()),
                Err(_) => {
                    granted = self.granted(logind).await.unwrap_or(granted);
                    continue;
                }
            };
            let what = if begins { "event" } else { "cancellation" };
            let message = format!("Shutdown manager detected shutdown {what}");
            self.pods.context().api.node_event(Severity::Normal, NODE_SHUTDOWN, message);
            self.state.send_replace(begins);
            if begins {
                tracing::info!("the machine is shutting down; ending pods");
                self.end_pods(&self.policy.within(granted)).await;
                lock = None;
            } else if lock.is_none() {
                lock = Some(logind.lock().await?);
            }
        }
    }

    /// Ends all pods, one group after the other.
    async fn end_pods(&self, policy: &Policy) {
        let pods = self.pods.active("");
        for (seconds, group) in policy.groups(&pods) {
            for pod in &group {
                let termination = Termination {
                    reason: REASON.into(),
                    message: MESSAGE.into(),
                    disruption: Some(MESSAGE.into()),
                    grace: Some(seconds.into()),
                    discard: false,
                };
                self.pods.send(id(pod).uid, Message::Terminate(termination));
            }
            let node = &self.pods.context().node;
            let has_ended = |uid: &str| {
                self.pods.by_uid(uid).is_none_or(|snapshot| has_released_volumes(&snapshot, node))
            };
            let time = Duration::from_secs(seconds.into());
            if !until(time, || group.iter().all(|pod| has_ended(id(pod).uid))).await {
                tracing::warn!(seconds, "pods have not terminated in time");
            }
        }
        let is_reported = || {
            let workers = self.pods.workers.lock();
            let has_final_phase = |uid: &str| {
                let pod = workers.get(uid).map(|h| h.pod.clone());
                pod.is_none_or(|pod| terminal_phase(pod.status.as_ref().and_then(|s| s.phase.as_deref())))
            };
            pods.iter().all(|pod| is_static(pod) || has_final_phase(id(pod).uid))
        };
        if !until(REPORT_TIMEOUT, is_reported).await {
            tracing::warn!("the API server does not have the last status of all pods");
        }
    }
}

/// Waits until `done` returns true; returns false at the time limit.
async fn until(limit: Duration, done: impl Fn() -> bool) -> bool {
    let end = tokio::time::Instant::now() + limit;
    while !done() {
        if tokio::time::Instant::now() >= end {
            return false;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    true
}
