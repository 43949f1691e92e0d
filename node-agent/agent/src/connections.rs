//! Removes expired conntrack entries, and ends or moves connections to removed and unreachable endpoints.

use crate::dataplane::DataplaneHandle;
use crate::status::{AgentStatus, Subject};
use skep_dataplane::SocketCleanup;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Removes expired conntrack entries until the agent exits.
pub(crate) async fn remove_expired(dataplane: DataplaneHandle, status: AgentStatus) {
    loop {
        let p = dataplane.clone();
        let result = tokio::task::spawn_blocking(move || p.0.remove_expired_connections()).await;
        let (pause, look) = match result.map_err(|e| e.to_string()).and_then(|r| r.map_err(|e| e.to_string()))
        {
            Ok(cleanup) => {
                if cleanup.removed > 0 {
                    tracing::debug!(?cleanup, "expired connections removed");
                }
                status.set_problems(Subject::Connections, vec![]);
                (cleanup.pause, cleanup.look)
            }
            Err(error) => {
                tracing::warn!(error, "cannot remove expired connections");
                status.set_problems(
                    Subject::Connections,
                    vec![format!("cannot remove expired connections: {error}")],
                );
                (Duration::from_secs(10), None)
            }
        };
        wait(&dataplane, pause, look).await;
    }
}

/// Waits for this time, or until the conntrack table is nearly full: connections from forged addresses can fill it within a second. `look`
/// is the delay before its fill level is read.
async fn wait(dataplane: &DataplaneHandle, pause: Duration, mut look: Option<Duration>) {
    let end = Instant::now() + pause;
    while let Some(interval) = look.filter(|interval| Instant::now() + *interval < end) {
        tokio::time::sleep(interval).await;
        let p = dataplane.clone();
        look = match tokio::task::spawn_blocking(move || p.0.look_at_connections()).await {
            Ok(Ok(None)) => return,
            Ok(Ok(next)) => next,
            // The next removal reports it.
            Ok(Err(_)) | Err(_) => None,
        };
    }
    tokio::time::sleep_until(end).await;
}

/// Minimum interval between two runs: endpoints are often removed a few at a time.
const PAUSE: Duration = Duration::from_millis(100);
/// Delay after a failure.
const RETRY: Duration = Duration::from_secs(1);

/// Ends or moves connections to removed and unreachable endpoints whenever the Service maps or the exclusions have changed.
pub(crate) async fn abort_orphaned_sockets(
    dataplane: DataplaneHandle,
    status: AgentStatus,
    changed: Arc<Notify>,
) {
    let (mut warned, mut is_explained) = (false, false);
    loop {
        changed.notified().await;
        loop {
            let p = dataplane.clone();
            let result = tokio::task::spawn_blocking(move || p.0.abort_stale_sockets()).await;
            let (again, problem) = match result
                .map_err(|e| e.to_string())
                .and_then(|r| r.map_err(|e| e.to_string()))
            {
                Ok(cleanup) => {
                    let SocketCleanup { aborted, reconnected, forgotten, .. } = cleanup;
                    if aborted + reconnected + forgotten > 0 {
                        tracing::info!(
                            aborted,
                            reconnected,
                            forgotten,
                            "ended or moved connections to removed or unreachable endpoints"
                        );
                    }
                    // Not a problem of the node: only another kernel would change it.
                    if !cleanup.supported && !std::mem::replace(&mut is_explained, true) {
                        tracing::warn!(
                            "the kernel lacks CONFIG_INET_DIAG_DESTROY, tcp_diag or udp_diag: sockets that are connected to removed \
                             endpoints are not aborted, so programs need timeouts of their own"
                        );
                    }
                    (cleanup.retry_after, None)
                }
                Err(error) => (
                    Some(RETRY),
                    Some(format!("cannot abort sockets connected to removed endpoints: {error}")),
                ),
            };
            if let (Some(problem), false) = (&problem, warned) {
                tracing::warn!("{problem}");
            }
            warned = problem.is_some();
            status.set_problems(Subject::Sockets, problem.into_iter().collect());
            let Some(again) = again else { break };
            tokio::select! {
                () = changed.notified() => tokio::time::sleep(PAUSE).await,
                () = tokio::time::sleep(again) => {}
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}
