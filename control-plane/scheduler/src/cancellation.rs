//! Cancels the binding of pods that are deleted or preempted while their volumes and devices are prepared.

use crate::State;
use skep_object::Status;
use tokio::sync::oneshot;

impl State {
    /// Cancels the binding of a preempted pod if it is still being prepared. The pod then waits for another node.
    pub(crate) fn cancel_binding(&mut self, uid: &str) -> bool {
        let Some(task) = self.assumed.get_mut(uid) else { return false };
        self.preparing.remove(uid) && std::mem::replace(task, oneshot::channel().0).send(preempted()).is_ok()
    }
}

/// Why the binding of a preempted pod is cancelled.
pub(crate) fn preempted() -> Status {
    Status::unavailable("preempted by a pod with a higher priority")
}

/// Carries out `work` for a pod. It ends when the binding is cancelled: claims and devices may need minutes.
pub(crate) async fn unless_cancelled(
    cancelled: &mut Option<oneshot::Receiver<Status>>,
    work: impl Future<Output = Result<(), Status>>,
) -> Result<(), Status> {
    tokio::pin!(work);
    if let Some(receiver) = cancelled {
        tokio::select! {
            reason = receiver => {
                // A receiver must not be polled again after its end.
                *cancelled = None;
                // Without a reason, the pod was bound by another client.
                if let Ok(reason) = reason {
                    return Err(reason);
                }
            }
            done = &mut work => return done,
        }
    }
    work.await
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::{pending, ready};

    #[tokio::test]
    async fn a_deleted_pod_does_not_wait_for_its_claims() {
        let mut state = State::default();
        let (task, cancelled) = oneshot::channel();
        state.assumed.insert("u".into(), task);
        state.pod_deleted("u");
        let mut cancelled = Some(cancelled);
        let waited = unless_cancelled(&mut cancelled, pending()).await;
        assert!(waited.is_err_and(|status| status.is_not_found()));

        // The pod was bound by another client.
        let (task, cancelled) = oneshot::channel();
        drop(task);
        let mut cancelled = Some(cancelled);
        for what in ["claims", "devices"] {
            let work = ready(Err(Status::unavailable(what)));
            let waited = unless_cancelled(&mut cancelled, work).await;
            assert!(waited.is_err_and(|status| !status.is_not_found()));
        }
    }
}
