//! Audit annotations that authentication, admission and handlers add to a request.

use parking_lot::Mutex;
use skep_object::validation::text::qualified_name;
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;

/// Domain of the annotations with the patches of webhooks.
pub const PATCHES: &str = "patch.webhook.admission.k8s.io";

tokio::task_local! {
    /// The annotations of the request that the current task handles.
    static CURRENT: AuditAnnotations;
}

/// Collects the audit annotations of a request.
#[derive(Clone, Debug, Default)]
pub struct AuditAnnotations(Arc<Mutex<BTreeMap<String, String>>>);

impl AuditAnnotations {
    /// Handles a request and collects the annotations that are added to it meanwhile.
    pub async fn collect<F: Future>(&self, handling: F) -> F::Output {
        CURRENT.scope(self.clone(), handling).await
    }

    /// The annotations so far, sorted by key. Each is returned once.
    pub fn take(&self) -> Vec<(String, String)> {
        std::mem::take(&mut *self.0.lock()).into_iter().collect()
    }
}

/// Adds an annotation to the request that the current task handles, if somebody collects them. As upstream, a key has the form
/// `DOMAIN/NAME` and keeps its first value.
pub fn annotate(key: String, value: impl FnOnce() -> String) {
    let add = |annotations: &AuditAnnotations| {
        if !key.contains('/') || !qualified_name(&key).is_empty() {
            tracing::warn!(%key, "invalid key of an audit annotation; use the form DOMAIN/NAME");
            return;
        }
        let (mut all, value) = (annotations.0.lock(), value());
        if all.get(&key).is_some_and(|first| *first != value) {
            tracing::debug!(%key, "an audit annotation keeps its first value");
        } else {
            all.insert(key, value);
        }
    };
    // Fails if nobody collects annotations.
    let _ = CURRENT.try_with(add);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn annotations_belong_to_the_request_of_the_task() {
        annotate("a.example.com/lost".into(), String::new);
        let (first, second) = (AuditAnnotations::default(), AuditAnnotations::default());
        let add = |value: &'static str| async move {
            annotate("a.example.com/key".into(), || value.to_owned());
            tokio::task::yield_now().await;
            annotate("a.example.com/key".into(), || "later".to_owned());
            annotate("invalid".into(), String::new);
        };
        tokio::join!(first.collect(add("1")), second.collect(add("2")));
        assert_eq!(first.take(), [("a.example.com/key".to_owned(), "1".to_owned())]);
        assert_eq!(second.take(), [("a.example.com/key".to_owned(), "2".to_owned())]);
        assert!(second.take().is_empty(), "each annotation is returned once");
    }
}
