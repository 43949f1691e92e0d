//! Stops containers by signals of their pods, `lifecycle.stopSignal`. The CRI of older runtimes knows only the signals of images, so
//! containerd itself sends these.

use super::{Result, Runtime, state};
use crate::cri::containerd_task::KillRequest;
use skep_pods_lifecycle::pod::observed::State;
use std::time::{Duration, Instant};
use tonic::Code;

/// Time limit for sending a signal.
const LIMIT: Duration = Duration::from_secs(10);
/// Interval between checks whether the container has exited.
const INTERVAL: Duration = Duration::from_millis(100);

impl Runtime {
    /// Sends a signal to a container, and kills the container after the grace period in seconds. Another call with a shorter period may
    /// replace this one: many programs end at once when they get the signal again, so it is sent only once.
    pub async fn stop_container_by(&self, id: &str, signal: u32, grace: i64) -> Result<()> {
        let ends = Instant::now() + Duration::from_secs(u64::try_from(grace).unwrap_or(0));
        let is_first = self.signalled.lock().insert(id.to_owned());
        if is_first {
            let request = KillRequest { container_id: id.to_owned(), signal };
            if let Err(error) = self.containerd.call(request, LIMIT).await {
                self.signalled.lock().remove(id);
                // It may have exited by itself.
                if error.code != Code::NotFound {
                    tracing::warn!(
                        container = %id, signal, %error,
                        "cannot send a container the stop signal from its pod's spec; using the signal of its image"
                    );
                }
                return self.stop_container(id, grace).await;
            }
        }
        while Instant::now() < ends && self.is_running(id).await? {
            tokio::time::sleep(INTERVAL).await;
        }
        // Without a grace period, the runtime sends no other signal before it kills what is left.
        let stopped = self.stop_container(id, 0).await;
        self.signalled.lock().remove(id);
        stopped
    }

    async fn is_running(&self, id: &str) -> Result<bool> {
        match self.container_status(id).await {
            Ok(status) => Ok(state(status.state) == State::Running),
            Err(error) if error.code == Code::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }
}
