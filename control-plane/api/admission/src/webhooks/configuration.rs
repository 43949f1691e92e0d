//! The configured webhooks. A configuration is read once for each of its changes.

use crate::compilation::{Compilation, Compiled};
use serde_json::Value;
use skep_api::custom::rules::Compiler;
use skep_api::expressions::conditions::RequestCondition;
use skep_dial::webhook::Target;
use skep_object::{LabelSelector, Object};
use skep_registry::cache::Index;
use skep_views::webhooks::{Rule, WebhookConfiguration, WebhookSpec};
use skep_views::{Text, View as _, views};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// API group of the configurations.
pub(crate) const GROUP: &str = "admissionregistration.k8s.io";
/// Default timeout of a call in seconds.
const TIMEOUT: u64 = 10;

/// The steps of admission in which webhooks and policies are called.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    /// They may change the object.
    Mutating,
    /// They only allow or deny the request.
    Validating,
}

views! {
    /// `matchConstraints` of a policy, or `matchResources` of a binding.
    pub(crate) struct Matching {
        rules: Box<[Rule]> = "resourceRules",
        excluded: Box<[Rule]> = "excludeResourceRules",
        match_policy: Text = "matchPolicy",
        namespaces: Value = "namespaceSelector",
        objects: Value = "objectSelector",
    }
}

/// Which requests a webhook, a policy or its binding sees.
#[derive(Debug)]
pub(crate) struct Constraints {
    /// Those that match one of these rules.
    pub(crate) rules: Box<[Rule]>,
    /// Those that match one of these rules are not visible.
    pub(crate) excluded: Box<[Rule]>,
    /// Whether no rules means all requests.
    pub(crate) rules_are_optional: bool,
    /// Whether rules also match requests for other versions of their resources.
    pub(crate) equivalent: bool,
    /// The namespaces whose objects are visible; none selects nothing.
    pub(crate) namespaces: Option<LabelSelector>,
    /// The visible objects; none selects nothing.
    pub(crate) objects: Option<LabelSelector>,
}

impl Constraints {
    /// The constraints of a policy or binding.
    pub(crate) fn of_policy(matching: Matching) -> Self {
        Constraints {
            rules: matching.rules,
            excluded: matching.excluded,
            rules_are_optional: true,
            equivalent: matching.match_policy != "Exact",
            namespaces: LabelSelector::from_structure(Some(&matching.namespaces)),
            objects: LabelSelector::from_structure(Some(&matching.objects)),
        }
    }
}

/// A match condition.
pub(crate) struct Condition {
    /// The CEL expression.
    pub(crate) expression: String,
    /// The compiled expression, or why it does not compile.
    pub(crate) compiled: Result<Box<dyn RequestCondition>, String>,
}

/// A webhook.
pub(crate) struct Webhook {
    /// Its name.
    pub(crate) name: String,
    /// Name of its configuration.
    pub(crate) configuration: Box<str>,
    /// The requests that it sees.
    pub(crate) constraints: Constraints,
    /// The CEL expressions of its match conditions.
    expressions: Vec<String>,
    conditions: Compilation<Vec<Condition>>,
    /// Its address, or why that is invalid.
    pub(crate) target: Result<Target, String>,
    /// Timeout of a call.
    pub(crate) timeout: Duration,
    /// The versions of AdmissionReview that it supports, the preferred one first.
    pub(crate) review_versions: Vec<String>,
    /// `None`, `NoneOnDryRun` or another value; only the first two permit dry runs.
    pub(crate) side_effects: String,
    /// Whether a request is allowed if the call fails.
    pub(crate) ignores_failure: bool,
    /// Whether it is called again if the object changes after its call.
    pub(crate) reinvoke_if_needed: bool,
}

impl Webhook {
    /// Reads an entry of a configuration's `webhooks`, which was validated when it was stored.
    pub(crate) fn read(spec: WebhookSpec, configuration: &str) -> Self {
        let WebhookSpec { rules, match_policy, namespaces, objects, .. } = spec;
        let matching = Matching { rules, excluded: Box::default(), match_policy, namespaces, objects };
        Webhook {
            name: spec.name,
            configuration: configuration.into(),
            constraints: Constraints { rules_are_optional: false, ..Constraints::of_policy(matching) },
            expressions: spec.conditions.into_iter().map(|condition| condition.text).collect(),
            conditions: Compilation::default(),
            target: Target::read(&spec.client.tree).map_err(|e| e.to_string()),
            timeout: Duration::from_secs(spec.timeout_seconds.unwrap_or(TIMEOUT)),
            review_versions: spec.review_versions.into(),
            side_effects: spec.side_effects,
            ignores_failure: spec.failure_policy == "Ignore",
            reinvoke_if_needed: spec.reinvocation_policy == "IfNeeded",
        }
    }

    /// The match conditions.
    pub(crate) fn conditions(self: &Arc<Self>, compiler: &Arc<dyn Compiler>) -> Compiled<Vec<Condition>> {
        let (webhook, compiler) = (self.clone(), compiler.clone());
        self.conditions.start(move || {
            let compile = |expression: &String| Condition {
                expression: expression.clone(),
                compiled: compiler.compile_condition(expression),
            };
            Ok(webhook.expressions.iter().map(compile).collect())
        })
    }
}

/// The webhooks of one step.
#[derive(Default)]
struct Webhooks {
    by_configuration: BTreeMap<Box<str>, Vec<Arc<Webhook>>>,
    /// All of them, by the name of their configuration and their position in it.
    in_order: Arc<[Arc<Webhook>]>,
}

/// All configured webhooks.
#[derive(Default)]
pub(crate) struct Configurations {
    mutating: Webhooks,
    validating: Webhooks,
}

impl Configurations {
    /// The webhooks of a step, in the order of their calls.
    pub(crate) fn webhooks(&self, step: Step) -> Arc<[Arc<Webhook>]> {
        match step {
            Step::Mutating => self.mutating.in_order.clone(),
            Step::Validating => self.validating.in_order.clone(),
        }
    }

    /// Compiles the match conditions of all webhooks.
    pub(crate) fn compile(&self, compiler: &Arc<dyn Compiler>) {
        for webhook in self.mutating.in_order.iter().chain(&*self.validating.in_order) {
            drop(webhook.conditions(compiler));
        }
    }

    fn change(&mut self, step: Step, change: impl FnOnce(&mut BTreeMap<Box<str>, Vec<Arc<Webhook>>>)) {
        let webhooks = match step {
            Step::Mutating => &mut self.mutating,
            Step::Validating => &mut self.validating,
        };
        change(&mut webhooks.by_configuration);
        webhooks.in_order = webhooks.by_configuration.values().flatten().cloned().collect();
    }
}

impl Index for Configurations {
    type Kind = Step;

    const RESOURCES: &'static [(&'static str, &'static str, Step)] = &[
        (GROUP, "mutatingwebhookconfigurations", Step::Mutating),
        (GROUP, "validatingwebhookconfigurations", Step::Validating),
    ];

    fn put(&mut self, step: Step, object: &Object) {
        let name = &object.meta().name;
        let read = |spec: WebhookSpec| Arc::new(Webhook::read(spec, name));
        let webhooks = WebhookConfiguration::decode(object).webhooks.into_iter().map(read).collect();
        self.change(step, |configurations| {
            configurations.insert(name.clone(), webhooks);
        });
    }

    fn remove(&mut self, step: Step, object: &Object) {
        self.change(step, |configurations| {
            configurations.remove(&object.meta().name);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn configuration(name: &str, webhooks: &[&str]) -> Object {
        let webhooks: Vec<Value> = webhooks.iter().map(|name| json!({"name": name})).collect();
        Object::from_value(json!({"metadata": {"name": name}, "webhooks": webhooks}), 1, &[]).unwrap()
    }

    fn names(configurations: &Configurations, step: Step) -> Vec<String> {
        configurations.webhooks(step).iter().map(|webhook| webhook.name.clone()).collect()
    }

    #[test]
    fn webhooks_are_ordered_by_configuration_and_position() {
        let mut all = Configurations::default();
        all.put(Step::Mutating, &configuration("b", &["z", "a"]));
        all.put(Step::Mutating, &configuration("a", &["m"]));
        all.put(Step::Validating, &configuration("a", &["v"]));
        assert_eq!(names(&all, Step::Mutating), ["m", "z", "a"]);
        all.put(Step::Mutating, &configuration("b", &["n"]));
        assert_eq!(names(&all, Step::Mutating), ["m", "n"]);
        all.remove(Step::Mutating, &configuration("a", &[]));
        assert_eq!(names(&all, Step::Mutating), ["n"]);
        assert_eq!(names(&all, Step::Validating), ["v"]);
    }
}
