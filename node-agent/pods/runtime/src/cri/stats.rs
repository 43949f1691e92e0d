//! Statistics of containers. The runtime asks the shim of each pod for them, and does not answer while one of these hangs.

use super::{CriError, Result, Runtime};
use futures::future::join_all;
use k8s_cri::v1::ContainerStats;
use parking_lot::Mutex;
use std::collections::HashSet;
use std::pin::pin;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Code;

/// After this time without the statistics of all pods, each one is asked for.
const PATIENCE: Duration = Duration::from_secs(2);
/// Time limit for one pod, and for one that has exceeded it before.
const LIMIT: Duration = Duration::from_secs(10);
const REPEATED_LIMIT: Duration = Duration::from_secs(1);

impl Runtime {
    /// Statistics of the pods with these uids, which have running containers. Those of pods whose shims hang are missing.
    pub async fn stats(&self, uids: &[String]) -> Result<Vec<ContainerStats>> {
        let found = gather(&self.silent, uids, self.stats_of_all(), |uid| self.stats_of_pod(uid)).await;
        if found.is_empty() {
            // The runtime itself may be the cause.
            let late =
                |_| CriError { call: "Version", message: "no response".into(), code: Code::DeadlineExceeded };
            timeout(LIMIT, self.version()).await.map_err(late)??;
        }
        Ok(found)
    }
}

async fn gather<'a, T, F: Future<Output = Result<Vec<T>>>>(
    silent: &Mutex<HashSet<String>>,
    uids: &'a [String],
    of_all: impl Future<Output = Result<Vec<T>>>,
    of_pod: impl Fn(&'a str) -> F,
) -> Vec<T> {
    let ask = |uid: &'a String| {
        let answer = of_pod(uid);
        async move {
            // Before the answer, since the caller may not wait for it.
            let limit = if silent.lock().insert(uid.clone()) { LIMIT } else { REPEATED_LIMIT };
            let answer = timeout(limit, answer).await.ok()?;
            silent.lock().remove(uid);
            answer.ok()
        }
    };
    let of_each =
        || async { join_all(uids.iter().map(&ask)).await.into_iter().flatten().flatten().collect() };
    silent.lock().retain(|uid| uids.contains(uid));
    if !silent.lock().is_empty() {
        return of_each().await;
    }
    let mut of_all = pin!(of_all);
    match timeout(PATIENCE, &mut of_all).await {
        Ok(Ok(all)) => all,
        Ok(Err(_)) => of_each().await,
        Err(_) => tokio::select! {
            // The runtime was only slow.
            Ok(all) = of_all => {
                silent.lock().clear();
                all
            }
            each = of_each() => each,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::pending;

    /// The pods with statistics while the shims of `hung` do not answer, and whether the runtime was asked for all at once.
    async fn measured(silent: &Mutex<HashSet<String>>, hung: &[&str]) -> (String, bool) {
        let (uids, mut is_asked) = (["a", "b", "c"].map(String::from), false);
        let of_all = async {
            is_asked = true;
            if hung.is_empty() { Ok(uids.to_vec()) } else { pending().await }
        };
        let of_pod = |uid: &str| {
            let uid = uid.to_owned();
            async move { if hung.contains(&&*uid) { pending().await } else { Ok(vec![uid]) } }
        };
        let found = gather(silent, &uids, of_all, of_pod).await;
        (found.concat(), is_asked)
    }

    #[tokio::test(start_paused = true)]
    async fn a_shim_that_hangs_hides_only_its_own_pod() {
        let silent = Mutex::default();
        for (hung, expected, is_asked) in [
            (&[][..], "abc", true),
            (&["b"], "ac", true),
            (&["b"], "ac", false),
            (&[], "abc", false),
            (&[], "abc", true),
        ] {
            assert_eq!(measured(&silent, hung).await, (expected.to_owned(), is_asked), "{hung:?}");
        }
    }
}
