//! Remembers the answers to authorization checks.

use parking_lot::Mutex;
use skep_api::expressions::conditions::{Access, AccessDecision, Permissions};
use std::collections::HashMap;

/// Permissions during one evaluation: equal checks have equal answers, even if a webhook decides. The cost limit of expressions
/// bounds their number.
#[derive(Debug)]
pub(super) struct Remembered<P> {
    permissions: P,
    /// The answers by check.
    decided: Mutex<HashMap<String, AccessDecision>>,
}

impl<P: Permissions> Remembered<P> {
    /// Asks `permissions` once for each check.
    pub(super) fn new(permissions: P) -> Self {
        Remembered { permissions, decided: Mutex::default() }
    }
}

impl<P: Permissions> Permissions for Remembered<P> {
    fn check(&self, account: Option<(&str, &str)>, access: &Access<'_>) -> AccessDecision {
        let check = format!("{account:?} {access:?}");
        let known = self.decided.lock().get(&check).cloned();
        known.unwrap_or_else(|| {
            let decision = self.permissions.check(account, access);
            self.decided.lock().insert(check, decision.clone());
            decision
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};

    /// Gives each answer another reason.
    #[derive(Debug, Default)]
    struct Counting(AtomicUsize);

    impl Permissions for Counting {
        fn check(&self, _: Option<(&str, &str)>, _: &Access<'_>) -> AccessDecision {
            AccessDecision { allowed: true, reason: self.0.fetch_add(1, Ordering::Relaxed).to_string() }
        }
    }

    #[test]
    fn equal_checks_have_equal_answers() {
        let permissions = Remembered::new(Counting::default());
        let reason = |account, path| permissions.check(account, &Access::Path { verb: "get", path }).reason;
        let answers = [
            reason(None, "/a"),
            reason(None, "/b"),
            reason(Some(("d", "default")), "/a"),
            reason(None, "/a"),
            reason(Some(("d", "default")), "/a"),
        ];
        assert_eq!(answers, ["0", "1", "2", "0", "2"]);
    }
}
