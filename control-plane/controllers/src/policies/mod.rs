//! The controller that checks the expressions of ValidatingAdmissionPolicies against the schemas of the kinds that they match, and
//! reports wrong types in their status. The warnings have no effect on requests.

mod plan;

use crate::Context;
use crate::reconcile::{ignore_missing, work_with};
use crate::runtime::{self, Key, Outcome, Queue};
use serde_json::Value;
use skep_client::{Client, Informer, Patch, WriteOptions};
use skep_views::View;
use skep_views::collections::VALIDATING_ADMISSION_POLICIES;
use std::fmt;
use std::sync::Arc;

const NAME: &str = "validatingadmissionpolicy-status-controller";
/// The field manager of the status.
const MANAGER: &str = "validatingadmissionpolicy-status";
/// Number of policies that are checked at the same time.
const WORKERS: usize = 5;

type Check = dyn Fn(&Value) -> Vec<Value> + Send + Sync;

/// Checks the expressions of a policy. Returns the warnings, as in `status.typeChecking.expressionWarnings`.
#[derive(Clone)]
pub struct PolicyChecker(Arc<Check>);

impl PolicyChecker {
    /// Wraps the function that checks a policy.
    pub fn new(check: impl Fn(&Value) -> Vec<Value> + Send + Sync + 'static) -> Self {
        PolicyChecker(Arc::new(check))
    }
}

impl fmt::Debug for PolicyChecker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PolicyChecker")
    }
}

struct Controller {
    client: Arc<dyn Client>,
    policies: Informer,
    checker: PolicyChecker,
}

impl Controller {
    async fn reconcile(&self, key: &Key) -> Outcome {
        let Some(object) = self.policies.get("", &key.name) else { return Ok(None) };
        let policy = plan::Policy::decode(&object);
        if plan::is_checked(&policy) {
            return Ok(None);
        }
        let patch = Patch::Apply(plan::with_warnings(&policy, (self.checker.0)(&object.value())));
        let target = VALIDATING_ADMISSION_POLICIES.object(&*key.name).sub("status");
        let options =
            WriteOptions { field_manager: Some(MANAGER.into()), force: true, ..WriteOptions::default() };
        ignore_missing(self.client.patch(&target, &patch, &options).await).map(|()| None)
    }
}

pub(crate) fn start(context: &Context) {
    let controller = Arc::new(Controller {
        client: context.client(NAME),
        policies: context.informers.of(&VALIDATING_ADMISSION_POLICIES),
        checker: context.config.policy_checker.clone(),
    });
    let queue = Queue::default();
    runtime::enqueue_objects(&controller.policies, &queue);
    work_with(NAME, &queue, WORKERS, &controller, |it, key| async move { it.reconcile(&key).await });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Api;
    use serde_json::json;

    #[tokio::test]
    async fn warnings_about_a_policy_are_written_to_its_status() {
        let api = Api::start();
        api.put("validatingadmissionpolicies", json!({"metadata": {"name": "p", "generation": 2}}));
        let warning = json!({"fieldRef": "spec.validations[0].expression", "warning": "wrong"});
        let warnings = vec![warning.clone()];
        let controller = Controller {
            client: api.clone(),
            policies: api.informer("validatingadmissionpolicies").await,
            checker: PolicyChecker::new(move |_| warnings.clone()),
        };
        controller.reconcile(&Key::new("", "p")).await.unwrap();
        let policy = api.get(&VALIDATING_ADMISSION_POLICIES.object("p")).await.unwrap().value();
        let status = json!({"observedGeneration": 2, "typeChecking": {"expressionWarnings": [warning]}});
        assert_eq!(policy["status"], status);
        assert_eq!(controller.reconcile(&Key::new("", "deleted")).await, Ok(None));
    }
}
